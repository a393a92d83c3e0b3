package tier

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/storetest"
	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

const startMicros = 1_800_000_000_000_000

func check[T comparable](t testing.TB, what string, got, want T) {
	if got != want {
		t.Helper()
		t.Fatalf("%s: got %v, want %v", what, got, want)
	}
}

func must(t testing.TB, err error) {
	if err != nil {
		t.Helper()
		t.Fatal(err)
	}
}

func newWriter(store objstore.Store) Writer {
	return Writer{store, bucket.Timeline{Number: 1, Random: 2}, model.ShardID(3, 4), rand.NewPCG(5, 6).Uint64}
}

// plainBatch returns a batch whose records have the given sizes.
func plainBatch(base record.Offset, sizes ...int) wal.Batch {
	b := wal.Batch{Kind: wal.KindRecords, Base: base, Time: startMicros + int64(base/4), Extensions: []byte{}}
	for _, size := range sizes {
		b.Records = binary.BigEndian.AppendUint32(b.Records, uint32(size))
		b.Records = append(b.Records, bytes.Repeat([]byte{byte(b.End())}, size)...)
		b.Count++
	}
	return b
}

func opaqueBatch(base record.Offset, count int) wal.Batch {
	b := plainBatch(base, make([]int, count)...)
	b.SetOpaqueBody([]byte("a compressed body"), wal.EncodingKafkaBatch, 4)
	b.Skip = 1
	return b
}

func inTransaction(b wal.Batch, producer uint64, decision txn.Decision) wal.Batch {
	info := txn.BatchInfo{ID: txn.ID{Producer: txn.Producer{ID: producer}, Number: 1}, Decision: decision}
	info.Mark(&b)
	return b
}

// mixedLog returns the offsets [10, 24) with every kind of batch. Producer 1 aborts, and producer 2 commits.
func mixedLog() []wal.Batch {
	idempotent := plainBatch(20, 600, 0, 3)
	idempotent.Producer, idempotent.Sequence = math.MaxUint64, 7
	idempotent.Extensions = wal.AppendExtension(nil, 200, "unknown")
	return []wal.Batch{
		plainBatch(10, 1, 2),
		inTransaction(plainBatch(12, 3), 1, txn.Undecided),
		inTransaction(plainBatch(13, 4, 5), 2, txn.Undecided),
		inTransaction(opaqueBatch(15, 4), 1, txn.Undecided),
		inTransaction(plainBatch(19, 0), 2, txn.Commit),
		idempotent,
		inTransaction(plainBatch(23, 0), 1, txn.Abort),
	}
}

func viewOf(log []wal.Batch) *txnindex.View {
	index := txnindex.New("s")
	for _, b := range log {
		index.Apply(&b)
	}
	return index.View()
}

// upload appends an object with the given batches to d.
func upload(t testing.TB, w Writer, d *Directory, blockBytes int, view *txnindex.View, batches ...wal.Batch) *Directory {
	builder := Builder{BlockBytes: blockBytes}
	for _, b := range batches {
		must(t, builder.Add(&b, view))
	}
	d, err := w.Upload(t.Context(), d, &builder)
	must(t, err)
	return d
}

func blockAt(t testing.TB, store objstore.Store, d *Directory, offset record.Offset) (*Block, error) {
	e, err := d.FindBlock(StoreLoader(t.Context(), store), offset)
	if err != nil {
		return nil, err
	}
	return ReadBlock(t.Context(), store, e)
}

func objectOf(t testing.TB, store objstore.Store, e Entry) []byte {
	data, err := store.Get(t.Context(), e.Key(), 0, maxNodeBytes)
	must(t, err)
	check(t, "size of the object", int64(len(data)), e.ObjectBytes())
	return data
}

func TestBatchesAndOutcomesSurviveEverySplit(t *testing.T) {
	w, log := newWriter(storetest.Dir(t)), mixedLog()
	for split := range log {
		blockBytes := []int{0, 1, 150}[split%3]
		d := upload(t, w, &Directory{}, blockBytes, viewOf(log), log[:split]...)
		d = upload(t, w, d, blockBytes, viewOf(log), log[split:]...)
		check(t, "visible records", d.SizeFrom(0).Records, 7)
		for _, want := range log {
			block, err := blockAt(t, w.Store, d, want.End()-1)
			must(t, err)
			got := block.Read(nil, want.Base, wal.ReadLimits{})[0]
			if !reflect.DeepEqual(got, want) {
				t.Fatalf("got %+v, want %+v", got, want)
			}
			first, isAborted := block.AbortedFrom(want.End() - 1)
			check(t, "aborted", isAborted && first == 12, slices.Contains([]record.Offset{12, 15, 23}, want.Base))
			check(t, "hidden", block.IsHidden(&got), isAborted || want.IsMarker)
		}
	}
}

