package health

import (
	"fmt"
)

// MaxTransactionAge is the age at which an open transaction becomes a problem. It is the default timeout of Kafka's
// producers, so a transaction that such a producer abandons ends before the problem is raised.
const MaxTransactionAge = minute

// An OpenTransaction describes the oldest transaction that holds back the readers of a stream.
type OpenTransaction struct {
	ID          string  `json:"id"`                  // the transactional ID
	IsNative    bool    `json:"native,omitempty"`    // the ID belongs to the Go client
	Number      uint64  `json:"number"`              // tells the transactions of the ID apart
	Principal   string  `json:"principal,omitempty"` // empty if the coordinator has not responded
	IsDecided   bool    `json:"decided,omitempty"`   // only the marker is missing
	Age         Seconds `json:"age_seconds"`         // the time for which the shard's leader has known the transaction
	Shard       uint32  `json:"shard"`
	Broker      string  `json:"broker"`       // the shard's leader
	FirstOffset uint64  `json:"first_offset"` // the offset at which readers wait
	// ProtectedBytes is the size of the records that cannot be deleted yet, in all shards with an open transaction.
	ProtectedBytes    int64 `json:"protected_bytes,omitempty"`
	IsCoordinatorDown bool  `json:"coordinator_down,omitempty"` // the coordinator has not responded
}

// protects reports whether the transaction may keep the remedies for a full disk from shrinking the stream u. The
// suggested trim ends in the middle of the stream's time range. The age restarts with each leader, so the size counts
// too.
func (t *OpenTransaction) protects(u StreamUsage) bool {
	const maxSampleAge = 10 // seconds
	return t.Age > 0 && (t.Age+maxSampleAge >= (u.OldestRecordAge+u.NewestRecordAge)/2 || t.ProtectedBytes > u.Bytes/4)
}

func checkTransactionOpen(c *ruleEvaluation) {
	for i := range c.Streams {
		s := &c.Streams[i]
		t := &s.OpenTransaction
		hasOverrun := s.Overrun.Cause == holdTransaction && t.Age > 0
		if t.Age < MaxTransactionAge && !hasOverrun {
			continue
		}
		owner := ""
		if t.Principal != "" {
			owner = " of " + t.Principal
		}
		p := Problem{
			Subject: s.StreamName.String(), StreamName: s.StreamName, Broker: t.Broker, Shard: new(t.Shard),
			Description: fmt.Sprintf("transaction %q%s has held back the readers of %s for %v",
				t.ID, owner, s.StreamName, t.Age),
			Impact: "Subscriptions, work queues and read_committed consumers receive no later record of the shard, " +
				"and retention and compaction stop there.",
			Evidence: []string{fmt.Sprintf("readers of shard %d on %s wait at offset %d", t.Shard, t.Broker, t.FirstOffset)},
		}
		p.adviseEndOfTransaction(s)
		switch {
		case hasOverrun:
			p.describeOverrun(s.Overrun)
		case t.IsDecided:
			p.knownCause = DiskFull
		}
		c.raise(p)
	}
}

// adviseEndOfTransaction sets the advice and command of p to the next step towards the end of the open transaction of
// s.
func (p *Problem) adviseEndOfTransaction(s *Stream) {
	t, flags := &s.OpenTransaction, ""
	if t.IsNative {
		flags = " --native"
	}
	switch {
	case t.IsCoordinatorDown:
		p.Advice = "The transaction cannot end or be aborted until its coordinator responds. " +
			"To find the lane that has no leader or no space, run:"
		p.SuggestedCommand = "felix cluster status"
	case t.IsDecided:
		p.Advice = "The transaction is decided, but the shard has not stored its marker. " +
			"Check the disk and the quorum of " + t.Broker + ". To see the decision, run:"
		p.SuggestedCommand = s.formatCLICommand("transaction show", flags, t.ID)
	default:
		p.Advice = "Restart the application, or wait for the transaction's timeout. " +
			"To discard its records and fence its producer, run:"
		flags += fmt.Sprintf(" --number %d", t.Number)
		p.SuggestedCommand = s.formatCLICommand("transaction abort", flags, t.ID)
	}
}
