package shard

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// Idempotent publishers and subscribers run until a power cut at a random disk operation. Every
// record that was acknowledged or delivered survives, and after the publishers resume, every record
// is in the log exactly once.
func TestPowerCuts(t *testing.T) {
	cuts := uint64(30)
	if testing.Short() {
		cuts = 6
	}
	for seed := range cuts {
		rng := rand.New(rand.NewPCG(seed, 11))
		mode := []wal.Mode{wal.OnCommit, wal.OnCommit, wal.Periodic}[seed%3]
		disk := faultfs.New(256 << 20)
		d := durable{dir: "d", streams: &fakeCatalog{}, wal: wal.Options{FS: disk, SegmentBytes: 256 << 10, MaxGroupBytes: 16 << 10}}
		o := options{cores: 1 + int(seed%2), skipOwnerChecks: true, host: HostConfig{Limits: fanout.Limits{RingRecords: 200, MinRecords: 1}}}
		b := openBroker(t, o, d)
		const shards, perShard = 4, 2
		stream := b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: shards, FsyncMode: mode})

		var acked [shards * perShard]atomic.Uint64 // batches
		var seen [shards]atomic.Uint64             // offset
		var cut atomic.Pointer[faultfs.Disk]
		var ackedAtCut [shards * perShard]uint64
		var seenAtCut [shards]uint64
		var left atomic.Int64
		left.Store(int64(100 + rng.IntN(600)))
		disk.OnOp(func(faultfs.Op) {
			if left.Add(-1) != 0 {
				return
			}
			for i := range acked {
				ackedAtCut[i] = acked[i].Load()
			}
			for i := range seen {
				seenAtCut[i] = seen[i].Load()
			}
			survival := []faultfs.CrashMode{faultfs.DropUnsynced, faultfs.KeepUnsynced, faultfs.TearAt512Bytes, faultfs.TearAt4KiB, faultfs.KeepRandomSectors}[seed%5]
			cut.Store(disk.Crash(survival, rand.New(rand.NewPCG(seed, 12))))
		})
		content := func(publisher int, sequence uint64) *Append {
			n := 1 + int(sequence%5)
			a := &Append{RecordCount: uint32(n), Idempotent: true, ProducerID: uint64(publisher) + 1, Sequence: sequence}
			for i := range n {
				payload := binary.BigEndian.AppendUint64(nil, uint64(publisher)<<32|sequence)
				payload = append(payload, byte(i))
				a.Records = record.Append(a.Records, append(payload, make([]byte, int(sequence*37)%900)...))
			}
			return a
		}
		// publish sends the batches with sequences in [from, to), up to 4 in flight, and stops at a
		// power cut.
		publish := func(b *broker, s *Shard, publisher int, from uint64, to uint64) {
			done := make(completion, 4)
			next, open := from, 0
			for next < to && cut.Load() == nil || open > 0 {
				for open < 4 && next < to && cut.Load() == nil {
					a := content(publisher, next)
					a.Done = done
					next++
					open++
					if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.Append(l, a) })); err != nil {
						t.Error(err)
						return
					}
				}
				a := b.wait(done)
				open--
				if a.Outcome != model.Appended && a.Outcome != model.Duplicate {
					t.Errorf("seed %d: publisher %d: batch %d: %v", seed, publisher, a.Sequence, a.Outcome)
				}
				acked[publisher].Store(a.Sequence + 1)
			}
		}
		var work, readers sync.WaitGroup
		ctx, stop := context.WithCancel(t.Context())
		for i, s := range stream.Shards() {
			for k := range perShard {
				work.Go(func() { publish(b, s, i*perShard+k, 0, 1<<40) })
			}
			readers.Go(func() {
				sub := &fanout.Subscription{Policy: fanout.CatchUp}
				b.on(s, func(l *core.Loop) { subscribe(t, l, s, sub, record.StartEarliest) })
				for sub.Wait(ctx) == nil {
					for _, f := range sub.TakeFrames(nil, 64<<10) {
						seen[i].Store(uint64(f.End()))
						f.Release()
					}
					if sub.NeedsRefill() {
						b.on(s, func(l *core.Loop) { s.Topic().Refill(l, sub) })
					}
				}
				b.on(s, func(l *core.Loop) { s.Topic().Unsubscribe(l, sub) })
			})
		}
		work.Wait()
		stop()
		readers.Wait()
		if err := b.close(); err != nil {
			t.Fatal(err)
		}

		d.wal.FS = cut.Load()
		cut.Store(nil)
		b = openBroker(t, o, d)
		stream = b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: shards, FsyncMode: mode})
		check(t, "warnings", fmt.Sprint(b.warnings), "[]")
		if mode != wal.OnCommit {
			// Weaker fsync modes guarantee only that the surviving log is a prefix of the original.
			clear(ackedAtCut[:])
			clear(seenAtCut[:])
		}
		for i, s := range stream.Shards() {
			var end record.Offset
			b.on(s, func(*core.Loop) { end = s.Stats().Committed })
			if uint64(end) < seenAtCut[i] {
				t.Errorf("seed %d: shard %d ends at %d, a subscriber saw up to %d", seed, i, end, seenAtCut[i])
			}
			for k := range perShard {
				p := i*perShard + k
				// The broker's producer state matches the surviving log. The producer resumes from
				// the last response that it could have received.
				have := uint64(0)
				b.on(s, func(*core.Loop) {
					have = s.producers.NextSequence(uint64(p) + 1)
				})
				if have < ackedAtCut[p] {
					t.Errorf("seed %d: publisher %d has %d batches, %d were acknowledged", seed, p, have, ackedAtCut[p])
				}
				from := have - min(have, 5)
				publish(b, s, p, from, have+20)
			}
			next := map[int]uint64{} // batch<<8 | record
			for at := record.Offset(0); ; {
				page, to, err := s.Log().Read(at, 0, 0, 0)
				if err != nil {
					t.Fatalf("seed %d: %v", seed, err)
				}
				if len(page) == 0 {
					break
				}
				for _, r := range page {
					id := binary.BigEndian.Uint64(r.Payload)
					p, sequence, partition := int(id>>32), id&(1<<32-1), uint64(r.Payload[8])
					if next[p] != sequence<<8|partition {
						t.Fatalf("seed %d: shard %d offset %d: batch %d record %d of publisher %d, expected %d %d", seed, i, r.Offset, sequence, partition, p, next[p]>>8, next[p]&255)
					}
					if next[p]++; partition+1 == 1+sequence%5 {
						next[p] = (sequence + 1) << 8
					}
				}
				at = to
			}
			for p, n := range next {
				if n>>8 != acked[p].Load() || n&255 != 0 {
					t.Errorf("seed %d: publisher %d: %d batches are there, %d were acknowledged", seed, p, n>>8, acked[p].Load())
				}
			}
		}
		b.close()
		checkNoSlabs(t, b)
	}
}