func TestBlocksConsiderEveryFieldOfABatch(t *testing.T) {
	if count := reflect.TypeFor[wal.Batch]().NumField(); count != 17 {
		t.Errorf("wal.Batch has %d fields; store a new field in blocks if readers need it, and update this test", count)
	}
}

func TestBlocksStoreGaps(t *testing.T) {
	const end = 1 << 45
	gap := wal.Batch{Kind: wal.KindRecords, Base: 1}
	txn.MarkGap(&gap, end)
	index := txnindex.New("s")
	index.Apply(&gap)
	w := newWriter(storetest.Memory(t))
	d := upload(t, w, &Directory{}, 0, index.View(), plainBatch(0, 6), gap, plainBatch(end, 600, 1))
	check(t, "records", d.SizeFrom(0).Records, 3)
	block, err := blockAt(t, w.Store, d, 50)
	if err != nil {
		t.Fatal(err)
	}
	for to, want := range map[record.Offset][]record.Offset{51: {51}, 60: {60}, end + 2: {end, end + 2}} {
		var ends []record.Offset
		batches := block.Read(nil, 50, wal.ReadLimits{To: to})
		for _, b := range batches {
			ends = append(ends, b.End())
		}
		if !slices.Equal(ends, want) || batches[0].Base != 50 || !block.IsHidden(&batches[0]) {
			t.Errorf("a read up to %d has returned %+v", to, batches)
		}
	}
}

func TestReadAppliesLimits(t *testing.T) {
	w := newWriter(storetest.Memory(t))
	d := upload(t, w, &Directory{}, 0, nil, plainBatch(0, 6, 6, 6), opaqueBatch(3, 4), plainBatch(7, 6, 996), plainBatch(9, 1))
	block, err := blockAt(t, w.Store, d, 0)
	must(t, err)
	for _, test := range []struct {
		from   record.Offset
		limits wal.ReadLimits
		want   string // base, count, skip and bytes of each batch
	}{
		{1, wal.ReadLimits{}, "[[1 2 0 20] [3 4 1 17] [7 2 0 1010] [9 1 0 5]]"},
		{1, wal.ReadLimits{Bytes: 1}, "[[1 1 0 10]]"},
		{0, wal.ReadLimits{Bytes: 46}, "[[0 3 0 30]]"},
		{0, wal.ReadLimits{Records: 3}, "[[0 3 0 30]]"},
		{2, wal.ReadLimits{Records: 2, WholeOpaque: true}, "[[2 1 0 10] [3 1 1 17]]"},
		{4, wal.ReadLimits{Records: 1, WholeOpaque: true}, "[[4 3 2 17]]"},
		{4, wal.ReadLimits{Bytes: 1, To: 6}, "[[4 2 2 17]]"},
		{3, wal.ReadLimits{Bytes: 100}, "[[3 4 1 17] [7 1 0 10]]"},
		{3, wal.ReadLimits{Bytes: 100, WholeBatches: true}, "[[3 4 1 17]]"},
		{7, wal.ReadLimits{To: 8, Records: math.MaxInt}, "[[7 1 0 10]]"},
		{9, wal.ReadLimits{}, "[[9 1 0 5]]"},
		{8, wal.ReadLimits{To: 8}, "[]"},
		{10, wal.ReadLimits{}, "[]"},
	} {
		var got [][]any
		for _, b := range block.Read(nil, test.from, test.limits) {
			got = append(got, []any{b.Base, b.Count, b.Skip, len(b.Records)})
			check(t, "the first record is that of the base", b.IsOpaque || b.Records[4] == byte(b.Base), true)
		}
		check(t, fmt.Sprintf("from %d with %+v", test.from, test.limits), fmt.Sprint(got), test.want)
	}
}

func TestGapsAndOpenTransactionsAreRejected(t *testing.T) {
	log := mixedLog()
	truncated := plainBatch(12, 5)
	truncated.Count++
	var b Builder
	must(t, b.Add(&log[0], nil))
	for name, err := range map[string]error{
		"gap":                 b.Add(&log[2], viewOf(log)),
		"overlap":             b.Add(&log[0], viewOf(log)),
		"open transaction":    b.Add(&log[1], viewOf(log[:5])),
		"unknown transaction": b.Add(&log[1], nil),
		"former leader":       b.Add(&log[1], txnindex.Unloaded),
		"truncated records":   b.Add(&truncated, nil),
	} {
		check(t, name+" is rejected", err != nil, true)
	}
	check(t, "end", b.End(), 12)

	w := newWriter(storetest.Memory(t))
	_, err := w.Upload(t.Context(), upload(t, w, &Directory{}, 0, nil, plainBatch(8, 1)), &b)
	check(t, "a gap between objects is rejected", err != nil, true)
}

