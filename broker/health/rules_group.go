package health

import (
	"fmt"
	"time"
)

const (
	// smallBacklogRecords is the number of waiting records below which the lag of a consumer group is
	// reported only after smallBacklogMaxLag, and is never urgent. A few waiting jobs are normal for workers
	// that run long jobs or start on a schedule. Neither applies if the stream sets its own threshold.
	smallBacklogRecords = 100
	smallBacklogMaxLag  = 15 * minute

	// LossReportPeriod is how long a group's loss of records remains a problem. It spans several scrapes
	// of the metrics, so that a single loss triggers an alert.
	LossReportPeriod = 5 * time.Minute
)

// lagThreshold returns the lag above which s has a problem, and the severity of that problem.
func (s *Subscriber) lagThreshold() (Seconds, Severity) {
	switch {
	case !s.IsGroup || s.MaxLagConfigured:
		return s.MaxLag, SeverityActNow
	case s.LagRecords < smallBacklogRecords:
		return smallBacklogMaxLag, SeveritySoon
	case s.Members == 0 && s.IsKafkaGroup(): // it is abandoned, or its consumers assign partitions themselves
		return smallBacklogMaxLag, SeveritySoon
	case s.Members == 0 && s.LagSpan <= s.MaxLag: // neither the publishers nor the workers are running
		return s.MaxLag, SeveritySoon
	}
	return s.MaxLag, SeverityActNow
}

// newLossProblem returns the problem of a group that has recently lost records.
func (s *Subscriber) newLossProblem() Problem {
	p := s.newProblem("has lost %s of", formatCount(s.RecentLostRecords, "unprocessed record"))
	p.Severity = SeverityActNow
	p.Impact = "Retention, a trim or corruption removed these records. They may include delayed records."
	p.Advice = "Publish the records again, and make the retention longer than the group's lag and the longest delay."
	p.SuggestedCommand = s.formatCLICommand("stream show", "", s.Stream)
	return p
}

func checkKeyBlocked(c *ruleEvaluation, s *Subscriber) {
	if s.BlockingDeadLetters == 0 {
		return
	}
	p := s.newProblem("has keys blocked by %s on", formatCount(s.BlockingDeadLetters, "dead letter"))
	if s.DeadLettersHoldRecords {
		p.Severity = SeverityActNow
	}
	p.Impact = "No later record of these keys is delivered until their dead letters are redriven or discarded."
	p.Advice = "Fix the worker, then run `" +
		s.formatCLICommand("group dead-letters redrive", " --all", s.Stream, s.DisplayName) + "`."
	p.SuggestedCommand = s.formatCLICommand("group dead-letters ls", "", s.Stream, s.DisplayName)
	c.raise(p)
}

func checkBacklogFull(c *ruleEvaluation, s *Subscriber) {
	if !s.BacklogFull {
		return
	}
	p := s.newProblem("can hold back no more records of")
	p.Impact = fmt.Sprintf("It has %s and %s blocked by key. Later records wait, even if they are due.",
		formatCount(s.Delayed, "delayed record"), formatCount(s.KeyBlocked, "record"))
	p.Advice = "Unblock the keys, or move the delayed records to a stream of their own."
	p.SuggestedCommand = s.formatCLICommand("group show", "", s.Stream, s.DisplayName)
	c.raise(p)
}
