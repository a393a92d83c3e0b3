package sim

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/wal"
	"felix/wal/record"
)

// A moveStep is a step that a mover has announced. The mover waits until proceed is closed.
type moveStep struct {
	Name    string // copying, fencing, switching, moved or rolled
	Machine *Machine
	Proceed chan struct{}
}

// A moveObserver is the log handler of a mover. It passes each step to a scenario that is waiting for it.
type moveObserver struct {
	slog.Handler
	p *Process
}

func (moveObserver) Enabled(context.Context, slog.Level) bool { return true }

func (o moveObserver) Handle(_ context.Context, r slog.Record) error {
	if o.p.Ctx.Err() != nil {
		return nil
	}
	w, step := o.p.World, moveStep{strings.Fields(r.Message)[1], o.p.Machine, make(chan struct{})}
	fmt.Fprintf(w, "at=%s %s\n", o.p.Machine.Name, r.Message)
	switch step.Name {
	case "moved":
		w.Switches.Add(1)
	case "rolled":
		w.Rollbacks.Add(1)
	}
	select {
	case w.MoveSteps <- step:
		<-step.Proceed
	default:
	}
	return nil
}

// AwaitMovesAtRest waits until no process has a trace of an unfinished move.
func (w *World) AwaitMovesAtRest() {
	w.T.Helper()
	reported := ""
	w.Eventually("all moves are at rest", func() bool {
		for _, p := range w.Running() {
			if trace := p.unfinishedMove(); trace != "" {
				if trace != reported {
					w.Logf("%s is not at rest: %s", p.Machine.Name, trace)
				}
				reported = trace
				return false
			}
		}
		return true
	})
}

// unfinishedMove describes a running move, a fence, a shard that its leader does not serve, or an obsolete
// copy. It returns the empty string if the process has none.
func (p *Process) unfinishedMove() string {
	if err := p.Catalog.CatchUp(p.Ctx); err != nil {
		return err.Error()
	}
	if moves := p.Catalog.Moves.Running(); len(moves) > 0 {
		return fmt.Sprint("running moves: ", moves)
	}
	for _, h := range p.Hosts {
		if fences := h.FencesOffCore(); len(fences) > 0 {
			return fmt.Sprint(len(fences), " shards are fenced")
		}
	}
	for _, placed := range p.Catalog.Layout().DataLanes() {
		lane := p.Catalog.Lane(&placed)
		current := map[uint64]bool{}
		for _, s := range p.Catalog.Lanes.ShardsIn(placed.ID) {
			current[model.StorageID(s.Stream().ID, s.Index(), s.Placement().Generation)] = true
			if s.ServedLocally() != lane.Link().LeadsOffCore() {
				return fmt.Sprintf("%s is served: %v", s.Stream().ShardName(s.Index()), s.ServedLocally())
			}
		}
		for _, stored := range lane.Log().SnapshotOffCore().Shards {
			stream, index, generation := model.ParseStorageID(stored.ID)
			if stream != 0 && !current[stored.ID&^model.LogIDBits] {
				return fmt.Sprintf("lane %d stores generation %d of shard %d of stream %d: %+v",
					placed.ID, generation, index, stream, stored)
			}
		}
	}
	return ""
}

// BacklogRecords is so many records of History.Fill that a replica that misses them needs a snapshot.
const BacklogRecords = 300

func (p *Process) LaneLog(id uint64) *wal.Lane {
	return p.Catalog.Lane(p.Catalog.Layout().Lane(id)).Log()
}

// RestartOthers restarts all machines but m in turn. The leaders then have only a snapshot to offer to m.
func RestartOthers(w *World, m *Machine) {
	for _, other := range w.Machines {
		if other != m {
			w.Kill(other)()
			Sleep(5 * time.Second)
		}
	}
}

func RecoverStreamAlone(w *World, survivor *Machine, stream string) record.Offset {
	var lost []string
	for _, m := range w.Machines {
		w.PowerCut(m)
		if m != survivor {
			lost = append(lost, m.Name)
		}
	}
	survivor.RepairBytesPerSec.Store(0)
	survivor.JournalFails.Store(false)
	p := w.Boot(survivor)
	Sleep(5 * time.Second)
	step, _, err := p.Node.Recover(p.Ctx, lost, true)
	w.Must(err)
	intact, err := p.Node.IntactOffsets(p.Ctx, step)
	w.Must(err)
	promised := intact[p.Shard(stream, 0).ID()]
	_, _, err = p.Node.Recover(p.Ctx, lost, false)
	w.Must(err)
	w.Eventually("the shard is served", func() bool { return p.Shard(stream, 0).ServedLocally() })
	return promised
}

