package broker

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker/internal/model"
	"felix/client"
	"felix/netio/memnet"
	"felix/wal"
	"felix/wal/record"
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

func TestCacheThatIsDeletedAfterTheCutLeavesNoMissingSlot(t *testing.T) {
	t.Parallel()
	r, ctx := newResizedBroker(t), t.Context()
	r.restart(1)
	r.must(mustDial(t, r.Broker).Cache("c").Put(ctx, "k", []byte("v"), 0))
	var sent bytes.Buffer
	run := r.newBackupRun(&sent)
	c, err := run.captureWithSlots(ctx, 0)
	r.must(err)
	r.must(r.catalog.Caches().DeleteStream(ctx, DefaultName, DefaultName, "c"))
	if err := run.write(ctx, c); errors.Is(err, errBackupDataUnavailable) {
		return // The backup would take another cut.
	}
	file := filepath.Join(t.TempDir(), "lane")
	r.must(os.WriteFile(file, sent.Bytes(), 0o600))
	r.must(errorOf(restoreLane(file, c.snapshot.Append(nil), t.TempDir(), 0)))
}

func TestCutRejectsTrimsOfShardsWithTransactions(t *testing.T) {
	t.Parallel()
	for slot, want := range map[uint8]error{model.SlotProducers: nil, model.SlotTransactions + 1: errBackupDataUnavailable} {
		c := capturedLane{
			laneBackup: laneBackup{starts: map[uint64]record.Offset{1: 5}, shardName: func(uint64) string { return "s" }},
			snapshot:   &wal.Snapshot{Shards: []wal.SnapshotShard{{ID: 1, Slots: []wal.SnapshotSlot{{Slot: slot}}}}},
		}
		if err := c.checkTrims(); !errors.Is(err, want) {
			t.Errorf("slot %d: got %v, want %v", slot, err, want)
		}
	}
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
