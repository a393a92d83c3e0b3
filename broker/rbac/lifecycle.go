package rbac

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file ties grants to the life of their identity; see "Identities" in the package comment.

// anyIssuer is the identity behind the users of all issuers, whose principals do not reveal their issuer. It exists
// while the tenant has an issuer.
const anyIssuer = "*"

// isProviderUser reports whether subject is the principal of a user of an identity provider.
func isProviderUser(subject string) bool {
	return len(subject) == 2*sha256.Size && !strings.Contains(subject, ":")
}

// identityOf returns the identity through which a subject authenticates: key:NAME, user:NAME, the URL of an issuer or
// anyIssuer. It returns "" for a subject that felix does not create, such as a certificate's name, and for a role.
func identityOf(subject string) string {
	switch kind, name, hasKind := strings.Cut(subject, ":"); {
	case isProviderUser(subject):
		return anyIssuer
	case hasKind && (kind == "key" || kind == "user"):
		return subject
	case kind == "group":
		issuer, _, _ := strings.Cut(name, "#")
		return issuer
	}
	return ""
}

// hasIdentity reports whether a result of identityOf exists. It is true for "".
func (t *Tenant) hasIdentity(identity string) bool {
	_, exists := t.MinCredentialRevision(identity)
	return exists || identity == anyIssuer && len(t.Issuers) > 0
}

// subjectsOf returns the subjects of an identity that have a rule, a role or a quota, possibly more than once.
func (t *Tenant) subjectsOf(identity string) []string {
	all := slices.AppendSeq(slices.Collect(t.allSubjects), maps.Keys(t.IdentityQuotas))
	return slices.DeleteFunc(all, func(subject string) bool { return identityOf(subject) != identity })
}

// HasEnded reports whether a caller who authenticated at the given revision of the tenant has since been removed or
// denied. via is its Identity.AuthenticatedBy. A new secret or password does not end a caller. The result is false if t
// is older than the revision.
func (t *Tenant) HasEnded(principal, via string, revision uint64) bool {
	if own := identityOf(principal); own != anyIssuer {
		via = cmp.Or(via, own)
	}
	_, isDenied := t.Denylist[principal]
	return t.Revision >= revision && (isDenied || !t.hasIdentity(via) || t.Incarnations[via] > revision)
}

// subject returns the subject whose rules, roles or quota the change concerns, or "".
func (c *Change) subject() string {
	switch {
	case c.Rule != nil:
		return c.Rule.Subject
	case c.RoleBinding != nil:
		return c.RoleBinding.User
	case c.IdentityQuota != nil:
		return c.IdentityQuota.Principal
	}
	return ""
}

// missingIdentity returns the identity to which the change grants something, if that identity does not exist.
func (t *Tenant) missingIdentity(c *Change) string {
	identity := identityOf(c.subject())
	if c.Remove || t.hasIdentity(identity) ||
		c.IdentityQuota != nil && c.IdentityQuota.resultIn(t) == (IdentityQuota{}) {
		return ""
	}
	return identity
}

// checkIdentityExists rejects a grant to an identity that does not exist, unless the change allows that.
func (t *Tenant) checkIdentityExists(c *Change) error {
	identity := t.missingIdentity(c)
	remedy := "add its issuer first (felix issuer add)"
	switch {
	case identity == "" || c.MayPrecedeIdentity:
		return nil
	case strings.HasPrefix(identity, keySubjectPrefix):
		remedy = "create the key first (felix key create)"
	case strings.HasPrefix(identity, UserSubjectPrefix):
		remedy = "create the user first (felix user set)"
	}
	return fmt.Errorf("subject %w: tenant %q has no %s; check the name, or %s", ErrNotFound, t.Name, c.subject(),
		remedy)
}

// CompleteChange returns the form of a checked change that is stored. That form states all effects, so that its result
// does not depend on the build that applies it.
func (t *Tenant) CompleteChange(c Change) Change {
	c = t.withOtherMechanism(c)
	c.Resets = t.identitiesToReset(&c)
	return c
}

// identitiesToReset returns the identities whose incarnation the change begins or ends.
func (t *Tenant) identitiesToReset(c *Change) []string {
	var identities []string
	switch missing := t.missingIdentity(c); {
	case missing != "":
		identities = []string{missing}
	case c.Key != nil:
		identities = []string{keySubjectPrefix + c.Key.Name}
	case c.User != nil && (!c.Remove || len(t.Users[c.User.Name].withChange(c.User, true, 0).Credentials) == 0):
		identities = []string{UserSubjectPrefix + c.User.Name}
	case c.Issuer != nil && c.Remove && len(t.Issuers) > 1:
		identities = []string{c.Issuer.URL}
	case c.Issuer != nil:
		identities = []string{c.Issuer.URL, anyIssuer}
	}
	if c.Remove {
		return identities
	}
	return slices.DeleteFunc(identities, func(identity string) bool {
		return t.hasIdentity(identity) || t.Incarnations[identity] != 0
	})
}

// resetIdentities applies c.Resets. Like forgetIncarnations, it replaces each table that it changes, because other
// tenants may share that table.
func (t *Tenant) resetIdentities(c *Change) {
	for _, identity := range c.Resets {
		if subjects := t.subjectsOf(identity); len(subjects) > 0 {
			t.Rules = withoutKeys(t.Rules, subjects...)
			t.RolesBySubject = withoutKeys(t.RolesBySubject, subjects...)
			t.IdentityQuotas = withoutKeys(t.IdentityQuotas, subjects...)
			t.index.Store(nil)
		}
		t.Incarnations = maps.Clone(t.Incarnations)
		setEntry(&t.Incarnations, identity, t.Revision)
	}
}

// forgetIncarnations removes the incarnations that c has left with neither an identity nor a grant.
func (t *Tenant) forgetIncarnations(c *Change) {
	for _, identity := range append([]string{identityOf(c.subject())}, c.Resets...) {
		if t.Incarnations[identity] != 0 && !t.hasIdentity(identity) && len(t.subjectsOf(identity)) == 0 {
			t.Incarnations = withoutKeys(t.Incarnations, identity)
		}
	}
}

func withoutKeys[V any](m map[string]V, keys ...string) map[string]V {
	m = maps.Clone(m)
	for _, key := range keys {
		delete(m, key)
	}
	return m
}
