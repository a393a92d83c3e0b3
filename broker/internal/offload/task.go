package offload

import (
	"context"
	"errors"
	"fmt"
	"math"

	"felix/broker/internal/bucket"
	"felix/broker/internal/fair"
	"felix/broker/internal/logread"
	"felix/broker/internal/shard"
	"felix/broker/internal/tier"
	"felix/core/pace"
	"felix/netio/flow"
	"felix/wal"
	"felix/wal/record"
)

// readBytes limits one read of the live log, and thereby how long an upload computes without yielding the processor.
const readBytes = pace.StepBytes

// A job is a kind of task.
type job uint8

const (
	jobNone    job = iota
	jobUpload      // uploads and commits one object
	jobVerify      // looks for the objects of local copies, and replaces one that is lost
	jobRewrite     // commits the directory again, after an interrupted commit or corruption
	jobPrune       // removes the trimmed entries from the directory, and unfolds its first page
)

// A task is one attempt at a job. It belongs to its own goroutine while it runs, and otherwise to that of Run.
type task struct {
	job      job
	writer   shard.TierWriter
	timeline bucket.Timeline
	turn     fair.Ticket
	endTurn  func() // may be called more than once

	check check // of jobVerify

	// These fields are the result.
	found        span    // the offsets whose objects were uploaded or read
	verdict      verdict // of jobVerify
	err          error
	isFullObject bool
}

// errNothingPending ends an upload whose records were trimmed, or have not been delivered yet.
var errNothingPending = errors.New("the shard has no records to upload")

// A storeError is a failed upload, which the uploads of other shards are likely to repeat.
type storeError struct{ error }

func (e storeError) Unwrap() error { return e.error }

// perform does the job of t, and blocks on the store and on the lane.
func (o *Offloader) perform(ctx context.Context, t *task) error {
	limit, err := t.writer.LimitOffCore(ctx)
	if err != nil {
		return err
	}
	p := newPlan(t.writer, o.config.Settings)
	p.to = min(p.to, limit)
	switch {
	case errors.Is(p.directoryErr, logread.ErrTierDirectory):
		return p.startOver(ctx, p.directoryErr)
	case p.directoryErr != nil:
		return p.directoryErr
	case t.job == jobUpload:
		t.isFullObject = p.pendingBytes >= p.objectBytes
		return o.upload(ctx, t, &p)
	case t.job == jobVerify:
		return o.verify(ctx, t, &p)
	case t.job == jobPrune:
		return p.prune(ctx, tier.StoreLoader(ctx, o.config.Store))
	}
	return p.commit(ctx, p.directory)
}

func (p *plan) commit(ctx context.Context, d *tier.Directory) error {
	err := p.CommitOffCore(ctx, d.Append(nil), d.Start(), d.End())
	if errors.Is(err, wal.ErrDiskFull) {
		return fmt.Errorf("commit the tiered offsets below %d: %w; free some space or enlarge the disk", d.End(), err)
	}
	return err
}

func (o *Offloader) upload(ctx context.Context, t *task, p *plan) error {
	if p.from >= p.to {
		return errNothingPending
	}
	timeline, err := o.config.Bucket.Writable()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, o.config.Settings.Grace/2)
	defer cancel()
	d, bytes, err := o.putObject(ctx, p, timeline)
	if err != nil {
		return err
	}
	// A full lane has little space left for commits, and each commit group takes whole blocks. The shards therefore
	// commit together.
	if p.log.WAL().DiskFullOffCore() {
		t.endTurn()
		select {
		case <-*o.nextTick.Load():
		case <-ctx.Done():
		}
	}
	if current := o.config.Bucket.Record().Timeline; current != timeline {
		return fmt.Errorf("the timeline has changed from %v to %v during an upload", timeline, current)
	}
	if err := p.commit(ctx, d); err != nil {
		return err
	}
	if t.job == jobUpload {
		t.found = span{p.from, d.End()}
	}
	o.uploadedObjects.Add(1)
	o.uploadedBytes.Add(uint64(bytes))
	return nil
}

