package coordinator

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard/shardtest"
	"felix/netio/flow"
	"felix/netio/memnet"
)

func (f *fixture) newAttempt() Attempt {
	key, err := f.NewNativeKey(f.ctx, testKey.Tenant, testKey.Namespace, "ann")
	f.must(err)
	return Attempt{Key: key, Principal: "ann", Sequence: 1, Participants: shards(1, 2), Timeout: testTimeout}
}

func (f *fixture) begin(a Attempt, wantCommitted bool, wantErr error) txn.Transaction {
	f.t.Helper()
	id, hasCommitted, err := f.Begin(f.ctx, a)
	f.wantErr(err, wantErr)
	equal(f, "committed", hasCommitted, wantCommitted)
	return txn.Transaction{Key: a.Key, ID: id}
}

func (f *fixture) decide(t txn.Transaction, d, want txn.Decision) {
	f.t.Helper()
	stored, err := f.Decide(f.ctx, t, d, true)
	f.must(err)
	equal(f, "decision", stored, want)
}

func TestNativeSequenceCommitsAtMostOnce(t *testing.T) {
	withFixture(t, func(f *fixture) {
		a := f.newAttempt()
		settle := func(wantCommitted bool) {
			f.begin(Attempt{Key: a.Key, Principal: a.Principal, Sequence: a.Sequence}, wantCommitted, nil)
			f.failOver()
		}
		first := f.begin(a, false, nil)
		second := f.begin(a, false, nil)
		f.wantMarkers(first.ID, txn.Abort, 1, 2)
		late := testClient{f, a.Key, first.ID.Producer}
		f.wantErr(errorOf(late.enlist(false, 1)), txn.ErrFenced)
		f.wantErr(errorOf(f.Decide(f.ctx, first, txn.Commit, false)), txn.ErrFenced)
		f.begin(Attempt{Key: a.Key, Principal: "bob", Sequence: 9}, false, txn.ErrUnknownProducer)
		f.decide(second, txn.Commit, txn.Commit)
		f.decide(second, txn.Abort, txn.Commit)
		late.producer = second.ID.Producer
		f.wantErr(errorOf(late.enlist(true, 1)), txn.ErrNotOpen)
		settle(true)
		f.begin(a, true, nil)

		a.Sequence = 2 // is settled before it arrives
		settle(false)
		settle(false)
		f.begin(a, false, txn.ErrFenced)
		a.Sequence = 3 // is settled while it runs
		third := f.begin(a, false, nil)
		settle(false)
		f.decide(third, txn.Commit, txn.Abort)
		f.begin(a, false, txn.ErrFenced)

		a.Sequence = 1
		memnet.Advance(time.Second) // The completion is stored.
		f.skip(NativeKeyLifetime - 2*time.Second)
		f.begin(a, false, txn.ErrFenced)
		f.skip(2 * sweepInterval)
		f.begin(a, false, txn.ErrUnknownProducer)
		equal(f, "stored keys", f.storedKeys(), 0)
	})
}

func TestIdleIDExpiresAcrossFailovers(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.newClient(testKey)
		f.wallError.Store(int64(2 * f.config.IDRetention))
		f.skip(time.Hour)
		f.failOver()
		f.wallError.Store(0)
		for range 2 {
			f.wantState(testKey, Empty)
			f.failOver()
			f.skip(f.config.IDRetention / 2)
		}
		f.wantErr(errorOf(c.enlist(true, 1)), txn.ErrUnknownProducer)
		expired := c.producer
		f.must(c.init())
		equal(f, "the producer ID is new", c.producer.ID != expired.ID, true)
	})
}