func TestLostOffsetsHaveTheirOwnBlocks(t *testing.T) {
	var b Builder
	must(t, errors.Join(b.AddLost(0, 2), b.Add(new(plainBatch(2, 1)), nil), b.AddLost(3, 5)))
	check(t, "a gap is rejected", b.AddLost(6, 7) != nil, true)
	w := newWriter(storetest.Memory(t))
	d, err := w.Upload(t.Context(), &Directory{}, &b)
	must(t, err)
	check(t, "append time", d.EstimateAppendMicros(0), startMicros)
	for offset := range record.Offset(5) {
		block, err := blockAt(t, w.Store, d, offset)
		must(t, err)
		check(t, "lost", block.IsLost(), offset != 2)
	}
}

func TestEveryCorruptByteIsDetected(t *testing.T) {
	store, log := storetest.Memory(t), mixedLog()
	d := upload(t, newWriter(store), &Directory{}, 0, viewOf(log), log[:5]...)
	key, object := d.Entries[0].Key(), objectOf(t, store, d.Entries[0])
	checkRead := func(want error, isPermanent bool) {
		t.Helper()
		_, err := blockAt(t, store, d, 10)
		if !errors.Is(err, want) || IsPermanent(err) != isPermanent || !strings.Contains(err.Error(), key) {
			t.Fatalf("got %v, want %v with the key", err, want)
		}
	}
	for i := range object {
		flipped := slices.Clone(object)
		flipped[i] ^= 1 << (i % 8)
		for _, corrupt := range [][]byte{flipped, object[:i]} {
			must(t, store.Put(t.Context(), key, corrupt))
			checkRead(ErrCorrupt, true)
		}
	}
	must(t, store.Delete(t.Context(), key))
	checkRead(objstore.ErrNotFound, true)
	store.Inject(storetest.Fault{Effect: storetest.Fail})
	checkRead(storetest.ErrInjected, false)
}

func TestFormats(t *testing.T) {
	w, log := newWriter(storetest.Memory(t)), mixedLog()
	d := upload(t, w, &Directory{}, 150, viewOf(log), log...)
	for range pageEntries {
		d = upload(t, w, d, 0, nil, plainBatch(d.End(), 1))
	}
	golden.HexLines(t, "testdata/object.hex", objectOf(t, w.Store, d.Entries[0]), 48)
	golden.HexLines(t, "testdata/page.hex", objectOf(t, w.Store, d.Entries[1]), 48)
	parsed, err := ParseDirectory(golden.HexLines(t, "testdata/directory.hex", d.Append(nil), 48))
	must(t, err)
	check(t, "the directory is unchanged", slices.Equal(parsed.Entries, d.Entries), true)

	_, err = ParseDirectory([]byte{formatVersion + 1})
	check(t, "a later directory is unknown", errors.Is(err, record.ErrUnknownFormat), true)
	_, err = parseBlock(Entry{}, []byte{formatVersion + 1})
	check(t, "a later block is unknown", errors.Is(err, record.ErrUnknownFormat), true)
	_, err = ParseDirectory(nil)
	check(t, "an empty slot is corrupt", errors.Is(err, ErrCorrupt), true)
}

func FuzzBlock(f *testing.F) {
	var builder Builder
	for _, b := range mixedLog() {
		must(f, builder.Add(&b, viewOf(mixedLog())))
	}
	f.Add(builder.data, uint8(14), 20, 3)
	f.Fuzz(func(t *testing.T, data []byte, offsets uint8, maxBytes, maxRecords int) {
		block, err := parseBlock(Entry{From: 10, To: 10 + record.Offset(offsets)}, data)
		if err != nil || block.IsLost() {
			return
		}
		for next := block.From; next < block.To; {
			batches := block.Read(nil, next, wal.ReadLimits{Bytes: maxBytes, Records: maxRecords})
			check(t, "the read advances", len(batches) > 0, true)
			for _, b := range batches {
				check(t, "base", b.Base, next)
				check(t, "well-formed", isWellFormed(&b), true)
				block.IsHidden(&b)
				next = b.End()
			}
		}
	})
}
