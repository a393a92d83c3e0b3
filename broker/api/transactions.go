package api

import "time"

// A Transaction describes a transactional ID and its open or last transaction. It is an item of GET .../transactions.
type Transaction struct {
	ID string `json:"id"` // the transactional ID
	// Native is true for an ID that the broker has issued to the Go client, and false for that of a Kafka client.
	Native bool `json:"native,omitzero"`
	// State is "Empty", "Ongoing", "PrepareCommit", "PrepareAbort", "CompleteCommit" or "CompleteAbort", as in Kafka.
	State     string `json:"state"`
	Principal string `json:"principal"` // the client that has last initialized the ID
	// ProducerID is a decimal number. It is a string because JavaScript cannot represent all 64-bit integers.
	ProducerID    string `json:"producer_id"`
	ProducerEpoch int    `json:"producer_epoch"` // increases whenever the producer is fenced
	Number        uint64 `json:"number"`         // tells the transactions of the ID apart
	// StartTime is when the transaction began, or zero in the state "Empty".
	StartTime time.Time `json:"start_time,omitzero"`
	// AgeMillis is the time that counts towards the timeout, or 0 for a completed transaction.
	AgeMillis        int64                    `json:"age_ms"`
	TimeoutMillis    int64                    `json:"timeout_ms"`             // the age at which the broker aborts the transaction
	ParticipantCount int                      `json:"participant_count"`      // the shards and groups that it changes
	Participants     []TransactionParticipant `json:"participants,omitempty"` // omitted from lists
}

// A TransactionParticipant is a shard or a Kafka group that a transaction changes.
type TransactionParticipant struct {
	// Kind is "records" or "claims" for a shard, and "offsets" for a Kafka group.
	Kind   string `json:"kind"`
	Stream string `json:"stream,omitempty"` // empty for a Kafka group
	Shard  uint32 `json:"shard"`            // 0 for a Kafka group
	Group  string `json:"group,omitempty"`  // the name of a Kafka group
}

// An AbortRequest aborts a transaction (POST .../transactions/{transaction}/abort).
type AbortRequest struct {
	// Native selects an ID of the Go client.
	Native bool `json:"native,omitzero"`
	// Number restricts the request to the transaction with this number. Zero selects the open transaction.
	Number uint64 `json:"number,omitzero"`
}
