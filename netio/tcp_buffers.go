package netio

import (
	"sync"
	"sync/atomic"
	"time"

	"felix/netio/flow"
)

const (
	// largeSocketBufferBytes is the size to which a socket's buffers grow after
	// bufferGrowthThresholdBytes of traffic.
	largeSocketBufferBytes     = 1 << 20
	bufferGrowthThresholdBytes = 64 << 10
	// bufferCheckIntervalBytes is the traffic between two later checks, each of which takes a system call.
	bufferCheckIntervalBytes = 256 << 10
	// maxSocketBufferBytes limits the growth of a buffer on a long link. It allows 4 Gbit/s at 30 ms.
	maxSocketBufferBytes = 16 << 20
	// roundTripsPerBuffer is the traffic that a buffer should hold. The spare capacity lets the rate rise.
	roundTripsPerBuffer = 3
)

// A resizableSocket is a *tcp.Conn.
type resizableSocket interface {
	SetBuffers(read, write int) error
	PathStats() (minRoundTrip time.Duration, receivedBytes, ackedBytes int64)
}

// socketBuffers sizes the kernel's buffers of one TCP connection. The zero value stands for the initial buffers. It is
// safe for concurrent use, and its methods do not wait for the network.
type socketBuffers struct {
	trafficBytes atomic.Int64 // a check is due at bufferGrowthThresholdBytes
	isFinal      atomic.Bool  // the path is short, so no further check is needed

	mu          sync.Mutex
	read, write socketBuffer
}

// A socketBuffer is the buffer of one direction.
type socketBuffer struct {
	sizeBytes      int   // 0 for the initial size
	deliveredBytes int64 // at the last check
	bdp            flow.BDPEstimator
}

// countTraffic records n bytes of traffic, and reports whether the caller should call grow.
func (b *socketBuffers) countTraffic(n int) bool {
	return !b.isFinal.Load() && b.trafficBytes.Add(int64(n)) >= bufferGrowthThresholdBytes
}

// grow enlarges the buffers as far as the traffic needs it and the memory budget allows it.
func (b *socketBuffers) grow(socket resizableSocket, memory *connMemory, limits *Limits, now time.Duration) {
	if !b.mu.TryLock() {
		return // The other direction is making the same check.
	}
	defer b.mu.Unlock()
	before := b.read.sizeBytes + b.write.sizeBytes
	if before == 0 && !b.leaveInitialSize(memory, limits) {
		b.trafficBytes.Store(0)
		return
	}
	b.trafficBytes.Store(bufferGrowthThresholdBytes - bufferCheckIntervalBytes)
	roundTrip, receivedBytes, ackedBytes := socket.PathStats()
	b.read.measure(now, roundTrip, receivedBytes)
	b.write.measure(now, roundTrip, ackedBytes)
	b.isFinal.Store(b.read.bdp.IsShort())
	maxBytes := min(maxSocketBufferBytes, limits.MaxConnWindowBytes)
	b.read.followEstimate(memory, maxBytes)
	b.write.followEstimate(memory, maxBytes)
	if b.read.sizeBytes+b.write.sizeBytes != before {
		socket.SetBuffers(b.read.sizeBytes, b.write.sizeBytes)
	}
}

// leaveInitialSize reserves the buffers of a connection that is in use, and reports whether the budget allows them.
func (b *socketBuffers) leaveInitialSize(memory *connMemory, limits *Limits) bool {
	size := max(min(largeSocketBufferBytes, limits.MaxConnWindowBytes), limits.InitialConnWindowBytes)
	// A tenant that cannot have the full size gets a smaller size, which is still much faster than
	// the initial buffers.
	for _, size := range []int{size, size / 8} {
		growth := 2 * (size - limits.InitialConnWindowBytes) // two buffers
		if growth >= 0 && memory.tryGrowWindow(int64(growth)) {
			b.read.sizeBytes, b.write.sizeBytes = size, size
			return true
		}
	}
	return false
}

func (b *socketBuffer) measure(now, roundTrip time.Duration, deliveredBytes int64) {
	b.bdp.Add(now, roundTrip, deliveredBytes-b.deliveredBytes)
	b.deliveredBytes = deliveredBytes
}

// followEstimate raises the size in steps, so that it can use a budget that allows only a part of the growth.
func (b *socketBuffer) followEstimate(memory *connMemory, maxBytes int) {
	wanted := int(min(roundTripsPerBuffer*b.bdp.Estimate(), int64(maxBytes)))
	for b.sizeBytes < wanted {
		growth := min(b.sizeBytes, largeSocketBufferBytes, maxBytes-b.sizeBytes)
		if !memory.tryGrowWindow(int64(growth)) {
			return
		}
		b.sizeBytes += growth
	}
}
