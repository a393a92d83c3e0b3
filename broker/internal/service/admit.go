package service

import (
	"context"
	"slices"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/netio/flow"
	"felix/wal/record"
)

// AdmitPublish validates a publish and records the client as its publisher. p.Shard must be set. If
// the client expects an acknowledgement, requestBytes is charged to the tenant's quota; otherwise
// the caller must use ChargeUnacked. AdmitPublish never blocks. The error is an *Error.
func (s *Session) AdmitPublish(p *Publish, requestBytes int) error {
	p.Publisher, p.CallerIdentity = s.Principal, s.EncodedIdentity()
	if err := s.service.admitPublish(s.Core, s.Rates, p, requestBytes); err != nil {
		return err
	}
	if !p.WantsAck {
		// ChargeUnacked has covered only the request, not the copies of its key.
		s.unchargedPublishes.Bytes += p.KeyExpansionBytes()
	}
	return nil
}

func (s *Service) admitPublish(core flow.Core, rates *Rates, p *Publish, requestBytes int) error {
	if err := s.checkPublish(rates.account, p); err != nil || !p.WantsAck {
		return err
	}
	return rates.ChargePublish(core, requestBytes+int(p.KeyExpansionBytes()), p.RecordCount)
}

// checkPublish validates a publish and checks the tenant's storage quota.
func (s *Service) checkPublish(account *Account, p *Publish) error {
	// Records that were decoded from JSON can be a third larger than their request, and no
	// subscriber would accept an event frame of that size.
	if limit := s.limits.Load().FrameBytes; len(p.Records) > limit {
		return errorf(KindInvalid, "the batch has %d bytes, with %d for the length of each record, and "+
			"max_frame_bytes is %d; publish smaller batches", len(p.Records), record.LengthPrefixBytes, limit)
	}
	if err := checkKeys(&p.Append); err != nil {
		return err
	}
	if err := s.checkDeliveryTimes(p); err != nil {
		return err
	}
	if err := checkMessageIDs(&p.Append); err != nil {
		return err
	}
	if p.Compressed != nil && !p.MayStoreCompressed() {
		p.Compressed = nil
	}
	p.selectCodec()
	if !isStateCleanup(&p.Append) {
		if err := s.admitStorage(account, p.Shard.Stream(), p.BodyBytes()); err != nil {
			return err
		}
	}
	keyBytes := p.RepeatedKeyBytes()
	if limit := shard.KeyExpansionLimit(len(p.Records)); keyBytes > int64(limit) {
		return errorf(KindInvalid, "a key of %d bytes for each of %d records exceeds %d bytes; "+
			"publish smaller batches", len(p.Key), p.RecordCount, limit)
	}
	return checkReadable(&p.Append)
}

// isStateCleanup reports whether a is exempt from the storage quota because it only deletes keyed state, which
// no trim can free. Such a commit also appends an event, so the exemption ends when the shard's records are as
// large as its state.
func isStateCleanup(a *shard.Append) bool {
	isPut := func(c shard.StateChange) bool { return !c.Delete }
	if a.Commit == nil || len(a.Commit.Changes) == 0 || slices.ContainsFunc(a.Commit.Changes, isPut) {
		return false
	}
	recordBytes := inspect.StoredBytes(a.Shard) + inspect.RemoteBytes(a.Shard)
	return recordBytes+int64(len(a.Records)) < a.Shard.KeyedStateBytesOffCore()
}

// checkKeys returns an error if a's stream is compacted and a record would be stored without a key. It does not
// visit the records of other streams. A batch can pass while the policy is changing; compaction keeps its records.
func checkKeys(a *shard.Append) error {
	stream := a.Shard.Stream()
	getsRoutingKey := a.Key != nil && !a.HasAttributes
	if getsRoutingKey || !stream.Compaction().IsEnabled() {
		return nil
	}
	for r := range record.All(a.Records) {
		if !a.HasAttributes || r[0]&record.FlagHasKey == 0 {
			return errorf(KindInvalid, "stream %s is compacted by key, but a record has no key; "+
				"nothing was stored, give every record a key", stream.Config.Name)
		}
	}
	return nil
}

