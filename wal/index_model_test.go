package wal

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"felix/wal/record"
)

// A shardModel is a shardIndex in its simplest form: the segment of each offset and of each slot.
type shardModel struct {
	start    record.Offset
	segments []*segment // by offset, up to the shard's end; nil for a hole
	slots    map[uint8]slotLocation
}

func (m *shardModel) end() record.Offset { return record.Offset(len(m.segments)) }

// TestShardIndexAgainstModel applies random operations to shards that share their segments.
func TestShardIndexAgainstModel(t *testing.T) {
	for seed := range uint64(30) {
		rng := rand.New(rand.NewPCG(seed, 0))
		var segments []*segment
		for epoch := range uint64(4) {
			segments = append(segments, &segment{segmentHeader: segmentHeader{epoch: epoch}},
				&segment{segmentHeader: segmentHeader{epoch: epoch << defragmentedNumberShift, defragmented: true}})
		}
		x := newIndex()
		models := map[uint64]*shardModel{}
		for range 200 {
			id := rng.Uint64N(2)
			if models[id] == nil {
				models[id] = &shardModel{slots: map[uint8]slotLocation{}}
			}
			changeShardAtRandom(rng, x.ensureShard(id), models[id], segments)
			if rng.IntN(100) == 0 {
				x.deleteShard(id)
				delete(models, id)
			}
			checkIndexAgainstModel(t, x, models, segments)
			if t.Failed() {
				t.Fatalf("seed %d", seed)
			}
		}
	}
}

// changeShardAtRandom applies the same operation to s and m. Log segments and defragmented segments
// alternate in segments.
func changeShardAtRandom(rng *rand.Rand, s *shardIndex, m *shardModel, segments []*segment) {
	logSegment, defragmented := segments[2*rng.IntN(4)], segments[2*rng.IntN(4)+1]
	isLater := func(seg *segment) bool {
		return seg != nil && !seg.defragmented && seg.epoch<<defragmentedNumberShift >= defragmented.epoch
	}
	count := 1 + rng.Uint32N(12)
	at := batchLocation{pos: rng.Uint32(), size: 1 + rng.Uint32N(50*count)}
	from := record.Offset(rng.IntN(len(m.segments) + 1))
	to := min(from+record.Offset(count), m.end())
	slot := slotLocation{slot: uint8(1 + rng.IntN(2)), offset: record.Offset(rng.IntN(2)), batchLocation: batchLocation{size: 70}}

	switch rng.IntN(10) {
	case 0, 1, 2: // append, sometimes over records that were rolled back
		base := max(m.start, m.end()-min(m.end(), record.Offset(rng.IntN(4)/3*5)))
		s.applyRecords(&Batch{Shard: s.id, Base: base, Count: count}, logSegment, at)
		m.segments = append(m.segments[:base], slices.Repeat([]*segment{logSegment}, int(count))...)
	case 3: // lose offsets
		s.removeRange(from, to)
		clear(m.segments[from:to])
	case 4:
		s.applyRecords(&Batch{Shard: s.id, Base: from, Count: count, backfilled: true}, logSegment, at)
		for offset := max(from, m.start); offset < to; offset++ {
			m.segments[offset] = logSegment
		}
	case 5, 6:
		if from < to {
			s.putDefragmentedExtent(ratedExtent{extent: extent{from: from, count: uint32(to - from),
				bytes: at.size, seg: defragmented}})
		}
		for offset := max(from, m.start); offset < to; offset++ {
			if !isLater(m.segments[offset]) {
				m.segments[offset] = defragmented
			}
		}
	case 7:
		m.start += record.Offset(rng.IntN(8))
		s.setStart(m.start)
		m.segments = append(m.segments, make([]*segment, max(m.start, m.end())-m.end())...)
		clear(m.segments[:m.start])
	case 8:
		slot.seg = logSegment
		s.putSlot(slot)
		m.slots[slot.slot] = slot
	case 9:
		slot.seg = defragmented
		s.putDefragmentedSlot(slot)
		if old, ok := m.slots[slot.slot]; ok && old.offset == slot.offset && !isLater(old.seg) {
			m.slots[slot.slot] = slot
		}
	}
}

func checkIndexAgainstModel(t *testing.T, x *index, models map[uint64]*shardModel, segments []*segment) {
	liveBytes, slotCounts := map[*segment]int64{}, map[*segment]int{}
	for id, m := range models {
		s := x.shards[id]
		got := make([]*segment, s.end)
		var records, bytes int64
		next := s.start
		for _, e := range s.extents {
			if e.from < next || e.count == 0 || e.bytes == 0 || e.to() > s.end {
				t.Fatalf("invalid extents in [%d, %d): %+v", s.start, s.end, s.extents)
			}
			next = e.to()
			copy(got[e.from:], slices.Repeat([]*segment{e.seg}, int(e.count)))
			records += int64(e.count)
			bytes += int64(e.bytes)
			liveBytes[e.seg] += int64(e.bytes)
		}
		if s.start != m.start || !slices.Equal(got, m.segments) {
			t.Fatalf("from %d the segments are %v, want from %d %v", s.start, got, m.start, m.segments)
		}
		if s.storedRecords != records || s.storedBytes != bytes {
			t.Errorf("the shard counts %d records and %d bytes, want %d and %d", s.storedRecords, s.storedBytes, records, bytes)
		}
		for _, h := range s.holes() {
			records += int64(h.To - h.From)
			if slices.ContainsFunc(m.segments[h.From:h.To], func(seg *segment) bool { return seg != nil }) {
				t.Errorf("the hole %+v has records", h)
			}
		}
		if records != int64(m.end()-m.start) {
			t.Errorf("extents and holes cover %d offsets of [%d, %d)", records, m.start, m.end())
		}
		for number, want := range m.slots {
			if got := s.slot(number); got == nil || *got != want {
				t.Errorf("slot %d is at %+v, want %+v", number, got, want)
			}
			liveBytes[want.seg] += int64(want.size)
			slotCounts[want.seg]++
		}
	}
	for i, seg := range segments {
		slots := seg.slotCounts[0] + seg.slotCounts[1]
		if live := seg.liveBytes.Load(); live != liveBytes[seg] || slots != slotCounts[seg] {
			t.Errorf("segment %d has %d live bytes and %d slots, want %d and %d", i, live, slots, liveBytes[seg], slotCounts[seg])
		}
	}
}

