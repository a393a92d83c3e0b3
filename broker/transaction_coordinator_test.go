package broker

import (
	"errors"
	"net/http"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
)

// A coordinatorTest makes the calls of a Kafka listener for one producer. It writes through broker a.
type coordinatorTest struct {
	*testCluster
	key      txn.Key
	producer txn.Producer
}

func newCoordinatorTest(t *testing.T, names ...string) *coordinatorTest {
	f := &coordinatorTest{testCluster: newTestCluster(t)}
	f.key = txn.Key{Tenant: DefaultName, Namespace: DefaultName, Name: "app"}
	f.config("a").Cores = 2
	f.addNodes(names...)
	c := f.dial("a")
	defer c.Close()
	f.must(c.CreateStream(f.ctx, "x", client.StreamOptions{}))
	f.must(c.CreateStream(f.ctx, "y", client.StreamOptions{}))
	f.initialize()
	return f
}

// onCoordinator repeats a call on all brokers until its result is definite.
func (f *coordinatorTest) onCoordinator(call func(*coordinator.Coordinator) (txn.Producer, error)) (err error) {
	f.await("the coordinator responds", func() bool {
		for _, b := range f.brokers {
			var next txn.Producer
			next, err = call(b.transactions)
			if err == nil {
				f.producer = next
			}
			if !errors.Is(err, txn.ErrUnavailable) && !errors.Is(err, txn.ErrStillEnding) {
				return true
			}
		}
		return false
	})
	return err
}

func (f *coordinatorTest) initialize() {
	f.must(f.onCoordinator(func(c *coordinator.Coordinator) (txn.Producer, error) {
		return c.Init(f.ctx, coordinator.InitRequest{Key: f.key, Timeout: time.Hour})
	}))
}

func (f *coordinatorTest) commit() error {
	return f.onCoordinator(func(c *coordinator.Coordinator) (txn.Producer, error) {
		return c.End(f.ctx,
			coordinator.EndRequest{Key: f.key, Producer: f.producer, Decision: txn.Commit, BumpsEpoch: true})
	})
}

func (f *coordinatorTest) write(stream, text string) {
	f.t.Helper()
	b := f.brokers["a"]
	shards := f.findStream(b, stream).Shards()
	id, errs := participant.Join(f.ctx, b.transactions, txn.Enlistment{Key: f.key, Producer: f.producer, MayAdd: true},
		shards)
	f.must(errors.Join(errs...))
	a := shardtest.Payloads(text)
	a.Transaction = id
	done, err := shards[0].AppendOffCore(a)
	f.must(err)
	shardtest.Check(f.t, "outcome", <-done, model.Appended)
}

func (f *coordinatorTest) wantFirstRecords(stream string, texts ...string) {
	f.t.Helper()
	c := f.dial("a")
	defer c.Close()
	sub, err := c.Subscribe(f.ctx, stream, client.FromEarliest())
	f.must(err)
	for _, text := range texts {
		m, err := sub.Next(f.ctx)
		f.must(err)
		shardtest.Check(f.t, "record of "+stream, string(m.Data), text)
	}
}

func (f *coordinatorTest) storeShard() *shard.Shard {
	s, err := f.brokers["a"].transactions.Locate(f.ctx, f.key)
	f.must(err)
	return s
}

func (f *coordinatorTest) moveCoordinator() {
	s := f.storeShard()
	request := catalog.MoveRequest{Stream: s.Stream(), Shard: s.Index(), ToLane: (s.LaneID() + 1) % 2}
	f.must(movetest.Complete(f.ctx, f.brokers["a"].catalog, request))
}

