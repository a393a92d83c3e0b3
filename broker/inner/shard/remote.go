package shard

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file lets the methods that operators and consumers use work for a shard that another node serves. They wait.

// A RPCRequest is a remote call of a shard's method, with its arguments. It is sent as JSON.
type RPCRequest struct {
	Stream uint64 `json:"stream,omitzero"`
	Shard  uint32 `json:"shard,omitzero"`
	Method string `json:"method,omitzero"`

	From       record.Offset  `json:"from,omitzero"`
	To         record.Offset  `json:"to,omitzero"`
	Micros     int64          `json:"micros,omitzero"`
	MaxRecords int            `json:"max_records,omitzero"`
	MaxBytes   int            `json:"max_bytes,omitzero"`
	Group      *GroupRequest  `json:"group,omitempty"`
	Groups     GroupSelection `json:"groups,omitzero"` // the groups that "look" returns
}

// Retryable says that it does no harm to ask again after an answer was lost.
func (q *RPCRequest) Retryable() bool { return q.Method != "group" }

// An RPCResponse has what the method of a Question returns.
type RPCResponse struct {
	NotLeader  bool                `json:"not_leader,omitzero"` // ask again
	Offset     record.Offset       `json:"offset,omitzero"`
	Found      bool                `json:"found,omitzero"`
	Page       []Record            `json:"page,omitzero"`
	Contents   wal.Contents        `json:"contents,omitzero"`
	Groups     []GroupView         `json:"groups,omitzero"`
	Cache      CacheContents       `json:"cache,omitzero"`
	DeadRecord *DeadRecord         `json:"dead_record,omitzero"`
	Group      *GroupRequest       `json:"group,omitzero"`
	Claimed    []GroupRecord       `json:"claimed,omitzero"`
	Cursor     *fanout.CursorError `json:"cursor,omitzero"`

	DefaultGroup *GroupInfo `json:"default_group,omitzero"` // see Shard.defaultGroupInfo
}

// ErrNoLeader says that nobody has served a shard for as long as requests wait.
var ErrNoLeader = errors.New("no broker serves it now, since its lane has no majority or is electing a leader; " +
	"`felix cluster status` says which brokers are missing")

// routePollInterval is how often somebody who waits for a leader looks.
const routePollInterval = 2 * time.Millisecond

// ServedLocally reports whether this broker serves the shard. Any goroutine may ask.
func (s *Shard) ServedLocally() bool { return !s.notServing.Load() }

// Route returns who serves the shard; ok is false outside a cluster. Any goroutine may ask.
func (s *Shard) Route() (r Route, ok bool) {
	if ln := s.raftLane.Load(); ln != nil {
		return ln.Route(), true
	}
	return r, false
}

// Lane returns the id of the shard's lane in a cluster.
func (s *Shard) Lane() uint64 { return s.raftLane.Load().id }

// AwaitLeaderOffCore waits until somebody serves the shard, for as long as publishes do, and returns that node; 0 for this
// one. The error wraps ErrNoLeader.
func (s *Shard) AwaitLeaderOffCore(ctx context.Context) (NodeID, error) {
	for waited := time.Duration(0); !s.ServedLocally() && !s.stream.Deleted(); waited += routePollInterval {
		if r, _ := s.Route(); r.Node != 0 && r.Node != (*s.host.sharedPeers.Load()).Self() {
			return r.Node, nil
		}
		if waited >= leaderWait || ctx.Err() != nil {
			return 0, fmt.Errorf("%s: %w", s.stream.ShardName(s.index), ErrNoLeader)
		}
		time.Sleep(routePollInterval)
	}
	return 0, nil
}

