package broker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/backup/full"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cluster"
	"felix/broker/internal/transaction/participant"
	"felix/client"
	"felix/netio/memnet"
	"felix/wal"
)

// A transaction commits whenever the backup turns to another lane. The first of them is the cluster's first transaction.
func TestRestoreShowsOnlyWholeTransactions(t *testing.T) {
	t.Parallel()
	for _, names := range [][]string{{"a"}, {"a", "b", "c"}} {
		memnet.Run(t, fmt.Sprint(len(names), " brokers"), func(t *testing.T) {
			f := newTestCluster(t)
			f.config("a").Cores = 2
			f.addNodes(names...)
			b, c := f.brokers["a"], f.dial("a")
			lanes := len(b.node.LaneIDs())
			f.must(c.CreateStream(f.ctx, "ledger", client.StreamOptions{Shards: transactShards}))
			f.must(c.CreateStream(f.ctx, "open", client.StreamOptions{Shards: 1}))
			early := strings.Repeat("early record ", 6000)
			f.must(errorOf(c.Publish(f.ctx, "open", []byte(early))))
			var sent bytes.Buffer
			commits := 0
			f.must(b.Backup(f.ctx, writerFunc(func(frame []byte) (int, error) {
				if bytes.HasPrefix(frame, []byte("lane-")) {
					f.must(f.transactOnEveryShard(c))
					commits++
					switch commits {
					case 1:
						f.abandonTransaction("a", "open")
						f.must(errorOf(c.Publish(f.ctx, "open", []byte("late"))))
					case lanes + 1: // after the first cut
						f.moveToNextLane(b, "ledger", uint64(lanes))
					}
				}
				return sent.Write(frame)
			})))
			if copies := bytes.Count(sent.Bytes(), []byte(early)); copies != 1 || lanes < 2 {
				t.Errorf("the backup of %d lanes has %d copies of a record", lanes, copies)
			}
			dir := t.TempDir()
			f.must(errorOf(SaveBackup(dir, &sent)))
			restored, notes := f.startRestored(dir)
			if strings.Contains(notes, "not a consistent cut") {
				t.Errorf("the notes are %q", notes)
			}
			reader := restored.dial("a")
			restored.wantLedgerEntries(reader, commits-lanes)
			restored.await("the open transaction is aborted", func() bool {
				page, err := reader.ReadPage(f.ctx, "open", 0, 1, client.ReadOptions{})
				return err == nil && len(page.Records) == 1 && string(page.Records[0].Data) == "late"
			})
		})
	}
}

// A chainStep is a kind of durable write, whose count a restored broker can report.
type chainStep struct {
	name  string
	write func(round int) error
	count func(restored *client.Client) (int, error)
}

// chainSteps returns one step for each kind of durable state. Together they write to every lane.
func (f *testCluster) chainSteps(c *client.Client) []chainStep {
	const jobs = 100
	f.must(c.CreateStream(f.ctx, "results", client.StreamOptions{Shards: 4}))
	f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{Shards: 1}))
	for range jobs {
		f.must(errorOf(c.Publish(f.ctx, "jobs", []byte("job"))))
	}
	workers, err := c.Group("jobs", "workers")
	f.must(err)
	nextJob, stop := iter.Pull2(workers.Messages(f.ctx))
	f.t.Cleanup(stop)

	steps := []chainStep{{
		"settlements",
		func(int) error {
			job, err, _ := nextJob()
			f.must(err)
			return workers.Ack(f.ctx, job)
		},
		func(restored *client.Client) (int, error) {
			group, err := restored.Group("jobs", "workers")
			f.must(err)
			info, err := group.Describe(f.ctx)
			f.must(err)
			return int(info[0].Committed), group.Close()
		},
	}, {
		"caches",
		func(int) error { return errorOf(c.Cache("counts").Add(f.ctx, "rounds", 1, 0)) },
		func(restored *client.Client) (int, error) {
			sum, err := restored.Cache("counts").Add(f.ctx, "rounds", 0, 0)
			return int(sum), err
		},
	}, {
		"keyed state",
		func(round int) error {
			change := client.StateChange{Key: "rounds", Value: make([]byte, round+1)}
			return errorOf(c.PublishEvent(f.ctx, "entities", client.Event{
				Entity: "entity", Changes: []client.StateChange{change},
			}))
		},
		func(restored *client.Client) (int, error) {
			state, err := restored.StateGet(f.ctx, "entities", "entity", "rounds")
			return len(state.Value), err
		},
	}, {
		"the catalog",
		func(round int) error {
			return c.CreateStream(f.ctx, fmt.Sprint("round.", round), client.StreamOptions{Shards: 1})
		},
		func(restored *client.Client) (count int, err error) {
			for _, err := range restored.ListStreams(f.ctx, "round.*") {
				f.must(err)
				count++
			}
			return count, nil
		},
	}}
	for shard := range uint32(4) {
		steps = append(steps, chainStep{
			fmt.Sprint("records of shard ", shard),
			func(int) error { return errorOf(c.Publish(f.ctx, "results", []byte("result"), client.ToShard(shard))) },
			func(restored *client.Client) (int, error) {
				page, err := restored.ReadPage(f.ctx, "results", shard, 0, client.ReadOptions{})
				return len(page.Records), err
			},
		})
	}
	return steps
}

// failingCuts makes the first reads of pinned data fail, as the death of a leader would.
type failingCuts struct {
	full.Cuts
	failures int
}

func (c *failingCuts) Fetch(ctx context.Context, part cut.Part, ranges []wal.MissingRange) ([]byte, error) {
	if c.failures > 0 {
		c.failures--
		return nil, errors.New("no response")
	}
	return c.Cuts.Fetch(ctx, part, ranges)
}

