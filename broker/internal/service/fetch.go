package service

import (
	"errors"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/shard"
	"felix/fanout"
	"felix/netio/flow"
	"felix/wal"
)

// This file supports protocols whose clients pull records with a logread.Fetch. If the delivery quota is exhausted, the
// response asks such a client to pause.

// FetchError converts the error of a logread.FetchPart of s to an *Error. It returns nil and a
// *fanout.CursorError unchanged.
func FetchError(s *shard.Shard, err error) error {
	_, isCursorError := errors.AsType[*fanout.CursorError](err)
	_, isCorruption := errors.AsType[*wal.CorruptionError](err)
	switch {
	case err == nil || isCursorError:
		return err
	case errors.Is(err, fanout.ErrDeleted) || s.Stream().Deleted():
		return ShardError(model.StreamDeleted, s)
	case errors.Is(err, model.ErrNotLeader) || !s.ServedLocally():
		return ShardError(model.NotLeader, s)
	case isCorruption || errors.Is(err, model.ErrTierLost):
		return errorf(KindDataLost, "%v", err)
	}
	return errorf(KindStorageFailed, "read %s: %v", shardName(s), err)
}

// ChargeDelivery charges bytes that the client has read to the tenant's delivery quota, even if the quota is
// exhausted. It returns the time until the quota allows the next read, or 0. With 0 bytes it only returns that
// time. It is safe for concurrent use and never blocks.
func (s *Session) ChargeDelivery(bytes int) (delay time.Duration) {
	delay = s.Rates.delivery().ChargeInFull(s.Core, flow.Volume{Bytes: int64(bytes)})
	if delay > 0 {
		s.Rates.RecordHit(quota.DeliveryRate)
	}
	return delay
}

// DeliveryBytesPerSec returns the lower delivery quota, or 0 if there is none. It is safe for concurrent use.
func (s *Session) DeliveryBytesPerSec() int64 {
	return s.Rates.delivery().BytesPerSec()
}

// DeliveryAllowanceBytes returns the size of the largest response that the handler may send now; see
// flow.Quota.Allowance. It is safe for concurrent use.
func (s *Session) DeliveryAllowanceBytes() int64 {
	return s.Rates.delivery().Allowance().Bytes
}
