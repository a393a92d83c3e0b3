package shard

import (
	"fmt"
	"reflect"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/dedup"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/shard/route/routetest"
	"felix/core"
	"felix/core/golden"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestEnumNumbersAreStable(t *testing.T) {
	var text strings.Builder
	for o := range model.NumOutcomes {
		fmt.Fprintf(&text, "outcome %d %v\n", o, model.Outcome(o))
	}
	golden.Check(t, "testdata/outcomes.txt", text.String())

	checkNumbered(t, model.Pending, model.Appended, model.Duplicate, model.SequenceGap, model.UnknownProducer, model.SequenceExpired,
		model.SequenceReused, model.StreamDeleted, model.Overloaded, model.DiskFull, model.TooLarge, model.StorageFailed, model.OutcomeUnknown,
		model.OffsetMismatch, model.Succeeded, model.KeyMemoryFull, model.PossiblyStale, model.CounterOverflow, model.OffsetOutOfRange,
		model.NotDelivered, model.StaleClaim, model.DeadLetterNotFound, model.TooManyGroups, model.DeadLettersFull, model.NotLeader, model.NoLeader,
		model.LeaderLost, model.Forbidden, model.GroupNotFound, model.KeyQuotaReached, model.GroupQuotaReached, model.GroupMemoryFull, model.Moved)
	checkNumbered(t, model.KindStream, model.KindQueue, model.KindCache)
	checkNumbered(t, model.ConsistencyLeader, model.ConsistencyQuorum)
	checkNumbered(t, model.AtLeastOnce, model.AtMostOnce)
	checkNumbered(t, changelog.KindGroup, changelog.KindCache, changelog.KindIdempotentWrite)
	checkNumbered[uint8](t, route.FrameConsensus, route.FrameRequests, route.FrameResponses)
}

// checkNumbered checks that values are numbered 0, 1, 2 and so on.
func checkNumbered[T ~uint8](t *testing.T, values ...T) {
	t.Helper()
	for i, v := range values {
		if int(v) != i {
			t.Errorf("value %d of %T has the number %d", i, v, uint8(v))
		}
	}
}

func TestJSONFormats(t *testing.T) {
	formats := map[string]any{
		"stream_config.json":   new(model.StreamConfig),
		"stream_settings.json": new(model.Settings),
		"origin.json":          new(model.Origin),
		"placement.json":       new(model.Placement),
	}
	routetest.CheckCall(t, &trimCall)
	routetest.CheckCall(t, &findIDsCall)
	routetest.CheckCall(t, &fenceIfEmptyCall)
	for name, value := range formats {
		t.Run(name, func(t *testing.T) {
			golden.Fields(t, "testdata/"+name, value)
		})
	}
}

// recordingPeers is a Peers that keeps the last frame that was sent.
type recordingPeers struct {
	Peers
	frame []byte
}

func (p *recordingPeers) Flush() {}

func (p *recordingPeers) Self() NodeID { return 2 }

func (p *recordingPeers) Send(_ NodeID, _ int, head []byte, parts ...[]byte) bool {
	p.frame = append([]byte(nil), head...)
	for _, partition := range parts {
		p.frame = append(p.frame, partition...)
	}
	return true
}

// RoundTrip takes the two requests of submit from a follower to the leader, and the response to the second
// request back. serve checks and completes the decoded second request. The frames must match their golden files.
func RoundTrip(t *testing.T, name string, submit func(*core.Loop, *Shard), serve func(*core.Loop, *Shard, route.Inbound)) {
	const laneID, term, leader, follower = 7, 9, 1, 2
	h, _ := idleStream(t, HostConfig{}, 1)
	peers := &recordingPeers{}
	h.router.JoinOffCore(peers)
	ln := h.LaneOffCore(laneID, 0)
	ln.link.SetLeader(route.Leader{Node: leader, Term: term})
	s := &Shard{stream: NewStream(3, model.StreamConfig{Durable: true}), host: h, index: 1}
	s.raftLane.Store(ln)
	s.notServing.Store(true)
	submit(h.loop, s)
	ln.link.Dispatch(h.loop)

	fields := record.NewDecoder(golden.Hex(t, "testdata/"+name+"_request_frame.hex", peers.frame))
	check(t, "frame kind", fields.Uvarint(), route.FrameRequests)
	check(t, "lane", fields.Uvarint(), laneID)
	frame, err := ln.ParseRequestsOffCore(oneShard{s}, follower, fields.Rest())
	if err != nil {
		t.Fatal(err)
	}
	check(t, "caller", string(frame.Caller), "caller")
	serve(h.loop, s, frame.Previous())
	h.router.Flush(h.loop)

	fields = record.NewDecoder(golden.Hex(t, "testdata/"+name+"_response_frame.hex", peers.frame))
	check(t, "frame kind", fields.Uvarint(), route.FrameResponses)
	check(t, "lane", fields.Uvarint(), laneID)
	ln.link.OnResponses(h.loop, leader, fields.Rest())
}

func TestForwardedAppendFormat(t *testing.T) {
	want := Append{
		Records: record.Append(nil, []byte("payload")), RecordCount: 1, Idempotent: true, ProducerID: 11, Sequence: 12,
		Key: []byte("key"), Publisher: "ann", Commit: &Commit{ExpectedOffset: 13, HasExpectedOffset: true},
		Deadline: route.LeaderWaitTimeout,
	}
	a := outboundAppend(want)
	a.Done = make(completion, 1)
	a.CallerIdentity = []byte("caller")
	submit := func(l *core.Loop, s *Shard) {
		route.Enqueue(l, s.Target(), new(a), false)
		route.Enqueue(l, s.Target(), &a, false)
	}
	RoundTrip(t, "append", submit, func(l *core.Loop, s *Shard, request route.Inbound) {
		in := request.(*inboundAppend)
		want.Shard, want.Done, want.ForwardState = s, in, in.ForwardState
		if !reflect.DeepEqual(in.Append, want) {
			t.Errorf("decoded append %+v, want %+v", in.Append, want)
		}
		in.BaseOffset, in.ExpectedSequence = 31, 32
		in.finish(l, model.SequenceGap)
	})
	check(t, "response", fmt.Sprint(a.Outcome, a.BaseOffset, a.ExpectedSequence), "sequence_gap 31 32")
}

func TestForwardedTransactionalAppendFormat(t *testing.T) {
	a := payloads("payload")
	a.Transaction = txn.ID{Producer: txn.Producer{ID: 11, Epoch: 12}, Number: 13}
	a.Done = make(completion, 1)
	a.CallerIdentity = []byte("caller")
	submit := func(l *core.Loop, s *Shard) { a.enqueue(l, s, false) }
	RoundTrip(t, "transactional_append", submit, func(l *core.Loop, _ *Shard, request route.Inbound) {
		in := request.(*inboundAppend)
		check(t, "transaction", in.Transaction, a.Transaction)
		in.finish(l, model.NotInTransaction)
	})
	check(t, "outcome", a.Outcome, model.NotInTransaction)
}

func TestForwardedKafkaAppendFormat(t *testing.T) {
	want := Append{
		Records: record.AppendWithAttributes(nil, "key", true, nil, []byte("payload")), RecordCount: 1,
		HasAttributes: true, FromKafka: true, Publisher: "ann",
		Idempotent: true, ProducerID: 11, RecordSequence: dedup.NewRecordSequence(2, 12, 1), MayResume: true,
	}
	a := want
	a.DelaysRedirect = true
	a.Done = make(completion, 1)
	a.CallerIdentity = []byte("caller")
	submit := func(l *core.Loop, s *Shard) {
		link := s.Lane().link
		leader := link.Leader()
		link.StepDown()
		link.SetLeader(leader)
		a.enqueue(l, s, false)
	}
	RoundTrip(t, "kafka_append", submit, func(l *core.Loop, s *Shard, request route.Inbound) {
		in := request.(*inboundKafkaAppend)
		want.Shard, want.Done, want.ForwardState = s, &in.inboundAppend, in.ForwardState
		want.Timestamps = record.TimestampsOf(want.Records)
		if !reflect.DeepEqual(in.Append, want) {
			t.Errorf("decoded append %+v, want %+v", in.Append, want)
		}
		in.RecordSequence = dedup.NewRecordSequence(2, 12, 2)
		if in.Bind(s) == nil {
			t.Error("the sequence of two records was accepted for one record")
		}
		in.BaseOffset, in.StartOffset, in.LogAppendMillis = 31, 30, 33
		in.finish(l, model.Appended)
	})
	check(t, "outcome", a.Outcome, model.Appended)
	check(t, "response", fmt.Sprint(a.BaseOffset, a.StartOffset, a.LogAppendMillis), "31 30 33")
}

func TestForwardedPayloadLimitCoversClientFrames(t *testing.T) {
	check(t, "MaxForwardedPayloadBytes", MaxForwardedPayloadBytes, wire.MaxFrameBytes)
}
