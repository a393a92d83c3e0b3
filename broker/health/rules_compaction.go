package health

import "fmt"

// The values of CompactionStall.Cause.
const (
	StallFailing = "failing" // the passes end with an error
	StallPaused  = "paused"  // a move is copying the shard
	StallSlow    = "slow"    // a pass is running or queued, but has missed the maximum lag
)

// A CompactionStall describes the shards of a stream whose compaction by key has stalled. All fields except
// ShardCount describe the shard that has waited longest.
type CompactionStall struct {
	ShardCount int     `json:"shards"`
	Shard      uint32  `json:"shard"`
	Broker     string  `json:"broker"` // the shard's leader
	Cause      string  `json:"cause"`  // "failing", "paused" or "slow"
	Error      string  `json:"error,omitempty"`
	DueFor     Seconds `json:"due_seconds"`       // the time since a pass became due on that broker
	IsOverdue  bool    `json:"overdue,omitempty"` // the stream's maximum compaction lag is exceeded
}

// Add merges the stall of other shards into s.
func (s *CompactionStall) Add(other CompactionStall) {
	total := s.ShardCount + other.ShardCount
	if other.DueFor > s.DueFor {
		*s = other
	}
	s.ShardCount = total
}

func checkCompactionStalled(c *ruleEvaluation) {
	for i := range c.Streams {
		s := &c.Streams[i]
		stall := &s.CompactionStall
		if stall.ShardCount == 0 {
			if s.IsGrownTable {
				c.raise(grownTableProblem(s))
			}
			continue
		}
		p := Problem{
			Subject: s.StreamName.String(), StreamName: s.StreamName, Broker: stall.Broker,
			Impact: "Superseded and deleted values stay on disk, and readers still receive them. No record is lost.",
			Evidence: []string{
				fmt.Sprintf("shard %d on %s has needed a pass for %v", stall.Shard, stall.Broker, stall.DueFor),
				fmt.Sprintf("stalled shards: %d of %d", stall.ShardCount, len(s.Shards)),
			},
		}
		if stall.IsOverdue {
			p.Impact = "The maximum compaction lag is exceeded. " + p.Impact
		}
		switch stall.Cause {
		case StallFailing:
			p.Description = fmt.Sprintf("compaction of %s keeps failing", s.StreamName)
			p.Evidence = append(p.Evidence, stall.Error)
			p.Advice = "Fix the cause of the error in the details. The broker retries every minute. To retry now, run:"
			p.SuggestedCommand = s.formatCLICommand("storage purge", "", s.Stream)
		case StallPaused:
			p.Description = fmt.Sprintf("compaction of %s waits for a move", s.StreamName)
			p.Advice = "Let the copy finish, or stop it. `felix cluster lanes ls` shows the replicas. " +
				"To list the moves, run:"
			p.SuggestedCommand = "felix shard moves ls"
		default:
			p.Description = fmt.Sprintf("compaction of %s is too slow for its maximum lag", s.StreamName)
			p.Advice = "Raise cleaner_bytes_per_sec or cleaner_memory_bytes on " + stall.Broker +
				", or raise the stream's maximum compaction lag."
			p.SuggestedCommand = s.formatCLICommand("stream show", "", s.Stream)
		}
		c.raise(p)
	}
}

func grownTableProblem(s *Stream) Problem {
	return Problem{
		Subject: s.StreamName.String(), StreamName: s.StreamName,
		Description: fmt.Sprintf("compaction of %s cannot remove the old values of moved keys", s.StreamName),
		Impact:      "A reader of the table can end with stale values and deleted keys. Tombstones do not expire.",
		Evidence:    []string{"the stream has gained shards, so a key can have records in several of them"},
		Advice: "Copy the table into a new compacted stream, as docs/guides/streams/add-shards.md describes, " +
			"and delete this stream.",
		SuggestedCommand: s.formatCLICommand("stream show", "", s.Stream),
	}
}

// adviseCompaction sets the advice and command of p for a compacted stream that takes too much disk space.
func (p *Problem) adviseCompaction(u StreamUsage) {
	p.Advice = fmt.Sprintf("Enlarge the disk, or delete keys of %s with tombstones. It is compacted by key, so its "+
		"oldest records may be current values. To remove its superseded records now, run:", u)
	p.SuggestedCommand = u.formatCLICommand("storage purge", "", u.Stream)
}
