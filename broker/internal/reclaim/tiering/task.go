package tiering

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core/pace"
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
	jobRepair      // reads back suspected objects, and replaces one that is corrupt
	jobRewrite     // commits the directory again, after an interrupted commit or corruption
	jobPrune       // removes the trimmed entries from the directory, and unfolds its first page
	jobVerify      // reads back the objects of the local copies that are due for a drop
	jobAudit       // looks for the objects of all local copies in a listing
	jobCount
)

// isReadOnly reports whether the job changes nothing, so that it can run beside another job of its shard.
func (j job) isReadOnly() bool { return j == jobVerify || j == jobAudit }

// A task is one attempt at a job. It belongs to its own goroutine while it runs, and otherwise to that of Run.
type task struct {
	job         job
	writer      shard.TierWriter
	era         era
	releaseSlot func() // may be called more than once

	check   check   // of jobVerify
	suspect suspect // of jobRepair

	// These fields are the result.
	reading                      reading       // of jobVerify and jobRepair
	confirmedAt                  time.Duration // of jobVerify
	missing                      []tier.Entry  // of jobAudit
	err                          error
	isFullObject, hasStartedOver bool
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
	p := newPlan(t.writer, &o.config)
	p.to = min(p.to, limit)
	switch {
	case errors.Is(p.directoryErr, logread.ErrTierDirectory) && t.job == jobRewrite:
		t.hasStartedOver = true
		return p.startOver(ctx, p.directoryErr)
	case p.directoryErr != nil:
		return p.directoryErr
	case t.job == jobUpload && p.from >= p.to:
		return errNothingPending
	case t.job == jobUpload:
		t.isFullObject = p.pendingBytes >= p.objectBytes
		return o.upload(ctx, t, &p, func(ctx context.Context, w tier.Writer) (*tier.Directory, int, error) {
			return p.putPending(ctx, w, o.config.Settings.TierObjectBytes)
		})
	case t.job == jobVerify:
		return o.verify(ctx, t, &p)
	case t.job == jobAudit:
		return o.audit(ctx, t, &p)
	case t.job == jobRepair:
		return o.repair(ctx, t, &p)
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

// A putFunc stores one object, and returns the directory that includes it, and its size.
type putFunc func(context.Context, tier.Writer) (d *tier.Directory, bytes int, err error)

// upload calls put, and commits its directory.
func (o *Offloader) upload(ctx context.Context, t *task, p *plan, put putFunc) error {
	timeline, err := o.config.Bucket.Writable()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, o.config.Settings.Grace/2)
	defer cancel()
	w := tier.Writer{Store: o.config.Store, Timeline: timeline, Shard: p.log.ID, Random: o.config.Random}
	d, bytes, err := put(ctx, w)
	if err != nil {
		return err
	}
	// A full lane has little space left for commits, and each commit group takes whole blocks. The shards therefore
	// commit together.
	if p.log.WAL().DiskFullOffCore() {
		t.releaseSlot()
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
	o.uploadedObjects.Add(1)
	o.uploadedBytes.Add(uint64(bytes))
	return nil
}

// putPending is the putFunc for the oldest pending records. Retention deletes whole objects, so it stops not only at
// maxBytes, but also when the records span a sixteenth of their maximum age.
func (p *plan) putPending(ctx context.Context, w tier.Writer, maxBytes int64) (*tier.Directory, int, error) {
	var b tier.Builder
	defer p.grow(&b, min(p.pendingBytes, maxBytes))()
	maxSpanMicros := int64(math.MaxInt64)
	if maxAge := p.Shard.Retention().MaxAge; maxAge > 0 {
		maxSpanMicros = max(maxAge/16, p.uploadAfter).Microseconds()
	}
	// The records before an error are uploaded, and the next task meets the error again.
	end, err := p.readLocal(&b, span{p.from, p.to}, int(maxBytes), maxSpanMicros)
	if err != nil {
		err = p.addIfLost(&b, end, p.log.ReadError(err))
	}
	bytes := b.Len()
	if bytes == 0 {
		return nil, 0, err
	}
	d, err := w.Upload(ctx, p.directory.Drop(max(p.bounds.Start, p.log.FirstOffset())), &b)
	if err != nil {
		return nil, 0, storeError{err}
	}
	return d, bytes, nil
}

// grow reserves memory in b for records of the given size, and charges it until release is called.
func (p *plan) grow(b *tier.Builder, bytes int64) (release func()) {
	// The margin covers the last read and the index, so that the buffer is rarely copied.
	bytes += min(bytes, 2*readBytes)
	b.Grow(int(bytes))
	return p.charge(bytes)
}

// readLocal adds the records of s from the live log to b, until b has maxBytes or their append times span
// maxSpanMicros. It returns the offset after the last added record, even after an error.
func (p *plan) readLocal(b *tier.Builder, s span, maxBytes int, maxSpanMicros int64) (end record.Offset, _ error) {
	reader := p.log.WAL().BorrowReaderOffCore(p.log.ID, s.from)
	defer reader.Recycle()
	limits := wal.ReadLimits{Bytes: min(readBytes, maxBytes), Records: math.MaxInt32, To: s.to, WholeBatches: true}
	var firstMicros int64
	for end = s.from; b.Len() < maxBytes && end < s.to; {
		view := p.Shard.Transactions()
		release := p.log.Acquire(logread.Bulk)
		batches, err := reader.Read(limits)
		release()
		if err == nil && len(batches) == 0 {
			err = logread.ErrNoRecord
		}
		if err != nil {
			return end, err
		}
		if end == s.from {
			firstMicros = batches[0].Time
		}
		lenBefore := b.Len()
		for i := range batches {
			if batches[i].Time-firstMicros > maxSpanMicros {
				return end, nil
			}
			if err := b.Add(&batches[i], view); err != nil {
				return end, err
			}
			end = b.End()
		}
		pace.Yield(b.Len() - lenBefore)
	}
	return end, nil
}

// addIfLost returns err, which is a result of logread.Log.ReadError for the given offset, unless no replica can repair
// those records. It then records their loss in b, because they would otherwise stop the uploads forever. The lost
// range gets an object of its own, so that it does not distort the estimates for other records.
func (p *plan) addIfLost(b *tier.Builder, from record.Offset, err error) error {
	if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok && b.Len() == 0 && p.isBeyondRepair(from) {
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
