package catalog

import (
	"fmt"
	"math/rand/v2"
	"os"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/replicate"
	"felix/replicate/balance"
	"felix/replicate/placement"
)

// TestBalancerConvergesAtScale doubles a cluster with 100,000 shards from 32 to 64 brokers. It applies the
// planned moves to a catalog state, and logs their number and the size of the snapshot.
func TestBalancerConvergesAtScale(t *testing.T) {
	if os.Getenv("FELIX_TEST_LONG") != "1" {
		t.Skip("set FELIX_TEST_LONG=1")
	}
	const nodes, lanes, shardCount = 64, 256, 100_000
	rng := rand.New(rand.NewPCG(1, 1))
	st := newState()
	apply := func(e *entry) *stream {
		e.Revision = st.revision + 1
		created, _, err := st.apply(e)
		if err != nil {
			t.Fatal(err)
		}
		return created
	}
	snapshotBytes := func() int { return len(st.snapshot().encode()) }

	// The first half of the lanes is led by the first half of the nodes.
	in := &balance.Input{Leaders: nodes, MaxMoves: MaxMoves / 2}
	step := new(placement.Step)
	for i := range nodes {
		in.Disks = append(in.Disks, balance.Disk{FreeBytes: 8 << 40, TotalBytes: 8 << 40})
		step.Nodes = append(step.Nodes, placement.Node{ID: placement.NodeID(i + 1), Name: fmt.Sprint("node", i), Cores: 4})
	}
	for i := range lanes {
		leader := i / 4
		disks := []int{leader, (leader + 1 + i%4) % nodes, (leader + 17 + 9*(i%4)) % nodes}
		in.Lanes = append(in.Lanes, balance.Lane{Leader: leader, Disks: disks})
		lane := placement.Lane{
			ID: uint64(i), HashSeed: rng.Uint64(), PreferredLeader: placement.NodeID(leader + 1), AcceptsShards: i < lanes/2,
		}
		for _, disk := range disks {
			id := replicate.ReplicaID(1, placement.NodeID(disk+1))
			lane.Replicas = append(lane.Replicas, placement.Replica{ID: id, Role: placement.RoleVoter})
		}
		step.Lanes = append(step.Lanes, lane)
	}
	step.Lanes = append(step.Lanes, placement.Lane{ID: replicate.CatalogLane})
	apply(&entry{Op: opChangeLayout, LayoutStep: step})
	addBytes := func(s *balance.Shard, sign int64) {
		for _, disk := range in.Lanes[s.Lane].Disks {
			in.Disks[disk].FreeBytes -= sign * s.Bytes
		}
	}

	var streams []*stream
	for _, class := range []struct{ streams, shards int }{{100, 256}, {500, 64}, {2000, 12}, {18_400, 1}} {
		for range class.streams {
			ids := st.layout.AssignShards(class.shards, st.shardCountByLane)
			streams = append(streams, apply(&entry{Op: opCreateStream, ShardLanes: ids, Config: &model.StreamConfig{
				Tenant: "t", Namespace: "n", Name: fmt.Sprint("stream", len(streams)), Shards: uint32(class.shards), Durable: true,
			}}))
			bytes, traffic := rng.ExpFloat64()*(256<<20), rng.ExpFloat64()*(64<<10)
			shards := make([]balance.Shard, len(ids))
			for i, id := range ids {
				skew := 0.5 + rng.Float64()
				if rng.IntN(1000) == 0 {
					skew *= 50
				}
				shards[i] = balance.Shard{Lane: int(id), Bytes: int64(bytes * skew), Traffic: traffic * skew}
				addBytes(&shards[i], 1)
			}
			in.Streams = append(in.Streams, balance.Stream{Shards: shards})
		}
	}
	bytesBefore := snapshotBytes()

	moves, rounds := 0, 0
	var result balance.Result
	var lastPlan time.Duration
	for isAtRest := false; !isAtRest; rounds++ {
		start := time.Now()
		result = balance.Plan(in)
		lastPlan = time.Since(start)
		for _, m := range result.Moves {
			s, target, index := &in.Streams[m.Stream].Shards[m.Shard], streams[m.Stream], uint32(m.Shard)
			generation := target.placements[index].LastMove + 1
			apply(&entry{
				Op: opFinishMove, StreamID: target.ID,
				Move: &Move{Shard: index, Generation: generation, FromLane: uint64(s.Lane), ToLane: uint64(m.ToLane)},
				Placements: map[uint32]model.Placement{index: {
					Generation: generation, LastMove: generation, Revision: st.revision + 1, HashSeed: rng.Uint64(), TermBase: 1,
				}},
			})
			addBytes(s, -1)
			s.Lane = m.ToLane
			addBytes(s, 1)
		}
		st.moves.unannounced = nil
		isAtRest = len(result.Moves) == 0
		moves += len(result.Moves)
		if moves > shardCount {
			t.Fatalf("not at rest after %d moves: %+v", moves, result)
		}
	}
	t.Logf("%d moves in %d rounds; bytes within %.1f %%, traffic within %.1f %%; a plan at rest takes %v",
		moves, rounds, 100*result.BytesDeviation, 100*result.TrafficDeviation, lastPlan)
	t.Logf("the snapshot has grown from %d to %d bytes", bytesBefore, snapshotBytes())
	if result.UnevenStreams > 0 || result.BytesDeviation > 0.15 || result.TrafficDeviation > 0.15 {
		t.Errorf("at rest with %+v", result)
	}
}
