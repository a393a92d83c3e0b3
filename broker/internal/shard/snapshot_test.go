package shard

import (
	"encoding/binary"
	"errors"
	"slices"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/derived"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// total is a minimal derived.BatchStateMachine that counts records and bytes.
type total struct{ records, bytes uint64 }

func (f *total) Apply(b *wal.Batch) {
	f.records, f.bytes = f.records+uint64(b.Count), f.bytes+uint64(len(b.Records))
}
func (f *total) SnapshotBytes() int { return 16 }

func (f *total) AppendSnapshot(dst []byte) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, f.records), f.bytes)
}

func (f *total) Restore(b []byte) error {
	if len(b) != 16 {
		return errors.New("not 16 bytes")
	}
	f.records, f.bytes = binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])
	return nil
}

// Two state machines of one shard have snapshots from different times. After a crash at any batch,
// neither loses a batch or counts it twice.
func TestSnapshotsSurviveCrashes(t *testing.T) {
	d := onSimulatedDisk()
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	attach := func(s *Shard) (one, two *total, kept []*derived.Snapshotter) {
		one, two = &total{}, &total{}
		return one, two, []*derived.Snapshotter{
			{Machine: one, Shard: derivedOwner{s}, Slot: 15}, {Machine: two, Shard: derivedOwner{s}, Slot: 13},
		}
	}
	one, _, kept := attach(s)
	for i := range 9 {
		n := 1 + i%3
		batch := wal.Batch{Count: uint32(n), Records: records(record.Offset(one.records), n)}
		b.on(s, func(*core.Loop) {
			for _, f := range kept {
				if err := f.WriteReplayOffset(); err != nil {
					t.Error(err)
				}
			}
		})
		check(t, "outcome", b.publish(s, &Append{Records: batch.Records, RecordCount: batch.Count}).Outcome, model.Appended)
		b.on(s, func(*core.Loop) {
			for k, f := range kept {
				f.Machine.Apply(&batch)
				if i == 2+3*k {
					if err := f.Save(wal.OnCommit); err != nil {
						t.Error(err)
					}
				}
			}
		})
		if i == 2 || i == 5 {
			b.eventually(s, "the snapshot is written", func(*core.Loop) bool {
				stored, _ := s.log.lane.Log().ShardSnapshotOffCore(s.log.id)
				return slices.Contains(stored.Slots, wal.SnapshotSlot{Slot: kept[i/3].Slot, Offset: s.appended})
			})
		}
		killed := openBroker(t, options{}, d.crashImage())
		again := killed.stream(model.StreamConfig{Name: "s"}).Shards()[0]
		gotOne, gotTwo, found := attach(again)
		killed.on(again, func(*core.Loop) {
			for _, f := range found {
				f.Load(wal.ShardState{End: again.appended},
					changelog.Restorer{
						Log: again.log.lane.Log(), Warn: func(line string) { t.Error(line) }, Apply: func(f func()) { f() },
					})
			}
		})
		check(t, "first state machine", *gotOne, *one)
		check(t, "second state machine", *gotTwo, *one)
		killed.close()
	}
}

// idempotentBatch returns a batch with one record from producer 7.
func idempotentBatch(sequence uint64) *Append {
	a := payloads("x")
	a.Idempotent, a.ProducerID, a.Sequence = true, 7, sequence
	return a
}

// A producer whose batches have all been trimmed is still known after a crash, and its next batch
// is not a gap.
func TestProducerStateOutlivesRetention(t *testing.T) {
	d := onSimulatedDisk()
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for run := range 2 { // the second run starts with a restored table
		check(t, "outcome", b.publish(s, idempotentBatch(uint64(run))).Outcome, model.Appended)
		check(t, "outcome", b.publish(s, &Append{Records: records(0, 9), RecordCount: 9}).Outcome, model.Appended)
		b.eventually(s, "all but the last batch is trimmed", func(l *core.Loop) bool {
			_ = s.log.advanceStartOffset(l, s.appended-9, wal.Periodic)
			return s.log.startOffset == s.appended-9
		})
		// syncs the earlier writes
		check(t, "outcome", b.publish(s, &Append{Records: records(0, 1), RecordCount: 1}).Outcome, model.Appended)
		d = d.crashImage()
		b.close()
		b = openBroker(t, options{}, d)
		s = b.stream(model.StreamConfig{Name: "s"}).Shards()[0]
	}
	check(t, "outcome of the next batch", b.publish(s, idempotentBatch(2)).Outcome, model.Appended)
}

// A host keeps no snapshot state of a deleted shard.
func TestDeletedShardLeavesNoSnapshotState(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	for i := range 3 {
		name := string(rune('a' + i))
		s := b.stream(model.StreamConfig{Name: name, Durable: true}).Shards()[0]
		check(t, "outcome", b.publish(s, idempotentBatch(0)).Outcome, model.Appended)
		if i == 1 {
			continue
		}
		b.delete(name)
		b.on(s, func(*core.Loop) { check(t, "stale snapshots", len(s.host.derived.StaleSnapshots), i/2) })
	}
}
