package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/perf/harness/internal/swarm"
	"felix/perf/load"
)

const movesPath = "/v1/shard-moves"

// moveSteps lists the messages with which the destination of a move logs its steps. The last step is
// followed by the deletion of the source.
var moveSteps = []string{"move: copying", "move: fencing", "move: switching", "move: moved"}

func newMoveRequest(kind, name string, shard uint32, lane uint64) api.MoveRequest {
	return api.MoveRequest{TenantID: "default", Namespace: "default", Kind: kind, Stream: name, Shard: shard, Lane: &lane}
}

// moveRandomShards keeps moving the shards of a standalone broker between its first two lanes, until ctx
// ends. It returns the number of moves that it has started.
func moveRandomShards(ctx context.Context, b *load.Node) (started int) {
	for ctx.Err() == nil {
		stream := fsyncModes[mathrand.N(len(fsyncModes))]
		request := newMoveRequest("stream", stream, mathrand.Uint32N(swarm.DrivenShards), mathrand.Uint64N(2))
		var result api.MoveResult
		// The request fails if the shard is already moving, or if the broker has been killed.
		if _, err := b.REST.Do(ctx, http.MethodPost, movesPath, request, &result); err == nil && result.Move != nil {
			started++
		}
		<-time.After(mathrand.N(5 * time.Millisecond))
	}
	return started
}

// prepareForMoves makes the brokers log each step of a move, and leaves all moves to the scenario.
func prepareForMoves(k *cluster) { k.setEnv("FELIX_LOG_LEVEL=debug", "FELIX_BALANCER=false") }

// planMove returns the request that moves a shard to a lane with another leader, and its dry run.
func (k *cluster) planMove(kind, name string, shard uint32) (api.MoveRequest, api.ShardMove) {
	report, err := k.Nodes[0].REST.Cluster(k.ctx)
	k.Must(err)
	for {
		lane := report.Lanes[mathrand.N(len(report.Lanes)-1)] // the catalog's lane is last
		request := newMoveRequest(kind, name, shard, lane.ID)
		request.DryRun = true
		result, err := k.requestMove(0, request)
		k.Must(err)
		if move := result.Move; move != nil && move.FromNode != move.ToNode {
			request.DryRun = false
			return request, *move
		}
	}
}

// requestMove repeats a request for up to electionWait while the broker rejects it for lack of a leader. That can happen
// at any time, because brokers transfer lanes when one of them is slow.
func (k *cluster) requestMove(broker int, request api.MoveRequest) (api.MoveResult, error) {
	deadline := time.Now().Add(electionWait)
	for {
		var result api.MoveResult
		status, err := k.Nodes[broker].REST.Do(k.ctx, http.MethodPost, movesPath, request, &result)
		lacksLeader := status == http.StatusConflict && strings.Contains(err.Error(), "leader")
		if !lacksLeader || time.Now().After(deadline) {
			return result, err
		}
		k.Logf("the request for a move is repeated: %v", err)
		<-time.After(pollInterval)
	}
}

func (k *cluster) startMove(broker int, request api.MoveRequest) error {
	_, err := k.requestMove(broker, request)
	return err
}

// awaitMove waits until a broker reports that the planned move has ended and that no move is running.
func (k *cluster) awaitMove(broker int, planned api.ShardMove) api.ShardMove {
	isRunning := func(m api.ShardMove) bool { return m.State != api.MoveDone && m.State != api.MoveRolledBack }
	isPlanned := func(m api.ShardMove) bool {
		return m.Stream == planned.Stream && m.Shard == planned.Shard && m.Attempt == planned.Attempt
	}
	for {
		var moves api.List[api.ShardMove]
		_, err := k.Nodes[broker].REST.Do(k.ctx, http.MethodGet, movesPath, nil, &moves)
		k.Must(err)
		if i := slices.IndexFunc(moves.Items, isPlanned); i >= 0 && !slices.ContainsFunc(moves.Items, isRunning) {
			return moves.Items[i]
		}
		<-time.After(pollInterval)
	}
}

