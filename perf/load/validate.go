package load

import (
	"cmp"
	"context"
	"fmt"
	"math"
)

// runTotals holds the data from which a finished run is validated. All counts cover the whole run,
// including the warm-up.
type runTotals struct {
	unacked         bool
	tally           publishCounts
	readers         []readerTotals
	before          Counters // the broker's counters before the run; empty if it has none
	after           Counters
	countersErr     error   // error of the final request for the broker's counters
	sentBytes       float64 // approximate encoded size of all offered records
	minUnackedBytes float64 // minimum sentBytes for a run without acks
	madeProgress    bool    // a record was acknowledged or received in the measured period
	completed       bool    // the run was not interrupted
	missed          int64   // records that were scheduled but never sent
	counts          CheckCounts
	checkErr        error // result of Checker.Check
}

// mergeConsumers combines the totals of all queue workers into a single reader, because each job is
// delivered to only one worker.
func (f *runTotals) mergeConsumers() {
	var all readerTotals
	for _, r := range f.readers {
		all.delivered += r.delivered
		all.err = cmp.Or(all.err, r.err)
	}
	f.readers = []readerTotals{all}
	f.counts.Finished = all.delivered
}

// checkBrokerState compares the broker's final state with the acknowledged operations and stores
// any mismatch in f.checkErr.
func (f *runTotals) checkBrokerState(ctx context.Context, checker Checker) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
	defer cancel()
	f.counts.Acked, f.counts.Unknown = f.tally.acked, f.tally.unknown
	f.checkErr = checker.Check(ctx, &f.counts)
}

// readerTotals holds the final record counts of one reading subscriber.
type readerTotals struct {
	delivered, duplicates, gaps int64
	err                         error
}

// validate writes the final counts to r and cross-checks them. It marks r as void if they are
// inconsistent.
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
		invalidate("could not read the broker's metrics after the run: %v", f.countersErr)
	case restarted:
		invalidate("the broker restarted during the run, which reset its metrics")
	case !counted && !f.unacked:
		note("no broker metrics are available to cross-check the record counts")
	}
	counted = counted && !restarted

	if t.duplicateSettles > 0 {
		invalidate("the target reported an outcome for %d batches that were not in flight", t.duplicateSettles)
	}
	if f.unacked {
		f.validateUnacked(r, int64(appended), counted, invalidate)
	} else if counted && int64(appended) < t.acked {
		invalidate("%d records were acknowledged, but the broker appended only %d", t.acked, int64(appended))
	}
	if limit := t.offered - t.rejected; counted && int64(appended) > limit {
		invalidate("the broker appended %d records, but this run accounts for at most %d; is another client publishing?",
			int64(appended), limit)
	}
	f.validateReaders(r, invalidate)
	r.DeadLetters, r.Remaining = f.counts.DeadLetters, f.counts.Remaining
	if f.checkErr != nil {
		invalidate("%v", f.checkErr)
	}
	if r.Rejected+r.Unknown > 0 {
		first := ""
		if t.err != nil {
			first = ": " + t.err.Error()
		}
		note("%d records rejected, %d with unknown outcome%s", r.Rejected, r.Unknown, first)
	}
	if f.missed > 0 {
		note("target rate not reached: %d scheduled records were not sent; their latency runs to the end of the run", f.missed)
	}
	if !f.completed {
		r.Interrupted = true
		note("interrupted")
	}
	if !f.madeProgress {
		invalidate("nothing was acknowledged in the measured period")
	}
	r.Void = len(r.VoidReasons) > 0
}

// validateUnacked computes and checks the counts of a run without acks. A record counts as
// acknowledged if the broker's metrics include it or, without metrics, if every subscriber received
// it.
func (f *runTotals) validateUnacked(r *RunReport, appended int64, counted bool, invalidate func(string, ...any)) {
	if f.completed && f.sentBytes < f.minUnackedBytes {
		invalidate("sent %.0f MB without acks, but client and network buffers hold %.0f MB; send at least twice that",
			f.sentBytes/1e6, f.minUnackedBytes/2e6)
	}
	if !counted {
		appended = math.MaxInt64
		for _, reader := range f.readers {
			appended = min(appended, reader.delivered)
		}
		if len(f.readers) == 0 {
			appended = 0
			invalidate("cannot verify that the records arrived: the run has no acks, broker metrics or subscribers")
		}
	}
	r.Acked = min(appended, f.tally.sent)
	r.Unknown = r.Offered - r.Acked - r.Rejected
	if lost := r.Offered - r.Acked; lost > 0 {
		invalidate("%d of %d records did not reach the broker; a run without acks must not lose records", lost, r.Offered)
	}
}

// validateReaders checks that each subscriber received every acknowledged record exactly once.
// Records with an unknown outcome may or may not have been received.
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
			invalidate("a subscription failed: %v", reader.err)
		}
	}
	if wrong > 0 {
		invalidate("%d of %d subscribers did not receive every record exactly once: %d delivered, %d expected",
			wrong, len(f.readers), r.Delivered, r.Expected)
	}
	if r.Duplicates+r.Gaps > 0 {
		invalidate("subscribers received %d duplicate records and missed %d offsets", r.Duplicates, r.Gaps)
	}
}
