package cachestate

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"felix/wal/record"
)

// A history is a changelog with its store, maintained as package cache does, and a model of the
// expected state.
type history struct {
	t         *testing.T
	log       [][]byte // indexed by offset; changes below start have been trimmed
	start     record.Offset
	committed record.Offset
	store     *Store
	values    *ValueCache
	parts     [Partitions]savedPartition
	observed  map[string]modelValue // built only from OnCommitted
}

type savedPartition struct {
	upTo record.Offset
	data []byte
}

// A modelValue is the model's state of a key. The keys of counters start with "+".
type modelValue struct {
	version record.Offset
	expires int64
	value   string
}

func newHistory(t *testing.T) *history {
	h := &history{t: t, values: NewValueCache(0), observed: map[string]modelValue{}}
	h.open()
	return h
}

func (h *history) open() {
	h.store = New(1, h.values, false)
	h.store.OnCommitted = func(c *Change) { applyToModel(h.observed, c) }
}

func applyToModel(m map[string]modelValue, c *Change) {
	switch c.Op {
	case Put:
		m[string(c.Key)] = modelValue{c.Version, c.ExpiresMillis, string(c.Value)}
	case Delete:
		delete(m, string(c.Key))
	case SetCounter:
		m["+"+string(c.Key)] = modelValue{version: c.Version, value: fmt.Sprint(c.Counter)}
	}
}

func (h *history) end() record.Offset { return record.Offset(len(h.log)) }

func (h *history) append(c Change) {
	h.log = append(h.log, c.Append(nil))
	h.store.Apply(h.end()-1, h.log[len(h.log)-1])
}

func (h *history) commit(upTo record.Offset) {
	h.committed = upTo
	h.store.Commit(upTo)
}

// rewrite rewrites the live values below an offset and trims the log to that offset.
func (h *history) rewrite(below record.Offset) {
	below = min(below, h.committed)
	for offset := h.start; offset < below; offset++ {
		var c Change
		if !c.Parse(offset, h.log[offset]) {
			h.t.Fatalf("the change at %d does not parse", offset)
		}
		if rewrite, live := h.store.RewriteIfLive(&c); live {
			h.append(rewrite)
		}
	}
	h.commit(h.end())
	for _, p := range h.parts {
		below = min(below, p.upTo)
	}
	h.start = max(h.start, below)
}

func (h *history) restart() {
	h.store.Close()
	h.log = h.log[:h.committed]
	h.open()
	from := h.committed
	for i, p := range h.parts {
		if err := h.store.RestorePartition(i, p.data); err != nil {
			h.t.Fatal(err)
		}
		from = min(from, p.upTo)
	}
	if from < h.start {
		h.t.Fatalf("replay from %d, the log starts at %d", from, h.start)
	}
	for offset := from; offset < h.committed; offset++ {
		var c Change
		if c.Parse(offset, h.log[offset]); offset >= h.parts[h.store.PartitionOf(&c)].upTo {
			h.store.Apply(offset, h.log[offset])
		}
		h.store.Commit(offset + 1)
	}
	h.store.Commit(h.committed)
	h.observed = h.state()
}

// readValue returns an entry's value from memory or from the log.
func (h *history) readValue(e Entry) modelValue {
	value, ok := h.store.Value(&e)
	if !ok {
		var c Change
		if e.Offset < h.start || !c.Parse(e.Offset, h.log[e.Offset]) {
			h.t.Fatalf("the value lies at %d, the log starts at %d", e.Offset, h.start)
		}
		value = c.Value
	}
	return modelValue{e.Version, e.ExpiresMillis, string(value)}
}

// state returns the contents of the store, as found by a scan.
func (h *history) state() map[string]modelValue {
	got := map[string]modelValue{}
	for cursor := uint64(0); cursor < 1<<32; {
		cursor = h.store.Scan(cursor, nil, 0, 1, func(key []byte, e Entry) {
			if _, twice := got[string(key)]; twice {
				h.t.Fatalf("the walk finds %q twice", key)
			}
			got[string(key)] = h.readValue(e)
		})
	}
	return got
}

