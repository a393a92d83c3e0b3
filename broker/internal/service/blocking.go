package service

import (
	"context"

	"felix/broker/internal/cache"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/core"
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
