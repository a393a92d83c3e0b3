package rbac

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"slices"
	"strings"
)

// An Identity describes an authenticated caller. Package auth derives it from the client's
// credentials. Its JSON form is stored with refresh token chains and sent to other brokers.
type Identity struct {
	Tenant    string       `json:"tenant"` // tenant whose rules apply
	Principal string       `json:"principal"`
	Groups    []string     `json:"groups"` // group:ISSUER#NAME, and a certificate's additional names
	Scope     []Permission `json:"scope"`  // nil is unrestricted; empty allows nothing
	// AuthenticatedBy identifies how the caller was authenticated: "key:NAME" for an API key,
	// "user:NAME" for a user, or the URL of a token issuer. It is empty for certificates and for root.
	AuthenticatedBy string `json:"via"`
	// RefreshChainID identifies the refresh token chain that issued the caller's token, if any.
	RefreshChainID string `json:"chain_id"`
	// VouchedUntilUnix is when the provider's token behind the caller's credential expires, in Unix seconds. It is 0
	// for other credentials and for forwarded requests.
	VouchedUntilUnix int64 `json:"vouched_until,omitempty"`
	// KeySecretID identifies the secret of the API key with which the caller authenticated or
	// obtained its token. It is empty for other credentials and for forwarded requests.
	KeySecretID string `json:"-"`
	// Revalidate, if not nil, returns an error once the credential has been revoked. The catalog
	// calls it immediately before it applies a change on the caller's behalf.
	Revalidate func(*Tenant) error `json:"-"`
	// Root grants every permission. It is set for callers on the Unix socket in the data directory
	// and for the key in admin_key_file.
	Root bool `json:"-"`
}

// Grants are the effective permissions of an identity, compiled from one revision of the tenant's
// rules. They are immutable and safe for concurrent use.
type Grants struct {
	Tenant, Principal string

	groups        []string // shares its memory with Identity.Groups
	fromRules     ruleSelection
	tokenScope    ruleSelection // restricts fromRules if hasTokenScope is set
	hasTokenScope bool
}

// rootRules are the rules of an identity with Root set.
var rootRules = selectAll([]Permission{"cluster.manage:cluster:*"})

// Grants compiles the effective permissions of an identity in this tenant. The result refers to the
// tenant's index and does not copy any rule.
func (t *Tenant) Grants(id Identity) *Grants {
	g := &Grants{Tenant: t.Name, Principal: id.Principal, fromRules: rootRules, hasTokenScope: id.Scope != nil}
	if !id.Root {
		g.groups = id.Groups
		g.fromRules = t.selectRules(append([]string{id.Principal}, id.Groups...)...)
	}
	if g.hasTokenScope {
		g.tokenScope = selectAll(id.Scope)
	}
	return g
}

// withInheritedRoles iterates over the subjects and then over the roles that they inherit, directly
// or through other roles. It yields each name once.
func (t *Tenant) withInheritedRoles(subjects []string) iter.Seq[string] {
	return func(yield func(string) bool) {
		seen := make(map[string]bool)
		queue := slices.Clip(subjects)
		for i := 0; i < len(queue); i++ {
			subject := queue[i]
			if seen[subject] {
				continue
			}
			seen[subject] = true
			queue = append(queue, t.RolesBySubject[subject]...)
			if !yield(subject) {
				return
			}
		}
	}
}