// After a restart with a different number of cores, every shard is found in its original lane.
func TestRestartWithDifferentCoreCount(t *testing.T) {
	d := durable{dir: t.TempDir(), streams: &fakeCatalog{}}
	var lanes []uint64
	base := record.Offset(0)
	for round, cores := range []int{1, 4, 2, 1, 4} {
		d.lanes = 4 / cores
		b := openBroker(t, options{cores: cores}, d)
		s := b.stream(model.StreamConfig{Name: "s", Durable: true, Shards: 8})
		used := map[core.ID]bool{}
		for i, shard := range s.Shards() {
			if round == 0 {
				lanes = append(lanes, shard.log.lane.ID())
			}
			check(t, "lane", shard.log.lane.ID(), lanes[i])
			check(t, "owner", int(shard.Owner()), int(lanes[i])/d.lanes)
			used[shard.Owner()] = true
			a := b.publish(shard, &Append{Records: records(base, 10), RecordCount: 10, Idempotent: true, ProducerID: 1, Sequence: uint64(round)})
			check(t, "outcome", a.Outcome, model.Appended)
			check(t, "base", a.BaseOffset, base)
			checkReads(t, shard, 0, base+10)
		}
		check(t, "cores used", len(used), cores)
		base += 10
		if err := b.close(); err != nil {
			t.Fatal(err)
		}
	}
}
