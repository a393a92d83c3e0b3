package shard

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

func TestDurableRecordsSurviveRestart(t *testing.T) {
	t.Parallel()
	for _, cores := range []int{1, 2, 4} {
		for _, kill := range []bool{false, true} {
			t.Run(fmt.Sprintf("cores=%d/kill=%v", cores, kill), func(t *testing.T) {
				d := onSimulatedDisk()
				d.lanes = 2
				b := openBroker(t, options{cores: cores}, d)
				stream := b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: 6})
				fill := func(s *Shard, base record.Offset, producer uint64, first uint64) {
					for i := range 40 {
						n := 1 + i%7
						a := b.publish(s, &Append{Records: records(base, n), RecordCount: uint32(n), Idempotent: i%2 == 0, ProducerID: producer, Sequence: first + uint64(i/2)})
						check(t, "outcome", a.Outcome, model.Appended)
						check(t, "base", a.BaseOffset, base)
						base += record.Offset(n)
					}
				}
				const each = 155
				for i, s := range stream.Shards() {
					fill(s, 0, uint64(100+i), 0)
				}
				gone := b.stream(model.StreamConfig{Name: "gone", Durable: true})
				fill(gone.Shards()[0], 0, 1, 0)
				b.delete("gone")
				owners := make([]uint64, 6)
				for i, s := range stream.Shards() {
					owners[i] = s.log.lane.ID()
				}
				if kill {
					// The image may or may not include the deletion in the lane. Recovery must
					// handle both.
					d = d.crashImage()
				}
				if err := b.close(); err != nil {
					t.Fatal(err)
				}

				b = openBroker(t, options{cores: cores}, d)
				check(t, "orphans", len(b.orphans), 0)
				check(t, "warnings", fmt.Sprint(b.warnings), "[]")
				again := b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: 6})
				check(t, "id", again.ID, stream.ID)
				for i, s := range again.Shards() {
					check(t, "lane", s.log.lane.ID(), owners[i])
					b.on(s, func(*core.Loop) {
						start, end := s.Bounds()
						check(t, "start", start, 0)
						check(t, "end", end, each)
						check(t, "producers", s.Stats().Producers, 1)
						// a clean shutdown writes a snapshot
						check(t, "producers were read from batches", !s.log.producerSnapshotter.IsCurrent(), kill)
					})
					checkReads(t, s, 0, each)
					// The producer's sequence 19 was batch 38, with 4 records at offset 146.
					a := b.publish(s, &Append{Records: records(146, 4), RecordCount: 4, Idempotent: true, ProducerID: uint64(100 + i), Sequence: 19})
					check(t, "outcome of the last batch again", a.Outcome, model.Duplicate)
					check(t, "base", a.BaseOffset, 146)
					a = b.publish(s, &Append{Records: records(0, 1), RecordCount: 1, Idempotent: true, ProducerID: uint64(100 + i), Sequence: 0})
					check(t, "outcome of the first batch again", a.Outcome, model.Duplicate)
					a = b.publish(s, &Append{Records: records(0, 1), RecordCount: 1, Idempotent: true, ProducerID: uint64(100 + i), Sequence: 21})
					check(t, "outcome of a gap", a.Outcome, model.SequenceGap)
					fill(s, each, uint64(100+i), 20)
					sub := &reader{shard: s}
					sub.Policy = fanout.CatchUp
					if !sub.join(t, func() record.Start { return record.Start{Kind: record.StartEarliest} }) {
						return
					}
					got := record.Offset(0)
					for got < 2*each {
						for _, f := range takeWait(t, b, sub) {
							check(t, "frame", f.BaseOffset, got)
							got = f.End()
							f.Release()
						}
					}
					sub.next = got
					sub.leave(b)
				}
				// A new stream with the same name has a new ID and starts at offset 0.
				fresh := b.stream(model.StreamConfig{Name: "gone", Durable: true})
				if fresh.ID <= stream.ID || fresh.ID == gone.ID {
					t.Fatalf("id %d after %d and %d", fresh.ID, stream.ID, gone.ID)
				}
				a := b.publish(fresh.Shards()[0], &Append{Records: records(0, 1), RecordCount: 1})
				check(t, "base", a.BaseOffset, 0)
				if err := b.close(); err != nil {
					t.Fatal(err)
				}
				checkNoSlabs(t, b)
			})
		}
	}
}

func TestOversizedBatchIsRejected(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir(), wal: wal.Options{MaxBatchBytes: 1000}})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	a := &Append{Records: record.Append(nil, make([]byte, 1000)), RecordCount: 1, Idempotent: true, ProducerID: 1}
	check(t, "outcome", b.publish(s, a).Outcome, model.TooLarge)
	a.Records = a.Records[:0]
	a.Records = record.Append(a.Records, make([]byte, 10))
	check(t, "outcome", b.publish(s, a).Outcome, model.Appended)
	check(t, "base", a.BaseOffset, 0)
}

func TestDuplicateWaitsForOriginalCommit(t *testing.T) {
	d := durable{dir: t.TempDir()}
	gate := stuck(&d.wal)
	b := openBroker(t, options{}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	sub := &fanout.Subscription{Policy: fanout.CatchUp}
	done := make(completion, 10)
	b.on(s, func(l *core.Loop) {
		subscribe(t, l, s, sub, record.StartLatest)
		for range 3 {
			s.Append(l, &Append{Records: records(0, 2), RecordCount: 2, Idempotent: true, ProducerID: 1, Done: done})
		}
		s.Append(l, &Append{Records: records(2, 1), RecordCount: 1, Done: done})
		// an empty batch returns the end offset, in request order
		s.Append(l, &Append{Done: done})
	})
	b.on(s, func(*core.Loop) {
		check(t, "responses", len(done), 0)
		check(t, "pending", s.Stats().AppendsAwaitingDisk, 5)
		_, end := s.Bounds()
		check(t, "end before it is durable", end, 0)
		check(t, "depth before it is durable", sub.Stats().QueuedFrames, 0)
	})
	close(gate)
	for i, want := range []model.Outcome{model.Appended, model.Duplicate, model.Duplicate, model.Appended, model.Appended} {
		a := b.wait(done)
		check(t, fmt.Sprint("outcome of ", i), a.Outcome, want)
		check(t, "base", a.BaseOffset, []record.Offset{0, 0, 0, 2, 3}[i])
	}
	check(t, "base of an empty batch", b.publish(s, &Append{}).BaseOffset, 3)
	b.eventually(s, "all delivered", func(*core.Loop) bool { return sub.Stats().Next == 3 })
	check(t, "records", drain(sub), 3)
}

func TestFsyncModeOfAStream(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir(), wal: wal.Options{SyncMarkerDelay: time.Hour, SyncInterval: time.Hour}})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	base := record.Offset(0)
	syncs := func() uint64 {
		before := s.log.lane.Log().StatsOffCore().Syncs
		for range 10 {
			a := b.publish(s, &Append{Records: records(base, 1), RecordCount: 1})
			check(t, "outcome", a.Outcome, model.Appended)
			base++
		}
		return s.log.lane.Log().StatsOffCore().Syncs - before
	}
	check(t, "syncs of 10 publishes on_commit", syncs(), 10)
	for _, mode := range []wal.Mode{wal.None, wal.Periodic} {
		s.stream.SetSettings(model.Settings{FsyncMode: mode})
		check(t, "syncs of 10 publishes "+mode.String(), syncs(), 0)
	}
}
