package shard

import (
	"bytes"
	"context"
	"encoding/json"
	"strings"
	"testing"

	"felix/broker/internal/changelog"
	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/core"
	"felix/wal/record"
)

// oneShard is a Directory that finds one shard and permits everything.
type oneShard struct{ shard *Shard }

func (oneShard) Lane(uint64) *Lane                              { return nil }
func (d oneShard) Shard(uint64, uint32) (*Shard, model.Outcome) { return d.shard, model.Pending }
func (oneShard) AwaitCatalog(isReady func() bool) bool          { return isReady() }

func (oneShard) Serve(NodeID, []byte, func(context.Context) (any, []byte, error)) {}

func (oneShard) Authorize(caller []byte, _ *Stream, _ model.Access) bool {
	return string(caller) != "mallory"
}

func TestInvalidForwardedRequestsAreRejected(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	ln := s.log.lane
	s.raftLane.Store(ln)
	parse := func(r route.Request) error {
		head := record.AppendUvarints(nil, 1, 2, uint64(r.Kind()), s.ID(), 0, 0)
		_, err := ln.ParseRequestsOffCore(oneShard{s}, 1, r.AppendRequest(head, s.Target()))
		return err
	}
	one := record.Append(nil, []byte("payload"))
	if err := parse(&outboundAppend{Records: one, RecordCount: 1}); err != nil {
		t.Fatalf("a valid append: %v", err)
	}
	for name, a := range map[string]*outboundAppend{
		"too few records":  {Records: one, RecordCount: 2},
		"too many records": {Records: one},
		"bad attributes":   {Records: one, RecordCount: 1, HasAttributes: true},
		"long key":         {Records: one, RecordCount: 1, Key: make([]byte, 1<<16)},
		"long publisher":   {Records: one, RecordCount: 1, Publisher: strings.Repeat("p", 256)},
	} {
		if parse(a) == nil {
			t.Errorf("an append with %s is accepted", name)
		}
	}
	for name, r := range map[string]*outboundCacheRequest{
		"an unknown operation": {Op: 200},
		"a long key":           {Key: make([]byte, 1<<16)},
	} {
		if parse(r) == nil {
			t.Errorf("a request with %s is accepted", name)
		}
	}
}

func TestInvalidRemoteCallsAreRejected(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	stored := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	inMemory := b.stream(model.StreamConfig{Name: "m"}).Shards()[0]
	endless := []GroupSettlement{{Op: GroupAck, From: 1}}
	for i, test := range []struct {
		shard    *Shard
		method   string
		argument any
	}{
		{stored, "group", nil},
		{stored, "group", GroupRequest{Op: GroupSeek, Group: strings.Repeat("g", 300)}},
		{stored, "group", GroupRequest{Op: groupUnusedOp, Group: "g"}},
		{stored, "group", GroupRequest{Op: GroupSettle, Group: "g", Settlements: endless}},
		{inMemory, "group", GroupRequest{Group: "g"}},
		{inMemory, "dead_letter", DeadLetter{ChangelogCopyOffset: 1}},
	} {
		argument, err := json.Marshal(test.argument)
		check(t, "error of the encoding", err, nil)
		if _, _, err := route.ServeCall(t.Context(), test.shard.Target(), test.method, argument); err == nil {
			t.Errorf("call %d is accepted", i)
		}
	}
}

