package fanout

import (
	"errors"
	"math/rand/v2"
	"testing"

	"felix/core"
	"felix/wal/record"
)

// An archiveLog is a testLog whose ring evicts all offered frames. The test decides when archive
// reads complete.
type archiveLog struct {
	*testLog
	start        record.Offset // oldest offset kept
	delivered    record.Offset
	committed    record.Offset // may be in the middle of a frame
	historyEnd   record.Offset
	pendingReads []archiveRead
	fail         error
}

type archiveRead struct {
	from, to            record.Offset
	maxFrames, maxBytes int
	done                func(*core.Loop, []*Frame, error)
}

func newArchiveLog(t testing.TB, limits Limits) *archiveLog {
	g := &archiveLog{testLog: newTestLog(t, limits)}
	g.Init(g.local, nil, 0)
	g.topic = Topic{}
	g.topic.Init(g.local, g, g)
	return g
}

func (g *archiveLog) Bounds() (start, end record.Offset) { return g.start, g.delivered }

func (g *archiveLog) Committed() record.Offset { return g.committed }

func (g *archiveLog) HistoryEnd() record.Offset { return g.historyEnd }

func (g *archiveLog) ReadFrames(dst []*Frame, from record.Offset, maxFrames, maxBytes int) []*Frame {
	return g.ReadFramesTo(dst, from, g.delivered, maxFrames, maxBytes)
}

func (g *archiveLog) ReadArchive(_ *core.Loop, from record.Offset, _ Format, maxFrames, maxBytes int,
	done func(*core.Loop, []*Frame, error)) {
	if from < g.start || from >= g.Start() || maxFrames < 1 || maxBytes < 1 {
		g.t.Errorf("archive asked for %d frames, %d bytes from %d; the log has [%d, ..), the ring [%d, ..)", maxFrames, maxBytes, from, g.start, g.Start())
	}
	g.pendingReads = append(g.pendingReads, archiveRead{from, g.delivered, maxFrames, maxBytes, done})
}

// completeRead completes one pending read with batches of random sizes.
func (g *archiveLog) completeRead(rng *rand.Rand) {
	i := rng.IntN(len(g.pendingReads))
	r := g.pendingReads[i]
	g.pendingReads = append(g.pendingReads[:i], g.pendingReads[i+1:]...)
	switch {
	case g.fail != nil:
		r.done(g.l, nil, g.fail)
		return
	case r.from < g.start:
		r.done(g.l, nil, &CursorError{Reason: record.CursorTooOld, Requested: r.from, Available: g.start})
		return
	}
	p := NewFrameBuilder(g.slabs, nil, g.local.limits)
	for at, size := r.from, 0; at < r.to && size < r.maxBytes; {
		n := record.Offset(1 + rng.IntN(20))
		n = min(n, r.to-at)
		b := batch(at, int(n))
		if p.FrameCount() >= r.maxFrames && !p.CanExtendFrame(at, len(b), uint32(n), false) {
			break
		}
		p.Add(at, b, uint32(n), 0, "", false, rng.IntN(10000))
		at, size = at+n, size+len(b)
	}
	frames := p.TakeFrames()
	for _, f := range frames {
		checkFrame(g.t, f)
	}
	r.done(g.l, frames, nil)
}

// deliver commits up to an offset and offers whole frames.
func (g *archiveLog) deliver(committed record.Offset) {
	g.Seal()
	g.committed = max(g.committed, committed)
	to := g.RoundDownToFrame(g.committed)
	for g.delivered < to {
		frames := g.ReadFramesTo(nil, g.delivered, to, 3, 1<<30)
		g.delivered = frames[len(frames)-1].End()
		if g.delivered > g.committed {
			g.t.Fatalf("frame up to %d read, %d is committed", g.delivered, g.committed)
		}
		g.topic.OfferAll(g.l, frames)
		ReleaseAll(frames)
	}
	g.MarkOffered(g.delivered)
	g.Trim(0)
}

