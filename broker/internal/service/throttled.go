package service

import (
	"context"
	"time"

	"felix/broker/internal/base/quota"
	"felix/core/pace"
	"felix/netio/flow"
)

// This file supports protocols that slow a client down at its rate quota instead of rejecting its publishes.

// AdmitUncharged is like AdmitPublish, but leaves the tenant's rate quota to ChargeAccepted.
func (s *Session) AdmitUncharged(p *Publish) error {
	p.Publisher, p.CallerIdentity = s.Principal, s.EncodedIdentity()
	return s.service.checkPublish(s.Account, p)
}

// PublishAllowance returns the largest batch that the handler may accept now; see flow.Quota.Allowance.
func (s *Session) PublishAllowance() flow.Volume {
	return s.Rates.publish().Allowance()
}

// RejectForAllowance records that the handler has rejected a batch of at least the given volume, because it
// exceeds PublishAllowance. AwaitPublishQuota then waits until a retry can succeed.
func (s *Session) RejectForAllowance(volume flow.Volume) {
	s.Account.counters.quotaRejected.Add(1)
	s.Rates.RecordHit(quota.PublishRate)
	if s.Rates.publish().IsLarge(volume) {
		s.awaitsLargeBatches = true
	}
}

// ChargeAccepted charges a batch that the handler has accepted, even if the tenant's rate quota is exhausted. It
// returns the time until this session may publish again, or 0. It never blocks.
func (s *Session) ChargeAccepted(volume flow.Volume) time.Duration {
	rate := s.Rates.publish()
	delay := rate.ChargeInFull(s.Core, volume)
	s.awaitsLargeBatches = s.awaitsLargeBatches || rate.IsLarge(volume)
	return max(delay, s.largeBatchDelay())
}

// largeBatchDelay returns how much longer the session must wait because it has sent a large batch.
func (s *Session) largeBatchDelay() (delay time.Duration) {
	if s.awaitsLargeBatches {
		delay = s.Rates.publish().LargeBatchDelay()
	}
	s.awaitsLargeBatches = delay > 0
	return delay
}

// AwaitPublishQuota blocks until the tenant's rate quota lets the session publish, or until ctx ends. The caller
// must not hold memory that other clients may be waiting for.
func (s *Session) AwaitPublishQuota(ctx context.Context) {
	s.Account.counters.quotaWaits.Add(1)
	s.Rates.RecordHit(quota.PublishRate)
	for delay := s.largeBatchDelay(); delay > 0; delay = s.largeBatchDelay() {
		if !pace.Sleep(ctx, min(delay, time.Second)) { // The operator may change the quota meanwhile.
			return
		}
	}
	s.Rates.publish().Charge(ctx, nil, flow.Volume{})
}
