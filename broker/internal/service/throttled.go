package service

import (
	"context"
	"time"

	"felix/broker/internal/quota"
	"felix/netio/flow"
)

// This file supports protocols that slow a client down at its rate quota instead of rejecting its publishes.

// AdmitUncharged is like AdmitPublish, but leaves the tenant's rate quota to ChargeAccepted.
func (s *Session) AdmitUncharged(p *Publish) error {
	p.Publisher, p.CallerIdentity = s.Principal, s.EncodedIdentity()
	return s.service.checkPublish(s.Account, p)
}

// ChargeAccepted charges publishes that the handler accepts regardless of the tenant's rate quota. It returns the
// time until the quota allows further publishes, or 0. It never blocks.
func (s *Session) ChargeAccepted(volume flow.Volume) time.Duration {
	rate := s.Account.publishLimiter.Load()
	if rate == nil {
		return 0
	}
	return rate.ChargeInFull(s.Core, volume)
}

// AwaitPublishQuota blocks while the tenant's rate quota is exhausted, or until ctx ends. The caller must not hold
// memory that other clients may be waiting for.
func (s *Session) AwaitPublishQuota(ctx context.Context) {
	if rate := s.Account.publishLimiter.Load(); rate != nil {
		s.Account.counters.quotaWaits.Add(1)
		s.Account.Usage.RecordHit(quota.PublishRate)
		rate.Charge(ctx, nil, flow.Volume{})
	}
}