// putObject stores the oldest pending records, and returns the directory that includes them, and their size.
func (o *Offloader) putObject(
	ctx context.Context, p *plan, timeline bucket.Timeline,
) (d *tier.Directory, bytes int, err error) {
	// The margin covers the last read and the index, so that the buffer is rarely copied.
	bufferBytes := min(p.pendingBytes, o.config.Settings.TierObjectBytes)
	bufferBytes += min(bufferBytes, 2*readBytes)
	memory := p.Shard.Host().Config().Tenants.Memory
	memory.Add(flow.MemoryCleaner, bufferBytes)
	defer memory.Add(flow.MemoryCleaner, -bufferBytes)

	var b tier.Builder
	b.Grow(int(bufferBytes))
	w := tier.Writer{Store: o.config.Store, Timeline: timeline, Shard: p.log.ID, Random: o.config.Random}
	store, maxBytes := w.Upload, int(o.config.Settings.TierObjectBytes)
	if p.isReplacement {
		store, maxBytes = w.Replace, math.MaxInt
	}
	// The records before an error are uploaded, and the next task meets the error again.
	if err := p.readPending(&b, maxBytes); b.Len() == 0 || err != nil && p.isReplacement {
		return nil, 0, err
	}
	bytes = b.Len()
	d, err = store(ctx, p.directory.Drop(max(p.bounds.Start, p.log.FirstOffset())), &b)
	if err != nil {
		return nil, 0, storeError{err}
	}
	return d, bytes, nil
}

// readPending adds pending records to b until it has maxBytes. Retention deletes whole objects, so it also stops when the
// records span a sixteenth of their maximum age.
func (p *plan) readPending(b *tier.Builder, maxBytes int) error {
	var maxSpanMicros, firstMicros int64 = math.MaxInt64, 0
	if maxAge := p.Shard.Retention().MaxAge; maxAge > 0 && !p.isReplacement {
		maxSpanMicros = max(maxAge/16, p.uploadAfter).Microseconds()
	}
	reader := p.log.WAL().BorrowReaderOffCore(p.log.ID, p.from)
	defer reader.Recycle()
	limits := wal.ReadLimits{Bytes: min(readBytes, maxBytes), Records: math.MaxInt32, To: p.to, WholeBatches: true}
	for b.Len() < maxBytes && reader.Offset() < p.to {
		view := p.Shard.Transactions()
		release := p.log.Acquire(logread.Bulk)
		batches, err := reader.Read(limits)
		release()
		if err == nil && len(batches) == 0 {
			err = logread.ErrNoRecord
		}
		if err != nil {
			return p.addIfLost(b, reader.Offset(), p.log.ReadError(err))
		}
		if b.Len() == 0 {
			firstMicros = batches[0].Time
		}
		lenBefore := b.Len()
		for i := range batches {
			if batches[i].Time-firstMicros > maxSpanMicros {
				return nil
			}
			if err := b.Add(&batches[i], view); err != nil {
				return err
			}
		}
		pace.Yield(b.Len() - lenBefore)
	}
	return nil
}

// addIfLost returns err, which is a result of logread.Log.ReadError for the given offset, unless no replica can repair
// those records. It then records their loss in b, because they would otherwise stop the uploads forever. The lost
// range gets an object of its own, so that it does not distort the estimates for other records.
func (p *plan) addIfLost(b *tier.Builder, from record.Offset, err error) error {
	if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok && b.Len() == 0 {
		return b.AddLost(from, min(corrupt.To, p.to))
	}
	return err
}

// startOver abandons an unusable history if the live log has all of its records. Otherwise it returns cause.
func (p *plan) startOver(ctx context.Context, cause error) error {
	if p.bounds.Start < p.bounds.LiveStart || errors.Is(cause, record.ErrUnknownFormat) {
		return cause
	}
	return p.ForgetUploadsOffCore(ctx)
}

func (p *plan) prune(ctx context.Context, load tier.Loader) error {
	d, err := p.directory.Prune(load, p.bounds.Start)
	if err != nil {
		return err
	}
	return p.commit(ctx, d)
}
