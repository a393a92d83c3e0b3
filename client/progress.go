package client

import "felix/netio/flow"

// A sendMeter is a transportStream that reports how much of its output has crossed the network.
type sendMeter interface {
	sendProgress() flow.SendProgress
}

// A streamProgress is a sample of the transfers on a transport stream. Two samples distinguish a slow link from a
// silent broker while no response is complete.
type streamProgress struct {
	sent           flow.SendProgress
	continuedReads uint64 // see frameReader
}

// progress takes a sample. It is safe for concurrent use and does not block, but makes a system call over TCP.
func (s *frameStream) progress() streamProgress {
	p := streamProgress{continuedReads: s.continuedReads.Load()}
	if s.meter != nil {
		p.sent = s.meter.sendProgress()
	}
	return p
}

// hasAdvancedSince reports whether a backlog of requests or a large response has moved since an earlier sample of the
// same stream. Heartbeats and keep-alives do not count. Responses over TCP move in TLS records of up to 16 KiB.
func (p streamProgress) hasAdvancedSince(earlier streamProgress) bool {
	return p.sent.HasAdvancedSince(earlier.sent) || p.continuedReads != earlier.continuedReads
}