func TestCoordinatorKeepsOpenTransaction(t *testing.T) {
	t.Parallel()
	standalone, cluster := []string{"a"}, []string{"a", "b", "c"}
	for name, test := range map[string]struct {
		brokers []string
		event   func(*coordinatorTest)
	}{
		"restart": {standalone, func(f *coordinatorTest) {
			f.stop("a")
			f.restart("a")
		}},
		"first join":        {standalone, func(f *coordinatorTest) { f.addNodes("b", "c") }},
		"move":              {standalone, (*coordinatorTest).moveCoordinator},
		"move in a cluster": {cluster, (*coordinatorTest).moveCoordinator},
		"failover": {cluster, func(f *coordinatorTest) {
			f.moveLeadersTo("b")
			f.write("x", "1b")
			f.stop("b")
		}},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newCoordinatorTest(t, test.brokers...)
			f.write("x", "aborted")
			f.initialize()
			f.write("x", "1")
			test.event(f)
			f.write("y", "2")
			f.must(f.commit())
			f.wantFirstRecords("x", "1")
			f.wantFirstRecords("y", "2")
		})
	}
}

func TestCoordinatorServesAllBrokers(t *testing.T) { memnet.Test(t, testCoordinatorServesAllBrokers) }

func testCoordinatorServesAllBrokers(t *testing.T) {
	f := newCoordinatorTest(t, "a", "b", "c")
	for _, b := range f.brokers {
		f.write("x", "aborted")
		list, err := b.transactions.List(f.ctx, coordinator.Filter{OnlyUnfinished: true})
		f.must(err)
		shardtest.Check(t, "open transactions", len(list), 1)
		f.must(b.transactions.Abort(f.ctx, f.key, txn.ID{}))
		_, err = b.transactions.Enlist(f.ctx, txn.Enlistment{Key: f.key, Producer: f.producer})
		shardtest.Check(t, "fenced", errors.Is(err, txn.ErrFenced), true)
		f.initialize()
	}
	f.moveCoordinator()

	// The deletion of a stream prevents neither the commit nor the next transaction.
	f.write("x", "1")
	f.write("y", "deleted")
	f.must(f.brokers["a"].catalog.Streams.Delete(f.ctx, DefaultName, DefaultName, "y"))
	f.must(f.dial("a").CreateStream(f.ctx, "y", client.StreamOptions{}))
	f.must(f.commit())
	f.write("y", "2")
	f.must(f.commit())
	f.wantFirstRecords("x", "1")
	f.wantFirstRecords("y", "2")
}

func TestCoordinatorAbortsAfterRollback(t *testing.T) {
	t.Parallel()
	for name, rollBack := range map[string]func(*coordinatorTest){
		"restore": func(f *coordinatorTest) { f.testCluster, _ = f.startRestored(f.saveBackupOf("a")) },
		"recovery": func(f *coordinatorTest) {
			f.stop("b", "c")
			f.recover("a", "b", "c")
		},
		"participant": func(f *coordinatorTest) {
			for _, b := range f.brokers {
				s := f.findStream(b, "x")
				origin := s.Origin()
				origin.Incarnation++
				s.SetOrigin(origin)
			}
		},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newCoordinatorTest(t, "a", "b", "c")
			f.write("x", "aborted")
			rollBack(f)
			f.wantError(f.commit(), txn.ErrFenced.Error())
			f.initialize()
			f.write("x", "1")
			f.must(f.commit())
			f.wantFirstRecords("x", "1")
		})
	}
}

func TestQuotaLimitsNativeKeys(t *testing.T) { memnet.Test(t, testQuotaLimitsNativeKeys) }

func testQuotaLimitsNativeKeys(t *testing.T) {
	f := newTestCluster(t)
	f.addNodes("a")
	b := f.brokers["a"]
	newKey := func() error { return errorOf(b.transactions.NewNativeKey(f.ctx, DefaultName, DefaultName, "")) }
	setQuota := func() error {
		return f.call("a", "", http.MethodPut, api.TenantPath(DefaultName)+"/quota", rbac.Quota{TransactionalIDs: 1}, nil)
	}
	shardtest.Check(t, "the storage exists", b.transactions.IsInUse(), false)
	f.must(setQuota())
	f.must(newKey())
	f.wantError(newKey(), "--transactional-ids")
}