func (g *archiveLog) add(count int) {
	b := batch(g.Tail(), count)
	g.Append(b, uint32(count), 0, "", false)
}

// Archive reads complete late and out of order. Each subscription still sees every offset from its
// start, except for counted drops, and under CatchUp only retention causes drops.
func TestArchiveInterleavings(t *testing.T) {
	reads, lives, seeds := 0, 0, iterations(8, 20, 80)
	for seed := range seeds {
		rng := rand.New(rand.NewPCG(seed, 3))
		g := newArchiveLog(t, Limits{RingRecords: 5 + rng.IntN(200), MinRecords: 1, RingBytes: 1 << (12 + rng.IntN(6)),
			FrameRecords: 1 + rng.IntN(30), FrameBytes: 100 + rng.IntN(2000)})
		retention := seed%4 == 0
		type reader struct {
			*Subscription
			next record.Offset
			gaps uint64
		}
		var readers, gone []*reader
		read := func(r *reader, max int) {
			for _, f := range r.TakeFrames(nil, max) {
				checkFrame(t, f)
				if f.BaseOffset < r.next {
					t.Fatalf("seed %d: %d again, after %d", seed, f.BaseOffset, r.next)
				}
				r.gaps += uint64(f.BaseOffset - r.next)
				r.next = f.End()
				f.Release()
			}
			if r.NeedsRefill() {
				g.topic.Refill(g.l, r.Subscription)
			}
		}
		for range 1500 {
			switch k := rng.IntN(22); {
			case k < 8:
				g.add(1 + rng.IntN(10)*rng.IntN(4))
			case k < 12:
				g.deliver(g.delivered + record.Offset(rng.Uint64N(uint64(g.Tail()-g.delivered)+1)))
			case k < 13 && len(readers) < 8:
				start := []record.Start{latest, earliest, at(g.start + record.Offset(rng.Uint64N(uint64(g.committed-g.start)+1)))}[rng.IntN(3)]
				r := &reader{Subscription: &Subscription{Policy: []Policy{CatchUp, CatchUp, Block, DropNew, DropOld}[rng.IntN(5)], QueueFrames: 1 + rng.IntN(40), QueueBytes: 1 << (8 + rng.IntN(10))}}
				from, _, err := g.topic.Subscribe(g.l, r.Subscription, start)
				if err != nil {
					t.Fatal(err)
				}
				r.next = from
				readers = append(readers, r)
			case k < 15 && len(g.pendingReads) > 0:
				reads++
				g.completeRead(rng)
			case len(readers) == 0:
			case k < 16:
				g.topic.Start(g.l, readers[rng.IntN(len(readers))].Subscription)
			case k < 19:
				r := readers[rng.IntN(len(readers))]
				read(r, 1<<rng.IntN(14))
				if r.isLive() {
					lives++
				}
			case k < 20:
				if s := readers[rng.IntN(len(readers))]; s.blocksAppends {
					g.l.Disarm(&s.blockTimer)
					s.onBlockTimeout(g.l)
				}
			case k < 21:
				if retention && rng.IntN(20) == 0 {
					g.start += record.Offset(rng.Uint64N(uint64(g.delivered-g.start) + 1))
				}
			case rng.IntN(10) == 0:
				i := rng.IntN(len(readers))
				g.topic.Unsubscribe(g.l, readers[i].Subscription)
				gone = append(gone, readers[i])
				readers = append(readers[:i], readers[i+1:]...)
			}
			g.checkTotals()
		}
		for _, r := range readers {
			g.topic.Start(g.l, r.Subscription)
		}
		g.deliver(g.Tail())
		for _, r := range readers {
			for n := 0; !r.isLive() || r.Stats().QueuedFrames > 0; n++ {
				if len(g.pendingReads) > 0 {
					g.completeRead(rng)
				}
				read(r, 1000)
				if n > 1e6 {
					t.Fatalf("seed %d: stuck: %+v", seed, r.Stats())
				}
			}
			st := r.Stats()
			if st.Next != g.Tail() || r.gaps+uint64(st.Next-r.next) != st.DroppedRecords {
				t.Fatalf("seed %d: read up to %d of %d with gaps of %d, %d counted as dropped (%v)", seed, r.next, st.Next, r.gaps, st.DroppedRecords, r.Policy)
			}
			if r.Policy == CatchUp && !retention && st.DroppedRecords != 0 {
				t.Fatalf("seed %d: %d dropped", seed, st.DroppedRecords)
			}
		}
		for _, r := range gone {
			if st := r.Stats(); r.gaps > st.DroppedRecords {
				t.Fatalf("seed %d: gaps of %d, %d counted as dropped", seed, r.gaps, st.DroppedRecords)
			}
		}
		check(t, "holding", g.topic.BlocksAppends(), false)
		if seed%2 == 0 {
			g.topic.EndAll(g.l, Deleted)
		}
		for len(g.pendingReads) > 0 {
			g.completeRead(rng)
		}
		for _, r := range readers {
			g.topic.Unsubscribe(g.l, r.Subscription)
		}
		g.close()
	}
	if least := 12 * int(seeds); reads < least || lives < least {
		t.Fatalf("%d reads, %d looks at live subscriptions: the test does not reach what it is for", reads, lives)
	}
}

