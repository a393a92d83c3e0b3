package shard

import (
	"fmt"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/fanout"
	"felix/wal/record"
)

// counter is a Completer that counts completed and rejected appends.
type counter struct{ n, rejected int }

func (c *counter) OnAppended(_ *core.Loop, a *Append) {
	c.n++
	if a.Outcome != model.Appended {
		c.rejected++
	}
}

// idleStream returns a stream on a core whose loop never runs. The caller acts as the loop and
// calls Host.Poll.
func idleStream(t testing.TB, cfg HostConfig, shards uint32) (*Host, *Stream) {
	t.Helper()
	group, err := core.NewGroup(core.Config{Cores: 1, Now: func() time.Duration { return 0 }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(group.Close)
	cfg.Slabs = fanout.NewSlabPool(fanout.SlabPoolConfig{})
	h := NewHost(group.Loop(0), cfg)
	group.Loop(0).AddPoller(h)
	s := NewStream(1, model.StreamConfig{Shards: shards})
	s.Open([]*Host{h}, nil)
	return h, s
}

func recordsOf(count, size int) []byte {
	var b []byte
	for range count {
		b = record.Append(b, make([]byte, size))
	}
	return b
}

func TestInMemoryAppendDoesNotAllocate(t *testing.T) {
	if raceEnabled {
		t.Skip("the race detector allocates")
	}
	h, s := idleStream(t, HostConfig{Limits: fanout.Limits{RingBytes: 2 << 20}}, 1)
	shard, done := s.Shards()[0], &counter{}
	a := &Append{Records: recordsOf(1, 256), RecordCount: 1, Done: done}
	idem := &Append{Records: recordsOf(1, 256), RecordCount: 1, Done: done, Idempotent: true, ProducerID: 1}
	pass := func() {
		for range 8 {
			shard.Append(h.loop, a)
			shard.Append(h.loop, idem)
			idem.Sequence++
		}
		h.Poll(h.loop)
	}
	for range 2000 { // fill the ring beyond its limits
		pass()
	}
	budget := func(what string, f func()) {
		if n := testing.AllocsPerRun(2000, f); n != 0 {
			t.Errorf("%s: %v allocations", what, n)
		}
	}
	budget("append", pass)
	sub := &fanout.Subscription{}
	subscribe(t, h.loop, shard, sub, record.StartLatest)
	var frames []*fanout.Frame
	deliver := func() {
		pass()
		frames = sub.TakeFrames(frames[:0], 1<<20)
		fanout.ReleaseAll(frames)
	}
	deliver()
	budget("append and deliver", deliver)
	check(t, "refused", done.rejected, 0)
}

// BenchmarkAppend appends 256 B records to 48 shards in turn, 64 per loop pass, without
// subscribers.
func BenchmarkAppend(b *testing.B) {
	for _, idempotent := range []bool{false, true} {
		for _, n := range []int{1, 64} {
			b.Run(fmt.Sprintf("batch=%d/idempotent=%v", n, idempotent), func(b *testing.B) {
				h, s := idleStream(b, HostConfig{}, 48)
				appends := make([]Append, 64)
				done := &counter{}
				for i := range appends {
					appends[i] = Append{Shard: s.Shards()[i%48], Records: recordsOf(n, 256), RecordCount: uint32(n), Done: done,
						Idempotent: idempotent, ProducerID: uint64(i)}
				}
				b.SetBytes(int64(n) * 256)
				b.ReportAllocs()
				for i := 0; b.Loop(); i++ {
					a := &appends[i%64]
					a.Shard.Append(h.loop, a)
					a.Sequence++
					if i%64 == 63 {
						h.Poll(h.loop)
					}
				}
				check(b, "refused", done.rejected, 0)
			})
		}
	}
}

// BenchmarkFanOut appends single 256 B records to one shard, 16 per loop pass, and delivers them to
// n subscriptions that the same goroutine drains.
func BenchmarkFanOut(b *testing.B) {
	for _, n := range []int{1, 10, 500} {
		b.Run(fmt.Sprintf("subs=%d", n), func(b *testing.B) {
			h, s := idleStream(b, HostConfig{}, 1)
			shard, done := s.Shards()[0], &counter{}
			subs := make([]fanout.Subscription, n)
			for i := range subs {
				subscribe(b, h.loop, shard, &subs[i], record.StartLatest)
			}
			a := &Append{Records: recordsOf(1, 256), RecordCount: 1, Done: done}
			var frames []*fanout.Frame
			b.ReportAllocs()
			for i := 0; b.Loop(); i++ {
				shard.Append(h.loop, a)
				if i%16 == 15 {
					h.Poll(h.loop)
					for k := range subs {
						frames = subs[k].TakeFrames(frames[:0], 1<<20)
						fanout.ReleaseAll(frames)
					}
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(n), "ns/delivered-record")
		})
	}
}
