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

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/fanout"
	"felix/netio/flow"
	"felix/replicate/placement"
	"felix/wal/record"
)

// This file implements the audit trail. The audit event of a catalog change is part of the change's
// journal entry, so both become durable together. The event is flushed to an internal stream later,
// so a full or failed lane never delays a change. Events that do not belong to a catalog change
// exist only in memory until they are flushed.
//
//	entry.Audit, Record, RecordRateLimited -> auditBuffer -> Flush -> audit stream -> Read
//
// Invariant: revisions never decrease along the audit stream. At startup, the stream's last event
// therefore shows which journaled events have already been flushed.

const (
	// auditMaxAge and auditMaxBytes are the retention limits of the audit stream.
	auditMaxAge   = 30 * 24 * time.Hour
	auditMaxBytes = 16 << 30
	// maxPendingAuditEvents limits the number of events that have not been flushed. At the limit, a
	// journaled event evicts the oldest pending event. Other events are already dropped at half the
	// limit, or when their tenant exceeds its fair share of that half. All cases count as dropped events.
	maxPendingAuditEvents = 32_768
	// maxPendingAuditBytes limits the text of pending events, with the same rules as
	// maxPendingAuditEvents.
	maxPendingAuditBytes = 16 << 20
	// auditBatchBytes is the approximate size of one append to the audit stream.
	auditBatchBytes = 128 << 10
	// maxAuditEventsPerKeyPerMinute is how many events with the same rateLimitKey are recorded in a
	// minute. RecordRateLimited only counts further events.
	maxAuditEventsPerKeyPerMinute = 10
	// maxAuditRateLimitKeys limits how many keys RecordRateLimited counts separately. Beyond it, or
	// once an owner has as many keys as are still free, the owner's events with new keys are counted
	// together, by action. See rateLimitOwner.
	maxAuditRateLimitKeys = 1024
	// reservedAuditRateLimitKeys is how many keys each owner may have regardless of the other owners.
	reservedAuditRateLimitKeys = 8
	// maxAuditTextRunes is the length at which client-controlled text in an event is truncated.
	maxAuditTextRunes = 512
)

var auditStreamConfig = model.StreamConfig{
	Name: "audit", Retention: model.Retention{MaxAge: auditMaxAge, MaxSizeBytes: auditMaxBytes},
}

// An AuditTrail records audit events, flushes them to the audit stream, and reads them.
type AuditTrail struct{ catalog *Catalog }

// An Actor records who made an audited request, when, and from which network address.
type Actor struct {
	Time            time.Time `json:"time"`
	Principal       string    `json:"principal,omitempty"` // empty if unknown
	PrincipalTenant string    `json:"principal_tenant,omitempty"`
	RemoteAddr      string    `json:"from,omitempty"` // for example the client's host:port
}

// An AuditEvent is one record of the audit trail. It never contains secrets or record payloads.
type AuditEvent struct {
	Actor
	// Tenant is the tenant whose administrators may read the event. If it is empty, only cluster
	// administrators may.
	Tenant string          `json:"tenant_id,omitempty"`
	Action string          `json:"action"`
	Object string          `json:"object,omitempty"`
	Before json.RawMessage `json:"before,omitempty"` // the object's settings before the change
	After  json.RawMessage `json:"after,omitempty"`  // the object's settings after the change
	Reason string          `json:"reason,omitempty"` // why the request was rejected
	// SuppressedCount is the number of rate-limited events that this event summarizes, or zero.
	SuppressedCount int `json:"count,omitempty"`
	// Revision is the revision of the entry that contains the event. An event outside the journal
	// gets the revision of the latest journaled event.
	Revision uint64 `json:"revision"`

	journaled bool   // the event is stored in the journal
	bufferSeq uint64 // position in this process's auditBuffer
}

// textBytes returns the total size of the event's variable-length fields.
func (v *AuditEvent) textBytes() int {
	return len(v.Principal) + len(v.Object) + len(v.Before) + len(v.After) + len(v.Reason)
}

