package continuous

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore/bucket"
	"felix/core/pace"
	"felix/replicate"
	"felix/wal"
)

// This file hides the differences between a cluster and a standalone broker.

// localNode addresses this broker, with or without a cluster.
const localNode cluster.NodeID = 0

var (
	errNotController = temporaryError{errors.New("the leader of the catalog is changing; try again")}
	errNoQuorum      = errors.New("a quorum of the brokers is not reachable; check `felix cluster status`")
)

func noLeaderError(lane uint64) error {
	return temporaryError{fmt.Errorf("lane %d has no leader; check `felix cluster status`", lane)}
}

// A term is a period in which one broker controls the backup of one timeline.
type term struct {
	timeline bucket.Timeline
	raft     wal.Term // of the catalog's lane, or 0 on a standalone broker
}

// timeline returns the cluster's timeline, which is zero unless the cluster is meant to have a continuous backup.
func (c *Config) timeline() bucket.Timeline { return c.Ownership.Record().Timeline }

// localTerm returns the current term if this broker is its controller, and otherwise zero.
func (c *Config) localTerm() term {
	t := term{timeline: c.timeline()}
	if t.timeline.IsZero() || c.Catalog.Layout() == nil {
		return t
	}
	if c.Node() == nil {
		return term{}
	}
	s := c.Catalog.StreamByID(0).Shards()[0]
	if !s.ServedLocally() {
		return term{}
	}
	leader, _ := s.Route()
	t.raft = leader.Term
	return t
}

// writableTimeline returns the timeline to which this broker may write. It blocks unless the ownership is confirmed.
func (c *Config) writableTimeline(ctx context.Context) (bucket.Timeline, error) {
	if timeline, err := c.Ownership.Writable(); err == nil {
		return timeline, nil
	}
	return c.Ownership.Confirm(ctx)
}

func (c *Config) checkWritable(ctx context.Context, want bucket.Timeline) error {
	if c.timeline() != want {
		return temporaryError{fmt.Errorf("the timeline is changing from or to %s; try again", want)}
	}
	_, err := c.writableTimeline(ctx)
	return err
}

// laneIDs returns the data lanes in ascending order.
func (c *Config) laneIDs() (ids []uint64) {
	layout := c.Catalog.Layout()
	if layout == nil {
		return slices.Sorted(slices.Values(c.Standalone.StandaloneLaneIDs()))
	}
	for _, lane := range layout.DataLanes() {
		ids = append(ids, lane.ID)
	}
	return ids
}

// leader returns the node that leads a lane.
func (c *Config) leader(id uint64) (cluster.NodeID, error) {
	if c.Catalog.Layout() == nil {
		return localNode, nil
	}
	n := c.Node()
	if n == nil {
		return 0, errNotController
	}
	view := n.View()
	lane := view.Lane(id)
	if lane == nil || view.Leader(lane).ID == 0 {
		return 0, noLeaderError(id)
	}
	if node := replicate.NodeOf(view.Leader(lane).ID); node != n.Self {
		return node, nil
	}
	return localNode, nil
}

func (c *Config) catalogLeader() (cluster.NodeID, error) {
	node, err := c.leader(replicate.CatalogLane)
	if err != nil {
		return 0, errNotController
	}
	return node, nil
}

// peers returns the other nodes that are reachable.
func (c *Config) peers() []cluster.NodeID {
	n := c.Node()
	if n == nil {
		return nil
	}
	nodes := slices.Sorted(maps.Keys(n.View().NodeStatuses))
	return slices.DeleteFunc(nodes, func(id cluster.NodeID) bool { return id == n.Self })
}

// reachesQuorum reports whether enough nodes are reachable for the catalog to elect a leader.
func (c *Config) reachesQuorum() bool {
	n := c.Node()
	if n == nil {
		return true
	}
	reachable := append(c.peers(), n.Self)
	voters := n.VotersOf(replicate.CatalogLane)
	count := 0
	for _, id := range voters {
		if slices.Contains(reachable, id) {
			count++
		}
	}
	return 2*count > len(voters)
}

// leaderLog returns the log of a lane that this broker leads, once it has applied every write that was acknowledged
// before the call.
func (c *Config) leaderLog(ctx context.Context, id uint64) (*wal.Lane, error) {
	layout := c.Catalog.Layout()
	if layout == nil {
		if log := c.Standalone.StandaloneLane(id); log.IsStandaloneOffCore() {
			return log, nil
		}
		return nil, noLeaderError(id)
	}
	if layout.Lane(id) == nil {
		return nil, noLeaderError(id)
	}
	ctx, cancel := context.WithTimeout(ctx, pinTimeout)
	defer cancel()
	lane := c.Catalog.Lane(layout.Lane(id))
	log := lane.Log()
	if log.IsPlaceholderOffCore() || lane.ConfirmLeaderOffCore(ctx) != nil || lane.Log() != log {
		return nil, noLeaderError(id)
	}
	for commit := log.CommitIndexOffCore(); !log.PollApplied(commit); {
		if !pace.Sleep(ctx, time.Millisecond) {
			return nil, noLeaderError(id)
		}
	}
	return log, nil
}
