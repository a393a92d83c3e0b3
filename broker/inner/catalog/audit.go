package catalog

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/inner/shard"
	"felix/fanout"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file is the audit trail. The event of a change is part of its entry, so it is durable with the change, and is
// copied to an internal stream afterwards: a full or failed lane holds no change up. Other events wait in memory.
//
//	entry.Audit, Note, AuditRateLimited -> trail.pending -> FlushAudit -> the stream -> ReadAudit
//
// Invariant: revisions never fall along the trail. So the last event of the stream tells a start which events of the
// journal are there already.

const (
	auditMaxAge, auditMaxBytes = 30 * 24 * time.Hour, 16 << 30
	// maxPendingEvents bounds the events that the stream has not taken. Beyond it a change pushes the oldest one out; other
	// events are left out from half of it on. Both are counted.
	maxPendingEvents = 32_768
	// maxPendingBytes limits the text of those events in the same way.
	maxPendingBytes = 16 << 20
	// auditBatchBytes is about what one append takes.
	auditBatchBytes = 128 << 10
	// AuditRateLimited keeps maxEventsPerMinute events of a kind in a minute, of maxRateLimitKeys kinds.
	maxEventsPerMinute, maxRateLimitKeys = 10, 1024
	maxEventTextRunes                    = 512 // of text that a client may have chosen
)

var auditStreamConfig = shard.StreamConfig{
	Name: "audit", Retention: shard.Retention{MaxAge: auditMaxAge, MaxSizeBytes: auditMaxBytes},
}

// A Actor is who has asked for something.
type Actor struct {
	Time            time.Time `json:"time"`
	Principal       string    `json:"principal,omitempty"` // empty: not known
	PrincipalTenant string    `json:"principal_tenant,omitempty"`
	RemoteAddr      string    `json:"from,omitempty"` // address
}

// An AuditEvent is one record of the audit trail. It holds no secret and no payload.
type AuditEvent struct {
	Actor
	Tenant   string          `json:"tenant_id,omitempty"` // whose administrators see it; empty: only the cluster's
	Action   string          `json:"action"`
	Object   string          `json:"object,omitempty"`
	Before   json.RawMessage `json:"before,omitempty"`
	After    json.RawMessage `json:"after,omitempty"`
	Reason   string          `json:"reason,omitempty"` // of a refusal
	Count    int             `json:"count,omitempty"`  // it stands for so many that were left out
	Revision uint64          `json:"revision"`         // of its entry, or of the last entry with an event

	journaled bool
	seq       uint64 // in the trail of this process
}

// textBytes returns the size of the fields whose length varies.
func (v *AuditEvent) textBytes() int {
	return len(v.Principal) + len(v.Object) + len(v.Before) + len(v.After) + len(v.Reason)
}

type actorKey struct{}

// WithActor returns a context whose changes are audited.
func WithActor(ctx context.Context, actor Actor) context.Context {
	return context.WithValue(ctx, actorKey{}, actor)
}

func withoutActor(ctx context.Context) context.Context {
	return context.WithValue(ctx, actorKey{}, nil)
}

func (c *Catalog) auditEnabled() bool { return c.cfg.AuditEnabled != nil && c.cfg.AuditEnabled() }

// newAuditEvent returns the event of an entry that is about to be applied.
func (st *State) newAuditEvent(e *entry, actor Actor) *AuditEvent {
	v := &AuditEvent{Actor: actor, Tenant: e.Tenant, Action: e.Op, Revision: e.Revision}
	var before, after any
	cfg := e.Config
	switch e.Op {
	case opAccess:
		v.Action, v.Object, before, after = st.tenantAccess(e.Tenant).Describe(e.AccessChange)
	case opLayout:
		v.Action, v.Object = "change_cluster", e.LayoutStep.Reason
	case opCreateStream:
		after = auditSettings(cfg, cfg.Settings())
	case opPatchStream:
		s := st.streams[e.StreamID]
		cfg, before, after = &s.Config, auditSettings(&s.Config, s.Settings()), auditSettings(&s.Config, *e.Settings)
	case opDeleteStream:
		s := st.streams[e.StreamID]
		cfg, before = &s.Config, auditSettings(&s.Config, s.Settings())
	default:
		v.Object = strings.TrimSuffix(joinPath(e.Tenant, e.Namespace), "/")
	}
	if cfg != nil {
		v.Tenant, v.Object, v.Action = cfg.Tenant, streamPath(cfg), strings.Replace(e.Op, "stream", cfg.Kind.Noun(), 1)
	}
	v.Before, v.After = encode(before), encode(after)
	return v
}

