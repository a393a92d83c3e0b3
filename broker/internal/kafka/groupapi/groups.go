package groupapi

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/health"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/classic"
	"felix/broker/internal/kafka/groups/consumer"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/kafka/txnapi"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

// This file has the permissions and error codes of all group requests, and FindCoordinator.

// observeGroupActions holds the actions that allow a client to see a group and its offsets. Any one of them suffices.
const observeGroupActions = rbac.GroupConsume | rbac.GroupManage

// groupErrorCodes maps the errors of the coordinator to Kafka's codes.
var groupErrorCodes = []struct {
	err  error
	code int16
}{
	{groups.ErrNotCoordinator, codes.NotCoordinator},
	{groups.ErrLoading, codes.CoordinatorLoadInProgress},
	{groups.ErrWriteRate, codes.CoordinatorLoadInProgress}, // Clients retry without a new lookup.
	{groups.ErrUnavailable, codes.CoordinatorNotAvailable},
	{groups.ErrInvalidName, codes.InvalidGroupID},
	{groups.ErrNotFound, codes.GroupIDNotFound},
	{groups.ErrNotEmpty, codes.NonEmptyGroup},
	{groups.ErrQuotaReached, codes.GroupMaxSizeReached},
	{groups.ErrSubscribed, codes.GroupSubscribedToTopic},
	{groups.ErrLargeMetadata, codes.OffsetMetadataTooLarge},
	{groups.ErrSessionTimeout, codes.InvalidSessionTimeout},
	{groups.ErrClassicGroup, codes.GroupIDNotFound},
	{groups.ErrShareGroup, codes.GroupIDNotFound},
	{groups.ErrNotShareGroup, codes.GroupIDNotFound},
	{groups.ErrCommitWithoutEpoch, codes.UnsupportedVersion},
	{classic.ErrUnknownMember, codes.UnknownMemberID},
	{classic.ErrIllegalGeneration, codes.IllegalGeneration},
	{classic.ErrRebalanceInProgress, codes.RebalanceInProgress},
	{classic.ErrFencedInstance, codes.FencedInstanceID},
	{classic.ErrInconsistentProtocol, codes.InconsistentGroupProtocol},
	{classic.ErrMemberIDRequired, codes.MemberIDRequired},
	{classic.ErrGroupFull, codes.GroupMaxSizeReached},
}

// A groupCaller is a client's request for one group, with the client's permissions at the start of the request.
type groupCaller struct {
	groups.Caller
	client  *connection.Client
	actions rbac.Action // any of them suffices
}

// newGroupCaller prepares a request that needs any of actions for each topic of the named group. It returns a
// *groups.ForbiddenError if the client has none of them anywhere in the namespace, and no ACL for the group.
// Even after an error, the caller can use the code method of the result to convert errors.
func newGroupCaller(c *connection.Client, name string, actions rbac.Action) (groupCaller, error) {
	g := groupCaller{client: c, actions: actions}
	g.Key = groups.Key{Tenant: c.Session.Tenant, Namespace: c.Namespace, Name: name}
	grants, _, err := c.Session.Grants()
	if err != nil {
		return g, groups.ErrNotCoordinator // the connection is about to close, and the client will retry
	}
	caller := callerWith(c, grants, name, actions)
	if !caller.MayUseGroup && grants.AllowedActionsWithin(c.GroupObject(name, ""))&actions == 0 {
		return g, &groups.ForbiddenError{}
	}
	g.Caller = caller
	return g, nil
}

// groupACLs holds the actions of the ACLs that replace native actions: one on the group, and one on each topic whose
// offsets a request names.
var groupACLs = map[rbac.Action]struct{ onGroup, onTopic rbac.Action }{
	rbac.GroupConsume:   {rbac.KafkaGroupRead, rbac.KafkaTopicRead},
	rbac.GroupManage:    {rbac.KafkaGroupDelete, rbac.KafkaTopicRead},
	observeGroupActions: {rbac.KafkaGroupDescribe, rbac.KafkaTopicDescribe},
}