func TestRecreatedTenantInheritsNothing(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.resource.isStuck.Store(true)
		open, committing := f.newClient(keyNamed("open")), f.newClient(testKey)
		openID, committedID := open.add(1), committing.add(0)
		f.must(committing.end(txn.Commit, false))
		f.must(f.config.Catalog.DeleteTenant(f.ctx, testKey.Tenant))
		f.createNamespace()
		f.wantErr(open.end(txn.Commit, false), txn.ErrUnknownProducer)
		f.wantMarkers(openID, txn.Abort, 1)
		list, err := f.List(f.ctx, Filter{})
		f.must(err)
		equal(f, "listed IDs", len(list), 0)
		f.resource.isStuck.Store(false)
		equal(f, "epoch", f.newClient(testKey).producer.Epoch, 0)
		f.wantMarkers(committedID, txn.Commit, 0)
		f.skip(2 * sweepInterval)
		equal(f, "stored keys", f.storedKeys(), 1)
	})
}

func TestRollbackFencesAllProducers(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.resource.isStuck.Store(true)
		idle, open, committing := f.newClient(keyNamed("idle")), f.newClient(keyNamed("open")), f.newClient(testKey)
		openID, committedID := open.add(1), committing.add(0)
		f.must(committing.end(txn.Commit, false))
		a := f.newAttempt()
		native := f.begin(a, false, nil)
		f.stop()
		origin := f.tables.Store().Origin()
		origin.Incarnation = 999
		f.tables.Store().SetOrigin(origin)
		f.resource.isStuck.Store(false)
		f.start(f.config)
		memnet.Advance(time.Second)
		f.wantMarkers(openID, txn.Abort, 1)
		f.wantMarkers(native.ID, txn.Abort, 1, 2)
		f.wantMarkers(committedID, txn.Commit, 0)
		f.failOver()
		f.begin(a, false, txn.ErrUnknownProducer)
		f.wantErr(errorOf(idle.enlist(true, 1)), txn.ErrUnknownProducer)
		f.wantErr(committing.end(txn.Commit, false), txn.ErrFenced) // It may refer to a later, lost transaction.
		open.producer.Epoch++                                       // The client had advanced after the backup.
		f.wantErr(errorOf(open.enlist(true, 1)), txn.ErrFenced)
		f.wantErr(open.init(), txn.ErrFenced)
		equal(f, "the producer ID is new", f.newClient(open.key).producer.ID != open.producer.ID, true)
	})
}

func TestResolverAbortsOnlyForgottenTransactions(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c := f.newClient(testKey)
		open := txn.Transaction{Key: testKey, ID: c.add(0)}
		forgotten := txn.Transaction{Key: testKey, ID: txn.ID{Producer: c.producer, Number: 77}}
		f.resource.mu.Lock()
		for _, t := range []txn.Transaction{open, forgotten} {
			f.resource.open = append(f.resource.open, txn.Open{Transaction: t, Participant: shards(0)[0], Age: time.Minute})
		}
		f.resource.mu.Unlock()
		memnet.Advance(2 * resolveInterval)
		f.wantMarkers(forgotten.ID, txn.Abort, 0)
		f.wantMarkers(open.ID, txn.Undecided)

		f.resource.isStuck.Store(true)
		f.must(c.end(txn.Commit, false))
		for index, want := range []txn.Decision{txn.Commit, txn.Abort} {
			d, err := f.Resolve(f.ctx, open, shards(uint32(index))[0])
			f.must(err)
			equal(f, "decision", d, want)
		}
	})
}

func TestOperatorListsAndAborts(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.wantErr(f.Abort(f.ctx, testKey, txn.ID{}), ErrNotFound)
		equal(f, "in use", f.IsInUse(), false)
		for i, created := 0, 0; created < listPageSize; i++ {
			if key := keyNamed(fmt.Sprint(i)); shardIndex(key) == shardIndex(testKey) {
				f.newClient(key)
				created++
			}
		}
		c := f.newClient(testKey)
		earlier := c.add(1)
		f.must(c.end(txn.Commit, false))
		id := c.add(2, 1)
		for filter, want := range map[Filter]int{
			{}: listPageSize + 1, {Tenant: "u"}: 0, {Namespace: "m"}: 0, {OnlyUnfinished: true}: 1, {ProducerID: c.producer.ID}: 1,
		} {
			list, err := f.List(f.ctx, filter)
			f.must(err)
			local, err := f.ListLocal(f.ctx, filter)
			f.must(err)
			equal(f, fmt.Sprint("IDs for ", filter), [2]int{len(list), len(local)}, [2]int{want, want})
		}
		memnet.Advance(time.Second)
		d, err := f.Describe(f.ctx, testKey)
		f.must(err)
		equal(f, "description", fmt.Sprint(d.Principal, d.Age, d.Participants), fmt.Sprint("ann", time.Second, shards(1, 2)))
		f.wantErr(f.Abort(f.ctx, testKey, earlier), txn.ErrNotOpen)
		f.must(f.Abort(f.ctx, testKey, txn.ID{}))
		f.must(f.Abort(f.ctx, testKey, id))
		f.wantMarkers(id, txn.Abort, 1, 2)
		f.wantErr(errorOf(c.enlist(true, 1)), txn.ErrFenced)
		f.wantErr(f.Abort(f.ctx, testKey, txn.ID{}), txn.ErrNotOpen)
	})
}

