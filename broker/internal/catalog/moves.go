package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/core/pace"
	"felix/replicate/placement"
)

// Moves records the moves of shards between lanes. Package mover copies the data.
type Moves struct {
	catalog *Catalog
	changed chan struct{} // capacity 1; see Changed
}

const (
	// MaxMoves limits the moves that run at a time.
	MaxMoves = 64
	// maxFinishedMoves is the number of ended moves that a catalog remembers.
	maxFinishedMoves = 256
	// maxMoveTextBytes limits the reason and the error of a move. Longer text is cut off.
	maxMoveTextBytes = 512
)

// ErrCannotMove is wrapped by the error of a move that conflicts with the current state.
var ErrCannotMove = errors.New("cannot move")

// ErrLaneHasNoLeader accompanies ErrCannotMove if the source or the destination lane has no leader at the moment.
var ErrLaneHasNoLeader = errors.New("has no leader")

// A Move is one attempt to move a shard to another lane.
type Move struct {
	// Stream is the stream or cache, which may have been deleted since.
	Stream *shard.Stream `json:"-"`
	Shard  uint32        `json:"shard"`
	// Generation distinguishes the attempts to move this shard; see shard.Placement.
	Generation uint32 `json:"generation"`
	FromLane   uint64 `json:"from"`
	ToLane     uint64 `json:"to"`
	Reason     string `json:"reason,omitempty"`    // describes the purpose to operators
	Automatic  bool   `json:"automatic,omitempty"` // no operator has asked for the move
	// Error explains why a finished move was rolled back. It is empty if the shard was switched to ToLane.
	Error string `json:"error,omitempty"`
}

// String describes the move for logs and errors.
func (m Move) String() string {
	return fmt.Sprintf("%s from lane %d to lane %d", m.Stream.ShardName(m.Shard), m.FromLane, m.ToLane)
}

// A MoveRequest asks for the move of a shard.
type MoveRequest struct {
	Stream    *shard.Stream
	Shard     uint32
	ToLane    uint64
	Reason    string
	Automatic bool
	// DryRun only checks the request.
	DryRun bool
}

type shardKey struct {
	stream uint64
	index  uint32
}

func compareShardKeys(a, b shardKey) int {
	return cmp.Or(cmp.Compare(a.stream, b.stream), cmp.Compare(a.index, b.index))
}

// moveTable holds the moves of a State.
type moveTable struct {
	running  map[shardKey]Move
	finished []Move // oldest first; not part of snapshots
	// unannounced holds the finished moves that the open shards have not learned of.
	unannounced []Move
}

// Start records the move of a shard, and returns without waiting for the copy. If the same move is
// already running, it returns that move. An in-memory shard of a cluster has moved when Start returns,
// and has lost its records. An automatic move is rejected instead of losing data, unless the shard's lane
// is retiring. Rejections wrap ErrNotFound, ErrInvalid or ErrCannotMove.
func (m *Moves) Start(ctx context.Context, r MoveRequest) (Move, error) {
	if !r.Automatic || r.DryRun || r.Stream.Config.Durable {
		return m.record(ctx, r, nil)
	}
	preview := r
	preview.DryRun = true
	planned, err := m.record(ctx, preview, nil)
	if err != nil {
		return planned, err
	}
	if lane := m.catalog.Layout().Lane(planned.FromLane); lane != nil && lane.Retiring {
		return m.record(ctx, r, nil)
	}
	// If the switch fails, the mover on the shard's leader lifts the fence.
	source := r.Stream.Shards()[r.Shard]
	leader, _ := source.Route()
	if err := source.Move.FenceIfEmptyOffCore(ctx, planned.Generation); err != nil {
		return planned, fmt.Errorf("%w %s: %w", ErrCannotMove, planned, err)
	}
	return m.record(ctx, r, func(move Move) error {
		if current, _ := source.Route(); current != leader || move.Generation != planned.Generation {
			return fmt.Errorf("%w %s: it is in memory and may have received data meanwhile", ErrCannotMove, move)
		}
		return nil
	})
}

