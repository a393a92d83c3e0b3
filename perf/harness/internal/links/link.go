package links

import (
	"math/rand/v2"
	"time"
)

// maxInFlightBytes limits the memory of one link, which drops further packets. It allows 2 GB/s at a delay of 30 ms.
const maxInFlightBytes = 64 << 20

// A Link describes one direction between two hosts. The zero value delivers every packet at once.
type Link struct {
	Delay   time.Duration // one way
	Loss    float64       // probability that a packet is dropped
	Blocked bool          // drop all packets
	// MTUBytes, if not 0, makes the link a black hole for larger IP packets. See also [Host.SetMTU].
	MTUBytes   int
	Bottleneck *Bottleneck // nil means no rate limit
}

// needsRealPackets reports whether the link's behaviour depends on the number or the sizes of packets.
func (l Link) needsRealPackets() bool { return l.Loss > 0 || l.MTUBytes > 0 || l.Bottleneck != nil }

// A Bottleneck is a rate limit with a queue. Several links of one Network may share it, as the connections of a
// machine share its uplink. Its fields must not change while it is in use.
type Bottleneck struct {
	BitsPerSec int64
	QueueBytes int // a packet that does not fit is dropped

	idleAt time.Time // when the last queued packet has been sent
}

func (b *Bottleneck) timeToSend(bytes int) time.Duration {
	return time.Duration(int64(bytes) * 8 * int64(time.Second) / b.BitsPerSec)
}

// enqueue returns the time at which a packet leaves the bottleneck, or false if the queue is full.
func (b *Bottleneck) enqueue(now time.Time, bytes int) (time.Time, bool) {
	wait := max(b.idleAt.Sub(now), 0) + b.timeToSend(bytes)
	if wait > b.timeToSend(b.QueueBytes) {
		return time.Time{}, false
	}
	b.idleAt = now.Add(wait)
	return b.idleAt, true
}

// A packet is an IP packet in flight.
type packet struct {
	frame []byte // starts with the device's header
	due   time.Time
}

// A path is a link with its packets in flight.
type path struct {
	Link
	inFlight       []packet
	inFlightBytes  int
	deliveredBytes int64
}

// send queues a copy of frame, or drops it.
func (p *path) send(now time.Time, frame []byte) {
	size := len(frame) - deviceHeaderBytes
	isTooLarge := p.MTUBytes > 0 && size > p.MTUBytes
	if p.Blocked || isTooLarge || rand.Float64() < p.Loss || p.inFlightBytes+size > maxInFlightBytes {
		return
	}
	departure := now
	if p.Bottleneck != nil {
		var fits bool
		departure, fits = p.Bottleneck.enqueue(now, size)
		if !fits {
			return
		}
	}
	p.inFlight = append(p.inFlight, packet{append([]byte(nil), frame...), departure.Add(p.Delay)})
	p.inFlightBytes += size
}

// receive removes and returns the oldest frame if it is due, and otherwise returns nil.
func (p *path) receive(now time.Time) []byte {
	if len(p.inFlight) == 0 || p.inFlight[0].due.After(now) {
		return nil
	}
	frame := p.inFlight[0].frame
	p.inFlight[0] = packet{}
	p.inFlight = p.inFlight[1:]
	size := len(frame) - deviceHeaderBytes
	p.inFlightBytes -= size
	p.deliveredBytes += int64(size)
	return frame
}
