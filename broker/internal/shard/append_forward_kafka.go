package shard

import (
	"errors"

	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/route"
	"felix/wal/record"
)

// This file forwards the batches of idempotent Kafka producers; see Append.DelaysRedirect.
//
//	request   flags(may resume), record sequence, the request of append_forward.go
//	response  start offset, log append time, the response of append_forward.go

const kindKafkaAppend route.Kind = 16

func init() { HandleForwarded(kindKafkaAppend, decodeKafkaAppend) }

// An outboundKafkaAppend is the route.Ordered for an Append with DelaysRedirect.
type outboundKafkaAppend struct{ *outboundAppend }

func (a outboundKafkaAppend) Kind() route.Kind { return kindKafkaAppend }

func (a outboundKafkaAppend) Traits(t route.Target) route.Traits {
	traits := a.outboundAppend.Traits(t)
	traits.DelaysRedirect = true
	return traits
}

func (a outboundKafkaAppend) AppendRequest(dst []byte, t route.Target) []byte {
	dst = record.AppendUvarints(dst, record.PackFlags(a.MayResume), uint64(a.RecordSequence))
	return a.outboundAppend.AppendRequest(dst, t)
}

func (a outboundKafkaAppend) ParseResponse(body []byte) bool {
	f := record.NewDecoder(body)
	start, appendMillis := f.Offset(), f.Uvarint()
	if f.Failed() || !a.outboundAppend.ParseResponse(f.Rest()) {
		return false
	}
	a.StartOffset = start
	a.LogAppendMillis = int64(appendMillis)
	return true
}

// An inboundKafkaAppend is the Inbound for an outboundKafkaAppend.
type inboundKafkaAppend struct{ inboundAppend }

func decodeKafkaAppend(f *Forwarded) error {
	a := new(inboundKafkaAppend)
	a.FromKafka = true
	f.UnpackFlags(&a.MayResume)
	a.RecordSequence = dedup.RecordSequence(f.Uvarint())
	return a.decode(f, a)
}

func (a *inboundKafkaAppend) Bind(s *Shard) error {
	if !a.Idempotent || !a.RecordSequence.IsValidFor(a.RecordCount) || !a.HasAttributes || a.HasIDs || a.Commit != nil {
		return errors.New("a Kafka batch must have attributes and a matching sequence, without IDs or a condition")
	}
	return a.inboundAppend.Bind(s)
}

func (a *inboundKafkaAppend) AppendResponse(dst []byte) []byte {
	dst = record.AppendUvarints(dst, uint64(a.StartOffset), uint64(a.LogAppendMillis))
	return a.inboundAppend.AppendResponse(dst)
}
