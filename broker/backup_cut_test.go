package broker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/model"
	"felix/broker/internal/restore"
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
			lanes := len(b.dataLaneIDs())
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
			restored, _ := f.startRestored(dir)
			reader := restored.dial("a")
			restored.wantLedgerEntries(reader, commits-lanes)
			restored.await("the open transaction is aborted", func() bool {
				page, err := reader.ReadPage(f.ctx, "open", 0, 1, client.ReadOptions{})
				return err == nil && len(page.Records) == 1 && string(page.Records[0].Data) == "late"
			})
		})
	}
}

// A scriptedCut makes a backup take a cut, and calls its functions before and after the snapshots.
type scriptedCut struct{ before, after func() error }

func (scriptedCut) IsInUse() bool { return true }

func (c scriptedCut) HoldCommits(context.Context) (func(context.Context) error, error) {
	return func(context.Context) error { return c.after() }, c.before()
}

func TestCacheThatIsDeletedAfterTheCutLeavesNoMissingSlot(t *testing.T) {
	t.Parallel()
	r, ctx := newResizedBroker(t), t.Context()
	r.restart(1)
	source := r.backupSource()
	source.Transactions = scriptedCut{
		before: sync.OnceValue(func() error { return mustDial(t, r.Broker).Cache("c").Put(ctx, "k", []byte("v"), 0) }),
		after:  sync.OnceValue(func() error { return r.catalog.Caches().DeleteStream(ctx, DefaultName, DefaultName, "c") }),
	}
	var sent bytes.Buffer
	r.must(source.Send(ctx, &sent, false))

	// Restore would drop the deleted cache, so the test restores all logs of the lane.
	var lane restore.Lane
	var frames []byte
	r.must(backup.ForEachFrame(&sent, func(kind byte, body []byte) (err error) {
		switch kind {
		case backup.FrameData:
			frames = backup.AppendFrame(frames, kind, body)
		case backup.FrameSnapshot:
			lane.Snapshot, err = wal.ParseSnapshot(body)
		}
		return err
	}))
	lane.Frames = func(_ context.Context, handle backup.FrameHandler) error {
		return backup.ForEachFrameIn(frames, handle)
	}
	r.must(errorOf(lane.Create(ctx, t.TempDir(), time.Now)))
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
