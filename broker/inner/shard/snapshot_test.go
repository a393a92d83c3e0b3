package shard

import (
	"encoding/binary"
	"errors"
	"testing"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// total is the smallest fold: it counts.
type total struct{ records, bytes uint64 }

func (f *total) apply(b *wal.Batch) {
	f.records, f.bytes = f.records+uint64(b.Count), f.bytes+uint64(len(b.Records))
}
func (f *total) snapshotBytes() int { return 16 }

func (f *total) appendSnapshot(dst []byte) []byte {
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(dst, f.records), f.bytes)
}

func (f *total) restore(b []byte) error {
	if len(b) != 16 {
		return errors.New("not 16 bytes")
	}
	f.records, f.bytes = binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])
	return nil
}

// Two folds of one shard whose snapshots are from different times: a kill at any batch loses nothing of either, and
// nothing counts twice.
func TestFoldsSurviveKills(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &shelf{}}
	b := openBroker(t, options{}, d)
	s := b.stream(StreamConfig{Name: "s", Durable: true}).Shards[0]
	attach := func(s *Shard) (one, two *total, kept []*snapshotter) {
		one, two = &total{}, &total{}
		return one, two, []*snapshotter{{batchStateMachine: one, shard: s, slot: 11}, {batchStateMachine: two, shard: s, slot: 13}}
	}
	one, _, kept := attach(s)
	for i := range 9 {
		n := 1 + i%3
		batch := wal.Batch{Count: uint32(n), Records: records(record.Offset(one.records), n)}
		b.on(s, func(*core.Loop) {
			for _, f := range kept {
				if err := f.writeReplayMark(); err != nil {
					t.Error(err)
				}
			}
		})
		check(t, "outcome", b.publish(s, &Append{Records: batch.Records, Count: batch.Count}).Outcome, Appended)
		b.on(s, func(*core.Loop) {
			for k, f := range kept {
				f.apply(&batch)
				if i == 2+3*k {
					if err := f.save(wal.OnCommit); err != nil {
						t.Error(err)
					}
				}
			}
		})
		check(t, "outcome", b.publish(s, &Append{}).Outcome, Appended) // behind what was saved
		killed := openBroker(t, options{}, durable{dir: copyDir(t, d.dir), streams: d.streams})
		again := killed.stream(StreamConfig{Name: "s"}).Shards[0]
		gotOne, gotTwo, found := attach(again)
		killed.on(again, func(*core.Loop) {
			for _, f := range found {
				f.load(wal.ShardState{End: again.appended},
					restorer{again.log.lane.Log(), func(line string) { t.Error(line) }, func(f func()) { f() }})
			}
		})
		check(t, "first fold", *gotOne, *one)
		check(t, "second fold", *gotTwo, *one)
		killed.close()
	}
}

// idem is one record of producer 7.
func idem(sequence uint64) *Append {
	a := payloads("x")
	a.Idempotent, a.ProducerID, a.Sequence = true, 7, sequence
	return a
}

// A producer that retention has left no batch of is still known after a kill, and a later one of its batches is no gap.
func TestFoldsOutliveRetention(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &shelf{}}
	b := openBroker(t, options{}, d)
	s := b.stream(StreamConfig{Name: "s", Durable: true}).Shards[0]
	for life := range 2 { // the second begins with a fold that was read back
		check(t, "outcome", b.publish(s, idem(uint64(life))).Outcome, Appended)
		check(t, "outcome", b.publish(s, &Append{Records: records(0, 9), Count: 9}).Outcome, Appended)
		b.eventually(s, "all but the last batch is let go", func(l *core.Loop) bool {
			_ = s.setStart(l, s.appended-9, wal.Periodic)
			return s.log.start == s.appended-9
		})
		check(t, "outcome", b.publish(s, &Append{Records: records(0, 1), Count: 1}).Outcome, Appended) // synced behind it
		d.dir = copyDir(t, d.dir)
		b.close()
		b = openBroker(t, options{}, d)
		s = b.stream(StreamConfig{Name: "s"}).Shards[0]
	}
	check(t, "outcome of the next batch", b.publish(s, idem(2)).Outcome, Appended)
}

// A lane keeps nothing of a deleted shard's folds.
func TestFoldsOfDeletedShards(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	for i := range 3 {
		name := string(rune('a' + i))
		s := b.stream(StreamConfig{Name: name, Durable: true}).Shards[0]
		check(t, "outcome", b.publish(s, idem(0)).Outcome, Appended)
		if i == 1 {
			continue
		}
		b.delete(name)
		b.on(s, func(*core.Loop) { check(t, "folds of the lane", len(s.log.lane.staleSnapshots), i/2) })
	}
}
