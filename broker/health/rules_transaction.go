package health

import (
	"fmt"
)

// MaxTransactionAge is the age at which an open transaction becomes a problem. It is the default timeout of Kafka's
// producers, so a transaction that such a producer abandons ends before the problem is raised.
const MaxTransactionAge = minute

// An OpenTransaction describes the oldest transaction that holds back the readers of a stream. It is reported only
// from MaxTransactionAge on.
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
}

func checkTransactionOpen(c *ruleEvaluation) {
	for i := range c.Streams {
		s := &c.Streams[i]
		t := &s.OpenTransaction
		if t.Age < MaxTransactionAge {
			continue
		}
		owner, flags := "", ""
		if t.Principal != "" {
			owner = " of " + t.Principal
		}
		if t.IsNative {
			flags = " --native"
		}
		p := Problem{
			Subject: s.StreamName.String(), StreamName: s.StreamName, Broker: t.Broker, Shard: new(t.Shard),
			Description: fmt.Sprintf("transaction %q%s has held back the readers of %s for %v",
				t.ID, owner, s.StreamName, t.Age),
			Impact: "Subscriptions, work queues and read_committed consumers receive no later record of the shard, " +
				"and retention and compaction stop there.",
			Evidence: []string{fmt.Sprintf("readers of shard %d on %s wait at offset %d", t.Shard, t.Broker, t.FirstOffset)},
			Advice: "Restart the application, or wait for the transaction's timeout. " +
				"To discard its records and fence its producer, run:",
			SuggestedCommand: s.formatCLICommand("transaction abort", fmt.Sprintf("%s --number %d", flags, t.Number), t.ID),
		}
		if t.IsDecided {
			p.Advice = "The transaction is decided, but the shard has not stored its marker. " +
				"Check the disk and the quorum of " + t.Broker + ". To see the decision, run:"
			p.SuggestedCommand = s.formatCLICommand("transaction show", flags, t.ID)
		}
		c.raise(p)
	}
}
