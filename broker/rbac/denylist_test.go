package rbac

import (
	"errors"
	"strings"
	"testing"
)

// Only an identity provider knows the members of its groups, so any user or group may include an administrator.
func TestDenylistCannotLockOutMorePrivilegedUsers(t *testing.T) {
	const staff, admins = "group:https://idp.example#staff", "group:https://idp.example#admins"
	user := strings.Repeat("a", 64)
	for _, tt := range []struct{ privileged, denied string }{
		{admins, staff}, {user, staff}, {admins, user},
		{"cert:spiffe://example/admin", "cert:host.example"}, // one certificate may have both names
	} {
		w := newTestTenant(t)
		w.mustChange(t, Change{Issuer: &Issuer{URL: "https://idp.example", Audiences: []string{"felix"}}})
		w.mustChange(t, Change{RoleBinding: &RoleBinding{tt.privileged, "role:admin"}})
		w.mustChange(t, Change{RoleBinding: &RoleBinding{"key:a", "role:admin"}})
		w.mustChange(t, Change{Rule: &Rule{Subject: "key:b", Object: "tenant:t", Action: "rbac.assignment.manage"}})
		w.mustChange(t, Change{Rule: &Rule{Subject: "key:c", Object: "tenant:t", Action: "rbac.assignment.manage"}})
		w.mustChange(t, Change{Rule: &Rule{Subject: "key:c", Object: "tenant:t", Action: "tenant.manage"}})
		check := func(caller Identity, remove bool, want error) {
			t.Helper()
			if err := w.tryChange(caller, Change{DenySubject: tt.denied, Remove: remove}); !errors.Is(err, want) {
				t.Errorf("%+v, by %s, remove %v: got %v, want %v", tt, caller.Principal, remove, err, want)
			}
		}
		if tt.denied == staff {
			check(Identity{Principal: user, Groups: []string{admins, staff}}, false, ErrConflict)
		}
		for _, remove := range []bool{false, true} {
			check(Identity{Principal: "key:b"}, remove, ErrForbidden)
			check(Identity{Principal: "key:c"}, remove, ErrForbidden)
			check(Identity{Principal: "key:a"}, remove, nil)
		}
		w.mustChange(t, Change{Rule: &Rule{Subject: tt.privileged, Object: "cluster:*", Action: "cluster.manage"}})
		check(Identity{Principal: "key:a"}, false, ErrForbidden)
	}
}