type actorContextKey struct{}

// WithActor returns a context that causes catalog changes made with it to be audited and attributed
// to actor.
func WithActor(ctx context.Context, actor Actor) context.Context {
	return context.WithValue(ctx, actorContextKey{}, actor)
}

// withoutActor returns a context whose changes are not audited, for the broker's own changes.
func withoutActor(ctx context.Context) context.Context {
	return context.WithValue(ctx, actorContextKey{}, nil)
}

func (a *AuditTrail) isEnabled() bool {
	return a.catalog.cfg.AuditEnabled != nil && a.catalog.cfg.AuditEnabled()
}

// newAuditEvent returns the audit event for e. It must be called before e is applied, because it
// reads the previous settings.
func (st *State) newAuditEvent(e *entry, actor Actor) *AuditEvent {
	v := &AuditEvent{Actor: actor, Tenant: e.Tenant, Action: e.Op, Revision: e.Revision}
	var before, after any
	cfg := e.Config
	switch e.Op {
	case opChangeAccess:
		v.Action, v.Object, before, after = st.tenantAccess(e.Tenant).DescribeForAudit(e.AccessChange)
	case opChangeLayout:
		v.Action, v.Object = "change_cluster", e.LayoutStep.Reason
	case opSetVersion:
		v.Action, v.Object = "change_cluster", fmt.Sprintf("cluster version %d is active", e.Version)
	case opAudit:
		v.Action = "resume_retention"
	case opSetBucket:
		v.Action, v.Object = "change_bucket", e.Bucket.Location
		before, after = st.bucket, e.Bucket
	case opCreateStream:
		after = auditSettings(cfg, cfg.Settings())
	case opPatchStream:
		s := st.streams[e.StreamID]
		cfg = new(s.currentConfig())
		before = auditSettings(cfg, s.Settings())
		cfg.Shards = max(cfg.Shards, e.ShardCount)
		after = auditSettings(cfg, *e.Settings)
	case opStartMove, opFinishMove:
		cfg = &st.streams[e.StreamID].Config
		after = e.Move
	case opDeleteStream:
		s := st.streams[e.StreamID]
		cfg = new(s.currentConfig())
		before = auditSettings(cfg, s.Settings())
	default:
		v.Object = strings.TrimSuffix(joinPath(e.Tenant, e.Namespace), "/")
	}
	if cfg != nil {
		v.Tenant = cfg.Tenant
		v.Object = streamPath(cfg)
		v.Action = strings.Replace(e.Op, "stream", cfg.Kind.Noun(), 1)
	}
	v.Before, v.After = mustMarshalJSON(before), mustMarshalJSON(after)
	return v
}

// auditSettings returns a stream's settings under their REST API keys. Empty strings and zero
// limits are omitted.
func auditSettings(cfg *model.StreamConfig, s model.Settings) map[string]any {
	all := map[string]any{
		"shards": cfg.Shards, "durable": cfg.Durable, "on_slow": s.OnSlow.String(), "display_name": s.DisplayName,
		"max_age_seconds": int64(s.Retention.MaxAge.Seconds()), "max_size_bytes": s.Retention.MaxSizeBytes,
		"settled": s.Retention.SettledGroups, "consistency": s.Consistency, "delivery": s.Delivery,
		"max_lag_seconds": int64(s.MaxLag.Seconds()), "dedup_window_seconds": int64(s.DedupWindow.Seconds()),
		"max_message_bytes": int64(s.MaxMessageBytes), "compression": string(s.Compression),
	}
	if s.Retention.MaxAge == model.UnlimitedAge {
		all["max_age_seconds"] = "unlimited"
	}
	if s.Retention.MaxSizeBytes == model.UnlimitedSize {
		all["max_size_bytes"] = "unlimited"
	}
	if s.LogAppendTime {
		all["log_append_time"] = true
	}
	if c := s.Compaction; c != (model.Compaction{}) {
		all["compaction"] = map[string]any{
			"policy":              cmp.Or(c.Policy, model.CleanupDelete),
			"min_lag_ms":          CeilMillis(c.MinLag),
			"max_lag_ms":          CeilMillis(c.MaxLag),
			"delete_retention_ms": CeilMillis(c.EffectiveDeleteRetention()),
			"min_dirty_ratio":     c.EffectiveMinDirtyRatio(),
		}
	}
	if t := s.Tiering; t != (model.Tiering{}) {
		all["tiering"] = map[string]any{
			"enabled":               t.IsEnabled,
			"local_max_age_seconds": int64(t.LocalMaxAge.Seconds()),
			"local_max_size_bytes":  t.LocalMaxBytes,
		}
	}
	if s.TopicConfig != "" {
		all["topic_config"] = s.TopicConfig.Map()
	}
	if cfg.Durable {
		all["fsync_mode"] = s.FsyncMode.String()
	}
	maps.DeleteFunc(all, func(_ string, v any) bool { return v == "" || v == int64(0) })
	return all
}

