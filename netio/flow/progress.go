package flow

import "sync/atomic"

// MinProgressBytes is the amount that a transfer must move to restart its timeout. A peer that trickles
// single bytes therefore counts as silent.
const MinProgressBytes = 64 << 10

// A ProgressMark is the value that a byte counter had when its transfer last made progress. It is safe for
// concurrent use.
type ProgressMark struct{ bytes atomic.Int64 }

// Reset moves the mark to totalBytes.
func (m *ProgressMark) Reset(totalBytes int64) { m.bytes.Store(totalBytes) }

// Advance moves the mark to totalBytes if that is at least MinProgressBytes further, and reports whether it did.
func (m *ProgressMark) Advance(totalBytes int64) bool {
	mark := m.bytes.Load()
	return totalBytes-mark >= MinProgressBytes && m.bytes.CompareAndSwap(mark, totalBytes)
}

// minBacklogBytes exceeds the heartbeats and small messages that a healthy stream has in flight.
const minBacklogBytes = 4 << 10

// A SendProgress is a sample of the output of a transport stream. Over TCP, bytes are delivered when the next
// hop has acknowledged them. Over QUIC, they are delivered when congestion control has admitted them.
type SendProgress struct {
	DeliveredBytes int64 // a total, which may include the overhead of the transport
	PendingBytes   int64 // written and not yet delivered
}

// HasAdvancedSince reports whether the stream had a backlog at an earlier sample, and has delivered data since.
// The stream is then slow and not silent. Small messages do not count, because the kernel of a frozen process
// still acknowledges them.
func (p SendProgress) HasAdvancedSince(earlier SendProgress) bool {
	return earlier.PendingBytes >= minBacklogBytes && p.DeliveredBytes > earlier.DeliveredBytes
}