// check compares the store with the result of applying the complete log to a map.
func (h *history) check(log [][]byte) {
	h.t.Helper()
	want := map[string]modelValue{}
	for offset, b := range log {
		var c Change
		c.Parse(record.Offset(offset), b)
		if !c.IsRewritten {
			applyToModel(want, &c)
		}
	}
	got := h.state()
	counts := Counts{}
	for name, k := range want {
		key, counter := strings.CutPrefix(name, "+")
		e := h.store.Lookup(counter, []byte(key), 0)
		if !counter {
			counts.Values++
			if k.expires != 0 {
				counts.ExpiringKeys++
			}
			counts.Bytes += int64(len(name)+len(k.value)) + logOverheadBytes
		} else {
			counts.Counters++
			got[name] = modelValue{version: e.Version, value: fmt.Sprint(e.Counter)}
		}
		if !e.Found || e.PossiblyStale || e.Version != k.version {
			h.t.Fatalf("%q is %+v, want %+v", name, e, k)
		}
	}
	if !maps.Equal(got, want) {
		h.t.Fatalf("got  %v\nwant %v", got, want)
	}
	if h.store.Counts() != counts {
		h.t.Fatalf("counts %+v, want %+v", h.store.Counts(), counts)
	}
}

// TestStoreMatchesModel compares random histories with a map: puts, deletes, sums, rewriting, snapshots of parts at
// different times, restarts and rollbacks.
func TestStoreMatchesModel(t *testing.T) {
	trimmed, copies := record.Offset(0), 0
	for round := range 3000 {
		r := rand.New(rand.NewPCG(uint64(round), 2))
		h := newHistory(t)
		key := func() []byte { return fmt.Appendf(nil, "k%d", r.IntN(12)) }
		for range 80 {
			switch r.IntN(12) {
			case 0, 1, 2:
				h.append(Change{Op: Put, Key: key(), Value: make([]byte, r.IntN(3)*20), ExpiresMillis: int64(r.IntN(2)) * 123456})
			case 3:
				h.append(Change{Op: SetCounter, Key: key(), Counter: r.Int64() - 1<<62})
			case 4, 5:
				h.append(Change{Op: Delete, Key: key()})
			case 6, 7:
				h.commit(h.committed + record.Offset(r.IntN(int(h.end()-h.committed)+1)))
			case 8:
				for i := r.IntN(2); i < Partitions; i += 2 {
					h.parts[i] = savedPartition{h.committed, h.store.AppendPartition(nil, i)}
				}
			case 9:
				before := len(h.log)
				h.rewrite(h.start + record.Offset(r.IntN(20)))
				copies += len(h.log) - before
			case 10:
				h.store.Rollback(h.committed)
				h.log = h.log[:h.committed]
				h.check(h.log)
			case 11:
				h.restart()
				h.check(h.log)
			}
		}
		h.commit(h.end())
		h.check(h.log)
		for name := range h.observed {
			if name[0] == '+' {
				delete(h.observed, name)
			}
		}
		if got := h.state(); !maps.Equal(got, h.observed) {
			t.Fatalf("round %d: who listened knows %v\nthe store has %v", round, h.observed, got)
		}
		trimmed += h.start
	}
	if trimmed < 10000 || copies < 10000 {
		t.Errorf("only %d offsets trimmed and %d values copied", trimmed, copies)
	}
}

