package shard

import (
	"errors"
	"fmt"
	"slices"

	"felix/broker/internal/dedup"
	"felix/broker/internal/model"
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
	case config.Kind == model.KindCache:
		return fmt.Errorf("cannot append records to cache %s", config.Name)
	case a.Commit != nil && !config.Durable:
		return fmt.Errorf("conditional append to in-memory stream %s is not supported", config.Name)
	case len(a.Key) > MaxKeyBytes:
		return fmt.Errorf("key of %d bytes is too long", len(a.Key))
	case a.KeyExpansionBytes() > MaxKeyExpansionBytes:
		return fmt.Errorf("key of %d bytes is too long to copy into %d records", len(a.Key), a.RecordCount)
	case len(a.Publisher) > record.MaxPublisherBytes:
		return fmt.Errorf("publisher name of %d bytes is too long", len(a.Publisher))
	case len(a.Records) > maxForwardedPayloadBytes:
		return fmt.Errorf("batch of %d bytes is too large", len(a.Records))
	}
	size, err := record.Check(a.Records, a.RecordCount)
	if err != nil {
		return err
	}
	if size != len(a.Records) {
		return fmt.Errorf("%d unexpected bytes after the last record", len(a.Records)-size)
	}
	if a.HasIDs {
		if !a.HasAttributes || a.Commit != nil {
			return errors.New("a batch with message IDs must have attributes and no condition")
		}
		if _, err := record.CheckIDs(a.Records); err != nil {
			return err
		}
	}
	if a.HasAttributes {
		return record.CheckAttributes(a.Records, 0)
	}
	return nil
}

// validate checks a forwarded cache request.
func (r *CacheRequest) validate() error {
	switch {
	case r.Op >= cacheOpCount || r.Condition > IfVersion:
		return fmt.Errorf("unknown cache operation %d or condition %d", r.Op, r.Condition)
	case len(r.Key) > MaxKeyBytes:
		return fmt.Errorf("key of %d bytes is too long", len(r.Key))
	case len(r.Value) > maxForwardedPayloadBytes:
		return fmt.Errorf("value of %d bytes is too large", len(r.Value))
	case r.TTL < 0 || r.TTL > MaxTTL:
		return fmt.Errorf("time to live of %v is out of range", r.TTL)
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

// settleOps lists the operations that a GroupSettlement may have.
var settleOps = []GroupOp{GroupAck, GroupNack, GroupExtend, GroupStartAttempt, GroupReleasePrefetched}

// validate checks a remote call to shard s.
func (q *RPCRequest) validate(s *Shard) error {
	switch {
	case q.Method == rpcHandover:
		return q.Handover.validate(s)
	case q.Method == rpcFindIDs && (q.IDs == nil || len(q.IDs.IDs) > dedup.MaxLookupIDs):
		return fmt.Errorf("method %s requires a request for at most %d IDs", q.Method, dedup.MaxLookupIDs)
	case q.Method == rpcDeadLetter:
		return s.checkHasGroups()
	case q.Method != rpcGroup && q.Method != rpcConfigureGroup:
		return nil
	case q.Group == nil:
		return fmt.Errorf("method %s requires a group request", q.Method)
	case q.Group.Wait:
		return fmt.Errorf("method %s cannot wait", q.Method)
	}
	return q.Group.validate(s)
}

// validate checks a handover request to shard s. q may be nil.
func (q *handoverRequest) validate(s *Shard) error {
	if q == nil || q.MaxKeys < 0 || q.MaxKeys > maxHandoverKeys {
		return fmt.Errorf("method %s requires a request for at most %d keys", rpcHandover, maxHandoverKeys)
	}
	if err := s.checkHasGroups(); err != nil {
		return err
	}
	return record.CheckName("group", q.Group)
}

// checkHasGroups returns an error unless the shard can have consumer groups.
func (s *Shard) checkHasGroups() error {
	if config := &s.stream.Config; !config.Durable || config.Kind == model.KindCache {
		return fmt.Errorf("%s has no consumer groups", config.Name)
	}
	return nil
}

// validate checks a group request of another node to shard s.
func (r *GroupRequest) validate(s *Shard) error {
	if err := s.checkHasGroups(); err != nil {
		return err
	}
	switch {
	case r.Op == groupUnusedOp:
		return fmt.Errorf("group operation %d is unknown", r.Op)
	case r.MaxRecords < 0 || r.MaxBytes < 0:
		return fmt.Errorf("negative poll limit: %d records, %d bytes", r.MaxRecords, r.MaxBytes)
	}
	if err := r.Config.Check(); err != nil {
		return err
	}
	for _, settle := range r.Settlements {
		if !slices.Contains(settleOps, settle.Op) {
			return fmt.Errorf("operation %d is not allowed in a settlement", settle.Op)
		}
		if settle.To-settle.From > MaxPollRecords {
			return fmt.Errorf("settlement range [%d, %d) is invalid or too long", settle.From, settle.To)
		}
	}
	for _, claim := range r.Claims {
		if claim.To-claim.From > MaxPollRecords {
			return fmt.Errorf("claim range [%d, %d) is invalid or too long", claim.From, claim.To)
		}
	}
	return record.CheckStoredGroupName(r.Group)
}
