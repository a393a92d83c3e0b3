package rbac

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
)

// TestIndexMatchesScan uses enough rules to fill several blocks, and compares the incrementally
// updated index with a scan of the rules. It also checks that WithChange leaves its receiver alone.
func TestIndexMatchesScan(t *testing.T) {
	all := samplePermissions()
	w := newTestTenant(t)
	for i := range 20 {
		w.subjects = append(w.subjects, fmt.Sprint("key:k", i))
	}
	w.ruleIndex()
	for range 20 {
		before := w.Tenant
		text, _ := json.Marshal(before)
		for range 60 {
			w.tryChange(Identity{Root: true}, w.randomChange(all))
		}
		if again, _ := json.Marshal(before); string(again) != string(text) {
			t.Fatal("WithChange modified an earlier tenant")
		}
		subject := w.subjects[rand.IntN(len(w.subjects))]
		g := w.Grants(Identity{Principal: subject})
		for _, p := range all[rand.IntN(len(all)-30):][:30] {
			_, object, _ := ParsePermission(p)
			var on, within Action
			for _, held := range w.effectivePermissions(subject) {
				parsed, _ := held.parse()
				on |= actionsAllowedBy([]grant{parsed}, object)
				if object.contains(parsed.object) {
					within |= parsed.impliedActions
				}
			}
			if g.AllowedActions(object) != on || g.AllowedActionsWithin(object) != on|within {
				t.Fatalf("%s on %s: got %v and %v, want %v and %v", subject, object,
					g.AllowedActions(object), g.AllowedActionsWithin(object), on, on|within)
			}
		}
	}
}

func TestGrantsDoNotCopyRules(t *testing.T) {
	tenant := sampleTenant()
	if n := testing.AllocsPerRun(10, func() { tenant.Grants(Identity{Principal: "p"}) }); n > 10 {
		t.Errorf("compiling 100 rules takes %v allocations", n)
	}
}

func TestExpiredKeyIsNotAnAdministrator(t *testing.T) {
	w := newTestTenant(t)
	w.mustChange(t, Change{Key: &APIKey{Name: "old", Hash: make([]byte, 32), ExpiresUnix: testNowUnix}})
	w.mustChange(t, Change{RoleBinding: &RoleBinding{"key:old", "role:admin"}})
	w.mustChange(t, Change{RoleBinding: &RoleBinding{"key:a", "role:admin"}})
	if err := w.tryChange(Identity{Root: true}, Change{DenySubject: "key:a"}); !errors.Is(err, ErrConflict) {
		t.Errorf("denying the only administrator with a valid key: %v", err)
	}
	w.mustChange(t, Change{Key: &APIKey{Name: "old"}, Remove: true})
}