// callerWith returns the client as a caller that needs any of actions for each topic of the named group, or the
// corresponding groupACLs.
func callerWith(c *connection.Client, grants *rbac.Grants, name string, actions rbac.Action) groups.Caller {
	acl := groupACLs[actions]
	hasACL := grants.AllowedActions(rbac.KafkaGroupObject(c.Session.Tenant, c.Namespace, name))&acl.onGroup != 0
	onTopic := actions
	if hasACL {
		onTopic |= acl.onTopic
	}
	return groups.Caller{
		Key:       groups.Key{Tenant: c.Session.Tenant, Namespace: c.Namespace, Name: name},
		Principal: c.Session.Principal,
		MayUse: func(topic string) bool {
			return grants.AllowedActions(c.GroupObject(name, topic))&onTopic != 0
		},
		MayUseAnyTopic: func() bool {
			return hasACL || grants.AllowsGroupOnAnyStream(actions, c.GroupObject(name, ""), name)
		},
		MayUseGroup: hasACL,
	}
}

// ignoreACLs makes the caller need its native actions, for a request that no ACL on a group allows. It returns a
// *groups.ForbiddenError if the client has none of them anywhere in the namespace.
func (g *groupCaller) ignoreACLs() error {
	grants, _, err := g.client.Session.Grants()
	if err != nil {
		return groups.ErrNotCoordinator // the connection is about to close, and the client will retry
	}
	namespace := g.client.GroupObject(g.Name, "")
	if grants.AllowedActionsWithin(namespace)&g.actions == 0 {
		return &groups.ForbiddenError{}
	}
	g.MayUseGroup = false
	g.MayUse = func(topic string) bool {
		return grants.AllowedActions(g.client.GroupObject(g.Name, topic))&g.actions != 0
	}
	g.MayUseAnyTopic = func() bool { return grants.AllowsGroupOnAnyStream(g.actions, namespace, g.Name) }
	return nil
}

// audit records that the client lacks the permission for a topic, or for the namespace if topic is empty.
func (g *groupCaller) audit(topic string) {
	required := rbac.Requirement{Actions: g.actions & -g.actions, ObjectKind: "namespace"}
	if connection.CheckTopicName(topic) == nil {
		required.ObjectKind = "stream"
		if record.CheckName("group", g.Name) == nil {
			required.ObjectKind = "group"
		}
	}
	// The request has already failed.
	g.client.Socket.CloseIfDenialIsRetriable(g.client.Session.Authorize(&required, g.client.GroupObject(g.Name, topic)))
}

// auditObject returns the name of the group in the audit trail.
func (g *groupCaller) auditObject() string {
	return g.Tenant + "/" + g.Namespace + "/" + health.KafkaGroupName(g.Name)
}

// auditDeletion records a deletion that ended with err, unless the coordinator has certainly not applied it.
func (g *groupCaller) auditDeletion(action string, err error) {
	event := catalog.AuditEvent{Tenant: g.Tenant, Action: action, Object: g.auditObject()}
	switch {
	case errors.Is(err, groups.ErrUnavailable), errors.Is(err, groups.ErrNotCoordinator):
		event.Reason = "the outcome is unknown: " + err.Error()
	case err != nil:
		return
	}
	g.client.Session.Audit(event)
}

// code returns the code for an error of the coordinator, or codes.None for nil. It audits a missing permission.
func (g *groupCaller) code(err error) int16 {
	if forbidden, ok := errors.AsType[*groups.ForbiddenError](err); ok {
		g.audit(forbidden.Topic)
		return codes.GroupAuthorizationFailed
	}
	return groupErrorCode(err)
}

// groupErrorCode is like groupCaller.code for an error that does not concern permissions.
func groupErrorCode(err error) int16 {
	if err == nil {
		return codes.None
	}
	if rejection, ok := errors.AsType[*consumer.Error](err); ok {
		return int16(rejection.Code)
	}
	if rejection, ok := errors.AsType[*codes.Error](err); ok {
		return rejection.Code
	}
	for _, known := range groupErrorCodes {
		if errors.Is(err, known.err) {
			return known.code
		}
	}
	return codes.UnknownServerError
}

