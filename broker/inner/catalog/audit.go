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
//	entry.Audit, Note, NoteRepeated -> trail.waiting -> CopyAudit -> the stream -> ReadAudit
//
// Invariant: revisions never fall along the trail. So the last event of the stream tells a start which events of the
// journal are there already.

const (
	auditAge, auditBytes = 30 * 24 * time.Hour, 16 << 30
	// maxWaiting bounds the events that the stream has not taken. Beyond it a change pushes the oldest one out; other
	// events are left out from half of it on. Both are counted.
	maxWaiting = 32_768
	// maxWaitingBytes limits the text of those events in the same way.
	maxWaitingBytes = 16 << 20
	// copyBytes is about what one append takes.
	copyBytes = 128 << 10
	// NoteRepeated keeps maxRepeats events of a kind in a minute, of maxKinds kinds.
	maxRepeats, maxKinds = 10, 1024
	maxNoteRunes         = 512 // of text that a client may have chosen
)

var auditStream = shard.StreamConfig{
	Name: "audit", Retention: shard.Retention{MaxAge: auditAge, MaxSizeBytes: auditBytes},
}

// A Cause is who has asked for something.
type Cause struct {
	At        time.Time `json:"time"`
	Principal string    `json:"principal,omitempty"` // empty: not known
	Of        string    `json:"principal_tenant,omitempty"`
	From      string    `json:"from,omitempty"` // address
}

// An Event is one record of the audit trail. It holds no secret and no payload.
type Event struct {
	Cause
	Tenant   string          `json:"tenant_id,omitempty"` // whose administrators see it; empty: only the cluster's
	Action   string          `json:"action"`
	Object   string          `json:"object,omitempty"`
	Before   json.RawMessage `json:"before,omitempty"`
	After    json.RawMessage `json:"after,omitempty"`
	Reason   string          `json:"reason,omitempty"` // of a refusal
	Count    int             `json:"count,omitempty"`  // it stands for so many that were left out
	Revision uint64          `json:"revision"`         // of its entry, or of the last entry with an event

	journaled bool
	number    uint64 // in the trail of this process
}

// textBytes returns the size of the fields whose length varies.
func (v *Event) textBytes() int {
	return len(v.Principal) + len(v.Object) + len(v.Before) + len(v.After) + len(v.Reason)
}

type causeKey struct{}

// WithCause returns a context whose changes are audited.
func WithCause(ctx context.Context, c Cause) context.Context {
	return context.WithValue(ctx, causeKey{}, c)
}

func withoutCause(ctx context.Context) context.Context {
	return context.WithValue(ctx, causeKey{}, nil)
}

func (c *Catalog) audits() bool { return c.cfg.Audits != nil && c.cfg.Audits() }

// event returns the event of an entry that is about to be applied.
func (st *State) event(e *entry, cause Cause) *Event {
	v := &Event{Cause: cause, Tenant: e.Tenant, Action: e.Op, Revision: e.Revision}
	var before, after any
	cfg := e.Config
	switch e.Op {
	case opAccess:
		v.Action, v.Object, before, after = st.accessOf(e.Tenant).Describe(e.Change)
	case opLayout:
		v.Action, v.Object = "change_cluster", e.Step.Reason
	case opCreateStream:
		after = settingsOf(cfg, cfg.Settings())
	case opPatchStream:
		s := st.streams[e.Stream]
		cfg, before, after = &s.Config, settingsOf(&s.Config, s.Settings()), settingsOf(&s.Config, *e.Settings)
	case opDeleteStream:
		s := st.streams[e.Stream]
		cfg, before = &s.Config, settingsOf(&s.Config, s.Settings())
	default:
		v.Object = strings.TrimSuffix(path(e.Tenant, e.Namespace), "/")
	}
	if cfg != nil {
		v.Tenant, v.Object, v.Action = cfg.Tenant, streamPath(cfg), strings.Replace(e.Op, "stream", cfg.Kind.Noun(), 1)
	}
	v.Before, v.After = encode(before), encode(after)
	return v
}