// moveShard moves a shard of a stream to another broker and waits for the end of the move.
func (k *cluster) moveShard(stream string, shard uint32) {
	request, planned := k.planMove("stream", stream, shard)
	k.Must(k.startMove(0, request))
	k.awaitMove(0, planned)
}

func nodeIndex(name string) int { return int(name[0] - load.NodeName(0)[0]) }

// awaitStep returns as soon as the destination has logged a step of the planned move. Its leader may have changed
// since the plan.
func (k *cluster) awaitStep(planned api.ShardMove, step string) {
	message := fmt.Sprintf(`%s shard %d of %s default/default/%s from lane %d to lane %d","attempt":%d`,
		step, planned.Shard, planned.Kind, planned.Stream, planned.FromLane, planned.ToLane, planned.Attempt)
	hasLogged := func(n *load.Node) bool { return strings.Contains(n.Process().LogTail(), message) }
	for !slices.ContainsFunc(k.Nodes, hasLogged) {
		k.Must(k.ctx.Err())
		<-time.After(50 * time.Microsecond)
	}
}

// killAtEachStep moves shards of the verified stream, the shared stream and the cache under load, and kills the
// source's or the destination's leader right after each step has begun.
func killAtEachStep(k *cluster) {
	subjects := [][2]string{
		{"stream", "orders"}, {"stream", sharedStream}, {"cache", swarm.ContendedCache},
		{"stream", sharedStream}, {"stream", sharedStream},
	}
	outcomes := map[string]int{}
	for round := range *faultRounds {
		for i := range 2 * len(moveSteps) {
			subject := subjects[(round+i)%len(subjects)]
			request, planned := k.planMove(subject[0], subject[1], 0)
			victim := nodeIndex([]string{planned.FromNode, planned.ToNode}[i%2])
			bystander := 3 - nodeIndex(planned.FromNode) - nodeIndex(planned.ToNode)
			started := make(chan struct{})
			go func() {
				defer close(started)
				// An error is not a failure, because the kill may cut the response off.
				if err := k.startMove(bystander, request); err != nil {
					k.Logf("the request for a move has failed: %v", err)
				}
			}()
			k.awaitStep(planned, moveSteps[i/2])
			k.kill(victim)
			<-started
			outcomes[k.awaitMove(bystander, planned).State]++
			k.publishStalls = append(k.publishStalls, k.awaitProgress())
			k.Must(k.Start(k.ctx))
		}
	}
	k.Logf("outcomes of the moves: %v", outcomes)
}

// measureMovePause moves shards of the verified stream and of the shared stream without any fault, and records the
// longest wait for an ack during each move of the verified stream.
func measureMovePause(k *cluster) {
	for round := range 4 * *faultRounds {
		k.moveShard(sharedStream, uint32(round%swarm.DrivenShards))
		request, planned := k.planMove("stream", "orders", uint32(round%6))
		k.awaitProgress()
		k.Must(k.startMove(0, request))
		if move := k.awaitMove(0, planned); move.State != api.MoveDone {
			k.Errorf("a move without faults was rolled back: %s", move.Error)
		}
		k.publishStalls = append(k.publishStalls, k.awaitProgress())
	}
}

// largeShardMiB is the size of a shard whose copy takes seconds at the lowest rate limit.
const largeShardMiB = 56

func slowDownMoves(k *cluster) {
	prepareForMoves(k)
	k.setEnv("FELIX_MOVE_BYTES_PER_SEC=4MiB")
}

// startSlowMove fills a new stream, starts to move its only shard, and waits until the copy has begun.
func (k *cluster) startSlowMove() api.ShardMove {
	c := k.dial(0)
	stream := uniqueName("large")
	k.createStream(c, stream, 1)
	data := make([]byte, 1<<20)
	_, _ = rand.Read(data) // documented never to fail
	for range largeShardMiB {
		_, err := c.Publish(k.ctx, stream, data)
		k.Must(err)
	}
	request, planned := k.planMove("stream", stream, 0)
	k.Must(k.startMove(0, request))
	k.awaitStep(planned, moveSteps[0])
	return planned
}