// effectivePermissions iterates over the direct and inherited permissions of the subjects. Each permission
// is yielded with the subject or role that holds it directly.
func (t *Tenant) effectivePermissions(subjects ...string) iter.Seq2[string, Permission] {
	return func(yield func(string, Permission) bool) {
		for subject := range t.withInheritedRoles(subjects) {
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

// AllowedActions returns the actions that are allowed on the object and on everything that it contains.
func (g *Grants) AllowedActions(object Object) Action { return g.allowedActions(object, false) }

// AllowedActionsWithin returns the actions that are allowed on the object or on any object inside
// it. It is used for visibility checks: for example, a caller that may read a single key may know
// that the cache exists.
func (g *Grants) AllowedActionsWithin(object Object) Action { return g.allowedActions(object, true) }

// allowedActions returns the actions on the object that both the rules and the token's scope allow.
// With includeDescendants, it also includes actions that are allowed only on objects inside it.
func (g *Grants) allowedActions(object Object, includeDescendants bool) Action {
	allowed := g.fromRules.withGroupConsume(g.fromRules.allowedActions(object, includeDescendants), object)
	if g.hasTokenScope {
		allowed &= g.tokenScope.withGroupConsume(g.tokenScope.allowedActions(object, includeDescendants), object)
	}
	return allowed
}

// IsEmpty reports whether the grants allow no action on any object.
func (g *Grants) IsEmpty() bool {
	if !g.hasTokenScope {
		return g.fromRules.allowedActions(rootObject, true) == 0
	}
	return !slices.ContainsFunc(g.tokenScope.rules, func(limit indexedRule) bool {
		return g.fromRules.allowedActions(limit.object, true)&limit.impliedActions != 0
	})
}

// IsConnectionOnly reports whether the grants belong to a connection-only token: a token with an
// empty scope, whose principal has permissions. A gateway opens its connections with such a token,
// and then sends each request with the token of a user.
func (g *Grants) IsConnectionOnly() bool {
	return g.hasTokenScope && len(g.tokenScope.rules) == 0 && g.fromRules.allowedActions(rootObject, true) != 0
}

// actionsAllowedBy returns the actions that the grants in list allow on the object.
func actionsAllowedBy(list []grant, object Object) (all Action) {
	for i := range list {
		if g := &list[i]; g.object.contains(object) {
			all |= g.impliedActions
		}
	}
	return all
}

// FindAllowingRule returns a rule that allows the identity at least one of the wanted actions on
// the object. It returns false if no rule does.
func (t *Tenant) FindAllowingRule(id Identity, wanted Action, at Object) (Rule, bool) {
	if t.Grants(id).AllowedActions(at)&wanted == 0 {
		return Rule{}, false
	}
	for subject, p := range t.effectivePermissions(append([]string{id.Principal}, id.Groups...)...) {
		if g, err := p.parse(); err == nil && g.impliedActions&wanted != 0 && g.object.contains(at) {
			return p.RuleFor(subject), true
		}
	}
	return Rule{}, false
}

// EffectiveRules returns the rules that apply to an identity directly or through its groups and
// roles.
func (t *Tenant) EffectiveRules(id Identity) (rules []Rule) {
	if id.Root {
		rules = []Rule{{Subject: id.Principal, Object: "cluster:*", Action: "cluster.manage"}}
	}
	for subject, p := range t.effectivePermissions(append([]string{id.Principal}, id.Groups...)...) {
		rules = append(rules, p.RuleFor(subject))
	}
	return rules
}

// VisibleRules returns the sorted rules and role bindings that the caller with grants g may view,
// including the rules of the standard roles. A role binding is visible if the caller has rbac.view
// on the object of any of the role's permissions.
func (t *Tenant) VisibleRules(g *Grants) (rules []Rule, groupings []RoleBinding) {
	all := g.AllowedActions(ObjectAt(t.Name))&RBACView != 0
	sees := func(p Permission) bool {
		if all {
			return true
		}
		parsed, err := p.parse()
		return err == nil && g.AllowedActions(parsed.object)&RBACView != 0
	}
	for _, subject := range sortedKeys(t.Rules, standardRoles) {
		for _, p := range slices.Sorted(slices.Values(append(StandardRole(subject, t.Name), t.Rules[subject]...))) {
			if sees(p) {
				rules = append(rules, p.RuleFor(subject))
			}
		}
	}
	visible := t.newActionResolver(func(parsed grant) Action { return g.AllowedActions(parsed.object) & RBACView })
	for _, user := range sortedKeys(t.RolesBySubject) {
		for _, role := range slices.Sorted(slices.Values(t.RolesBySubject[user])) {
			if all || visible(role) != 0 {
				groupings = append(groupings, RoleBinding{User: user, Role: role})
			}
		}
	}
	return rules, groupings
}

// newActionResolver returns a function that computes a set of actions for a subject. That function
// applies actionsOf to each direct and inherited grant of the subject and returns the union. It
// memoizes its results, so each role is visited only once.
func (t *Tenant) newActionResolver(actionsOf func(grant) Action) (resolve func(subject string) Action) {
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
		// CheckChange rejects cycles, so the recursion ends
		for _, role := range t.RolesBySubject[subject] {
			all |= resolve(role)
		}
		known[subject] = all
		return all
	}
}

// sortedKeys returns the distinct keys of the maps in order.
func sortedKeys[V any](all ...map[string]V) (keys []string) {
	for _, m := range all {
		keys = slices.AppendSeq(keys, maps.Keys(m))
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// Limits of a requested token scope.
const (
	maxScopePermissions = 1024 // actions times objects times permissions
	maxScopeItemBytes   = 1024 // each object or permission
)

// BuildScope returns the scope of a token for which the caller requests the given action names,
// objects and permissions. The scope is the intersection of the three lists, and a nil list does
// not restrict it. The error wraps ErrInvalid.
func BuildScope(tenant string, names, objects []string, permissions []Permission) ([]Permission, error) {
	n := len(permissions)
	if names != nil || objects != nil {
		n = max(n, 1) * cmp.Or(len(names), len(actionsByName)) * cmp.Or(len(objects), 2)
	}
	if n > maxScopePermissions {
		return nil, fmt.Errorf("%w request: the scope has %d permissions; request at most %d",
			ErrInvalid, n, maxScopePermissions)
	}
	if slices.ContainsFunc(objects, isScopeItemTooLong) || slices.ContainsFunc(permissions, isScopeItemTooLong) {
		return nil, fmt.Errorf("%w request: a resource or permission in the scope is longer than %d bytes",
			ErrInvalid, maxScopeItemBytes)
	}
	for _, p := range permissions {
		if _, err := p.parse(); err != nil {
			return nil, err
		}
	}
	if names == nil && objects == nil {
		return permissions, nil
	}
	if names == nil { // omit cluster.manage, which no object can restrict
		names = cloneWithout(sortedKeys(actionsByName), "cluster.manage")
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
			} else if _, known := actionsByName[name]; !known {
				return nil, err
			}
		}
	}
	return IntersectScopes(pairs, permissions), nil
}

func isScopeItemTooLong[S ~string](s S) bool { return len(s) > maxScopeItemBytes }

// IntersectScopes returns the permissions that both scopes allow. A nil scope is unrestricted.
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

// intersect returns the narrower of the two actions on the narrower of the two objects. ok is false
// if the permissions do not overlap or either is invalid.
func (p Permission) intersect(q Permission) (both Permission, ok bool) {
	a, err := p.parse()
	b, otherErr := q.parse()
	if err != nil || otherErr != nil || (a.impliedActions&b.action|b.impliedActions&a.action) == 0 ||
		!a.object.contains(b.object) && !b.object.contains(a.object) {
		return "", false
	}
	action, object, _ := strings.Cut(string(p), ":")
	otherAction, otherObject, _ := strings.Cut(string(q), ":")
	if b.impliedActions&a.action == 0 {
		action = otherAction
	}
	if !b.object.contains(a.object) {
		object = otherObject
	}
	return Permission(action + ":" + object), true
}
