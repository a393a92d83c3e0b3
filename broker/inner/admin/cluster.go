package admin

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"felix/broker/api"
	"felix/broker/inner/catalog"
	"felix/broker/inner/cluster"
	"felix/broker/rbac"
	"felix/replicate"
	"felix/replicate/placement"
)

// This file is what `felix cluster` and `felix backup` ask. nodes.go has what the published tools do.

// A Cluster is the broker's cluster membership. A standalone broker has one too, so that it can invite others.
type Cluster interface {
	// Node returns nil while the broker is alone.
	Node() *cluster.Node
	// Invite creates a join token for one broker. With auto the join needs no operator approval.
	Invite(auto bool) (api.Invitation, error)
	// Invitation returns an invitation, after applying the verdict unless that is empty.
	Invitation(id string, verdict api.InvitationState) (api.Invitation, error)
	// SetDenied blocks or unblocks a principal on this broker only, until the broker stops.
	// It returns a *rights.LimitError if the broker has too many bars, and an error that wraps
	// rights.ErrNotFound if the bar to lift does not exist.
	SetDenied(tenant, subject string, barred bool) error
	// IsDenied reports whether Bar has blocked a principal or group on this broker.
	IsDenied(tenant, subject string) bool
}

func (s *Server) routeCluster() {
	s.serve("GET /v1/cluster", func(w http.ResponseWriter, _ *http.Request) { writeJSON(w, http.StatusOK, s.report()) })
	s.serve("GET /v1/cluster/lanes/{lane}", s.getLane)
	s.serve("POST /v1/cluster/commands", s.command)
	s.serve("POST /v1/cluster/recover", s.audited("recover_cluster", s.recover))
	s.serve("POST /v1/cluster/invitations", s.audited("invite", s.invite))
	s.serve("GET /v1/cluster/invitations/{invitation}", s.invitation)
	s.serve("PATCH /v1/cluster/invitations/{invitation}", s.audited("answer_invitation", s.invitation))
	s.serve("POST /v1/cluster/local-denylist", s.audited("bar_locally", s.barLocally))
	s.serve("GET /v1/backup", s.audited("backup", s.backup))
	s.routeNodes()
}

// node returns the broker's, nil while it is alone.
func (s *Server) node() *cluster.Node {
	if s.config.Cluster == nil {
		return nil
	}
	return s.config.Cluster.Node()
}

func (s *Server) report() *api.ClusterReport {
	if n := s.node(); n != nil {
		return n.Report()
	}
	own := s.config.Node()
	return &api.ClusterReport{
		Self: own.NodeID, Stable: true, Lanes: []api.LaneReport{}, Faults: []string{},
		Nodes: []api.NodeReport{{Name: own.NodeID, State: own.Status.Lifecycle,
			ClientAddr: own.Spec.ClientAddr}},
	}
}

var errAlone = fmt.Errorf("%w: this is the only broker, so its shards have nowhere to go; let others join with "+
	"`felix cluster invite`, or stop it with SIGTERM, which finishes what was accepted", placement.ErrRejected)

func answerWith(w http.ResponseWriter, body any, err error) {
	if err != nil {
		answerError(w, err)
	} else {
		writeJSON(w, http.StatusOK, body)
	}
}

func (s *Server) laneOf(v *placement.View, id uint64) api.LaneDetail {
	lane := api.LaneDetail{LaneReport: cluster.ReportLane(v, v.Lane(id)), HostedShards: []api.LaneShard{}}
	for _, shard := range s.config.Catalog.ShardsIn(id) {
		lane.HostedShards = append(lane.HostedShards, api.LaneShard{Name: shard.Stream().ShardName(shard.Index())})
	}
	return lane
}

func (s *Server) getLane(w http.ResponseWriter, r *http.Request) {
	id, err := strconv.ParseUint(r.PathValue("lane"), 10, 64)
	if n := s.node(); err == nil && n != nil && n.Catalog.Layout().Lane(id) != nil {
		writeJSON(w, http.StatusOK, s.laneOf(n.View(), id))
		return
	}
	answerError(w, fmt.Errorf("lane %w: %q; `felix cluster lanes` lists them", placement.ErrNotFound, r.PathValue("lane")))
}

func (s *Server) command(w http.ResponseWriter, r *http.Request) {
	var c api.ClusterCommand
	if readBody(w, r, &c) {
		done, err := s.do(r.Context(), &c)
		answerWith(w, done, err)
	}
}

