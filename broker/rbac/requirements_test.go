package rbac

import (
	"strings"
	"testing"
)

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
