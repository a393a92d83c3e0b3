package broker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/participant"
	"felix/core"
	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/wal/record"
)

// This file checks every kind of state that is derived from a shard's log; see "Derived state" in package shard.

// A derivedCase returns a batch of one record that makes change number n to one kind of state. Once the batch is
// stored, verify checks that the current leader has the change. A change that was lost is repeated with the same n.
type derivedCase func(f *derivedFixture, n int) (batch *shard.Append, verify func())

// derivedCases has a case for each field of shard.derivedStates.
var derivedCases = map[string]derivedCase{
	"producers": func(f *derivedFixture, n int) (*shard.Append, func()) {
		original := batchWithHeaders(nil)
		original.Idempotent, original.ProducerID, original.Sequence = true, 7, uint64(n)
		unsent := *original
		return original, func() {
			retry := unsent
			if o := <-f.submit(&retry); o != model.Duplicate || retry.BaseOffset != original.BaseOffset {
				f.t.Errorf("retry %d: %v at %d, want duplicate at %d", n, o, retry.BaseOffset, original.BaseOffset)
			}
		}
	},
	"ids": func(f *derivedFixture, n int) (*shard.Append, func()) {
		original := batchWithHeaders(record.AppendID(nil, fmt.Sprint(n)))
		original.HasIDs = true
		unsent := *original
		return original, func() {
			retry := unsent
			o := <-f.submit(&retry)
			if o != model.Appended || len(retry.Duplicates) != 1 || retry.Duplicates[0].Offset != original.BaseOffset {
				f.t.Errorf("ID %d: got %v with the duplicates %v, want %d", n, o, retry.Duplicates, original.BaseOffset)
			}
		}
	},
	"growth": func(f *derivedFixture, n int) (*shard.Append, func()) {
		// A leader that is cut off would step down before the patch returns, so it learns of the growth directly.
		stream := f.shard().Stream()
		growth := model.Growth{FromShards: stream.ShardCount(), ToShards: stream.ShardCount() + 1}
		stream.SetGrowths(append(slices.Clone(stream.Growths()), growth))
		f.commitGrowth = func() {
			patch := catalog.Patch{Shards: &growth.ToShards}
			f.must(errorOf(f.brokers[f.leader].catalog.Streams.Patch(f.ctx, "default", "default", "s", patch)))
		}
		first := batchWithHeaders(nil)
		return first, func() {
			s := f.shard()
			f.onLoop(s, func() {
				mark, ok := s.Growth().MarkOf(growth)
				if !ok || mark.Grown != first.BaseOffset {
					f.t.Errorf("growth %d: got the mark %+v (%t), want offset %d", n, mark, ok, first.BaseOffset)
				}
			})
		}
	},
	"transactions": func(f *derivedFixture, n int) (*shard.Append, func()) {
		batch := batchWithHeaders(nil)
		id := txn.ID{Producer: txn.Producer{ID: uint64(100 + n)}, Number: 1}
		batch.Transaction = id
		e := txn.Enlistment{Key: txn.Key{Tenant: "default", Namespace: "default", Name: "t"}, Producer: id.Producer}
		_, errs := participant.Join(f.ctx, fixedCoordinator{id: id}, e, []*shard.Shard{f.shard()})
		f.must(errors.Join(errs...))
		return batch, func() {
			// The first call finds the transaction open, and later calls find it aborted.
			f.must(participant.End(f.ctx, f.shard(), txn.Marker{ID: id, Decision: txn.Abort}))
			aborted := slices.Collect(f.shard().Transactions().Aborted(batch.BaseOffset, batch.BaseOffset+1))
			if len(aborted) != 1 || aborted[0].ProducerID != id.Producer.ID || aborted[0].First != batch.BaseOffset {
				f.t.Errorf("transaction %d: got %+v, want an abort from offset %d", n, aborted, batch.BaseOffset)
			}
		}
	},
	"delays": func(f *derivedFixture, _ int) (*shard.Append, func()) {
		due := record.FormatDeliveryTime(time.Now().Add(time.Hour))
		headers, err := record.AddHeader(nil, record.DeliverAtHeader, due)
		f.must(err)
		return batchWithHeaders(headers), func() {
			s := f.shard()
			f.onLoop(s, func() {
				if !s.HasDelays() {
					f.t.Error("the shard has no delay marker")
				}
			})
		}
	},
}