// do carries a command out.
func (s *Server) do(ctx context.Context, c *api.ClusterCommand) (done api.CommandResult, err error) {
	n := s.node()
	if n == nil {
		return done, errAlone
	}
	before := n.View()
	step, err := n.Execute(ctx, c.DryRun, func(v *placement.View) (*placement.Step, error) {
		switch c.Verb {
		case "drain":
			return v.Drain(c.Node)
		case "undrain":
			return v.Undrain(c.Node)
		case "remove":
			return v.Remove(c.Node)
		case "move":
			return v.Move(c.Lane, c.Node)
		case "pause", "resume":
			return v.SetPaused(c.Verb == "pause")
		}
		return nil, fmt.Errorf("%w: verb is %q; give drain, undrain, remove, move, pause or resume",
			catalog.ErrInvalid, c.Verb)
	})
	step = cmp.Or(step, new(placement.Step))
	done = api.CommandResult{Step: step.Reason, DryRun: c.DryRun, Lanes: []api.LaneDetail{}}
	for _, lane := range before.DataLanes() {
		if step.Lane(lane.ID) != nil || len(step.Nodes) > 0 && lane.ReplicaOn(step.Nodes[0].ID) != nil {
			done.Lanes = append(done.Lanes, s.laneOf(before, lane.ID))
		}
	}
	return done, err
}

func (s *Server) recover(w http.ResponseWriter, r *http.Request) {
	var c api.ClusterCommand
	if !readBody(w, r, &c) {
		return
	}
	n := s.node()
	if n == nil {
		answerError(w, errAlone)
		return
	}
	step, v, err := n.Recover(r.Context(), c.Lost, true)
	if err != nil {
		answerError(w, err)
		return
	}
	done := api.CommandResult{Step: step.Reason, DryRun: c.DryRun}
	for _, next := range step.Lanes {
		lane, ends := s.laneOf(v, next.ID), map[uint64]uint64{}
		if keeper := next.Leader; !next.BootstrapEmpty || next.ID == replicate.CatalogLane {
			lane.SourceNode, ends = v.NodeName(keeper), n.EndOffsets(r.Context(), keeper, next.ID)
		}
		lane.HostedShards = lane.HostedShards[:0]
		for _, shard := range s.config.Catalog.ShardsIn(next.ID) {
			if shard.Stream().Config.Durable {
				lane.HostedShards = append(lane.HostedShards, api.LaneShard{shard.Stream().ShardName(shard.Index()), new(ends[shard.ID()])})
			}
		}
		done.Lanes = append(done.Lanes, lane)
	}
	if !c.DryRun {
		_, _, err = n.Recover(context.WithoutCancel(r.Context()), c.Lost, false)
	}
	answerWith(w, done, err)
}

func (s *Server) invite(w http.ResponseWriter, r *http.Request) {
	var body api.InvitationRequest
	if readBody(w, r, &body) {
		made, err := s.config.Cluster.Invite(body.Auto)
		answerWith(w, made, err)
	}
}

func (s *Server) invitation(w http.ResponseWriter, r *http.Request) {
	var body api.InvitationRequest
	if r.Method != http.MethodPatch || readBody(w, r, &body) {
		found, err := s.config.Cluster.Invitation(r.PathValue("invitation"), body.State)
		answerWith(w, found, err)
	}
}

func (s *Server) barLocally(w http.ResponseWriter, r *http.Request) {
	var body api.LocalDenyRequest
	if !readBody(w, r, &body) {
		return
	}
	result := api.LocalDenyResult{LocalDenyRequest: body}
	var err error
	// Lifting is not validated, so that it works after the tenant or its keys have changed.
	if body.Denied {
		result.UnknownKey, err = s.checkLocalBar(body.Tenant, body.Subject)
	}
	if err == nil {
		err = s.config.Cluster.SetDenied(body.Tenant, body.Subject, body.Denied)
	}
	answerWith(w, result, err)
}

// checkLocalBar validates a new local bar. An unknown key is reported but is not an error: a broker
// without a quorum may not have received the key yet.
func (s *Server) checkLocalBar(tenant, subject string) (unknownKey bool, err error) {
	if _, err := s.config.Catalog.Tenant(tenant); err != nil {
		return false, err
	}
	if subject == "" {
		return false, fmt.Errorf("%w: subject is empty; give a principal or a group", catalog.ErrInvalid)
	}
	if len(subject) > rbac.MaxSubjectBytes {
		return false, fmt.Errorf("%w: subject has %d bytes; give at most %d", catalog.ErrInvalid,
			len(subject), rbac.MaxSubjectBytes)
	}
	s.config.Catalog.ViewAccess(tenant, func(t *rbac.Tenant) {
		if t.Keys[subject].Name != "" {
			err = fmt.Errorf("%w: %q is the name of a key; give key:%[2]s", catalog.ErrInvalid, subject)
		}
		unknownKey = t.IsUnknownKey(subject)
	})
	return unknownKey, err
}

func (s *Server) backup(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/octet-stream")
	_ = http.NewResponseController(w).SetReadDeadline(time.Time{}) // else the backup says that it was cut short
	_ = s.config.Backup(r.Context(), patientWriter{w})             // it has told its error
}

// A patientWriter applies answerTimeout to each write instead of the whole response.
type patientWriter struct{ w http.ResponseWriter }

func (p patientWriter) Write(b []byte) (int, error) {
	late := time.AfterFunc(answerTimeout, func() { http.NewResponseController(p.w).SetWriteDeadline(time.Unix(1, 0)) })
	defer late.Stop()
	if err := http.NewResponseController(p.w).SetWriteDeadline(time.Time{}); err != nil {
		return 0, err
	}
	return p.w.Write(b)
}
