package offload

import (
	"fmt"
	"time"
)

// A Status describes the tiered shards that one broker serves. The sizes are estimates.
type Status struct {
	PendingBytes   int64 // stable records that have not been uploaded
	DroppableBytes int64 // local copies of uploaded records
	// IsDiskFilling is set if local copies are dropped early, because this broker or a follower needs the space.
	IsDiskFilling bool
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
	var longest *shardState
	for _, state := range o.shards {
		s.PendingBytes += state.pendingBytes
		s.DroppableBytes += state.droppableBytes
		s.IsDiskFilling = s.IsDiskFilling || state.isUnderPressure
		if state.err == nil {
			continue
		}
		s.FailingShards++
		if longest == nil || state.failingSince < longest.failingSince {
			longest = state
		}
	}
	if longest != nil {
		s.Err = fmt.Errorf("%s: %w", longest.writer.Shard.Log().Name(), longest.err)
		s.FailingFor = o.config.Elapsed() - longest.failingSince
	}
	o.status.Store(&s)
}