// skippingCuts responds to every read of pinned data with no data.
type skippingCuts struct{ full.Cuts }

func (skippingCuts) Fetch(context.Context, cut.Part, []wal.MissingRange) ([]byte, error) {
	return nil, nil
}

func TestBackupFailsIfALeaderSkipsRetainedData(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t)
		f.addNodes("a")
		b, c := f.brokers["a"], f.dial("a")
		f.must(c.CreateStream(f.ctx, "ledger", client.StreamOptions{Shards: 1}))
		f.must(errorOf(c.Publish(f.ctx, "ledger", []byte("entry"))))
		source := b.backupSource()
		source.Cuts = skippingCuts{source.Cuts}
		source.Snapshot = func(ctx context.Context, id uint64) (*wal.Snapshot, cluster.RangeFetcher, error) {
			snapshot, _, err := b.node.FetchSnapshot(ctx, id)
			return snapshot, func([]wal.MissingRange) ([]byte, error) { return nil, nil }, err
		}
		var sent bytes.Buffer
		f.wantError(source.Send(f.ctx, &sent, backup.Options{}), "the leader has skipped data")
		f.wantError(errorOf(SaveBackup(t.TempDir(), &sent)), "the leader has skipped data")
	})
}

// A round of writes runs whenever the backup turns to another lane, so a cut has the same number of each kind.
func TestFullBackupIsAConsistentCut(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		name     string
		brokers  []string
		failures int
		event    func(f *testCluster, round int)
	}{
		{name: "a standalone broker", brokers: []string{"a"}},
		{name: "a cluster", brokers: []string{"a", "b", "c"}},
		{name: "lost pins", brokers: []string{"a"}, failures: 9},
		{name: "a shard that keeps moving", brokers: []string{"a"}, event: func(f *testCluster, _ int) {
			f.moveToNextLane(f.brokers["a"], "results", 2)
		}},
		// The move leaves a log in the source lane that belongs to no stream.
		{name: "a move in a cluster", brokers: []string{"a", "b", "c"}, event: func(f *testCluster, round int) {
			if round == 0 {
				f.moveToNextLane(f.brokers["a"], "results", 2)
			}
		}},
		{name: "a slow receiver", brokers: []string{"a"}, event: func(_ *testCluster, round int) {
			if round == 2 { // the first lane after the cut
				memnet.Advance(wal.PinLease + time.Second)
			}
		}},
	} {
		memnet.Run(t, test.name, func(t *testing.T) {
			f := newTestCluster(t)
			f.config("a").Cores = 2
			f.addNodes(test.brokers...)
			b := f.brokers["a"]
			steps := f.chainSteps(f.dial("a"))
			source := b.backupSource()
			source.Cuts = &failingCuts{source.Cuts, test.failures}
			var sent bytes.Buffer
			rounds := 0
			f.must(source.Send(f.ctx, writerFunc(func(frame []byte) (int, error) {
				if bytes.HasPrefix(frame, []byte("lane-")) {
					for _, step := range steps {
						f.must(step.write(rounds))
					}
					if test.event != nil {
						test.event(f, rounds)
					}
					rounds++
				}
				return sent.Write(frame)
			}), backup.Options{}))
			dir := t.TempDir()
			f.must(errorOf(SaveBackup(dir, &sent)))
			restored, _ := f.startRestored(dir)
			reader := restored.dial("a")
			want := rounds - len(b.node.LaneIDs())
			for _, step := range steps {
				if got, err := step.count(reader); got != want || err != nil {
					t.Errorf("%s: got %d of %d rounds, want %d (error: %v)", step.name, got, rounds, want, err)
				}
			}
		})
	}
}

// A partialResource stores the markers of the even shards only.
type partialResource struct{ txn.Resource }

func (r partialResource) End(ctx context.Context, key txn.Key, p txn.Participant, m txn.Marker) error {
	if p.Shard%2 == 1 {
		return errors.New("no response")
	}
	return r.Resource.End(ctx, key, p, m)
}

func TestRestoreCompletesACommitWhoseMarkersAreMissing(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newArchivedCluster(t, onlyOnRequest, 2, "a")
		b, c := f.brokers["a"], f.dial("a")
		memnet.Advance(0)
		b.transactions.Register(txn.Records, partialResource{participant.New(b.catalog, b.cores.hosts)})
		f.must(c.CreateStream(f.ctx, "ledger", client.StreamOptions{Shards: transactShards}))
		f.must(f.transactOnEveryShard(c))
		if page, err := c.ReadPage(f.ctx, "ledger", 1, 0, client.ReadOptions{}); err != nil || len(page.Records) > 0 {
			t.Fatalf("shard 1 has its marker (error: %v)", err)
		}
		f.backUp()
		for _, saved := range []string{f.store.View(t).URL(), f.saveBackupOf("a")} {
			restored, _ := f.startRestored(saved)
			memnet.Advance(time.Second)
			restored.wantLedgerEntries(restored.dial("a"), 1)
			restored.stop("a")
		}
	})
}

func TestOnlyTheLeaderConfirmsASnapshot(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t, "a", "b", "c")
		f.moveLeadersTo("a")
		b := f.brokers["a"]
		for name, want := range map[string]error{"a": nil, "b": model.ErrNotLeader} {
			lane := f.brokers[name].catalog.Lane(b.catalog.Layout().Lane(0))
			if err := lane.ConfirmLeaderOffCore(f.ctx); !errors.Is(err, want) {
				t.Errorf("broker %s: got %v, want %v", name, err, want)
			}
		}
	})
}
