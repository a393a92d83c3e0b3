// Package derived keeps state consistent with the shard's log from which it is derived. It declares the interface
// State and implements it for message IDs, growth marks and transactions. A Snapshotter persists state
// that must outlive its records, such as the table of idempotent producers. "Derived state" in package shard
// explains how to add a kind of state.
//
// All state belongs to the event loop of its shard. Only the Load methods block.
//
// # Added shards
//
// A growth, which adds shards to a stream, has no timestamp.
// Each shard locates it in its own log: the leader writes a GrowthMark with its
// end offset to SlotGrowthMarks before it appends another record. A request that was routed by the new shard count
// waits until the leader knows that count, so its records follow the mark. Key-ordered groups compare
// offsets with the marks (package queue).
//
// Publishers may use the old count for a while, so a mark passes through phases. The leader measures each
// phase on its monotonic clock and writes its end to the slot. A new leader starts the current phase again.
// A leader change can therefore lengthen a phase, but can never shorten it. The wait after a seek works
// in the same way.
package derived