// TestManyKeys grows and shrinks a store over many tables and blocks.
func TestManyKeys(t *testing.T) {
	values := NewValueCache(1 << 20)
	s := New(3, values, false)
	const keys = 200_000
	r := rand.New(rand.NewPCG(1, 1))
	key := func(i int) []byte { return fmt.Appendf(nil, "%0*d", 8+i%9, i) }
	offset := record.Offset(0)
	note := func(c Change) {
		s.Apply(offset, c.Append(nil))
		offset++
		s.Commit(offset)
	}
	wrote := make([]record.Offset, keys)
	for i := range keys {
		wrote[i] = offset
		note(Change{Op: Put, Key: key(i), Value: []byte("some value")})
	}
	again := New(3, NewValueCache(0), false)
	for part := range Partitions { // partitions start and end in the middle of tables
		if err := again.RestorePartition(part, s.AppendPartition(nil, part)); err != nil {
			t.Fatal(err)
		}
	}
	if again.Counts() != s.Counts() {
		t.Errorf("snapshots have %+v of %+v", again.Counts(), s.Counts())
	}
	for _, i := range r.Perm(keys) {
		if i%10 != 0 {
			note(Change{Op: Delete, Key: key(i)})
		}
	}
	for i := range keys {
		if e := s.Lookup(false, key(i), 0); e.Found != (i%10 == 0) || e.Found && e.Version != wrote[i] {
			t.Fatalf("key %d: %+v, want the version %d", i, e, wrote[i])
		}
	}
	if got := s.Counts().Values; got != keys/10 {
		t.Errorf("%d keys, want %d", got, keys/10)
	}
	if per := s.KeyMemoryBytes() / (keys / 10); per > 120 {
		t.Errorf("%d bytes a key are left after most were deleted", per)
	}
	if values.pool.allocatedBytes > 2<<20 {
		t.Errorf("values take %d bytes, with a budget of 1 MiB", values.pool.allocatedBytes)
	}
}

// TestExpired checks that Expired returns exactly the expired keys on every call.
func TestExpired(t *testing.T) {
	s := New(1, NewValueCache(0), false)
	offset := record.Offset(0)
	note := func(c Change) {
		s.Apply(offset, c.Append(nil))
		offset++
		s.Commit(offset)
	}
	const second = 1_900_000_000
	for i := range 5000 {
		note(Change{Op: Put, Key: fmt.Append(nil, i), Value: []byte("x"), ExpiresMillis: int64(second+i/100)*1000 + int64(i%100)})
	}
	note(Change{Op: Put, Key: []byte("stays"), Value: []byte("x")})
	now := int64(second+20)*1000 + 50
	gone := 0
	for {
		keys, _, earliest := s.AppendExpiryChanges(nil, 0, now, 100)
		if len(keys) == 0 {
			if earliest != second+20 {
				t.Errorf("the next one expires in second %d, want %d", earliest, second+20)
			}
			break
		}
		for encoded := range record.All(keys) {
			var c Change
			if !c.Parse(0, encoded) || s.Lookup(false, c.Key, now).Found {
				t.Fatalf("%s has not expired", c.Key)
			}
			note(c)
			gone++
		}
	}
	if gone != 2051 || s.Counts().ExpiringKeys != 5000-2051 || s.Counts().Values != 5001-2051 {
		t.Errorf("%d expired, %+v are left", gone, s.Counts())
	}
}

// TestVolatile checks that the evicted values of a volatile store expire.
func TestVolatile(t *testing.T) {
	s := New(1, NewValueCache(1<<20), true)
	evicted := 0
	s.OnEvicted = func() { evicted++ }
	for offset := range record.Offset(3000) {
		s.Apply(offset, (&Change{Op: Put, Key: fmt.Append(nil, offset), Value: make([]byte, 1000)}).Append(nil))
		s.Commit(offset + 1)
		if e := s.Lookup(false, []byte("0"), 1_900_000_000_000); !e.Found {
			t.Fatalf("the value that is read most is given up at %d", offset)
		} else if _, ok := s.Value(&e); !ok {
			t.Fatal("it is there without its value")
		}
	}
	keys, _, _ := s.AppendExpiryChanges(nil, 0, 1_900_000_000_000, 10000)
	if n := len(slices.Collect(record.All(keys))); n < 1900 || n > 2500 || n != evicted {
		t.Errorf("%d of 3000 values were given up, %d of them told, with room for about 1000", n, evicted)
	}
}

