package balancer

import (
	"context"
	"log/slog"
	"reflect"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/core/pace"
	"felix/replicate/balance"
)

const (
	// roundInterval is the time between two checks for work.
	roundInterval = time.Second
	// The shards are measured every minMeasureInterval, or every measureIntervalPerShard times their number
	// if that is longer: every 30 s with 100,000 shards.
	minMeasureInterval      = 2 * time.Second
	measureIntervalPerShard = 300 * time.Microsecond
	// The limit on running moves is movesPerLeader for each leader, from minRunningMoves to
	// maxRunningMoves. The other half of catalog.MaxMoves remains for operators.
	movesPerLeader  = 2
	minRunningMoves = 2 * movesPerLeader
	maxRunningMoves = catalog.MaxMoves / 2
	// coolDown is how long after a move a shard does not move again for bytes or traffic.
	coolDown = 5 * time.Minute
	// manualMoveHold is how long a stream is not balanced after an operator has moved one of its shards.
	manualMoveHold = 10 * time.Minute
	// failureBackoff is how long no move starts after an automatic move has failed.
	failureBackoff = 10 * time.Second
	// Pause waits up to maxPauseWait for running moves, and checks them every pausePollInterval.
	maxPauseWait      = 20 * time.Second
	pausePollInterval = 50 * time.Millisecond
)

// Config configures a Balancer. All fields are required, and the functions must be safe for concurrent use.
type Config struct {
	Catalog *catalog.Catalog
	Hosts   []*shard.Host
	Node    *cluster.LocalNode // must serve Method
	// Disk returns the free and the total space of this broker's disk.
	Disk func() (freeBytes, totalBytes int64, err error)
	// Enabled reports whether moves may start. An imbalance is reported in either case.
	Enabled func() bool
	Elapsed func() time.Duration // the monotonic clock
	Log     *slog.Logger
}

// A Balancer keeps the shards of a broker or cluster evenly placed.
type Balancer struct {
	config       Config
	status       atomic.Pointer[Status]
	startedMoves atomic.Uint64
	pauseCount   atomic.Int32
	isStarting   atomic.Bool // set from the check of pauseCount until a round has started its moves
	memory                   // belongs to Run
}

// memory holds the observations of an active balancer. Points in time are values of Config.Elapsed.
type memory struct {
	topology      *cluster.Topology // of the previous round
	disks         []balance.Disk
	streams       map[uint64]*streamHistory // by stream ID
	nextMeasureAt time.Duration
	backoffUntil  time.Duration
	unevenSince   time.Duration // 0 while there is no imbalance
	isBusy        bool          // moves were running at the end of the previous round
}

// New returns a Balancer, which starts no move until Run is called.
func New(config Config) *Balancer {
	b := &Balancer{config: config}
	b.status.Store(new(Status))
	return b
}

// Run balances the shards until ctx is done.
func (b *Balancer) Run(ctx context.Context) {
	for {
		// The rounds are aligned with the ticks of the event loops, so that an idle broker rarely wakes up.
		select {
		case <-ctx.Done():
			return
		case <-time.After(roundInterval - b.config.Elapsed()%roundInterval):
			b.round(ctx)
		}
	}
}

// round measures the shards if that is due, and starts the next moves.
func (b *Balancer) round(ctx context.Context) {
	t := b.config.Node.Topology()
	if t == nil {
		b.memory = memory{}
		b.status.Store(new(Status))
		return
	}
	if !reflect.DeepEqual(t, b.topology) {
		// More changes are likely to follow. The measured disks may also belong to other nodes now.
		b.topology = t
		b.nextMeasureAt = 0
		b.status.Store(new(Status))
		return
	}
	if t.HasUnreachableNode {
		return
	}
	isFresh := b.config.Elapsed() >= b.nextMeasureAt
	if !isFresh && !b.isBusy {
		return
	}
	if isFresh {
		if err := b.measureAll(ctx); err != nil {
			b.config.Log.Debug("balancer: cannot measure the shards; the next round retries", "error", err)
			return
		}
	}
	streams, running := b.config.Catalog.Lanes.Assignment()
	b.observeMoves(running)
	in := b.buildInput(streams, running, isFresh)
	if in == nil {
		return
	}
	result := balance.Plan(in)
	b.isStarting.Store(true)
	defer b.isStarting.Store(false)
	obstacle := b.obstacle()
	b.isBusy = len(running) > 0
	if obstacle == "" {
		b.startMoves(ctx, streams, in, result.Moves)
	}
	b.publishStatus(streams, &result, obstacle, isFresh)
}

// Pause keeps this broker's balancer from starting moves until the caller calls resume. It is for operations that fail
// if a shard moves. It blocks until the running automatic moves have ended, ctx ends, or 20 s have passed.
func (b *Balancer) Pause(ctx context.Context) (resume func()) {
	b.pauseCount.Add(1)
	ctx, cancel := context.WithTimeout(ctx, maxPauseWait)
	defer cancel()
	for ctx.Err() == nil && b.isMoving() {
		pace.Sleep(ctx, pausePollInterval)
	}
	return func() { b.pauseCount.Add(-1) }
}

