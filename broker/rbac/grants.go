package rbac

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
)

// An Identity is who asks: what package identity makes of what a client presents.
type Identity struct {
	Tenant    string       `json:"tenant"` // whose rules say what it may do
	Principal string       `json:"principal"`
	Groups    []string     `json:"groups"` // group:ISSUER#NAME, and the other names of a certificate
	Scope     []Permission `json:"scope"`  // what its token is narrowed to; nil: not narrowed
	// Via is what vouches for it: key:NAME, or the URL of an issuer. Empty for a certificate and for root.
	Via string `json:"via"`
	// ChainID is the id of the chain of refresh tokens by which its token was got; empty for none.
	ChainID string `json:"chain_id"`
	// Revalidate, unless it is nil, says why what was presented counts no more in its tenant. A change asks it once more.
	Revalidate func(*Tenant) error `json:"-"`
	// Root may do everything: whoever comes by the socket in the data directory, or with the key of admin_key_file.
	Root bool `json:"-"`
}

// Grants are what somebody may do, compiled from the rules as they were. They do not change.
type Grants struct {
	Tenant, Principal string // whose they are
	granted, scope    []grant
	scoped            bool
}

// Grants compiles what an identity of this tenant may do.
func (t *Tenant) Grants(id Identity) *Grants {
	g := &Grants{Tenant: t.Name, Principal: id.Principal, scoped: id.Scope != nil}
	if id.Root {
		g.granted = []grant{{ClusterManage, allActions, rootObject}}
	}
	for _, p := range t.permissions(append([]string{id.Principal}, id.Groups...)...) {
		g.granted = appendGrant(g.granted, p)
	}
	for _, p := range id.Scope {
		g.scope = appendGrant(g.scope, p)
	}
	return g
}

// appendGrant leaves out what it cannot read, such as an action of a later version in a token: it gives nothing.
func appendGrant(list []grant, p Permission) []grant {
	if g, err := p.parse(); err == nil {
		list = append(list, g)
	}
	return list
}

// permissions ranges over what subjects have, by themselves and by their roles, with the subject or role that has it.
func (t *Tenant) permissions(subjects ...string) iter.Seq2[string, Permission] {
	return func(yield func(string, Permission) bool) {
		seen := make(map[string]bool)
		for i := 0; i < len(subjects); i++ {
			subject := subjects[i]
			if seen[subject] {
				continue
			}
			seen[subject] = true
			subjects = append(subjects, t.Roles[subject]...)
			for _, list := range [][]Permission{t.Rules[subject], StandardRole(subject, t.Name)} {
				for _, p := range list {
					if !yield(subject, p) {
						return
					}
				}
			}
		}
	}
}

// Allowed returns what may be done with an object and all its parts.
func (g *Grants) Allowed(at Object) Action { return g.allowed(at, false) }

// AllowedWithin returns what may be done with an object or with some part of it: who reads one key may know of the cache.
func (g *Grants) AllowedWithin(at Object) Action { return g.allowed(at, true) }

func (g *Grants) allowed(at Object, parts bool) Action {
	allowed := allowedBy(g.granted, at, parts)
	if g.scoped {
		allowed &= allowedBy(g.scope, at, parts)
	}
	return allowed
}

// IsEmpty reports whether nothing at all may be done.
func (g *Grants) IsEmpty() bool {
	return !slices.ContainsFunc(g.granted, func(have grant) bool {
		return !g.scoped || allowedBy(g.scope, have.object, true)&have.implied != 0
	})
}

func allowedBy(list []grant, at Object, parts bool) (all Action) {
	for i := range list {
		if g := &list[i]; g.object.contains(at) || parts && at.contains(g.object) {
			all |= g.implied
		}
	}
	return all
}

// FindAllowingRule returns the rule that lets an identity do one of several things, false when there is none.
func (t *Tenant) FindAllowingRule(id Identity, wanted Action, at Object) (Rule, bool) {
	if t.Grants(id).Allowed(at)&wanted == 0 {
		return Rule{}, false
	}
	for subject, p := range t.permissions(append([]string{id.Principal}, id.Groups...)...) {
		if g, err := p.parse(); err == nil && g.implied&wanted != 0 && g.object.contains(at) {
			return ruleOf(subject, p), true
		}
	}
	return Rule{}, false
}

// EffectiveRules returns the rules that an identity has, by itself, its groups and its roles.
func (t *Tenant) EffectiveRules(id Identity) (rules []Rule) {
	if id.Root {
		rules = []Rule{{Subject: id.Principal, Object: "cluster:*", Action: "cluster.manage"}}
	}
	for subject, p := range t.permissions(append([]string{id.Principal}, id.Groups...)...) {
		rules = append(rules, ruleOf(subject, p))
	}
	return rules
}