// TestLose checks that keys with possibly lost changes are reported as stale until they are written
// again.
func TestLose(t *testing.T) {
	s := New(5, NewValueCache(0), false)
	for i := range 1000 {
		s.Apply(record.Offset(i), (&Change{Op: Put, Key: fmt.Append(nil, i), Value: []byte("old")}).Append(nil))
	}
	s.Commit(1000)
	restored := New(5, NewValueCache(0), false)
	for i := range Partitions {
		if err := restored.RestorePartition(i, s.AppendPartition(nil, i)); err != nil {
			t.Fatal(err)
		}
		if i%2 == 1 {
			restored.MarkPartitionStale(i, 1060)
		}
	}
	restored.Apply(1100, (&Change{Op: Put, Key: []byte("1"), Value: []byte("new")}).Append(nil))
	restored.Apply(1101, (&Change{Op: Delete, Key: []byte("2")}).Append(nil))
	restored.Apply(1102, (&Change{Op: Delete, Key: []byte("never there")}).Append(nil))
	restored.Commit(1103)
	check := func(s *Store) {
		t.Helper()
		stale := 0
		for i := range 2000 {
			key := fmt.Append(nil, i)
			e := s.Lookup(false, key, 0)
			covered := partitionOfHash(s.hash(false, key))%2 == 0
			if want := !covered && i != 1 && i != 2; e.PossiblyStale != want || e.Found != (i < 1000 && i != 2) {
				t.Fatalf("key %d: %+v, want PossiblyStale %v", i, e, want)
			}
			if e.PossiblyStale {
				stale++
			}
		}
		if e := s.Lookup(false, []byte("never there"), 0); e.PossiblyStale || e.Found {
			t.Errorf("a key that was deleted since: %+v", e)
		}
		if stale < 800 || stale > 1200 {
			t.Errorf("%d of 2000 keys are possibly stale, want about half", stale)
		}
	}
	check(restored)
	again := New(5, NewValueCache(0), false)
	for i := range Partitions {
		if err := again.RestorePartition(i, restored.AppendPartition(nil, i)); err != nil {
			t.Fatal(err)
		}
	}
	check(again)
}

// TestWaitOffset checks that a read waits for the newest change of its key and for no other change.
func TestWaitOffset(t *testing.T) {
	s := New(1, NewValueCache(0), false)
	apply := func(offset record.Offset, c Change) { s.Apply(offset, c.Append(nil)) }
	wait := func(key string, want record.Offset) {
		t.Helper()
		if e := s.Lookup(false, []byte(key), 0); e.RequiredCommitOffset != want {
			t.Errorf("%s waits for %d, want %d", key, e.RequiredCommitOffset, want)
		}
	}
	apply(0, Change{Op: Put, Key: []byte("a"), Value: []byte("1")})
	wait("a", 1)
	wait("b", 0)
	s.Commit(1)
	wait("a", 0)
	apply(1, Change{Op: Put, Key: []byte("a"), Value: []byte("1"), HasVersion: true, IsRewritten: true})
	wait("a", 0)
	apply(2, Change{Op: Delete, Key: []byte("a")})
	wait("a", 3) // a delete must not be visible before it is committed
	s.Commit(3)
	wait("a", 0)
}

