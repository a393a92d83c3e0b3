package coordinator

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/txn"
	"felix/core"
	"felix/netio/memnet"
)

func TestEveryStepSurvivesAFailover(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.newClient(testKey)
		equal(f, "first epoch", c.producer.Epoch, 0)
		for _, d := range []txn.Decision{txn.Commit, txn.Abort, txn.Commit} {
			f.failOver()
			id := c.add(0, 1, 1)
			f.failOver()
			f.wantErr(errorOf(c.enlist(false, 1, 2)), txn.ErrNotOpen)
			equal(f, "ID", c.add(1, 2), id)
			f.failOver()
			f.must(errorOf(c.enlist(false, 0, 2)))
			f.wantMarkers(id, d)
			f.resource.isStuck.Store(true)
			f.must(c.end(d, false))
			f.wantMarkers(id, d, 1, 2)
			f.wantErr(errorOf(c.enlist(false, 1)), txn.ErrNotOpen)
			f.stop()
			f.resource.isStuck.Store(false)
			f.start(f.config)
			f.wantMarkers(id, d, 0, 1, 2)
			f.must(c.end(d, false))
		}
		memnet.Advance(time.Second)
		equal(f, "stored keys", f.storedKeys(), 1)
	})
}

func TestUnstoredDecisionHasNoEffect(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.newClient(testKey)
		id := c.add(1)
		s := f.tables.Store().Shards()[shardIndex(testKey)]
		pause, resume := context.WithCancel(f.ctx)
		defer resume()
		f.must(s.Host().Loop().PostOffCore(core.Func(func(*core.Loop) {
			<-pause.Done()
			s.ServingPeriod.Add(1) // The leadership was interrupted.
		})))
		for _, d := range []txn.Decision{txn.Commit, txn.Commit, txn.Abort} {
			f.wantErr(c.end(d, true), txn.ErrUnavailable)
		}
		f.wantErr(errorOf(f.Resolve(f.ctx, txn.Transaction{Key: testKey, ID: id}, shards(1)[0])), txn.ErrUnavailable)
		resume()
		f.wantMarkers(id, txn.Undecided)
		f.must(c.end(txn.Abort, true))
		f.wantMarkers(id, txn.Abort, 1)
	})
}

func TestEndWithoutOpenTransaction(t *testing.T) {
	const none, commit, abort = txn.Undecided, txn.Commit, txn.Abort
	withFixture(t, func(f *fixture) {
		for i, test := range []struct {
			last, decision txn.Decision
			isRetry, bumps bool
			want           error
			wantEpoch      int16
		}{
			{none, abort, true, true, txn.ErrFenced, 0},
			{none, commit, true, true, txn.ErrFenced, 0},
			{none, abort, false, true, nil, 2},
			{none, commit, false, true, ErrInvalidState, 1},
			{none, abort, false, false, ErrInvalidState, 1},
			{none, commit, false, false, ErrInvalidState, 1},
			{abort, abort, true, true, nil, 1},
			{abort, commit, true, true, ErrInvalidState, 0},
			{abort, abort, false, true, nil, 2},
			{abort, commit, false, true, ErrInvalidState, 1},
			{abort, commit, false, false, ErrInvalidState, 1},
			{commit, abort, true, true, ErrInvalidState, 0},
			{commit, commit, true, true, nil, 1},
			{commit, abort, false, true, nil, 2},
			{commit, commit, false, true, ErrInvalidState, 1},
			{commit, abort, false, false, ErrInvalidState, 1},
			{commit, commit, true, false, nil, 1}, // Flink resumes a commit with an older version of the request.
		} {
			f.t.Logf("%+v", test)
			c := f.newClient(keyNamed(fmt.Sprint(i)))
			before := c
			if test.last == none {
				f.must(c.init())
			} else {
				c.add(1)
				f.must(c.end(test.last, true))
			}
			if test.isRetry {
				c = before
			}
			f.failOver()
			f.wantErr(c.end(test.decision, test.bumps), test.want)
			equal(f, "epoch", c.producer.Epoch, test.wantEpoch)
		}
	})
}

func TestInitFencesAndAborts(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.newClient(testKey)
		id := c.add(1)
		retry := c
		f.must(c.init())
		f.wantMarkers(id, txn.Abort, 1)
		f.wantErr(retry.end(txn.Commit, false), txn.ErrFenced)
		f.must(retry.init())
		equal(f, "producer after a repeated request", retry.producer, c.producer)

		id = c.add(0)
		f.resource.isStuck.Store(true)
		successor := testClient{f: f, key: testKey}
		f.wantErr(successor.init(), txn.ErrStillEnding)
		f.wantErr(c.end(txn.Abort, true), txn.ErrFenced)
		f.resource.isStuck.Store(false)
		f.must(successor.init())
		f.wantMarkers(id, txn.Abort, 0)
		f.wantErr(c.init(), txn.ErrFenced)
		f.wantErr(errorOf(c.enlist(true, 1)), txn.ErrFenced)
		c.producer = txn.Producer{}
		f.wantErr(c.end(txn.Abort, true), txn.ErrUnknownProducer)
	})
}

func TestInitValidates(t *testing.T) {
	withFixture(t, func(f *fixture) {
		longest := strings.Repeat("x", txn.MaxNameBytes)
		for r, want := range map[InitRequest]error{
			{Key: keyNamed(longest), Timeout: time.Hour}:               nil,
			{Key: keyNamed(longest + "x"), Timeout: time.Hour}:         ErrInvalidName,
			{Key: keyNamed("\xff"), Timeout: time.Hour}:                ErrInvalidName,
			{Key: testKey, Timeout: time.Hour + 1}:                     ErrInvalidTimeout,
			{Key: testKey}:                                             ErrInvalidTimeout,
			{Key: txn.Key{Tenant: "u", Name: "x"}, Timeout: time.Hour}: ErrNotFound,
		} {
			f.wantErr(errorOf(f.Init(f.ctx, r)), want)
		}
	})
}