func TestMemoryIndexAgainstModel(t *testing.T) {
	const shards, offsets, maxCount = 3, 60, 12
	rng := rand.New(rand.NewPCG(1, 0))
	index := memoryIndex{}
	var want [shards][offsets + maxCount]uint32 // position of the batch that holds an offset, or 0
	for pos := uint32(1); pos < 3000; pos++ {
		ref := batchRef{shard: rng.Uint64N(shards), from: record.Offset(rng.IntN(offsets)), count: 1 + rng.Uint32N(maxCount)}
		positions := want[ref.shard][:]
		if rng.IntN(2) == 0 {
			ref.pos = pos
			index.add(ref)
			copy(positions[ref.from:], slices.Repeat([]uint32{pos}, int(ref.count)))
		} else {
			ref.pos = positions[ref.from]
			index.remove(ref)
			for i := range positions {
				if positions[i] == ref.pos {
					positions[i] = 0
				}
			}
		}

		var got [shards][offsets + maxCount]uint32
		var prev batchRef
		for _, ref := range index.sorted() {
			if ref.count == 0 || ref.shard < prev.shard || ref.shard == prev.shard && ref.from < prev.to() {
				t.Fatalf("%+v follows %+v", ref, prev)
			}
			copy(got[ref.shard][ref.from:], slices.Repeat([]uint32{ref.pos}, int(ref.count)))
			prev = ref
		}
		if got != want {
			t.Fatalf("after operation %d the positions are %v, want %v", pos, got, want)
		}
	}
}

// randomRefs returns n sorted references with gaps between some of them.
func randomRefs(rng *rand.Rand, n int) []batchRef {
	refs := make([]batchRef, n)
	var ref batchRef
	for i := range refs {
		ref.from = ref.to() + record.Offset(rng.IntN(8)/7*10)
		if rng.IntN(200) == 0 {
			ref.shard += 1 + rng.Uint64N(1<<40)
			ref.from = record.Offset(rng.Uint64N(1 << 50))
		}
		ref.count = 1 + rng.Uint32N(300)
		ref.timeMicros = rng.Int64N(1<<51) - 1
		ref.maxTimestampMillis = int64(rng.Uint64())
		ref.batchLocation = batchLocation{rng.Uint32(), rng.Uint32N(1 << 20), rng.Uint32()}
		refs[i] = ref
	}
	return refs
}

func TestIndexFileAgainstModel(t *testing.T) {
	for _, tc := range []struct{ refs, levels int }{{0, 1}, {1, 2}, {2000, 2}, {50_000, 3}} {
		rng := rand.New(rand.NewPCG(uint64(tc.refs), 0))
		refs := randomRefs(rng, tc.refs)
		header := segmentHeader{epoch: 7, salt: 8, size: 1 << 32}
		content := encodeIndexFile(&header, refs)
		path := filepath.Join(t.TempDir(), "segment")
		if err := os.WriteFile(path+indexSuffix, content, 0o600); err != nil {
			t.Fatal(err)
		}
		pool := &filePool{fs: OSFS{}}
		seg := newSegment(header, "segment", pool.adopt(path, nil, false))
		defer seg.closeFiles()
		if got, err := readIndexFile(seg.indexFile, &header); err != nil || !slices.Equal(got, refs) {
			t.Fatalf("read %d of %d references with error %v", len(got), len(refs), err)
		}
		if root, _ := parseIndexPage(&header, 0, content[:blockSize]); len(refs) > 0 && int(root.level)+1 != tc.levels {
			t.Fatalf("%d references take %d levels, want %d", len(refs), root.level+1, tc.levels)
		}

		// The lane cannot rebuild the index, because the segment itself does not exist.
		l := &Lane{idx: newIndex(), rebuildSlot: make(chan struct{}, 1)}
		l.initWorkers()
		l.indexCache.limitBytes = 64 << 10
		for range 500 {
			var near batchRef
			if len(refs) > 0 {
				near = refs[rng.IntN(len(refs))]
			}
			shard := near.shard + uint64(rng.IntN(10)/9)
			from := near.from - min(near.from, record.Offset(rng.IntN(3)))
			to := from + 1 + record.Offset(rng.IntN(1<<rng.IntN(17)))
			var got, want []batchRef
			for _, ref := range refs[searchRefs(refs, shard, 0):] {
				if ref.shard != shard {
					break
				}
				if ref.from < to && ref.to() > from {
					want = append(want, ref.clip(from, to))
				}
			}
			err := l.visitRefs(seg, shard, from, to, func(ref batchRef) bool {
				got = append(got, ref)
				return true
			})
			if err != nil || !slices.Equal(got, want) {
				t.Fatalf("[%d, %d) of shard %d has %d references with error %v, want %d", from, to, shard, len(got), err, len(want))
			}
			if l.indexCache.bytes > l.indexCache.limitBytes {
				t.Fatalf("the cache holds %d bytes", l.indexCache.bytes)
			}
		}
	}
}