// callLeader has q answered where the shard is served.
func (s *Shard) callLeader(ctx context.Context, q RPCRequest) (resp *RPCResponse, err error) {
	q.Stream, q.Shard = s.stream.ID, s.index
	for pause := routePollInterval; pause < leaderWait; pause *= 2 {
		var node NodeID
		if node, err = s.AwaitLeaderOffCore(ctx); node != 0 {
			resp, err = (*s.host.sharedPeers.Load()).Call(ctx, node, &q)
		} else if err == nil {
			resp, err = s.HandleRPCOffCore(ctx, &q)
		}
		switch {
		case err != nil:
			return new(RPCResponse), err
		case resp.Cursor != nil:
			return resp, resp.Cursor
		case !resp.NotLeader:
			return resp, nil
		}
		if q.Method == "relay" {
			q.Group.markResent()
		}
		time.Sleep(pause)
	}
	return resp, fmt.Errorf("%s: %w", s.stream.ShardName(s.index), ErrNoLeader)
}

// HandleRPCOffCore answers a question about the shard. It waits for the loop and the disk.
func (s *Shard) HandleRPCOffCore(ctx context.Context, q *RPCRequest) (resp *RPCResponse, err error) {
	if resp = (&RPCResponse{NotLeader: !s.ServedLocally()}); resp.NotLeader {
		return resp, nil
	}
	if err := q.validate(s); err != nil {
		return resp, fmt.Errorf("invalid request for %s: %w", s.stream.ShardName(s.index), err)
	}
	switch q.Method {
	case "end":
		resp.Offset, err = s.confirmedEnd(ctx)
	case "read":
		resp.Page, resp.Offset, err = s.readLocal(q.From, q.To, q.MaxRecords, q.MaxBytes)
	case "time":
		resp.Offset, resp.Found, err = s.OffsetForTimeOffCore(q.Micros)
	case "trim":
		err = s.TrimOffCore(ctx, q.To, q.Micros)
	case "letter":
		resp.DeadRecord, err = s.readDeadRecordOffCore(q.From, q.To)
	case "group", "relay":
		r := *q.Group
		if resp.Claimed, err = s.handleGroupRPC(ctx, &r); err == nil {
			resp.Group, resp.NotLeader = &r, r.Outcome == NotLeader || r.Outcome == LeaderLost && q.Retryable()
		}
	case "look":
		err = s.host.runOnLoop(func(*core.Loop) {
			resp.Contents, resp.Groups, resp.Cache = s.ringContents(), s.groupViews(q.Groups), s.keyCounts()
			resp.DefaultGroup = s.defaultGroupInfo()
		})
		if s.log != nil {
			resp.Contents = s.logContents()
		}
	default:
		err = fmt.Errorf("this broker does not know the question %q; upgrade it", q.Method)
	}
	if resp.NotLeader = resp.NotLeader || errors.Is(err, ErrNotLeader); resp.NotLeader || errors.As(err, &resp.Cursor) {
		err = nil
	}
	return resp, err
}

// EndOffCore returns an offset past every record that any node acknowledged before the call.
func (s *Shard) EndOffCore(ctx context.Context) (record.Offset, error) {
	resp, err := s.callLeader(ctx, RPCRequest{Method: "end"})
	return resp.Offset, err
}