func TestExhaustedEpochChangesTheProducerID(t *testing.T) {
	withFixture(t, func(f *fixture) {
		for decision, bump := range map[txn.Decision]func(*testClient) error{
			txn.Abort:  (*testClient).init,
			txn.Commit: func(c *testClient) error { return c.end(txn.Commit, true) },
		} {
			c := f.newClient(testKey)
			c.producer.Epoch = maxEpoch
			f.must(f.runOnEntry(f.ctx, f.tables.Store().Shards()[shardIndex(testKey)], testKey, func(e *entry) error {
				e.producer = c.producer
				return nil
			}))
			id := c.add(1)
			retry := c
			f.must(bump(&c))
			equal(f, "the producer ID is new", c.producer.ID != id.Producer.ID && c.producer.Epoch == 0, true)
			f.wantMarkers(id, decision, 1)
			f.failOver()
			f.wantErr(errorOf(retry.enlist(true, 1)), txn.ErrFenced)
			f.must(bump(&retry))
			equal(f, "producer after a repeated request", retry.producer, c.producer)
		}
	})
}

func TestNewCoordinatorRejectsDelayedEnd(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.newClient(testKey)
		id := c.add(1)
		f.failOver()
		endOn := func(connection uint64, d txn.Decision) error {
			return errorOf(f.End(f.ctx, EndRequest{Key: testKey, Producer: c.producer, Decision: d, Connection: connection}))
		}
		f.wantErr(endOn(1, txn.Abort), txn.ErrStillEnding)
		f.wantErr(endOn(2, txn.Abort), txn.ErrStillEnding)
		f.wantErr(endOn(3, txn.Commit), txn.ErrStillEnding)
		f.must(endOn(3, txn.Commit))
		f.wantMarkers(id, txn.Commit, 1)
	})
}

func TestDelayedEndCannotEndTheNextTransaction(t *testing.T) {
	withFixture(t, func(f *fixture) {
		for bumps, want := range map[bool]error{false: ErrOldConnection, true: txn.ErrFenced} {
			c := f.newClient(testKey)
			addOn := func(connection uint64) {
				r := txn.Enlistment{Key: testKey, Producer: c.producer, Participants: shards(1)}
				f.must(errorOf(f.Add(f.ctx, r, connection)))
			}
			addOn(1)
			delayed := EndRequest{Key: testKey, Producer: c.producer, Decision: txn.Commit, BumpsEpoch: bumps, Connection: 1}
			repeated := delayed
			repeated.Connection = 2
			f.must(c.update(f.End(f.ctx, repeated)))
			addOn(2)
			addOn(1) // also delayed
			f.wantErr(errorOf(f.End(f.ctx, delayed)), want)
			f.wantState(testKey, Ongoing)
			repeated.Producer = c.producer
			f.must(errorOf(f.End(f.ctx, repeated)))
		}
	})
}

func TestStuckParticipantDelaysOnlyItsTransaction(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.resource.isStuck.Store(true)
		c := f.newClient(testKey)
		id := c.add(0, 1)
		f.must(c.end(txn.Commit, true))
		for i := range 3 * shardCount {
			other := f.newClient(keyNamed(fmt.Sprint(i)))
			otherID := other.add(1)
			f.must(other.end(txn.Commit, true))
			f.wantMarkers(otherID, txn.Commit, 1)
		}
		memnet.Advance(2 * testTimeout)
		f.wantErr(errorOf(c.enlist(true, 1)), txn.ErrStillEnding)
		f.wantErr(f.Abort(f.ctx, testKey, txn.ID{}), ErrCommitted)
		time.AfterFunc(conflictWait/4, func() { f.resource.isStuck.Store(false) })
		c.add(1) // waits
		f.wantMarkers(id, txn.Commit, 0, 1)
	})
}

func TestTimeoutFences(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.newClient(testKey)
		for _, resume := range []func() error{c.init, func() error { return c.end(txn.Abort, true) }} {
			id := c.add(1)
			f.wallError.Add(int64(time.Hour))
			f.skip(testTimeout - time.Second)
			c.add(2) // does not extend the timeout
			memnet.Advance(2 * time.Second)
			f.wantMarkers(id, txn.Abort, 1, 2)
			f.wantErr(errorOf(c.enlist(true, 3)), txn.ErrFenced)
			f.wantErr(c.end(txn.Commit, true), txn.ErrFenced)
			f.wantErr(c.end(txn.Abort, false), txn.ErrFenced)
			f.must(resume())
		}
		equal(f, "statistics", f.Stats(), Stats{Aborted: 2, TimedOut: 2})
	})
}

func TestTimeoutAcrossFailovers(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.newClient(testKey)
		c.add(1)
		for range testTimeout / (2 * time.Second) {
			f.wantState(testKey, Ongoing)
			memnet.Advance(2 * time.Second)
			f.failOver()
		}
		memnet.Advance(time.Second)
		f.wantState(testKey, CompleteAbort)

		for _, jump := range []time.Duration{1000 * time.Hour, -1000 * time.Hour} {
			f.must(c.init())
			c.add(1)
			memnet.Advance(testTimeout / 2)
			f.wallError.Add(int64(jump))
			f.failOver()
			f.skip(testTimeout / 4)
			f.wantState(testKey, Ongoing)
			f.skip(testTimeout / 2)
			f.wantState(testKey, CompleteAbort)
		}
	})
}