// checkMessageIDs validates the message IDs of a batch and sets a.HasIDs.
func checkMessageIDs(a *shard.Append) (err error) {
	if !a.HasAttributes || a.FromKafka {
		return nil
	}
	a.HasIDs, err = record.CheckIDs(a.Records)
	switch {
	case err != nil:
		return errorf(KindInvalid, "header %s: %v", record.IDHeader, err)
	case a.HasIDs && a.Commit != nil:
		return errorf(KindInvalid, "a conditional publish cannot have a message ID; remove the header %s, "+
			"because the expected offset already prevents duplicates", record.IDHeader)
	}
	return nil
}

// AdmitCacheWrite checks the tenant's storage quota for a write to a cache, and charges the write
// to the publish quota as one record. It never blocks. The error has KindQuotaExceeded.
func (s *Session) AdmitCacheWrite(cache *shard.Stream, keyAndValueBytes int) error {
	return s.service.admitCacheWrite(s.Core, s.Rates, cache, keyAndValueBytes)
}

func (s *Service) admitCacheWrite(core flow.Core, rates *Rates, cache *shard.Stream, keyAndValueBytes int) error {
	if err := s.admitStorage(rates.account, cache, keyAndValueBytes); err != nil {
		return err
	}
	return rates.ChargePublish(core, keyAndValueBytes, 1)
}

// ChargeUnacked records a fire-and-forget publish against the tenant's quota. Normally it returns
// true, and the next call of Throttle waits until the quota covers the publish.
//
// If Limits.ShedUnacked is set, it charges the quota immediately and returns false if the quota is
// exhausted. The caller then drops the publish and calls CountShedForQuota.
func (s *Session) ChargeUnacked(bytes int, records uint32) (accepted bool) {
	volume := flow.Volume{Bytes: int64(bytes), Records: int64(records)}
	if s.service.limits.Load().ShedUnacked {
		return s.Rates.publish().TryCharge(s.Core, volume)
	}
	s.unchargedPublishes.Bytes += volume.Bytes
	s.unchargedPublishes.Records += volume.Records
	return true
}

// CountShedForQuota counts a fire-and-forget publish that was dropped because ChargeUnacked
// returned false. target is nil if the stream is unknown.
func (s *Session) CountShedForQuota(target *shard.Stream, records uint32) {
	s.Account.counters.quotaShed.Add(1)
	s.Rates.RecordHit(quota.PublishRate)
	s.countShed(target, records)
}

// CountShedForMemory counts a fire-and-forget publish that was dropped because there was no memory
// to read it into. target is nil if the stream is unknown.
func (s *Session) CountShedForMemory(target *shard.Stream, records uint32) {
	s.Account.counters.queueShed.Add(1)
	s.countShed(target, records)
}

func (s *Session) countShed(target *shard.Stream, records uint32) {
	if target != nil {
		target.CountShedPublish(records)
	}
	s.service.shedBeforeDispatch.Add(1)
}

// ChargeResponse records response bytes that were sent to the client. The next call of Throttle
// waits until the tenant's delivery quota covers them. ChargeResponse is safe for concurrent use
// and never blocks.
func (s *Session) ChargeResponse(bytes int) {
	if s.Rates.delivery().IsLimited() {
		s.unchargedResponseBytes.Add(int64(bytes))
	}
}

// NeedsThrottle reports whether Throttle may block. The handler should then stop reading at the end
// of the current request.
func (s *Session) NeedsThrottle() bool {
	return s.unchargedResponseBytes.Load() > 0 || !s.tryChargePendingPublishes()
}

// tryChargePendingPublishes charges the session's outstanding fire-and-forget publishes to the quota
// if that is possible without waiting. It reports whether none remain outstanding.
func (s *Session) tryChargePendingPublishes() bool {
	if s.unchargedPublishes == (flow.Volume{}) {
		return true
	}
	if !s.Rates.publish().TryCharge(s.Core, s.unchargedPublishes) {
		return false
	}
	s.unchargedPublishes = flow.Volume{}
	return true
}