// MoveDuringOutage is a random fault. It moves a shard while m is down, and checks that m can read the
// shard's old records from some lane at all times after its return.
func (w *World) MoveDuringOutage(_ *History, m *Machine) {
	s := m.Process.Shard("long", 0)
	hasEveryLane := len(w.Machines) == 3 // otherwise, the shard may leave m for good
	storedRecords := func() (most uint64) {
		for _, lane := range m.Process.Catalog.Layout().DataLanes() {
			log := m.Process.LaneLog(lane.ID)
			for _, stored := range log.SnapshotOffCore().Shards {
				_, _, generation := model.ParseStorageID(stored.ID)
				most = max(most, log.ContentsOffCore(model.StorageID(s.Stream().ID, 0, generation)).RecordCount)
			}
		}
		return most
	}
	before := storedRecords()
	Sleep(time.Second) // for the commit index to reach the disk
	w.Kill(m)
	Sleep(3 * time.Second)
	p, lanes := w.RandomProcess(w.Rand), w.Layout().DataLanes()
	request := catalog.MoveRequest{Stream: p.Stream("long"), ToLane: lanes[w.Rand.IntN(len(lanes))].ID, Automatic: true}
	_, err := p.Catalog.Moves.Start(p.Ctx, request)
	w.Logf("a shard moves to lane %d while %s is down: %v", request.ToLane, m.Name, err)
	w.WaitUpTo(PurgeAfter)
	undo := w.DropRaft(request.ToLane, m)
	defer undo()
	<-w.Boot(m).Started
	for range 30 {
		Sleep(100 * time.Millisecond)
		if now := storedRecords(); now < before && hasEveryLane && w.corrupted != m {
			w.T.Fatalf("%s has %d records of the moved shard, and had %d before its outage", m.Name, now, before)
		}
	}
}

// OtherLane returns a lane with another leader than the stream's first shard, and that leader.
func (w *World) OtherLane(stream string) (lane uint64, leader *Machine) {
	for _, p := range w.Running() {
		for _, l := range w.Layout().DataLanes() {
			if p.Catalog.Lane(&l).Link().LeadsOffCore() && !p.Shard(stream, 0).ServedLocally() {
				return l.ID, p.Machine
			}
		}
	}
	w.T.Fatal("one machine leads all lanes")
	return 0, nil
}

// StartMove starts a move through the given machine.
func (w *World) StartMove(via *Machine, stream string, lane uint64) catalog.Move {
	p := via.Process
	move, err := p.Catalog.Moves.Start(p.Ctx, catalog.MoveRequest{Stream: p.Stream(stream), ToLane: lane})
	w.Must(err)
	return move
}

// ExpectMoveEnd waits until a machine knows of no running move, and checks the error of the latest move.
func (w *World) ExpectMoveEnd(m *Machine, wantError string) {
	w.T.Helper()
	c := m.Process.Catalog
	w.Eventually("the move ends", func() bool { return c.CatchUp(m.Process.Ctx) == nil && len(c.Moves.Running()) == 0 })
	finished := c.Moves.Finished()
	if got := finished[len(finished)-1].Error; !strings.Contains(got, wantError) || wantError == "" && got != "" {
		w.T.Fatalf("the move ends with %q, want %q", got, wantError)
	}
}

// Fill publishes n records of 16 kB to the stream "long", adds them to the history, and returns their size.
func (b *History) Fill(n int) (bytes int64) {
	for i := range n {
		payload := fmt.Sprintf("%-16000s", fmt.Sprint(i, time.Now()))
		a := SingleRecord(payload)
		b.World.ExpectPublish(b.World.Machines[0], "long", a, model.Appended)
		b.ExpectRecord(Position{"long", 0, a.BaseOffset}, payload)
		bytes += int64(len(payload))
	}
	return bytes
}

// DropRaft drops the Raft messages of a lane from and to the given machines, until undo is called.
func (w *World) DropRaft(lane uint64, machines ...*Machine) (undo func()) {
	w.Locked(func() {
		w.DropsRaft = func(from, to *Machine, id uint64) bool {
			return id == lane && (slices.Contains(machines, from) || slices.Contains(machines, to))
		}
	})
	return func() { w.Locked(func() { w.DropsRaft = nil }) }
}
