package tier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"

	"felix/broker/internal/bucket"
	"felix/broker/internal/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/txn"
	"felix/broker/internal/txnindex"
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

// Replace is like Upload, but the new object takes the place of the object with the same offsets. The pages above it
// are stored again under new keys.
func (w Writer) Replace(ctx context.Context, d *Directory, b *Builder) (*Directory, error) {
	uploaded, err := w.Upload(ctx, new(Directory), b)
	if err != nil || len(uploaded.Entries) == 0 {
		return d, err
	}
	entries, err := w.replaceIn(ctx, d.Entries, uploaded.Entries[0])
	if err != nil {
		return nil, err
	}
	return &Directory{entries}, nil
}

// replaceIn returns a copy of entries that leads to object.
func (w Writer) replaceIn(ctx context.Context, entries []Entry, object Entry) ([]Entry, error) {
	entries = slices.Clone(entries)
	rest := EntriesFrom(entries, object.From)
	if len(rest) == 0 || rest[0].Level == LevelObject && (rest[0].From != object.From || rest[0].To != object.To) {
		return nil, fmt.Errorf("replace offsets %d to %d: no object has exactly these offsets", object.From, object.To-1)
	}
	if rest[0].Level == LevelObject {
		rest[0] = object
		return entries, nil
	}
	children, err := StoreLoader(ctx, w.Store)(rest[0])
	if err != nil {
		return nil, err
	}
	children, err = w.replaceIn(ctx, children, object)
	if err != nil {
		return nil, err
	}
	rest[0], err = w.put(ctx, w.newKey(), nil, children)
	return entries, err
}

// extend returns d with another entry at its end, and uploads the pages that are then due.
func (w Writer) extend(ctx context.Context, d *Directory, e Entry) (*Directory, error) {
	entries := slices.Concat(d.Entries, []Entry{e})
	// The first entry never moves into a page, because Prune would undo that.
	for len(entries) > pageEntries {
		kept, last := entries[:len(entries)-pageEntries], entries[len(entries)-pageEntries:]
		if slices.ContainsFunc(last, func(e Entry) bool { return e.Level != last[0].Level }) {
			break
		}
		page, err := w.put(ctx, w.newKey(), nil, last)
		if err != nil {
			return nil, err
		}
		entries = append(kept, page)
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
