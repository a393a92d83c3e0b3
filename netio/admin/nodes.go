package admin

import (
	"fmt"
	"net/http"
	"strconv"

	"felix/replicate"
	"felix/replicate/catalog"
)

// This file answers what clusters are asked. The broker is the only node, and the leader of every shard: nothing can
// move, and whoever asks for a move is told so.

// Node is the JSON of a broker.
type Node struct {
	NodeID string `json:"node_id"`
	Spec   struct {
		ClientAddr string `json:"client_addr"`
		Region     string `json:"region"`
	} `json:"spec"`
	Status struct {
		Lifecycle string `json:"lifecycle"` // active or draining
	} `json:"status"`
}

// NodeView is the JSON of a broker and of what placement thinks of it.
type NodeView struct {
	Node      Node `json:"node"`
	Placement struct {
		Eligible           bool  `json:"eligible"`
		HeartbeatAgeMillis int64 `json:"heartbeat_age_ms"`
	} `json:"placement"`
}

// Assignment is the JSON of who has a shard.
type Assignment struct {
	TenantID   string   `json:"tenant_id"`
	Namespace  string   `json:"namespace"`
	Stream     string   `json:"stream"` // or the cache
	Kind       string   `json:"kind"`   // stream or cache
	Shard      uint32   `json:"shard"`
	Leader     string   `json:"leader"`
	Replicas   []string `json:"replicas"`
	Generation uint64   `json:"generation"`
	State      string   `json:"state"`
}

func (s *Server) routeCluster() {
	s.serve("GET /v1/nodes", s.listNodes)
	s.serve("GET /v1/nodes/{node}", s.getNode)
	s.serve("POST /v1/nodes/{node}/drain", s.keepNode)
	s.serve("POST /v1/nodes/{node}/deregister", s.keepNode)
	s.serve("GET /v1/shard-assignments", s.listShards)
	s.serve("POST /v1/shard-moves", s.moveShard)
	const shard = "/{tenant}/{namespace}/{stream}/{shard}"
	s.serve("DELETE /v1/shard-moves"+shard, s.onShard("not_moving", "is not moving, so there is nothing to cancel"))
	s.serve("POST /v1/placement/abandon"+shard,
		s.onShard("not_stranded", "is served by this broker, so its records are not abandoned"))
	s.serve("POST /v1/placement/pause", answerPaused(true))
	s.serve("POST /v1/placement/resume", answerPaused(false))
}

func (s *Server) node() (v NodeView) {
	v.Node = s.config.Node()
	v.Placement.Eligible = v.Node.Status.Lifecycle == "active"
	return v
}

func (s *Server) listNodes(w http.ResponseWriter, r *http.Request) {
	writeJSON(w, http.StatusOK, list[NodeView]{Items: []NodeView{s.node()}})
}

// nodeOf returns the broker when the path names it. Else it has answered.
func (s *Server) nodeOf(w http.ResponseWriter, r *http.Request) (v NodeView, ok bool) {
	v = s.node()
	if ok = r.PathValue("node") == v.Node.NodeID; !ok {
		writeError(w, http.StatusNotFound, "not_found",
			fmt.Sprintf("node not found: %q; this is %q, and there is no other", r.PathValue("node"), v.Node.NodeID))
	}
	return v, ok
}

func (s *Server) getNode(w http.ResponseWriter, r *http.Request) {
	if v, ok := s.nodeOf(w, r); ok {
		writeJSON(w, http.StatusOK, v)
	}
}

// keepNode refuses to drain and to deregister the only broker.
func (s *Server) keepNode(w http.ResponseWriter, r *http.Request) {
	if _, ok := s.nodeOf(w, r); ok {
		writeError(w, http.StatusConflict, "conflict", "this is the only broker, so its shards have nowhere to go; "+
			"to stop it, end the process with SIGTERM, which finishes what was accepted")
	}
}

func (s *Server) listShards(w http.ResponseWriter, r *http.Request) {
	node := s.config.Node().NodeID
	answerList(w, r, func(p catalog.Page) (page []*replicate.Shard, next string, err error) {
		if leader := r.FormValue("leader"); leader == "" || leader == node {
			page, next = catalog.Cut(s.config.Catalog.Shards(), p, shardName)
		}
		return page, next, nil
	}, func(shard *replicate.Shard) Assignment {
		c := &shard.Stream().Config
		return Assignment{
			TenantID: c.Tenant, Namespace: c.Namespace, Stream: c.Name, Kind: c.Kind.Noun(), Shard: shard.Index(),
			Leader: node, Replicas: []string{node}, Generation: 1, State: "active",
		}
	})
}

// shardName is the cursor behind a shard. Its parts are in the order of the catalog's list, and names have no newline.
func shardName(shard *replicate.Shard) string {
	c := &shard.Stream().Config
	return fmt.Sprintf("%s\n%s\n%s\n%s\n%04d", c.Tenant, c.Namespace, c.Kind.Noun(), c.Name, shard.Index())
}

// moveRequest is the body of a POST to shard-moves.
type moveRequest struct {
	TenantID    string `json:"tenant_id"`
	Namespace   string `json:"namespace"`
	Stream      string `json:"stream"`
	Shard       uint32 `json:"shard"`
	Kind        string `json:"kind"`
	Destination string `json:"destination"`
	DryRun      bool   `json:"dry_run"`
}

func (s *Server) moveShard(w http.ResponseWriter, r *http.Request) {
	var m moveRequest
	if readBody(w, r, &m) {
		s.keepShard(w, &m, "conflict",
			fmt.Sprintf("cannot move to %q: %q is the only broker", m.Destination, s.config.Node().NodeID))
	}
}

// onShard refuses what is about a shard that moves, or whose broker is lost.
func (s *Server) onShard(code, why string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		m := moveRequest{
			TenantID: r.PathValue("tenant"), Namespace: r.PathValue("namespace"), Stream: r.PathValue("stream"),
			Kind: r.FormValue("kind"),
		}
		index, err := strconv.ParseUint(r.PathValue("shard"), 10, 32)
		if err != nil {
			writeError(w, http.StatusBadRequest, "invalid_request",
				fmt.Sprintf("shard is %q; give a number", r.PathValue("shard")))
			return
		}
		m.Shard = uint32(index)
		s.keepShard(w, &m, code, why)
	}
}

// keepShard says why a shard stays where it is, or that there is none.
func (s *Server) keepShard(w http.ResponseWriter, m *moveRequest, code, why string) {
	names := s.config.Catalog
	if m.Kind == replicate.KindCache.Noun() {
		names = names.Caches()
	}
	stream, err := names.Stream(m.TenantID, m.Namespace, m.Stream)
	switch {
	case err != nil:
		answerError(w, err)
	case m.Shard >= stream.Config.Shards:
		writeError(w, http.StatusNotFound, "not_found",
			fmt.Sprintf("shard %d not found: there are %d, from 0", m.Shard, stream.Config.Shards))
	default:
		writeError(w, http.StatusConflict, code, fmt.Sprintf("%s %s", stream.ShardName(m.Shard), why))
	}
}

// Placement is the JSON of whether brokers may move shards by themselves.
type Placement struct {
	Paused bool `json:"paused"`
}

// answerPaused does as it is told without doing anything: nothing moves here.
func answerPaused(paused bool) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) { writeJSON(w, http.StatusOK, Placement{paused}) }
}
