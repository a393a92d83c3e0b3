package tier

import (
	"errors"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
	"unsafe"

	"felix/broker/internal/objstore/storetest"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

// A shardModel is a directory together with the batches and objects that it must contain.
type shardModel struct {
	*testing.T
	rng     *rand.Rand
	store   *storetest.Store
	writer  Writer
	d       *Directory
	start   record.Offset
	batches []wal.Batch // each has one record, so an index is an offset
}

const batchesPerObject = 3

func newShardModel(t *testing.T) *shardModel {
	store := storetest.Memory(t)
	return &shardModel{T: t, rng: rand.New(rand.NewPCG(1, 1)), store: store, writer: newWriter(store), d: &Directory{}}
}

func (m *shardModel) load(e Entry) ([]Entry, error) { return StoreLoader(m.Context(), m.store)(e) }

func (m *shardModel) grow(objects int) {
	for range objects {
		for range batchesPerObject {
			b := plainBatch(record.Offset(len(m.batches)), m.rng.IntN(50))
			millis := m.rng.Int64N(1000) - 500 + int64(b.Base)
			b.Extensions = wal.AppendTimestamps(nil, record.Timestamps{UsesProducerTime: true, MaxProducerMillis: millis})
			m.batches = append(m.batches, b)
		}
		m.d = upload(m, m.writer, m.d, 1, nil, m.batches[len(m.batches)-batchesPerObject:]...)
	}
}

// sweep deletes every object that a walk omits, and checks that the others cover the retained offsets exactly.
func (m *shardModel) sweep() {
	isNeeded := map[string]bool{}
	next := m.start - m.start%batchesPerObject
	must(m, m.d.Walk(m.load, m.start, func(e Entry) error {
		isNeeded[e.Key()] = true
		if e.Level == LevelObject {
			check(m, "start of an object", e.From, next)
			next = e.To
		}
		return nil
	}))
	check(m, "end of the walk", int(next), len(m.batches))
	for _, key := range m.store.Keys("") {
		if !isNeeded[key] {
			must(m, m.store.Delete(m.Context(), key))
		}
	}
}

// scan returns the first matching offset in [from, end), or end.
func (m *shardModel) scan(from, end record.Offset, matches func(*wal.Batch) bool) record.Offset {
	for from < end && !matches(&m.batches[from]) {
		from++
	}
	return from
}

func (m *shardModel) checkSearches() {
	end := m.d.End()
	from := m.start + record.Offset(m.rng.IntN(int(end-m.start)))
	e, err := m.d.FindBlock(m.load, from)
	must(m, err)
	check(m, "block by offset", e.From, from)

	micros := startMicros + m.rng.Int64N(int64(end/3))
	want := m.scan(from, end, func(b *wal.Batch) bool { return b.Time >= micros })
	e, ok, err := m.d.FindTime(m.load, from, micros)
	must(m, err)
	check(m, "a time is found", ok, want < end)
	if ok {
		block, err := ReadBlock(m.Context(), m.store, e)
		must(m, err)
		got, _ := block.FindTime(from, micros)
		check(m, "offset by append time", got, want)
	}

	probe := record.NewTimestampProbe(int64(from)+m.rng.Int64N(1500), from, min(from+600, end))
	want = m.scan(from, probe.End, func(b *wal.Batch) bool { return maxTimestampMillis(b) >= probe.MinMillis })
	remove := m.store.Inject(storetest.Fault{Effect: storetest.Fail})
	_ = m.d.Probe(m.load, &probe) // a failed probe must be able to continue
	remove()
	must(m, m.d.Probe(m.load, &probe))
	check(m, "candidate", [2]record.Offset{probe.From, probe.To}, [2]record.Offset{want, min(want+1, probe.End)})
}

func TestTreeMatchesModelDuringGrowthAndTrims(t *testing.T) {
	m := newShardModel(t)
	m.grow(pageEntries*pageEntries + 50)
	check(t, "level of the highest page", m.d.Entries[1].Level, LevelPage+1)
	for range 20 {
		m.grow(m.rng.IntN(70))
		m.start += record.Offset(m.rng.IntN(int(m.d.End()-m.start) / 2))
		var err error
		if m.rng.IntN(3) > 0 {
			m.d, err = m.d.Prune(m.load, m.start)
			must(t, err)
			check(t, "start", m.d.Start(), m.start-m.start%batchesPerObject)
		}
		m.d, err = ParseDirectory(m.d.Append(nil))
		must(t, err)
		counts := map[Level]int{}
		for _, e := range m.d.Entries {
			counts[e.Level]++
			check(t, "the directory is within its limit", counts[e.Level] < 3*pageEntries, true)
		}
		m.sweep()
		for range 10 {
			m.checkSearches()
		}
	}
}

func TestRetentionNeedsTheStoreOnlyInsideAPage(t *testing.T) {
	m := newShardModel(t)
	m.grow(2*pageEntries + 3) // the entries start at 0, 3, 99, 195 and 198
	check(t, "no limit", m.d.RetentionStart(math.MinInt64, math.MaxInt64), 0)
	check(t, "everything has expired", m.d.RetentionStart(math.MaxInt64, math.MaxInt64), 201)
	check(t, "size at a boundary", m.d.RetentionStart(math.MinInt64, m.d.SizeFrom(195).StoredBytes), 195)
	check(t, "size inside a page", m.d.RetentionStart(math.MinInt64, m.d.SizeFrom(195).StoredBytes+1), 99)
	check(t, "records from the middle of a page", m.d.SizeFrom(147).Records, 54)
	check(t, "time in the middle of a page", m.d.EstimateAppendMicros(147), m.batches[147].Time)
	cutoff := m.batches[152].Time
	check(t, "age inside a page", m.d.RetentionStart(cutoff, math.MaxInt64), 99)

	m.store.Inject(storetest.Fault{Effect: storetest.Fail, Times: 2})
	err := m.d.Walk(m.load, 0, func(Entry) error { return nil })
	check(t, "a walk reports an unreadable page", errors.Is(err, storetest.ErrInjected), true)
	d, err := m.d.Prune(m.load, 99)
	check(t, "an outage leaves the page", err != nil && d.Start() == 99 && d.NeedsPrune(99), true)
	d, err = d.Prune(m.load, 99)
	must(t, err)
	check(t, "age after the page is unfolded", d.RetentionStart(cutoff, math.MaxInt64), 150)
}

func FuzzDirectory(f *testing.F) {
	w := newWriter(storetest.Memory(f))
	d := upload(f, w, &Directory{}, 0, nil, plainBatch(5, 1))
	f.Add(upload(f, w, d, 0, nil, opaqueBatch(6, 3)).Append(nil), uint64(7))
	f.Fuzz(func(t *testing.T, data []byte, offset uint64) {
		d, err := ParseDirectory(data)
		if err != nil {
			return
		}
		again, err := ParseDirectory(d.Append(nil))
		must(t, err)
		check(t, "the directory is unchanged", slices.Equal(again.Entries, d.Entries), true)
		d.SizeFrom(record.Offset(offset))
		_, _ = d.FindBlock(func(e Entry) ([]Entry, error) { return parseChildren(e, data) }, record.Offset(offset))
	})
}

// BenchmarkHundredTerabytes reports the metadata of one shard with 100 TB in objects of 32 MiB. Only its pages exist.
func BenchmarkHundredTerabytes(b *testing.B) {
	const objectBytes, objectRecords, objectMicros = 32 << 20, 32 << 10, 10_000_000
	const objects = 100_000_000_000_000 / objectBytes
	for b.Loop() {
		store := storetest.Wrap(storetest.NewMemory(time.Now))
		w, d := newWriter(store), &Directory{}
		var unpaged, largest []Entry
		for i := range int64(objects) {
			micros := startMicros + i*objectMicros
			unpaged = append(unpaged, Entry{
				From: record.Offset(i * objectRecords), To: record.Offset((i + 1) * objectRecords), Level: LevelObject,
				Size: Size{objectRecords, objectBytes, objectBytes}, Ref: Ref{w.newKey(), objectBytes, 1300, math.MaxUint32},
				FirstAppendMicros: micros, LastAppendMicros: micros + objectMicros, MaxTimestampMillis: micros / 1000,
			})
			if len(unpaged) < pageEntries {
				continue // this saves copying the directory for each object
			}
			if len(d.Entries)+len(unpaged) > len(largest) {
				largest = slices.Concat(d.Entries, unpaged)
			}
			page, err := w.put(b.Context(), w.newKey(), nil, unpaged)
			must(b, err)
			d, err = w.extend(b.Context(), d, page)
			must(b, err)
			unpaged = unpaged[:0]
		}
		readBacks := store.Count(storetest.Get)
		_, err := d.FindBlock(StoreLoader(b.Context(), store), d.End()/2)
		check(b, "the search reaches an object", IsPermanent(err), true)
		b.ReportMetric(float64(store.Count(storetest.Get)-readBacks+1), "requests/cold-read")
		b.ReportMetric(float64(len(largest)), "max-entries")
		b.ReportMetric(float64(len(appendList(nil, largest))), "max-slot-B")
		b.ReportMetric(float64(len(largest)*(int(unsafe.Sizeof(Entry{}))+len(largest[0].key))), "max-memory-B")
		b.ReportMetric(float64(store.Count(storetest.Put)), "pages")
		b.ReportMetric(float64(store.Bytes(storetest.Put))/1e6, "pages-MB")
	}
}

func TestReplacedPageKeepsItsOtherOffsets(t *testing.T) {
	m := newShardModel(t)
	m.grow(pageEntries*pageEntries + 2)
	pages, err := m.load(m.d.Entries[1])
	must(t, err)
	corrupt := pages[3]
	var b Builder
	for offset := corrupt.From + 4; offset < corrupt.From+50; offset++ {
		must(t, b.Add(&m.batches[offset], nil))
	}
	m.d, err = m.writer.Replace(t.Context(), m.d, &b, corrupt, 0)
	must(t, err)
	golden.HexLines(t, "testdata/clipped-directory.hex", m.d.Append(nil), 48)

	var next record.Offset
	must(t, m.d.Walk(m.load, 0, func(e Entry) error {
		if e.Level == LevelObject {
			check(t, "start of an object", e.From, next)
			next = e.To
		}
		return nil
	}))
	check(t, "end of the walk", int(next), len(m.batches))
	for offset := corrupt.From; offset < corrupt.To; offset++ {
		block, err := blockAt(t, m.store, m.d, offset)
		must(t, err)
		check(t, "the block has the offset", block.From <= offset && offset < block.To, true)
	}
	corruption, err := m.d.FindCorrupt(t.Context(), m.store, 0)
	must(t, err)
	check(t, "corrupt nodes", len(corruption), 0)
}

func TestCorruptPageNeverReplacesItsEntries(t *testing.T) {
	m := newShardModel(t)
	m.grow(pageEntries)
	m.store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Corrupt})
	var b Builder
	must(t, b.Add(new(plainBatch(m.d.End(), 1)), nil))
	_, err := m.writer.Upload(t.Context(), m.d, &b)
	check(t, "the upload has failed", errors.Is(err, ErrCorrupt), true)
}
