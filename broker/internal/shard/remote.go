package shard

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/dedup"
	"felix/broker/internal/model"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file forwards reads and administrative operations to the leader of a shard. Unlike
// forward.go and queue_forward.go, it uses blocking RPCs that are encoded as JSON.

// The methods of an RPCRequest. The names are part of the peer protocol.
const (
	rpcEndOffset      = "end"             // returns the confirmed commit offset in Offset
	rpcRead           = "read"            // reads a Page of [From, To) up to MaxRecords and MaxBytes
	rpcOffsetForTime  = "offset_for_time" // looks up TimeMicros; returns Offset and Found
	rpcTrim           = "trim"            // trims the records below To that are older than TimeMicros
	rpcDeadLetter     = "dead_letter"     // reads the dead letter at From, whose copy is at To
	rpcGroup          = "group"           // executes Group, which must not be repeated
	rpcConfigureGroup = "configure_group" // see Shard.ConfigureGroupOffCore
	rpcInspect        = "inspect"         // returns Contents, Cache and the selected Groups
	rpcHandover       = "handover"        // responds to Handover; see queue_handover.go
	rpcFindIDs        = "find_ids"        // responds to IDs; see dedup_lookup.go
)

// An RPCRequest is a call to a shard on another node. Method determines which of the other fields
// are used.
type RPCRequest struct {
	Stream uint64 `json:"stream,omitzero"`
	Shard  uint32 `json:"shard,omitzero"`
	Method string `json:"method,omitzero"`

	From       record.Offset  `json:"from,omitzero"`
	To         record.Offset  `json:"to,omitzero"`
	TimeMicros int64          `json:"micros,omitzero"`
	MaxRecords int            `json:"max_records,omitzero"`
	MaxBytes   int            `json:"max_bytes,omitzero"`
	TimesOnly  bool           `json:"times_only,omitzero"` // rpcRead returns only offsets and append times
	Group      *GroupRequest  `json:"group,omitempty"`
	Groups     GroupSelection `json:"groups,omitzero"` // the groups that rpcInspect returns
	Move       *MoveRequest   `json:"move,omitempty"`  // set for the methods in move_source.go

	Handover *handoverRequest `json:"handover,omitempty"`
	IDs      *dedup.IDRequest `json:"ids,omitempty"`
}

// Retryable reports whether the request is safe to send again after its response was lost.
func (q *RPCRequest) Retryable() bool { return q.Method != rpcGroup }

// An RPCResponse is the result of an RPCRequest. The request's method determines which fields are
// set.
type RPCResponse struct {
	NotLeader  bool                `json:"not_leader,omitzero"` // the node does not serve the shard; retry
	Offset     record.Offset       `json:"offset,omitzero"`
	Found      bool                `json:"found,omitzero"`
	Page       []model.Record      `json:"page,omitzero"`
	Contents   wal.ShardContents   `json:"contents,omitzero"`
	Groups     []GroupView         `json:"groups,omitzero"`
	Cache      CacheContents       `json:"cache,omitzero"`
	DeadRecord *DeadRecord         `json:"dead_record,omitzero"`
	Group      *GroupRequest       `json:"group,omitzero"`
	CursorErr  *fanout.CursorError `json:"cursor,omitzero"`

	NewGroupInfo *GroupInfo `json:"default_group,omitzero"` // see Shard.newGroupInfo

	Handover *handoverResponse `json:"handover,omitzero"`
	IDs      *dedup.IDResponse `json:"ids,omitzero"`

	Progress MoveProgress `json:"progress,omitzero"`
	// Payload travels beside the JSON.
	Payload []byte `json:"-"`
}

// ErrNoLeader reports that a request timed out while its shard had no leader.
var ErrNoLeader = errors.New("no leader: the shard's lane has no quorum or is holding an election; " +
	"run `felix cluster status` to see which brokers are unreachable")

// routePollInterval is how often AwaitLeaderOffCore checks for a leader.
const routePollInterval = 2 * time.Millisecond

// ServedLocally reports whether this broker currently serves the shard. Any goroutine may call it.
func (s *Shard) ServedLocally() bool { return !s.notServing.Load() }

// Route returns the shard's current leader. ok is false on a standalone broker. Any goroutine may
// call it.
func (s *Shard) Route() (r Route, ok bool) {
	if ln := s.raftLane.Load(); ln != nil {
		return ln.Route(), true
	}
	return r, false
}