// settingsOf returns what is set of a stream, in the words of the REST API.
func settingsOf(cfg *shard.StreamConfig, s shard.Settings) map[string]any {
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

// A trail is the events on their way to the stream. Its methods may be called from any goroutine.
type trail struct {
	mu       sync.Mutex
	waiting  []*Event
	bytes    int // upper bound on the text of waiting; add makes it exact when it reaches a limit
	added    uint64
	lost     uint64
	revision uint64
	repeated map[eventKind]*repeats

	copying   chan struct{}        // capacity 1; a lock for what follows
	appending <-chan shard.Outcome // nil while no append is under way
	batch     func(*Event) bool    // says whether an event is in that append
	audited   uint64               // revision of the newest event of the journal that was appended
}

type eventKind struct{ tenant, principal, of, action, object string }

type repeats struct {
	since time.Time
	n     int
	last  Event
}

// add adds an event. The mutex is held.
func (t *trail) add(v Event) {
	limit, limitBytes := maxWaiting, maxWaitingBytes
	if !v.journaled {
		limit /= 2
		limitBytes /= 2
	}
	size := v.textBytes()
	if t.bytes+size > limitBytes && len(t.waiting) < limit {
		t.bytes = 0
		for _, waiting := range t.waiting {
			t.bytes += waiting.textBytes()
		}
	}
	for len(t.waiting) >= limit || len(t.waiting) > 0 && t.bytes+size > limitBytes {
		t.lost++
		if !v.journaled {
			return
		}
		t.bytes -= t.waiting[0].textBytes()
		t.waiting[0] = nil
		t.waiting = t.waiting[1:]
	}
	t.bytes += size
	if v.journaled {
		t.revision = v.Revision
	}
	t.added++
	v.Revision, v.number = t.revision, t.added
	t.waiting = append(t.waiting, &v)
}

// copied forgets the events of the journal up to a revision: another node has copied them.
func (t *trail) copied(upTo uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.waiting = slices.DeleteFunc(t.waiting, func(v *Event) bool { return v.journaled && v.Revision <= upTo })
}

// keep takes the mutex and adds an event. journaled says that the journal holds the event.
func (t *trail) keep(v Event, journaled bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	v.journaled = journaled
	t.add(v)
}

// uncopied returns what a snapshot has to keep of the trail.
func (t *trail) uncopied() (entries []entry) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, v := range t.waiting {
		if v.journaled {
			entries = append(entries, entry{Op: opAudit, Audit: v})
		}
	}
	return entries
}

// recover forgets the events of the journal that the stream has. Where its last event is gone or cannot be read, they
// are copied once more.
func (t *trail) recover(s *stream, revision uint64) {
	t.revision, t.lost = revision, 0
	if s == nil || s.Shards[0].Committed() == 0 {
		return
	}
	var last Event
	page, _, err := s.Shards[0].ReadOffCore(s.Shards[0].Committed()-1, 0, 1, 0)
	if err == nil && len(page) == 1 && json.Unmarshal(page[0].Payload, &last) == nil {
		t.waiting = slices.Clone(slices.DeleteFunc(t.waiting, func(v *Event) bool { return v.Revision <= last.Revision }))
	}
}

// Note adds an event that is no change of the catalog. It never waits for a disk; a crash before the next CopyAudit
// loses the event.
func (c *Catalog) Note(v Event) {
	if c.audits() {
		c.state.trail.keep(v, false)
	}
}

// NoteRepeated is Note for what clients can cause as often as they like, such as refusals. It keeps 10 a minute for
// each tenant, principal, action and, unless it was refused, object; then a count.
func (c *Catalog) NoteRepeated(v Event) {
	if !c.audits() {
		return
	}
	c.tenants.RLock()
	if c.state.tenants.byName[v.Tenant] == nil {
		v.Tenant = "" // so that made-up names take nobody's place
	}
	c.tenants.RUnlock()
	v.Object, v.Reason = fmt.Sprintf("%.*s", maxNoteRunes, v.Object), fmt.Sprintf("%.*s", maxNoteRunes, v.Reason)
	t := c.state.trail
	t.mu.Lock()
	defer t.mu.Unlock()
	kind := eventKind{v.Tenant, v.Principal, v.Of, v.Action, v.Object}
	if v.Reason != "" {
		kind.object = ""
	}
	if t.repeated[kind] == nil && len(t.repeated) >= maxKinds {
		kind = eventKind{action: v.Action}
	}
	r := t.repeated[kind]
	if r == nil {
		r = &repeats{since: v.At}
		t.repeated[kind] = r
	}
	if r.n, r.last = r.n+1, v; r.n <= maxRepeats {
		t.add(v)
	}
}

