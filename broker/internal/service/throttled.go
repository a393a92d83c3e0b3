package service

import (
	"time"

	"felix/netio/flow"
)

// This file supports protocols that slow a client down at its rate quota instead of rejecting its publishes.

// AdmitUncharged is like AdmitPublish, but leaves the tenant's rate quota to ChargeAccepted.
func (s *Session) AdmitUncharged(p *Publish) error {
	p.Publisher, p.CallerIdentity = s.Principal, s.EncodedIdentity()
	return s.service.checkPublish(s.Account, p)
}

// ChargeAccepted charges publishes that the handler accepts regardless of the tenant's rate quota. If the
// quota is exhausted, it returns the least time for which the next call of Throttle will block, and
// otherwise 0. It never blocks.
func (s *Session) ChargeAccepted(volume flow.Volume) time.Duration {
	rate := s.Account.publishLimiter.Load()
	if rate == nil || rate.TryCharge(s.Core, volume) {
		return 0
	}
	delay := rate.ChargeOrDelay(s.Core, flow.Volume{})
	s.unchargedPublishes.Bytes += volume.Bytes
	s.unchargedPublishes.Records += volume.Records
	return max(delay, time.Millisecond)
}