// auditSettings returns what is set of a stream, in the words of the REST API.
func auditSettings(cfg *shard.StreamConfig, s shard.Settings) map[string]any {
	all := map[string]any{
		"shards": cfg.Shards, "durable": cfg.Durable, "on_slow": s.OnSlow.String(), "display_name": s.DisplayName,
		"max_age_seconds": int64(s.Retention.MaxAge.Seconds()), "max_size_bytes": s.Retention.MaxSizeBytes,
		"settled": s.Retention.SettledGroups, "consistency": s.Consistency, "delivery": s.Delivery,
		"max_behind_seconds": int64(s.MaxLag.Seconds()),
	}
	if cfg.Durable {
		all["fsync_mode"] = s.FsyncMode.String()
	}
	maps.DeleteFunc(all, func(_ string, v any) bool { return v == "" || v == int64(0) })
	return all
}

// A auditBuffer is the events on their way to the stream. Its methods may be called from any goroutine.
type auditBuffer struct {
	mu           sync.Mutex
	pending      []*AuditEvent
	pendingBytes int // upper bound on the text of waiting; add makes it exact when it reaches a limit
	lastSeq      uint64
	dropped      uint64
	revision     uint64
	rateWindows  map[rateLimitKey]*rateWindow

	flushLock       chan struct{}          // capacity 1; a lock for what follows
	appendDone      <-chan shard.Outcome   // nil while no append is under way
	inBatch         func(*AuditEvent) bool // says whether an event is in that append
	flushedRevision uint64                 // revision of the newest event of the journal that was appended
}

type rateLimitKey struct{ tenant, principal, principalTenant, action, object string }

type rateWindow struct {
	start time.Time
	count int
	last  AuditEvent
}

// addLocked adds an event. The mutex is held.
func (t *auditBuffer) addLocked(v AuditEvent) {
	limit, limitBytes := maxPendingEvents, maxPendingBytes
	if !v.journaled {
		limit /= 2
		limitBytes /= 2
	}
	size := v.textBytes()
	if t.pendingBytes+size > limitBytes && len(t.pending) < limit {
		t.pendingBytes = 0
		for _, event := range t.pending {
			t.pendingBytes += event.textBytes()
		}
	}
	for len(t.pending) >= limit || len(t.pending) > 0 && t.pendingBytes+size > limitBytes {
		t.dropped++
		if !v.journaled {
			return
		}
		t.pendingBytes -= t.pending[0].textBytes()
		t.pending[0] = nil
		t.pending = t.pending[1:]
	}
	t.pendingBytes += size
	if v.journaled {
		t.revision = v.Revision
	}
	t.lastSeq++
	v.Revision, v.seq = t.revision, t.lastSeq
	t.pending = append(t.pending, &v)
}

// discardThrough forgets the events of the journal up to a revision: another node has copied them.
func (t *auditBuffer) discardThrough(revision uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pending = slices.DeleteFunc(t.pending, func(v *AuditEvent) bool { return v.journaled && v.Revision <= revision })
}

// add takes the mutex and adds an event. journaled says that the journal holds the event.
func (t *auditBuffer) add(v AuditEvent, journaled bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	v.journaled = journaled
	t.addLocked(v)
}