// VisibleRules returns the rules and groupings that somebody may see, those of the standard roles too, in order. Whoever may
// see the rules of a part sees who has which role there.
func (t *Tenant) VisibleRules(g *Grants) (rules []Rule, groupings []Grouping) {
	all := g.Allowed(ObjectAt(t.Name))&RBACView != 0
	sees := func(p Permission) bool {
		parsed, err := p.parse()
		return all || err == nil && g.Allowed(parsed.object)&RBACView != 0
	}
	for _, subject := range sortedKeys(t.Rules, standardRoles) {
		for _, p := range slices.Sorted(slices.Values(append(StandardRole(subject, t.Name), t.Rules[subject]...))) {
			if sees(p) {
				rules = append(rules, ruleOf(subject, p))
			}
		}
	}
	visible := t.inheritedActions(func(parsed grant) Action { return g.Allowed(parsed.object) & RBACView })
	for _, user := range sortedKeys(t.Roles) {
		for _, role := range slices.Sorted(slices.Values(t.Roles[user])) {
			if all || visible(role) != 0 {
				groupings = append(groupings, Grouping{User: user, Role: role})
			}
		}
	}
	return rules, groupings
}

// inheritedActions returns a function that unites the results of(g) for all grants g of a subject. However often that is
// called, it looks at each role once.
func (t *Tenant) inheritedActions(actionsOf func(grant) Action) (resolve func(subject string) Action) {
	known := make(map[string]Action)
	return func(subject string) Action {
		all, ok := known[subject]
		if ok {
			return all
		}
		for _, p := range append(StandardRole(subject, t.Name), t.Rules[subject]...) {
			if g, err := p.parse(); err == nil {
				all |= actionsOf(g)
			}
		}
		for _, role := range t.Roles[subject] { // which make no circle
			all |= resolve(role)
		}
		known[subject] = all
		return all
	}
}

// sortedKeys returns the keys of maps, each once.
func sortedKeys[V any](all ...map[string]V) (keys []string) {
	for _, m := range all {
		keys = slices.AppendSeq(keys, maps.Keys(m))
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// maxScopePermissions bounds the pairs of actions and objects that Bound makes, times its permissions; maxScopeItemBytes each of
// these.
const maxScopePermissions, maxScopeItemBytes = 1024, 1024

// BuildScope returns what a token of a tenant is narrowed to when its owner asks for some actions, some objects and some
// permissions: what the three have in common. A nil list narrows nothing. The error wraps ErrInvalid.
func BuildScope(tenant string, names, objects []string, permissions []Permission) ([]Permission, error) {
	n := len(permissions)
	if names != nil || objects != nil {
		n = max(n, 1) * cmp.Or(len(names), len(actions)) * cmp.Or(len(objects), 2)
	}
	if n > maxScopePermissions || slices.ContainsFunc(objects, isTooLong) || slices.ContainsFunc(permissions, isTooLong) {
		return nil, fmt.Errorf("%w request: it makes %d permissions; ask for at most %d, of %d bytes each", ErrInvalid, n,
			maxScopePermissions, maxScopeItemBytes)
	}
	for _, p := range permissions {
		if _, err := p.parse(); err != nil {
			return nil, err
		}
	}
	if names == nil && objects == nil {
		return permissions, nil
	}
	if names == nil { // cluster.manage would reach beyond any object
		names = without(sortedKeys(actions), "cluster.manage")
	}
	if objects == nil {
		objects = []string{"tenant:" + tenant, "cluster:*"}
	}
	pairs := []Permission{}
	for _, object := range objects {
		if _, _, err := parseObject(object); err != nil {
			return nil, err
		}
		for _, name := range names {
			p := Permission(name + ":" + object)
			if _, err := p.parse(); err == nil {
				pairs = append(pairs, p)
			} else if _, known := actions[name]; !known {
				return nil, err
			}
		}
	}
	return IntersectScopes(pairs, permissions), nil
}

func isTooLong[S ~string](s S) bool { return len(s) > maxScopeItemBytes }

// IntersectScopes returns what two bounds have in common. Nil bounds nothing.
func IntersectScopes(scope, requested []Permission) []Permission {
	if scope == nil {
		return requested
	}
	if requested == nil {
		return scope
	}
	common := []Permission{}
	for _, p := range requested {
		for _, q := range scope {
			if both, ok := p.intersect(q); ok {
				common = append(common, both)
			}
		}
	}
	return common
}

// intersect returns the narrower action on the narrower object, if one includes the other.
func (p Permission) intersect(q Permission) (both Permission, ok bool) {
	a, err := p.parse()
	b, otherErr := q.parse()
	if err != nil || otherErr != nil || (a.implied&b.action|b.implied&a.action) == 0 ||
		!a.object.contains(b.object) && !b.object.contains(a.object) {
		return "", false
	}
	action, object, _ := strings.Cut(string(p), ":")
	otherAction, otherObject, _ := strings.Cut(string(q), ":")
	if b.implied&a.action == 0 {
		action = otherAction
	}
	if !b.object.contains(a.object) {
		object = otherObject
	}
	return Permission(action + ":" + object), true
}
