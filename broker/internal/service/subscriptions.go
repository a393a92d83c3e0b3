package service

import (
	"cmp"
	"time"

	"felix/fanout"
	"felix/wal/record"
)

// This file defines how protocol handlers describe their subscriptions to operators. Brokers
// exchange these types as JSON to list the subscriptions of a whole cluster.

// A SubscriptionFilter selects subscriptions. A zero field matches all.
type SubscriptionFilter struct {
	TenantID  string `json:"tenant_id,omitempty"`
	Namespace string `json:"namespace,omitempty"`
	Stream    string `json:"stream,omitempty"`
	Shard     uint32 `json:"shard,omitempty"` // applies only with HasShard
	HasShard  bool   `json:"has_shard,omitempty"`
	Principal string `json:"principal,omitempty"`
	Dropping  bool   `json:"dropping,omitempty"` // only subscriptions that have dropped records
}

// A SubscriptionCursor identifies a subscription and its position in a sorted list.
type SubscriptionCursor struct {
	TenantID     string `json:"tenant_id"`
	Namespace    string `json:"namespace"`
	Stream       string `json:"stream"`
	Shard        uint32 `json:"shard"`
	SubscriberID uint64 `json:"subscriber_id"` // unique within a broker
}

// Compare orders cursors by tenant, namespace, stream, shard and subscriber ID.
func (c SubscriptionCursor) Compare(other SubscriptionCursor) int {
	return cmp.Or(
		cmp.Compare(c.TenantID, other.TenantID),
		cmp.Compare(c.Namespace, other.Namespace),
		cmp.Compare(c.Stream, other.Stream),
		cmp.Compare(c.Shard, other.Shard),
		cmp.Compare(c.SubscriberID, other.SubscriberID),
	)
}

// Path returns tenant/namespace/stream.
func (c SubscriptionCursor) Path() string { return c.TenantID + "/" + c.Namespace + "/" + c.Stream }

// A SubscriptionQuery requests one page of a sorted list of subscriptions.
type SubscriptionQuery struct {
	SubscriptionFilter `json:"filter"`
	After              SubscriptionCursor `json:"after,omitzero"` // with HasAfter, the page starts after it
	HasAfter           bool               `json:"has_after,omitempty"`
	Limit              int                `json:"limit"` // largest number of entries; 0 means the default
}

// SubscriptionInfo is a snapshot of one subscription.
type SubscriptionInfo struct {
	SubscriptionCursor `json:"cursor"`

	SubscriptionID uint64        `json:"subscription_id"` // unique within the connection
	ConnectionID   uint64        `json:"connection"`      // the broker's number for the connection
	ClientName     string        `json:"name"`            // Session.ClientName
	RemoteAddr     string        `json:"peer"`            // the client's address
	Principal      string        `json:"principal"`       // empty for an anonymous client
	OverflowPolicy fanout.Policy `json:"policy"`          // the action when the queue is full
	// State is joining, live, catching_up, blocked (it applies backpressure to publishers),
	// blocked_by_peer (the client does not read) or ended.
	State string `json:"state"`

	QueueDepth      int    `json:"depth"`    // frames in the queue
	QueueCapacity   int    `json:"capacity"` // frames that the queue can hold
	DroppedRecords  uint64 `json:"dropped"`  // records dropped because the queue was full
	DequeuedRecords uint64 `json:"taken"`    // records removed from the queue for sending

	NextOffset record.Offset `json:"position"`    // offset of the next record to send
	TailOffset record.Offset `json:"tail"`        // the shard's next offset
	LagRecords uint64        `json:"lag_records"` // records from NextOffset to TailOffset
	LagBytes   uint64        `json:"lag_bytes"`   // their size, estimated for records that are not queued
	Age        time.Duration `json:"age_nanos"`   // time since the subscription began
	// NextRecordAppendMicros is the append time of the record at NextOffset in Unix microseconds,
	// or 0 if unknown.
	NextRecordAppendMicros int64 `json:"append_micros"`
	// LagDuration is the age of the record at NextOffset. It is set only in the pages of a query.
	LagDuration time.Duration `json:"lag_nanos"`
}

// Compare orders subscriptions by their cursors.
func (i SubscriptionInfo) Compare(other SubscriptionInfo) int {
	return i.SubscriptionCursor.Compare(other.SubscriptionCursor)
}
