package shard

import (
	"fmt"
	"testing"

	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// An unclean end loses no producer's memory, tables and marks at any distance.
func TestProducersSurviveKills(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &shelf{}, wal: wal.Options{MaxGroupBytes: 64 << 10}}
	base := record.Offset(0)
	for life := range 4 {
		b := openBroker(t, options{}, d)
		s := b.stream(StreamConfig{Name: "s", Durable: true}).Shards[0]
		for i := range 30 {
			// A batch beyond what a replay reads at a time.
			payload := make([]byte, 40<<10)
			payload[0] = byte(i)
			a := &Append{Records: record.Append(nil, payload), Count: 1, Idempotent: true, ProducerID: 7, Sequence: uint64(30*life + i)}
			if i == 3 {
				for range 40 {
					a.Records = record.Append(a.Records, payload)
				}
				a.Count = 41
			}
			check(t, "outcome", b.publish(s, a).Outcome, Appended)
			check(t, "base", a.Base, base)
			base = a.endOffset()
			check(t, "outcome of a copy", b.publish(s, a).Outcome, Duplicate)
			if life == 2 && i == 10 {
				b.on(s, func(*core.Loop) {
					if err := s.log.producers.save(wal.OnCommit); err != nil {
						t.Error(err)
					}
				})
			}
			if i >= 28 || i == 10 { // and one that was not there before the last life
				check(t, "outcome", b.publish(s, &Append{Records: records(base, 1), Count: 1}).Outcome, Appended)
				base++
			}
		}
		d.dir = copyDir(t, d.dir)
		b.close()
		b = openBroker(t, options{}, durable{dir: copyDir(t, d.dir), streams: d.streams, wal: d.wal})
		s = b.stream(StreamConfig{Name: "s", Durable: true}).Shards[0]
		payload := make([]byte, 40<<10)
		payload[0] = 3
		big := &Append{Count: 41, Idempotent: true, ProducerID: 7, Sequence: uint64(30*life + 3)}
		for range 41 {
			big.Records = record.Append(big.Records, payload)
		}
		check(t, "outcome of the large batch again", b.publish(s, big).Outcome, Duplicate)
		check(t, "outcome of a reused sequence", b.publish(s, &Append{Records: records(0, 1), Count: 1, Idempotent: true, ProducerID: 7, Sequence: uint64(30*life + 4)}).Outcome, SequenceReused)
		b.close()
	}
}

// Whatever becomes of the table, what the log holds is judged right.
func TestReplayOfProducersWithGaps(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &shelf{}}
	b := openBroker(t, options{}, d)
	s := b.stream(StreamConfig{Name: "s", Durable: true}).Shards[0]
	b.on(s, func(*core.Loop) {
		s.producers.recordBatch(1, 10, rememberedBatch{digest: 1, base: 5}) // as after retention has taken the first
		s.producers.recordBatch(1, 11, rememberedBatch{digest: 2, base: 6})
		s.producers.recordBatch(1, 11, rememberedBatch{digest: 9, base: 9}) // twice in the log
		s.producers.recordBatch(1, 90, rememberedBatch{digest: 3, base: 7}) // lost to damage in between
		s.producers.recordBatch(2, 0, rememberedBatch{digest: 1})
		for seq, want := range map[uint64]Outcome{9: SequenceExpired, 11: SequenceExpired, 89: SequenceExpired, 90: SequenceReused, 91: Appended, 92: SequenceGap} {
			check(t, fmt.Sprint("outcome of ", seq), s.producers.checkSequence(&Append{ProducerID: 1, Sequence: seq}, nil), want)
		}
		again := &producerTable{host: s.host, sharedList: new(producerList)}
		if err := again.restore(s.producers.appendSnapshot(nil)); err != nil {
			t.Error(err)
		}
		for seq, want := range map[uint64]Outcome{89: SequenceExpired, 90: SequenceReused, 91: Appended} {
			check(t, fmt.Sprint("outcome of ", seq, " after a restart"), again.checkSequence(&Append{ProducerID: 1, Sequence: seq}, nil), want)
		}
	})
}

func FuzzParseTable(f *testing.F) {
	f.Add((&producerTable{}).appendSnapshot(nil))
	ps := &producerTable{sharedList: new(producerList), host: &Host{cfg: HostConfig{MaxProducersPerShard: 10, MaxProducers: 10}}}
	for i := range uint64(3) {
		for seq := range 30 * i {
			ps.recordBatch(i, seq, rememberedBatch{digest: seq, base: record.Offset(seq)})
		}
	}
	f.Add(ps.appendSnapshot(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		ps := &producerTable{sharedList: new(producerList), host: &Host{cfg: HostConfig{MaxProducersPerShard: 1 << 20, MaxProducers: 1 << 20}}}
		if ps.restore(b) != nil {
			return
		}
		// What was taken up comes out the same again.
		once := ps.appendSnapshot(nil)
		again := &producerTable{sharedList: new(producerList), host: &Host{cfg: ps.host.cfg}}
		if err := again.restore(once); err != nil {
			t.Fatal(err)
		}
		if twice := again.appendSnapshot(nil); string(once) != string(twice) {
			t.Fatalf("%x became %x", once, twice)
		}
	})
}