func TestFailedArchive(t *testing.T) {
	g := newArchiveLog(t, Limits{RingRecords: 4, MinRecords: 1})
	for range 20 {
		g.add(2)
		g.deliver(g.Tail())
	}
	rng := rand.New(rand.NewPCG(1, 1))
	s := g.subscribe(&Subscription{Policy: Block}, earliest)
	check(t, "reads", len(g.pendingReads), 1)
	g.topic.Refill(g.l, s)
	check(t, "reads in flight", len(g.pendingReads), 1)
	g.topic.startBlocking(g.l, s)
	g.fail = errors.New("corrupt")
	g.completeRead(rng)
	check(t, "holding", g.topic.BlocksAppends(), false)
	check(t, "timer armed", s.blockTimer.Armed(), false)
	if reason, ended := s.Finished(); reason != Failed || !ended || reason.String() != "failed" {
		t.Fatal(reason, ended)
	}
	check(t, "error", s.Err(), g.fail)
	g.topic.Refill(g.l, s)
	g.add(1)
	g.deliver(g.Tail())
	g.topic.BlockAppends(g.l)
	check(t, "reads", len(g.pendingReads), 0)
	check(t, "depth", s.Stats().QueuedFrames, 0)
	g.checkTotals()
	g.topic.Unsubscribe(g.l, s)
	if reason, _ := s.Finished(); reason != Failed {
		t.Fatal(reason)
	}
	g.checkTotals()
	g.close()
}

// Records that are missing before the first frame of an archive read are counted as dropped.
func TestArchiveGapIsCountedAsDropped(t *testing.T) {
	g := newArchiveLog(t, Limits{RingRecords: 4, MinRecords: 1})
	for range 20 {
		g.add(2)
		g.deliver(g.Tail())
	}
	s := g.subscribe(&Subscription{Policy: CatchUp}, earliest)
	p := NewFrameBuilder(g.slabs, nil, Limits{})
	p.Add(7, batch(7, 3), 3, 0, "", false, 0)
	g.pendingReads[0].done(g.l, p.TakeFrames(), nil)
	check(t, "frames", g.take(s, 99), "7-10")
	check(t, "dropped", s.Stats().DroppedRecords, 7)
	check(t, "counter", g.local.Counters.EventsDropped.Load(), 7)
	check(t, "asked next", g.pendingReads[1].from, 10)
	g.checkTotals()
	g.topic.Unsubscribe(g.l, s)
	g.close()
}

