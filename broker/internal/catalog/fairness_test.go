package catalog

import (
	"errors"
	"fmt"
	"testing"

	"felix/broker/rbac"
)

// While a command holds the mutex, as it does during a slow journal write, nothing else has to wait
// unless it changes the catalog.
func TestReadsAndIneffectiveChangesDoNotWaitForCommands(t *testing.T) {
	f := (&fixture{t: t}).start(Config{})
	deny := rbac.Change{DenySubject: "cert:a"}
	_, _, err := f.CreateTenant(t.Context(), "t", "")
	check(t, "create", err, nil)
	_, err = f.Access.Change(t.Context(), superuser, "t", deny)
	check(t, "deny", err, nil)

	f.mu.Lock()
	defer f.mu.Unlock()
	check(t, "tenants", f.Counts().Tenants, 1)
	_, _, err = f.Namespaces("t", Page{})
	check(t, "list", err, nil)
	_, err = f.Access.Change(t.Context(), superuser, "t", deny)
	check(t, "repeated change", err, nil)
	_, err = f.Access.Change(t.Context(), rbac.Identity{Tenant: "t", Principal: "p"}, "t", deny)
	check(t, "forbidden change", errors.Is(err, rbac.ErrForbidden), true)
}

// The caller's tenant changes after each check. The change must be checked again, and in the end
// must complete.
func TestChangeIsCheckedAgainstTheCurrentPermissions(t *testing.T) {
	f := (&fixture{t: t}).start(Config{})
	for _, tenant := range []string{"t", "ops"} {
		_, _, err := f.CreateTenant(t.Context(), tenant, "")
		check(t, "create", err, nil)
	}
	checks := 0
	caller := rbac.Identity{Root: true, Tenant: "ops", Revalidate: func(*rbac.Tenant) error {
		checks++
		if checks > maxUnlockedChecks {
			return nil
		}
		_, err := f.Access.Change(t.Context(), superuser, "ops", rbac.Change{DenySubject: fmt.Sprint("cert:", checks)})
		return err
	}}
	revision, err := f.Access.Change(t.Context(), caller, "t", rbac.Change{DenySubject: "cert:a"})
	check(t, "change", err, nil)
	check(t, "applied", revision > 0, true)
	check(t, "checks", checks, maxUnlockedChecks+1)
}
