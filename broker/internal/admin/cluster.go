package admin

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"strconv"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/backup"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/membership"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/replicate"
	"felix/replicate/placement"
)

// This file contains the routes behind `felix cluster` and `felix backup`. The cluster routes of
// the published tools are in nodes.go.

// A Cluster manages this broker's cluster membership and local denylist. A standalone broker also
// has a Cluster, so that it can invite other brokers.
type Cluster interface {
	// Invite creates a join token for one broker. If auto is true, the broker may join without an
	// operator's approval.
	Invite(auto bool, creator membership.InvitationCreator) (api.Invitation, error)
	// Invitations returns the invitations of all reachable brokers.
	Invitations(ctx context.Context) api.InvitationList
	// GetOrDecideInvitation returns the invitation with the given ID, from any broker. If decision is
	// not empty, it first accepts, declines or revokes the invitation, as far as its state allows.
	GetOrDecideInvitation(ctx context.Context, id string, decision api.InvitationState) (api.Invitation, error)
	// CAStatus describes the cluster's certificate authority.
	CAStatus() (api.CAStatus, error)
	// RotateCA starts a rotation of the certificate authority, unless a rotation is in progress. The
	// rotation continues in the background.
	RotateCA(ctx context.Context) (api.CAStatus, error)
	// SetDenied adds a principal or group to this broker's local denylist, or removes it. The entry
	// lasts until the broker stops. SetDenied returns an *rbac.LimitError if the denylist is full,
	// and an error that wraps rbac.ErrNotFound if the entry to remove does not exist.
	SetDenied(tenant, subject string, denied bool) error
	// IsDenied reports whether a principal or group is on this broker's local denylist.
	IsDenied(tenant, subject string) bool
}

func (s *Server) getCluster(*web.Request, rest.None) (api.ClusterReport, error) {
	return *s.config.Node.Report(), nil
}

// outOfSyncReason describes the first replica on the reporting broker that is not in sync with a
// leader, or returns "". It ignores the replicas of other brokers, so that one stopped broker does
// not make all brokers unready.
func outOfSyncReason(report *api.ClusterReport) string {
	for _, lane := range report.Lanes {
		for _, replica := range lane.Replicas {
			inSync := lane.Leader != "" && replica.State == api.ReplicaInSync &&
				replica.LagEntries <= cluster.LagThresholdEntries
			if replica.Node == report.Self && !inSync {
				return "this broker's replica of lane " + lane.Name + " is not in sync; run `felix cluster lanes ls`"
			}
		}
	}
	return ""
}

func (s *Server) laneDetail(v *placement.View, id uint64) api.LaneDetail {
	lane := api.LaneDetail{LaneReport: cluster.ReportLane(v, v.Lane(id)), HostedShards: []api.LaneShard{}}
	for _, shard := range s.config.Catalog.Lanes.ShardsIn(id) {
		lane.HostedShards = append(lane.HostedShards, api.LaneShard{Name: shardName(shard)})
	}
	return lane
}

func (s *Server) getLane(r *web.Request, _ rest.None) (api.LaneDetail, error) {
	id, err := strconv.ParseUint(r.PathValue("lane"), 10, 64)
	if v := s.config.Node.View(); err == nil && v.Lane(id) != nil {
		return s.laneDetail(v, id), nil
	}
	return api.LaneDetail{},
		fmt.Errorf("lane %w: %q; `felix cluster lanes ls` lists them", placement.ErrNotFound, r.PathValue("lane"))
}

func (s *Server) moveLane(r *web.Request, body api.LaneMoveRequest) (api.CommandResult, error) {
	lane, err := strconv.ParseUint(r.PathValue("lane"), 10, 64)
	if err != nil {
		return api.CommandResult{}, web.Invalidf("lane is %.40q; give a number from `felix cluster lanes ls`",
			r.PathValue("lane"))
	}
	return s.changePlacement(r, s.config.Node.Change(func(v *placement.View) (*placement.Step, error) {
		return v.PinLeader(lane, body.Node)
	}))
}

func (s *Server) setReplicationFactor(r *web.Request, body api.ReplicationFactorRequest) (api.CommandResult, error) {
	return s.changePlacement(r, s.config.Node.ChangeReplicationFactor(body.ReplicationFactor))
}

// changePlacement commits the step of a change, unless the request has the query parameter dry_run. The result
// lists the affected lanes in their state before the step.
func (s *Server) changePlacement(r *web.Request, change cluster.Change) (done api.CommandResult, err error) {
	done.Lanes = []api.LaneDetail{}
	done.DryRun, err = r.ParseBool("dry_run")
	if err != nil {
		return done, err
	}
	before := s.config.Node.View()
	step, err := change(r.Context(), done.DryRun)
	step = cmp.Or(step, new(placement.Step))
	done.Description = step.Reason
	for _, lane := range before.DataLanes() {
		if step.Factor != 0 || step.Lane(lane.ID) != nil ||
			len(step.Nodes) > 0 && lane.ReplicaOn(step.Nodes[0].ID) != nil {
			done.Lanes = append(done.Lanes, s.laneDetail(before, lane.ID))
		}
	}
	return done, err
}

