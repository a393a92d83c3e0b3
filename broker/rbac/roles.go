package rbac

import "strings"

// standardRoles are in every tenant, whose name stands for the %.
var standardRoles = map[string][]Permission{
	"role:admin": {
		"tenant.manage:tenant:%", "rbac.view:tenant:%", "rbac.policy.manage:tenant:%", "rbac.assignment.manage:tenant:%",
	},
	"role:developer":  {"ns.manage:namespace:%/*"},
	"role:publisher":  {"stream.publish:stream:%/*/*"},
	"role:subscriber": {"stream.subscribe:stream:%/*/*", "cache.read:cache:%/*/*"},
	"role:viewer":     {"ns.view:namespace:%/*"},
	"role:operator":   {"node.manage:cluster:*", "tenant.manage:cluster:*"}, // no payload
}

// StandardRole returns what one of these roles has in a tenant, nil for another.
func StandardRole(role, tenant string) (list []Permission) {
	for _, p := range standardRoles[role] {
		list = append(list, Permission(strings.Replace(string(p), "%", tenant, 1)))
	}
	return list
}