// Every record of a page carries the key of its batch, also in the response to another broker.
func TestPageCountsTheBatchKeyForEachRecord(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	const count = 1000
	b.publish(s, &Append{
		Records: bytes.Repeat(record.AppendWithAttributes(nil, "", false, nil, nil), count), RecordCount: count,
		HasAttributes: true, Key: make([]byte, MaxKeyBytes),
	})
	for at := record.Offset(0); at < count; {
		page, next, err := s.ReadOffCore(context.Background(), at, 0, 0, 0)
		if err != nil || len(page) == 0 || page[0].Offset != at || next != at+record.Offset(len(page)) {
			t.Fatalf("at %d: %d records up to %d, %v", at, len(page), next, err)
		}
		if keyBytes := len(page) * len(page[0].Key); keyBytes > logread.MaxPageBytes {
			t.Fatalf("a page has %d bytes of keys", keyBytes)
		}
		at = next
	}
	poll := b.must(s, GroupRequest{MaxRecords: count})
	poll.Release() // so that the records are read from the log
	const maxBytes = 256 << 10
	claimed, err := poll.RecordsOffCore(nil, maxBytes, 0)
	if err != nil || len(claimed)*len(claimed[0].Key) > maxBytes {
		t.Errorf("a poll has %d records with the key, %v", len(claimed), err)
	}
}

func TestDeadLetteringHoldsFewRecordsAtATime(t *testing.T) {
	const records = 6
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for range records {
		b.publish(s, payloads(strings.Repeat("x", maxUncommittedDeadLetterBytes/2)))
		b.must(s, GroupRequest{MaxRecords: 1}).Release()
	}
	done := make(groupDone, records)
	b.on(s, func(l *core.Loop) {
		for offset := range record.Offset(records) {
			s.SubmitGroup(l, &GroupRequest{Op: GroupDeadLetter, Group: "g", Offset: offset, Done: done})
		}
		check(t, "waiting requests", len(s.host.deadLetterQueues[s.tenant].waiting), records-maxDeadLetterReads)
	})
	for range records {
		check(t, "outcome", b.waitGroup(done).Outcome, model.Succeeded)
	}
	b.on(s, func(*core.Loop) { check(t, "queues", len(s.host.deadLetterQueues), 0) })
}

// A steppingDownOwner makes its changelog block all requests.
type steppingDownOwner struct{ changelog.Owner }

func (steppingDownOwner) ServedLocally() bool  { return false }
func (steppingDownOwner) IsSteppingDown() bool { return true }
func (steppingDownOwner) Closed() bool         { return false }
func (steppingDownOwner) UpdateUsage()         {}

// A blockedRequest is never served.
type blockedRequest struct{ changelog.Request }

func (blockedRequest) SpaceNeeded() (int, bool) { return 0, false }

func TestDeadLetterRequestsDoNotKeepTheirRecords(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.publish(s, payloads(strings.Repeat("x", 1<<20), strings.Repeat("y", 1<<20)))
	b.must(s, GroupRequest{MaxRecords: 2}).Release()
	if r := b.must(s, GroupRequest{Op: GroupDeadLetter}); r.deadRecord != nil {
		t.Error("a finished request still holds its record")
	}

	// While requests wait for a busy log, further records are not kept in memory.
	done := make(groupDone, 1)
	r := &GroupRequest{Op: GroupDeadLetter, Group: "g", Offset: 1, Done: done, shard: s}
	r.deadRecord = &DeadRecord{Payload: make([]byte, 1<<20)}
	b.on(s, func(l *core.Loop) {
		busy := s.Host().Changelogs.NewLog(changelog.Config{Owner: steppingDownOwner{}})
		for range maxBlockedDeadLetterBytes>>20 + 1 {
			busy.Submit(l, blockedRequest{})
		}
		s.groups.changelog = busy
		s.groups.submitDeadLetter(l, r)
		s.groups.changelog = s.Changelog()
	})
	if len(done) == 0 || r.Outcome != model.Overloaded || r.deadRecord != nil {
		t.Errorf("the outcome is %v, want overloaded", r.Outcome)
	}
}

func TestCompactorForgetsDeletedStreamsAtOnce(t *testing.T) {
	b := openBroker(t, options{}, durable{dir: t.TempDir()})
	stream := b.stream(model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true})
	s := stream.Shards()[0]
	b.put(s, "k", "v", 0)
	b.on(s, func(l *core.Loop) {
		check(t, "tracked before", s.Changelog().Stats().IsTracked, true)
		s.close(l)
		check(t, "tracked afterwards", s.Changelog().Stats().IsTracked, false)
	})
}
