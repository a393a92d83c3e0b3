package adminapi

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
)

// This file has the APIs that manage the SCRAM credentials of the tenant's users (KIP-554).

// scramMechanisms holds the names of the mechanisms by their numbers in the protocol.
var scramMechanisms = map[int8]string{1: rbac.SCRAMSHA256, 2: rbac.SCRAMSHA512}

// describedUserBytes is the memory of one user in a response and in its encoding.
const describedUserBytes = 384

// The permissions to list and to change users, as for API keys.
var (
	describeUsersRequirement = rbac.Requirement{Actions: rbac.RBACView, ObjectKind: "tenant"}
	changeUsersRequirement   = rbac.Requirement{Actions: rbac.RBACAssignmentManage, ObjectKind: "tenant"}
)

var (
	errDuplicateUser = codes.Errorf(codes.DuplicateResource, "the request names the user twice")
	errNoCredential  = codes.Errorf(codes.ResourceNotFound, "the user has no such credential")
)

func (a *API) DescribeUserSCRAMCredentials(
	ctx context.Context, req *kmsg.DescribeUserSCRAMCredentialsRequest,
) (*kmsg.DescribeUserSCRAMCredentialsResponse, error) {
	var err error
	if !a.Client.Session.Allows(rbac.Requirement{Actions: rbac.KafkaClusterDescribe}, a.Client.NamespaceObject()) {
		err = a.Client.Session.Authorize(&describeUsersRequirement, rbac.ObjectAt(a.Client.Session.Tenant))
	}
	if err == nil {
		err = a.Client.Session.AwaitCatalog()
	}
	response := kmsg.NewPtrDescribeUserSCRAMCredentialsResponse()
	if err != nil {
		response.ErrorCode, response.ErrorMessage = accessErrorCode(err), codes.Message(err)
		return response, nil
	}
	users := a.Client.Session.Access().Users
	var names []string
	for _, user := range req.Users {
		names = append(names, user.Name)
	}
	if len(names) == 0 {
		names = slices.Sorted(maps.Keys(users))
	}
	numbers := slices.Sorted(maps.Keys(scramMechanisms))
	for name, err := range DistinctItems(names, func(name string) string { return name }) {
		result := kmsg.DescribeUserSCRAMCredentialsResponseResult{User: name}
		user, exists := users[name]
		if err != nil {
			user, err = rbac.User{}, errDuplicateUser
		} else if !exists {
			err = errNoCredential
		}
		for _, number := range numbers {
			if slices.Contains(user.Mechanisms(), scramMechanisms[number]) {
				credential := user.Credentials[scramMechanisms[number]]
				result.CredentialInfos = append(result.CredentialInfos,
					kmsg.DescribeUserSCRAMCredentialsResponseResultCredentialInfo{
						Mechanism: number, Iterations: int32(credential.Iterations),
					})
			}
		}
		result.ErrorCode, result.ErrorMessage = accessErrorCode(err), codes.Message(err)
		response.Results = append(response.Results, result)
	}
	return response, a.Resources.AwaitResponseBudget(ctx, len(response.Results)*describedUserBytes)
}

// A userAlteration is a deletion, which has only a name and a mechanism, or an upsertion.
type userAlteration struct {
	*kmsg.AlterUserSCRAMCredentialsRequestUpsertion
	isDeletion bool
}

func (a *API) AlterUserSCRAMCredentials(
	ctx context.Context, req *kmsg.AlterUserSCRAMCredentialsRequest,
) (*kmsg.AlterUserSCRAMCredentialsResponse, error) {
	requestErr := errSecurityDisabled
	if !a.IsAuthDisabled() {
		requestErr = a.Client.Session.Authorize(&changeUsersRequirement, rbac.ObjectAt(a.Client.Session.Tenant))
	}
	if requestErr == nil {
		requestErr = a.Client.Session.AwaitCatalog()
	}
	alterations := make([]userAlteration, 0, len(req.Deletions)+len(req.Upsertions))
	for _, d := range req.Deletions {
		named := kmsg.AlterUserSCRAMCredentialsRequestUpsertion{Name: d.Name, Mechanism: d.Mechanism}
		alterations = append(alterations, userAlteration{&named, true})
	}
	for i := range req.Upsertions {
		alterations = append(alterations, userAlteration{&req.Upsertions[i], false})
	}
	// The response has one result for each user, so all alterations of a user are one change.
	slices.SortStableFunc(alterations, func(a, b userAlteration) int { return cmp.Compare(a.Name, b.Name) })
	admin := NewRequest(ctx, a.Client)
	response := kmsg.NewPtrAlterUserSCRAMCredentialsResponse()
	for len(alterations) > 0 {
		count := 1
		for count < len(alterations) && alterations[count].Name == alterations[0].Name {
			count++
		}
		err := requestErr
		if err == nil {
			err = a.alterUser(admin, alterations[:count])
		}
		response.Results = append(response.Results, kmsg.AlterUserSCRAMCredentialsResponseResult{
			User: alterations[0].Name, ErrorCode: accessErrorCode(err), ErrorMessage: codes.Message(err),
		})
		alterations = alterations[count:]
	}
	return response, nil
}

// alterUser applies all alterations of one user, or none.
func (a *API) alterUser(admin *Request, alterations []userAlteration) error {
	if err := admin.BeginItem(); err != nil {
		return err
	}
	user := rbac.User{Name: alterations[0].Name, Credentials: make(map[string]rbac.SCRAMCredential)}
	change := rbac.Change{User: &user, Remove: alterations[0].isDeletion}
	for _, x := range alterations {
		mechanism, isKnown := scramMechanisms[x.Mechanism]
		if !isKnown {
			return codes.Errorf(codes.UnsupportedSASLMechanism, "the SCRAM mechanism %d is unknown", x.Mechanism)
		}
		if _, isRepeated := user.Credentials[mechanism]; isRepeated || x.isDeletion != change.Remove {
			return errDuplicateUser
		}
		var err error
		var credential rbac.SCRAMCredential
		if !x.isDeletion {
			credential, err = auth.CredentialFromSaltedPassword(mechanism, int(x.Iterations), x.Salt, x.SaltedPassword)
		}
		if err != nil {
			return codes.Errorf(codes.UnacceptableCredential, "%v", err)
		}
		user.Credentials[mechanism] = credential
	}
	// This saves a quorum read and a copy of the tenant's state. Kafka reports an empty name as unacceptable.
	if _, exists := a.Client.Session.Access().Users[user.Name]; change.Remove && !exists && user.Name != "" {
		return errNoCredential
	}
	err := a.Client.Session.ChangeAccess(change)
	switch {
	case errors.Is(err, rbac.ErrInvalid):
		return codes.Errorf(codes.UnacceptableCredential, "%v", err)
	case errors.Is(err, rbac.ErrNotFound):
		return errNoCredential
	}
	return err
}