// record plans a move and commits its first entry. check, which may be nil, can reject the planned move.
func (m *Moves) record(ctx context.Context, r MoveRequest, check func(Move) error) (move Move, err error) {
	_, err = m.catalog.execute(ctx, func() (*entry, error) {
		running, isMoving := m.catalog.state.moves.running[shardKey{r.Stream.ID, r.Shard}]
		if isMoving && running.ToLane == r.ToLane {
			move = running
			return nil, nil
		}
		move, err = m.plan(r)
		if err == nil && check != nil {
			err = check(move)
		}
		switch {
		case err != nil || r.DryRun:
			return nil, err
		case !r.Stream.Config.Durable:
			return m.newFinishEntry(move), nil
		}
		return &entry{Op: opStartMove, StreamID: r.Stream.ID, Move: &move}, nil
	}, nil)
	return move, err
}

// plan checks a request. The caller holds Catalog.mu.
func (m *Moves) plan(r MoveRequest) (Move, error) {
	c := m.catalog
	s := c.state.streams[r.Stream.ID]
	name := r.Stream.ShardName(r.Shard)
	reject := func(format string, args ...any) (Move, error) {
		return Move{}, fmt.Errorf("%w %s: %s", ErrCannotMove, name, fmt.Sprintf(format, args...))
	}
	running, isMoving := c.state.moves.running[shardKey{r.Stream.ID, r.Shard}]
	switch {
	case s == nil:
		return Move{}, fmt.Errorf("%s %w: it has been deleted", quotedName(&r.Stream.Config), ErrNotFound)
	case r.Shard >= s.ShardCount():
		return Move{}, fmt.Errorf("%s %w: the shards are numbered from 0 to %d", name, ErrNotFound, s.ShardCount()-1)
	case s.shardLaneIDs == nil:
		return reject("it is in memory and has no lane; a restart spreads such shards over all cores")
	case isMoving:
		return reject("it is already moving to lane %d; wait for that move or cancel it", running.ToLane)
	case s.shardLaneIDs[r.Shard] == r.ToLane:
		return reject("it is already in lane %d", r.ToLane)
	case len(c.state.moves.running) >= MaxMoves:
		return reject("%d moves are running, which is the limit; try again later", MaxMoves)
	case s.placements[r.Shard].LastMove >= model.MaxGeneration:
		return reject("it has reached the limit of %d moves; recreate the stream", model.MaxGeneration)
	case !c.state.laneAcceptsShards(r.ToLane):
		return Move{}, fmt.Errorf("%w lane %d: it does not exist or accepts no shards; `felix storage status` lists the lanes",
			ErrInvalid, r.ToLane)
	}
	move := Move{
		Stream: s.Stream, Shard: r.Shard, Generation: s.placements[r.Shard].LastMove + 1,
		FromLane: s.shardLaneIDs[r.Shard], ToLane: r.ToLane, Reason: shortenMoveText(r.Reason), Automatic: r.Automatic,
	}
	for _, id := range []uint64{move.FromLane, move.ToLane} {
		if c.state.layout != nil && c.Lanes.byID(id).Link().Leader().Node == 0 {
			return Move{}, fmt.Errorf("%w %s: lane %d %w; see `felix cluster status`", ErrCannotMove, name, id, ErrLaneHasNoLeader)
		}
	}
	return move, nil
}

func shortenMoveText(text string) string { return fmt.Sprintf("%.*s", maxMoveTextBytes, text) }

// laneAcceptsShards reports whether a shard may move to the given lane.
func (st *State) laneAcceptsShards(id uint64) bool {
	if st.layout != nil {
		return slices.ContainsFunc(st.layout.DataLanes(), func(l placement.Lane) bool {
			return l.ID == id && l.AcceptsShards && !l.Retiring
		})
	}
	return slices.ContainsFunc(st.lanes, func(l Lane) bool { return l.ID == id && !l.Retiring })
}

