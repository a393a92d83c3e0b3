package offload

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/bucket"
	"felix/broker/internal/tier"
	"felix/wal/record"
)

const (
	// An object counts as present for these times after its upload and after a read of its index. The second time
	// limits the requests of a shard that drops a few records every second.
	trustAfterUpload = 5 * time.Second
	trustAfterRead   = time.Minute
	// outageAfter is how long a shard waits while no task succeeds, before the store counts as unavailable.
	outageAfter = 3 * time.Second
	// objectsPerCheck lets a large drop begin before all of its objects have been read.
	objectsPerCheck = 16
)

// A span is the range of offsets [from, to).
type span struct{ from, to record.Offset }

// A check describes the work of jobVerify.
type check struct {
	span
	isFull bool // the check ignores span.to and objectsPerCheck
	// mayRepair is set once Run knows of the loss, so that it drops nothing while a repair hangs.
	mayRepair bool
}

// A verdict is the result of a check.
type verdict uint8

const (
	verdictOpen   verdict = iota // later objects have not been read
	verdictIntact                // all objects up to the directory's end exist
	verdictLost                  // an object is missing or corrupt
)

// errCheckDone ends the walk of a check.
var errCheckDone = errors.New("the check has read enough objects")

// A proof shows that the objects of a shard's local copies below end have existed recently.
type proof struct {
	timeline  bucket.Timeline
	end       record.Offset
	expiresAt time.Duration
}

// provenEnd returns the offset below which local copies may be dropped without another check.
func (p proof) provenEnd(liveStart record.Offset, timeline bucket.Timeline, now time.Duration) record.Offset {
	if p.timeline != timeline || now >= p.expiresAt {
		return liveStart
	}
	return max(p.end, liveStart)
}

// learn records what a successful task has found out about the shard's objects.
func (state *shardState) learn(t *task, now time.Duration) {
	switch {
	case t.verdict == verdictLost:
		state.hasLostObject = true
		state.verifiedIn = bucket.Timeline{}
	case t.verdict == verdictIntact && t.check.isFull:
		state.hasLostObject = false
		state.verifiedIn = t.timeline
	}
	next := proof{t.timeline, t.found.to, now + trustAfterRead}
	if t.job == jobUpload {
		next.expiresAt = now + trustAfterUpload
	}
	liveStart := t.writer.Shard.Log().HistoryBounds().LiveStart
	if t.found == (span{}) || t.found.from > state.proof.provenEnd(liveStart, t.timeline, now) {
		return
	}
	if t.found.from > liveStart {
		next.expiresAt = min(next.expiresAt, state.proof.expiresAt)
	}
	state.proof = next
}

// verify reads the index of each object in t.check, up to the first one that is lost.
func (o *Offloader) verify(ctx context.Context, t *task, p *plan) error {
	load := tier.StoreLoader(ctx, o.config.Store)
	from := max(t.check.from, p.bounds.LiveStart)
	var last tier.Entry
	objects := 0
	err := p.directory.Walk(load, from, func(e tier.Entry) error {
		last = e
		if !t.check.isFull && (e.From >= t.check.to || objects == objectsPerCheck) {
			return errCheckDone
		}
		if e.Level != tier.LevelObject {
			return nil
		}
		if _, err := load(e); err != nil {
			return err
		}
		objects++
		t.found = span{from, e.To}
		return nil
	})
	switch {
	case err == nil:
		t.verdict = verdictIntact
	case errors.Is(err, errCheckDone):
	case !tier.IsPermanent(err):
		return err
	case t.check.mayRepair:
		return o.repair(ctx, t, p, last, err)
	default:
		t.verdict = verdictLost
	}
	return nil
}

// repair uploads the records of a lost object or page again, or returns the remedy. It does not replace single objects
// of earlier timelines, because plan.hasOnlyOwnCopies relies on the order of the timelines.
func (o *Offloader) repair(ctx context.Context, t *task, p *plan, lost tier.Entry, cause error) error {
	if errors.Is(cause, record.ErrUnknownFormat) {
		return cause
	}
	if lost.Level != tier.LevelObject || lost.From < p.bounds.LiveStart || !belongsTo(lost, t.timeline) {
		return p.startOver(ctx, fmt.Errorf("%w; the records from offset %d on are still on the disks, and are uploaded "+
			"again after a trim of the shard to that offset", cause, p.bounds.LiveStart))
	}
	p.from, p.to = lost.From, lost.To
	p.pendingBytes = lost.ObjectBytes()
	p.isReplacement = true
	if err := o.upload(ctx, t, p); err != nil {
		return fmt.Errorf("replace the lost object %s: %w", lost.Key(), err)
	}
	o.config.Log.Warn("offload: replaced a missing or corrupt object; find out what has changed the bucket",
		"object", lost.Key())
	return nil
}
