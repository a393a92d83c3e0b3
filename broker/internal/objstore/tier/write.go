package tier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/wal"
	"felix/wal/record"
)

const (
	// defaultBlockBytes takes a cloud's store less time to send than its first byte, so smaller blocks would mostly add
	// requests.
	defaultBlockBytes = 1 << 20
	// pageEntries is the number of entries of a page. It is small because every upload rewrites the directory, and every
	// leader of a tiered shard keeps the directory in memory.
	pageEntries = 32
)

// A Builder encodes one object in memory. The zero value is ready for use.
type Builder struct {
	// BlockBytes is the size that a block exceeds only if it has a single batch. Zero means 1 MiB.
	BlockBytes int

	data           []byte
	blocks         []Entry // without keys; the last block is still open, and has no Ref
	blockPosition  int     // of the open block
	previousMicros int64   // of the open block's last batch
	hasBatch       bool    // in the open block
}

// Grow reserves memory for another n bytes, including the index.
func (b *Builder) Grow(n int) {
	// slices.Grow would clear the memory in one step, which Go cannot preempt.
	b.data = append(make([]byte, 0, len(b.data)+n), b.data...)
}

// Len returns the size of the object so far, in bytes.
func (b *Builder) Len() int { return len(b.data) }

// End returns the offset after the last added record, or 0.
func (b *Builder) End() record.Offset {
	if len(b.blocks) == 0 {
		return 0
	}
	return b.blocks[len(b.blocks)-1].To
}

// Add copies a batch of the live log into the object. view must have been taken before the batch was read. Add fails
// without an effect if the batch does not follow the previous batch, or if the view does not know it to be stable.
func (b *Builder) Add(batch *wal.Batch, view *txnindex.View) error {
	if len(b.blocks) > 0 && batch.Base != b.End() {
		return fmt.Errorf("tier the batch at offset %d: the previous batch ends at %d", batch.Base, b.End())
	}
	stored, err := resolve(batch, view)
	if err != nil {
		return fmt.Errorf("tier the batch at offset %d: %w", batch.Base, err)
	}
	b.add(&stored)
	return nil
}

// AddLost records that corruption had destroyed the offsets [from, to) in the live log, so that later records can still
// be uploaded. The caller must be sure that no repair is possible. It fails unless the range follows the previous batch.
func (b *Builder) AddLost(from, to record.Offset) error {
	if from >= to || len(b.blocks) > 0 && from != b.End() {
		return fmt.Errorf("tier the lost offsets [%d, %d): the previous batch ends at %d", from, to, b.End())
	}
	b.openBlock(from)
	b.blocks[len(b.blocks)-1].To = to
	return nil
}

// AddFrom copies the records of a block that lie in [from, to). It fails without an effect unless the block has from,
// and from follows the previous batch.
func (b *Builder) AddFrom(k *Block, from, to record.Offset) error {
	if k.IsLost() || from < k.From || from >= min(to, k.To) || len(b.blocks) > 0 && from != b.End() {
		return fmt.Errorf("copy offset %d from the block of offsets [%d, %d): the previous batch ends at %d",
			from, k.From, k.To, b.End())
	}
	for stored, at, ok := k.seek(from); ok && stored.Base < to; stored, ok = k.next(&at) {
		stored.ClipGap(from, to)
		cutFront(&stored.Batch, from)
		cutBack(&stored.Batch, uint32(min(record.Offset(stored.Count), to-stored.Base)), math.MaxInt, true)
		b.add(&stored)
	}
	return nil
}

// Reset empties b, and keeps its memory.
func (b *Builder) Reset() { *b = Builder{BlockBytes: b.BlockBytes, data: b.data[:0]} }