func (s *Shard) confirmedEnd(ctx context.Context) (end record.Offset, err error) {
	done := make(leadershipChan, 1)
	if err := s.host.runOnLoop(func(l *core.Loop) {
		end = s.committed
		s.checkLeadership(l, s.term(), done)
	}); err != nil {
		return 0, err
	}
	select {
	case ok := <-done:
		if !ok {
			err = ErrNotLeader
		}
		return end, err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// leadershipChan has room for the one answer, so that it never blocks a loop.
type leadershipChan chan bool

func (c leadershipChan) OnLeadershipChecked(_ *core.Loop, ok bool) { c <- ok }

type localOnlyKey struct{}

// LocalOnly returns a context with which Stream.Contents, Groups and CacheContents leave out what other nodes serve.
func LocalOnly(ctx context.Context) context.Context {
	return context.WithValue(ctx, localOnlyKey{}, true)
}

// inspectRemote gives take what each shard holds that is not served here, with the selected groups.
func (s *Stream) inspectRemote(
	ctx context.Context, groups GroupSelection, store func(index uint32, resp *RPCResponse),
) (err error) {
	for _, shard := range s.Shards {
		if resp := new(RPCResponse); !shard.ServedLocally() && err == nil {
			if ctx.Value(localOnlyKey{}) == nil {
				resp, err = shard.callLeader(ctx, RPCRequest{Method: "look", Groups: groups})
			}
			store(shard.index, resp)
		}
	}
	return err
}

// relayWait is how long a relayed poll waits at its shard. Then it is answered without records.
const relayWait = 5 * time.Second

const (
	// maxRelayedPolls limits the relayed polls of a core that fetch or hold records. Each has at most
	// MaxPollRecords records and MaxReadBytes bytes, or one larger record.
	maxRelayedPolls = 16
	// relaySlotWait is how long a further poll waits for a slot. Then it returns without records.
	relaySlotWait = time.Second
)

// relayOffCore sends r to the shard's leader. If the response has records, they occupy a slot of
// Host.relayedPolls, which the caller must free.
func (s *Shard) relayOffCore(ctx context.Context, r *GroupRequest) (resp *RPCResponse, hasSlot bool, err error) {
	q := RPCRequest{Method: "relay", Group: r}
	if r.Op != GroupPoll || r.MaxRecords == 0 {
		resp, err = s.callLeader(ctx, q)
		return resp, false, err
	}
	// A shard without a leader must not occupy the slots that other shards need.
	_, err = s.AwaitLeaderOffCore(ctx)
	if err != nil {
		return nil, false, err
	}
	select {
	case s.host.relayedPolls <- struct{}{}:
	case <-time.After(relaySlotWait):
		r.Outcome = Succeeded
		return &RPCResponse{Group: r}, false, nil
	}
	resp, err = s.callLeader(ctx, q)
	hasSlot = err == nil && len(resp.Claimed) > 0 && len(resp.Group.Claims) > 0 && resp.Group.Outcome == Succeeded
	if !hasSlot {
		<-s.host.relayedPolls
	}
	return resp, hasSlot, err
}

// relay has r answered by whoever serves the shard.
func (s *Shard) relay(r *GroupRequest) {
	ctx, cancel := context.WithCancel(context.Background())
	r.Release()
	request := *r
	request.Claims, request.Relay = nil, false
	if r.Claims = nil; r.Wait {
		r.cancelRelay = cancel
	}
	s.host.readers.spawn(func() {
		defer cancel()
		resp, hasSlot, err := s.relayOffCore(ctx, &request)
		ended := ctx.Err() != nil
		_ = s.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
			switch r.Outcome = NoLeader; {
			case err == nil:
				resp.Group.Done = r.Done
				*r = *resp.Group
				r.relayed, r.NeedsRead = append([]GroupRecord{}, resp.Claimed...), len(r.Claims) > 0
			case ended:
				r.Outcome = Succeeded
			}
			r.shard, r.Relay, r.cancelRelay = s, true, nil
			r.hasRelaySlot = hasSlot
			r.Done.OnGroupResponse(l, r)
		}))
	})
}

// handleGroupRPC serves a request of another node, and reads the records that it claims.
func (s *Shard) handleGroupRPC(ctx context.Context, r *GroupRequest) (claimed []GroupRecord, err error) {
	done := make(groupResponses, 1)
	r.Done = done
	waits := r.Wait
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.SubmitGroup(l, r) })); err != nil {
		return nil, err
	}
	if waits {
		select {
		case <-done:
			done <- struct{}{}
		case <-ctx.Done():
		case <-time.After(relayWait):
		}
		if len(done) == 0 {
			_ = s.host.runOnLoop(func(l *core.Loop) { s.CancelPoll(l, r) })
		}
	}
	select {
	case <-done:
	case <-ctx.Done():
		return nil, ErrNotLeader
	}
	defer r.Release()
	if r.Op != GroupPoll || r.Outcome != Succeeded || len(r.Claims) == 0 {
		return nil, nil
	}
	claimed, err = r.RecordsOffCore(nil, r.byteLimit(), 0)
	for i := range claimed {
		claimed[i].Payload = slices.Clone(claimed[i].Payload)
	}
	return claimed, err
}
