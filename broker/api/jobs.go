package api

// A ClaimRequest leases records of a work queue.
type ClaimRequest struct {
	MaxRecords uint32 `json:"max_records,omitzero"` // at most 1,000; the default is 1
	// WaitMillis is how long to wait for a first record. The broker waits at most 30 s, and by default not at all.
	WaitMillis uint32 `json:"wait_ms,omitzero"`
	// LeaseMillis is the time after which an unsettled record is delivered again. The default is the group's.
	LeaseMillis uint32 `json:"lease_ms,omitzero"`
}

// A ClaimResponse holds the leased records, which all come from one shard.
type ClaimResponse struct {
	Jobs []Job `json:"jobs"` // empty if no record was available in time
}

// A Job is one delivery of a record of a work queue.
type Job struct {
	// Receipt identifies the delivery to any broker. Its content may change between versions.
	Receipt  string `json:"receipt"`
	Attempts int    `json:"attempts"` // number of deliveries, including this delivery
	// LostBefore is the number of unsettled records directly before this record that retention or a trim has deleted.
	LostBefore uint64 `json:"lost_before,omitzero"`
	Record
}

// An AckRequest finishes a job.
type AckRequest struct {
	Receipt string `json:"receipt"`
}

// A NackRequest returns a job to its queue.
type NackRequest struct {
	Receipt string `json:"receipt"`
	// DelayMillis is the time until the next delivery. The default is the group's retry delay.
	DelayMillis uint32 `json:"delay_ms,omitzero"`
}

// An ExtendRequest renews the lease of a job.
type ExtendRequest struct {
	Receipt     string `json:"receipt"`
	LeaseMillis uint32 `json:"lease_ms"` // the new lease, counted from now
}

// A CounterRequest changes a counter in a cache.
type CounterRequest struct {
	Delta int64 `json:"delta"` // the amount to add, which may be negative
}

// A Counter is the value of a counter in a cache.
type Counter struct {
	Value int64 `json:"value"`
}
