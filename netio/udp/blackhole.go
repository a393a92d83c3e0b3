package udp

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/quic-go/quic-go"
)

// This file detects MTU black holes. quic-go v0.65.0 never lowers its packet size. If the path MTU falls, it
// retransmits large packets forever, while small keep-alives prevent the idle timeout. It reports no acknowledged
// bytes, so the detector uses its statistics: every acknowledgment changes the estimate of the round-trip time.
//
// A sender that flow control has blocked sends no large packets, so backpressure never looks like a black hole.

// ErrBlackHole is the reason for closing a connection that WatchBlackHole has reported.
var ErrBlackHole = errors.New("large QUIC packets no longer arrive; the MTU of the network path may have fallen")

const (
	// A connection is sampled every blackHoleCheckInterval, and more often while its packets are failing.
	blackHoleCheckInterval, suspectCheckInterval = time.Second, 100 * time.Millisecond
	// blackHoleTimeout is how long large packets may fail. It equals the default idle timeout. A distant peer gets
	// blackHoleRoundTrips round trips if that is longer.
	blackHoleTimeout    = 6 * time.Second
	blackHoleRoundTrips = 16
	// minUnackedSamples includes a short sample, in which small packets hardly add up to a large packet.
	minUnackedSamples = 3
	// minFailedSamples is the evidence that is needed while small packets are still acknowledged.
	minFailedSamples = 16
	// maxAckPacketBytes is the size that is assumed for a packet without data.
	maxAckPacketBytes = 64
	// minWindowBytes is the congestion window after persistent loss (RFC 9002, section 7.2).
	minWindowBytes = 2 * MaxPacketBytes
)

// WatchBlackHole calls onBlackHole once, on another goroutine, if the large packets of conn stop arriving. It does
// not block, and stops when conn ends. inMemory is sockets.Network.InMemory. An in-memory loopback connection is not
// watched, because its round-trip times are all equal.
func WatchBlackHole(conn *quic.Conn, inMemory bool, onBlackHole func()) {
	if inMemory && !isRoutable(conn.LocalAddr()) && !isRoutable(conn.RemoteAddr()) {
		return
	}
	detector := blackHoleDetector{last: conn.ConnectionStats()}
	created := make(chan struct{})
	defer close(created)
	var timer *time.Timer
	timer = time.AfterFunc(detector.interval(), func() {
		<-created
		switch {
		case conn.Context().Err() != nil:
		case detector.observe(conn.ConnectionStats()):
			onBlackHole()
		default:
			timer.Reset(detector.interval())
		}
	})
	context.AfterFunc(conn.Context(), func() { timer.Stop() })
}

func isRoutable(addr net.Addr) bool { return addr.(*net.UDPAddr).IP.IsGlobalUnicast() }

// A blackHoleDetector evaluates the samples of one connection. It adds up their intervals instead of reading a
// clock, so a pause of the process counts as one interval.
type blackHoleDetector struct {
	last quic.ConnectionStats
	// unacked has the samples with large packets since the last acknowledgment. It detects a congestion window that
	// is full of large packets.
	unacked failureStreak
	// undelivered has the samples with failed packets since the congestion window last grew. It detects large packets
	// that are lost again and again, while small packets are acknowledged.
	undelivered failureStreak
}

// A failureStreak counts failed samples. Its duration starts at the second sample, because the first sample may
// contain a probe of path MTU discovery, which is not retransmitted.
type failureStreak struct {
	samples  int
	duration time.Duration
}

func (s *failureStreak) add(elapsed time.Duration, hasFailed bool) {
	if s.samples >= 2 {
		s.duration += elapsed
	}
	if hasFailed {
		s.samples++
	}
}

// halve discards half of the evidence.
func (s *failureStreak) halve() {
	s.samples /= 2
	s.duration /= 2
	if s.samples < 2 {
		s.duration = 0
	}
}

// interval returns the time until the next sample.
func (d *blackHoleDetector) interval() time.Duration {
	if d.undelivered.samples >= 2 {
		return suspectCheckInterval
	}
	return blackHoleCheckInterval
}

// observe takes the next sample, and reports whether the path is a black hole.
func (d *blackHoleDetector) observe(stats quic.ConnectionStats) bool {
	last, elapsed := d.last, d.interval()
	d.last = stats
	wasAcked := stats.LatestRTT != last.LatestRTT || stats.SmoothedRTT != last.SmoothedRTT ||
		stats.MeanDeviation != last.MeanDeviation
	sentLarge := hasLargePacket(stats.BytesSent-last.BytesSent, stats.PacketsSent-last.PacketsSent)
	lostLarge := hasLargePacket(stats.BytesLost-last.BytesLost, stats.PacketsLost-last.PacketsLost)

	d.unacked.add(elapsed, sentLarge)
	if wasAcked {
		d.unacked = failureStreak{}
	}
	// A full queue on the path explains a loss, until the window is at its minimum.
	mayBeCongested := stats.LatestRTT >= 2*stats.MinRTT && stats.CongestionWindow > minWindowBytes
	d.undelivered.add(elapsed, sentLarge && !wasAcked || lostLarge && !mayBeCongested)
	switch {
	case stats.CongestionWindow > last.CongestionWindow:
		d.undelivered = failureStreak{}
	case wasAcked && !lostLarge:
		// Large packets may still be failing, because quic-go counts no loss for a packet that it retransmits after a
		// probe timeout (RFC 9002, section 6.2).
		d.undelivered.halve()
	}

	timeout := max(blackHoleTimeout, blackHoleRoundTrips*stats.SmoothedRTT)
	return d.unacked.duration >= timeout && d.unacked.samples >= minUnackedSamples ||
		d.undelivered.duration >= timeout && d.undelivered.samples >= minFailedSamples
}

// hasLargePacket reports whether packets with the given total size can include one that a path need not support.
// The arguments are differences of counters, which may have decreased.
func hasLargePacket(bytes, packets uint64) bool {
	return int64(packets) > 0 && int64(bytes)-int64(packets-1)*maxAckPacketBytes > MinPacketBytes
}
