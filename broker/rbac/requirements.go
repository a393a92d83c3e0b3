package rbac

import (
	"fmt"
	"math/bits"
	"strings"
)

// A Requirement describes the permissions that a type of request requires.
type Requirement struct {
	Actions    Action // all are required; 0 requires only authentication
	ObjectKind string // kind of the object that the request names
	// AnyActionSuffices makes any one of Actions sufficient, whether it is allowed on the object
	// itself or on an object inside it. It is set for requests that only reveal which objects
	// exist, and for requests that are later authorized in detail.
	AnyActionSuffices bool
	// KafkaAction, if not 0, also meets the requirement. It is the action of the ACL that Kafka
	// requires for the request, and must be allowed on the whole object.
	KafkaAction Action
	// AllowOperator also admits cluster operators, that is, callers with tenant.manage on
	// cluster:*.
	AllowOperator bool
	// HasCacheKey narrows the object of a route to the key in its path.
	HasCacheKey bool
	// Public requests need no token.
	Public bool
}

// String describes the requirement for API documentation.
func (n Requirement) String() string {
	switch {
	case n.Public:
		return "needs no token"
	case n.Actions == 0:
		return "needs a token"
	case n.Actions == AllActions:
		return "needs any permission in the " + n.ObjectKind
	case n.AnyActionSuffices:
		return fmt.Sprintf("needs %s in the %s", formatAlternatives(n.Actions), n.ObjectKind)
	}
	return fmt.Sprintf("needs %s on the %s", n.Actions, n.ObjectKind)
}

// formatAlternatives lists actions in the form "a, b or c".
func formatAlternatives(actions Action) string {
	text := actions.String()
	if others, last, ok := strings.CutLast(text, ", "); ok {
		return others + " or " + last
	}
	return text
}

// ResolveObject returns the object that a request acts on. The function pathValue returns the
// request's path parameters by name, like http.Request.PathValue.
func (n Requirement) ResolveObject(pathValue func(string) string) Object {
	if n.ObjectKind == "" || n.ObjectKind == "cluster" {
		return ClusterObject
	}
	var names []string
	for _, part := range objectPathParts[n.ObjectKind] {
		if part != "key" {
			names = append(names, pathValue(part))
		}
	}
	if n.ObjectKind == "node" {
		return NodeObject(names[0])
	}
	if n.ObjectKind == "transaction" {
		return TransactionObject(names[0], names[1], names[2])
	}
	if n.ObjectKind == "group" {
		return GroupObject(names[0], names[1], names[2], names[3])
	}
	object := ObjectAt(names...)
	if n.HasCacheKey && object != rootObject {
		return object.CacheKey(pathValue("cache_key"))
	}
	return object
}

// Authorize returns nil if the grants satisfy the requirement on the given object. Otherwise it
// returns an error that wraps ErrForbidden and does not reveal whether the object exists.
func (g *Grants) Authorize(requirement Requirement, object Object) error {
	switch {
	case requirement.Actions == 0,
		requirement.AnyActionSuffices && g.AllowedActionsWithin(object)&requirement.Actions != 0,
		!requirement.AnyActionSuffices && g.AllowedActions(object)&requirement.Actions == requirement.Actions,
		requirement.KafkaAction != 0 && g.AllowedActions(object)&requirement.KafkaAction != 0,
		requirement.AllowOperator && g.AllowedActions(ClusterObject)&TenantManage != 0:
		return nil
	}
	missing := g.Unmet(requirement, object).Actions.String()
	if requirement.AnyActionSuffices {
		missing = formatAlternatives(requirement.Actions)
		if bits.OnesCount64(uint64(requirement.Actions)) > 2 { // such sets have all actions of a kind of object
			missing = "any permission"
		}
	}
	grantor := "an administrator"
	if !ObjectAt(g.Tenant).contains(object) {
		grantor = "the cluster's administrator"
	}
	return fmt.Errorf("%w: %s lacks %s on %s; %s can grant it (felix access grant)",
		ErrForbidden, g.Principal, missing, object, grantor)
}

// Unmet returns the requirement without the actions that the grants allow on the object.
func (g *Grants) Unmet(requirement Requirement, object Object) Requirement {
	requirement.Actions &^= g.AllowedActions(object)
	return requirement
}

// FormatActionAndObject formats the requirement as arguments for `felix access why`: its first action,
// and the object without any cache key.
func (n Requirement) FormatActionAndObject(target Object) (action, object string) {
	object = target.String()
	if names := strings.SplitN(object, "/", 4); n.ObjectKind == "cache" && len(names) == 4 {
		object = strings.Join(names[:3], "/")
	}
	if n.ObjectKind == "transaction" {
		object = strings.Replace(object, transactionPrefix, "", 1)
	}
	if n.ObjectKind == "group" && strings.Count(object, "/") == 2 { // a Kafka group; see GroupObject
		object = "stream:" + object
	} else if n.ObjectKind != "cluster" {
		object = n.ObjectKind + ":" + object
	}
	// the client controls the length
	return (n.Actions & -n.Actions).String(), fmt.Sprintf("%.1024s", object)
}