// expectRollback waits for the end of a move, which must be a rollback whose error contains cause.
func (k *cluster) expectRollback(broker int, planned api.ShardMove, cause string) {
	move := k.awaitMove(broker, planned)
	k.Logf("the move is %s: %s", move.State, move.Error)
	if move.State != api.MoveRolledBack || !strings.Contains(move.Error, cause) {
		k.Errorf("want a rollback that mentions %q", cause)
	}
}

// expectWholeShard checks that the shard of startSlowMove has all its records and accepts another.
func (k *cluster) expectWholeShard(stream string) {
	ack, err := k.dial(0).Publish(k.ctx, stream, nil)
	k.Must(err)
	sub, err := k.dial(0).Subscribe(k.ctx, stream, client.FromEarliest())
	k.Must(err)
	defer sub.Close()
	for offset := range ack.Offset {
		m, err := sub.Next(k.ctx)
		k.Must(err)
		if m.Offset != offset || ack.Offset != largeShardMiB {
			k.Fatalf("read offset %d instead of %d, and the shard ends at %d", m.Offset, offset, ack.Offset)
		}
	}
}

func deleteMovingStream(k *cluster) {
	planned := k.startSlowMove()
	path := namespacesPath + "/default/streams/" + planned.Stream
	k.retryAdminRequest(0, http.MethodDelete, path, "", http.StatusNoContent, http.StatusNotFound)
	k.expectRollback(0, planned, "deleted")
}

// partitionDuringMove isolates the destination's leader and then the source's leader. The other two brokers
// must finish each move. The isolated broker must reject a new move. A shard of the shared stream moves
// before each partition.
func partitionDuringMove(k *cluster) {
	for round := range 2 {
		k.moveShard(sharedStream, 0)
		planned := k.startSlowMove()
		other, _ := k.planMove("stream", "orders", 0)
		isolated := nodeIndex([]string{planned.ToNode, planned.FromNode}[round])
		reconnect := k.isolate(isolated, true, true)
		k.awaitProgress()
		err := k.startMove(isolated, other)
		k.Logf("a move on the isolated broker: %v", err)
		if _, isRejected := errors.AsType[*api.Error](err); !isRejected {
			k.Errorf("the isolated broker has not rejected a move")
		}
		move := k.awaitMove((isolated+1)%3, planned)
		k.Logf("the interrupted move is %s %s", move.State, move.Error)
		reconnect()
		k.Must(k.Start(k.ctx))
		k.expectWholeShard(planned.Stream)
	}
}

// mountSmallDisks gives each broker a small tmpfs, and slows moves down.
func mountSmallDisks(k *cluster) {
	slowDownMoves(k)
	for i := range k.Nodes {
		mountSmallDiskFor(k, i)
	}
}

// fillDisksDuringMove fills all disks while a shard is being copied.
func fillDisksDuringMove(k *cluster) {
	planned := k.startSlowMove()
	var ballasts []*os.File
	for _, n := range k.Nodes {
		ballast, err := os.Create(filepath.Join(n.Config.DataDir, "../ballast"))
		k.Must(err)
		defer ballast.Close()
		ballasts = append(ballasts, ballast)
		k.Must(takeFreeSpace(ballast))
	}
	k.expectRollback(0, planned, "full")
	for _, ballast := range ballasts {
		k.Must(ballast.Truncate(0))
	}
	k.awaitProgress()
	k.expectWholeShard(planned.Stream)
}

// takeFreeSpace grows a file until its disk has too little space for a segment, but enough for the catalog
// to record a rollback.
func takeFreeSpace(ballast *os.File) error {
	const step = 2 << 20
	for size := int64(0); ; size += step {
		err := syscall.Fallocate(int(ballast.Fd()), 0, size, step)
		if errors.Is(err, syscall.ENOSPC) {
			return ballast.Truncate(size - step)
		}
		if err != nil {
			return err
		}
	}
}
