package shard

import (
	"fmt"
	"time"

	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/core"
	"felix/wal/record"
)

// This file forwards cache requests to the leader of their shard.
//
//	request   flags(idempotent), op, condition, TTL in ns, version, delta, producer, sequence,
//	          max result bytes, cursor, key, value
//	response  version, expected sequence, value size, counter, flags(applied, found), result

const kindCacheRequest route.Kind = 2

// keyCountsCall returns the key statistics of a shard.
var keyCountsCall = route.Method[struct{}, CacheContents]{Name: "key_counts"}

func init() {
	HandleForwarded(kindCacheRequest, decodeCacheRequest)
	Handle(&keyCountsCall, OnLoop(keyCountsOf))
}

func keyCountsOf(s *Shard, _ struct{}) CacheContents { return s.keyCounts() }

// An outboundCacheRequest is a CacheRequest with the methods of route.Ordered.
type outboundCacheRequest CacheRequest

func (r *outboundCacheRequest) Kind() route.Kind { return kindCacheRequest }

func (r *outboundCacheRequest) Traits(t route.Target) route.Traits {
	return route.Traits{IsRead: r.Op.IsRead(), IsIdempotent: r.Idempotent && Of(t).Stream().Config.Durable}
}

func (r *outboundCacheRequest) Execute(l *core.Loop, t route.Target) {
	Of(t).submitCacheLocal(l, (*CacheRequest)(r))
}

func (r *outboundCacheRequest) Finish(l *core.Loop, _ route.Target, o model.Outcome) {
	r.Outcome = r.FinalOutcome(o)
	r.Done.OnCacheResponse(l, (*CacheRequest)(r))
}

func (r *outboundCacheRequest) AppendRequest(dst []byte, _ route.Target) []byte {
	dst = record.AppendUvarints(dst, record.PackFlags(r.Idempotent),
		uint64(r.Op), uint64(r.Condition), uint64(r.TTL), uint64(r.Version),
		uint64(r.Delta), r.ProducerID, r.Sequence, uint64(r.MaxResultBytes), r.Cursor)
	return record.AppendBytes(record.AppendBytes(dst, r.Key), r.Value)
}

func (r *outboundCacheRequest) ParseResponse(body []byte) bool {
	f := record.NewDecoder(body)
	r.CurrentVersion, r.ExpectedSequence = f.Offset(), f.Uvarint()
	r.ValueBytes, r.Counter = int(f.Uvarint()), int64(f.Uvarint())
	f.UnpackFlags(&r.Applied, &r.Found)
	r.Result = append(r.Result[:0], f.Rest()...)
	return !f.Failed()
}

// An inboundCacheRequest is an Inbound for a CacheRequest. Key and Value point into the frame.
type inboundCacheRequest struct {
	route.Reply
	CacheRequest
}

func decodeCacheRequest(f *Forwarded) error {
	r := new(inboundCacheRequest)
	r.Done = r
	f.UnpackFlags(&r.Idempotent)
	r.Op = CacheOp(f.Uvarint())
	r.Condition = CacheCondition(f.Uvarint())
	r.TTL = time.Duration(f.Uvarint())
	r.Version = f.Offset()
	r.Delta = int64(f.Uvarint())
	r.ProducerID = f.Uvarint()
	r.Sequence = f.Uvarint()
	r.MaxResultBytes = int(f.Uvarint())
	r.Cursor = f.Uvarint()
	r.Key = f.Bytes()
	r.Value = f.Bytes()
	return f.AcceptOrdered(r, &r.ForwardState, model.Access{Object: model.AccessKey, Op: uint8(r.Op), Name: r.Key}, 0)
}

func (r *inboundCacheRequest) Bind(s *Shard) error {
	r.Shard = s
	switch {
	case r.Op >= cacheOpCount || r.Condition > IfVersion:
		return fmt.Errorf("unknown cache operation %d or condition %d", r.Op, r.Condition)
	case len(r.Key) > MaxKeyBytes:
		return fmt.Errorf("key of %d bytes is too long", len(r.Key))
	case len(r.Value) > MaxForwardedPayloadBytes:
		return fmt.Errorf("value of %d bytes is too large", len(r.Value))
	case r.TTL < 0 || r.TTL > MaxTTL:
		return fmt.Errorf("time to live of %v is out of range", r.TTL)
	}
	return nil
}

func (r *inboundCacheRequest) Submit(l *core.Loop) { r.Shard.SubmitCache(l, &r.CacheRequest) }

// OnCacheResponse implements CacheCompleter.
func (r *inboundCacheRequest) OnCacheResponse(l *core.Loop, _ *CacheRequest) { r.Respond(l, r.Outcome) }

func (r *inboundCacheRequest) AppendResponse(dst []byte) []byte {
	dst = record.AppendUvarints(dst, uint64(r.CurrentVersion), r.ExpectedSequence, uint64(r.ValueBytes),
		uint64(r.Counter), record.PackFlags(r.Applied, r.Found))
	return append(dst, r.Result...)
}
