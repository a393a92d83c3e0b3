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
	Bound     []Permission `json:"scope"`  // what its token is narrowed to; nil: not narrowed
	// Via is what vouches for it: key:NAME, or the URL of an issuer. Empty for a certificate and for root.
	Via string `json:"via"`
	// Chain is the id of the chain of refresh tokens by which its token was got; empty for none.
	Chain string `json:"chain_id"`
	// Stands, unless it is nil, says why what was presented counts no more in its tenant. A change asks it once more.
	Stands func(*Tenant) error `json:"-"`
	// Root may do everything: whoever comes by the socket in the data directory, or with the key of admin_key_file.
	Root bool `json:"-"`
}

// Grants are what somebody may do, compiled from the rules as they were. They do not change.
type Grants struct {
	Tenant, Principal string // whose they are
	given, bound      []grant
	bounded           bool
}

// Grants compiles what an identity of this tenant may do.
func (t *Tenant) Grants(id Identity) *Grants {
	g := &Grants{Tenant: t.Name, Principal: id.Principal, bounded: id.Bound != nil}
	if id.Root {
		g.given = []grant{{ClusterManage, anything, everything}}
	}
	for _, p := range t.permissions(append([]string{id.Principal}, id.Groups...)...) {
		g.given = add(g.given, p)
	}
	for _, p := range id.Bound {
		g.bound = add(g.bound, p)
	}
	return g
}

// add leaves out what it cannot read, such as an action of a later version in a token: it gives nothing.
func add(list []grant, p Permission) []grant {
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

// Rights returns what may be done with an object and all its parts.
func (g *Grants) Rights(at Object) Action { return g.common(at, false) }

// Touches returns what may be done with an object or with some part of it: who reads one key may know of the cache.
func (g *Grants) Touches(at Object) Action { return g.common(at, true) }

func (g *Grants) common(at Object, parts bool) Action {
	rights := union(g.given, at, parts)
	if g.bounded {
		rights &= union(g.bound, at, parts)
	}
	return rights
}

// Empty reports whether nothing at all may be done.
func (g *Grants) Empty() bool {
	return !slices.ContainsFunc(g.given, func(have grant) bool {
		return !g.bounded || union(g.bound, have.at, true)&have.all != 0
	})
}

func union(list []grant, at Object, parts bool) (all Action) {
	for i := range list {
		if g := &list[i]; g.at.contains(at) || parts && at.contains(g.at) {
			all |= g.all
		}
	}
	return all
}

// Why returns the rule that lets an identity do one of several things, false when there is none.
func (t *Tenant) Why(id Identity, any Action, at Object) (Rule, bool) {
	if t.Grants(id).Rights(at)&any == 0 {
		return Rule{}, false
	}
	for subject, p := range t.permissions(append([]string{id.Principal}, id.Groups...)...) {
		if g, err := p.parse(); err == nil && g.all&any != 0 && g.at.contains(at) {
			return ruleOf(subject, p), true
		}
	}
	return Rule{}, false
}

// Held returns the rules that an identity has, by itself, its groups and its roles.
func (t *Tenant) Held(id Identity) (rules []Rule) {
	if id.Root {
		rules = []Rule{{Subject: id.Principal, Object: "cluster:*", Action: "cluster.manage"}}
	}
	for subject, p := range t.permissions(append([]string{id.Principal}, id.Groups...)...) {
		rules = append(rules, ruleOf(subject, p))
	}
	return rules
}

// SeenBy returns the rules and groupings that somebody may see, those of the standard roles too, in order. Whoever may
// see the rules of a part sees who has which role there.
func (t *Tenant) SeenBy(g *Grants) (rules []Rule, groupings []Grouping) {
	all := g.Rights(At(t.Name))&RBACView != 0
	sees := func(p Permission) bool {
		is, err := p.parse()
		return all || err == nil && g.Rights(is.at)&RBACView != 0
	}
	for _, subject := range sorted(t.Rules, roles) {
		for _, p := range slices.Sorted(slices.Values(append(StandardRole(subject, t.Name), t.Rules[subject]...))) {
			if sees(p) {
				rules = append(rules, ruleOf(subject, p))
			}
		}
	}
	visible := t.inherited(func(is grant) Action { return g.Rights(is.at) & RBACView })
	for _, user := range sorted(t.Roles) {
		for _, role := range slices.Sorted(slices.Values(t.Roles[user])) {
			if all || visible(role) != 0 {
				groupings = append(groupings, Grouping{User: user, Role: role})
			}
		}
	}
	return rules, groupings
}

// inherited returns a function that unites the results of(g) for all grants g of a subject. However often that is
// called, it looks at each role once.
func (t *Tenant) inherited(of func(grant) Action) (unite func(subject string) Action) {
	known := make(map[string]Action)
	return func(subject string) Action {
		all, ok := known[subject]
		if ok {
			return all
		}
		for _, p := range append(StandardRole(subject, t.Name), t.Rules[subject]...) {
			if g, err := p.parse(); err == nil {
				all |= of(g)
			}
		}
		for _, role := range t.Roles[subject] { // which make no circle
			all |= unite(role)
		}
		known[subject] = all
		return all
	}
}

// sorted returns the keys of maps, each once.
func sorted[V any](all ...map[string]V) (keys []string) {
	for _, m := range all {
		keys = slices.AppendSeq(keys, maps.Keys(m))
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// maxAsked bounds the pairs of actions and objects that Bound makes, times its permissions; maxAskedBytes each of
// these.
const maxAsked, maxAskedBytes = 1024, 1024

// Bound returns what a token of a tenant is narrowed to when its owner asks for some actions, some objects and some
// permissions: what the three have in common. A nil list narrows nothing. The error wraps ErrInvalid.
func Bound(tenant string, names, objects []string, permissions []Permission) ([]Permission, error) {
	n := len(permissions)
	if names != nil || objects != nil {
		n = max(n, 1) * cmp.Or(len(names), len(actions)) * cmp.Or(len(objects), 2)
	}
	if n > maxAsked || slices.ContainsFunc(objects, isLong) || slices.ContainsFunc(permissions, isLong) {
		return nil, fmt.Errorf("%w request: it makes %d permissions; ask for at most %d, of %d bytes each", ErrInvalid, n,
			maxAsked, maxAskedBytes)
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
		names = without(sorted(actions), "cluster.manage")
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
	return Narrow(pairs, permissions), nil
}

func isLong[S ~string](s S) bool { return len(s) > maxAskedBytes }

// Narrow returns what two bounds have in common. Nil bounds nothing.
func Narrow(bound, asked []Permission) []Permission {
	if bound == nil {
		return asked
	}
	if asked == nil {
		return bound
	}
	common := []Permission{}
	for _, p := range asked {
		for _, q := range bound {
			if both, ok := p.and(q); ok {
				common = append(common, both)
			}
		}
	}
	return common
}

// and returns the narrower action on the narrower object, if one includes the other.
func (p Permission) and(q Permission) (both Permission, ok bool) {
	a, err := p.parse()
	b, failed := q.parse()
	if err != nil || failed != nil || (a.all&b.action|b.all&a.action) == 0 ||
		!a.at.contains(b.at) && !b.at.contains(a.at) {
		return "", false
	}
	action, object, _ := strings.Cut(string(p), ":")
	otherAction, otherObject, _ := strings.Cut(string(q), ":")
	if b.all&a.action == 0 {
		action = otherAction
	}
	if !b.at.contains(a.at) {
		object = otherObject
	}
	return Permission(action + ":" + object), true
}
