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
	noAcks         bool
	published      publishCounts
	readers        []readerTotals
	countersBefore Counters // the broker's counters before the run; empty if it has none
	countersAfter  Counters
	countersErr    error   // error of the final request for the broker's counters
	sentBytes      float64 // approximate encoded size of all offered records
	minSentBytes   float64 // minimum sentBytes for a run without acks
	madeProgress   bool    // a record was acknowledged or received in the measured period
	completed      bool    // the run was not interrupted
	unsentRecords  int64   // records that were scheduled but never sent
	finalCounts    FinalCounts
	checkErr       error // result of CheckFinalState
}

// mergeConsumers combines the totals of all queue workers into a single reader, because each job is
// delivered to only one worker.
func (f *runTotals) mergeConsumers() {
	var all readerTotals
	for _, r := range f.readers {
		all.deliveredRecords += r.deliveredRecords
		all.err = cmp.Or(all.err, r.err)
	}
	f.readers = []readerTotals{all}
	f.finalCounts.FinishedJobs = all.deliveredRecords
}

// checkBrokerState compares the broker's final state with the acknowledged operations and stores
// any mismatch in f.checkErr.
func (f *runTotals) checkBrokerState(ctx context.Context, checker FinalStateChecker) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
	defer cancel()
	f.finalCounts.AckedRecords, f.finalCounts.UnknownOutcomeRecords = f.published.acked, f.published.unknownOutcome
	f.checkErr = checker.CheckFinalState(ctx, &f.finalCounts)
}

// readerTotals holds the final record counts of one reading subscriber.
type readerTotals struct {
	deliveredRecords, duplicateRecords, missedRecords int64
	err                                               error
}

// validate writes the final counts to r and cross-checks them. It marks r as invalid if they are
// inconsistent.
func (f *runTotals) validate(r *RunReport) {
	r.InvalidReasons, r.Warnings = []string{}, []string{}
	invalidate := func(format string, args ...any) {
		r.InvalidReasons = append(r.InvalidReasons, fmt.Sprintf(format, args...))
	}
	note := func(format string, args ...any) { r.Warnings = append(r.Warnings, fmt.Sprintf(format, args...)) }

	t := f.published
	r.OfferedRecords, r.AckedRecords = t.offered, t.acked
	r.RejectedRecords, r.UnknownOutcomeRecords = t.rejected, t.unknownOutcome
	restarted := f.countersBefore[ProcessStartTime] != f.countersAfter[ProcessStartTime] &&
		len(f.countersBefore) > 0 && len(f.countersAfter) > 0
	appended, counted := f.countersAfter.increaseSince(f.countersBefore, AppendedRecords)
	switch {
	case f.countersErr != nil:
		invalidate("could not read the broker's metrics after the run: %v", f.countersErr)
	case restarted:
		invalidate("the broker restarted during the run, which reset its metrics")
	case !counted && !f.noAcks:
		note("no broker metrics are available to cross-check the record counts")
	}
	counted = counted && !restarted

	if t.duplicateOutcomes > 0 {
		invalidate("the target reported an outcome for %d batches that were not in flight", t.duplicateOutcomes)
	}
	if f.noAcks {
		f.validateNoAckRun(r, int64(appended), counted, invalidate)
	} else if counted && int64(appended) < t.acked {
		invalidate("%d records were acknowledged, but the broker appended only %d", t.acked, int64(appended))
	}
	if limit := t.offered - t.rejected; counted && int64(appended) > limit {
		invalidate("the broker appended %d records, but this run accounts for at most %d; is another client publishing?",
			int64(appended), limit)
	}
	f.validateReaders(r, invalidate)
	r.DeadLetters, r.UnfinishedJobs = f.finalCounts.DeadLetters, f.finalCounts.UnfinishedJobs
	if f.checkErr != nil {
		invalidate("%v", f.checkErr)
	}
	if r.RejectedRecords+r.UnknownOutcomeRecords > 0 {
		first := ""
		if t.firstErr != nil {
			first = ": " + t.firstErr.Error()
		}
		note("%d records rejected, %d with unknown outcome%s", r.RejectedRecords, r.UnknownOutcomeRecords, first)
	}
	if f.unsentRecords > 0 {
		note("target rate not reached: %d scheduled records were not sent; their latency runs to the end of the run",
			f.unsentRecords)
	}
	if !f.completed {
		r.Interrupted = true
		note("interrupted")
	}
	if !f.madeProgress {
		invalidate("nothing was acknowledged in the measured period")
	}
	r.Invalid = len(r.InvalidReasons) > 0
}

// validateNoAckRun computes and checks the counts of a run without acks. A record counts as
// acknowledged if the broker's metrics include it or, without metrics, if every subscriber received
// it.
func (f *runTotals) validateNoAckRun(r *RunReport, appended int64, counted bool, invalidate func(string, ...any)) {
	if f.completed && f.sentBytes < f.minSentBytes {
		invalidate("sent %.0f MB without acks, but client and network buffers hold %.0f MB; send at least twice that",
			f.sentBytes/1e6, f.minSentBytes/2e6)
	}
	if !counted {
		appended = math.MaxInt64
		for _, reader := range f.readers {
			appended = min(appended, reader.deliveredRecords)
		}
		if len(f.readers) == 0 {
			appended = 0
			invalidate("cannot verify that the records arrived: the run has no acks, broker metrics or subscribers")
		}
	}
	r.AckedRecords = min(appended, f.published.sentWithoutAck)
	r.UnknownOutcomeRecords = r.OfferedRecords - r.AckedRecords - r.RejectedRecords
	if lost := r.OfferedRecords - r.AckedRecords; lost > 0 {
		invalidate("%d of %d records did not reach the broker; a run without acks must not lose records", lost, r.OfferedRecords)
	}
}

// validateReaders checks that each subscriber received every acknowledged record exactly once.
// Records with an unknown outcome may or may not have been received.
func (f *runTotals) validateReaders(r *RunReport, invalidate func(string, ...any)) {
	wrong := 0
	for _, reader := range f.readers {
		expected := min(max(reader.deliveredRecords, r.AckedRecords), r.AckedRecords+r.UnknownOutcomeRecords)
		r.ExpectedDeliveries += expected
		r.DeliveredRecords += reader.deliveredRecords
		r.DuplicateDeliveries += reader.duplicateRecords
		r.MissedRecords += reader.missedRecords
		if reader.deliveredRecords != expected {
			wrong++
		}
		if reader.err != nil {
			invalidate("a subscription failed: %v", reader.err)
		}
	}
	if wrong > 0 {
		invalidate("%d of %d subscribers did not receive every record exactly once: %d delivered, %d expected",
			wrong, len(f.readers), r.DeliveredRecords, r.ExpectedDeliveries)
	}
	if r.DuplicateDeliveries+r.MissedRecords > 0 {
		invalidate("subscribers received %d duplicate records and missed %d offsets", r.DuplicateDeliveries, r.MissedRecords)
	}
}
