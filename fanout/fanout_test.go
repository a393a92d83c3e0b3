package fanout

import (
	"encoding/binary"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"felix/core"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// payloadAt returns the payload of the record at offset o in every test: the offset, then o mod 40 bytes.
func payloadAt(o record.Offset) []byte {
	b := binary.BigEndian.AppendUint64(nil, uint64(o))
	return append(b, strings.Repeat("x", int(o%40))...)
}

// batch returns count records from offset base on.
func batch(base record.Offset, count int) []byte {
	var b []byte
	for i := range count {
		b = record.Append(b, payloadAt(base+record.Offset(i)))
	}
	return b
}

// batchOf returns count records of size bytes each.
func batchOf(count, size int) []byte {
	var b []byte
	for range count {
		b = record.Append(b, make([]byte, size))
	}
	return b
}

// checkFrame parses f with package wire and compares its records with payloadAt.
func checkFrame(t testing.TB, f *Frame) {
	t.Helper()
	h, body, rest, ok, err := wire.SplitFrame(f.Bytes(), 1<<30)
	if err != nil || !ok || len(rest) != 0 {
		t.Fatalf("frame [%d, %d): ok %v, %d bytes left, %v", f.BaseOffset, f.End(), ok, len(rest), err)
	}
	var e wire.Events
	if err := e.Parse(h.Flags, body); err != nil {
		t.Fatalf("frame [%d, %d): %v", f.BaseOffset, f.End(), err)
	}
	if h.Flags&^wire.FlagEventAttributes != wire.EventsHeadFlags || e.BaseOffset != f.BaseOffset || e.Count != f.RecordCount || f.RecordCount == 0 {
		t.Fatalf("frame [%d, %d) says base %d, count %d, flags %v", f.BaseOffset, f.End(), e.BaseOffset, e.Count, h.Flags)
	}
	offset := e.BaseOffset
	for payload := range record.All(e.Records) {
		if f.HasAttributes() {
			_, _, payload = record.SplitAttributes(payload)
		}
		if want := payloadAt(offset); string(payload) != string(want) {
			t.Fatalf("record %d is %q, want %q", offset, payload, want)
		}
		offset++
	}
}

// testLoop returns a loop that is never started, so the test's goroutine owns it. Its timers do not
// fire.
func testLoop(t testing.TB) *core.Loop {
	t.Helper()
	g, err := core.NewGroup(core.Config{Cores: 1, Now: func() time.Duration { return 0 }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(g.Close)
	return g.Loop(0)
}

// A testLog is a minimal shard for testing a topic.
type testLog struct {
	Ring
	t       testing.TB
	l       *core.Loop
	slabs   *SlabPool
	local   *CoreState
	topic   Topic
	micros  int64
	resumed int
	frames  []*Frame
}

func newTestLog(t testing.TB, limits Limits) *testLog {
	g := &testLog{t: t, l: testLoop(t), slabs: NewSlabPool(SlabPoolConfig{})}
	g.local = NewCoreState(g.l, g.slabs, limits)
	g.Init(g.local, &g.topic, 0)
	g.topic.Init(g.local, g, g)
	return g
}

func (g *testLog) Bounds() (start, end record.Offset) { return g.Start(), g.Tail() }

func (g *testLog) ReadFrames(dst []*Frame, from record.Offset, maxFrames, maxBytes int) []*Frame {
	if from >= g.SealedEnd() {
		g.Seal()
	}
	return g.Ring.ReadFrames(dst, from, maxFrames, maxBytes)
}

func (g *testLog) OnBackpressureEnded(*core.Loop) { g.resumed++ }

// add appends one batch of count records.
func (g *testLog) add(count int) {
	if b := batch(g.Tail(), count); g.NeedsNewSlab(b, uint32(count), "", false) {
		g.flush()
	}
	g.Append(batch(g.Tail(), count), uint32(count), g.micros, "", false)
}

// flush ends a pass.
func (g *testLog) flush() {
	g.Seal()
	frames := g.Ring.ReadFrames(nil, g.offeredEnd, 1<<30, 1<<30)
	g.topic.OfferAll(g.l, frames)
	ReleaseAll(frames)
	g.MarkOffered(g.SealedEnd())
	if g.Trim(g.micros) {
		g.topic.BlockAppends(g.l)
	}
}

// publish appends frames of one batch of count records each.
func (g *testLog) publish(frames, count int) {
	for range frames {
		g.add(count)
		g.flush()
	}
}

// close frees the ring and checks that no slab is still referenced.
func (g *testLog) close() {
	g.t.Helper()
	g.Free()
	if held, rings := g.slabs.InUseBytes(), g.slabs.RingBytes(); held != 0 || rings != 0 {
		g.t.Fatalf("%d bytes of slabs held at the end, %d of them in rings", held, rings)
	}
}

// subscribe registers and starts s.
func (g *testLog) subscribe(s *Subscription, start record.Start) *Subscription {
	g.t.Helper()
	if _, _, err := g.topic.Subscribe(g.l, s, start); err != nil {
		g.t.Fatal(err)
	}
	g.topic.Start(g.l, s)
	return s
}

var (
	earliest = record.Start{Kind: record.StartEarliest}
	latest   = record.Start{Kind: record.StartLatest}
)

func at(o record.Offset) record.Start {
	return record.Start{Kind: record.StartOffset, Offset: o}
}

// take takes up to n frames, checks and releases them, and returns their offset ranges. It refills
// the subscription when necessary.
func (g *testLog) take(s *Subscription, n int) string {
	g.t.Helper()
	var got []string
	for range n {
		frames := s.TakeFrames(nil, 1)
		if len(frames) == 0 {
			break
		}
		checkFrame(g.t, frames[0])
		got = append(got, fmt.Sprintf("%d-%d", frames[0].BaseOffset, frames[0].End()))
		ReleaseAll(frames)
		if s.NeedsRefill() {
			g.topic.Refill(g.l, s)
		}
	}
	return strings.Join(got, " ")
}

func (g *testLog) checkTotals() {
	g.t.Helper()
	b := g.topic.Totals()
	if b.Offered != b.TakenByWriters+b.Dropped+b.DiscardedAtUnsubscribe+b.Queued {
		g.t.Fatalf("books do not balance: %+v", b)
	}
	for _, s := range g.topic.Subscriptions() {
		st := s.Stats()
		if queued := s.pushedRecords - s.unsentRecords - st.TakenRecords; uint64(st.Next-st.StartOffset) != st.TakenRecords+st.DroppedRecords+queued+s.removedOffsets {
			g.t.Fatalf("books of %d do not balance: %+v, queued %d", s.ID, st, queued)
		}
	}
}

func check[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

// iterations returns the number of iterations for a randomized test: short with the -short flag,
// long with FELIX_TEST_LONG=1, and normal otherwise.
func iterations(short, normal, long uint64) uint64 {
	switch {
	case testing.Short():
		return short
	case os.Getenv("FELIX_TEST_LONG") == "1":
		return long
	}
	return normal
}
