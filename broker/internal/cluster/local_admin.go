package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/replicate/placement"
	"felix/wal"
)

// This file serves the operator's requests about nodes and lanes.

// Report is like Node.Report. A standalone broker reports itself as the only node, and no lanes.
func (l *LocalNode) Report() *api.ClusterReport {
	if n := l.member(); n != nil {
		return n.Report()
	}
	self := api.NodeReport{Name: l.config.Name, Version: int(l.config.Catalog.SupportedVersions().Max)}
	self.State, self.ClientAddr = l.config.Describe()
	return &api.ClusterReport{
		Self: self.Name, Version: int(l.config.Catalog.Version().Active), ReplicationFactor: 1, Stable: true,
		Nodes: []api.NodeReport{self}, Lanes: []api.LaneReport{}, Faults: []string{},
	}
}

// A LaneSurvey is a snapshot of the leaders and replicas of all lanes.
type LaneSurvey struct {
	self  string
	lanes map[uint64]api.LaneReport // empty on a standalone broker
}

// SurveyLanes returns the current state of the lanes.
func (l *LocalNode) SurveyLanes() LaneSurvey {
	report := l.Report()
	survey := LaneSurvey{self: report.Self, lanes: map[uint64]api.LaneReport{}}
	for _, lane := range report.Lanes {
		survey.lanes[lane.ID] = lane
	}
	return survey
}

// Leader returns the name of a lane's leader, or "" if it has none.
func (s LaneSurvey) Leader(lane uint64) string {
	if len(s.lanes) == 0 {
		return s.self
	}
	return s.lanes[lane].Leader
}

// Assignment returns the leader and the replicas of a shard.
func (s LaneSurvey) Assignment(sh *shard.Shard) api.Assignment {
	c := &sh.Stream().Config
	a := api.Assignment{
		TenantID: c.Tenant, Namespace: c.Namespace, Stream: c.Name, Kind: c.Kind.Noun(), Shard: sh.Index(),
		Leader: s.self, Replicas: []string{s.self}, Generation: 1, State: "active",
	}
	if sh.Lane() != nil {
		a.Lane = new(sh.LaneID())
	}
	if len(s.lanes) == 0 {
		a.Core = new(uint32(sh.Owner()))
		return a
	}
	lane := s.lanes[sh.LaneID()]
	a.Leader = lane.Leader
	a.Generation = shard.LeaderGeneration(sh, wal.Term(lane.Term))
	a.Replicas = []string{}
	for _, replica := range lane.Replicas {
		if c.Durable || replica.Node == lane.Leader {
			a.Replicas = append(a.Replicas, replica.Node)
		}
	}
	if lane.Health != api.LaneHealthy {
		a.State = lane.Health
	}
	return a
}

var errStandalone = fmt.Errorf("%w: this is the only broker, so its lanes cannot be moved; add brokers with "+
	"`felix cluster invite`, or stop this broker gracefully with SIGTERM", placement.ErrRejected)

// A Change executes a Command as Node.ExecuteCommand does.
type Change func(ctx context.Context, dryRun bool) (*placement.Step, error)

// Change returns the change that executes a command. A standalone broker rejects it.
func (l *LocalNode) Change(command Command) Change { return l.change(command, errStandalone) }

// ChangePause returns the change that pauses or resumes placement. It has no effect on a standalone broker.
func (l *LocalNode) ChangePause(paused bool) Change {
	return l.change(func(v *placement.View) (*placement.Step, error) { return v.SetPaused(paused) }, nil)
}

// ChangeReplicationFactor returns the change that sets the replication factor. A standalone broker rejects it.
func (l *LocalNode) ChangeReplicationFactor(factor int) Change {
	return l.change(func(v *placement.View) (*placement.Step, error) { return v.SetReplicationFactor(factor) },
		fmt.Errorf("%w: this broker is standalone and keeps 1 replica; add brokers with `felix cluster invite` first",
			placement.ErrRejected))
}

func (l *LocalNode) change(command Command, whileStandalone error) Change {
	return func(ctx context.Context, dryRun bool) (*placement.Step, error) {
		if n := l.member(); n != nil {
			return n.ExecuteCommand(ctx, dryRun, command)
		}
		return nil, whileStandalone
	}
}

// A Recoverer recovers a cluster from the permanent loss of nodes. Node documents the methods.
type Recoverer interface {
	Recover(ctx context.Context, lost []string, dryRun bool) (*placement.Step, *placement.View, error)
	IntactOffsets(context.Context, *placement.Step) (RecoveryPreview, error)
	SurvivingLogs(context.Context, *placement.Step, []*shard.Shard) (*SurvivingLogs, error)
}

// Recoverer returns the node's Recoverer. On a standalone broker, the error wraps placement.ErrRejected.
func (l *LocalNode) Recoverer() (Recoverer, error) {
	if n := l.member(); n != nil {
		return n, nil
	}
	return nil, errStandalone
}

// CheckCoreAsDestination returns an error if a move cannot name a core, because the lanes' leaders are not all local.
func (l *LocalNode) CheckCoreAsDestination() error {
	if l.member() == nil {
		return nil
	}
	return errors.New("a core can be the destination only on a standalone broker; name a broker or a lane")
}

// ReplicationFactorOf returns the number of voting replicas that a stream or cache has now. While the cluster changes
// its factor, the result is the minimum over the lanes of the shards.
func (l *LocalNode) ReplicationFactorOf(stream *shard.Stream) uint32 {
	layout := l.config.Catalog.Layout()
	if layout == nil || !stream.Config.Durable {
		return 1
	}
	voters := placement.MaxReplicationFactor
	for _, shard := range stream.Shards() {
		// The lane is missing if the shard has just moved away and the lane was removed.
		if lane := layout.Lane(shard.LaneID()); lane != nil {
			voters = min(voters, lane.VoterCount())
		}
	}
	return uint32(voters)
}

// CheckReplicationFactor validates the optional replication_factor of a request for a stream or cache. The factor
// belongs to the cluster, so the requested value is only a minimum, and is not stored. The error wraps
// catalog.ErrInvalid.
func (l *LocalNode) CheckReplicationFactor(requested *uint32) error {
	if requested == nil || *requested == 1 {
		return nil
	}
	layout := l.config.Catalog.Layout()
	hasEnoughVoters := func(lane placement.Lane) bool { return lane.VoterCount() >= int(*requested) }
	var problem string
	switch {
	case *requested == 0 || *requested > placement.MaxReplicationFactor:
		problem = fmt.Sprintf("felix keeps from 1 to %d replicas; leave it out", placement.MaxReplicationFactor)
	case layout == nil:
		problem = "this broker is standalone and keeps 1 replica; leave it out, " +
			"or add brokers with `felix cluster invite`"
	case int(*requested) <= layout.ReplicationFactor():
		return nil
	case slices.ContainsFunc(layout.DataLanes(), hasEnoughVoters):
		return nil // the factor was lowered, and responses may still report the previous factor
	default:
		problem = fmt.Sprintf("the cluster's replication factor is %d; leave it out, "+
			"or run `felix cluster replication-factor %d`", layout.ReplicationFactor(), placement.MaxReplicationFactor)
	}
	return fmt.Errorf("%w: replication_factor is %d, but %s", catalog.ErrInvalid, *requested, problem)
}
