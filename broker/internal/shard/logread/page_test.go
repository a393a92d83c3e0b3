package logread_test

import (
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/wal/record"
)

// An appendingSource publishes a record in the loop pass of a read. That record is acknowledged while it is
// still in the ring's open frame.
type appendingSource struct {
	logread.Source
	shard *shard.Shard
}

func (s appendingSource) Bounds() (start, end record.Offset) {
	a := shardtest.Payloads("open")
	a.Shard, a.Done = s.shard, make(shardtest.Completion, 1)
	s.shard.Append(s.shard.Host().Loop(), a)
	return s.Source.Bounds()
}

func TestPageOfInMemoryShardIncludesTheOpenFrame(t *testing.T) {
	b := shardtest.New(t, shardtest.Options{})
	s := b.Stream(model.StreamConfig{Name: "s"}).Shards()[0]
	b.Append(s, shardtest.Payloads("sealed"))
	log := s.Log()
	log.Source = appendingSource{log.Source, s}
	page, next, err := log.Read(0, 0, 0, 0)
	shardtest.Check(t, "error", err, nil)
	shardtest.Check(t, "records", len(page), 2)
	shardtest.Check(t, "next offset", next, 2)
}
