package fanout

import (
	"bytes"
	"sync"
	"testing"

	"felix/core/poison"
	"felix/wal/record"
)

func TestSlabClassesGrowFourfold(t *testing.T) {
	for class, want := range []int{1 << 10, 4 << 10, 16 << 10, 64 << 10, 256 << 10} {
		check(t, "bytes", sizeClassBufferBytes(class), want)
		check(t, "frames", sizeClassMaxFrames(class), want/256)
	}
	check(t, "largest", minSlabBytes<<(2*(numSizeClasses-1)), 1<<20)
	check(t, "after which a busy ring stays", sizeClassBufferBytes(maxGrowthSizeClass), 256<<10)
	if sizeClassTotalBytes(0) > 2<<10 {
		t.Errorf("a quiet stream's slab takes %d bytes", sizeClassTotalBytes(0))
	}
}

func TestSlabsAreReusedAndCountedOnce(t *testing.T) {
	p := NewSlabPool(SlabPoolConfig{})
	a := p.get(0, 100, nil)
	check(t, "held", p.InUseBytes(), sizeClassTotalBytes(0))
	f := a.beginFrame(5, 1, "", false)
	a.extendFrame(f, batch(5, 2), 2)
	f.seal()
	f.Retain(3)
	check(t, "held with 4 references", p.InUseBytes(), sizeClassTotalBytes(0))
	f.Release()
	f.Release()
	f.Release()
	check(t, "pooled", p.Pooled(), 0)
	f.Release()
	check(t, "held", p.InUseBytes(), 0)
	check(t, "pooled", p.Pooled(), sizeClassTotalBytes(0))
	if b := p.get(0, 100, nil); b != a || b.frameCount != 0 || b.usedBytes != 0 {
		t.Fatal("the pooled slab was not reused empty")
	}
	big := p.get(0, 1200<<10, nil)
	check(t, "size of a slab for one batch", len(big.buf), 1200<<10)
	check(t, "held", p.InUseBytes(), sizeClassTotalBytes(0)+1200<<10+frameStructBytes)
	big.release(1)
	check(t, "pooled", p.Pooled(), 0)
	if big.buf != nil {
		t.Fatal("a slab that is not pooled keeps its memory")
	}
}

func TestSlabsPoolIsBounded(t *testing.T) {
	p := NewSlabPool(SlabPoolConfig{PoolBytes: numSizeClasses * 3 * sizeClassTotalBytes(3)})
	var all []*slab
	for range 8 {
		all = append(all, p.get(3, 0, nil))
	}
	for _, s := range all {
		s.release(1)
	}
	check(t, "pooled", p.Pooled(), 3*sizeClassTotalBytes(3))
	none := NewSlabPool(SlabPoolConfig{PoolBytes: -1})
	none.get(0, 0, nil).release(1)
	check(t, "pooled", none.Pooled(), 0)
}

func TestFrameReleasedTooOftenPanics(t *testing.T) {
	s := NewSlabPool(SlabPoolConfig{PoolBytes: -1}).get(0, 0, nil)
	f := s.beginFrame(0, 0, "", false)
	f.Release()
	for _, misuse := range []func(){f.Release, func() { f.Retain(1) }} {
		func() {
			defer func() {
				if recover() == nil {
					t.Error("no panic")
				}
			}()
			s.refs.Store(0)
			misuse()
		}()
	}
}

func TestReleasedSlabIsPoisoned(t *testing.T) {
	if !poison.Enabled() {
		t.Skip("poisoning is disabled while benchmarks run")
	}
	panics := func(f func()) (panicked bool) {
		defer func() { panicked = recover() != nil }()
		f()
		return false
	}
	p := NewSlabPool(SlabPoolConfig{})
	s := p.get(0, 100, nil)
	f := s.beginFrame(5, 1, "alice", false)
	s.extendFrame(f, batch(5, 2), 2)
	f.seal()
	encoded, publisher := f.Bytes(), f.Publisher()
	f.Release()
	for _, kept := range [][]byte{encoded, publisher} {
		check(t, "poisoned bytes", bytes.Count(kept, []byte{poison.Pattern}), len(kept))
	}
	check(t, "reading a released frame panics", panics(func() { f.Bytes() }), true)
	encoded[0] = 0
	check(t, "reuse after a late write panics", panics(func() { p.get(0, 100, nil) }), true)
}

func TestFramesAreContiguous(t *testing.T) {
	g := newTestLog(t, Limits{})
	g.publish(200, 3) // fills the first slab and more
	frames := g.ReadFrames(nil, 0, 1<<30, 1<<30)
	check(t, "frames", len(frames), 200)
	var all, joined []byte
	writes := 0
	for _, f := range frames {
		checkFrame(t, f)
		all = append(all, f.Bytes()...)
	}
	for left := frames; len(left) > 0; {
		b, n := Coalesce(left)
		for i := 1; i < n; i++ {
			if !AdjacentInMemory(left[i-1], left[i]) {
				t.Fatalf("frame %d of a run is not joinable", i)
			}
		}
		joined = append(joined, b...)
		left = left[n:]
		writes++
	}
	if !bytes.Equal(all, joined) {
		t.Fatal("coalesced bytes differ from the frames")
	}
	check(t, "writes", writes, len(g.Ring.slabs))
	if b, n := Coalesce(nil); b != nil || n != 0 {
		t.Fatal("Coalesce of nothing")
	}
	if b, n := Coalesce([]*Frame{frames[0], frames[2]}); n != 1 || !bytes.Equal(b, frames[0].Bytes()) {
		t.Fatal("frames with one between them were joined")
	}
	ReleaseAll(frames)
	if frames[0] != nil {
		t.Fatal("ReleaseAll left the frames in the slice")
	}
	g.close()
}

func TestCopySuffix(t *testing.T) {
	g := newTestLog(t, Limits{})
	g.publish(1, 10)
	f := g.ReadFrames(nil, 0, 1, 1)[0]
	for from := record.Offset(1); from < 10; from++ {
		c := g.slabs.copyFrameSuffix(f, from)
		checkFrame(t, c)
		check(t, "base", c.BaseOffset, from)
		check(t, "end", c.End(), 10)
		c.Release()
	}
	f.Release()
	g.close()
}

func TestFramesAreReleasedFromAnyGoroutine(t *testing.T) {
	g := newTestLog(t, Limits{RingBytes: 1 << 20})
	var wg sync.WaitGroup
	for range 50 {
		g.publish(20, 30)
		frames := g.ReadFrames(nil, g.Start(), 1<<30, 1<<30)
		wg.Go(func() {
			for _, f := range frames {
				checkFrame(t, f)
			}
			ReleaseAll(frames)
		})
	}
	wg.Wait()
	g.close()
}

// Pooled returns the bytes of the unused slabs in the pool. It is exact only while the pool is
// idle.
func (p *SlabPool) Pooled() int64 {
	var sum int64
	for c := range p.free {
		sum += int64(len(p.free[c])) * sizeClassTotalBytes(c)
	}
	return sum
}

func TestCoreReusesItsSpareSlab(t *testing.T) {
	p := NewSlabPool(SlabPoolConfig{})
	home, other := NewCoreState(nil, p, Limits{}), NewCoreState(nil, p, Limits{})
	first := p.getFor(home, maxGrowthSizeClass, 0, nil)
	first.release(1)
	if p.getFor(other, maxGrowthSizeClass, 0, nil) == first {
		t.Error("another core has taken the spare slab")
	}
	if p.getFor(home, maxGrowthSizeClass, 0, nil) != first {
		t.Error("the core has not reused its spare slab")
	}
}
