package mover

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/core/pace"
	"felix/core/silence"
	"felix/netio/flow"
)

const (
	// stallTimeout is how long a move may make no progress before it is rolled back.
	stallTimeout = 30 * time.Second
	// fenceTimeout is how long a shard may be fenced before its move is rolled back. It leaves time for the
	// rollback within the 2.5 s for which a publish waits for its shard.
	fenceTimeout = 1500 * time.Millisecond

	// The source is fenced after a round of the catch-up that took at most shortRound or copied at most
	// smallRoundBytes, because the final round is likely to be as short.
	shortRound      = 40 * time.Millisecond
	smallRoundBytes = 256 << 10
	// maxCatchUpRounds is the number of rounds after which a move that has not caught up is rolled back.
	maxCatchUpRounds = 100

	// retryPause is the pause after a failed step. It is also how often running moves are checked.
	retryPause = 100 * time.Millisecond
	// idleCheckInterval is how often fences are checked while the catalog lists no move.
	idleCheckInterval = 2 * time.Second
)

// Config configures a Mover. Every field is required.
type Config struct {
	Catalog *catalog.Catalog
	Hosts   []*shard.Host
	// BytesPerSec returns the rate limit for the copies of this broker. It must be at least 4 MiB, so that
	// no move seems stalled while it waits for its turn.
	BytesPerSec func() int64
	Elapsed     func() time.Duration // the monotonic clock
	Log         *slog.Logger
}

// A Mover does this broker's part of all moves.
type Mover struct {
	config Config

	// These fields belong to Run.
	workers map[moveID]*worker
	watches map[moveID]*watch
	tasks   sync.WaitGroup

	rate flow.TokenBucket // enforces Config.BytesPerSec

	copiedBytes, switches, rollbacks atomic.Uint64
}

type moveID struct {
	stream            uint64
	index, generation uint32
}

// A worker is the goroutine that copies one shard.
type worker struct {
	stop    context.CancelFunc
	hasLeft atomic.Bool
}

// A watch holds the observations of a move on the leader of its source.
type watch struct {
	latestRequest *model.MoveProgress
	requestedAt   time.Duration
	fencedAt      time.Duration // 0 until the fence has been seen
	isCurrent     bool          // the move was seen in the latest check
	isCancelling  atomic.Bool
}

// New returns a Mover, which does nothing until Run is called.
func New(config Config) *Mover {
	return &Mover{config: config, workers: map[moveID]*worker{}, watches: map[moveID]*watch{}}
}

// EmitMetrics calls emit with the name and value of each metric. Any goroutine may call it.
func (m *Mover) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_shard_moves_running", float64(len(m.config.Catalog.Moves.Running())))
	emit("felix_shard_moves_total", float64(m.switches.Load()))
	emit("felix_shard_move_rollbacks_total", float64(m.rollbacks.Load()))
	emit("felix_shard_move_bytes_total", float64(m.copiedBytes.Load()))
}

// Run works until ctx ends, and returns when all its goroutines have ended. The event loops must run
// until then. Unfinished moves continue after the next start.
func (m *Mover) Run(ctx context.Context) {
	defer m.tasks.Wait()
	timer := time.NewTimer(idleCheckInterval)
	defer timer.Stop()
	for {
		moves := m.config.Catalog.Moves.Running()
		m.updateWorkers(ctx, moves)
		m.watchSources(ctx, moves)
		timer.Reset(idleCheckInterval)
		if len(moves) > 0 || len(m.watches) > 0 {
			timer.Reset(retryPause)
		}
		select {
		case <-ctx.Done():
			return
		case <-timer.C:
		case <-m.config.Catalog.Moves.Changed():
		}
	}
}

func idOf(move catalog.Move) moveID { return moveID{move.Stream.ID, move.Shard, move.Generation} }

// updateWorkers keeps one worker for each move whose destination this broker leads.
func (m *Mover) updateWorkers(ctx context.Context, moves []catalog.Move) {
	for id, w := range m.workers {
		if w.hasLeft.Load() || !slices.ContainsFunc(moves, func(move catalog.Move) bool { return idOf(move) == id }) {
			w.stop()
			delete(m.workers, id)
		}
	}
	for _, move := range moves {
		source, target := m.config.Catalog.Moves.Endpoints(move)
		if source == nil || m.workers[idOf(move)] != nil || !target.Link().LeadsOffCore() {
			continue
		}
		workerCtx, stop := context.WithCancel(ctx)
		w := &worker{stop: stop}
		m.workers[idOf(move)] = w
		m.tasks.Go(func() {
			defer w.hasLeft.Store(true)
			a := &attempt{Mover: m, move: move, copy: NewCopy(source, target, move.Generation)}
			m.carryOut(workerCtx, a, target)
		})
	}
}

// An attempt is this broker's work on one move.
type attempt struct {
	*Mover
	move       catalog.Move
	copy       *Copy
	rounds     int // completed rounds of the copy
	progressAt time.Duration
}

// carryOut repeats the steps of a move until it has ended, or until this broker no longer leads target.
func (m *Mover) carryOut(ctx context.Context, a *attempt, target *shard.Lane) {
	a.logStep(slog.LevelInfo, "copying")
	a.progressAt = m.config.Elapsed()
	for target.Link().LeadsOffCore() {
		err := a.run(ctx)
		switch {
		case err == nil || ctx.Err() != nil || errors.Is(err, catalog.ErrCannotMove):
			return
		case errors.Is(err, ErrCannotCopy):
			m.rollBack(ctx, a.move.Stream, idOf(a.move), err.Error())
		case silence.HasExpired(stallTimeout, m.config.Elapsed()-a.progressAt, target.SilenceOffCore):
			m.rollBack(ctx, a.move.Stream, idOf(a.move), fmt.Sprintf("no progress for %v: %v", stallTimeout, err))
		}
		if !pace.Sleep(ctx, retryPause) {
			return
		}
	}
}

