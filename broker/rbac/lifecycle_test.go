package rbac

import (
	"testing"

	"felix/core/golden"
)

func userChange(name string, remove bool) Change {
	user := &User{Name: name}
	if !remove {
		key := make([]byte, 32)
		key[0] = 1
		user.Credentials = map[string]SCRAMCredential{SCRAMSHA256: {MinSCRAMIterations, key, key, key}}
	}
	return Change{User: user, Remove: remove}
}

func TestNewIdentityDropsTheGrantsThatAJournalHasLeft(t *testing.T) {
	const group = "group:https://idp.example#staff"
	acl := Change{Rule: &Rule{"user:alex", "topic:t/n/a", "kafka.topic.read"}, MayPrecedeIdentity: true}
	for name, test := range map[string]struct {
		subject   string
		changes   []Change
		wantRules int
	}{
		"user":           {"user:alex", []Change{userChange("alex", false)}, 0},
		"user after ACL": {"user:alex", []Change{acl, userChange("alex", false)}, 1},
		"key":            {"key:alex", []Change{{Key: &APIKey{Name: "alex", Hash: make([]byte, 32)}}}, 0},
		"issuer":         {group, []Change{{Issuer: &Issuer{URL: "https://idp.example", Audiences: []string{"a"}}}}, 0},
	} {
		w := newTestTenant(t)
		for _, stored := range []Change{
			userChange("alex", false),
			{RoleBinding: &RoleBinding{test.subject, "role:viewer"}},
			{Rule: &Rule{test.subject, acl.Rule.Object, acl.Rule.Action}},
			userChange("alex", true),
		} {
			w.revision++
			w.Tenant, w.history = w.WithChange(&stored, w.revision), append(w.history, stored)
		}
		replayed, id := w.Tenant, Identity{Principal: test.subject}
		for _, c := range test.changes {
			w.mustChange(t, c)
		}
		if before, after := replayed.EffectiveRules(id), w.EffectiveRules(id); len(before) != 2 ||
			len(after) != test.wantRules {
			t.Errorf("%s: the journal has the rules %v, and the new identity has %v", name, before, after)
		}
		if w.Grants(id).IsEmpty() != (test.wantRules == 0) {
			t.Errorf("%s: the index differs from the rules", name)
		}
		checkSnapshot(t, w)
	}
}

func TestIncarnationsEndWithTheirIdentities(t *testing.T) {
	w := &testTenant{Tenant: NewTenant("t")}
	rule := &Rule{"user:bo", "topic:t/n/a", "kafka.topic.read"}
	w.mustChange(t, Change{Rule: rule, MayPrecedeIdentity: true})
	golden.JSON(t, "testdata/change_with_reset.json", Change{Rule: rule, Resets: w.history[0].Resets})
	golden.JSON(t, "testdata/incarnations.json", w.Tenant)
	for _, c := range []Change{{Rule: rule, Remove: true}, userChange("alex", false), userChange("alex", true)} {
		w.mustChange(t, c)
	}
	if len(w.Incarnations) > 0 {
		t.Errorf("the incarnations %v remain", w.Incarnations)
	}
	if !w.HasEnded("user:alex", "user:alex", w.revision-1) || w.HasEnded("user:new", "user:new", w.revision+1) {
		t.Error("a removed user must have ended, and a user from a newer revision must not")
	}
}

func TestRemovalOfADisabledCredentialRemovesAUserWithoutPassword(t *testing.T) {
	w := newTestTenant(t)
	w.mustChange(t, userChange("alex", false))
	w.Users["alex"].Credentials[SCRAMSHA512] = SCRAMCredential{}
	w.Tenant = w.WithoutPasswords()
	w.mustChange(t, Change{User: userChange("alex", false).User, Remove: true})
	if len(w.Users) > 0 {
		t.Errorf("the users %v remain", w.Users)
	}
}