// Finish switches a shard to the destination of its move, whose copy must be complete. It returns an
// error that wraps ErrCannotMove if the move is no longer running. After any other error the switch may
// still take effect.
func (m *Moves) Finish(ctx context.Context, move Move) error {
	_, err := m.catalog.execute(ctx, func() (*entry, error) {
		running := m.catalog.state.moves.running[shardKey{move.Stream.ID, move.Shard}]
		if running.Generation != move.Generation {
			return nil, fmt.Errorf("%w %s: the move has already ended", ErrCannotMove, move)
		}
		return m.newFinishEntry(running), nil
	}, nil)
	return err
}

// Cancel rolls back the move of a shard with the given generation, and records why. It reports false
// if that move has already ended. It also lifts the fence of a move that the catalog has lost, for
// example in a restore from a backup.
func (m *Moves) Cancel(
	ctx context.Context, stream *shard.Stream, index, generation uint32, cause string,
) (cancelled bool, err error) {
	c := m.catalog
	revision, err := c.execute(ctx, func() (*entry, error) {
		s := c.state.streams[stream.ID]
		if s == nil || int(index) >= len(s.shardLaneIDs) || s.placements[index].LastMove >= generation {
			return nil, nil
		}
		move, isRunning := c.state.moves.running[shardKey{stream.ID, index}]
		if !isRunning {
			lane := s.shardLaneIDs[index]
			move = Move{Stream: stream, Shard: index, Generation: generation, FromLane: lane, ToLane: lane}
		}
		move.Error = shortenMoveText(cmp.Or(cause, "it was cancelled"))
		return m.newFinishEntry(move), nil
	}, nil)
	return revision > 0 && err == nil, err
}

// newFinishEntry returns the entry that ends a move, by a switch unless move.Error is set. The entry holds
// the whole resulting placement. It thus overrides an earlier entry whose write seemed to fail.
func (m *Moves) newFinishEntry(move Move) *entry {
	source := move.Stream.Shards()[move.Shard]
	placement := source.Placement()
	placement.LastMove = move.Generation
	if move.Error == "" {
		target := m.catalog.Lanes.byID(move.ToLane)
		placement = source.Move.PlacementAfter(target, move.Generation, m.catalog.state.revision+1)
	}
	return &entry{
		Op: opFinishMove, StreamID: move.Stream.ID, Move: &move,
		Placements: map[uint32]model.Placement{move.Shard: placement},
	}
}

// applyMove applies a start_move or finish_move entry.
func (st *State) applyMove(e *entry) {
	s := st.streams[e.StreamID]
	if s == nil {
		return
	}
	move := *e.Move
	move.Stream = s.Stream
	if e.Op == opFinishMove {
		st.finishMove(s, move, e.Placements[move.Shard])
		return
	}
	if st.moves.running == nil {
		st.moves.running = make(map[shardKey]Move)
	}
	st.moves.running[shardKey{s.ID, move.Shard}] = move
}

// finishMove records the end of a move. It replaces the stream's slice and map, which snapshots share.
func (st *State) finishMove(s *stream, move Move, placement model.Placement) {
	lane := move.ToLane
	if move.Error != "" {
		lane = move.FromLane
	}
	if !isInternal(&s.Config) {
		st.shardCountByLane[s.shardLaneIDs[move.Shard]]--
		st.shardCountByLane[lane]++
	}
	s.shardLaneIDs = slices.Clone(s.shardLaneIDs)
	s.shardLaneIDs[move.Shard] = lane
	placements := make(map[uint32]model.Placement, len(s.placements)+1)
	maps.Copy(placements, s.placements)
	placements[move.Shard] = placement
	s.placements = placements

	t := &st.moves
	delete(t.running, shardKey{s.ID, move.Shard})
	t.finished = append(t.finished[max(len(t.finished)+1-maxFinishedMoves, 0):], move)
	t.unannounced = append(t.unannounced, move)
}

// rollBackMoves ends the running moves that matches selects.
func (st *State) rollBackMoves(cause string, matches func(Move) bool) {
	for _, move := range st.runningMoves() {
		if matches(move) {
			s := st.streams[move.Stream.ID]
			placement := s.placements[move.Shard]
			placement.LastMove = move.Generation
			move.Error = cause
			st.finishMove(s, move, placement)
		}
	}
}