// run performs the remaining steps of the move.
func (a *attempt) run(ctx context.Context) error {
	isComplete, err := a.copy.IsComplete(ctx)
	if err != nil {
		return err
	}
	if !isComplete {
		if err := a.catchUp(ctx); err != nil {
			return err
		}
		a.logStep(slog.LevelDebug, "fencing")
	}
	fencedAt := a.config.Elapsed()
	if err := a.copy.Finish(ctx); err != nil {
		return err
	}
	a.logStep(slog.LevelDebug, "switching")
	// The switch ends the move and thereby ctx, possibly before Moves.Finish has returned.
	if err := a.config.Catalog.Moves.Finish(ctx, a.move); err != nil && !a.hasSwitched() {
		return err
	}
	a.switches.Add(1)
	a.logStep(slog.LevelInfo, "moved", "pause", a.config.Elapsed()-fencedAt)
	return nil
}

func (a *attempt) logStep(level slog.Level, step string, attributes ...any) {
	attributes = append([]any{"attempt", a.move.Generation}, attributes...)
	a.config.Log.Log(context.Background(), level, "move: "+step+" "+a.move.String(), attributes...)
}

func (a *attempt) hasSwitched() bool {
	return a.move.Stream.Shards()[a.move.Shard].Placement().Generation == a.move.Generation
}

// catchUp copies in rounds until a round is short. Only the first round is subject to the rate limit.
func (a *attempt) catchUp(ctx context.Context) error {
	for {
		start := a.config.Elapsed()
		bytes, err := a.copy.CatchUp(ctx, func(bytes int) error {
			if bytes > 0 {
				a.progressAt = a.config.Elapsed()
			}
			a.copiedBytes.Add(uint64(bytes))
			if a.rounds > 0 {
				return nil
			}
			now := a.config.Elapsed()
			due := a.rate.Charge(now, bytes, a.config.BytesPerSec())
			pace.Sleep(ctx, due-now)
			return ctx.Err()
		})
		if err != nil {
			return err
		}
		a.rounds++
		switch {
		case a.rounds > 1 && (bytes <= smallRoundBytes || a.config.Elapsed()-start <= shortRound):
			return nil
		case a.rounds >= maxCatchUpRounds:
			return fmt.Errorf("%w: it is written faster than it can be copied; try again under less load",
				ErrCannotCopy)
		}
	}
}

// watchSources rolls back the moves whose source this broker serves and whose destination has fallen silent.
func (m *Mover) watchSources(ctx context.Context, moves []catalog.Move) {
	now := m.config.Elapsed()
	for _, move := range moves {
		source, _ := m.config.Catalog.Moves.Endpoints(move)
		if source == nil || !source.ServedLocally() {
			continue
		}
		w := m.watch(idOf(move), now)
		if latest := source.Move.Progress.Load(); latest != w.latestRequest {
			w.latestRequest, w.requestedAt = latest, now
		}
		if silence.HasExpired(stallTimeout, now-w.requestedAt, source.Host().TransfersOffCore().ClusterSilence) {
			cause := fmt.Sprintf("lane %d has not continued the copy for %v; see `felix cluster status`",
				move.ToLane, stallTimeout)
			m.rollBackInBackground(ctx, w, move.Stream, idOf(move), cause)
		}
	}
	for _, host := range m.config.Hosts {
		for source, generation := range host.FencesOffCore() {
			id := moveID{source.Stream().ID, source.Index(), generation}
			w := m.watch(id, now)
			if w.fencedAt == 0 {
				w.fencedAt = now
			}
			if now-w.fencedAt > fenceTimeout {
				cause := fmt.Sprintf("the shard was paused for more than %v; try again under less load", fenceTimeout)
				m.rollBackInBackground(ctx, w, source.Stream(), id, cause)
			}
		}
	}
	for id, w := range m.watches {
		if !w.isCurrent {
			delete(m.watches, id)
		}
		w.isCurrent = false
	}
}

// watch returns the watch of a move, and keeps it until the next check.
func (m *Mover) watch(id moveID, now time.Duration) *watch {
	if m.watches[id] == nil {
		m.watches[id] = &watch{requestedAt: now}
	}
	m.watches[id].isCurrent = true
	return m.watches[id]
}

func (m *Mover) rollBackInBackground(ctx context.Context, w *watch, stream *shard.Stream, id moveID, cause string) {
	if w.isCancelling.Swap(true) {
		return
	}
	m.tasks.Go(func() {
		defer w.isCancelling.Store(false)
		m.rollBack(ctx, stream, id, cause)
	})
}

// rollBack cancels a move. If the catalog cannot be changed, the caller's next check tries again.
func (m *Mover) rollBack(ctx context.Context, stream *shard.Stream, id moveID, cause string) {
	cancelled, _ := m.config.Catalog.Moves.Cancel(ctx, stream, id.index, id.generation, cause)
	if cancelled {
		m.rollbacks.Add(1)
		m.config.Log.Warn("move: rolled back the move of " + stream.ShardName(id.index) + ": " + cause)
	}
}