func TestQuotasRejectOnlyGrowth(t *testing.T) {
	withFixture(t, func(f *fixture) {
		f.tenant.SetLimit(quota.TransactionalIDs, 2)
		old, c := f.newClient(keyNamed("old")), f.newClient(testKey)
		f.skip(minIdleTime - time.Minute)
		third := testClient{f: f, key: keyNamed("third")}
		f.wantErr(third.init(), txn.ErrQuotaReached)
		f.must(c.init())
		f.skip(2 * time.Minute)
		f.must(third.init())
		f.wantErr(errorOf(old.enlist(true, 1)), txn.ErrUnknownProducer)

		id := c.add(1)
		f.tenant.SetLimit(quota.PublishRate, 1)
		f.tenant.ChargeGroupWrite(f.config.Elapsed(), 1<<30)
		f.wantErr(errorOf(c.enlist(true, 2)), txn.ErrUnavailable)
		f.tenant.Memory.Add(flow.MemoryGroups, 1<<30)
		defer f.tenant.Memory.Add(flow.MemoryGroups, -1<<30)
		f.wantErr(errorOf(c.enlist(true, 2)), txn.ErrQuotaReached)
		c.add(1)
		f.must(c.end(txn.Commit, true))
		f.wantMarkers(id, txn.Commit, 1)
	})
}

func TestLargestTransaction(t *testing.T) {
	withFixture(t, func(f *fixture) {
		const singles = 2 * maxChangesPerWrite
		c := f.newClient(testKey)
		var all []uint32
		for i := range uint32(MaxParticipants) {
			all = append(all, i)
		}
		id := c.add(all[singles:]...)
		before := f.storedChanges()
		for _, i := range all[:singles] {
			c.add(i)
		}
		equal(f, "changes", f.storedChanges()-before, singles)
		f.wantErr(errorOf(c.enlist(true, MaxParticipants)), txn.ErrQuotaReached)
		f.failOver()
		f.must(c.end(txn.Commit, true))
		f.wantMarkers(id, txn.Commit, all...)
		c.add(1)
		equal(f, "stored keys", f.storedKeys(), 2)
	})
}

func TestTransactionsEndOnAFullDisk(t *testing.T) {
	withFixture(t, func(f *fixture) {
		c, abandoned := f.newClient(testKey), f.newClient(keyNamed("abandoned"))
		id, abandonedID := c.add(1), abandoned.add(1)
		filler, err := f.config.Catalog.InternalShard(f.ctx, model.StreamConfig{Name: "filler", Shards: 1})
		f.must(err)
		free, err := f.disk.FreeBytes("")
		f.must(err)
		f.disk.ConsumeSpace(free)
		for size := 1 << 18; size > 0; {
			if f.broker.Publish(filler, shardtest.Payloads(strings.Repeat("x", size))).Outcome != model.Appended {
				size /= 2
			}
		}
		for range 3 {
			f.wantErr(errorOf(c.enlist(true, 2)), ErrDiskFull)
		}
		f.must(c.end(txn.Commit, true))
		f.wantMarkers(id, txn.Commit, 1)
		f.skip(2 * testTimeout)
		f.wantMarkers(abandonedID, txn.Abort, 1)
		f.wantErr(c.init(), ErrDiskFull)
	})
}
