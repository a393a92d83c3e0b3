package shard

import (
	"fmt"
	"testing"

	"felix/broker/internal/model"
	"felix/broker/internal/quota"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A crash loses no producer state, whatever the distance between snapshot and replay offset.
func TestProducersSurviveCrashes(t *testing.T) {
	d := onSimulatedDisk()
	d.wal.MaxGroupBytes = 64 << 10
	base := record.Offset(0)
	for run := range 4 {
		b := openBroker(t, options{}, d)
		s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		for i := range 30 {
			// The batch is larger than one replay read.
			payload := make([]byte, 40<<10)
			payload[0] = byte(i)
			a := &Append{Records: record.Append(nil, payload), RecordCount: 1, Idempotent: true, ProducerID: 7, Sequence: uint64(30*run + i)}
			if i == 3 {
				for range 40 {
					a.Records = record.Append(a.Records, payload)
				}
				a.RecordCount = 41
			}
			check(t, "outcome", b.publish(s, a).Outcome, model.Appended)
			check(t, "base", a.BaseOffset, base)
			base = a.endOffset()
			check(t, "outcome of a copy", b.publish(s, a).Outcome, model.Duplicate)
			if run == 2 && i == 10 {
				b.on(s, func(*core.Loop) {
					if err := s.log.producerSnapshotter.save(wal.OnCommit); err != nil {
						t.Error(err)
					}
				})
			}
			if i >= 28 || i == 10 { // also a producer that is new in the last run
				check(t, "outcome", b.publish(s, &Append{Records: records(base, 1), RecordCount: 1}).Outcome, model.Appended)
				base++
			}
		}
		d = d.crashImage()
		b.close()
		b = openBroker(t, options{}, d.crashImage())
		s = b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		payload := make([]byte, 40<<10)
		payload[0] = 3
		big := &Append{RecordCount: 41, Idempotent: true, ProducerID: 7, Sequence: uint64(30*run + 3)}
		for range 41 {
			big.Records = record.Append(big.Records, payload)
		}
		check(t, "outcome of the large batch again", b.publish(s, big).Outcome, model.Duplicate)
		check(t, "outcome of a reused sequence", b.publish(s, &Append{Records: records(0, 1), RecordCount: 1, Idempotent: true, ProducerID: 7, Sequence: uint64(30*run + 4)}).Outcome, model.SequenceReused)
		b.close()
	}
}

// After a replay with gaps and repeats, the batches in the log are still classified correctly.
func TestReplayOfProducersWithGaps(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}}
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.on(s, func(*core.Loop) {
		// as if retention had deleted the earlier batches
		s.producers.recordBatch(1, 10, dedupEntry{digest: 1, baseOffset: 5})
		s.producers.recordBatch(1, 11, dedupEntry{digest: 2, baseOffset: 6})
		// repeated in the log
		s.producers.recordBatch(1, 11, dedupEntry{digest: 9, baseOffset: 9})
		// the batches in between were corrupt
		s.producers.recordBatch(1, 90, dedupEntry{digest: 3, baseOffset: 7})
		s.producers.recordBatch(2, 0, dedupEntry{digest: 1})
		for seq, want := range map[uint64]model.Outcome{9: model.SequenceExpired, 11: model.SequenceExpired, 89: model.SequenceExpired, 90: model.SequenceReused, 91: model.Appended, 92: model.SequenceGap} {
			check(t, fmt.Sprint("outcome of ", seq), s.producers.checkSequence(&Append{ProducerID: 1, Sequence: seq}, nil), want)
		}
		again := newProducerTable()
		if err := again.restore(s.producers.appendSnapshot(nil)); err != nil {
			t.Error(err)
		}
		for seq, want := range map[uint64]model.Outcome{89: model.SequenceExpired, 90: model.SequenceReused, 91: model.Appended} {
			check(t, fmt.Sprint("outcome of ", seq, " after a restart"), again.checkSequence(&Append{ProducerID: 1, Sequence: seq}, nil), want)
		}
	})
}

// newProducerTable returns an empty table with a host of its own.
func newProducerTable() *producerTable {
	cfg := HostConfig{MaxProducersPerShard: 1 << 20, MaxProducers: 1 << 20, Tenants: quota.NewTable(0)}
	return &producerTable{host: &Host{cfg: cfg}, tenant: cfg.Tenants.Tenant("t")}
}

func FuzzParseTable(f *testing.F) {
	f.Add((&producerTable{}).appendSnapshot(nil))
	ps := newProducerTable()
	for i := range uint64(3) {
		for seq := range 30 * i {
			ps.recordBatch(i, seq, dedupEntry{digest: seq, baseOffset: record.Offset(seq)})
		}
	}
	f.Add(ps.appendSnapshot(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		ps := newProducerTable()
		if ps.restore(b) != nil {
			return
		}
		// A restored snapshot encodes to the same bytes again.
		once := ps.appendSnapshot(nil)
		again := newProducerTable()
		if err := again.restore(once); err != nil {
			t.Fatal(err)
		}
		if twice := again.appendSnapshot(nil); string(once) != string(twice) {
			t.Fatalf("%x became %x", once, twice)
		}
	})
}