// recoverCluster recovers the cluster from the permanent loss of nodes. It always plans the
// recovery first, so that the response can report from which offset each shard may lose records.
func (s *Server) recoverCluster(r *web.Request, body api.RecoverRequest) (api.CommandResult, error) {
	n, err := s.config.Node.Recoverer()
	if err != nil {
		return api.CommandResult{}, err
	}
	step, v, err := n.Recover(r.Context(), body.LostNodes, true)
	if err != nil {
		return api.CommandResult{}, err
	}
	intact, err := n.IntactOffsets(r.Context(), step)
	if err != nil {
		return api.CommandResult{}, err
	}
	done := api.CommandResult{Description: step.Reason, DryRun: body.DryRun}
	if timeline := s.config.Catalog.Bucket.Record().Timeline; !timeline.IsZero() {
		done.EndedTimeline = timeline.String()
	}
	for _, next := range step.Lanes {
		done.PausesRetention = done.PausesRetention || next.ID == replicate.CatalogLane
		lane := s.laneDetail(v, next.ID)
		if !next.BootstrapEmpty || next.ID == replicate.CatalogLane {
			lane.SourceNode = v.NodeName(next.PreferredLeader)
		}
		lane.HostedShards = lane.HostedShards[:0]
		for _, shard := range s.config.Catalog.Lanes.ShardsIn(next.ID) {
			if shard.Stream().Config.Durable {
				lane.HostedShards = append(lane.HostedShards, api.LaneShard{
					Name:              shardName(shard),
					IntactBelowOffset: new(uint64(intact[shard.ID()])),
					LosesGroupState:   intact.LosesGroupState(shard.ID()),
				})
			}
		}
		done.Lanes = append(done.Lanes, lane)
	}
	s.findTornTransactions(r.Context(), n, step, &done)
	if !body.DryRun {
		_, _, err = n.Recover(context.WithoutCancel(r.Context()), body.LostNodes, false)
	}
	if !body.DryRun && err == nil {
		s.awaitNewStatus(r.Context())
	}
	return done, err
}

func (s *Server) getCA(*web.Request, rest.None) (api.CAStatus, error) {
	return s.config.Cluster.CAStatus()
}

func (s *Server) rotateCA(r *web.Request, _ rest.None) (api.CAStatus, error) {
	return s.config.Cluster.RotateCA(r.Context())
}

func (s *Server) changeLocalDenylist(r *web.Request, body api.LocalDenyRequest) (api.LocalDenyResult, error) {
	result := api.LocalDenyResult{LocalDenyRequest: body}
	var err error
	// A removal is not validated, so that it still works after the tenant or its keys have changed.
	if body.Denied {
		result.UnknownKey, err = s.validateLocalDeny(body.Tenant, body.Subject)
	}
	if err == nil {
		err = s.config.Cluster.SetDenied(body.Tenant, body.Subject, body.Denied)
	}
	return result, err
}

// validateLocalDeny validates a new entry for the local denylist. An unknown key is reported but is
// not an error, because a broker without a quorum may not have received the key yet.
func (s *Server) validateLocalDeny(tenant, subject string) (unknownKey bool, err error) {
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
	t := s.config.Catalog.Access.Tenant(tenant)
	if t.APIKeys[subject].Name != "" {
		err = fmt.Errorf("%w: %q is the name of a key; give key:%[2]s", catalog.ErrInvalid, subject)
	}
	return t.IsUnknownKey(subject), err
}

func (s *Server) streamBackup(r *web.Request, _ rest.None) (rest.Binary, error) {
	var o backup.Options
	for name, option := range map[string]*bool{
		"include_ca": &o.WithCA, "without_tiered": &o.WithoutTiered, "without_passwords": &o.WithoutPasswords,
	} {
		value, err := r.ParseBool(name)
		if err != nil {
			return nil, err
		}
		*option = value
	}
	if o.WithCA { // recorded before the key leaves the broker
		s.config.Catalog.Audit.Record(s.newAuditEvent(r, "request_ca_key"))
	}
	r.Writer.Header().Set("Content-Type", "application/octet-stream")
	// Clear the read deadline, because its expiry would cancel the request and truncate the backup.
	_ = http.NewResponseController(r.Writer).SetReadDeadline(time.Time{})
	// WriteBackup reports any error in the response stream.
	_ = s.config.WriteBackup(r.Context(), perWriteTimeoutWriter{r.Writer}, o)
	return nil, nil
}

// A perWriteTimeoutWriter applies web.ResponseTimeout to each write instead of the whole response.
type perWriteTimeoutWriter struct{ w http.ResponseWriter }

func (p perWriteTimeoutWriter) Write(b []byte) (int, error) {
	if err := web.RestartResponseTimeout(p.w); err != nil {
		return 0, err
	}
	return p.w.Write(b)
}
