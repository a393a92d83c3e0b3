package flx

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/netio/flow"
	"felix/netio/wire"
)

// This file is what a tenant may use. Acked publishes beyond its quota are refused. Those without ack have been read
// when they are seen, so they are let through; their stream owes them to the quota and is not read further before it
// has paid. What a stream was sent as answers it owes in the same way; subscriptions pay before they write.

// A Quota bounds what a tenant publishes to this broker, with and without ack, where the catalog has no rate for it.
// Zero fields bound nothing.
type Quota struct {
	BytesPerSec int64 // of the bodies of publish frames
	MsgsPerSec  int64 // records
}

// MaxQuota is the most a field of a Quota can be.
const MaxQuota = 1 << 40

func (q Quota) validate() error {
	if q.BytesPerSec < 0 || q.BytesPerSec > MaxQuota || q.MsgsPerSec < 0 || q.MsgsPerSec > MaxQuota {
		return fmt.Errorf("%d bytes and %d records per second; give numbers from 0 (no bound) to %d",
			q.BytesPerSec, q.MsgsPerSec, int64(MaxQuota))
	}
	return nil
}

// QuotaConfig is the quotas that a server starts with.
type QuotaConfig struct {
	// Default holds for tenants that are not in Tenants. The zero value bounds nothing.
	Default Quota
	// Tenants are the quotas of single tenants. A zero Quota there frees a tenant from Default.
	Tenants map[string]Quota
	// Burst is how much of a rate a tenant that was quiet may use at once, as the time in which the rate brings it: 1 s
	// by default, 1 ms to 1 h.
	Burst time.Duration
}

// Usage is what a tenant uses of a broker.
type Usage struct {
	// Rates are those of the last second. They are measured only where they have a bound, so that other tenants' publishes
	// write to no shared memory.
	PublishBytes   int64 `json:"bytes_per_sec,omitempty"`
	PublishRecords int64 `json:"msgs_per_sec,omitempty"`
	DeliverBytes   int64 `json:"delivered_bytes_per_sec,omitempty"`

	Connections   int64 `json:"connections"`
	Subscriptions int64 `json:"subscriptions"`
	Streams       int64 `json:"streams"` // caches included
	Shards        int64 `json:"shards"`
	StoredBytes   int64 `json:"stored_bytes"`
}

// Quota returns what bounds a tenant, where that comes from, and what the tenant uses.
func (s *Server) Quota(tenant string) (q rbac.Quota, from string, used Usage) {
	a := &s.accounts
	a.mu.Lock()
	q, from = a.quotaOf(tenant)
	if t := a.byName[tenant]; t != nil {
		used = t.usage().plus(t.others())
	}
	a.mu.Unlock()
	s.measure(map[string]*Usage{tenant: &used})
	return q, from, used
}

// usage returns what the tenant uses of this broker, but for what is in the catalog.
func (t *account) usage() (used Usage) {
	used.Connections, used.Subscriptions = t.connections.Load(), t.subscriptions.Load()
	if rate := t.quota.Load(); rate != nil {
		used.PublishBytes, used.PublishRecords = rate.Used().Bytes, rate.Used().Records
	}
	if rate := t.reads.Load(); rate != nil {
		used.DeliverBytes = rate.Used().Bytes
	}
	return used
}

// measure adds up what tenants have in the catalog.
func (s *Server) measure(of map[string]*Usage) {
	for _, names := range []*catalog.Catalog{s.catalog, s.caches} {
		names.EachStream(func(st *shard.Stream) bool {
			if u := of[st.Config.Tenant]; u != nil {
				u.Streams++
				u.Shards += int64(len(st.Shards))
				for _, shard := range st.Shards {
					u.StoredBytes += shard.StoredBytesOffCore()
				}
			}
			return true
		})
	}
}

// MeasureUsage samples the rates of tenants, and finds out which store as much as they may. It is called every second,
// which is how late they are stopped and let go on.
func (s *Server) MeasureUsage() {
	a := &s.accounts
	var bounded []*account
	a.mu.Lock()
	for _, t := range a.byName {
		for _, rate := range []*flow.Quota{t.quota.Load(), t.reads.Load()} {
			if rate != nil {
				rate.Sample()
			}
		}
		if t.bounds.Load().StoredBytes > 0 {
			bounded = append(bounded, t)
		}
	}
	a.mu.Unlock()
	s.checkStored(bounded...)
}

// enter returns the account of a tenant for a stream. A new one knows what is stored before anything is published.
func (s *Server) enter(tenant string) *account {
	t := s.accounts.enter(tenant)
	if t.bounds.Load().StoredBytes > 0 {
		t.first.Do(func() { s.checkStored(t) })
	}
	return t
}

func (s *Server) checkStored(bounded ...*account) {
	if len(bounded) == 0 {
		return
	}
	a, used := &s.accounts, make(map[string]*Usage)
	for _, t := range bounded {
		used[t.name] = new(t.others())
	}
	s.measure(used)
	a.mu.Lock() // so that nobody is full whose bound has just been taken away
	defer a.mu.Unlock()
	for _, t := range bounded {
		most := t.bounds.Load().StoredBytes
		t.full.Store(most > 0 && used[t.name].StoredBytes >= most)
	}
}