// A fixedCoordinator enlists all participants in the same transaction.
type fixedCoordinator struct {
	txn.Coordinator
	id txn.ID
}

func (c fixedCoordinator) Enlist(context.Context, txn.Enlistment) (txn.ID, error) { return c.id, nil }

// derivedEvents lists the events that derived state must survive. Each starts with an empty shard on the standalone
// broker a.
var derivedEvents = map[string]func(f *derivedFixture){
	"standalone restart": func(f *derivedFixture) {
		f.change()
		f.stop("a")
		f.addNodes("a")
	},
	"cluster restart": func(f *derivedFixture) {
		f.formCluster()
		f.change()
		f.stop("a", "b", "c")
		f.restart("a", "b", "c")
		f.awaitStable()
		f.awaitLeader("b")
	},
	"new replica": func(f *derivedFixture) {
		f.change()
		f.formCluster()
	},
	"failover": func(f *derivedFixture) {
		f.formCluster()
		f.change()
		f.networkOfB.blocksAll.Store(true)
		f.awaitLeader("a", "c")
	},
	"rollback": func(f *derivedFixture) {
		f.formCluster()
		for range 2 { // first to the empty state, and then to a committed change
			f.loseChange()
			f.change()
			f.verify()
		}
		f.moveLeadersTo("c") // shows whether the repeated changes have reached the log
		f.awaitLeader("c")
		f.verify()
		f.stop("c")
		f.restart("c")
		f.awaitStable()
		f.awaitLeader("c")
	},
	"move": func(f *derivedFixture) {
		f.formCluster()
		source := f.shard()
		var empty string
		f.onLoop(source, func() {
			// A discarded index of transactions leaves a constant behind, which makes reads fail.
			source.TransactionState().EnsureIndex()
			source.TransactionState().Reset()
			if source.TransactionState().Index() != nil {
				f.t.Error("the index of transactions has survived a reset")
			}
			empty = fmt.Sprint(derivedStatesOf(source))
			source.TransactionState().Resume()
		})
		f.change()
		f.moveToNextLane(f.brokers["b"], "s", 2)
		f.await("the source has reset its state", func() (isEmpty bool) {
			f.onLoop(source, func() { isEmpty = fmt.Sprint(derivedStatesOf(source)) == empty })
			return isEmpty
		})
		f.verify()
		f.moveLeadersTo("c") // the followers load the copy too
		f.awaitLeader("c")
	},
	"restore": func(f *derivedFixture) {
		f.change()
		var backup bytes.Buffer
		f.must(f.brokers["a"].Backup(f.ctx, &backup))
		dir := f.t.TempDir()
		f.must(errorOf(SaveBackup(dir, &backup)))
		f.stop("a")
		f.config("a").DataDir = f.t.TempDir()
		f.must(errorOf(Restore(f.ctx, dir, f.config("a").DataDir)))
		f.addNodes("a")
	},
}

func TestDerivedStateConformance(t *testing.T) {
	t.Parallel()
	var kinds []string
	for field := range derivedStatesOf(new(shard.Shard)).Type().Fields() {
		kinds = append(kinds, field.Name)
	}
	slices.Sort(kinds)
	if tested := slices.Sorted(maps.Keys(derivedCases)); !slices.Equal(tested, kinds) {
		t.Fatalf("derivedCases covers %v, but a shard has %v", tested, kinds)
	}
	for name, event := range derivedEvents {
		memnet.Run(t, name, func(t *testing.T) {
			f := newDerivedFixture(t, kinds)
			event(f)
			f.verify()
			f.change()
			f.verify()
		})
	}
}

func derivedStatesOf(s *shard.Shard) reflect.Value {
	return reflect.ValueOf(s).Elem().FieldByName("derivedStates")
}

func batchWithHeaders(headers record.Headers) *shard.Append {
	records := record.AppendWithAttributes(nil, "", false, headers, []byte("payload"))
	return &shard.Append{Records: records, RecordCount: 1, HasAttributes: true}
}

