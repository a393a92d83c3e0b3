package health

import (
	"cmp"
	"fmt"
)

// The values of Overrun.Cause.
const (
	holdTransaction = "transaction"
	holdMessageIDs  = "message_ids"
	holdUnsettled   = "unsettled"
	holdMove        = "move"
	holdCompaction  = "compaction"
)

// An Overrun describes the records that a stream keeps although its retention, compaction or tiering would free them.
// It is reported once the tenant's records of this kind are as large as the free space.
type Overrun struct {
	Bytes            int64  `json:"bytes"` // estimated, for all shards
	Cause            string `json:"cause"` // of the largest part; see DescribeHold
	RejectsPublishes bool   `json:"rejects_publishes,omitempty"`
}

// Add merges the overrun of other shards into o.
func (o *Overrun) Add(other Overrun) {
	if other.Bytes > o.Bytes {
		o.Cause = other.Cause
	}
	o.Bytes += other.Bytes
	o.RejectsPublishes = o.RejectsPublishes || other.RejectsPublishes
}

var holdTexts = map[string]string{
	holdTransaction: "an open transaction protects its records",
	holdMessageIDs:  "its deduplication window needs the records",
	holdUnsettled:   "an unsettled record or a missing group keeps its finished records",
	holdMove:        "its compaction waits for a move",
	holdCompaction:  "only an age limit applies to a compacted stream that has gained shards",
}

// DescribeHold returns a clause that explains a value of Overrun.Cause.
func DescribeHold(cause string) string { return cmp.Or(holdTexts[cause], "its limits are suspended") }

// describeOverrun adds o to the impact of p, and makes p urgent if publishes are rejected.
func (p *Problem) describeOverrun(o Overrun) {
	p.Impact += fmt.Sprintf(" The stream keeps about %s that it would otherwise free.", formatBytes(o.Bytes))
	if o.RejectsPublishes {
		p.Severity = SeverityActNow
		p.Impact += " Its publishes are rejected, so that other streams keep their disk space."
	}
}

// adviseEndOfHold sets the advice and command of p to the remedy for the overrun of s, and records it as the cause of
// p.
func (p *Problem) adviseEndOfHold(s *Stream) {
	p.knownCause = RetentionPinned
	p.SuggestedCommand = s.formatCLICommand("stream show", "", s.Stream)
	switch s.Overrun.Cause {
	case holdTransaction:
		p.knownCause = TransactionOpen
		p.Advice = "The broker aborts the transaction as soon as its coordinator responds."
		if s.OpenTransaction.Age > 0 {
			p.adviseEndOfTransaction(s)
		}
		p.Advice = fmt.Sprintf("An open transaction keeps %s from freeing about %s. %s",
			s.StreamName, formatBytes(s.Overrun.Bytes), p.Advice)
	case holdMessageIDs:
		p.Advice = fmt.Sprintf("Enlarge the disk, or shorten the window of %s with --dedup-window.", s.StreamName)
	case holdUnsettled:
		p.Advice = fmt.Sprintf("Make every group in --retention-settled of %s settle its oldest record, or remove "+
			"the group from that list.", s.StreamName)
		p.SuggestedCommand = s.formatCLICommand("group ls", "", s.Stream)
	case holdMove:
		p.Advice = fmt.Sprintf("Wait for the move of %s to end, or enlarge the disk.", s.StreamName)
	default:
		p.Advice = fmt.Sprintf("Lower the age limit of %s, or copy its table into a new stream.", s.StreamName)
	}
}
