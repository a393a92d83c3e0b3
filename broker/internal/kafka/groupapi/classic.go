package groupapi

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/groups/classic"
	"felix/broker/rbac"
)

// This file has the requests of the classic rebalance protocol.

func classicIdentity(memberID string, instanceID *string) classic.Identity {
	return classic.Identity{MemberID: memberID, InstanceID: emptyIfNull(instanceID)}
}

func (a *Groups) JoinGroup(ctx context.Context, req *kmsg.JoinGroupRequest) (*kmsg.JoinGroupResponse, error) {
	join := &classic.JoinRequest{
		Identity:          classicIdentity(req.MemberID, req.InstanceID),
		ClientID:          a.Client.ID,
		ClientHost:        a.Client.Socket.ClientHost(),
		SessionTimeout:    time.Duration(req.SessionTimeoutMillis) * time.Millisecond,
		RebalanceTimeout:  time.Duration(req.RebalanceTimeoutMillis) * time.Millisecond,
		ProtocolType:      req.ProtocolType,
		RequiresMemberID:  req.Version >= 4,
		CanSkipAssignment: req.Version >= 9,
	}
	if join.RebalanceTimeout < 0 { // version 0 has none
		join.RebalanceTimeout = join.SessionTimeout
	}
	for _, p := range req.Protocols {
		join.Protocols = append(join.Protocols, classic.Protocol{Name: p.Name, Metadata: p.Metadata})
	}
	caller, err := newGroupCaller(a.Client, req.Group, rbac.GroupConsume)
	result := classic.JoinResult{Err: err, MemberID: req.MemberID}
	if err == nil {
		result = a.Coordinator.Join(ctx, caller.Caller, join)
	}

	response := kmsg.NewPtrJoinGroupResponse()
	response.ErrorCode, response.MemberID = caller.code(result.Err), result.MemberID
	if result.Err != nil {
		return response, nil
	}
	response.Generation, response.LeaderID = result.Generation, result.LeaderID
	response.ProtocolType, response.Protocol = &result.ProtocolType, &result.Protocol
	response.SkipAssignment = result.SkipAssignment
	for _, m := range result.Members {
		response.Members = append(response.Members, kmsg.JoinGroupResponseMember{
			MemberID: m.MemberID, InstanceID: nullIfEmpty(m.InstanceID), ProtocolMetadata: m.Metadata,
		})
	}
	return response, a.Resources.AwaitResponseBudget(ctx, membersBytes(result.Members))
}

// membersBytes returns the approximate size of the members in a response.
func membersBytes(members []classic.MemberDescription) (bytes int) {
	for _, m := range members {
		bytes += len(m.MemberID) + len(m.InstanceID) + len(m.ClientID) + len(m.Metadata) + len(m.Assignment)
	}
	return bytes
}

func (a *Groups) SyncGroup(ctx context.Context, req *kmsg.SyncGroupRequest) (*kmsg.SyncGroupResponse, error) {
	response := kmsg.NewPtrSyncGroupResponse()
	caller, err := newGroupCaller(a.Client, req.Group, rbac.GroupConsume)
	if err == nil && req.Version >= 5 && (req.ProtocolType == nil || req.Protocol == nil) {
		err = classic.ErrInconsistentProtocol
	}
	if err != nil {
		response.ErrorCode = caller.code(err)
		return response, nil
	}
	sync := &classic.SyncRequest{
		Identity:     classicIdentity(req.MemberID, req.InstanceID),
		Generation:   req.Generation,
		ProtocolType: req.ProtocolType,
		Protocol:     req.Protocol,
		Assignments:  make(map[string][]byte),
	}
	for _, a := range req.GroupAssignment {
		sync.Assignments[a.MemberID] = a.MemberAssignment
	}
	result := a.Coordinator.Sync(ctx, caller.Caller, sync)
	response.ErrorCode, response.MemberAssignment = caller.code(result.Err), result.Assignment
	if result.Err == nil {
		response.ProtocolType, response.Protocol = &result.ProtocolType, &result.Protocol
	}
	return response, a.Resources.AwaitResponseBudget(ctx, len(result.Assignment))
}

func (a *Groups) Heartbeat(ctx context.Context, req *kmsg.HeartbeatRequest) (*kmsg.HeartbeatResponse, error) {
	caller, err := newGroupCaller(a.Client, req.Group, rbac.GroupConsume)
	if err == nil {
		who := classicIdentity(req.MemberID, req.InstanceID)
		err = a.Coordinator.Heartbeat(ctx, caller.Caller, who, req.Generation)
	}
	return &kmsg.HeartbeatResponse{ErrorCode: caller.code(err)}, nil
}

func (a *Groups) LeaveGroup(ctx context.Context, req *kmsg.LeaveGroupRequest) (*kmsg.LeaveGroupResponse, error) {
	if req.Version < 3 {
		req.Members = []kmsg.LeaveGroupRequestMember{{MemberID: req.MemberID}}
	}
	leaving := make([]classic.Identity, len(req.Members))
	for i, m := range req.Members {
		leaving[i] = classicIdentity(m.MemberID, m.InstanceID)
	}
	var errs []error
	caller, err := newGroupCaller(a.Client, req.Group, rbac.GroupConsume)
	if err == nil {
		errs, err = a.Coordinator.Leave(ctx, caller.Caller, leaving)
	}
	if err == nil && req.Version < 3 {
		err = errs[0]
	}
	response := &kmsg.LeaveGroupResponse{ErrorCode: caller.code(err)}
	if err == nil {
		for i, m := range req.Members {
			response.Members = append(response.Members, kmsg.LeaveGroupResponseMember{
				MemberID: m.MemberID, InstanceID: m.InstanceID, ErrorCode: groupErrorCode(errs[i]),
			})
		}
	}
	return response, nil
}
