package full

import (
	"bytes"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/backup"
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
	payload := record.Append(nil, fmt.Appendf(nil, "%*s", countedRecordBytes, "payload"))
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

func TestBackupReadsTheLaneOnce(t *testing.T) {
	t.Parallel()
	const records = cluster.MaxRangesPerFetch + 100
	for _, shards := range []int{1, 1024, records} {
		t.Run(fmt.Sprint(shards, " shards"), func(t *testing.T) {
			lane := newCountedLane(t, shards, records)
			snapshot := lane.SnapshotOffCore()
			var out bytes.Buffer
			fetches := 0
			fetch := func(ranges []wal.MissingRange) ([]byte, error) {
				fetches++
				if len(ranges) > cluster.MaxRangesPerFetch {
					t.Errorf("a fetch has %d ranges", len(ranges))
				}
				return lane.FetchOffCore(ranges)
			}
			c, empty := &copier{w: &out}, new(wal.Snapshot)
			data, slots := backup.NewRecords(snapshot, empty), backup.NewSlots(snapshot, empty)
			for _, ranges := range [][]wal.MissingRange{data, slots} {
				if skipped, err := c.copyRanges(t.Context(), ranges, fetch); err != nil || len(skipped) > 0 {
					t.Fatalf("%d ranges were skipped: %v", len(skipped), err)
				}
			}
			const dataBytes = records * countedRecordBytes
			if read := lane.readBytes.Load(); read > dataBytes*3/2 || out.Len() < dataBytes || fetches > 60 {
				t.Errorf("%d fetches read %d bytes and wrote %d, for %d bytes of data", fetches, read, out.Len(), dataBytes)
			}
			for marker, want := range map[string]int{"payload": records, "state": shards} {
				if got := bytes.Count(out.Bytes(), []byte(marker)); got != want {
					t.Errorf("the backup has %d batches with %q, want %d", got, marker, want)
				}
			}
		})
	}
}
