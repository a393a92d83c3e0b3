package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/shard"
	"felix/broker/rest"
	"felix/core/pace"
)

// This file starts, lists and cancels the moves of shards. The catalog writes their audit events.

const (
	// moveProgressTimeout limits the wait for the size and progress that a shard's leader reports.
	moveProgressTimeout = 2 * time.Second
	// moveRetryPeriod is how long a request for a move is repeated while the brokers learn of a change.
	moveRetryPeriod   = 2 * time.Second
	moveRetryInterval = 20 * time.Millisecond
)

var errSizeUnknown = errors.New("its size is unknown")

// laneLeaders maps a lane's ID to the name of its leader, or to "" if it has none.
type laneLeaders func(lane uint64) string

func moveJSON(move catalog.Move, state string, leaderOf laneLeaders) api.ShardMove {
	c := &move.Stream.Config
	return api.ShardMove{
		TenantID: c.Tenant, Namespace: c.Namespace, Stream: c.Name, Kind: c.Kind.Noun(), Shard: move.Shard,
		Incarnation: uint64(move.Stream.Incarnation()), Attempt: move.Generation, State: state,
		FromLane: move.FromLane, ToLane: move.ToLane, FromNode: leaderOf(move.FromLane), ToNode: leaderOf(move.ToLane),
		LosesRecords: !c.Durable, Automatic: move.Automatic, Reason: move.Reason, Error: move.Error,
	}
}

// listMoves lists the running moves, and then the finished moves from the newest to the oldest.
func (s *Server) listMoves(r *web.Request, _ rest.None) (api.List[api.ShardMove], error) {
	name, leaderOf := r.FormValue("stream"), s.config.Node.SurveyLanes().Leader
	isExcluded := func(m catalog.Move) bool { return name != "" && m.Stream.Config.Name != name }
	// A move that ends between the two calls is in both lists, so no move is missed.
	running := slices.DeleteFunc(s.config.Catalog.Moves.Running(), isExcluded)
	finished := slices.DeleteFunc(s.config.Catalog.Moves.Finished(), isExcluded)
	running = slices.DeleteFunc(running, func(m catalog.Move) bool {
		return slices.ContainsFunc(finished, func(ended catalog.Move) bool {
			return ended.Stream == m.Stream && ended.Shard == m.Shard && ended.Generation == m.Generation
		})
	})

	ctx, cancel := context.WithTimeout(r.Context(), moveProgressTimeout)
	defer cancel()
	items := make([]api.ShardMove, len(running), len(running)+len(finished))
	var queries sync.WaitGroup
	for i, move := range running {
		queries.Go(func() {
			// A move is listed without sizes if its source has no leader.
			progress, _ := mover.Progress(ctx, move.Stream.Shards()[move.Shard], move.Generation)
			items[i] = moveJSON(move, api.MoveCopying, leaderOf)
			items[i].CopiedBytes = min(progress.CopiedBytes, progress.TotalBytes)
			items[i].TotalBytes = progress.TotalBytes
			if progress.Fenced {
				items[i].State = api.MoveSwitching
			}
		})
	}
	queries.Wait()
	for _, move := range slices.Backward(finished) {
		state := api.MoveDone
		if move.Error != "" {
			state = api.MoveRolledBack
		}
		items = append(items, moveJSON(move, state, leaderOf))
	}
	return api.List[api.ShardMove]{Items: items}, nil
}

func (s *Server) moveShard(r *web.Request, body api.MoveRequest) (api.MoveResult, error) {
	source, err := s.findShard(&body)
	if err != nil {
		return api.MoveResult{}, err
	}
	result, err := s.startMoveWithRetries(r.Context(), source, &body)
	result.Assignment = s.config.Node.SurveyLanes().Assignment(source.Current())
	result.DryRun = body.DryRun
	return result, err
}

