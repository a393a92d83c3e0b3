package queuestate

// Outcomes counts what became of a group's records, for the metrics. Only the leader counts them. They are neither
// stored nor rolled back.
type Outcomes struct {
	Completed uint64 // records that were acknowledged or committed
	Failed    uint64 // failed attempts, and records that were lost before they were settled
}

// Add adds other to o.
func (o *Outcomes) Add(other Outcomes) {
	o.Completed += other.Completed
	o.Failed += other.Failed
}