// An auditBuffer holds the audit events that have not been flushed to the audit stream yet. It is
// safe for concurrent use.
type auditBuffer struct {
	mu           sync.Mutex
	pending      []*AuditEvent // oldest first
	pendingBytes int           // total text in pending
	// pendingByTenant holds the number and the text bytes of each tenant's pending events.
	pendingByTenant       map[string]flow.Volume
	tenants               *quota.Table // tells whether fair shares apply; nil during replay
	lastSeq               uint64       // seq of the most recently added event
	droppedEvents         uint64       // events dropped because the buffer was full
	lastJournaledRevision uint64       // revision of the latest journaled event; other events get this revision
	rateWindows           map[rateLimitKey]*rateWindow
	rateWindowsByOwner    map[string]int // number of keys in rateWindows

	// flushLock is a mutex whose acquisition can be canceled (capacity 1). It guards the fields below.
	flushLock        chan struct{}
	appendDone       <-chan model.Outcome   // receives the result of the append in flight; nil if none
	isInCurrentBatch func(*AuditEvent) bool // reports whether an event is part of that append
	flushedRevision  uint64                 // revision of the newest journaled event flushed by this node
}

func newAuditBuffer() *auditBuffer {
	return &auditBuffer{
		pendingByTenant:    make(map[string]flow.Volume),
		rateWindows:        make(map[rateLimitKey]*rateWindow),
		rateWindowsByOwner: make(map[string]int),
		flushLock:          make(chan struct{}, 1),
	}
}

// A rateLimitKey identifies the events that RecordRateLimited counts together.
type rateLimitKey struct{ owner, tenant, principal, principalTenant, action, object string }

// A rateWindow counts the events with one rateLimitKey during one minute.
type rateWindow struct {
	start      time.Time
	eventCount int
	lastEvent  AuditEvent
}

// addLocked appends v to the pending events, and drops v or older events if the buffer is full. The
// caller holds t.mu.
func (t *auditBuffer) addLocked(v AuditEvent) {
	limit, limitBytes := maxPendingAuditEvents, maxPendingAuditBytes
	if !v.journaled {
		limit /= 2
		limitBytes /= 2
	}
	size := v.textBytes()
	own := t.pendingByTenant[v.Tenant]
	exceedsShare := int(own.Records) >= limit-len(t.pending) || int(own.Bytes)+size > limitBytes-t.pendingBytes
	if exceedsShare && !v.journaled && t.tenants != nil && t.tenants.IsShared() {
		t.droppedEvents++
		return
	}
	for len(t.pending) >= limit || len(t.pending) > 0 && t.pendingBytes+size > limitBytes {
		t.droppedEvents++
		if !v.journaled {
			return
		}
		t.countLocked(t.pending[0], -1)
		t.pending[0] = nil
		t.pending = t.pending[1:]
	}
	t.countLocked(&v, 1)
	if v.journaled {
		t.lastJournaledRevision = v.Revision
	}
	t.lastSeq++
	v.Revision, v.bufferSeq = t.lastJournaledRevision, t.lastSeq
	t.pending = append(t.pending, &v)
}

