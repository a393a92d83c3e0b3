package full

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/restore"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A countedLane is a lane on an in-memory disk that counts the bytes read. The test acts as its
// event loop.
type countedLane struct {
	*wal.Lane
	t         *testing.T
	wake      chan struct{}
	pending   int // appends that are not durable yet
	readBytes atomic.Int64
}

// OnDurable implements the completion sink of wal.Lane.Drain.
func (l *countedLane) OnDurable(uint64, record.Offset, uint64, error) { l.pending-- }

// write makes the operations of f durable. f is repeated while the lane is busy.
func (l *countedLane) write(f func() error) {
	for {
		err := f()
		if err == nil {
			l.pending++
			return
		}
		if !errors.Is(err, wal.ErrBusy) {
			l.t.Fatal(err)
		}
		l.Commit()
		<-l.wake
		l.Drain(l)
	}
}

func (l *countedLane) sync() {
	for l.Commit(); l.pending > 0; l.Commit() {
		if l.Drain(l) == 0 {
			<-l.wake
		}
	}
}

const countedRecordBytes = 1 << 10

// newCountedLane returns a lane in which the shards have taken turns at appending the given total
// number of records. Each shard also has a snapshot slot.
func newCountedLane(t *testing.T, shards, records int) *countedLane {
	disk := faultfs.New(1 << 30)
	l := &countedLane{t: t, wake: make(chan struct{}, 1)}
	var err error
	l.Lane, _, err = wal.Open("lane", wal.Options{
		Lane: 1, Now: time.Now, FS: disk, Backend: wal.BackendSync, SegmentBytes: 1 << 20, ZeroAheadBytes: -1,
		Notify: func() {
			select {
			case l.wake <- struct{}{}:
			default:
			}
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	add := func(b wal.Batch) {
		l.write(func() error {
			_, err := l.Append(&b, wal.OnCommit, 1)
			return err
		})
	}
	payload := record.Append(nil, make([]byte, countedRecordBytes))
	for i := range records {
		shard := uint64(i % shards)
		if i < shards {
			add(wal.Batch{Kind: wal.KindSnapshotSlot, Slot: 1, Shard: shard, Records: []byte("state")})
		}
		add(wal.Batch{Kind: wal.KindRecords, Shard: shard, Base: record.Offset(i / shards), Count: 1, Records: payload})
	}
	l.sync()
	disk.InjectFaults(func(op faultfs.Op) error {
		if op.Kind == faultfs.OpRead {
			l.readBytes.Add(int64(op.Len))
		}
		return nil
	})
	return l
}

func (l *countedLane) newBackup(out *bytes.Buffer, fetches *int) *laneBackup {
	fetch := func(ranges []wal.MissingRange, _ bool) ([]byte, error) {
		*fetches++
		if len(ranges) > cluster.MaxRangesPerFetch {
			l.t.Errorf("a fetch has %d ranges", len(ranges))
		}
		return l.FetchOffCore(ranges)
	}
	name := func(uint64) string { return "the shard" }
	return &laneBackup{w: out, id: 1, fetch: fetch, shardName: name, starts: make(map[uint64]record.Offset)}
}

func noChangelogs(uint64) bool { return false }

func TestBackupReadsTheLaneOnce(t *testing.T) {
	t.Parallel()
	const records = cluster.MaxRangesPerFetch + 100
	for _, shards := range []int{1, 1024, records} {
		t.Run(fmt.Sprint(shards, " shards"), func(t *testing.T) {
			lane := newCountedLane(t, shards, records)
			snapshot := lane.SnapshotOffCore()
			var out bytes.Buffer
			fetches := 0
			if err := lane.newBackup(&out, &fetches).writeData(t.Context(), snapshot, noChangelogs); err != nil {
				t.Fatal(err)
			}
			const dataBytes = records * countedRecordBytes
			if read := lane.readBytes.Load(); read > dataBytes*3/2 || out.Len() < dataBytes || fetches > 60 {
				t.Errorf("%d fetches read %d bytes and wrote %d, for %d bytes of data", fetches, read, out.Len(), dataBytes)
			}
			if shards != records {
				return
			}
			// Create fails if any record or slot is missing.
			restored := restore.Lane{ID: 1, Snapshot: snapshot, Frames: func(_ context.Context, handle backup.FrameHandler) error {
				return backup.ForEachFrame(&out, handle)
			}}
			if _, err := restored.Create(t.Context(), t.TempDir(), time.Now); err != nil {
				t.Fatal(err)
			}
		})
	}
}

func TestBackupAcceptsOnlyTrimmedGaps(t *testing.T) {
	t.Parallel()
	lane := newCountedLane(t, 3, 30)
	snapshot, stale := lane.SnapshotOffCore(), lane.SnapshotOffCore()
	starts := []record.Offset{0, 4, 10}
	for shard, start := range starts[1:] {
		lane.write(func() error { return lane.SetStart(uint64(shard+1), start, wal.OnCommit, 1) })
	}
	lane.sync()

	lb := lane.newBackup(new(bytes.Buffer), new(int))
	err := lb.writeData(t.Context(), snapshot, func(uint64) bool { return true })
	if !errors.Is(err, errDataUnavailable) {
		t.Errorf("backup of trimmed changelogs: %v", err)
	}
	if err := lb.writeData(t.Context(), snapshot, noChangelogs); err != nil {
		t.Fatal(err)
	}
	if err := lb.acceptTrims(snapshot, stale); !errors.Is(err, errDataUnavailable) {
		t.Errorf("gaps without a trim: %v", err)
	}
	if err := lb.acceptTrims(snapshot, lane.SnapshotOffCore()); err != nil {
		t.Fatal(err)
	}
	for _, s := range snapshot.Shards {
		if s.Start != starts[s.ID] {
			t.Errorf("shard %d starts at %d, want %d", s.ID, s.Start, starts[s.ID])
		}
	}
}

func TestBackupRejectsReplacedChunks(t *testing.T) {
	t.Parallel()
	lb := newCountedLane(t, 1, 1).newBackup(new(bytes.Buffer), new(int))
	lb.starts[model.CleanedLogIDBit] = 2
	current := &wal.Snapshot{Shards: []wal.SnapshotShard{{ID: model.CleanedLogIDBit, Start: 2, End: 4}}}
	if err := lb.acceptTrims(new(wal.Snapshot), current); !errors.Is(err, errDataUnavailable) {
		t.Errorf("the backup ends with %v", err)
	}
}

func TestCutRejectsTrimsOfShardsWithTransactions(t *testing.T) {
	t.Parallel()
	for slot, want := range map[uint8]error{model.SlotProducers: nil, model.SlotTransactions + 1: errDataUnavailable} {
		c := capturedLane{
			laneBackup: laneBackup{starts: map[uint64]record.Offset{1: 5}, shardName: func(uint64) string { return "s" }},
			snapshot:   &wal.Snapshot{Shards: []wal.SnapshotShard{{ID: 1, Slots: []wal.SnapshotSlot{{Slot: slot}}}}},
		}
		if err := c.checkTrims(); !errors.Is(err, want) {
			t.Errorf("slot %d: got %v, want %v", slot, err, want)
		}
	}
}