// CountRepeated adds the counts of NoteRepeated whose minute is over at now.
func (c *Catalog) CountRepeated(now time.Time) {
	t := c.state.trail
	t.mu.Lock()
	defer t.mu.Unlock()
	for kind, r := range t.repeated {
		if now.Sub(r.since) < time.Minute {
			continue
		}
		delete(t.repeated, kind)
		if v := r.last; r.n > maxRepeats {
			v.Tenant, v.Principal, v.Count = kind.tenant, kind.principal, r.n-maxRepeats
			t.add(v)
		}
	}
}

// AuditBacklog returns how many events wait for the stream, and how many have found no room to wait.
func (c *Catalog) AuditBacklog() (waiting int, lost uint64) {
	t := c.state.trail
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.waiting), t.lost
}

// CopyAudit returns when the events that wait are durable in the stream. After an error they go on waiting.
func (c *Catalog) CopyAudit(ctx context.Context) error {
	t := c.state.trail
	select {
	case t.copying <- struct{}{}:
		defer func() { <-t.copying }()
	case <-ctx.Done():
		return ctx.Err()
	}
	for {
		if t.appending == nil {
			if waiting, _ := c.AuditBacklog(); waiting == 0 {
				return c.tellAudited(ctx)
			}
			shard, err := c.Internal(ctx, auditStream)
			if err != nil {
				return err
			}
			a := t.nextBatch(shard.ServedLocally()) // every node has the events of the journal, and one copies them
			if a.Count == 0 {
				return c.tellAudited(ctx)
			}
			done, err := shard.AppendOffCore(a)
			if err != nil {
				return err
			}
			t.appending = done
		}
		select {
		case outcome := <-t.appending:
			if t.appending = nil; outcome != shard.Appended {
				return fmt.Errorf("the log does not take the audit trail: %v", outcome)
			}
		case <-ctx.Done():
			return ctx.Err()
		}
		t.mu.Lock()
		for _, v := range t.waiting {
			if v.journaled && t.batch(v) {
				t.audited = v.Revision
			}
		}
		t.waiting = slices.DeleteFunc(t.waiting, t.batch)
		t.mu.Unlock()
	}
}

// tellAudited lets the other nodes of a cluster forget what this one has copied.
func (c *Catalog) tellAudited(ctx context.Context) error {
	step := &placement.Step{Layout: placement.Layout{AuditedRevision: c.state.trail.audited}}
	if l := c.Layout(); l == nil || l.AuditedRevision >= step.AuditedRevision {
		return nil
	}
	_, err := c.ChangeLayout(withoutCause(ctx), func(*placement.Layout, uint64) (*placement.Step, error) {
		return step, nil
	})
	return err
}

// nextBatch encodes the oldest events, with or without those of the journal.
func (t *trail) nextBatch(journaled bool) *shard.Append {
	t.mu.Lock()
	defer t.mu.Unlock()
	a := new(shard.Append)
	var last uint64
	for _, v := range t.waiting {
		if len(a.Records) < copyBytes && (journaled || !v.journaled) {
			a.Records, a.Count, last = record.Append(a.Records, encode(v)), a.Count+1, v.number
		}
	}
	t.batch = func(v *Event) bool { return v.number <= last && (journaled || !v.journaled) }
	return a
}

// ReadAudit returns events from a time on, oldest first: those of a tenant in its present life, with "" all. A page may
// be empty and have a next one. It waits for the disk.
func (c *Catalog) ReadAudit(tenant string, since time.Time, p Page) (events []Event, next string, err error) {
	var of Tenant
	if tenant != "" {
		if of, err = c.Tenant(tenant); err != nil {
			return nil, "", err
		}
	}
	var from record.Offset
	if _, err := fmt.Sscan(cmp.Or(p.After, "0"), &from); err != nil || from > math.MaxInt64 {
		return nil, "", fmt.Errorf("%w cursor %q: give the next_cursor of the page before", ErrInvalid, p.After)
	}
	c.mu.Lock()
	s := c.state.internal[auditStream.Name]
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
		var v Event
		if err := json.Unmarshal(r.Payload, &v); err != nil {
			return nil, "", fmt.Errorf("event %d of the audit trail: %w", r.Offset, err)
		}
		if !v.At.Before(since) && (tenant == "" || v.Tenant == tenant && v.Revision >= of.Revision) {
			events = append(events, v)
		}
	}
	return events, fmt.Sprint(uint64(end)), nil
}
