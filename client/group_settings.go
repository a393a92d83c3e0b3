package client

import (
	"context"
	"fmt"
	"iter"
	"math"
	"slices"
	"time"

	"felix/netio/wire"
)

// Ordering selects which records a consumer group delivers in order.
type Ordering uint8

const (
	// Unordered delivers records in parallel, without any order. It is the default.
	Unordered Ordering = iota
	// OrderByKey delivers the records of each key one at a time, in publish order. Different keys run in
	// parallel, and records without a key have no order.
	OrderByKey
)

// GroupSettings holds the settings of a consumer group. They apply to all of its consumers. A zero field
// selects the broker's setting. Durations are rounded down to milliseconds.
type GroupSettings struct {
	// Ordering selects which records are delivered in order.
	Ordering Ordering
	// BlockOnDeadLetter makes a dead letter hold back the later records of its key until it is redriven or
	// discarded. Otherwise the key continues. It requires OrderByKey.
	BlockOnDeadLetter bool
	// MaxAttempts is the number of deliveries after which a record becomes a dead letter, up to 65,535.
	// The broker's default is 5.
	MaxAttempts int
	// RetryDelays lists how long a record waits after its first, second and later failed attempts. It has
	// up to 16 delays, and the last applies to all further attempts. By default, the delay starts at 1 s
	// and doubles up to a minute. The delays between all attempts must add up to less than the stream's
	// retention by age.
	RetryDelays []time.Duration
	// Lease is the lease time of the consumers that do not have the option [Visibility]. The broker's
	// default is 30 s. A running consumer keeps the lease time with which it started.
	Lease time.Duration
	// MaxInFlight limits the delivered but unsettled records in each shard. Records in a retry delay count
	// only if it is 1. It may not exceed the broker's limit, which is 10,000 by default.
	MaxInFlight int
}

// toWire converts s, and fails if the protocol cannot represent it. The broker checks the other rules.
func (s *GroupSettings) toWire() (w wire.GroupSettings, err error) {
	switch {
	case s.Ordering > OrderByKey:
		return w, fmt.Errorf("invalid ordering %d; use Unordered or OrderByKey", s.Ordering)
	case s.MaxAttempts < 0 || s.MaxAttempts > math.MaxUint16:
		return w, fmt.Errorf("invalid MaxAttempts %d; use 0 to %d", s.MaxAttempts, math.MaxUint16)
	case s.MaxInFlight < 0 || int64(s.MaxInFlight) > math.MaxUint32:
		return w, fmt.Errorf("invalid MaxInFlight %d; use 0 or a number up to the broker's limit", s.MaxInFlight)
	case s.Lease != 0 && s.Lease < time.Millisecond:
		return w, fmt.Errorf("invalid Lease %v; use 0 or at least 1ms", s.Lease)
	}
	w = wire.GroupSettings{
		OrderByKey: s.Ordering == OrderByKey, BlockOnDeadLetter: s.BlockOnDeadLetter,
		MaxAttempts: uint16(s.MaxAttempts), MaxInFlight: uint32(s.MaxInFlight),
		LeaseMillis: uint64(s.Lease.Milliseconds()),
	}
	for _, delay := range s.RetryDelays {
		if delay < 0 {
			return w, fmt.Errorf("invalid retry delay %v; it must not be negative", delay)
		}
		w.RetryDelaysMillis = append(w.RetryDelaysMillis, uint64(delay.Milliseconds()))
	}
	return w, nil
}

// Configure replaces all settings of the group. If the group does not exist, Configure creates it with
// these settings. A new group starts at the oldest record, unless from selects a position with the options
// of [Group.Seek]. An existing group keeps its position, so a service can call Configure at every start.
// It requires the permission group.manage on the stream.
//
// The error is ErrInvalid for invalid settings, and for a change to OrderByKey while the group has
// unsettled records. No shard has changed in these cases. After a failure of a broker or a connection,
// only some shards may have the new settings; repeat the call.
func (g *Group) Configure(ctx context.Context, settings GroupSettings, from ...SeekOption) error {
	const op = "group configure"
	m := &wire.GroupConfigure{Scope: g.client.wireScope(g.stream), Group: g.name}
	var err error
	m.Settings, err = settings.toWire()
	if err != nil {
		return invalidf(op, g.stream, "%v", err)
	}
	if len(from) > 0 {
		seeks, err := g.resolveSeeks(ctx, op, from)
		if err != nil {
			return err
		}
		m.Incarnation = seeks[0].Incarnation
		for _, seek := range seeks {
			m.Starts = append(m.Starts, wire.GroupStart{Shard: seek.Shard, Start: seek.Start})
		}
	}
	return g.client.sendStreamChange(ctx, retryRepeatable, op, g.stream, m)
}