// startMoveWithRetries repeats startMove if a change of leaders or the end of an earlier move has interrupted it.
func (s *Server) startMoveWithRetries(ctx context.Context, source *shard.Shard, m *api.MoveRequest) (api.MoveResult, error) {
	retries, cancel := context.WithTimeout(ctx, moveRetryPeriod)
	defer cancel()
	for {
		source = source.Current()
		result, err := s.startMove(ctx, source, m)
		isOutdated := errors.Is(err, catalog.ErrCannotMove) && source != source.Current()
		isTemporary := isOutdated || errors.Is(err, errSizeUnknown) || errors.Is(err, catalog.ErrLaneHasNoLeader)
		if !isTemporary || !pace.Sleep(retries, moveRetryInterval) {
			return result, err
		}
	}
}

func (s *Server) startMove(ctx context.Context, source *shard.Shard, m *api.MoveRequest) (result api.MoveResult, err error) {
	leaderOf := s.config.Node.SurveyLanes().Leader
	lane, err := s.chooseDestination(source, m, leaderOf)
	if err != nil {
		return result, err
	}
	running, isMoving := s.runningMove(source)
	if lane == source.LaneID() && !isMoving {
		result.Description = fmt.Sprintf("%s is already in lane %d on %s", shardName(source), lane, leaderOf(lane))
		return result, nil
	}
	request := catalog.MoveRequest{
		Stream: source.Stream(), Shard: source.Index(), ToLane: lane, Reason: "requested by an operator", DryRun: true,
	}
	move, err := s.config.Catalog.Moves.Start(ctx, request)
	if err != nil {
		return result, err
	}
	progressCtx, cancel := context.WithTimeout(ctx, moveProgressTimeout)
	defer cancel()
	progress, err := mover.Progress(progressCtx, source, running.Generation)
	if err != nil && !isMoving {
		return result, fmt.Errorf("%w %s: %w: %v", catalog.ErrCannotMove, shardName(source), errSizeUnknown, err)
	}
	if !isMoving {
		if err := s.checkFreeSpace(ctx, source, lane, progress.TotalBytes); err != nil {
			return result, err
		}
	}
	state := api.MovePlanned
	if !m.DryRun {
		request.DryRun = false
		move, err = s.config.Catalog.Moves.Start(ctx, request)
		if err != nil {
			return result, err
		}
		state = api.MoveCopying
		if !source.Stream().Config.Durable {
			state = api.MoveDone
		}
	}
	result.Description = fmt.Sprintf("move %v on %s", move, leaderOf(lane))
	result.Move = new(moveJSON(move, state, leaderOf))
	result.Move.TotalBytes = progress.TotalBytes
	result.ZonesBefore, result.ZonesAfter = s.zonesOfMove(move, leaderOf(lane))
	return result, nil
}

func shardName(s *shard.Shard) string { return s.Stream().ShardName(s.Index()) }

func (s *Server) runningMove(source *shard.Shard) (catalog.Move, bool) {
	for _, move := range s.config.Catalog.Moves.Running() {
		if move.Stream == source.Stream() && move.Shard == source.Index() {
			return move, true
		}
	}
	return catalog.Move{}, false
}

