package tiering

import (
	"cmp"
	"fmt"
	"time"

	"felix/broker/internal/objstore/tier"
)

// A Status describes the tiered shards that one broker serves. The sizes are estimates.
type Status struct {
	PendingBytes int64 // stable records that have not been uploaded
	// IsDiskFilling is set if local copies are dropped early, because this broker or a follower needs the space.
	IsDiskFilling bool
	// AreDropsBlocked is set if local copies are due for a drop, but their objects cannot be verified.
	AreDropsBlocked bool
	// Corruption describes a missing or corrupt object that has local copies and has not been replaced yet, or is nil.
	Corruption *tier.ObjectError
	// FailingShards counts the shards whose last attempt has failed. Err and FailingFor describe the shard that has
	// been failing for the longest time.
	FailingShards int
	Err           error
	FailingFor    time.Duration

	// These are totals since the start of the broker.
	UploadedObjects, UploadedBytes, DroppedBytes, Failures uint64
}

// Status returns a status that is at most about a second old. It does not block.
func (o *Offloader) Status() (s Status) {
	if published := o.status.Load(); published != nil {
		s = *published
	}
	s.UploadedObjects = o.uploadedObjects.Load()
	s.UploadedBytes = o.uploadedBytes.Load()
	s.DroppedBytes = o.droppedBytes.Load()
	s.Failures = o.failures.Load()
	return s
}

// publishStatus sums up the state of the shards for Status.
func (o *Offloader) publishStatus() {
	var s Status
	var longest failure
	var longestName string
	for _, state := range o.shards {
		s.PendingBytes += state.pendingBytes
		s.IsDiskFilling = s.IsDiskFilling || state.isUnderPressure
		s.AreDropsBlocked = s.AreDropsBlocked || state.failures[jobVerify].err != nil
		for _, suspect := range state.suspects {
			s.Corruption = cmp.Or(s.Corruption, suspect.cause)
		}
		f := state.oldestFailure()
		if f.err == nil {
			continue
		}
		s.FailingShards++
		if longest.err == nil || f.since < longest.since {
			longest = f
			longestName = state.writer.Shard.Log().Name()
		}
	}
	if longest.err != nil {
		s.Err = fmt.Errorf("%s: %w", longestName, longest.err)
		s.FailingFor = o.config.Elapsed() - longest.since
	}
	o.status.Store(&s)
}
