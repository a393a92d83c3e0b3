package groupapi

import (
	"context"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/adminapi"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/classic"
	"felix/broker/rbac"
)

// ListGroups returns the groups that this broker coordinates. Clients ask every broker.
func (a *Groups) ListGroups(ctx context.Context, req *kmsg.ListGroupsRequest) (*kmsg.ListGroupsResponse, error) {
	grants, _, err := a.Client.Session.Grants()
	if err != nil {
		return nil, err
	}
	response := kmsg.NewPtrListGroupsResponse()
	const listActions = observeGroupActions | rbac.KafkaGroupDescribe | rbac.KafkaClusterDescribe
	if grants.AllowedActionsWithin(a.Client.GroupObject("", ""))&listActions == 0 {
		return response, nil
	}
	seesAll := grants.AllowedActions(a.Client.NamespaceObject())&rbac.KafkaClusterDescribe != 0
	callerFor := func(group string) groups.Caller {
		caller := callerWith(a.Client, grants, group, observeGroupActions)
		caller.MayUseGroup = caller.MayUseGroup || seesAll
		return caller
	}
	groups, err := a.Coordinator.List(ctx, a.Client.Session.Tenant, a.Client.Namespace, callerFor)
	response.ErrorCode = groupErrorCode(err)
	matchesState, matchesType := newNameFilter(req.StatesFilter), newNameFilter(req.TypesFilter)
	responseBytes := 0
	for _, g := range groups {
		if matchesState(g.State) && matchesType(g.Protocol.String()) {
			responseBytes += len(g.Name) + len(g.ProtocolType)
			response.Groups = append(response.Groups, kmsg.ListGroupsResponseGroup{
				Group: g.Name, ProtocolType: g.ProtocolType, GroupState: g.State, GroupType: g.Protocol.String(),
			})
		}
	}
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
}

// newNameFilter returns a function that reports whether a name is in names, ignoring case. An empty list matches
// all names. The function caches its results, so it should be called with only a few distinct names.
func newNameFilter(names []string) func(name string) bool {
	results := make(map[string]bool)
	return func(name string) bool {
		if _, isKnown := results[name]; !isKnown {
			isEqual := func(s string) bool { return strings.EqualFold(strings.TrimSpace(s), name) }
			results[name] = len(names) == 0 || slices.ContainsFunc(names, isEqual)
		}
		return results[name]
	}
}

func (a *Groups) DescribeGroups(
	ctx context.Context, req *kmsg.DescribeGroupsRequest,
) (*kmsg.DescribeGroupsResponse, error) {
	response := kmsg.NewPtrDescribeGroupsResponse()
	responseBytes := 0
	for _, name := range connection.Distinct(req.Groups) {
		var d classic.Description
		caller, err := newGroupCaller(a.Client, name, observeGroupActions)
		if err == nil {
			d, err = a.Coordinator.DescribeClassic(ctx, caller.Caller)
		}
		group := kmsg.NewDescribeGroupsResponseGroup()
		group.Group = name
		switch {
		case err == nil:
			group.State, group.ProtocolType, group.Protocol = d.State.String(), d.ProtocolType, d.Protocol
			group.Members = describeClassicMembers(d.Members)
			responseBytes += membersBytes(d.Members)
		case err == groups.ErrNotFound && req.Version < 6:
			group.State = "Dead"
		case err == groups.ErrNotFound:
			group.State = "Dead"
			group.ErrorCode, group.ErrorMessage = codes.GroupIDNotFound, new("there is no classic group with this name")
		default:
			group.ErrorCode = caller.code(err)
		}
		if req.IncludeAuthorizedOperations && group.ErrorCode == codes.None {
			group.AuthorizedOperations = caller.authorizedOperations()
		}
		response.Groups = append(response.Groups, group)
	}
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
}

func describeClassicMembers(members []classic.MemberDescription) (described []kmsg.DescribeGroupsResponseGroupMember) {
	for _, m := range members {
		described = append(described, kmsg.DescribeGroupsResponseGroupMember{
			MemberID: m.MemberID, InstanceID: nullIfEmpty(m.InstanceID), ClientID: m.ClientID, ClientHost: m.ClientHost,
			ProtocolMetadata: m.Metadata, MemberAssignment: m.Assignment,
		})
	}
	return described
}

func (a *Groups) DeleteGroups(
	ctx context.Context, req *kmsg.DeleteGroupsRequest,
) (*kmsg.DeleteGroupsResponse, error) {
	response := kmsg.NewPtrDeleteGroupsResponse()
	admin := adminapi.NewRequest(ctx, a.Client)
	for _, name := range connection.Distinct(req.Groups) {
		caller, err := newGroupCaller(a.Client, name, rbac.GroupManage)
		if err == nil {
			err = a.ShareGroups.deleteShareTopics(admin, caller)
		}
		if err == nil {
			err = a.Coordinator.Delete(ctx, caller.Caller)
			caller.auditDeletion("delete_group", err)
		}
		response.Groups = append(response.Groups,
			kmsg.DeleteGroupsResponseGroup{Group: name, ErrorCode: caller.code(err)})
	}
	return response, nil
}