// resolve checks a batch, and looks up the outcome of its transaction.
func resolve(batch *wal.Batch, view *txnindex.View) (storedBatch, error) {
	stored := storedBatch{Batch: *batch}
	visibility, err := view.Classify(batch)
	switch {
	case err != nil:
		return stored, err
	case !isWellFormed(batch):
		return stored, record.ErrMalformed
	case visibility == txnindex.Unstable:
		return stored, errors.New("it is not below the last stable offset")
	case visibility == txnindex.Visible:
		return stored, nil
	}
	info, err := txn.InfoOf(batch)
	if err != nil {
		return stored, err
	}
	// Hidden records stay hidden even if the view does not list their transaction.
	stored.isAborted, stored.abortedFrom = !batch.IsMarker, batch.Base
	for aborted := range view.Aborted(batch.Base, batch.Base+1) {
		if aborted.ProducerID == info.ID.Producer.ID {
			stored.isAborted, stored.abortedFrom = true, aborted.First
			break
		}
	}
	return stored, nil
}

func (b *Builder) add(batch *storedBatch) {
	const maxHeaderBytes = 64 // the varints of a batch
	previousLen := len(b.data)
	neededBytes := previousLen - b.blockPosition + maxHeaderBytes + len(batch.Extensions) + len(batch.Records)
	if !b.hasBatch || neededBytes > cmp.Or(b.BlockBytes, defaultBlockBytes) {
		b.openBlock(batch.Base)
	}
	b.data = batch.append(b.data, b.previousMicros)
	b.previousMicros = batch.Time
	b.hasBatch = true

	added := Entry{To: batch.End(), FirstAppendMicros: batch.Time, LastAppendMicros: batch.Time}
	added.MaxTimestampMillis = maxTimestampMillis(&batch.Batch)
	added.StoredBytes = int64(len(b.data) - previousLen)
	added.DecodedBytes = int64(batch.DecodedBytes())
	if !batch.IsMarker && !batch.isAborted {
		added.Records = int64(batch.Count)
	}
	b.blocks[len(b.blocks)-1].extend(added)
}

func (b *Builder) openBlock(from record.Offset) {
	if len(b.blocks) > 0 {
		b.closeBlock()
	}
	b.blocks = append(b.blocks, Entry{From: from, MaxTimestampMillis: math.MinInt64})
	b.blockPosition = len(b.data)
	b.previousMicros = 0
	b.hasBatch = false
	b.data = append(b.data, formatVersion)
}

func (b *Builder) closeBlock() { b.blocks[len(b.blocks)-1].Ref = newRef("", b.data, b.blockPosition) }

// maxTimestampMillis returns an upper bound of the timestamps of a batch, which may predate wal.ExtTimestamps.
func maxTimestampMillis(b *wal.Batch) int64 {
	timestamps := b.Timestamps()
	if _, hasAttributes := b.Extension(wal.ExtAttributes); hasAttributes && timestamps == (record.Timestamps{}) {
		if b.IsOpaque {
			return math.MaxInt64
		}
		timestamps = record.TimestampsOf(b.Records)
	}
	return timestamps.MaxMillis(b.Time)
}

// A Writer uploads the objects and pages of one shard.
type Writer struct {
	Store    objstore.Store
	Timeline bucket.Timeline
	Shard    uint64        // see model.ShardID
	Random   func() uint64 // makes keys unique
}

// Upload stores the object of b and any pages that are due, and returns the successor of d, which the caller must
// commit. The object must start at d.End, unless d is empty. Upload blocks on the store, and always empties b. After an
// error, the stored objects are orphans.
func (w Writer) Upload(ctx context.Context, d *Directory, b *Builder) (*Directory, error) {
	if len(b.blocks) == 0 {
		return d, nil
	}
	b.closeBlock()
	data, blocks := b.data, b.blocks
	*b = Builder{BlockBytes: b.BlockBytes} // a failed request may still be reading data
	if len(d.Entries) > 0 && blocks[0].From != d.End() {
		return nil, fmt.Errorf("upload from offset %d: the tiered records end at %d", blocks[0].From, d.End())
	}
	key := w.newKey()
	for i := range blocks {
		blocks[i].key = key
	}
	object, err := w.put(ctx, key, data, blocks)
	if err != nil {
		return nil, err
	}
	return w.extend(ctx, d, object)
}