// countLocked adds v to the totals of the pending events if sign is 1, and removes it if sign is -1.
// The caller holds t.mu.
func (t *auditBuffer) countLocked(v *AuditEvent, sign int) {
	t.pendingBytes += sign * v.textBytes()
	own := t.pendingByTenant[v.Tenant]
	own.Records += int64(sign)
	own.Bytes += int64(sign * v.textBytes())
	if own.Records == 0 {
		delete(t.pendingByTenant, v.Tenant)
	} else {
		t.pendingByTenant[v.Tenant] = own
	}
}

// discardLocked removes the pending events for which matches returns true. The caller holds t.mu.
func (t *auditBuffer) discardLocked(matches func(*AuditEvent) bool) {
	t.pending = slices.DeleteFunc(t.pending, func(v *AuditEvent) bool {
		if !matches(v) {
			return false
		}
		t.countLocked(v, -1)
		return true
	})
}

// discardThroughRevision removes the journaled events up to and including revision, because a node
// of the cluster has flushed them.
func (t *auditBuffer) discardThroughRevision(revision uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.discardLocked(func(v *AuditEvent) bool { return v.journaled && v.Revision <= revision })
}

// add appends v to the pending events. journaled is true if the journal also stores v.
func (t *auditBuffer) add(v AuditEvent, journaled bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	v.journaled = journaled
	t.addLocked(v)
}

// pendingEntries returns the unflushed journaled events as entries, so that a snapshot preserves
// them.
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

// discardFlushed runs at startup and removes the replayed events that auditStream already contains.
// If the stream's last event has expired or is unreadable, nothing is removed, and the events are
// flushed a second time.
func (t *auditBuffer) discardFlushed(auditStream *stream, revision uint64) {
	t.lastJournaledRevision = revision
	t.droppedEvents = 0
	if auditStream == nil || auditStream.Shards()[0].VisibleEnd() == 0 {
		return
	}
	var last AuditEvent
	events := auditStream.Shards()[0]
	page, _, err := inspect.Read(context.Background(), events, events.VisibleEnd()-1, 0, 1, 0)
	if err == nil && len(page) == 1 && json.Unmarshal(page[0].Payload, &last) == nil {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.discardLocked(func(v *AuditEvent) bool { return v.Revision <= last.Revision })
		t.pending = slices.Clone(t.pending)
	}
}

// Record records an event that is not a catalog change, if auditing is enabled. It never waits for
// the disk, so a crash before the next Flush loses the event.
func (a *AuditTrail) Record(v AuditEvent) {
	if a.isEnabled() {
		a.catalog.state.audit.add(v, false)
	}
}

