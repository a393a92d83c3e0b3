package api

import "time"

// A NamedSubscription describes the positions that the broker stores for a named subscription. It is an
// item of GET .../named-subscriptions.
type NamedSubscription struct {
	Name string `json:"name"`
	// Lag is the number of retained records that have not been committed.
	Lag uint64 `json:"lag"`
	// LostRecords is the number of records that retention removed before they were committed.
	LostRecords uint64 `json:"lost"`
	// OldestUnprocessedTime is the append time of the oldest uncommitted record, or zero if there is none.
	OldestUnprocessedTime time.Time                `json:"oldest_time,omitzero"`
	Shards                []NamedSubscriptionShard `json:"shards,omitempty"` // omitted from lists
}

// A NamedSubscriptionShard is the stored position of a named subscription in one shard.
type NamedSubscriptionShard struct {
	Shard    uint32 `json:"shard"`
	Position uint64 `json:"position"` // offset at which the next subscriber starts
	Tail     uint64 `json:"tail"`     // offset that the next published record will get
	Lag      uint64 `json:"lag"`      // retained records that have not been committed
}

// A ResetRequest moves a named subscription (POST .../named-subscriptions/{name}/reset).
type ResetRequest struct {
	// Start is "earliest" or "latest". Offset or Time takes precedence over it.
	Start string `json:"start,omitempty"`
	// Offset is the new position. It requires Shard if the stream has several shards.
	Offset *uint64 `json:"offset,omitempty"`
	// Time selects the first record that was appended at or after this time.
	Time time.Time `json:"time,omitzero"`
	// Shard restricts the reset to one shard. Nil means all shards.
	Shard *uint32 `json:"shard,omitempty"`
	// Create allows the request to create a subscription that does not exist.
	Create bool `json:"create,omitempty"`
}
