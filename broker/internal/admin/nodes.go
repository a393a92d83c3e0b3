package admin

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/replicate/placement"
)

// This file contains the cluster routes that the published tools use. The handlers for
// shard moves are in moves.go.

func (s *Server) nodeViews() (all []api.NodeView) {
	for _, n := range s.config.Node.Report().Nodes {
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

func (s *Server) listNodes(*web.Request, rest.None) (api.List[api.NodeView], error) {
	return api.List[api.NodeView]{Items: s.nodeViews()}, nil
}

// findNode returns the node named in the request path.
func (s *Server) findNode(r *web.Request) (api.NodeView, error) {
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

func (s *Server) getNode(r *web.Request, _ rest.None) (api.NodeView, error) {
	return s.findNode(r)
}

// nodeCommandHandler returns a handler that runs a cluster command on the node in the path and responds
// with the node's new state.
func (s *Server) nodeCommandHandler(
	plan func(*placement.View, string) (*placement.Step, error),
) web.Handler[rest.None, api.NodeResult] {
	return func(r *web.Request, _ rest.None) (api.NodeResult, error) {
		var done api.CommandResult
		v, err := s.findNode(r)
		if err == nil {
			done, err = s.changePlacement(r, s.config.Node.Change(func(view *placement.View) (*placement.Step, error) {
				return plan(view, v.Node.NodeID)
			}))
		}
		// A permission on one node does not reveal the other nodes or the streams of the tenants.
		if r.Caller.Grants.AllowedActions(rbac.ClusterObject)&rbac.NodeManage == 0 {
			done.Lanes = []api.LaneDetail{}
		}
		if updated, findErr := s.findNode(r); findErr == nil {
			v = updated
		} else {
			v.Node.Status.Lifecycle = string(placement.Removed)
		}
		return api.NodeResult{Node: v.Node, CommandResult: done}, err
	}
}

func (s *Server) listShards(r *web.Request, _ rest.None) (api.List[api.Assignment], error) {
	assignmentOf, leader := s.config.Node.SurveyLanes().Assignment, r.FormValue("leader")
	return web.ListPage(r, func(p catalog.Page) (page []*shard.Shard, next string, err error) {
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
func (s *Server) abandonShard(r *web.Request, _ rest.None) (rest.None, error) {
	shard, err := s.findShardInPath(r)
	if err != nil {
		return nil, err
	}
	if leader := s.config.Node.SurveyLanes().Assignment(shard).Leader; leader != "" {
		return nil, shardConflict(shard, api.CodeNotStranded,
			"is served by "+leader+", so its records are not abandoned")
	}
	return nil, shardConflict(shard, api.CodeConflict, "is in a lane without a quorum; restart the missing brokers, "+
		"or recover from the remaining replicas with `felix cluster recover --lost NODES`")
}

func shardConflict(shard *shard.Shard, code, why string) error {
	return web.NewError(http.StatusConflict, code, shardName(shard)+" "+why)
}

// findShardInPath returns the shard in the request's path.
func (s *Server) findShardInPath(r *web.Request) (*shard.Shard, error) {
	index, err := strconv.ParseUint(r.PathValue("shard"), 10, 32)
	if err != nil {
		return nil, web.Invalidf("shard is %q; give a number", r.PathValue("shard"))
	}
	return s.findShard(&api.MoveRequest{
		TenantID: r.PathValue("tenant"), Namespace: r.PathValue("namespace"), Stream: r.PathValue("stream"),
		Kind: r.FormValue("kind"), Shard: uint32(index),
	})
}

// findShard returns the shard that a request names.
func (s *Server) findShard(m *api.MoveRequest) (*shard.Shard, error) {
	directory := &s.config.Catalog.Streams
	if m.Kind == model.KindCache.Noun() {
		directory = &s.config.Catalog.Caches
	}
	stream, err := directory.Get(m.TenantID, m.Namespace, m.Stream)
	switch {
	case err != nil:
		return nil, err
	case m.Shard >= stream.ShardCount():
		return nil, web.NewError(http.StatusNotFound, api.CodeNotFound,
			fmt.Sprintf("shard %d not found: the stream has %d shards, numbered from 0", m.Shard, stream.ShardCount()))
	}
	return stream.Shards()[m.Shard], nil
}

// placementCommandHandler returns a handler that pauses or resumes placement.
func (s *Server) placementCommandHandler(paused bool) web.Handler[rest.None, api.PlacementState] {
	return func(r *web.Request, _ rest.None) (api.PlacementState, error) {
		done, err := s.changePlacement(r, s.config.Node.ChangePause(paused))
		return api.PlacementState{Paused: paused, CommandResult: done}, err
	}
}