// chooseDestination returns the lane that a request selects. That is the shard's own lane, or the
// destination of its running move, if that lane is on the requested node or core. Otherwise it is the lane
// with the fewest shards of the same stream, and then with the fewest shards in total.
func (s *Server) chooseDestination(source *shard.Shard, m *api.MoveRequest, leaderOf laneLeaders) (uint64, error) {
	reject := func(format string, args ...any) (uint64, error) {
		return 0, fmt.Errorf("%w %s: %s", catalog.ErrCannotMove, shardName(source), fmt.Sprintf(format, args...))
	}
	hasNode, hasCore, hasLaneID := m.Destination != "", m.Core != nil, m.Lane != nil
	switch {
	case hasNode && hasCore || hasLaneID == (hasNode || hasCore):
		return 0, fmt.Errorf("%w: specify exactly one of destination, lane and core", catalog.ErrInvalid)
	case source.Lane() == nil:
		return reject("it is in memory and has no lane; a restart spreads such shards over all cores")
	case hasLaneID:
		return *m.Lane, nil
	}
	if err := s.config.Node.CheckCoreAsDestination(); hasCore && err != nil {
		return reject("%v", err)
	}
	targets := slices.DeleteFunc(s.config.Catalog.Moves.Targets(), func(t catalog.MoveTarget) bool {
		return hasCore && uint32(t.Core) != *m.Core || hasNode && leaderOf(t.Lane) != m.Destination
	})
	switch {
	case len(targets) == 0 && hasCore:
		return reject("core %d does not exist or has no lane; cores are numbered from 0", *m.Core)
	case len(targets) == 0:
		return reject("no broker named %q leads a lane that accepts shards; see `felix cluster nodes ls`",
			m.Destination)
	}
	preferred := source.LaneID()
	if running, isMoving := s.runningMove(source); isMoving {
		preferred = running.ToLane
	}
	if slices.ContainsFunc(targets, func(t catalog.MoveTarget) bool { return t.Lane == preferred }) {
		return preferred, nil
	}
	siblings := make(map[uint64]int)
	for _, sibling := range source.Stream().Shards() {
		siblings[sibling.LaneID()]++
	}
	best := slices.MinFunc(targets, func(a, b catalog.MoveTarget) int {
		return cmp.Or(cmp.Compare(siblings[a.Lane], siblings[b.Lane]), cmp.Compare(a.Shards, b.Shards))
	})
	return best.Lane, nil
}

// checkFreeSpace rejects a move if a broker with a replica of the destination lane reports too little
// free space. A broker that does not respond is no obstacle, because a full disk rolls the move back.
func (s *Server) checkFreeSpace(ctx context.Context, source *shard.Shard, lane uint64, bytes int64) error {
	if bytes == 0 {
		return nil
	}
	for _, broker := range s.config.Storage.Report(ctx).Brokers {
		hasReplica := slices.ContainsFunc(broker.Lanes, func(l api.LaneStorage) bool { return l.ID == lane })
		if hasReplica && broker.FreeBytes < bytes {
			return fmt.Errorf("%w %s: its copy needs %d bytes, but %s, which stores lane %d, has %d bytes free; "+
				"free disk space or choose another lane",
				catalog.ErrCannotMove, shardName(source), bytes, broker.Name, lane, broker.FreeBytes)
		}
	}
	return nil
}

// zonesOfMove returns the zones of the source and the destination lane, if the given node has a zone.
func (s *Server) zonesOfMove(move catalog.Move, node string) (before, after []string) {
	v := s.config.Node.View()
	from, to := v.Lane(move.FromLane), v.Lane(move.ToLane)
	if leader, err := v.NodeByName(node); err != nil || leader.Zone == "" || from == nil || to == nil {
		return nil, nil
	}
	return v.ZonesAfterMove(from, 0, 0), v.ZonesAfterMove(to, 0, 0)
}

func (s *Server) cancelMove(r *web.Request, _ rest.None) (api.MoveResult, error) {
	source, err := s.findShardInPath(r)
	if err != nil {
		return api.MoveResult{}, err
	}
	// Another broker may just have started the move.
	if err := s.config.Catalog.RequireQuorum(r.Context()); err != nil {
		return api.MoveResult{}, err
	}
	move, isCancelled := s.runningMove(source)
	move.Error = "an operator cancelled it"
	if isCancelled {
		isCancelled, err = s.config.Catalog.Moves.Cancel(r.Context(), move.Stream, move.Shard, move.Generation,
			move.Error)
		if err != nil {
			return api.MoveResult{}, err
		}
	}
	if !isCancelled {
		return api.MoveResult{}, shardConflict(source, api.CodeNotMoving,
			"is not moving, so there is nothing to cancel")
	}
	return api.MoveResult{
		Assignment:  s.config.Node.SurveyLanes().Assignment(source.Current()),
		Description: "cancelled the move of " + move.String(),
		Move:        new(moveJSON(move, api.MoveRolledBack, s.config.Node.SurveyLanes().Leader)),
	}, nil
}