// pendingEntries returns what a snapshot has to keep of the trail.
func (t *auditBuffer) pendingEntries() (entries []entry) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, v := range t.pending {
		if v.journaled {
			entries = append(entries, entry{Op: opAudit, Audit: v})
		}
	}
	return entries
}

// discardFlushed forgets the events of the journal that the stream has. Where its last event is gone or cannot be read, they
// are copied once more.
func (t *auditBuffer) discardFlushed(s *stream, revision uint64) {
	t.revision, t.dropped = revision, 0
	if s == nil || s.Shards[0].Committed() == 0 {
		return
	}
	var last AuditEvent
	page, _, err := s.Shards[0].ReadOffCore(s.Shards[0].Committed()-1, 0, 1, 0)
	if err == nil && len(page) == 1 && json.Unmarshal(page[0].Payload, &last) == nil {
		t.pending = slices.Clone(slices.DeleteFunc(t.pending, func(v *AuditEvent) bool { return v.Revision <= last.Revision }))
	}
}

// Audit adds an event that is no change of the catalog. It never waits for a disk; a crash before the next FlushAudit
// loses the event.
func (c *Catalog) Audit(v AuditEvent) {
	if c.auditEnabled() {
		c.state.audit.add(v, false)
	}
}

// AuditRateLimited is Note for what clients can cause as often as they like, such as refusals. It keeps 10 a minute for
// each tenant, principal, action and, unless it was refused, object; then a count.
func (c *Catalog) AuditRateLimited(v AuditEvent) {
	if !c.auditEnabled() {
		return
	}
	c.stateMu.RLock()
	if c.state.tenants.byName[v.Tenant] == nil {
		v.Tenant = "" // so that made-up names take nobody's place
	}
	c.stateMu.RUnlock()
	v.Object, v.Reason = fmt.Sprintf("%.*s", maxEventTextRunes, v.Object), fmt.Sprintf("%.*s", maxEventTextRunes, v.Reason)
	t := c.state.audit
	t.mu.Lock()
	defer t.mu.Unlock()
	key := rateLimitKey{v.Tenant, v.Principal, v.PrincipalTenant, v.Action, v.Object}
	if v.Reason != "" {
		key.object = ""
	}
	if t.rateWindows[key] == nil && len(t.rateWindows) >= maxRateLimitKeys {
		key = rateLimitKey{action: v.Action}
	}
	r := t.rateWindows[key]
	if r == nil {
		r = &rateWindow{start: v.Time}
		t.rateWindows[key] = r
	}
	if r.count, r.last = r.count+1, v; r.count <= maxEventsPerMinute {
		t.addLocked(v)
	}
}

// SummarizeSuppressedEvents adds the counts of AuditRateLimited whose minute is over at now.
func (c *Catalog) SummarizeSuppressedEvents(now time.Time) {
	t := c.state.audit
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, r := range t.rateWindows {
		if now.Sub(r.start) < time.Minute {
			continue
		}
		delete(t.rateWindows, key)
		if v := r.last; r.count > maxEventsPerMinute {
			v.Tenant, v.Principal, v.Count = key.tenant, key.principal, r.count-maxEventsPerMinute
			t.addLocked(v)
		}
	}
}

// AuditBacklog returns how many events wait for the stream, and how many have found no room to wait.
func (c *Catalog) AuditBacklog() (pending int, dropped uint64) {
	t := c.state.audit
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.pending), t.dropped
}