// RecordRateLimited is like Record, for events that clients can trigger at any rate, such as rejected
// requests. It records at most 10 events per minute for each combination of tenant, principal,
// action and object. The object is ignored for rejections. Further events are only counted; see
// SummarizeSuppressedEvents.
func (a *AuditTrail) RecordRateLimited(v AuditEvent) {
	c := a.catalog
	if !a.isEnabled() {
		return
	}
	c.stateMu.RLock()
	if c.state.tenants.byName[v.Tenant] == nil {
		// Nonexistent tenants share a key, so that they cannot use up the rate windows.
		v.Tenant = ""
	}
	owner := c.state.rateLimitOwner(&v)
	c.stateMu.RUnlock()
	v.Object = fmt.Sprintf("%.*s", maxAuditTextRunes, v.Object)
	v.Reason = fmt.Sprintf("%.*s", maxAuditTextRunes, v.Reason)
	t := c.state.audit
	t.mu.Lock()
	defer t.mu.Unlock()
	key := rateLimitKey{owner, v.Tenant, v.Principal, v.PrincipalTenant, v.Action, v.Object}
	if v.Reason != "" {
		key.object = ""
	}
	freeKeys := maxAuditRateLimitKeys - len(t.rateWindows)
	heldKeys := t.rateWindowsByOwner[owner]
	overShare := freeKeys <= 0 || c.cfg.Tenants.IsShared() && heldKeys >= freeKeys
	if t.rateWindows[key] == nil && heldKeys >= reservedAuditRateLimitKeys && overShare {
		key = rateLimitKey{owner: owner, tenant: owner, action: v.Action}
	}
	r := t.rateWindows[key]
	if r == nil {
		r = &rateWindow{start: v.Time}
		t.rateWindows[key] = r
		t.rateWindowsByOwner[key.owner]++
	}
	r.eventCount++
	r.lastEvent = v
	if r.eventCount <= maxAuditEventsPerKeyPerMinute {
		t.addLocked(v)
	}
}

// rateLimitOwner returns the tenant whose share of the rate limit keys an event uses. That is the
// tenant of the principal, so that a caller cannot use up the keys of a tenant that it attacks. Events
// without a principal have the owner "". The caller holds Catalog.stateMu.
func (st *State) rateLimitOwner(v *AuditEvent) string {
	switch {
	case v.Principal == "":
		return ""
	case st.tenants.byName[v.PrincipalTenant] != nil:
		return v.PrincipalTenant
	}
	return v.Tenant
}

// SummarizeSuppressedEvents closes the one-minute windows of RecordRateLimited that have ended by
// now. For each window that suppressed events, it records one event with their number in
// SuppressedCount.
func (a *AuditTrail) SummarizeSuppressedEvents(now time.Time) {
	t := a.catalog.state.audit
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, r := range t.rateWindows {
		if now.Sub(r.start) < time.Minute {
			continue
		}
		delete(t.rateWindows, key)
		t.rateWindowsByOwner[key.owner]--
		if t.rateWindowsByOwner[key.owner] == 0 {
			delete(t.rateWindowsByOwner, key.owner)
		}
		if v := r.lastEvent; r.eventCount > maxAuditEventsPerKeyPerMinute {
			v.Tenant, v.Principal = key.tenant, key.principal
			v.SuppressedCount = r.eventCount - maxAuditEventsPerKeyPerMinute
			t.addLocked(v)
		}
	}
}

// Backlog returns the number of audit events that are waiting to be flushed, and the number
// that were dropped because the buffer was full.
func (a *AuditTrail) Backlog() (pending int, dropped uint64) {
	t := a.catalog.state.audit
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.pending), t.droppedEvents
}

// Flush appends the pending audit events to the audit stream and blocks until they are
// durable. After an error, the unflushed events stay pending for the next call.
func (a *AuditTrail) Flush(ctx context.Context) error {
	t := a.catalog.state.audit
	select {
	case t.flushLock <- struct{}{}:
		defer func() { <-t.flushLock }()
	case <-ctx.Done():
		return ctx.Err()
	}
	for {
		if t.appendDone == nil {
			if pending, _ := a.Backlog(); pending == 0 {
				return a.replicateFlushProgress(ctx)
			}
			shard, err := a.catalog.InternalShard(ctx, auditStreamConfig)
			if err != nil {
				return err
			}
			// Every node has the journaled events, so only the node that serves the shard flushes
			// them.
			batch := t.nextBatch(shard.ServedLocally())
			if batch.RecordCount == 0 {
				return a.replicateFlushProgress(ctx)
			}
			done, err := shard.AppendOffCore(batch)
			if err != nil {
				return err
			}
			t.appendDone = done
		}
		select {
		case outcome := <-t.appendDone:
			t.appendDone = nil
			if outcome != model.Appended {
				return fmt.Errorf("append to the audit stream: %v", outcome)
			}
		case <-ctx.Done():
			return ctx.Err()
		}
		t.mu.Lock()
		for _, v := range t.pending {
			if v.journaled && t.isInCurrentBatch(v) {
				t.flushedRevision = v.Revision
			}
		}
		t.discardLocked(t.isInCurrentBatch)
		t.mu.Unlock()
	}
}

