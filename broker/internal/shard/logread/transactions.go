package logread

import (
	"cmp"
	"math"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/base/txnindex"
	"felix/wal"
	"felix/wal/record"
)

// This file hides markers, aborted records and open transactions; see "Transactions" in the package documentation.

const (
	// maxHiddenBytes limits the hidden batches that one Load reads in search of a record. It is the size of the
	// largest batch, which any Load may have to read.
	maxHiddenBytes = 16 << 20
	// hiddenBatchCostBytes is added to the size of each such batch, because it may need its own disk read.
	hiddenBatchCostBytes = 1 << 10
	// hiddenStepBytes limits one read of that search, so that it usually needs no reservation in the Budget.
	hiddenStepBytes = unbudgetedReadBytes / 2
)

// transactions returns the current view of the log's transactions, which may be nil.
func (log Log) transactions() *txnindex.View {
	if log.IsChangelog {
		return nil
	}
	return log.Transactions()
}

// StableEnd returns the last stable offset of a durable shard, without accessing the disk.
func (log Log) StableEnd() record.Offset {
	_, end, _ := log.WAL().RangeOffCore(log.ID)
	return log.transactions().StableEnd(max(end, log.FirstOffset()))
}

// HiddenBytes returns the stored size of the hidden batches that the last Load has read and omitted.
func (c *Cursor) HiddenBytes() int { return c.hiddenBytes }

// loadLive sets c.loaded to the next batches of the live log that the reader may see, without decoding them. If it
// finds none within maxHiddenBytes, it only advances the cursor.
func (c *Cursor) loadLive(limits wal.ReadLimits) error {
	c.view = c.log.transactions()
	c.loaded = nil
	if err := c.view.Err(); err != nil {
		return err
	}
	if c.view == nil || c.showsTransactions {
		return c.readVisible(limits)
	}
	limits.To = c.view.StableEnd(cmp.Or(limits.To, math.MaxUint64))
	from := c.Offset()
	if !c.skipKnownHidden(limits.To) {
		return nil
	}
	err := c.readVisible(limits)
	if err == nil && len(c.loaded) == 0 && c.hiddenBatches > 0 && c.seekVisible(limits) {
		err = c.readVisible(limits)
	}
	if _, isCorrupt := err.(*wal.CorruptionError); isCorrupt && c.Offset() > from {
		return nil // the next Load starts at the corruption, so that the hidden offsets do not count as lost
	}
	return err
}

// skipKnownHidden passes the hidden offsets that the view lists, and reports whether the cursor is still below end.
func (c *Cursor) skipKnownHidden(end record.Offset) bool {
	c.Seek(max(c.Offset(), min(c.view.SkipHidden(c.Offset()), end)))
	return c.Offset() < end
}

// seekVisible passes hidden batches, and reports whether it has reached a visible batch. It ignores the size limits,
// which may be one record. It leaves errors to the next Load.
func (c *Cursor) seekVisible(limits wal.ReadLimits) bool {
	limits.Bytes, limits.Records = hiddenStepBytes, math.MaxInt32
	for c.hiddenBytes+c.hiddenBatches*hiddenBatchCostBytes < maxHiddenBytes && c.skipKnownHidden(limits.To) {
		from := c.Offset()
		if c.readVisible(limits) != nil || c.Offset() == from {
			break
		}
		if len(c.loaded) > 0 {
			c.Seek(c.loaded[0].Base) // the reader keeps the batch in its buffer
			return true
		}
	}
	return false
}

// readVisible reads the live log once, and removes the hidden batches from the result. It stops before an open
// transaction. It returns an error only if it has not advanced.
func (c *Cursor) readVisible(limits wal.ReadLimits) error {
	batches, err := c.reader.Read(limits)
	kept := 0
	for i := range batches {
		b := &batches[i]
		visibility, cause := c.classify(b)
		if i == 0 {
			err = cause
		}
		if cause != nil || visibility == txnindex.Unstable {
			c.Seek(b.Base)
			break
		}
		if visibility == txnindex.Hidden {
			c.hiddenBytes += len(b.Records)
			c.hiddenBatches++
			continue
		}
		if kept < i {
			batches[kept] = *b
		}
		kept++
	}
	c.loaded = batches[:kept]
	return err
}

// classify returns the visibility of a batch of the live log for this cursor.
func (c *Cursor) classify(b *wal.Batch) (txnindex.Visibility, error) {
	if !b.IsTransactional {
		return txnindex.Visible, nil
	}
	visibility, err := c.view.Classify(b)
	if err != nil || !c.showsTransactions {
		return visibility, err
	}
	_, err = txn.InfoOf(b)
	return txnindex.Visible, err
}

// IsTransactional reports whether the batch belongs to a transaction, and has not been compacted by key.
func (b *Batch) IsTransactional() bool { return b.stored != nil && b.stored.IsTransactional }

// Transaction describes a batch of a FetchPart for which IsTransactional is true.
func (b *Batch) Transaction() txn.BatchInfo {
	info, _ := txn.InfoOf(b.stored) // Cursor.classify has checked it
	return info
}

// AbortedFrom returns the first offset of the batch's transaction if that was aborted. The batch must be transactional
// and below the last stable offset.
func (b *Batch) AbortedFrom() (first record.Offset, isAborted bool) {
	if b.block != nil {
		return b.block.AbortedFrom(b.Base)
	}
	if b.view.CountHidden(b.Base, b.Base+1) == 0 {
		return 0, false
	}
	producerID := b.Transaction().ID.Producer.ID
	for aborted := range b.view.Aborted(b.Base, b.Base+1) {
		if aborted.ProducerID == producerID {
			return aborted.First, true
		}
	}
	return 0, false
}

// firstVisible returns the offset of the first record at or after from. If there is none, it returns the last stable
// offset and false. After maxHiddenBytes or an error, it returns a hidden offset. The caller must have a turn.
func (log Log) firstVisible(from record.Offset) (offset record.Offset, ok bool) {
	end := log.StableEnd()
	if from >= end {
		return end, false
	}
	c := log.Open(from)
	defer c.Close()
	c.needsOnlyTimes = true
	if c.Load(wal.ReadLimits{Records: 1, To: end}) == nil && len(c.loaded) > 0 {
		return c.loaded[0].Base, true
	}
	return c.Offset(), c.Offset() < end
}
