package shard

import (
	"felix/core"
	"felix/wal/record"
)

// A ServiceID identifies a package that attaches to hosts and their shards. Services are called in the order
// of their IDs.
type ServiceID uint8

// The IDs are neither stored nor sent. These services keep state with shards, so their IDs index Shard.Attachments.
const (
	KeyService   ServiceID = iota // key-value state and its watches
	CallService                   // the responders of request/reply calls
	GroupService                  // consumer groups and named subscriptions
	numAttachments
)

// These services attach only to hosts, and take no memory in a shard.
const (
	TransactionService = numAttachments + iota // the coordinator of transactions
	KafkaGroupService                          // the coordinator of Kafka's consumer groups
	CompactionService                          // compaction by key
	TieringService                             // uploads to the object store
	DiskGuardService                           // the limits of holds
	numServices
)

// A Service connects a feature to a host. All fields are optional. The functions run on the host's loop and must
// not block.
type Service struct {
	// State is the result of Host.ServiceState, with which the service's handlers find their state. The host does
	// not use it.
	State any
	// Attach is called when a shard has created its changelog. It adds the service's state machines to the
	// changelog, and returns the service's state for the shard, or nil if the shard needs none. The shard
	// discards the result together with the changelog. The service's ID must index Shard.Attachments.
	Attach func(*Shard) Attachment
	// Poll is called at the end of each loop pass, after the changelogs have been flushed.
	Poll func()
	// Maintain is called after each check of retention. That is about once a second, for as long as any shard of
	// the host needs periodic work.
	Maintain func(*core.Loop)
}

// RegisterOffCore adds a service to the host, or replaces it. A service with an Attach function must register
// before Recover and before the loop starts. Other services may register at any time.
func (h *Host) RegisterOffCore(id ServiceID, service Service) { h.services[id].Store(&service) }

// ServiceState returns the State of a service, or nil if the service has not registered. Any goroutine may call it.
func (h *Host) ServiceState(id ServiceID) any { return h.service(id).State }

// noService stands in for the services that have not registered.
var noService Service

func (h *Host) service(id ServiceID) *Service {
	if service := h.services[id].Load(); service != nil {
		return service
	}
	return &noService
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
