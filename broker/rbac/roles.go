package rbac

import "strings"

// standardRoles are the built-in roles of every tenant. The % stands for the tenant's name.
var standardRoles = map[string][]Permission{
	"role:admin": {
		"tenant.manage:tenant:%", "rbac.view:tenant:%", "rbac.policy.manage:tenant:%", "rbac.assignment.manage:tenant:%",
	},
	"role:developer":  {"ns.manage:namespace:%/*"},
	"role:publisher":  {"stream.publish:stream:%/*/*"},
	"role:subscriber": {"stream.subscribe:stream:%/*/*", "cache.read:cache:%/*/*"},
	"role:viewer":     {"ns.view:namespace:%/*"},
	// An operator cannot read records.
	"role:operator": {"node.manage:cluster:*", "tenant.manage:cluster:*"},
}

// StandardRole returns the permissions of a built-in role in the given tenant, or nil if role is
// not a built-in role.
func StandardRole(role, tenant string) (list []Permission) {
	for _, p := range standardRoles[role] {
		list = append(list, Permission(strings.Replace(string(p), "%", tenant, 1)))
	}
	return list
}
