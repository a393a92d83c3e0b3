package rbac

import (
	"strings"
	"testing"
)

// TestStandardRoles checks which admin routes each standard role may call.
func TestStandardRoles(t *testing.T) {
	path := map[string]string{"tenant": "t", "namespace": "n", "stream": "s", "cache": "c", "group": "g", "node": "b"}
	may := func(role string, n Requirement) bool {
		return NewTenant("t").Grants(Identity{Principal: role}).Authorize(n, n.ResolveObject(func(name string) string { return path[name] })) == nil
	}
	for _, tt := range []struct{ need, roles string }{
		{"GET /v1/tenants/{tenant}", "admin developer publisher subscriber viewer operator"},
		{"GET /v1/tenants/{tenant}/namespaces", "admin developer viewer"},
		{"POST /v1/tenants/{tenant}/namespaces", "admin developer"},
		{"POST /v1/tenants/{tenant}/rbac/policies", "admin"},
		{"POST /v1/tenants/{tenant}/idp-issuers", "admin"},
		{"PUT /v1/tenants/{tenant}/quota", "operator"},
		{"DELETE /v1/tenants/{tenant}", "operator"},
		{"GET /debug/pprof/", "operator"},
	} {
		n, ok := RouteRequirements[tt.need]
		for role := range standardRoles {
			want := strings.Contains(" "+tt.roles+" ", " "+strings.TrimPrefix(role, "role:")+" ")
			if !ok || may(role, n) != want {
				t.Errorf("%s: %s: got %v, want %v", tt.need, role, !want, want)
			}
		}
	}
}

// TestRoutePatternsNameTheirObjects checks that each route has the path parameters of its object.
func TestRoutePatternsNameTheirObjects(t *testing.T) {
	for pattern, n := range RouteRequirements {
		on := n.ResolveObject(func(name string) string {
			if !strings.Contains(pattern, "{"+name+"}") {
				t.Errorf("%s acts on a %s but has no {%s} parameter", pattern, n.ObjectKind, name)
			}
			return "x"
		})
		if n.Actions != 0 && on == rootObject {
			t.Errorf("%s has the unknown object kind %q", pattern, n.ObjectKind)
		}
		anonymous := &Grants{Principal: "anonymous"}
		if (anonymous.Authorize(n, on) == nil) != (n.Actions == 0) {
			t.Errorf("%s: %v", pattern, anonymous.Authorize(n, on))
		}
	}
}

// A publisher has permissions in the tenant, so an error must not claim that it lacks any permission.
func TestRequirementWithFewActionsNamesThem(t *testing.T) {
	publisher := NewTenant("t").Grants(Identity{Principal: "role:publisher"})
	for actions, want := range map[Action]string{
		RBACView:                   "rbac.view",
		RBACPolicyManage:           "rbac.policy.manage",
		RBACAssignmentManage:       "rbac.assignment.manage",
		GroupConsume | GroupManage: "group.consume or group.manage",
	} {
		need := Requirement{Actions: actions, ObjectKind: "tenant", AnyActionSuffices: true}
		if err := publisher.Authorize(need, ObjectAt("t")); err == nil || !strings.Contains(err.Error(), "lacks "+want) {
			t.Errorf("%s: the error is %v", want, err)
		}
		if got := need.String(); got != "needs "+want+" in the tenant" {
			t.Errorf("%s: the description is %q", want, got)
		}
	}
}