// authorizedOperations returns the permissions of a client that may see the group, as a bit set of Kafka's ACL
// operations. It includes an operation if the client has its permission anywhere in the namespace.
func (g *groupCaller) authorizedOperations() int32 {
	operations := int32(1 << kmsg.ACLOperationDescribe)
	if grants, _, err := g.client.Session.Grants(); err == nil && grants.HasNativeActions() {
		operations |= 1 << kmsg.ACLOperationDescribeConfigs
	}
	if _, err := newGroupCaller(g.client, g.Name, rbac.GroupConsume); err == nil {
		operations |= 1 << kmsg.ACLOperationRead
	}
	if _, err := newGroupCaller(g.client, g.Name, rbac.GroupManage); err == nil {
		operations |= 1 << kmsg.ACLOperationDelete
	}
	return operations
}

// The key types of FindCoordinator.
const (
	keyTypeGroup       = 0
	keyTypeTransaction = 1
)

// Groups serves FindCoordinator, the classic rebalance protocol, committed offsets, and the administration of
// groups.
type Groups struct {
	Client       *connection.Client
	Resources    *connection.Resources
	ShareGroups  *ShareGroups
	Transactions *txnapi.Transactions
	Topology     *metadata.Topology
	Coordinator  *groups.Coordinator
}

func (a *Groups) FindCoordinator(
	ctx context.Context, req *kmsg.FindCoordinatorRequest,
) (*kmsg.FindCoordinatorResponse, error) {
	response := kmsg.NewPtrFindCoordinatorResponse()
	brokers := a.Topology.Brokers()
	if req.Version < 4 {
		found := a.coordinatorOf(ctx, brokers, req.CoordinatorType, req.CoordinatorKey)
		response.ErrorCode, response.ErrorMessage = found.ErrorCode, found.ErrorMessage
		response.NodeID, response.Host, response.Port = found.NodeID, found.Host, found.Port
	}
	for _, key := range connection.Distinct(req.CoordinatorKeys) {
		response.Coordinators = append(response.Coordinators, a.coordinatorOf(ctx, brokers, req.CoordinatorType, key))
	}
	return response, nil
}

func (a *Groups) coordinatorOf(
	ctx context.Context, brokers *metadata.BrokerList, keyType int8, key string,
) kmsg.FindCoordinatorResponseCoordinator {
	failure := func(code int16, err error) kmsg.FindCoordinatorResponseCoordinator {
		return kmsg.FindCoordinatorResponseCoordinator{
			Key: key, NodeID: metadata.NoBrokerID, Port: -1, ErrorCode: code, ErrorMessage: codes.Message(err),
		}
	}
	var store *shard.Shard
	switch keyType {
	case keyTypeGroup:
		caller, err := newGroupCaller(a.Client, key, observeGroupActions)
		if err == nil {
			store, err = a.Coordinator.Locate(ctx, caller.Key)
		}
		if err != nil {
			return failure(caller.code(err), err)
		}
	case keyTypeTransaction:
		var err error
		store, err = a.Transactions.LocateTransaction(ctx, key)
		if err != nil {
			return failure(txnapi.Code(err, &kmsg.FindCoordinatorRequest{}), err)
		}
	default:
		return failure(codes.InvalidRequest, errors.New("felix has coordinators only for groups and transactions"))
	}
	leader, ok := brokers.LeaderOf(store)
	if !ok {
		return failure(codes.CoordinatorNotAvailable, errors.New("the coordinator is unavailable; retry"))
	}
	return kmsg.FindCoordinatorResponseCoordinator{Key: key, NodeID: leader.ID, Host: leader.Host, Port: leader.Port}
}

// emptyIfNull returns the string to which s points, or "" for nil.
func emptyIfNull(s *string) string {
	if s == nil {
		return ""
	}
	return *s
}

// nullIfEmpty reverses emptyIfNull.
func nullIfEmpty(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}