// Throttle blocks until the tenant's quotas have covered the session's fire-and-forget publishes and
// its responses. It returns early when stop is closed or the connection ends. The caller must not
// hold memory that other clients may be waiting for.
func (s *Session) Throttle(stop <-chan struct{}) {
	readBytes := s.unchargedResponseBytes.Swap(0)
	if readBytes > 0 {
		s.waitForDeliveryQuota(s.conn.Context(), stop, readBytes)
	}
	if s.tryChargePendingPublishes() {
		return
	}
	if rate := s.Rates.publish(); rate.IsLimited() {
		s.Account.counters.quotaWaits.Add(1)
		s.Rates.RecordHit(quota.PublishRate)
		rate.Charge(s.conn.Context(), stop, s.unchargedPublishes)
	}
	s.unchargedPublishes = flow.Volume{}
}

// admitStorage is like checkStorageQuota, but also measures the tenant's usage in the background as soon as its
// writes may have reached the quota. The writes alone cannot tell, because they may replace other data.
func (s *Service) admitStorage(a *Account, target *shard.Stream, bytes int) error {
	err := a.checkStorageQuota(target)
	if err != nil || !target.Config.Durable || a.bytesUntilStorageCheck.Load() <= 0 {
		return err
	}
	left := a.bytesUntilStorageCheck.Add(-int64(bytes))
	if left <= 0 && left+int64(bytes) > 0 {
		go s.updateStorageQuotaState(a)
	}
	return nil
}

// checkStorageQuota returns an error if target is durable and the tenant has reached its storage
// quota or its fair share of the disk.
func (a *Account) checkStorageQuota(target *shard.Stream) error {
	atQuota, atShare := a.storageQuotaReached.Load(), a.diskShareReached.Load()
	if !atQuota && !atShare || !target.Config.Durable {
		return nil
	}
	a.Usage.RecordHit(quota.StoredBytes)
	if target.Shards()[0].IsRetentionPaused() {
		return errorf(KindQuotaExceeded, "tenant %q has reached its storage quota or its fair share of the disk, and "+
			"nothing was stored; retention and compaction by key are paused, so ask an operator to "+
			"run `felix storage resume-retention`, free other data, or raise the quota", a.tenant,
		).retryAfter(StorageRetryDelay)
	}
	if target.Compaction().IsEnabled() { // a trim would delete current values
		return errorf(KindQuotaExceeded, "tenant %q has reached its storage quota or its fair share of the disk, and "+
			"nothing was stored; wait for the compaction of stream %s, free other data, or raise the quota",
			a.tenant, target.Config.Name,
		).retryAfter(StorageRetryDelay)
	}
	if atShare {
		return errorf(KindQuotaExceeded, "tenant %q uses as much disk space as is still free, which is its fair "+
			"share, and nothing was stored; delete or trim streams, or set a storage quota", a.tenant,
		).retryAfter(StorageRetryDelay)
	}
	return errorf(KindQuotaExceeded, "tenant %q has reached its storage quota of %d bytes and nothing was "+
		"stored; delete or trim streams, delete unused keys or Kafka groups, or raise the quota",
		a.tenant, a.Usage.Limit(quota.StoredBytes),
	).retryAfter(StorageRetryDelay)
}

// AwaitDeliveryQuota blocks until the tenant's delivery rate allows sending bytes to a subscriber, or
// until ctx ends. It is safe for concurrent use.
func (s *Session) AwaitDeliveryQuota(ctx context.Context, bytes int) {
	s.waitForDeliveryQuota(ctx, nil, int64(bytes))
}

func (s *Session) waitForDeliveryQuota(ctx context.Context, stop <-chan struct{}, bytes int64) {
	rate, volume := s.Rates.delivery(), flow.Volume{Bytes: bytes}
	if !rate.TryCharge(s.Core, volume) {
		s.Rates.RecordHit(quota.DeliveryRate)
		rate.Charge(ctx, stop, volume)
	}
}
