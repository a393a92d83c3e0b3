package queue

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

// retain sets the stream's retention.
func (a *admissionTest) retain(r model.Retention) {
	a.s.Stream().SetSettings(model.Settings{Retention: r})
	a.s.Stream().ScheduleRetention()
}

// awaitRetention repeats the check of the retention, without advancing the clocks, until isDone returns true.
func (a *admissionTest) awaitRetention(description string, isDone func() bool) {
	a.T.Helper()
	a.Eventually(a.s, description, func(*core.Loop) bool {
		a.s.Host().CheckRetentionOffCore()
		return isDone()
	})
}

func (a *admissionTest) awaitStart(want record.Offset) {
	a.T.Helper()
	a.awaitRetention(fmt.Sprint("the shard starts at ", want), func() bool {
		return groupsOf(a.s).store.startOffset() == want
	})
}

func (a *admissionTest) expectEnd(deadLetters int, lost uint64) {
	a.T.Helper()
	info := a.info(a.s)
	shardtest.Check(a.T, "dead letters and lost records",
		fmt.Sprint(info.DeadLetters, info.LostRecords), fmt.Sprint(deadLetters, lost))
}

func TestShortenedRetentionTurnsRetriesIntoDeadLetters(t *testing.T) {
	for name, test := range map[string]struct {
		limits      Limits
		ordering    queuestate.Ordering
		isRestarted bool
	}{
		"in flight":       {},
		"deferred":        {limits: Limits{MaxInFlight: 2}},
		"key order":       {limits: Limits{MaxInFlight: 2}, ordering: queuestate.OrderingKey},
		"after a restart": {limits: Limits{MaxInFlight: 2}, isRestarted: true},
	} {
		t.Run(name, func(t *testing.T) {
			config := queuestate.Config{RetryDelays: []time.Duration{2 * time.Hour}, Ordering: test.ordering}
			a := newAdmissionTest(t, test.limits, config)
			const failed = 2*maxConcurrentDeadLetters + 2
			for o := record.Offset(0); o < failed; o += 2 {
				a.add(0, fmt.Sprint(o), fmt.Sprint(o+1))
				a.expect("first attempts", fmt.Sprint(o, o+1))
				a.settle(Nack, o, o+1)
			}
			a.add(0, "never delivered")
			if test.isRestarted {
				a.restart(t, true)
			}
			a.pass(90 * time.Minute)
			a.retain(model.Retention{MaxAge: time.Hour})
			a.awaitStart(failed + 1)
			a.expectEnd(failed, 1)
		})
	}
}

func TestRetentionWaitsForRunningRetryWithinLimits(t *testing.T) {
	for name, test := range map[string]struct {
		then        func(*admissionTest)
		deadLetters int
		lost        uint64
	}{
		"success": {then: func(a *admissionTest) { a.settle(Ack, 1) }},
		"failure": {then: func(a *admissionTest) { a.settle(Nack, 1) }, deadLetters: 1},
		"no end":  {then: func(a *admissionTest) { a.pass(5 * time.Minute) }, lost: 1},
		"size limit": {lost: 1, then: func(a *admissionTest) {
			a.retain(model.Retention{MaxAge: time.Hour, MaxSizeBytes: 1})
			a.add(0, "")
		}},
	} {
		t.Run(name, func(t *testing.T) {
			a := newAdmissionTest(t, Limits{Visibility: 5 * time.Hour},
				queuestate.Config{RetryDelays: []time.Duration{time.Minute}})
			a.add(0, "", "")
			a.expect("first attempts", "0 1")
			a.settle(Ack, 0)
			a.settle(Nack, 1)
			a.pass(2 * time.Hour)
			a.expect("second attempt", "1")
			a.retain(model.Retention{MaxAge: time.Hour})
			a.awaitStart(1)
			test.then(a)
			a.awaitStart(2)
			a.expectEnd(test.deadLetters, test.lost)
		})
	}
}

func TestRetentionContinuesIfDeadLettersAreFull(t *testing.T) {
	a := newAdmissionTest(t, Limits{DeadLetterBytes: 5000},
		queuestate.Config{RetryDelays: []time.Duration{3 * time.Hour}})
	for o := range record.Offset(2) {
		a.add(0, "")
		a.expect("first attempt", fmt.Sprint(o))
		a.settle(Nack, o)
	}
	a.pass(2 * time.Hour)
	a.retain(model.Retention{MaxAge: time.Hour})
	a.awaitRetention("one record is a dead letter", func() bool { return groupsOf(a.s).store.DeadLetterBytes() > 0 })
	a.pass(5 * time.Minute)
	a.awaitStart(2)
	a.expectEnd(1, 1)
}
