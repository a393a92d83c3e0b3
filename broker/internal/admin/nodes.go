package admin

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"

	"felix/broker/api"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/replicate/placement"
	"felix/wal"
)

// This file contains the cluster routes that the published tools use. The handlers for
// shard moves are in moves.go.

func (s *Server) registerNodeRoutes() {
	s.registerRoute("GET /v1/nodes", s.listNodes)
	s.registerRoute("GET /v1/nodes/{node}", s.getNode)
	s.registerRoute("POST /v1/nodes/{node}/drain", s.nodeCommandHandler((*placement.View).DrainNode))
	s.registerRoute("POST /v1/nodes/{node}/undrain", s.nodeCommandHandler((*placement.View).UndrainNode))
	s.registerRoute("POST /v1/nodes/{node}/deregister", s.nodeCommandHandler((*placement.View).RemoveNode))
	s.registerRoute("GET /v1/shard-assignments", s.listShards)
	s.registerRoute("GET /v1/shard-moves", s.listMoves)
	s.registerRoute("POST /v1/shard-moves", s.moveShard)
	const shard = "/{tenant}/{namespace}/{stream}/{shard}"
	s.registerRoute("DELETE /v1/shard-moves"+shard, s.withShard(s.cancelMove))
	s.registerRoute("POST /v1/placement/abandon"+shard, s.withShard(s.abandonShard))
	s.registerRoute("POST /v1/placement/pause", s.placementCommandHandler(true))
	s.registerRoute("POST /v1/placement/resume", s.placementCommandHandler(false))
}

func (s *Server) nodeViews() (all []api.NodeView) {
	for _, n := range s.clusterReport().Nodes {
		var v api.NodeView
		v.Node.NodeID = n.Name
		v.Node.Spec.ClientAddr = n.ClientAddr
		v.Node.Spec.Zone = n.Zone
		v.Node.Status.Lifecycle = n.State
		if n.UnreachableMillis > 0 {
			v.Node.Status.Lifecycle = "down"
		}
		v.Placement.Eligible = v.Node.Status.Lifecycle == "active"
		v.Placement.HeartbeatAgeMillis = n.UnreachableMillis
		all = append(all, v)
	}
	return all
}

func (s *Server) listNodes(w http.ResponseWriter, r *http.Request) {
	writeJSON(w, http.StatusOK, api.List[api.NodeView]{Items: s.nodeViews()})
}

// findNode returns the node named in the request path.
func (s *Server) findNode(r *http.Request) (api.NodeView, error) {
	var names []string
	for _, v := range slices.Backward(s.nodeViews()) {
		if v.Node.NodeID == r.PathValue("node") {
			return v, nil
		}
		names = append(names, v.Node.NodeID)
	}
	return api.NodeView{}, fmt.Errorf("node %w: %q; the known nodes are %q",
		placement.ErrNotFound, r.PathValue("node"), names)
}

func (s *Server) getNode(w http.ResponseWriter, r *http.Request) {
	v, err := s.findNode(r)
	writeResult(w, v, err)
}

// nodeCommandHandler returns a handler that runs a cluster command on the node in the path and responds
// with the node's new state.
func (s *Server) nodeCommandHandler(plan func(*placement.View, string) (*placement.Step, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var done api.CommandResult
		v, err := s.findNode(r)
		if err == nil {
			done, err = s.changePlacement(r, func(view *placement.View) (*placement.Step, error) {
				return plan(view, v.Node.NodeID)
			})
		}
		// A permission on one node does not reveal the other nodes or the streams of the tenants.
		if callerOf(r).grants.AllowedActions(rbac.ClusterObject)&rbac.NodeManage == 0 {
			done.Lanes = []api.LaneDetail{}
		}
		if updated, findErr := s.findNode(r); findErr == nil {
			v = updated
		} else {
			v.Node.Status.Lifecycle = string(placement.Removed)
		}
		writeResult(w, api.NodeResult{Node: v.Node, CommandResult: done}, err)
	}
}