// A derivedFixture runs all derivedCases together on the first shard of the stream "s".
type derivedFixture struct {
	*testCluster
	kinds        []string // the sorted keys of derivedCases
	changes      int      // committed changes of each kind
	verifiers    []func() // of the committed changes
	leader       string   // the broker that serves the shard
	commitGrowth func()   // adds the latest growth to the catalog
	networkOfB   lossyNetwork
}

func newDerivedFixture(t *testing.T, kinds []string) *derivedFixture {
	f := &derivedFixture{testCluster: newTestCluster(t, "a"), kinds: kinds, leader: "a"}
	config := model.StreamConfig{Tenant: "default", Namespace: "default", Name: "s", Durable: true}
	config.DedupWindow = time.Hour
	f.must(f.brokers["a"].catalog.CreateStreamWithParents(f.ctx, config))
	return f
}

// formCluster adds the brokers b and c, and makes b the leader of the shard.
func (f *derivedFixture) formCluster() {
	ctx := f.ctx
	f.networkOfB.Network = memnet.For(f.t)
	f.ctx = sockets.NewContext(ctx, &f.networkOfB)
	f.addNodes("b")
	f.ctx = ctx
	f.addNodes("c")
	f.moveLeadersTo("b")
	f.awaitLeader("b")
}

// awaitLeader waits until one of the named brokers serves the shard.
func (f *derivedFixture) awaitLeader(names ...string) {
	f.await(fmt.Sprint("one of ", names, " serves the shard"), func() bool {
		for _, f.leader = range names {
			if f.shard().ServedLocally() {
				return true
			}
		}
		return false
	})
}

func (f *derivedFixture) shard() *shard.Shard {
	return f.findStream(f.brokers[f.leader], "s").Shards()[0]
}

func (f *derivedFixture) onLoop(s *shard.Shard, do func()) {
	f.must(s.Host().RunOffCore(func(*core.Loop) { do() }))
}

func (f *derivedFixture) submit(a *shard.Append) <-chan model.Outcome {
	done, err := f.shard().AppendOffCore(a)
	f.must(err)
	return done
}

func (f *derivedFixture) store(what string, a *shard.Append) {
	f.t.Helper()
	if o := <-f.submit(a); o != model.Appended || a.StoredRecordCount() != 1 {
		f.t.Fatalf("%s: a new record ends with %v and the duplicates %v", what, o, a.Duplicates)
	}
}

// change commits the next change of each kind. It begins with an unrelated record, so that no offset is 0.
func (f *derivedFixture) change() {
	f.store("unrelated record", batchWithHeaders(nil))
	for _, kind := range f.kinds {
		batch, verify := derivedCases[kind](f, f.changes)
		f.store(kind, batch)
		f.verifiers = append(f.verifiers, verify)
	}
	f.commitGrowth()
	f.changes++
}

// loseChange lets broker b append changes that no other replica receives. Broker b then follows another leader,
// and leads again without having restarted.
func (f *derivedFixture) loseChange() {
	s := f.shard()
	var before, during, after shard.ShardStats
	f.onLoop(s, func() { before = s.Stats() })
	f.networkOfB.blocksAll.Store(true)
	var outcomes []<-chan model.Outcome
	for _, kind := range f.kinds {
		batch, _ := derivedCases[kind](f, f.changes)
		outcomes = append(outcomes, f.submit(batch))
	}
	f.onLoop(s, func() { during = s.Stats() })
	for _, outcome := range outcomes {
		<-outcome // b no longer tries to forward the batch
	}
	f.awaitLeader("a", "c")
	f.commitGrowth()
	f.networkOfB.blocksAll.Store(false)
	f.awaitStable()
	f.awaitLeader("b")
	f.onLoop(s, func() { after = s.Stats() })
	if during.Appended != before.Appended+record.Offset(len(f.kinds)) || after.Appended != before.Appended {
		f.t.Fatalf("no rollback: the end was %d, %d and %d", before.Appended, during.Appended, after.Appended)
	}
}

// verify checks all committed changes.
func (f *derivedFixture) verify() {
	for _, verify := range f.verifiers {
		verify()
	}
}
