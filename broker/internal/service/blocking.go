package service

import (
	"context"
	"encoding/base64"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/silence"
	"felix/netio/flow"
	"felix/wal/record"
)

// This file is the request path for callers that wait on a goroutine of their own. The caller has
// already authorized the request. If a method returns the error of its context or core.ErrClosed,
// the shard may still apply the request, and the caller must not access it again.

// A completionChan is a Completer that wakes a waiting goroutine. It needs a buffer slot for every
// outstanding request, so that OnComplete never blocks an event loop.
type completionChan chan struct{}

func (w completionChan) OnComplete(*core.Loop) { w <- struct{}{} }

// wait blocks until one request has completed or ctx ends.
func (w completionChan) wait(ctx context.Context) error {
	select {
	case <-w:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// A blockingPublish is a batch of one publish whose result a goroutine waits for.
type blockingPublish struct {
	Publish
	batch Batch
	done  completionChan
	err   error // written once, before done is signaled
}

func (p *blockingPublish) OnTimeout(l *core.Loop, err error) {
	p.err = err
	p.done.OnComplete(l)
}

func (p *blockingPublish) OnComplete(l *core.Loop) {
	if p.TimedOut() {
		return
	}
	p.err = p.Err
	if p.err == nil {
		p.err = AppendError(&p.Append)
	}
	p.done.OnComplete(l)
}

// Publish validates the append request, charges it to its tenant's quota, executes it on the
// shard's leader, and returns the offset of its first record. It is subject to the same slots and
// timeouts as the publishes of a Session. The error is an *Error, the error of ctx, or
// core.ErrClosed. After a success, a.Duplicates is set.
func (s *Service) Publish(ctx context.Context, a *shard.Append) (record.Offset, error) {
	if len(a.Publisher) > record.MaxPublisherBytes {
		return 0, errorf(KindInvalid, "principal %q is too long to publish; the limit is %d bytes",
			TruncateName(a.Publisher), record.MaxPublisherBytes)
	}
	tenant := a.Shard.Stream().Config.Tenant
	rates := s.acquireRates(tenant, a.Publisher)
	defer s.releaseRates(rates)
	p := &blockingPublish{Publish: Publish{Append: *a, WantsAck: true}, done: make(completionChan, 1)}
	if err := s.admitPublish(flow.Core{}, rates, &p.Publish, len(p.Records)); err != nil {
		return 0, err
	}
	if err := s.publishAndWait(ctx, rates.account, p); err != nil {
		return 0, err
	}
	a.Duplicates = p.Duplicates
	offset, _ := p.Duplicates.Locate(p.BaseOffset, 0)
	return offset, nil
}

// publishAndWait compresses and submits an admitted publish, and blocks until it has a result or ctx ends.
func (s *Service) publishAndWait(ctx context.Context, account *Account, p *blockingPublish) error {
	if p.NeedsCompression() {
		memory := account.Usage.Memory
		requests := s.budgets.Requests.NewShareOnCore(flow.Core{}, memory, memory)
		reservedBytes := s.compress(account, requests, mergeGroup{[]*Publish{&p.Publish}, p.keyedBytes()})
		defer requests.Release(reservedBytes)
	}
	d := s.dispatchers[p.Shard.Owner()]
	err := d.loop.PostOffCore(core.Func(func(l *core.Loop) {
		p.batch.begin(l, d, account, record.KeyHash([]byte(account.tenant)))
		p.batch.Add(l, &p.Publish, p)
		p.batch.End(l)
	}))
	if err != nil {
		return err
	}
	if err := p.done.wait(ctx); err != nil {
		return err
	}
	return p.err
}

// ChargeRead charges bytes that a request has read to the delivery rates of a principal and its tenant, whether or not
// they are sent to the client. It does not block. It returns false if a quota is now exhausted, and the request should
// then read no more.
func (s *Service) ChargeRead(tenant, principal string, bytes int) (mayContinue bool) {
	rates := s.acquireRates(tenant, principal)
	defer s.releaseRates(rates)
	rates.delivery().ForceCharge(flow.Volume{Bytes: int64(bytes)})
	exhausted, _ := rates.delivery().ChargeOrDelay(flow.Core{}, flow.Volume{})
	return exhausted == nil
}

// AdmitRead returns an error with KindQuotaExceeded if the delivery quota of a principal or its tenant is exhausted. It
// does not block. The caller passes the bytes that it then reads to ChargeRead.
func (s *Service) AdmitRead(tenant, principal string) error {
	rates := s.acquireRates(tenant, principal)
	defer s.releaseRates(rates)
	return rates.admitRead()
}

// DoCache executes a cache request on r.Shard and blocks until r has its Outcome or ctx ends.
func (s *Service) DoCache(ctx context.Context, r *cache.Request) error {
	c := &CacheOperation{Request: *r}
	d, done := s.dispatchers[r.Shard.Owner()], make(completionChan, 1)
	err := d.loop.PostOffCore(core.Func(func(l *core.Loop) { d.SubmitCacheWithoutTimeout(l, c, done) }))
	if err != nil {
		return err
	}
	if err := done.wait(ctx); err != nil {
		return err
	}
	*r = c.Request
	return nil
}

// NewRequestShares returns shares of the budgets for one blocking request to a stream or cache.
func (s *Service) NewRequestShares(target *shard.Stream) *Shares {
	memory := target.Shards()[0].Tenant().Memory
	return s.budgets.NewShares(flow.Core{}, memory, memory)
}

// MaxOnLoopValueBytes is the largest value of a cache that is copied without a reservation of memory.
const MaxOnLoopValueBytes = 4 << 10

// CacheResponseOverheadBytes limits the size of a cache response in FLX1 without its names, key and value.
const CacheResponseOverheadBytes = 256

// CheckCacheSizes rejects a key that is too long, and a value that would not fit into the JSON response to a get in
// FLX1. namesBytes is the total length of the names of the tenant, the namespace and the cache.
func (s *Service) CheckCacheSizes(namesBytes, keyBytes, valueBytes int) error {
	const maxJSONBytesPerByte = len(`\u0000`)
	availableBytes := s.Limits().FrameBytes - CacheResponseOverheadBytes - maxJSONBytesPerByte*(namesBytes+keyBytes)
	switch limit := base64.StdEncoding.DecodedLen(max(availableBytes, 0)); {
	case keyBytes > shard.MaxKeyBytes:
		return errorf(KindInvalid, "the key has %d bytes; the limit is %d", keyBytes, shard.MaxKeyBytes)
	case valueBytes > limit:
		return errorf(KindInvalid, "the value has %d bytes; the limit for this key is %d", valueBytes, limit)
	}
	return nil
}

// ServeCache is like DoCache for a client's request. It applies the quotas of the principal and its tenant, and
// Limits.AckWait. The error is an *Error or core.ErrClosed, also for a failed Outcome. It passes the value of a get to
// keep, which takes over the accounting of its memory.
func (s *Service) ServeCache(ctx context.Context, principal string, r *cache.Request, keep func([]byte)) error {
	target := r.Shard.Stream()
	rates := s.acquireRates(target.Config.Tenant, principal)
	defer s.releaseRates(rates)
	var err error
	if r.Op == cache.PutValue || r.Op == cache.AddCounter {
		err = s.admitCacheWrite(flow.Core{}, rates, target, len(r.Key)+len(r.Value))
	} else if r.Op.IsRead() {
		err = rates.admitRead()
	}
	if err != nil {
		return err
	}
	timeout := s.Limits().AckWait
	ctx, cancel := silence.WithTimeout(ctx, timeout, r.Shard.Lane().SilenceOffCore)
	defer cancel()
	r.MaxResultBytes = MaxOnLoopValueBytes
	err = s.DoCache(ctx, r)
	memory, reservedBytes := s.NewRequestShares(target).Responses, int64(0)
	for err == nil && r.Outcome == model.TooLarge && r.ValueBytes > r.MaxResultBytes {
		memory.Release(reservedBytes)
		r.MaxResultBytes = r.ValueBytes
		reservedBytes = int64(r.ValueBytes)
		if memory.Reserve(ctx, reservedBytes) != nil {
			return errorf(KindOverloaded, "there is no memory for a value of %d bytes; try again", r.ValueBytes)
		}
		err = s.DoCache(ctx, r)
	}
	defer memory.Release(reservedBytes)
	switch {
	case err != nil && ctx.Err() != nil:
		return TimeoutError(r.Shard, timeout)
	case err != nil:
		return err
	case r.Op.IsRead():
		rates.delivery().ForceCharge(flow.Volume{Bytes: int64(len(r.Key) + len(r.Result))})
		keep(r.Result)
	}
	return CacheError(r)
}

// DoGroups executes requests[i] on shards[i] and blocks until all have completed or ctx ends.
// Requests for local shards run concurrently. The other requests are forwarded to their leaders one
// at a time, and an error from forwarding is returned unchanged.
func (s *Service) DoGroups(ctx context.Context, shards []*shard.Shard, requests []*queue.Admin) error {
	done := make(completionChan, len(requests))
	for i, r := range requests {
		if !shards[i].ServedLocally() {
			if err := r.CallLeaderOffCore(ctx, shards[i]); err != nil {
				return err
			}
			done <- struct{}{}
			continue
		}
		g := &GroupOperation{Request: r, Shard: shards[i]}
		d := s.dispatchers[g.Shard.Owner()]
		err := d.loop.PostOffCore(core.Func(func(l *core.Loop) { d.SubmitGroupDeferred(l, g, done) }))
		if err != nil {
			return err
		}
	}
	for range requests {
		if err := done.wait(ctx); err != nil {
			return err
		}
	}
	return nil
}
