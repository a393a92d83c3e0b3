package health

import (
	"fmt"
	"slices"
)

const (
	// maxPinnedBytes is the size above which the pinned records of a stream are a problem.
	maxPinnedBytes = 1 << 20
	// minSummarizedPinnedBytes is the size above which a broker reports its part of these records to the other
	// brokers.
	minSummarizedPinnedBytes = maxPinnedBytes / 32
)

// A RetentionPin describes the records that the retention by settled groups cannot delete, because an earlier
// record stays unsettled or because a group does not exist. If several shards are pinned, Bytes is their sum, and
// the other fields describe one of them.
type RetentionPin struct {
	Bytes        int64  `json:"bytes"` // estimated from the average size of a record
	Group        string `json:"group"`
	GroupMissing bool   `json:"group_missing,omitempty"` // the group does not exist in the shard
	Shard        uint32 `json:"shard"`
	Offset       uint64 `json:"offset"`            // of the group's oldest unsettled record
	Delayed      uint64 `json:"delayed,omitempty"` // the group's delayed records in the shard
}

// Add merges the pin of other shards into p.
func (p *RetentionPin) Add(other RetentionPin) {
	total := p.Bytes + other.Bytes
	if other.Bytes > p.Bytes {
		*p = other
	}
	p.Bytes = total
}

func checkRetentionPinned(c *ruleEvaluation) {
	for i := range c.Streams {
		s := &c.Streams[i]
		if s.Overrun.Bytes > 0 && s.Overrun.Cause != holdTransaction {
			p := Problem{Subject: s.StreamName.String(), StreamName: s.StreamName}
			p.Description = fmt.Sprintf("stream %s cannot free disk space, because %s",
				s.StreamName, DescribeHold(s.Overrun.Cause))
			p.Impact = "Its retention, compaction or tiering is suspended."
			p.describeOverrun(s.Overrun)
			p.adviseEndOfHold(s)
			c.raise(p)
		}
		pin := &s.RetentionPin
		if pin.Bytes == 0 {
			continue
		}
		subject := s.StreamName.String()
		if !c.meetsThreshold(subject, pin.Bytes > maxPinnedBytes, pin.Bytes >= maxPinnedBytes/4*3) {
			continue
		}
		p := Problem{
			Subject:          subject,
			StreamName:       s.StreamName,
			Impact:           "--retention-settled deletes no later record of the shard, so its disk use keeps growing.",
			Advice:           "Make a consumer settle the record.",
			SuggestedCommand: s.formatCLICommand("group ls", "", s.Stream),
		}
		cause := fmt.Sprintf("has not settled offset %d", pin.Offset)
		switch {
		case pin.GroupMissing:
			cause = "does not exist"
			p.Advice = "Create the group, or remove its name from --retention-settled."
		case pin.Delayed > 0:
			p.Evidence = []string{"the group has " + formatCount(pin.Delayed, "delayed record") + " in the shard"}
			p.Advice = "Publish records with long delays to a stream of their own, or plan disk space until they are due."
		}
		p.Description = fmt.Sprintf("stream %s keeps about %s because group %s %s in shard %d",
			s.StreamName, formatBytes(pin.Bytes), pin.Group, cause, pin.Shard)
		c.raise(p)
	}
}

const resumeRetentionCommand = "felix storage resume-retention"

const heldRetentionPrefix = "the lower default retention is not in effect until `" + resumeRetentionCommand +
	"` confirms it. "

// DescribeHeldRetention returns the text of a ConfigNotApplied fault for a default retention that would cause the
// given losses.
func DescribeHeldRetention(losses string) string { return heldRetentionPrefix + losses }

func (b *Broker) isRetentionPaused() bool {
	return slices.ContainsFunc(b.Faults, func(f Fault) bool { return f.Code == RetentionPaused })
}

func checkRetentionPaused(c *ruleEvaluation) {
	if !slices.ContainsFunc(c.Brokers, func(b Broker) bool { return b.isRetentionPaused() && b.UnreachableFor == 0 }) {
		return
	}
	c.raise(Problem{
		Subject:     "retention",
		Description: "retention and compaction by key are paused after a restore or a recovery",
		Impact:      "No limit or cleanup policy removes records, so the use of disks and storage quotas keeps growing.",
		Advice: "Check the retention of the streams, and raise it or read the old records that you need. " +
			"The command then deletes all records beyond the limits.",
		SuggestedCommand: resumeRetentionCommand,
	})
}

// adviseResumingRetention replaces advice that depends on retention or on compaction by key, while both are paused.
func (p *Problem) adviseResumingRetention(alternative string) {
	p.Advice = "Retention and compaction by key are paused after a restore or a recovery, so they free no space. " +
		alternative + ", or resume them once no record beyond the limits is needed."
	p.SuggestedCommand = resumeRetentionCommand
}
