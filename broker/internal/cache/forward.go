package cache

import (
	"context"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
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
var keyCountsCall = route.Method[struct{}, cachestate.Counts]{Name: "key_counts"}

func init() {
	shard.HandleForwarded(kindCacheRequest, decodeRequest)
	shard.Handle(&keyCountsCall, inspect.OnLoop(keyCountsOf))
}

// keyCountsOf returns the key statistics of a shard. It runs on the shard's loop.
func keyCountsOf(s *shard.Shard, _ struct{}) cachestate.Counts {
	if c, ok := s.Attachments[shard.KeyService].(*store); ok {
		return c.Counts()
	}
	return cachestate.Counts{}
}

// CountsOffCore returns the key counts and size of a cache, summed over its shards. It must not be
// called on an event loop. It returns ctx.Err() if ctx ends first.
func CountsOffCore(ctx context.Context, s *shard.Stream) (all cachestate.Counts, err error) {
	parts, err := inspect.Shards(ctx, s.Shards(), &keyCountsCall, keyCountsOf, struct{}{})
	for _, part := range parts {
		all.Values += part.Values
		all.Counters += part.Counters
		all.Bytes += part.Bytes
	}
	return all, err
}

// An outboundRequest is a Request with the methods of route.Ordered.
type outboundRequest Request

func (r *outboundRequest) Kind() route.Kind { return kindCacheRequest }

func (r *outboundRequest) Traits(t route.Target) route.Traits {
	return route.Traits{IsRead: r.Op.IsRead(), IsIdempotent: r.Idempotent && shard.Of(t).Stream().Config.Durable}
}

func (r *outboundRequest) Execute(l *core.Loop, t route.Target) {
	submitLocal(l, shard.Of(t), (*Request)(r))
}

func (r *outboundRequest) Finish(l *core.Loop, _ route.Target, o model.Outcome) {
	r.Outcome = r.FinalOutcome(o)
	r.Done.OnCacheResponse(l, (*Request)(r))
}

func (r *outboundRequest) AppendRequest(dst []byte, _ route.Target) []byte {
	dst = record.AppendUvarints(dst, record.PackFlags(r.Idempotent),
		uint64(r.Op), uint64(r.Condition), uint64(r.TTL), uint64(r.Version),
		uint64(r.Delta), r.ProducerID, r.Sequence, uint64(r.MaxResultBytes), r.Cursor)
	return record.AppendBytes(record.AppendBytes(dst, r.Key), r.Value)
}

func (r *outboundRequest) ParseResponse(body []byte) bool {
	f := record.NewDecoder(body)
	r.CurrentVersion, r.ExpectedSequence = f.Offset(), f.Uvarint()
	r.ValueBytes, r.Counter = int(f.Uvarint()), int64(f.Uvarint())
	f.UnpackFlags(&r.Applied, &r.Found)
	r.Result = append(r.Result[:0], f.Rest()...)
	return !f.Failed()
}

// An inboundRequest is an Inbound for a Request. Key and Value point into the frame.
type inboundRequest struct {
	route.Reply
	Request
}

func decodeRequest(f *shard.Forwarded) error {
	r := new(inboundRequest)
	r.Done = r
	f.UnpackFlags(&r.Idempotent)
	r.Op = Op(f.Uvarint())
	r.Condition = Condition(f.Uvarint())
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

func (r *inboundRequest) Bind(s *shard.Shard) error {
	r.Shard = s
	switch {
	case r.Op >= opCount || r.Condition > IfVersion:
		return fmt.Errorf("unknown cache operation %d or condition %d", r.Op, r.Condition)
	case len(r.Key) > shard.MaxKeyBytes:
		return fmt.Errorf("key of %d bytes is too long", len(r.Key))
	case len(r.Value) > shard.MaxForwardedPayloadBytes:
		return fmt.Errorf("value of %d bytes is too large", len(r.Value))
	case r.TTL < 0 || r.TTL > MaxTTL:
		return fmt.Errorf("time to live of %v is out of range", r.TTL)
	}
	return nil
}

func (r *inboundRequest) Submit(l *core.Loop) { Submit(l, r.Shard, &r.Request) }

// OnCacheResponse implements Completer.
func (r *inboundRequest) OnCacheResponse(l *core.Loop, _ *Request) { r.Respond(l, r.Outcome) }

func (r *inboundRequest) AppendResponse(dst []byte) []byte {
	dst = record.AppendUvarints(dst, uint64(r.CurrentVersion), r.ExpectedSequence, uint64(r.ValueBytes),
		uint64(r.Counter), record.PackFlags(r.Applied, r.Found))
	return append(dst, r.Result...)
}
