package shard

import (
	"felix/core"
	"felix/wal/record"
)

// A ServiceID identifies a package that keeps state with shards. A shard notifies its services in the order
// of their IDs.
type ServiceID uint8

// The IDs are indexes of Host.Services and Shard.Attachments. They are neither stored nor sent.
const (
	KeyService   ServiceID = iota // key-value state and its watches
	CallService                   // the responders of request/reply calls
	GroupService                  // consumer groups and named subscriptions
	numServices
)

// A Service registers a service whose state is stored in the changelogs of a host's shards.
type Service struct {
	// State is the service's own state for the host's core. The host does not use it.
	State any
	// Attach is called when a shard has created its changelog. It adds the service's state machines to the
	// changelog, and returns the service's state for the shard, or nil if the shard needs none. The shard
	// discards the result together with the changelog.
	Attach func(*Shard) Attachment
	// Poll, if not nil, is called at the end of each loop pass, after the changelogs have been flushed.
	Poll func()
}

// An Attachment is the state that a service keeps with one shard. Its methods run on the shard's loop and
// must not block.
type Attachment interface {
	// OnShardEvent reports a change of the shard.
	OnShardEvent(*core.Loop, Event)
	// Usage returns the resources that the state holds, in constant time. The shard charges them to its tenant.
	Usage() Usage
	// SettledOffset returns the offset below which retention should delete all records because the service
	// has finished with them, or 0.
	SettledOffset() record.Offset
}

// An Event is a change of a shard that its attachments may have to act on.
type Event uint8

const (
	// RecordsDelivered reports, at the end of a loop pass, that more records may be visible to readers.
	RecordsDelivered Event = iota
	// StartAdvanced reports that the leader has deleted the oldest records of a durable shard.
	StartAdvanced
	// Compacted reports that a pass of compaction by key has ended on the leader, and that readers see its result.
	Compacted
	// ServingStarted reports that the changelog was restored or replicated, and that the service may arm its timers.
	ServingStarted
	// ServingEnded reports that the stream was deleted or that this broker no longer serves the shard. The
	// service must complete its waiting requests.
	ServingEnded
	// Unloaded reports that the changelog is closed and its state is discarded. It may be reported repeatedly.
	Unloaded
)

// notify reports e to the shard's attachments.
func (s *Shard) notify(l *core.Loop, e Event) {
	for _, a := range &s.Attachments {
		if a != nil {
			a.OnShardEvent(l, e)
		}
	}
}

// settledOffset returns the highest Attachment.SettledOffset of s.
func settledOffset(s *Shard) (settled record.Offset) {
	for _, a := range &s.Attachments {
		if a != nil {
			settled = max(settled, a.SettledOffset())
		}
	}
	return settled
}
