package bucket

import (
	"sync"
	"sync/atomic"
)

// A LossMarker stores whether a broker has last seen its cluster's claim missing or superseded. Without it, a restart
// during an outage would allow dropping the only copies of tiered records. Its methods block on the disk.
type LossMarker interface {
	IsClaimLost() bool
	SetClaimLost(isLost bool) error
}

// A lossMemory holds the value of a LossMarker.
type lossMemory struct {
	isLost atomic.Bool

	mu        sync.Mutex // held while the marker is written
	marker    LossMarker // may be nil
	isUnsaved bool       // the last write has failed
}

// AttachMarker reads marker, and keeps it up to date. It must be called before other goroutines use b.
func (b *Bucket) AttachMarker(marker LossMarker) {
	b.loss.marker = marker
	b.loss.isLost.Store(marker.IsClaimLost())
}

// rememberLoss records whether the claim is lost, if the current state tells. The next call repeats a failed write.
func (b *Bucket) rememberLoss() {
	m := &b.loss
	m.mu.Lock()
	defer m.mu.Unlock()
	s, _ := b.ownership()
	isLost := s.State == StateSuperseded || s.State == StateMissing && !b.Record().isNew()
	if !isLost && s.State != StateOwner {
		return
	}
	wasLost := m.isLost.Swap(isLost)
	if m.marker == nil || wasLost == isLost && !m.isUnsaved {
		return
	}
	err := m.marker.SetClaimLost(isLost)
	if err != nil && !m.isUnsaved {
		b.cfg.Log.Warn("bucket: could not save the state of the claim; will retry", "error", err)
	}
	m.isUnsaved = err != nil
}
