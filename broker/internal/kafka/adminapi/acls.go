package adminapi

import (
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/kafkaacl"
	"felix/broker/rbac"
)

// This file has the ACL APIs. They read and write the tenant's rules, which package kafkaacl translates.

// aclBytes is the memory of one ACL in a response and in its encoding, without its name and principal.
const aclBytes = 256

// errSecurityDisabled is Kafka's error for a broker without an authorizer. The first rule or user would turn
// authentication on for good, and lock out the client that has created it.
var errSecurityDisabled = codes.Errorf(codes.SecurityDisabled,
	"authentication is off; create an administrator first (felix user set NAME --role admin,operator)")

// accessErrorCode is like codes.OfAdmin for the requests that concern ACLs and users.
func accessErrorCode(err error) int16 {
	code := codes.OfAdmin(err)
	switch {
	case code == codes.TopicAuthorizationFailed:
		return codes.ClusterAuthorizationFailed
	case errors.Is(err, rbac.ErrInvalid), errors.Is(err, rbac.ErrConflict), errors.Is(err, catalog.ErrNotFound):
		return codes.InvalidRequest
	}
	return code
}

// beginACLRequest authorizes a request for ACLs, and waits until the catalog is current.
func (a *API) beginACLRequest(required *rbac.Requirement) error {
	if a.IsAuthDisabled() {
		return errSecurityDisabled
	}
	if err := a.Client.Session.Authorize(required, a.Client.NamespaceObject()); err != nil {
		return err
	}
	return a.Client.Session.AwaitCatalog()
}

// A storedACL is a rule and its form as an ACL. Several rules can have the same ACL.
type storedACL struct {
	kafkaacl.ACL
	rule rbac.Rule
}

func (a *storedACL) responseBytes() int { return aclBytes + len(a.ResourceName) + len(a.Principal) }

// listACLs returns the sorted ACLs of the namespace on whose objects the client has any of actions. Their memory is
// charged to the request.
func (a *API) listACLs(actions rbac.Action) (acls []storedACL, err error) {
	grants, _, err := a.Client.Session.Grants()
	if err != nil {
		return nil, err
	}
	for subject, permissions := range a.Client.Session.Access().Rules {
		for _, permission := range permissions {
			rule := permission.RuleFor(subject)
			acl, isACL := kafkaacl.FromRule(rule, a.Client.Session.Tenant, a.Client.Namespace)
			if !isACL {
				continue
			}
			_, object, err := rbac.ParsePermission(permission)
			if err == nil && grants.AllowedActions(object)&actions != 0 {
				acls = append(acls, storedACL{acl, rule})
			}
		}
	}
	a.Resources.ChargeMemory(len(acls) * aclBytes)
	slices.SortFunc(acls, func(a, b storedACL) int { return kafkaacl.Compare(a.ACL, b.ACL) })
	return acls, nil
}

// checkFilter gives the code INVALID_REQUEST to the error of kafkaacl.Filter.Check.
func checkFilter(filter *kafkaacl.Filter) error {
	if err := filter.Check(); err != nil {
		return codes.Errorf(codes.InvalidRequest, "%v", err)
	}
	return nil
}

func (a *API) DescribeACLs(ctx context.Context, req *kmsg.DescribeACLsRequest) (*kmsg.DescribeACLsResponse, error) {
	filter := kafkaacl.Filter{
		ResourceType: req.ResourceType, ResourceName: req.ResourceName, PatternType: req.ResourcePatternType,
		Principal: req.Principal, Host: req.Host, Operation: req.Operation, Permission: req.PermissionType,
	}
	var acls []storedACL
	err := a.beginACLRequest(&connection.DescribeACLsRequirement)
	if err == nil {
		err = checkFilter(&filter)
	}
	if err == nil {
		acls, err = a.listACLs(rbac.RBACView | rbac.KafkaClusterDescribe)
	}
	response := kmsg.NewPtrDescribeACLsResponse()
	response.ErrorCode, response.ErrorMessage = accessErrorCode(err), codes.Message(err)
	responseBytes := 0
	var previous kafkaacl.ACL
	for _, acl := range acls {
		if acl.ACL == previous || !filter.Matches(acl.ACL) {
			continue
		}
		if acl.ResourceType != previous.ResourceType || acl.ResourceName != previous.ResourceName ||
			acl.PatternType != previous.PatternType {
			response.Resources = append(response.Resources, kmsg.DescribeACLsResponseResource{
				ResourceType: acl.ResourceType, ResourceName: acl.ResourceName, ResourcePatternType: acl.PatternType,
			})
		}
		resource := &response.Resources[len(response.Resources)-1]
		resource.ACLs = append(resource.ACLs, kmsg.DescribeACLsResponseResourceACL{
			Principal: acl.Principal, Host: acl.Host, Operation: acl.Operation, PermissionType: acl.Permission,
		})
		responseBytes += acl.responseBytes()
		previous = acl.ACL
	}
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
}

