package shard

import (
	"fmt"
	"slices"

	"felix/wal/record"
)

// This file validates the requests of other brokers. Shards, the log and the wire encoders assume
// valid input and panic otherwise. A client's request is validated by the broker that receives it,
// but a faulty peer must not be able to crash this broker either.

// maxForwardedPayloadBytes limits the records or the value of a forwarded request. It equals the
// largest frame that a client may send.
const maxForwardedPayloadBytes = 16 << 20

// validate checks a forwarded append to shard s.
func (a *Append) validate(s *Shard) error {
	config := &s.stream.Config
	switch {
	case config.Kind == KindCache:
		return fmt.Errorf("append to cache %s", config.Name)
	case a.Commit != nil && !config.Durable:
		return fmt.Errorf("conditional append to in-memory stream %s", config.Name)
	case len(a.Key) > MaxKeyBytes:
		return fmt.Errorf("key of %d bytes", len(a.Key))
	case a.KeyCopyBytes() > MaxKeyCopyBytes:
		return fmt.Errorf("key of %d bytes for each of %d records", len(a.Key), a.Count)
	case len(a.Publisher) > record.MaxPublisherBytes:
		return fmt.Errorf("publisher of %d bytes", len(a.Publisher))
	case len(a.Records) > maxForwardedPayloadBytes:
		return fmt.Errorf("batch of %d bytes", len(a.Records))
	}
	size, err := record.Check(a.Records, a.Count)
	if err != nil {
		return err
	}
	if size != len(a.Records) {
		return fmt.Errorf("%d bytes after the last record", len(a.Records)-size)
	}
	if a.Attributed {
		return record.CheckAttributes(a.Records, 0)
	}
	return nil
}

// validate checks a forwarded request for a key.
func (r *CacheRequest) validate() error {
	switch {
	case r.Op > AddCounter || r.Condition > IfVersion:
		return fmt.Errorf("operation %d with condition %d", r.Op, r.Condition)
	case len(r.Key) > MaxKeyBytes:
		return fmt.Errorf("key of %d bytes", len(r.Key))
	case len(r.Value) > maxForwardedPayloadBytes:
		return fmt.Errorf("value of %d bytes", len(r.Value))
	case r.TTL < 0 || r.TTL > MaxTTL:
		return fmt.Errorf("time to live of %v", r.TTL)
	}
	return nil
}

// validate checks a forwarded request. A request without a shard is only rejected, never applied.
func (in *inboundRequest) validate() error {
	switch {
	case in.Shard == nil:
		return nil
	case in.cache != nil:
		return in.cache.validate()
	}
	return in.Append.validate(in.Shard)
}

// settleOps are the operations of a GroupSettlement.
var settleOps = []GroupOp{GroupAck, GroupNack, GroupExtend, GroupStart, GroupRelease}

// validate checks a remote call to shard s.
func (q *RPCRequest) validate(s *Shard) error {
	aboutGroup := q.Method == "group" || q.Method == "relay"
	if !aboutGroup && q.Method != "letter" {
		return nil
	}
	if config := &s.stream.Config; !config.Durable || config.Kind == KindCache {
		return fmt.Errorf("%s has no consumer groups", config.Name)
	}
	if !aboutGroup {
		return nil
	}
	r := q.Group
	switch {
	case r == nil:
		return fmt.Errorf("method %s without a group request", q.Method)
	case r.Op == groupMoveDeadLetter:
		return fmt.Errorf("group operation %d", r.Op)
	case r.MaxRecords < 0 || r.MaxBytes < 0:
		return fmt.Errorf("poll for %d records and %d bytes", r.MaxRecords, r.MaxBytes)
	case len(r.Config.RetryDelays) > MaxRetryDelays:
		return fmt.Errorf("%d retry delays", len(r.Config.RetryDelays))
	}
	for _, settle := range r.Settlements {
		if !slices.Contains(settleOps, settle.Op) {
			return fmt.Errorf("settle operation %d", settle.Op)
		}
		if settle.To-settle.From > MaxPollRecords {
			return fmt.Errorf("settle of offsets [%d, %d)", settle.From, settle.To)
		}
	}
	for _, claim := range r.Claims {
		if claim.To-claim.From > MaxPollRecords {
			return fmt.Errorf("claim of offsets [%d, %d)", claim.From, claim.To)
		}
	}
	return record.CheckName("group", r.Group)
}
