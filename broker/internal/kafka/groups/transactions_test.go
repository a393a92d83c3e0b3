package groups

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A fixture has one group and one topic. As the coordinator of transactions, it gives each producer one transaction.
type fixture struct {
	txn.Coordinator
	t        *testing.T
	broker   *shardtest.Broker
	groups   *Coordinator
	caller   Caller
	stream   *shard.Stream
	onEnlist func()
}

var nonMember = Sender{Generation: -1}

func newFixture(t *testing.T, diskBytes int64) *fixture {
	f := &fixture{t: t, onEnlist: func() {}, caller: Caller{Key: Key{"t", "n", "g"}}}
	f.caller.MayUse = func(string) bool { return true }
	tenants := quota.NewTable(1 << 30)
	options := shardtest.Options{Setup: cache.Register, Host: shard.HostConfig{Tenants: tenants}}
	f.broker = shardtest.Open(t, options, shardtest.Durable{Dir: "d", WAL: wal.Options{
		FS: faultfs.New(diskBytes), SegmentBytes: diskBytes / 12 &^ 4095, ReserveBytes: 1 << 20, SpareSegments: -1,
	}})
	f.groups = New(Config{
		Settings: DefaultSettings(), Tenants: tenants, Transactions: f, Log: slog.New(slog.DiscardHandler),
		Catalog: catalog.New(catalog.Config{Hosts: f.broker.Hosts, Tenants: tenants}),
		Now:     func() time.Time { return time.UnixMilli(1e12) }, Elapsed: func() time.Duration { return 0 },
	})
	var running sync.WaitGroup
	running.Go(func() { f.groups.Run(t.Context()) })
	t.Cleanup(running.Wait)
	f.createTopic()
	return f
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) createTopic() {
	names := f.groups.config.Catalog
	config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "orders", Durable: true}
	f.must(names.CreateStreamWithParents(f.t.Context(), config))
	f.stream = names.Streams.Resolve([]byte("t"), []byte("n"), []byte("orders"))
}

func transactionID(producer uint64) txn.ID {
	return txn.ID{Producer: txn.Producer{ID: producer}, Number: 1}
}

var transactionKey = txn.Key{Tenant: "t", Namespace: "n", Name: "app"}

func (f *fixture) Enlist(_ context.Context, e txn.Enlistment) (txn.ID, error) {
	f.onEnlist()
	return transactionID(e.Producer.ID), nil
}

// commitAll commits positions for the first partitions in a producer's transaction, or directly if producer is 0.
func (f *fixture) commitAll(producer uint64, partitions int, position Position) (err error) {
	commits := make([]Commit, partitions)
	for i := range commits {
		commits[i].PartitionOffset = PartitionOffset{Partition{f.stream, int32(i)}, position}
	}
	if producer == 0 {
		err = f.groups.Commit(f.t.Context(), f.caller, nonMember, commits)
	} else {
		p := Producer{Key: transactionKey, Producer: txn.Producer{ID: producer}}
		err = f.groups.CommitInTransaction(f.t.Context(), f.caller, nonMember, p, commits)
	}
	return errors.Join(err, commits[partitions-1].Err)
}

func (f *fixture) commit(producer uint64, offset int64) error {
	return f.commitAll(producer, 1, Position{Offset: offset})
}

func (f *fixture) end(producer uint64, decision txn.Decision) {
	f.t.Helper()
	marker := txn.Marker{ID: transactionID(producer), Decision: decision}
	f.must(f.groups.End(f.t.Context(), transactionKey, participantOf(f.caller.Key), marker))
}

// reload invalidates the group's table, as a change of the leader does.
func (f *fixture) reload() {
	s, err := f.groups.Locate(f.t.Context(), f.caller.Key)
	f.must(err)
	_, err = cache.OpenExclusiveOffCore(s)
	f.must(err)
}

// want checks the sum of the committed offsets, and the numbers of unstable partitions and open transactions.
func (f *fixture) want(sum int64, unstable, open int) {
	f.t.Helper()
	offsets, gotUnstable, err := f.groups.FetchStable(f.t.Context(), f.caller, nonMember, nil)
	f.must(err)
	gotOpen, err := f.groups.ListOpen(f.t.Context())
	f.must(err)
	for _, o := range gotOpen {
		shardtest.Check(f.t, "key", o.Key, transactionKey)
	}
	var gotSum int64
	for _, o := range offsets {
		gotSum += o.Offset
	}
	shardtest.Check(f.t, "offsets, unstable partitions and open transactions",
		fmt.Sprint(gotSum, len(gotUnstable), len(gotOpen)), fmt.Sprint(sum, unstable, open))
}

// inspect calls visit with the group locked.
func (f *fixture) inspect(visit func(*group)) {
	f.must(f.groups.withGroup(f.t.Context(), f.caller, confirmed, func(g *group) error {
		visit(g)
		return nil
	}))
}