// take counts one more of something that a tenant has open, or returns why it cannot have it.
func (t *account) take(open *atomic.Int64, elsewhere, most int64, what string) error {
	if n := open.Add(1); most > 0 && n+elsewhere > most {
		open.Add(-1)
		t.counts.quotaOther.Add(1)
		return fmt.Errorf("tenant %q has its %d %s; close some, or have its quota raised", t.name, most, what)
	}
	return nil
}

func (t *account) ReleaseConnection() { t.connections.Add(-1) }

func (t *account) AcquireConnection() error {
	return t.take(&t.connections, t.others().Connections, t.bounds.Load().Connections, "connections")
}
func (t *account) subscribe() error {
	return t.take(&t.subscriptions, t.others().Subscriptions, t.bounds.Load().Subscriptions, "subscriptions")
}

// noRoom returns why nothing more is stored for a tenant whose account is full; nil where nothing is stored.
func (t *account) noRoom(in *shard.Stream) *refusal {
	if !in.Config.Durable {
		return nil
	}
	t.counts.quotaOther.Add(1)
	return &refusal{
		code: wire.CodeOverloaded, reason: wire.ReasonTenantQuota, retryAfterMillis: diskFullRetryMillis,
		message: fmt.Sprintf("tenant %q stores the %d bytes that it may; nothing was kept: "+
			"delete or trim something, or have its quota raised", t.name, t.bounds.Load().StoredBytes),
	}
}

// admit waits until the tenant's quota has room for bytes that a subscription is to be sent.
func (t *account) admit(ctx context.Context, bytes int) { t.payReads(ctx, nil, int64(bytes)) }

func (t *account) payReads(ctx context.Context, stop <-chan struct{}, bytes int64) {
	if q, v := t.reads.Load(), (flow.Volume{Bytes: bytes}); q != nil && !q.TryPay(v) {
		t.counts.quotaOther.Add(1)
		q.Pay(ctx, stop, v)
	}
}

// overQuota returns why an acked publish is refused; nil when the quota has room for it.
func (t *account) overQuota(bytes int, records uint32) *refusal {
	q := t.quota.Load()
	if q == nil {
		return nil
	}
	empty := q.Try(flow.Volume{Bytes: int64(bytes), Records: int64(records)})
	if empty <= 0 {
		return nil
	}
	t.counts.quotaRefused.Add(1)
	limit := q.PerSecond()
	return &refusal{
		code: wire.CodeOverloaded,
		message: fmt.Sprintf("tenant quota of %d bytes and %d records per second (0: no bound) is used up; "+
			"nothing was kept, try again later", limit.Bytes, limit.Records),
		reason: wire.ReasonTenantQuota,
		// Rounded up, so that whoever waits that long does not come too early.
		retryAfterMillis: uint64((empty + time.Millisecond - 1) / time.Millisecond),
	}
}

// chargeUnacked notes a publish without ack for throttled. Where such publishes are shed it returns true for one that
// the quota has no room for.
func (st *stream) chargeUnacked(bytes int, records uint32) (shed bool) {
	v := flow.Volume{Bytes: int64(bytes), Records: int64(records)}
	if st.conn.server.limits.Load().ShedUnacked {
		q := st.account.quota.Load()
		return q != nil && !q.TryPay(v)
	}
	st.unpaid.Bytes += v.Bytes
	st.unpaid.Records += v.Records
	return false
}

// throttled reports whether the stream has published more without ack, or was sent more, than the quota has room for.
func (st *stream) throttled() bool { return st.owed.Load() > 0 || st.behind() }

// behind is throttled for what the stream has published.
func (st *stream) behind() bool {
	if st.unpaid == (flow.Volume{}) {
		return false
	}
	if q := st.account.quota.Load(); q != nil && !q.TryPay(st.unpaid) {
		return true
	}
	st.unpaid = flow.Volume{}
	return false
}

// throttle waits until the quota has taken what the stream has published without ack, and what it was sent. The caller
// holds no chunk, which is memory that others wait for. A stream that drains goes on at once.
func (st *stream) throttle() {
	if n := st.owed.Swap(0); n > 0 {
		st.account.payReads(st.conn.transport.Context(), st.stop, n)
	}
	if !st.behind() {
		return
	}
	if q := st.account.quota.Load(); q != nil {
		st.account.counts.quotaWaited.Add(1)
		q.Pay(st.conn.transport.Context(), st.stop, st.unpaid)
	}
	st.unpaid = flow.Volume{}
}

// sent has the stream owe bytes that it was sent as answers.
func (st *stream) sent(bytes int) {
	if st.account != nil && st.account.reads.Load() != nil {
		st.owed.Add(int64(bytes))
	}
}

// countShed counts a publish without ack that the tenant's quota has no room for.
func (st *stream) countShed(tenant, namespace, name []byte, records uint32) {
	st.conn.server.counts.shedUnread.Add(1)
	st.account.counts.quotaShed.Add(1)
	if s, refused := st.resolve(&publishing, nil, tenant, namespace, name); refused == nil {
		s.CountShed(records)
	}
}