// newAssignmentLookup takes a snapshot of the cluster and returns a function that looks up a shard's
// leader and replicas in it.
func (s *Server) newAssignmentLookup() func(*shard.Shard) api.Assignment {
	leaderGeneration := shard.LeaderGeneration
	report, lanes := s.clusterReport(), map[uint64]api.LaneReport{}
	for _, lane := range report.Lanes {
		lanes[lane.ID] = lane
	}
	return func(shard *shard.Shard) api.Assignment {
		c := &shard.Stream().Config
		a := api.Assignment{
			TenantID: c.Tenant, Namespace: c.Namespace, Stream: c.Name, Kind: c.Kind.Noun(), Shard: shard.Index(),
			Leader: report.Self, Replicas: []string{report.Self}, Generation: 1, State: "active",
		}
		if report.Cluster == "" {
			a.Core = new(uint32(shard.Owner()))
			if hasLane(shard) {
				a.Lane = new(shard.LaneID())
			}
			return a
		}
		lane := lanes[shard.LaneID()]
		a.Lane = new(shard.LaneID())
		a.Leader = lane.Leader
		a.Generation = leaderGeneration(shard, wal.Term(lane.Term))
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
}

func (s *Server) listShards(w http.ResponseWriter, r *http.Request) {
	assignmentOf, leader := s.newAssignmentLookup(), r.FormValue("leader")
	writeList(w, r, func(p catalog.Page) (page []*shard.Shard, next string, err error) {
		page, next = catalog.Paginate(slices.DeleteFunc(s.config.Catalog.Shards(), func(shard *shard.Shard) bool {
			return leader != "" && assignmentOf(shard).Leader != leader
		}), p, shardCursor)
		return page, next, nil
	}, assignmentOf)
}

// shardCursor returns the list cursor of a shard. Cursors sort in the same order as Catalog.Shards,
// because the separator is a newline, which sorts before every character of a name.
func shardCursor(shard *shard.Shard) string {
	c := &shard.Stream().Config
	// Four digits hold every index below model.MaxShards.
	return fmt.Sprintf("%s\n%s\n%s\n%s\n%04d", c.Tenant, c.Namespace, c.Kind.Noun(), c.Name, shard.Index())
}

// abandonShard always responds with a conflict. A single shard cannot be abandoned, because
// recovery applies to whole lanes.
func (s *Server) abandonShard(w http.ResponseWriter, _ *http.Request, shard *shard.Shard) {
	if leader := s.newAssignmentLookup()(shard).Leader; leader != "" {
		writeShardConflict(w, shard, api.CodeNotStranded, "is served by "+leader+", so its records are not abandoned")
		return
	}
	writeShardConflict(w, shard, api.CodeConflict, "is in a lane without a quorum; restart the missing brokers, "+
		"or recover from the remaining replicas with `felix cluster recover --lost NODES`")
}

func writeShardConflict(w http.ResponseWriter, shard *shard.Shard, code, why string) {
	writeError(w, http.StatusConflict, code, shardName(shard)+" "+why)
}

// withShard returns a handler that looks up the shard in the request path and passes it to handle.
func (s *Server) withShard(handle func(http.ResponseWriter, *http.Request, *shard.Shard)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		m := api.MoveRequest{
			TenantID: r.PathValue("tenant"), Namespace: r.PathValue("namespace"), Stream: r.PathValue("stream"),
			Kind: r.FormValue("kind"),
		}
		index, err := strconv.ParseUint(r.PathValue("shard"), 10, 32)
		if err != nil {
			writeInvalid(w, "shard is %q; give a number", r.PathValue("shard"))
			return
		}
		m.Shard = uint32(index)
		if shard := s.findShard(w, &m); shard != nil {
			handle(w, r, shard)
		}
	}
}

// findShard returns the shard that a request names. If there is none, it writes the error response.
func (s *Server) findShard(w http.ResponseWriter, m *api.MoveRequest) *shard.Shard {
	directory := &s.config.Catalog.Streams
	if m.Kind == model.KindCache.Noun() {
		directory = &s.config.Catalog.Caches
	}
	stream, err := directory.Get(m.TenantID, m.Namespace, m.Stream)
	switch {
	case err != nil:
		writeFailure(w, err)
	case m.Shard >= stream.ShardCount():
		writeError(w, http.StatusNotFound, api.CodeNotFound,
			fmt.Sprintf("shard %d not found: the stream has %d shards, numbered from 0", m.Shard, stream.ShardCount()))
	default:
		return stream.Shards()[m.Shard]
	}
	return nil
}

// placementCommandHandler returns a handler that pauses or resumes placement. On a standalone broker it
// succeeds without any effect.
func (s *Server) placementCommandHandler(paused bool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		done, err := s.changePlacement(r, func(v *placement.View) (*placement.Step, error) {
			return v.SetPaused(paused)
		})
		if err == errStandalone {
			err = nil
		}
		writeResult(w, api.PlacementState{Paused: paused, CommandResult: done}, err)
	}
}