// replicateFlushProgress records in the cluster layout how far this node has flushed the
// journaled events, so that the other nodes can discard them. It does nothing on a standalone
// broker.
func (a *AuditTrail) replicateFlushProgress(ctx context.Context) error {
	c := a.catalog
	step := &placement.Step{Layout: placement.Layout{AuditedRevision: c.state.audit.flushedRevision}}
	if l := c.Layout(); l == nil || l.AuditedRevision >= step.AuditedRevision {
		return nil
	}
	_, err := c.ChangeLayout(withoutActor(ctx), func(*placement.Layout, uint64) (*placement.Step, error) {
		return step, nil
	})
	return err
}

// nextBatch encodes the oldest pending events, about auditBatchBytes in total, as one append, and
// sets t.isInCurrentBatch to match them. It skips journaled events unless includeJournaled is set.
func (t *auditBuffer) nextBatch(includeJournaled bool) *shard.Append {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := new(shard.Append)
	var last uint64
	for _, v := range t.pending {
		if len(a.Records) < auditBatchBytes && (includeJournaled || !v.journaled) {
			a.Records = record.Append(a.Records, mustMarshalJSON(v))
			a.RecordCount++
			last = v.bufferSeq
		}
	}
	t.isInCurrentBatch = func(v *AuditEvent) bool { return v.bufferSeq <= last && (includeJournaled || !v.journaled) }
	return a
}

// Read returns one page of the audit events whose time is not earlier than startTime, oldest
// first. If tenant is not empty, it returns only that tenant's events, and omits the events of a
// deleted tenant of the same name.
//
// next is the cursor of the following page, or "" at the end. An empty page does not mean the end.
// Read blocks on the disk, and until ctx ends on the leader of the audit stream.
func (a *AuditTrail) Read(
	ctx context.Context, tenant string, startTime time.Time, p Page,
) (events []AuditEvent, next string, err error) {
	c := a.catalog
	var current Tenant
	if tenant != "" {
		current, err = c.Tenant(tenant)
		if err != nil {
			return nil, "", err
		}
	}
	var from record.Offset
	if _, err := fmt.Sscan(cmp.Or(p.After, "0"), &from); err != nil || from > math.MaxInt64 {
		return nil, "", fmt.Errorf("%w cursor %q: use the next_cursor of the previous page", ErrInvalid, p.After)
	}
	c.listingMu.RLock()
	s := c.state.internalStreams[auditStreamConfig.Name]
	c.listingMu.RUnlock()
	if s == nil {
		return nil, "", nil
	}
	first, _, err := inspect.OffsetForTime(ctx, s.Shards()[0], max(startTime.UnixMicro(), 0))
	if err != nil {
		return nil, "", err
	}
	page, end, err := inspect.Read(ctx, s.Shards()[0], max(from, first), 0, p.limit(), 0)
	if errors.As(err, new(*fanout.CursorError)) {
		err = fmt.Errorf("%w cursor %q: outside the retained audit trail; omit the cursor", ErrInvalid, p.After)
	}
	if err != nil || len(page) == 0 {
		return nil, "", err
	}
	for _, r := range page {
		var v AuditEvent
		if err := json.Unmarshal(r.Payload, &v); err != nil {
			return nil, "", fmt.Errorf("decode audit event at offset %d: %w", r.Offset, err)
		}
		if !v.Time.Before(startTime) && (tenant == "" || v.Tenant == tenant && v.Revision >= current.Revision) {
			events = append(events, v)
		}
	}
	return events, fmt.Sprint(uint64(end)), nil
}