// LaneID returns the ID of the shard's lane. It must not be called for an in-memory shard of a standalone
// broker, which has no lane.
func (s *Shard) LaneID() uint64 { return s.lane().ID() }

// AwaitLeaderOffCore waits for the shard to have a leader, for at most as long as a publish does.
// It returns the leader's node ID, or 0 if this node is the leader or the stream was deleted. The
// result applies to s.Current(), because the shard may move meanwhile. The error wraps ErrNoLeader.
func (s *Shard) AwaitLeaderOffCore(ctx context.Context) (NodeID, error) {
	for waited := time.Duration(0); !s.stream.Deleted(); waited += routePollInterval {
		if s = s.Current(); s.ServedLocally() {
			break
		}
		if r, _ := s.Route(); r.Node != 0 && r.Node != (*s.host.peersOffCore.Load()).Self() {
			return r.Node, nil
		}
		if waited >= leaderWaitTimeout || ctx.Err() != nil {
			return 0, fmt.Errorf("%s: %w", s.stream.ShardName(s.index), ErrNoLeader)
		}
		time.Sleep(routePollInterval)
	}
	return 0, nil
}

// callLeader executes q on the shard's leader, which may be this node. It retries with exponential
// backoff while leadership changes. The response is never nil.
func (s *Shard) callLeader(ctx context.Context, q RPCRequest) (resp *RPCResponse, err error) {
	q.Stream, q.Shard = s.stream.ID, s.index
	for pause := routePollInterval; pause < leaderWaitTimeout; pause *= 2 {
		var node NodeID
		node, err = s.AwaitLeaderOffCore(ctx)
		if node != 0 {
			resp, err = (*s.host.peersOffCore.Load()).Call(ctx, node, &q)
		} else if err == nil {
			resp, err = s.Current().HandleRPCOffCore(ctx, &q)
		}
		switch {
		case err != nil:
			return new(RPCResponse), err
		case resp.CursorErr != nil:
			return resp, resp.CursorErr
		case !resp.NotLeader:
			return resp, nil
		}
		time.Sleep(pause)
	}
	return resp, fmt.Errorf("%s: %w", s.stream.ShardName(s.index), ErrNoLeader)
}

// HandleRPCOffCore validates and executes q on the local shard. It blocks on the loop and the disk.
func (s *Shard) HandleRPCOffCore(ctx context.Context, q *RPCRequest) (resp *RPCResponse, err error) {
	if q.Move != nil {
		return s.handleMoveRPC(ctx, q)
	}
	resp = &RPCResponse{NotLeader: !s.ServedLocally()}
	if resp.NotLeader {
		return resp, nil
	}
	if err := q.validate(s); err != nil {
		return resp, fmt.Errorf("invalid request for %s: %w", s.stream.ShardName(s.index), err)
	}
	switch q.Method {
	case rpcEndOffset:
		resp.Offset, err = s.linearizableEndOffset(ctx)
	case rpcRead:
		resp.Page, resp.Offset, err = s.Log().Read(q.From, q.To, q.MaxRecords, q.MaxBytes)
		if q.TimesOnly {
			for i, r := range resp.Page {
				resp.Page[i] = model.Record{Offset: r.Offset, AppendMicros: r.AppendMicros}
			}
		}
	case rpcOffsetForTime:
		resp.Offset, resp.Found, err = s.Log().OffsetForTime(q.TimeMicros)
	case rpcTrim:
		err = s.TrimOffCore(ctx, q.To, q.TimeMicros)
	case rpcDeadLetter:
		resp.DeadRecord, err = s.readDeadRecordOffCore(q.From, q.To)
	case rpcGroup:
		r := *q.Group
		err = s.handleGroupRPC(ctx, &r)
		if err == nil {
			resp.Group = &r
			resp.NotLeader = r.Outcome == model.NotLeader
		}
	case rpcConfigureGroup:
		resp.Group, err = s.handleConfigureRPC(ctx, q.Group)
		resp.NotLeader = err == nil && resp.Group.Outcome == model.NotLeader
	case rpcHandover:
		resp.Handover, err = s.handleHandoverRPC(ctx, q.Handover)
	case rpcFindIDs:
		resp.IDs, err = s.ids.handleRPC(ctx, q.IDs)
	case rpcInspect:
		err = s.host.RunOffCore(func(*core.Loop) { resp = s.inspect(q.Groups) })
		if s.log != nil && !resp.NotLeader {
			resp.Contents = s.logContents()
			resp.NotLeader = !s.ServedLocally() // a move may have deleted the log meanwhile
		}
	default:
		err = fmt.Errorf("unknown shard RPC method %q; upgrade this broker", q.Method)
	}
	// These two errors travel in the response, so that they keep their type on the calling node.
	resp.NotLeader = resp.NotLeader || errors.Is(err, model.ErrNotLeader)
	if resp.NotLeader || errors.As(err, &resp.CursorErr) {
		err = nil
	}
	return resp, err
}

