package api

// ReasonImpactGrown is the [Error.Reason] of a conflict for a request that would delete or skip more than the [Impact]
// whose token it has. Nothing was changed.
const ReasonImpactGrown = "impact_grown"

// An Impact describes what a request would delete or skip. It is the response, with status 202, to a destructive
// request that has the query parameter dry_run=true.
type Impact struct {
	// Summary states the losses in whole sentences. It is absent if nothing would be lost.
	Summary string `json:"summary,omitzero"`
	// Records is the number of deleted records. For a lower age limit, it includes those that expire within a minute.
	Records uint64 `json:"records,omitzero"`
	// Unfinished is the number of deleted or skipped records that a consumer group, a Kafka group or a named
	// subscription has not finished. In each shard, the consumer that loses the most counts.
	Unfinished uint64 `json:"unfinished,omitzero"`
	// Delayed is the number of further records that would expire before their delivery time.
	Delayed     uint64 `json:"delayed,omitzero"`
	DeadLetters uint64 `json:"dead_letters,omitzero"` // number of deleted or redriven dead letters
	Keys        uint64 `json:"keys,omitzero"`         // number of deleted values and counters
	// IsUpperLimit is set if fewer records may be deleted than the counts say.
	IsUpperLimit bool `json:"upper_limit,omitzero"`
	// Compacts is set if Records includes records of which compaction by key keeps the latest of each key.
	Compacts bool `json:"compacts,omitzero"`
	// Confirm is a value for the query parameter confirm. The request then fails unless it loses only what is counted
	// here.
	Confirm string `json:"confirm"`
	// ConfirmAny is like Confirm, but also covers whatever arrives in the same objects after the preview.
	ConfirmAny string `json:"confirm_any"`
}
