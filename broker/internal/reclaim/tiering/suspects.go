package tiering

import (
	"context"
	"math"
	"slices"
	"time"

	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/objstore/tier"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// This file collects the evidence of corrupt objects. See "Repairs" in the package documentation.

const (
	// maxSuspects limits the suspects of a shard. Beyond it, the last suspect grows, so intact objects are read too.
	maxSuspects = 256
	// readerAuditPause limits the audits that the readers of a shard cause. They repeat a failed read every second.
	readerAuditPause = 10 * time.Minute
)

// A suspect is a range of local copies whose objects may be corrupt.
type suspect struct {
	span
	// Once a check has found corruption, cause describes it, and the local copies from keepFrom on stay.
	cause    *tier.ObjectError
	keepFrom record.Offset
}

// suspect returns the corruption that r has found.
func (r reading) suspect() suspect {
	return suspect{span{r.cause.From, r.cause.To}, r.cause, r.corrupt.From}
}

// suspects is a queue.
type suspects []suspect

// add appends s, unless it is known or empty.
func (q *suspects) add(s suspect) {
	isCovered := func(known suspect) bool {
		return known.contains(s.span) && (s.cause == nil || known.cause != nil && known.keepFrom <= s.keepFrom)
	}
	switch {
	case s.isEmpty() || slices.ContainsFunc(*q, isCovered):
	case len(*q) < maxSuspects:
		*q = append(*q, s)
	default:
		last := &(*q)[len(*q)-1]
		last.span = span{min(last.from, s.from), max(last.to, s.to)}
		if s.cause != nil && (last.cause == nil || s.keepFrom < last.keepFrom) {
			last.cause, last.keepFrom = s.cause, s.keepFrom
		}
	}
}

// restrictTo forgets the offsets outside of s.
func (q *suspects) restrictTo(s span) {
	for i, known := range *q {
		(*q)[i].span = span{max(known.from, s.from), min(known.to, s.to)}
	}
	*q = slices.DeleteFunc(*q, suspect.isEmpty)
}

// keepFrom returns the first offset of the objects and pages that are known to be corrupt.
func (q suspects) keepFrom() record.Offset {
	from := record.Offset(math.MaxUint64)
	for _, s := range q {
		if s.cause != nil {
			from = min(from, s.keepFrom)
		}
	}
	return from
}

// learn takes the result of a repair of the first suspect. Corruption that remains moves to the end of the queue, so
// that it does not hold up other repairs.
func (q *suspects) learn(t *task) {
	rest := t.suspect
	*q = slices.DeleteFunc(*q, func(s suspect) bool { return rest.contains(s.span) })
	if t.err != nil && t.reading.cause != nil {
		q.add(suspect{span: span{t.reading.corrupt.To, rest.to}})
		q.add(t.reading.suspect())
		return
	}
	if t.err == nil {
		rest = suspect{span: span{t.reading.intact.to, rest.to}}
	}
	q.add(rest)
}

// reportFailedRead does not block. If the worker discards the report, the reader's next attempt repeats it.
func (o *Offloader) reportFailedRead(err *tier.ObjectError) {
	o.marker.add(err.Key)
	o.worker.Post(func() { o.suspectFailedRead(err) })
}

// suspectFailedRead runs on the goroutine of Run.
func (o *Offloader) suspectFailedRead(err *tier.ObjectError) {
	key, _ := bucket.ParseKey(err.Key)
	now := o.config.Elapsed()
	for s, state := range o.shards {
		if s.Stream().ID != key.Stream || uint32(s.Index()) != key.Shard {
			continue
		}
		state.suspects.add(suspect{span: span{err.From, err.To}})
		if now >= state.nextReaderAudit { // whatever has destroyed this object may have destroyed others
			state.isAudited = false
			state.nextReaderAudit = now + readerAuditPause
		}
	}
}

type auditRequest struct {
	ReadsContent bool `json:"reads_content,omitzero"`
	// Suspects has at most maxSuspects ranges whose objects the leader downloads.
	Suspects []auditRange `json:"suspects,omitzero"`
}

// An auditRange is the range of offsets [From, To).
type auditRange struct {
	From record.Offset `json:"from"`
	To   record.Offset `json:"to"`
}

var auditCall = route.Method[auditRequest, struct{}]{Name: "tier_audit"}

func init() { shard.Handle(&auditCall, serveAudit) }

// Audit makes the leader of a durable shard look for the objects of its local copies in a listing, and replace those
// that are missing. With readsContent, the leader also downloads them, and replaces those that are corrupt. Audit
// blocks until the leader has accepted the request.
func Audit(ctx context.Context, s *shard.Shard, readsContent bool) error {
	_, err := auditCall.Call(ctx, s.Target(), auditRequest{ReadsContent: readsContent})
	return err
}

// Repair is like Audit, but the leader downloads only the given objects, which must have local copies. Beyond
// maxSuspects, it replaces only those that are missing.
func Repair(ctx context.Context, s *shard.Shard, objects []tier.Entry) error {
	var request auditRequest
	for _, e := range objects[:min(len(objects), maxSuspects)] {
		request.Suspects = append(request.Suspects, auditRange{e.From, e.To})
	}
	_, err := auditCall.Call(ctx, s.Target(), request)
	return err
}

func serveAudit(ctx context.Context, s *shard.Shard, request auditRequest) (none struct{}, _ error) {
	o, _ := s.Host().ServiceState(shard.TieringService).(*Offloader)
	if o == nil || s.Log().History == nil {
		return none, nil // doctor reports a broker without an object store
	}
	var writer shard.TierWriter
	var unavailable error
	err := s.Host().RunOffCore(func(l *core.Loop) {
		unavailable = s.UnavailableErr()
		writer = s.Durable().TierWriter(l)
	})
	if err != nil {
		return none, err
	}
	if unavailable != nil {
		return none, unavailable
	}
	return none, o.worker.Call(ctx, func() { o.acceptAudit(writer, request) })
}

// acceptAudit runs on the goroutine of Run.
func (o *Offloader) acceptAudit(w shard.TierWriter, request auditRequest) {
	state := o.track(w)
	state.isAudited = false
	if request.ReadsContent {
		state.suspects.add(suspect{span: span{0, math.MaxUint64}})
	}
	for _, s := range request.Suspects {
		state.suspects.add(suspect{span: span{s.From, s.To}})
	}
}

// audit sets t.missing.
func (o *Offloader) audit(ctx context.Context, t *task, p *plan) (err error) {
	t.missing, err = p.directory.FindMissing(ctx, o.config.Store, p.bounds.LiveStart)
	return err
}