// EndOffCore returns the shard's end offset as confirmed by its leader. Every record that any node
// acknowledged before the call is below that offset.
func (s *Shard) EndOffCore(ctx context.Context) (record.Offset, error) {
	resp, err := s.callLeader(ctx, RPCRequest{Method: rpcEndOffset})
	return resp.Offset, err
}

// linearizableEndOffset returns the commit offset after confirming that this node is still the leader.
func (s *Shard) linearizableEndOffset(ctx context.Context) (end record.Offset, err error) {
	done := make(leadershipChan, 1)
	if err := s.host.RunOffCore(func(l *core.Loop) {
		end = s.committed
		s.checkLeadership(l, s.term(), done)
	}); err != nil {
		return 0, err
	}
	select {
	case ok := <-done:
		if !ok {
			err = model.ErrNotLeader
		}
		return end, err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// A leadershipChan receives the result of one leadership check. It must have capacity 1 so that a
// send never blocks the loop.
type leadershipChan chan bool

func (c leadershipChan) OnLeadershipChecked(_ *core.Loop, ok bool) { c <- ok }

type localOnlyKey struct{}

// LocalOnly returns a context that makes Stream.Contents, Stream.Groups and Stream.CacheContents
// omit the shards that other nodes serve.
func LocalOnly(ctx context.Context) context.Context {
	return context.WithValue(ctx, localOnlyKey{}, true)
}

// inspectShards returns the contents of the ring, the key counts and the selected groups of each shard.
// After the first error, the responses of the remaining remote shards are empty. It must not be called on an
// event loop.
func inspectShards(ctx context.Context, shards []*Shard, groups GroupSelection) ([]*RPCResponse, error) {
	all := make([]*RPCResponse, len(shards))
	err := onHostsOf(ctx, shards, func(_ *core.Loop, shards []*Shard) {
		for _, shard := range shards {
			all[shard.index] = shard.inspect(groups)
		}
	})
	if err != nil {
		return nil, err // the loops may still write to the slice
	}
	for i, shard := range shards {
		switch {
		case all[i] != nil && !all[i].NotLeader:
		case err != nil:
			all[i] = new(RPCResponse)
		default:
			all[i], err = shard.inspectAtLeader(ctx, groups)
		}
	}
	return all, err
}

// inspect implements rpcInspect, except for the contents of the log. It runs on the shard's loop. A shard
// that is not served has no state, so the decision to serve the request must be made in the same task.
func (s *Shard) inspect(groups GroupSelection) *RPCResponse {
	if !s.ServedLocally() {
		return &RPCResponse{NotLeader: true}
	}
	return &RPCResponse{
		Contents: s.ringContents(), Groups: s.groupViews(groups), Cache: s.keyCounts(), NewGroupInfo: s.newGroupInfo(),
	}
}

// inspectAtLeader sends rpcInspect to the shard's leader. Under LocalOnly, it returns an empty response instead.
func (s *Shard) inspectAtLeader(ctx context.Context, groups GroupSelection) (*RPCResponse, error) {
	if ctx.Value(localOnlyKey{}) != nil {
		return new(RPCResponse), nil
	}
	return s.callLeader(ctx, RPCRequest{Method: rpcInspect, Groups: groups})
}

// handleGroupRPC executes an administrative group request from another node.
func (s *Shard) handleGroupRPC(ctx context.Context, r *GroupRequest) error {
	done := make(groupResponses, 1)
	r.Done = done
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.SubmitGroup(l, r) })); err != nil {
		return err
	}
	select {
	case <-done:
		r.Release()
		return nil
	case <-ctx.Done():
		return model.ErrNotLeader
	}
}