func TestLatestCommittedWriteWins(t *testing.T) {
	f := newFixture(t, 96<<20)
	// A step is a write, a commit or an abort, followed by the producer. The offset of a write is its step's number.
	for steps, want := range map[string]int64{
		"w0 w1 c1":          2,
		"w0 w1 a1":          1,
		"w1 w0 c1":          2,
		"w1 w0 w1 c1":       3,
		"w1 w2 c2 c1":       2,
		"w1 w2 c1 c2":       2,
		"w1 w2 a2 c1":       1,
		"w1 w2 w1 c2 c1":    3,
		"w1 c1 w0 c1":       3,
		"w1 w0 w2 c2 c1 c2": 3,
	} {
		for _, reloads := range []bool{false, true} {
			f.caller.Name = fmt.Sprint(steps, ", reloads: ", reloads)
			t.Log(f.caller.Name)
			for i, step := range strings.Fields(steps) {
				if producer := uint64(step[1] - '0'); step[0] == 'w' {
					f.must(f.commit(producer, int64(i+1)))
				} else {
					f.end(producer, map[byte]txn.Decision{'c': txn.Commit, 'a': txn.Abort}[step[0]])
				}
				if reloads {
					f.reload()
				}
			}
			f.want(want, 0, 0)
			f.inspect(func(g *group) {
				shardtest.Check(t, "bytes", g.offsetBytes, topicOverheadBytes+g.bytesOfOffset(topicIDOf(f.stream), ""))
			})
		}
	}
}

func TestOffsetsThatTheMarkerOvertakesAreRejected(t *testing.T) {
	f := newFixture(t, 96<<20)
	f.onEnlist = func() { f.end(1, txn.Abort) }
	shardtest.Check(t, "rejected", errors.Is(f.commit(1, 5), txn.ErrNotOpen), true)
	f.onEnlist = func() {
		f.reload()
		f.end(1, txn.Abort)
	}
	shardtest.Check(t, "rejected after a reload", errors.Is(f.commit(1, 5), ErrNotCoordinator), true)
	f.want(0, 0, 0)

	earlier := txn.Marker{ID: txn.ID{Producer: txn.Producer{ID: 1}}, Decision: txn.Abort}
	f.onEnlist = func() { f.must(f.groups.serveMarker(t.Context(), f.caller.Key, earlier)) }
	f.must(f.commit(1, 5))
	f.onEnlist()
	f.want(0, 1, 1)
	f.inspect(func(g *group) { shardtest.Check(t, "guards", len(g.table.guards), 0) })
}

func TestDeletionsIncludePendingOffsets(t *testing.T) {
	f := newFixture(t, 96<<20)
	for _, remove := range []func(){
		func() { f.must(f.groups.Delete(t.Context(), f.caller)) },
		func() {
			_, err := f.groups.DeleteOffsets(t.Context(), f.caller, []Partition{{f.stream, 0}})
			f.must(err)
		},
		func() {
			var owner *table
			f.inspect(func(g *group) { owner = g.table })
			f.must(f.groups.config.Catalog.Streams.Delete(t.Context(), "t", "n", "orders"))
			f.createTopic()
			// The periodic sweep may already have removed the group, so the test repeats that sweep.
			owner.mu.Lock()
			owner.nextSweep = 0
			owner.mu.Unlock()
			owner.sweepIfDue()
		},
	} {
		f.must(f.commit(1, 5))
		f.want(0, 1, 1)
		remove()
		shardtest.Check(t, "groups", len(f.groups.Groups(nil)), 0)
		f.reload()
		f.end(1, txn.Commit)
		f.want(0, 0, 0)
	}
}

func TestPendingOffsetPostponesExpiry(t *testing.T) {
	f := newFixture(t, 96<<20)
	expire := func(g *group) { g.removeExpiredOffsets(2e12, map[*shard.Stream][]record.Offset{f.stream: {4}}) }
	f.must(f.commit(0, 3))
	f.must(f.commit(1, 5))
	f.inspect(expire)
	f.want(3, 1, 1)
	f.end(1, txn.Abort)
	f.inspect(expire)
	f.want(0, 0, 0)
}

func TestMarkerThatNeedsSeveralWrites(t *testing.T) {
	f := newFixture(t, 96<<20)
	const partitions = maxWriteBytes/MaxMetadataBytes + 10
	position := Position{Offset: 1, Metadata: strings.Repeat("m", MaxMetadataBytes)}
	f.must(f.commitAll(1, partitions, position))
	f.reload()
	f.want(0, partitions, 1)
	f.inspect(func(g *group) { // Only the first changes of the marker reach the log.
		g.applyMarker(txn.Marker{ID: transactionID(1), Decision: txn.Commit})
		g.table.changes = g.table.changes[:3]
	})
	f.reload()
	f.want(2, partitions-1, 1)
	f.end(1, txn.Commit)
	f.reload()
	f.want(partitions, 0, 0)
}

func TestMarkerSucceedsOnFullDisk(t *testing.T) {
	f := newFixture(t, 6<<20)
	f.must(f.commit(1, 5))
	s := f.stream.Shards()[0]
	for f.broker.Publish(s, shardtest.Payloads(strings.Repeat("x", 30<<10))).Outcome == model.Appended {
	}
	f.broker.Eventually(s, "a full disk", func(*core.Loop) bool { return s.Lane().RejectsNewData() })
	shardtest.Check(t, "new offsets are rejected", errors.Is(f.commit(2, 6), ErrUnavailable), true)
	f.end(1, txn.Commit)
	f.want(5, 0, 0)
}

func TestStoredFormatOfPendingOffsets(t *testing.T) {
	p := &pendingOffset{
		storedOffset: storedOffset{Position{1 << 40, -1, "metadata"}, 1_700_000_000_000, 0x1234},
		transaction:  &pendingTransaction{id: transactionID(300), name: "app"},
		topic:        topicID{"orders", 300, 5}, partition: 1023, sequence: 9,
	}
	golden.Check(t, "testdata/pending.txt", fmt.Sprintf("%x %x\n", Key{"t", "n", "g"}.pendingKey(p), p.encode()))
}