// isMoving reports whether an automatic move is running or may be about to start.
func (b *Balancer) isMoving() bool {
	return b.isStarting.Load() ||
		slices.ContainsFunc(b.config.Catalog.Moves.Running(), func(m catalog.Move) bool { return m.Automatic })
}

// obstacle returns the reason why no move may start, or "".
func (b *Balancer) obstacle() string {
	switch {
	case !b.config.Enabled():
		return "the setting balancer is false"
	case b.pauseCount.Load() > 0:
		return "a purge or a backup is running"
	case b.config.Elapsed() < b.backoffUntil:
		return "a move has just failed"
	}
	return b.topology.Obstacle
}

// observeMoves starts the cool-downs, holds and backoff that running and newly finished moves call for.
func (b *Balancer) observeMoves(running []catalog.Move) {
	now := b.config.Elapsed()
	for _, move := range running {
		if !move.Automatic {
			b.historyOf(move.Stream).heldUntil = now + manualMoveHold
		}
	}
	for _, move := range b.config.Catalog.Moves.Finished() {
		if move.Stream.Deleted() {
			continue
		}
		stream := b.historyOf(move.Stream)
		s := stream.shard(move.Shard)
		if move.Generation <= s.lastMove {
			continue
		}
		s.lastMove = move.Generation
		s.coolUntil = now + coolDown
		if !move.Automatic {
			stream.heldUntil = now + manualMoveHold
		} else if move.Error != "" {
			b.backoffUntil = now + failureBackoff
		}
	}
}

// buildInput returns the input of the planner, whose streams have the same indexes as the given streams.
// It returns nil if a shard is in a lane that is newer than the topology.
func (b *Balancer) buildInput(streams []catalog.StreamLanes, running []catalog.Move, isFresh bool) *balance.Input {
	t, now := b.topology, b.config.Elapsed()
	in := &balance.Input{
		Leaders: len(t.LeaderNames), Disks: b.disks, Lanes: t.Lanes, Streams: make([]balance.Stream, len(streams)),
		MaxMoves: min(max(movesPerLeader*len(t.LeaderNames), minRunningMoves), maxRunningMoves) - len(running),
	}
	movesByStream := map[*shard.Stream][]catalog.Move{}
	for _, move := range running {
		movesByStream[move.Stream] = append(movesByStream[move.Stream], move)
	}
	for i, stream := range streams {
		history := b.historyOf(stream.Stream)
		shards := make([]balance.Shard, len(stream.LaneIDs))
		for j, id := range stream.LaneIDs {
			lane, isKnown := t.LaneIndexes[id]
			if !isKnown {
				return nil
			}
			s := history.shard(uint32(j))
			shards[j] = balance.Shard{Lane: lane, Bytes: s.load.DiskBytes, Traffic: s.traffic}
			mayLoseData := !stream.Stream.Config.Durable && (!isFresh || s.load.HasVolatileData || !s.isIdle)
			switch {
			case s.measuredAt == 0:
				shards[j].Mobility = balance.Fixed
			case mayLoseData || t.IsInMaintenance || now < history.heldUntil:
				shards[j].Mobility = balance.Held
			case now < s.coolUntil:
				shards[j].Mobility = balance.CoolingDown
			}
		}
		for _, move := range movesByStream[stream.Stream] {
			lane, isKnown := t.LaneIndexes[move.ToLane]
			if !isKnown {
				return nil
			}
			shards[move.Shard].Lane = lane
			shards[move.Shard].Mobility = balance.Moving
		}
		in.Streams[i].Shards = shards
	}
	return in
}

// startMoves records the planned moves in the catalog. It stops at the first error, because the later
// moves depend on the earlier moves.
func (b *Balancer) startMoves(ctx context.Context, streams []catalog.StreamLanes, in *balance.Input, moves []balance.Move) {
	for _, m := range moves {
		_, err := b.config.Catalog.Moves.Start(ctx, catalog.MoveRequest{
			Stream: streams[m.Stream].Stream, Shard: uint32(m.Shard), ToLane: b.topology.LaneIDs[m.ToLane],
			Reason: string(m.Reason), Automatic: true,
		})
		if err != nil {
			if ctx.Err() == nil {
				b.config.Log.Warn("balancer: cannot start a move", "error", err, "retry_after", failureBackoff.String())
			}
			b.backoffUntil = b.config.Elapsed() + failureBackoff
			return
		}
		b.isBusy = true
		b.startedMoves.Add(1)
		// The move may end before the next measurement shows the space that it has taken.
		for _, disk := range in.Lanes[m.ToLane].Disks {
			b.disks[disk].FreeBytes -= in.Streams[m.Stream].Shards[m.Shard].Bytes
		}
	}
}