func (a *API) CreateACLs(ctx context.Context, req *kmsg.CreateACLsRequest) (*kmsg.CreateACLsResponse, error) {
	admin := NewRequest(ctx, a.Client)
	requestErr := a.beginACLRequest(&connection.ChangeACLsRequirement)
	response := kmsg.NewPtrCreateACLsResponse()
	response.Results = make([]kmsg.CreateACLsResponseResult, len(req.Creations))
	for i, creation := range req.Creations {
		err := requestErr
		if err == nil {
			err = a.createACL(admin, kafkaacl.ACL{
				ResourceType: creation.ResourceType, ResourceName: creation.ResourceName,
				PatternType: creation.ResourcePatternType, Principal: creation.Principal, Host: creation.Host,
				Operation: creation.Operation, Permission: creation.PermissionType,
			})
		}
		response.Results[i].ErrorCode, response.Results[i].ErrorMessage = accessErrorCode(err), codes.Message(err)
	}
	return response, nil
}

func (a *API) createACL(admin *Request, acl kafkaacl.ACL) error {
	if err := admin.BeginItem(); err != nil {
		return err
	}
	rule, err := acl.Rule(a.Client.Session.Tenant, a.Client.Namespace)
	if err != nil {
		return codes.Errorf(codes.InvalidRequest, "%v", err)
	}
	return a.Client.Session.ChangeAccess(rbac.Change{Rule: &rule, MayPrecedeIdentity: true})
}

func (a *API) DeleteACLs(ctx context.Context, req *kmsg.DeleteACLsRequest) (*kmsg.DeleteACLsResponse, error) {
	admin := NewRequest(ctx, a.Client)
	var remaining []storedACL
	requestErr := a.beginACLRequest(&connection.ChangeACLsRequirement)
	if requestErr == nil {
		remaining, requestErr = a.listACLs(rbac.RBACPolicyManage)
	}
	response := kmsg.NewPtrDeleteACLsResponse()
	response.Results = make([]kmsg.DeleteACLsResponseResult, len(req.Filters))
	responseBytes := 0
	for i, f := range req.Filters {
		filter := kafkaacl.Filter{
			ResourceType: f.ResourceType, ResourceName: f.ResourceName, PatternType: f.ResourcePatternType,
			Principal: f.Principal, Host: f.Host, Operation: f.Operation, Permission: f.PermissionType,
		}
		err := requestErr
		if err == nil {
			err = admin.BeginItem()
		}
		if err == nil {
			err = checkFilter(&filter)
		}
		result := &response.Results[i]
		result.ErrorCode, result.ErrorMessage = accessErrorCode(err), codes.Message(err)
		if err != nil {
			continue
		}
		// An ACL is reported only for the first filter that matches, so that filters cannot multiply the response.
		var matching []storedACL
		remaining = slices.DeleteFunc(remaining, func(acl storedACL) bool {
			matches := filter.Matches(acl.ACL)
			if matches {
				matching = append(matching, acl)
				responseBytes += acl.responseBytes()
			}
			return matches
		})
		result.MatchingACLs = a.deleteRules(admin, matching)
	}
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
}

// deleteRules deletes the rules of sorted ACLs, and returns one result for each distinct ACL.
func (a *API) deleteRules(
	admin *Request, acls []storedACL,
) (results []kmsg.DeleteACLsResponseResultMatchingACL) {
	for i, acl := range acls {
		if i == 0 || acl.ACL != acls[i-1].ACL {
			results = append(results, kmsg.DeleteACLsResponseResultMatchingACL{
				ResourceType: acl.ResourceType, ResourceName: acl.ResourceName, ResourcePatternType: acl.PatternType,
				Principal: acl.Principal, Host: acl.Host, Operation: acl.Operation, PermissionType: acl.Permission,
			})
		}
		err := admin.BeginItem()
		if err == nil {
			err = a.Client.Session.ChangeAccess(rbac.Change{Rule: &acl.rule, Remove: true})
		}
		if err != nil && !errors.Is(err, rbac.ErrNotFound) { // another request may have deleted it
			result := &results[len(results)-1]
			result.ErrorCode, result.ErrorMessage = accessErrorCode(err), codes.Message(err)
		}
	}
	return results
}