// Replace is like Upload, but the new object takes the place of its offsets in corrupt, which is an object or a page of
// d. The other offsets of corrupt keep referring to that node, unless they end at or before start. The pages above it
// are stored again under new keys.
func (w Writer) Replace(
	ctx context.Context, d *Directory, b *Builder, corrupt Entry, start record.Offset,
) (*Directory, error) {
	uploaded, err := w.Upload(ctx, new(Directory), b)
	if err != nil || len(uploaded.Entries) == 0 {
		return d, err
	}
	object := uploaded.Entries[0]
	entries := slices.Clone(d.Entries)
	for {
		i := len(entries) - len(EntriesFrom(entries, object.From))
		if i == len(entries) || object.To > entries[i].To || entries[i] != corrupt && entries[i].Level == LevelObject {
			return nil, fmt.Errorf("replace offsets %d to %d: they are not in %s", object.From, object.To-1, corrupt.key)
		}
		if entries[i] == corrupt {
			entries = slices.Replace(entries, i, i+1, overlay(corrupt, object)...)
			return w.paginate(ctx, EntriesFrom(entries, start), 0)
		}
		children, err := StoreLoader(ctx, w.Store).children(entries[i])
		if err != nil {
			return nil, err
		}
		entries = slices.Replace(entries, i, i+1, children...)
	}
}

// overlay returns object between the parts of corrupt that it does not cover.
func overlay(corrupt, object Entry) (entries []Entry) {
	if corrupt.From < object.From {
		entries = append(entries, corrupt.clip(corrupt.From, object.From))
	}
	entries = append(entries, object)
	if object.To < corrupt.To {
		entries = append(entries, corrupt.clip(object.To, corrupt.To))
	}
	return entries
}

// extend returns d with another entry at its end, and uploads the pages that are then due.
func (w Writer) extend(ctx context.Context, d *Directory, e Entry) (*Directory, error) {
	entries := slices.Concat(d.Entries, []Entry{e})
	return w.paginate(ctx, entries, len(entries)-pageEntries)
}

// paginate replaces each run of pageEntries entries of one level with a page, from the index first on. It modifies
// entries.
func (w Writer) paginate(ctx context.Context, entries []Entry, first int) (*Directory, error) {
	// The first entry never moves into a page, because Prune would undo that.
	for i := max(first, 1); i+pageEntries <= len(entries); i++ {
		run := entries[i : i+pageEntries]
		if slices.ContainsFunc(run, func(e Entry) bool { return e.Level != run[0].Level }) {
			continue
		}
		page, err := w.put(ctx, w.newKey(), nil, run)
		if err != nil {
			return nil, err
		}
		// The page becomes the only way to its objects, whose records may have left the disks.
		if _, err := StoreLoader(ctx, w.Store)(page); err != nil {
			return nil, fmt.Errorf("read a new page back: %w", err)
		}
		entries = slices.Replace(entries, i, i+pageEntries, page)
		i = max(i-pageEntries, 0) // the page may complete a run of the next level
	}
	return &Directory{entries}, nil
}

// put uploads an object that consists of data and a list, and returns the entry of that list.
func (w Writer) put(ctx context.Context, key string, data []byte, list []Entry) (Entry, error) {
	object := appendList(data, list)
	e := parentOf(list, newRef(key, object, len(data)))
	if err := w.Store.Put(ctx, key, object); err != nil {
		return Entry{}, fmt.Errorf("upload offsets %d to %d: %w", e.From, e.To-1, err)
	}
	return e, nil
}

func (w Writer) newKey() string {
	stream, index, _ := model.ParseStorageID(w.Shard)
	return w.Timeline.TierKey(stream, index, w.Random())
}