// A slow subscriber that reads from the archive holds a limited amount of memory.
func TestArchiveQueueIsBounded(t *testing.T) {
	g := newArchiveLog(t, Limits{RingRecords: 4, MinRecords: 1, RingBytes: 1 << 12})
	for range 3000 {
		g.add(50)
		g.deliver(g.Tail())
	}
	s := g.subscribe(&Subscription{Policy: CatchUp, QueueFrames: MaxQueueFrames}, earliest)
	rng := rand.New(rand.NewPCG(1, 1))
	for len(g.pendingReads) > 0 {
		g.completeRead(rng)
	}
	if held := g.slabs.InUseBytes() - g.slabs.RingBytes(); held > 2*archiveQueueBytes || held < archiveQueueBytes/2 {
		t.Fatalf("%d bytes are held", held)
	}
	for next := record.Offset(0); next < g.Tail(); {
		for len(g.pendingReads) > 0 {
			g.completeRead(rng)
		}
		frames := s.TakeFrames(nil, 10000)
		if len(frames) == 0 {
			t.Fatalf("stuck at %d: %+v", next, s.Stats())
		}
		for _, f := range frames {
			check(t, "frame", f.BaseOffset, next)
			next = f.End()
			f.Release()
		}
		if s.NeedsRefill() {
			g.topic.Refill(g.l, s)
		}
	}
	check(t, "state", s.Stats().State, Live)
	g.topic.Unsubscribe(g.l, s)
	g.close()
}

func TestRingFrameEnd(t *testing.T) {
	g := newTestLog(t, Limits{FrameRecords: 5})
	check(t, "of an empty ring", g.RoundDownToFrame(7), 0)
	for _, n := range []int{3, 2, 4, 5, 1} { // frames [0, 5) [5, 9) [9, 14) [14, 15)
		g.add(n)
	}
	check(t, "open frame", g.RoundDownToFrame(99), 14)
	g.Seal()
	for upTo, want := range []record.Offset{0, 0, 0, 0, 0, 5, 5, 5, 5, 9, 9, 9, 9, 9, 14, 15, 15} {
		check(t, "end", g.RoundDownToFrame(record.Offset(upTo)), want)
		frames := g.ReadFramesTo(nil, 0, record.Offset(upTo), 99, 1<<20)
		end := record.Offset(0)
		for _, f := range frames {
			end = f.End()
		}
		check(t, "read", end, want)
		ReleaseAll(frames)
	}
	g.flush()
	g.close()
}

func TestPacker(t *testing.T) {
	slabs := NewSlabPool(SlabPoolConfig{})
	p := NewFrameBuilder(slabs, nil, Limits{FrameRecords: 4, FrameBytes: 300})
	for _, b := range [][2]int{{0, 2}, {2, 2}, {4, 1}, {5, 9}, {14, 1}, {20, 1}, {21, 1}} {
		p.Add(record.Offset(b[0]), batch(record.Offset(b[0]), b[1]), uint32(b[1]), int64(b[0]), "", false, 0)
	}
	check(t, "frames", p.FrameCount(), 5)
	frames := p.TakeFrames()
	for i, want := range [][2]record.Offset{{0, 4}, {4, 5}, {5, 14}, {14, 15}, {20, 22}} {
		checkFrame(t, frames[i])
		check(t, "base", frames[i].BaseOffset, want[0])
		check(t, "end", frames[i].End(), want[1])
		check(t, "time", frames[i].AppendMicros, int64(want[0]))
	}
	check(t, "frames after", p.FrameCount(), 0)
	ReleaseAll(frames)
	for i := range record.Offset(200) { // beyond the table of a slab
		p.Add(7*i, batchOf(1, 3000), 1, 0, "", false, 100)
	}
	ReleaseAll(p.TakeFrames())
	check(t, "held", slabs.InUseBytes(), 0)
	check(t, "of nothing", len(p.TakeFrames()), 0)
}