// FlushAudit returns when the events that wait are durable in the stream. After an error they go on waiting.
func (c *Catalog) FlushAudit(ctx context.Context) error {
	t := c.state.audit
	select {
	case t.flushLock <- struct{}{}:
		defer func() { <-t.flushLock }()
	case <-ctx.Done():
		return ctx.Err()
	}
	for {
		if t.appendDone == nil {
			if pending, _ := c.AuditBacklog(); pending == 0 {
				return c.replicateAuditedRevision(ctx)
			}
			shard, err := c.InternalShard(ctx, auditStreamConfig)
			if err != nil {
				return err
			}
			a := t.nextBatch(shard.ServedLocally()) // every node has the events of the journal, and one copies them
			if a.Count == 0 {
				return c.replicateAuditedRevision(ctx)
			}
			done, err := shard.AppendOffCore(a)
			if err != nil {
				return err
			}
			t.appendDone = done
		}
		select {
		case outcome := <-t.appendDone:
			if t.appendDone = nil; outcome != shard.Appended {
				return fmt.Errorf("the log does not take the audit trail: %v", outcome)
			}
		case <-ctx.Done():
			return ctx.Err()
		}
		t.mu.Lock()
		for _, v := range t.pending {
			if v.journaled && t.inBatch(v) {
				t.flushedRevision = v.Revision
			}
		}
		t.pending = slices.DeleteFunc(t.pending, t.inBatch)
		t.mu.Unlock()
	}
}

// replicateAuditedRevision lets the other nodes of a cluster forget what this one has copied.
func (c *Catalog) replicateAuditedRevision(ctx context.Context) error {
	step := &placement.Step{Layout: placement.Layout{AuditedRevision: c.state.audit.flushedRevision}}
	if l := c.Layout(); l == nil || l.AuditedRevision >= step.AuditedRevision {
		return nil
	}
	_, err := c.ChangeLayout(withoutActor(ctx), func(*placement.Layout, uint64) (*placement.Step, error) {
		return step, nil
	})
	return err
}

// nextBatch encodes the oldest events, with or without those of the journal.
func (t *auditBuffer) nextBatch(includeJournaled bool) *shard.Append {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := new(shard.Append)
	var last uint64
	for _, v := range t.pending {
		if len(a.Records) < auditBatchBytes && (includeJournaled || !v.journaled) {
			a.Records, a.Count, last = record.Append(a.Records, encode(v)), a.Count+1, v.seq
		}
	}
	t.inBatch = func(v *AuditEvent) bool { return v.seq <= last && (includeJournaled || !v.journaled) }
	return a
}

// ReadAudit returns events from a time on, oldest first: those of a tenant in its present life, with "" all. A page may
// be empty and have a next one. It waits for the disk.
func (c *Catalog) ReadAudit(tenant string, since time.Time, p Page) (events []AuditEvent, next string, err error) {
	var current Tenant
	if tenant != "" {
		if current, err = c.Tenant(tenant); err != nil {
			return nil, "", err
		}
	}
	var from record.Offset
	if _, err := fmt.Sscan(cmp.Or(p.After, "0"), &from); err != nil || from > math.MaxInt64 {
		return nil, "", fmt.Errorf("%w cursor %q: give the next_cursor of the page before", ErrInvalid, p.After)
	}
	c.mu.Lock()
	s := c.state.internal[auditStreamConfig.Name]
	c.mu.Unlock()
	if s == nil {
		return nil, "", nil
	}
	first, _, err := s.Shards[0].OffsetForTimeOffCore(max(since.UnixMicro(), 0))
	if err != nil {
		return nil, "", err
	}
	page, end, err := s.Shards[0].ReadOffCore(max(from, first), 0, p.limit(), 0)
	if errors.As(err, new(*fanout.CursorError)) {
		err = fmt.Errorf("%w cursor %q: it is outside of the trail; leave it out", ErrInvalid, p.After)
	}
	if err != nil || len(page) == 0 {
		return nil, "", err
	}
	for _, r := range page {
		var v AuditEvent
		if err := json.Unmarshal(r.Payload, &v); err != nil {
			return nil, "", fmt.Errorf("event %d of the audit trail: %w", r.Offset, err)
		}
		if !v.Time.Before(since) && (tenant == "" || v.Tenant == tenant && v.Revision >= current.Revision) {
			events = append(events, v)
		}
	}
	return events, fmt.Sprint(uint64(end)), nil
}
