package load

import (
	"cmp"
	"context"
	"fmt"
	"math"
)

// runTotals is what is known at the end of a run. Everything is counted from its start to its end.
type runTotals struct {
	unacked         bool
	tally           publishCounts
	readers         []readerTotals
	before          Counters // of the broker; empty when it counts nothing
	after           Counters
	countersErr     error   // why the broker could not be asked at the end
	sentBytes       float64 // sent
	minUnackedBytes float64 // bytes that a run without acks must send
	madeProgress    bool    // something was acknowledged or received within the measured time
	completed       bool    // the measured time was over; otherwise the run was cut short
	missed          int64   // records due and not sent
	counts          CheckCounts
	checkErr        error // that the broker's state has shown
}

// mergeConsumers makes one reader of the consumers of a queue, who share the jobs.
func (f *runTotals) mergeConsumers() {
	var all readerTotals
	for _, r := range f.readers {
		all.delivered += r.delivered
		all.err = cmp.Or(all.err, r.err)
	}
	f.readers, f.counts.Finished = []readerTotals{all}, all.delivered
}

// checkBrokerState holds what the broker has against what it has answered.
func (f *runTotals) checkBrokerState(ctx context.Context, checker Checker) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
	defer cancel()
	f.counts.Acked, f.counts.Unknown = f.tally.acked, f.tally.unknown
	f.checkErr = checker.Check(ctx, &f.counts)
}

// readerTotals is what one reading subscriber got.
type readerTotals struct {
	delivered, duplicates, gaps int64
	err                         error
}

// validate settles the counts, enters them into the report, and holds them against each other.
func (f *runTotals) validate(r *RunReport) {
	r.VoidReasons, r.Notes = []string{}, []string{}
	invalidate := func(format string, args ...any) { r.VoidReasons = append(r.VoidReasons, fmt.Sprintf(format, args...)) }
	note := func(format string, args ...any) { r.Notes = append(r.Notes, fmt.Sprintf(format, args...)) }

	t := f.tally
	r.Offered, r.Acked, r.Rejected, r.Unknown = t.offered, t.acked, t.rejected, t.unknown
	restarted := f.before[StartTime] != f.after[StartTime] && len(f.before) > 0 && len(f.after) > 0
	appended, counted := f.after.since(f.before, AppendedRecords)
	switch {
	case f.countersErr != nil:
		invalidate("the broker could not be asked for its counts at the end: %v", f.countersErr)
	case restarted:
		invalidate("the broker was started again during the run, and its counts with it")
	case !counted && !f.unacked:
		note("the broker counts nothing that could be compared")
	}
	counted = counted && !restarted

	if t.duplicateSettles > 0 {
		invalidate("the target settled %d batches that were not under way", t.duplicateSettles)
	}
	if f.unacked {
		f.validateUnacked(r, int64(appended), counted, invalidate)
	} else if counted && int64(appended) < t.acked {
		invalidate("%d records were acknowledged, and the broker took only %d", t.acked, int64(appended))
	}
	if limit := t.offered - t.rejected; counted && int64(appended) > limit {
		invalidate("the broker took %d records, and at most %d of this run can be there: does somebody else publish to it?",
			int64(appended), limit)
	}
	f.validateReaders(r, invalidate)
	if r.DeadLetters, r.Remaining = f.counts.DeadLetters, f.counts.Remaining; f.checkErr != nil {
		invalidate("%v", f.checkErr)
	}
	if r.Rejected+r.Unknown > 0 {
		first := ""
		if t.err != nil {
			first = ": " + t.err.Error()
		}
		note("%d records refused, %d unknown%s", r.Rejected, r.Unknown, first)
	}
	if f.missed > 0 {
		note("the rate was not reached: %d records were due and not sent; they count as answered at the end", f.missed)
	}
	if !f.completed {
		r.Interrupted = true
		note("cut short")
	}
	if !f.madeProgress {
		invalidate("nothing was acknowledged in the measured time")
	}
	r.Void = len(r.VoidReasons) > 0
}

// validateUnacked settles the counts of a run without acks: what the broker has counted is as good as acknowledged, and
// else what every subscriber has received.
func (f *runTotals) validateUnacked(r *RunReport, appended int64, counted bool, invalidate func(string, ...any)) {
	if f.completed && f.sentBytes < f.minUnackedBytes {
		invalidate("%.0f MB were sent without acks, and buffers on the way hold %.0f MB: at least twice that says something",
			f.sentBytes/1e6, f.minUnackedBytes/2e6)
	}
	if !counted {
		appended = math.MaxInt64
		for _, reader := range f.readers {
			appended = min(appended, reader.delivered)
		}
		if len(f.readers) == 0 {
			appended = 0
			invalidate("nobody can say whether the records arrived: there are no acks, no counts and no subscribers")
		}
	}
	r.Acked = min(appended, f.tally.sent)
	r.Unknown = r.Offered - r.Acked - r.Rejected
	if lost := r.Offered - r.Acked; lost > 0 {
		invalidate("%d of %d records were not seen by the broker, and without acks nothing may be lost", lost, r.Offered)
	}
}

// validateReaders holds what was received against what was acknowledged. Records of unknown fate may be there or not.
func (f *runTotals) validateReaders(r *RunReport, invalidate func(string, ...any)) {
	wrong := 0
	for _, reader := range f.readers {
		expected := min(max(reader.delivered, r.Acked), r.Acked+r.Unknown)
		r.Expected += expected
		r.Delivered += reader.delivered
		r.Duplicates += reader.duplicates
		r.Gaps += reader.gaps
		if reader.delivered != expected {
			wrong++
		}
		if reader.err != nil {
			invalidate("a subscription ended: %v", reader.err)
		}
	}
	if wrong > 0 {
		invalidate("%d of %d subscribers did not get every record once: %d delivered, %d expected",
			wrong, len(f.readers), r.Delivered, r.Expected)
	}
	if r.Duplicates+r.Gaps > 0 {
		invalidate("subscribers got %d records again, and %d were left out by offset", r.Duplicates, r.Gaps)
	}
}