// Settings returns the settings of the group, as stored in its first shard. A field is zero if the group
// uses the broker's setting. The error is ErrNotFound if there is no such group.
func (g *Group) Settings(ctx context.Context) (GroupSettings, error) {
	responses, err := g.requestAllShards[*wire.GroupInfo](ctx, wire.TypeGroupDescribe, retryIdempotent)
	if err != nil {
		return GroupSettings{}, err
	}
	first := slices.IndexFunc(responses, func(info *wire.GroupInfo) bool { return info.HasCommitted })
	if first < 0 {
		return GroupSettings{}, g.notFoundError("group settings")
	}
	w := &responses[first].Details.Settings
	settings := GroupSettings{
		BlockOnDeadLetter: w.BlockOnDeadLetter, MaxAttempts: int(w.MaxAttempts), MaxInFlight: int(w.MaxInFlight),
		Lease: time.Duration(w.LeaseMillis) * time.Millisecond,
	}
	if w.OrderByKey {
		settings.Ordering = OrderByKey
	}
	for _, millis := range w.RetryDelaysMillis {
		settings.RetryDelays = append(settings.RetryDelays, time.Duration(millis)*time.Millisecond)
	}
	return settings, nil
}

// startLeaseLoop fetches the group's lease time unless the consumer has its own, and starts leaseLoop.
// After it has succeeded, it does nothing. Only consumeLoop calls it.
func (g *Group) startLeaseLoop(op string) error {
	if g.leaseLoopStarted {
		return nil
	}
	if !g.hasOwnVisibility {
		m := &wire.GroupRequest{Type: wire.TypeGroupDescribe, GroupScope: g.wireScope(0)}
		q := g.newRequest(m, &m.RequestID, 0, retryIdempotent)
		q.op = op
		response, err := q.sendOnce(g.ctx)
		info, err := expectResponse[*wire.GroupInfo](op, g.stream, response, err)
		if err != nil {
			return err
		}
		leaseTime := time.Duration(info.Details.EffectiveLeaseMillis) * time.Millisecond
		g.mu.Lock()
		g.visibilityTimeout = max(leaseTime, minVisibilityTimeout)
		g.mu.Unlock()
	}
	g.leaseLoopStarted = true
	g.spawn(g.leaseLoop)
	return nil
}

// A DeadRecord is a dead letter with its record. Pass its DeadLetter to [Group.Redrive] or [Group.Discard].
type DeadRecord struct {
	DeadLetter
	// Key, Headers, Data, Time, Publisher, Timestamp and IsNull are as in [Record].
	Key       []byte
	Headers   Headers
	Data      []byte
	Time      time.Time
	Publisher string
	Timestamp time.Time
	IsNull    bool

	Attempts int // number of deliveries
	// Reason is "attempts" if all attempts failed, "consumer" if a consumer dead-lettered the record, or
	// "too_large" if the record was too large for a consumer.
	Reason         string
	DeadLetteredAt time.Time
	// Lost reports that disk corruption has destroyed the record. In that case, only DeadLetter is set.
	Lost bool
}

// ReadDeadLetters iterates over the group's dead letters with their records, ordered by shard and offset.
// The broker keeps a copy of each record, so it is available after retention has removed it from the
// stream. The iterator fetches about 1 MiB at a time, which counts against the tenant's delivery quota.
// The loop may redrive and discard dead letters. An error ends the iteration. It is ErrNotFound if the
// group does not exist.
func (g *Group) ReadDeadLetters(ctx context.Context) iter.Seq2[DeadRecord, error] {
	const op = "group read dead letters"
	return func(yield func(DeadRecord, error) bool) {
		r, err := g.client.freshRoute(ctx, g.getStreamState(), op)
		if err == nil {
			err = g.checkExists(ctx, op, g.wireScope(0))
		}
		if err != nil {
			yield(DeadRecord{}, err)
			return
		}
		m := &wire.GroupDeadRead{GroupScope: g.wireScope(0)}
		for m.Shard < r.shardCount {
			response, err := g.client.queryShardOwner(ctx, op, g.stream, m.Shard, m)
			page, err := expectResponse[*wire.GroupDeadRecords](op, g.stream, response, err)
			if err != nil {
				yield(DeadRecord{}, err)
				return
			}
			m.Incarnation = page.Incarnation
			for i := range page.Records {
				m.From = page.Records[i].Offset + 1
				if !yield(newDeadRecord(m.Shard, page.Incarnation, &page.Records[i]), nil) {
					return
				}
			}
			if !page.More {
				m.Shard++
				m.From = 0
			}
		}
	}
}

func newDeadRecord(shard uint32, incarnation Incarnation, r *wire.GroupDeadRecord) DeadRecord {
	letter := DeadLetter{Shard: shard, Offset: r.Offset, Incarnation: incarnation}
	if r.Lost {
		return DeadRecord{DeadLetter: letter, Lost: true}
	}
	dead := DeadRecord{
		DeadLetter: letter, Key: r.Key, Headers: r.Headers, Data: r.Payload, Publisher: r.Publisher,
		Time: time.UnixMicro(int64(r.TimestampMicros)), Attempts: int(r.Attempts), Reason: r.Reason,
		Timestamp: timestampOf(r.Meta), IsNull: r.Meta.IsNull,
	}
	if r.DeadLetteredMicros != 0 {
		dead.DeadLetteredAt = time.UnixMicro(int64(r.DeadLetteredMicros))
	}
	return dead
}
