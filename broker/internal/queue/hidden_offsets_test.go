package queue

import (
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/broker/internal/transaction/participant"
	"felix/core"
	"felix/wal/record"
)

// addIn is like add for the transaction of a producer, or for no transaction if producer is 0. It does not wait for
// the records to become stable.
func (a *admissionTest) addIn(producer uint64, delay time.Duration, keys ...string) {
	a.T.Helper()
	batch := a.newBatch(delay, keys)
	if producer != 0 {
		t := transaction(producer)
		e := txn.Enlistment{Key: t.Key, Producer: t.ID.Producer}
		if _, errs := participant.Join(a.T.Context(), new(fakeCoordinator), e, []*shard.Shard{a.s}); errs != nil {
			a.T.Fatal(errs)
		}
		batch.Transaction = t.ID
	}
	shardtest.Check(a.T, "outcome", a.Publish(a.s, batch).Outcome, model.Appended)
}

// mark appends the marker of a producer's transaction.
func (a *admissionTest) mark(producer uint64, decision txn.Decision) {
	a.T.Helper()
	err := participant.End(a.T.Context(), a.s, txn.Marker{ID: transaction(producer).ID, Decision: decision})
	shardtest.Check(a.T, "error of the marker", err, nil)
	a.Eventually(a.s, "the delivery", func(*core.Loop) bool {
		return groupsOf(a.s).store.endOffset() == a.s.VisibleEnd()
	})
}

func TestGroupsReceiveOnlyCommittedRecords(t *testing.T) {
	for _, config := range []queuestate.Config{{}, byKey} {
		for _, restarts := range []bool{false, true} {
			a := &tableTest{admissionTest: newAdmissionTest(t, Limits{}, config)}
			a.expect("a poll that makes the shard fill its ring", "")
			a.add(0, "first")
			a.addIn(1, 0, "a", "b")
			a.addIn(2, 0, "a")
			a.addIn(0, 0, "b")
			a.addIn(1, 0, "c")
			a.mark(2, txn.Commit)
			a.expect("while the first transaction is open", "0")
			a.settle(Ack, 0)
			shardtest.Check(t, "lag at the last stable offset", new(a.info(a.s)).Lag(), 0)
			a.mark(1, txn.Abort)
			if restarts {
				a.admissionTest.restart(t, true)
			}
			shardtest.Check(t, "lag", new(a.info(a.s)).Lag(), 2)
			a.expect("after the abort", "3 4")
			a.add(0, "c")
			a.expect("after the markers", "8")
			a.settle(Ack, 3, 4, 8)
			a.checkFinished()
		}
	}
}

func TestHiddenOffsetsNotifyNoConsumer(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, queuestate.Config{})
	notified := submitGroup(t, a.s, &Poll{Wait: true})
	const aborted = 3 * maxAdmissionRecords
	a.addIn(1, 0, make([]string, aborted)...)
	a.mark(1, txn.Abort)
	a.Eventually(a.s, "the end of the scan", func(*core.Loop) bool {
		return groupsOf(a.s).store.Group("g").Position() == aborted+1 && !groupsOf(a.s).dispatcher.isScanning("g")
	})
	shardtest.Check(t, "notifications", len(notified), 0)
	a.addIn(2, 0, "")
	a.mark(2, txn.Commit)
	shardtest.Check(t, "offered records", waitGroup(t, notified).OfferedRecords, 1)
}

func TestDelayedRecordsInTransactions(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, byKey)
	a.addIn(1, time.Hour, "a")
	a.addIn(2, time.Minute, "a")
	a.mark(1, txn.Abort)
	a.mark(2, txn.Commit)
	a.expect("before the delivery time", "")
	shardtest.Check(t, "delayed records", a.info(a.s).Delayed, 1)
	a.pass(2 * time.Minute)
	a.expect("after the delivery time", "1")
}

func TestHiddenOffsetsAreNeitherRetainedNorLost(t *testing.T) {
	a := newAdmissionTest(t, Limits{}, queuestate.Config{})
	subscription, idle := Header{Group: record.SubscriptionPrefix + "s"}, Header{Group: "idle"}
	a.addIn(1, 0, "")
	a.mark(1, txn.Commit)
	must(t, a.s, &Admin{Op: Seek, Start: startAt(1)})
	must(t, a.s, &Admin{Header: subscription, Op: Seek, Start: startAt(1)})
	must(t, a.s, &Admin{Header: idle, Op: Seek, Start: startAt(0)})
	a.addIn(2, 0, "", "")
	a.mark(2, txn.Abort)
	shardtest.Check(t, "lag", new(a.info(a.s)).Lag(), 0)
	shardtest.Check(t, "position", a.info(a.s).Position, 5)
	a.addIn(3, 0, "")
	a.mark(3, txn.Commit)
	settings := a.s.Stream().Settings()
	settings.Retention.SettledGroups = "g"
	a.s.Stream().SetSettings(settings)
	a.On(a.s, func(*core.Loop) { shardtest.Check(t, "settled offset", groupsOf(a.s).SettledOffset(), 5) })

	a.Trim(a.s, 5)
	shardtest.Check(t, "lost records", a.info(a.s).LostRecords, 0)
	opened := must(t, a.s, &Admin{Header: subscription, Op: SubscriptionOpen, SubscriberID: MinSubscriberID})
	shardtest.Check(t, "position of the subscription", opened.Position, 5)
	r := must(t, a.s, &Poll{Header: idle, MaxRecords: 9})
	r.Release()
	want := queuestate.RecordRange{From: 5, To: 6, Attempts: 1, LostBefore: 1}
	shardtest.Check(t, "delivery after a real loss", r.Claims[0], want)
}
