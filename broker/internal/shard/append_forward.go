package shard

import (
	"errors"
	"fmt"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// This file forwards appends to the leader of their shard.
//
//	request   flags(attributed, idempotent, has key, has deadline, conditional, has IDs, transactional), shard count,
//	          count, producer, sequence, [expected offset], [txn.ID], key, publisher, decoded bytes,
//	          records or compressed body
//	response  base offset, expected sequence, duplicates
//
// The decoded size is 0 unless the records are compressed.
//
// An append that may have keys has the sender's shard count if the stream has grown, and otherwise 0. The leader
// waits until it knows that count, so that it stores the records after its derived.GrowthMark.

const kindAppend route.Kind = 1

// MaxForwardedPayloadBytes limits the records or the value of a forwarded request. It equals the
// largest frame that a client may send.
const MaxForwardedPayloadBytes = 16 << 20

func init() { HandleForwarded(kindAppend, decodeAppend) }

// An outboundAppend is an Append with the methods of route.Ordered.
type outboundAppend Append

// enqueue passes a to the leader of s; see route.Enqueue.
func (a *Append) enqueue(l *core.Loop, s *Shard, maybeApplied bool) {
	if a.DelaysRedirect {
		route.Enqueue(l, s.Target(), outboundKafkaAppend{(*outboundAppend)(a)}, maybeApplied)
		return
	}
	route.Enqueue(l, s.Target(), (*outboundAppend)(a), maybeApplied)
}

func (a *outboundAppend) Kind() route.Kind { return kindAppend }

func (a *outboundAppend) Traits(t route.Target) route.Traits {
	return route.Traits{
		IsIdempotent: a.Idempotent && a.Commit == nil && Of(t).log != nil,
		IsLocalOnly:  a.FromKafka || a.Commit != nil && a.Commit.Changes != nil,
	}
}

func (a *outboundAppend) Execute(l *core.Loop, t route.Target) {
	a.routedTo = Of(t)
	Of(t).appender.appendLocal(l, (*Append)(a))
}

func (a *outboundAppend) Finish(l *core.Loop, t route.Target, o model.Outcome) {
	a.routedTo = Of(t)
	(*Append)(a).finish(l, o)
}

func (a *outboundAppend) AppendRequest(dst []byte, t route.Target) []byte {
	isTransactional := (*Append)(a).isTransactional()
	var shardCount uint32
	if stream := Of(t).stream; (a.Key != nil || a.HasAttributes) && len(stream.Growths()) > 0 {
		shardCount = stream.ShardCount()
	}
	dst = record.AppendUvarints(dst,
		record.PackFlags(a.HasAttributes, a.Idempotent, a.Key != nil, a.Deadline != 0, a.Commit != nil, a.HasIDs,
			isTransactional),
		uint64(shardCount), uint64(a.RecordCount), a.ProducerID, a.Sequence)
	if a.Commit != nil {
		dst = record.AppendUvarints(dst, uint64(a.Commit.ExpectedOffset))
	}
	if isTransactional {
		dst = a.Transaction.AppendTo(dst)
	}
	dst = record.AppendBytes(record.AppendBytes(dst, a.Key), a.Publisher)
	if a.Compressed != nil {
		return record.AppendBytes(record.AppendUvarints(dst, uint64(len(a.Records))), a.Compressed)
	}
	return record.AppendBytes(record.AppendUvarints(dst, 0), a.Records)
}

func (a *outboundAppend) ParseResponse(body []byte) bool {
	f := record.NewDecoder(body)
	base, expected := f.Offset(), f.Uvarint()
	duplicates, err := record.ParseDuplicates(f.Rest(), a.RecordCount)
	if err != nil || f.Failed() {
		return false
	}
	a.BaseOffset, a.ExpectedSequence = base, expected
	a.Duplicates = duplicates
	return true
}

// An inboundAppend is an Inbound for an Append. Its slices point into the frame.
type inboundAppend struct {
	route.Reply
	Append // Deadline is a duration until Submit
	// decodedBytes is the size of Records if they arrived compressed. The tenant is charged for them during the append.
	decodedBytes int
}

func decodeAppend(f *Forwarded) error {
	a := new(inboundAppend)
	return a.decode(f, a)
}

// decode reads the fields of a and accepts the request in, which is a or embeds it.
func (a *inboundAppend) decode(f *Forwarded, in Inbound) error {
	a.Done = a
	var keyed, timed, conditional, transactional bool
	f.UnpackFlags(&a.HasAttributes, &a.Idempotent, &keyed, &timed, &conditional, &a.HasIDs, &transactional)
	senderShards := uint32(f.Uvarint())
	a.RecordCount, a.ProducerID, a.Sequence = uint32(f.Uvarint()), f.Uvarint(), f.Uvarint()
	if conditional {
		a.Commit = &Commit{ExpectedOffset: f.Offset(), HasExpectedOffset: true}
	}
	if transactional {
		a.Transaction = txn.DecodeID(&f.Decoder.Decoder)
	}
	if key := f.Bytes(); keyed {
		a.Key = key
	}
	if previous, ok := f.Previous().(*inboundAppend); ok {
		a.Publisher = previous.Publisher // usually unchanged, which saves an allocation
	}
	if name := f.Bytes(); string(name) != a.Publisher {
		a.Publisher = string(name)
	}
	a.decodedBytes = int(f.UpTo(MaxForwardedPayloadBytes))
	if a.decodedBytes > 0 {
		a.Compressed = f.Bytes()
	} else {
		a.Records = f.Bytes()
	}
	if timed {
		a.Deadline = route.LeaderWaitTimeout
	}
	return f.AcceptOrdered(in, &a.ForwardState, model.Access{Object: model.AccessRecords}, senderShards)
}

func (a *inboundAppend) Bind(s *Shard) error {
	a.Shard = s
	config := &s.stream.Config
	switch {
	case config.Kind == model.KindCache:
		return fmt.Errorf("cannot append records to cache %s", config.Name)
	case a.Commit != nil && !config.Durable:
		return fmt.Errorf("conditional append to in-memory stream %s is not supported", config.Name)
	case len(a.Key) > MaxForwardedPayloadBytes:
		return fmt.Errorf("key of %d bytes is too long", len(a.Key))
	case a.RepeatedKeyBytes() > MaxKeyExpansionBytes:
		return fmt.Errorf("key of %d bytes is too long to copy into %d records", len(a.Key), a.RecordCount)
	case len(a.Publisher) > record.MaxPublisherBytes:
		return fmt.Errorf("publisher name of %d bytes is too long", len(a.Publisher))
	case len(a.Records) > MaxForwardedPayloadBytes:
		return fmt.Errorf("batch of %d bytes is too large", len(a.Records))
	}
	if a.decodedBytes > 0 {
		if err := a.expand(); err != nil {
			return err
		}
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
		a.Timestamps = record.TimestampsOf(a.Records)
		return record.CheckAttributes(a.Records, 0)
	}
	return nil
}

func (a *inboundAppend) Submit(l *core.Loop) {
	if a.Deadline != 0 {
		a.Deadline += l.Now()
	}
	a.chargeDecoded(1)
	a.Shard.Append(l, &a.Append)
}

// OnAppended implements AppendCompleter.
func (a *inboundAppend) OnAppended(l *core.Loop, _ *Append) {
	a.chargeDecoded(-1)
	a.Respond(l, a.Outcome)
}

func (a *inboundAppend) AppendResponse(dst []byte) []byte {
	return a.Duplicates.AppendEncoded(record.AppendUvarints(dst, uint64(a.BaseOffset), a.ExpectedSequence))
}
