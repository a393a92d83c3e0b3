package cache

import (
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/shard/route/routetest"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

func TestEnumNumbersAreStable(t *testing.T) {
	shardtest.Check(t, "operations", [...]Op{GetValue, PutValue, DeleteValue, GetCounter, AddCounter}, [...]Op{0, 1, 2, 3, 4})
	shardtest.Check(t, "conditions", [...]Condition{Always, IfAbsent, IfVersion}, [...]Condition{0, 1, 2})
}

func TestKeyCountsFormat(t *testing.T) {
	routetest.CheckCall(t, &keyCountsCall)
}

// oneShard is a directory that allows every request for its only shard.
type oneShard struct {
	shard.Directory
	only *shard.Shard
}

func (d oneShard) Shard(uint64, uint32) (*shard.Shard, model.Outcome) { return d.only, model.Pending }
func (oneShard) AwaitCatalog(isReady func() bool) bool                { return isReady() }
func (oneShard) Authorize([]byte, *shard.Stream, model.Access) bool   { return true }

func TestInvalidForwardedRequestsAreRejected(t *testing.T) {
	b := Open(t, shardtest.Options{}, shardtest.OnSimulatedDisk())
	s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	b.On(s, func(*core.Loop) { shard.SetServedForTest(s, true) })
	ln := shard.FindLane(b.Hosts, s.LaneID())
	parse := func(r route.Request) error {
		head := record.AppendUvarints(nil, 1, 2, uint64(r.Kind()), s.ID(), 0, 0)
		_, err := ln.ParseRequestsOffCore(oneShard{only: s}, 1, r.AppendRequest(head, s.Target()))
		return err
	}
	shardtest.Check(t, "error of a valid request", parse(&outboundRequest{Key: []byte("k")}), nil)
	for name, r := range map[string]*outboundRequest{
		"an unknown operation": {Op: 200},
		"a long key":           {Key: make([]byte, 1<<16)},
	} {
		if parse(r) == nil {
			t.Errorf("a request with %s is accepted", name)
		}
	}
}
