package auth

import (
	"testing"

	"felix/broker/rbac"
)

func TestForwardedIdentityNeedsNoLockUntilItIsEvicted(t *testing.T) {
	a := NewSessions(Config{}, func(name string, read func(*rbac.Tenant)) { read(&rbac.Tenant{Name: name}) })
	identity := []byte(`{"root":true}`)
	if _, err := a.GrantsOfForwardedIdentity(identity); err != nil {
		t.Fatal(err)
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if _, err := a.GrantsOfForwardedIdentity(identity); err != nil {
		t.Fatal(err)
	}
	// An evicted session is no longer invalidated, so it must not be found.
	for key, s := range a.byCredentialHash {
		a.evictLocked(s)
		if _, found := a.forwarded.Load(key); found {
			t.Error("an evicted session is still cached")
		}
	}
}
