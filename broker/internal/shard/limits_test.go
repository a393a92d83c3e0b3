package shard

import (
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/route"
	"felix/netio/kafkabatch"
	"felix/wal/record"
)

// oneShard is a Directory that finds one shard and permits everything.
type oneShard struct{ shard *Shard }

func (oneShard) Lane(uint64) *Lane                              { return nil }
func (d oneShard) Shard(uint64, uint32) (*Shard, model.Outcome) { return d.shard, model.Pending }
func (oneShard) AwaitCatalog(isReady func() bool) bool          { return isReady() }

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
	large := record.Append(nil, make([]byte, 10_000))
	body, _ := kafkabatch.Compress(nil, kafkabatch.CodecZstd, large, false)
	compressed := &outboundAppend{Records: large, RecordCount: 1, Compressed: body}
	check(t, "a valid compressed append", parse(compressed), nil)
	check(t, "only the body is sent", len(compressed.AppendRequest(nil, s.Target())) < len(body)+20, true)
	for name, a := range map[string]*outboundAppend{
		"a truncated body":  {Records: large, RecordCount: 1, Compressed: body[:30]},
		"a larger body":     {Records: one, RecordCount: 1, Compressed: body},
		"a miscounted body": {Records: large, RecordCount: 2, Compressed: body},
		"a key and a body":  {Records: large, RecordCount: 1, Compressed: body, Key: one},
		"too few records":   {Records: one, RecordCount: 2},
		"too many records":  {Records: one},
		"bad attributes":    {Records: one, RecordCount: 1, HasAttributes: true},
		"long key":          {Records: one, RecordCount: 1, Key: make([]byte, MaxForwardedPayloadBytes+1)},
		"long publisher":    {Records: one, RecordCount: 1, Publisher: strings.Repeat("p", 256)},
	} {
		if parse(a) == nil {
			t.Errorf("an append with %s is accepted", name)
		}
	}
}
