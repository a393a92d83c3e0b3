package admin

import (
	"fmt"
	"slices"

	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/replicate/placement"
)

// replicationFactor returns the number of voting replicas that a stream or cache has now. While the
// cluster changes its factor, the result is the minimum over the lanes of the shards.
func (s *Server) replicationFactor(stream *shard.Stream) uint32 {
	layout := s.config.Catalog.Layout()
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

// checkReplicationFactor validates the optional replication_factor of a request for a stream or cache.
// The factor belongs to the cluster, so the requested value is only a minimum, and is not stored. The
// error wraps catalog.ErrInvalid.
func (s *Server) checkReplicationFactor(requested *uint32) error {
	if requested == nil || *requested == 1 {
		return nil
	}
	layout := s.config.Catalog.Layout()
	var problem string
	switch {
	case *requested == 0 || *requested > placement.MaxReplicationFactor:
		problem = fmt.Sprintf("felix keeps from 1 to %d replicas; leave it out", placement.MaxReplicationFactor)
	case layout == nil:
		problem = "this broker is standalone and keeps 1 replica; leave it out, " +
			"or add brokers with `felix cluster invite`"
	case int(*requested) <= layout.ReplicationFactor():
		return nil
	case hasLaneWithVoters(layout, int(*requested)):
		return nil // the factor was lowered, and responses may still report the previous factor
	default:
		problem = fmt.Sprintf("the cluster's replication factor is %d; leave it out, "+
			"or run `felix cluster replication-factor %d`", layout.ReplicationFactor(), placement.MaxReplicationFactor)
	}
	return fmt.Errorf("%w: replication_factor is %d, but %s", catalog.ErrInvalid, *requested, problem)
}

// hasLaneWithVoters reports whether some data lane has at least the given number of voters.
func hasLaneWithVoters(layout *placement.Layout, voters int) bool {
	return slices.ContainsFunc(layout.DataLanes(), func(l placement.Lane) bool { return l.VoterCount() >= voters })
}
