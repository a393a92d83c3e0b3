package wal

import (
	"errors"
	"slices"
	"sync"
	"time"
)

const (
	// PinLease is the time after its creation, its last Fetch or its last Renew at which a pin expires.
	PinLease = 2 * time.Minute
	// maxPins limits the pins of a lane. At the limit, PinOffCore returns ErrTooManyPins.
	maxPins = 8
	// minFreeSegmentsToPin is the usable disk space, in segments, below which pins lose their dead segments. It
	// covers the next segment and the output of a defragmentation.
	minFreeSegmentsToPin = 2
)

var (
	// ErrTooManyPins means that a pin must be released or expire before the lane accepts another.
	ErrTooManyPins = errors.New("wal: the lane has too many pins; retry later")
	// ErrPinExpired means that a pin was released, or was not used for PinLease.
	ErrPinExpired = errors.New("wal: the pin has expired; take a new snapshot")
	// ErrPinRevoked means that the lane has freed dead data although a pin included it.
	ErrPinRevoked = errors.New("wal: pinned data was freed for a purge or for disk space; take a new snapshot")
)

// A Pin keeps the data of a Snapshot readable despite later trims, deletions, slot changes and defragmentations.
// Its methods are safe for concurrent use, and must not be called on an event loop.
type Pin struct {
	lane     *Lane
	snapshot *Snapshot
	shards   map[uint64]*shardIndex // only the pinned extents and slots; immutable

	// pinSet.mu guards these fields.
	segments map[*segment]bool // the pin has one reference to each; nil after Release
	lease    *time.Timer
}

// A pinSet holds the pins of a lane.
type pinSet struct {
	creating chan struct{} // is full while a pin is created, because the index has one capture at a time
	mu       sync.Mutex    // acquired before index.mu and segmentManager.mu
	pins     []*Pin
}

func (ps *pinSet) list() []*Pin {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	return slices.Clone(ps.pins)
}

// PinOffCore takes a snapshot as SnapshotOffCore does, and pins the data that previous lacks: the records from each
// shard's previous end on, and the slots with another offset. If previous is nil, it pins all data. The caller must
// release the pin.
//
// PinOffCore does not access the disk, but waits for the pin of a Barrier. It returns ErrTooManyPins, ErrClosed or
// ErrPoisoned.
func (l *Lane) PinOffCore(previous *Snapshot) (*Pin, error) {
	if l.IsPlaceholderOffCore() {
		return nil, ErrClosed
	}
	l.pins.creating <- struct{}{}
	defer func() { <-l.pins.creating }()
	c := l.idx.newCapture(previous)
	l.idx.mu.Lock()
	l.idx.beginCapture(c)
	l.idx.mu.Unlock()
	return l.finishPin(c)
}

// finishPin completes a capture that has begun, and turns it into a pin.
func (l *Lane) finishPin(c *capture) (*Pin, error) {
	l.idx.finishCapture(c)
	p := &Pin{lane: l, snapshot: c.snapshot, shards: c.shards, segments: c.segments}

	l.pins.mu.Lock()
	l.pins.pins = append(l.pins.pins, p)
	p.lease = time.AfterFunc(PinLease, p.Release)
	isOverLimit := len(l.pins.pins) > maxPins
	l.pins.mu.Unlock()
	if isOverLimit {
		p.Release()
		return nil, ErrTooManyPins
	}
	// The lane is checked last, because Close and a disk error change the index without regard to a capture.
	if err := p.Renew(); err != nil {
		p.Release()
		return nil, err
	}
	l.manager.wakeUp() // a segment may have died during the capture
	return p, nil
}

// Snapshot returns the complete snapshot, including the parts that are not pinned. The caller may modify it.
// Every call returns the same value.
func (p *Pin) Snapshot() *Snapshot { return p.snapshot }

// Renew restarts the lease. It returns ErrPinExpired, ErrClosed or ErrPoisoned.
func (p *Pin) Renew() error {
	p.lane.pins.mu.Lock()
	defer p.lane.pins.mu.Unlock()
	return p.renewLocked()
}

func (p *Pin) renewLocked() error {
	switch {
	case p.lane.IsPlaceholderOffCore() || p.lane.isStopped():
		return ErrClosed
	case p.segments == nil:
		return ErrPinExpired
	}
	p.lease.Reset(PinLease)
	return p.lane.Err()
}

// Release lets the lane free the pin's dead data. It is idempotent, and does not interrupt a Fetch.
func (p *Pin) Release() {
	ps := &p.lane.pins
	ps.mu.Lock()
	defer ps.mu.Unlock()
	p.lease.Stop()
	for s := range p.segments {
		s.release()
	}
	p.segments = nil
	ps.pins = slices.DeleteFunc(ps.pins, func(other *Pin) bool { return other == p })
}

// holds reports whether any pin has a reference to s.
func (ps *pinSet) holds(s *segment) bool {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	return slices.ContainsFunc(ps.pins, func(p *Pin) bool { return p.segments[s] })
}

// revoke drops the references of all pins to s.
func (ps *pinSet) revoke(s *segment) {
	ps.mu.Lock()
	defer ps.mu.Unlock()
	for _, p := range ps.pins {
		if p.segments[s] {
			delete(p.segments, s)
			s.release()
		}
	}
}

// revokePins frees the dead segments that pins hold, if their purge is due or the disk is nearly full. It returns the
// time until the next check, or 0 if pins hold no dead segment.
func (k *segmentManager) revokePins() (wait time.Duration) {
	l := k.lane
	k.mu.Lock()
	pinned := slices.Clone(k.retiredSegments)
	k.mu.Unlock()
	pinned = slices.DeleteFunc(pinned, func(s *segment) bool { return !l.pins.holds(s) })
	if len(pinned) == 0 {
		return 0
	}
	free, err := l.fs.FreeBytes(l.dir)
	needsSpace := err != nil || l.diskFull.Load() || l.minRejectedBytes.Load() > 0 ||
		free < k.minFreeDiskBytes+minFreeSegmentsToPin*l.opts.SegmentBytes
	now := l.now().UnixMicro()
	for _, s := range pinned {
		// The defragmenter, which normally sets this time, does not survey released segments.
		if since := s.deadSinceMicros.Load(); since == 0 || since > now {
			s.deadSinceMicros.Store(now)
		}
		if needsSpace || s.purgeRequested.Load() || l.oldestDeadMicros(s)+l.purgeDelayMicros() <= now {
			l.pins.revoke(s)
		} else {
			wait = managerRetryInterval // other lanes can fill the disk at any time
		}
	}
	k.recycleSegments()
	return wait
}