// rollBackMovesOfLane ends the moves from and to a lane that may have lost data, because their copies may
// no longer match their sources.
func (st *State) rollBackMovesOfLane(id uint64) {
	st.rollBackMoves(fmt.Sprintf("lane %d was recovered after a loss", id), func(m Move) bool {
		return m.FromLane == id || m.ToLane == id
	})
}

// rollBackMovesOfLostLanes handles a set_lanes entry before it is applied.
func (st *State) rollBackMovesOfLostLanes(lanes []Lane) {
	for _, before := range st.lanes {
		if slices.ContainsFunc(lanes, func(l Lane) bool { return l.ID == before.ID && l.LogID != before.LogID }) {
			st.rollBackMovesOfLane(before.ID)
		}
	}
}

// rollBackMovesOfRecoveredLanes handles a layout step before it is applied.
func (st *State) rollBackMovesOfRecoveredLanes(step *placement.Step) {
	if st.layout == nil {
		return
	}
	for _, lane := range step.Lanes {
		if before := st.layout.Lane(lane.ID); before != nil && before.BootstrapRevision != lane.BootstrapRevision {
			st.rollBackMovesOfLane(lane.ID)
		}
	}
}

// runningMoves returns the running moves, ordered by stream ID and shard.
func (st *State) runningMoves() (moves []Move) {
	for _, key := range slices.SortedFunc(maps.Keys(st.moves.running), compareShardKeys) {
		moves = append(moves, st.moves.running[key])
	}
	return moves
}

// announce passes the moves that an entry has ended to the open shards, and wakes the mover. The caller
// holds Catalog.mu.
func (m *Moves) announce(e *entry) {
	c := m.catalog
	ended := c.state.moves.unannounced
	c.state.moves.unannounced = nil
	for _, move := range ended {
		source := move.Stream.Shards()[move.Shard]
		switch {
		case move.Error == "":
			source.Move.SwitchLane(c.cfg.Hosts, c.Lanes.byID(move.ToLane), e.Placements[move.Shard])
		case move.ToLane == move.FromLane:
			source.Move.RollBack(nil, move.Generation)
			source.Move.DiscardLostCopy(c.cfg.Hosts, move.Generation)
		default:
			source.Move.RollBack(c.Lanes.byID(move.ToLane), move.Generation)
		}
	}
	if len(ended) > 0 || e.Op == opStartMove {
		pace.Wake(m.changed)
	}
}

// Changed returns a channel that receives a value after a move has started or ended. It is meant for a
// single receiver.
func (m *Moves) Changed() <-chan struct{} { return m.changed }

// Running returns the running moves, ordered by stream ID and shard.
func (m *Moves) Running() []Move {
	c := m.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	return c.state.runningMoves()
}

// IsMoving reports whether this broker's catalog lists a running move of s.
func (m *Moves) IsMoving(s *shard.Shard) bool {
	c := m.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	_, isRunning := c.state.moves.running[shardKey{s.Stream().ID, s.Index()}]
	return isRunning
}

// Finished returns up to 256 moves that have ended, oldest first. A restart may forget them.
func (m *Moves) Finished() []Move {
	c := m.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	return slices.Clone(c.state.moves.finished)
}

// Endpoints returns the shard that a move copies and the lane that it copies to, or nil and nil if the
// move has ended.
func (m *Moves) Endpoints(move Move) (*shard.Shard, *shard.Lane) {
	c := m.catalog
	c.listingMu.RLock()
	defer c.listingMu.RUnlock()
	if c.state.moves.running[shardKey{move.Stream.ID, move.Shard}].Generation != move.Generation {
		return nil, nil
	}
	return move.Stream.Shards()[move.Shard], c.Lanes.byID(move.ToLane)
}

// PlacementOf returns the placement of a shard of a stream, or the zero value if the stream is unknown.
func (st *State) PlacementOf(stream uint64, index uint32) model.Placement {
	if s := st.streams[stream]; s != nil {
		return s.placements[index]
	}
	return model.Placement{}
}
