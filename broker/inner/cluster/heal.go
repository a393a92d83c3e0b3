package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/broker/health"
	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
)

const (
	// stalledAfter is how long an incomplete copy may make no progress before it counts as stalled.
	stalledAfter = 2 * time.Minute
	// maxLacks bounds the missing ranges requested in one call.
	maxLacks = 4096
)

// heal fills in what the copies on this node lack: a piece of each in turn, until none gets any further.
func (n *Node) heal() {
	for busy := true; busy && n.ctx.Err() == nil; {
		busy = false
		v := n.View()
		for _, lane := range slices.Backward(v.Lanes) {
			c, _ := n.held(lane.ID)
			if mine := v.Copy(&lane, c.id); c.open && mine.Placed && (!mine.Whole || c.hopeless || c.lacks > 0) {
				busy = n.healPiece(v, &lane, mine) || busy
			}
		}
	}
}

// healPiece fetches a piece of what a copy lacks, and reports whether to go on at once.
func (n *Node) healPiece(v *placement.View, lane *placement.Lane, mine placement.CopyStatus) bool {
	log, began := n.Catalog.Lane(lane).Log(), n.Elapsed()
	lacks, rotten := log.MissingRangesOffCore(), log.HasCorruptionOffCore()
	at := log.SettledOffCore()
	n.noteLacks(lane, mine.Life, lacks, at)
	if len(lacks) == 0 {
		return false
	}

	others := slices.DeleteFunc(mine.Members.All(), func(id uint64) bool { return id == mine.ID })
	for _, c := range lane.Copies {
		if lane.Settled < lane.Founded && c.Role == placement.Dropped && c.ID != mine.ID {
			others = append(others, c.ID) // a survivor of a recovery, whose log stands still
		}
	}
	nobodyHas, asOf := true, at
	for _, id := range others {
		survivor := !slices.Contains(mine.Members.All(), id)
		if said := v.Copy(lane, id); !said.Placed {
			if survivor && said.Failed == "" && v.Away[replicate.NodeOf(id)] < placement.RestoreAfter {
				nobodyHas = false
			}
			nobodyHas = nobodyHas && mine.Members.Alone(mine.ID) // a lane of one voter waits for no learner
			continue
		}
		for some := range slices.Chunk(lacks, maxLacks) {
			var settled [2]uint64
			piece, err := n.call(n.ctx, replicate.NodeOf(id), request{Fetch: &fetch{Lane: lane.ID, Lacks: some}}, &settled)
			if len(piece) == 0 {
				c, _ := n.held(lane.ID)
				if nobodyHas = nobodyHas && err == nil; !survivor {
					nobodyHas, asOf = nobodyHas && settled[0] >= c.since, max(asOf, settled[1])
				}
				continue
			}
			if err = log.BackfillOffCore(piece); errors.Is(err, wal.ErrBusy) {
				return pause(n.ctx, 10*time.Millisecond)
			} else if err != nil {
				n.Trouble(health.DiskDamaged, "the records of "+lane.Name(),
					fmt.Errorf("those from %s: %w", v.Name(replicate.NodeOf(id)), err))
				nobodyHas = false
				break
			}
			n.fetched.Add(uint64(len(piece)))
			if rotten && !log.HasCorruptionOffCore() {
				n.damaged.Add(1)
				n.healed.Store(int64(n.Elapsed()))
				n.Log.Warn("log: damage that a read has found is healed", "lane", lane.ID, "from", v.Name(replicate.NodeOf(id)))
			}
			due := time.Duration(len(piece)) * time.Second / time.Duration(n.CopyRate())
			return pause(n.ctx, due-(n.Elapsed()-began)) && !slices.Equal(lacks, log.MissingRangesOffCore())
		}
	}
	if nobodyHas {
		n.giveUp(lane, mine.Life, at, asOf)
	}
	return false
}

// noteLacks notes what a copy lacks at an entry.
func (n *Node) noteLacks(lane *placement.Lane, life uint64, lacks []wal.MissingRange, at uint64) {
	before, _ := n.held(lane.ID)
	if before.life == life && slices.Equal(before.missing, lacks) {
		return
	}
	n.update(lane.ID, func(c *held) {
		c.life, c.missing, c.since, c.asOf, c.hopeless, c.progress, c.lacks = life, lacks, at, 0, false, n.Elapsed(), 0
		for _, k := range lacks {
			c.lacks += uint64(max(k.To, k.From+1) - k.From)
		}
	})
	n.Trouble(health.DiskDamaged, "the records of "+lane.Name(), nil)
	if len(lacks) == 0 {
		n.steering.ring()
	}
}

var errNoCopy = errors.New("damaged on every copy; their shards refuse them and serve the rest: restore a backup, or " +
	"give them up with `felix stream trim`")

// giveUp lets a copy serve without the records that no other copy had at index asOf. The others may have trimmed them
// by then, so they count as lost only if they are still missing when this copy reaches asOf.
func (n *Node) giveUp(lane *placement.Lane, life, at, asOf uint64) {
	var lost uint64
	n.update(lane.ID, func(c *held) {
		if c.asOf == 0 {
			c.asOf = asOf
		}
		if c.life == life && at >= c.asOf && !c.hopeless {
			c.hopeless, lost = true, c.lacks
		}
	})
	if lost > 0 {
		n.Trouble(health.DiskDamaged, "the records of "+lane.Name(),
			fmt.Errorf("%d are %w", lost, errNoCopy))
		n.steering.ring()
	}
}

// Snapshot returns the leader's snapshot of a lane, and a function that fetches the snapshot's data from that leader.
func (n *Node) Snapshot(ctx context.Context, id uint64) (*wal.Snapshot, Fetcher, error) {
	v := n.View()
	from := replicate.NodeOf(v.Leader(v.Lane(id)).ID)
	if from == 0 {
		return nil, nil, fmt.Errorf("lane %d: %w", id, shard.ErrNoLeader)
	}
	encoded, err := n.call(ctx, from, request{Snapshot: &id}, nil)
	if err != nil {
		return nil, nil, fmt.Errorf("lane %d (%w): %w", id, err, shard.ErrNoLeader)
	}
	s, err := wal.ParseSnapshot(encoded)
	if err == nil && len(s.Members) == 0 { // its copy has just gone
		err = fmt.Errorf("lane %d: %w", id, shard.ErrNoLeader)
	}
	return s, func(lack wal.MissingRange, hold bool) ([]byte, error) {
		piece, err := n.call(ctx, from, request{Fetch: &fetch{id, []wal.MissingRange{lack}, hold}}, nil)
		if err != nil {
			err = fmt.Errorf("lane %d (%w): %w", id, err, shard.ErrNoLeader)
		}
		return piece, err
	}, err
}

// A Fetcher is wal.Lane.FetchOffCore, with hold after HoldOffCore.
type Fetcher func(lack wal.MissingRange, hold bool) ([]byte, error)

// Ends returns the end offsets of a lane's shards on a node, by shard id. The map is empty if the call fails.
func (n *Node) Ends(ctx context.Context, node NodeID, lane uint64) map[uint64]uint64 {
	ends := map[uint64]uint64{}
	encoded, _ := n.call(ctx, node, request{Snapshot: &lane}, nil)
	if s, err := wal.ParseSnapshot(encoded); err == nil {
		for _, t := range s.Shards {
			ends[t.ID] = uint64(t.End)
		}
	}
	return ends
}