func TestChange(t *testing.T) {
	for _, c := range []Change{
		{Op: Put, Key: []byte("k"), Value: []byte("v")},
		{Op: Put, Key: []byte{}, Value: []byte{}, ExpiresMillis: 1 << 41},
		{Op: Put, Key: []byte("k"), Value: []byte("v"), ExpiresMillis: 5, Version: 7, HasVersion: true,
			IsRewritten: true, PossiblyStale: true},
		{Op: Delete, Key: []byte("k")},
		{Op: SetCounter, Key: []byte("k"), Counter: -1},
	} {
		b := c.Append(nil)
		var got Change
		if !got.Parse(9, b) {
			t.Errorf("%+v does not parse", c)
		}
		if c.Offset = 9; !c.HasVersion {
			c.Version = 9
		}
		if fmt.Sprint(got) != fmt.Sprint(c) {
			t.Errorf("got %+v, want %+v", got, c)
		}
		if c.Op != Put {
			for n := range b {
				if got.Parse(9, b[:n]) {
					t.Errorf("%d of %d bytes parse", n, len(b))
				}
			}
		}
	}
}

// FuzzRestorePartition checks that a snapshot is restored either completely or not at all.
func FuzzRestorePartition(f *testing.F) {
	s := New(1, NewValueCache(0), false)
	for i := range 300 {
		s.Apply(record.Offset(i), (&Change{Op: Put + Op(i%3), Key: fmt.Append(nil, i), Value: []byte("v")}).Append(nil))
	}
	s.Commit(300)
	for i := range 4 {
		f.Add(s.AppendPartition(nil, i), uint8(i))
	}
	f.Add([]byte("\x010\x031x1\x000000"), byte('\x00'))
	f.Fuzz(func(t *testing.T, b []byte, part uint8) {
		s := New(1, NewValueCache(0), false)
		number := int(part) % Partitions
		if s.RestorePartition(number, b) != nil {
			if s.Counts() != (Counts{}) {
				t.Errorf("%v after a refusal", s)
			}
			return
		}
		again := New(1, NewValueCache(0), false)
		if err := again.RestorePartition(number, s.AppendPartition(nil, number)); err != nil || again.Counts() != s.Counts() {
			t.Errorf("%v became %v: %v", s, again, err)
		}
	})
}

func benchKey(b []byte, i uint64) []byte {
	b = append(b[:0], "user:"...)
	return fmt.Appendf(b, "%011x", i*0x9E3779B97F4A7C15>>20)
}

// BenchmarkKeys measures a put of a new key, a get, and the memory of a key of 16 bytes.
func BenchmarkKeys(b *testing.B) {
	const keys = 1_000_000
	fill := func() *Store {
		s := New(1, NewValueCache(0), false)
		var change, key []byte
		for i := range uint64(keys) {
			key = benchKey(key, i)
			change = (&Change{Op: Put, Key: key, Value: nil}).Append(change[:0])
			s.Apply(record.Offset(i), change)
			s.Commit(record.Offset(i + 1))
		}
		return s
	}
	b.Run("put", func(b *testing.B) {
		for b.Loop() {
			s := fill()
			b.ReportMetric(float64(s.KeyMemoryBytes())/keys, "B/key")
		}
		b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/key")
	})
	s := fill()
	b.Run("get", func(b *testing.B) {
		b.ReportAllocs()
		r := rand.New(rand.NewPCG(1, 1))
		var key []byte
		for b.Loop() {
			key = benchKey(key, r.Uint64N(keys))
			if !s.Lookup(false, key, 1).Found {
				b.Fatalf("%s is not there", key)
			}
		}
	})
	b.Run("walk", func(b *testing.B) {
		for b.Loop() {
			s.Scan(0, []byte("user:0a1"), 1, 1<<30, func([]byte, Entry) {})
		}
		b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/key")
	})
	parts := make([][]byte, Partitions)
	b.Run("snapshot", func(b *testing.B) {
		for b.Loop() {
			for i := range parts {
				parts[i] = s.AppendPartition(parts[i][:0], i)
			}
		}
		b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/key")
	})
	b.Run("restore", func(b *testing.B) {
		for b.Loop() {
			s := New(1, NewValueCache(0), false)
			for i, part := range parts {
				if err := s.RestorePartition(i, part); err != nil {
					b.Fatal(err)
				}
			}
		}
		b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/keys, "ns/key")
	})
}
