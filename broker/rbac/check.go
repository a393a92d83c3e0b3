package rbac

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"unicode"

	"felix/wal/record"
)

// Per-tenant limits. CheckChange returns a *LimitError for a Change that would exceed a limit on
// the number of entries.
const (
	MaxRules           = 10_000 // also the limit on role bindings
	MaxKeys            = 1_000
	MaxIssuers         = 16
	MaxDenylistEntries = 10_000
	MaxSigningKeys     = 8

	maxJWKSBytes = 32 << 10 // limits an issuer's inline key set
)

// Size limits for the fields of a Change. A Change that exceeds them is rejected with ErrInvalid.
const (
	maxObjectBytes      = 1 << 10 // the object of a rule, which may end in a cache key
	maxAudiences        = 32
	maxIssuerFieldBytes = 1 << 10 // an audience, a claim path, the console's client id or its scopes
)

// maxJWKSDepth limits the nesting of an issuer's key set, which is stored as given. Journal entries
// and snapshots nest it further, and encoding/json cannot read more than 10,000 levels.
const maxJWKSDepth = 16

// maxMinTokenRevisionsBytes limits the total length of the subject names in Tenant.MinTokenRevisions.
// MaxDenylistEntries limits their number.
const maxMinTokenRevisionsBytes = 1 << 20

// A LimitError reports that a request would exceed a limit.
type LimitError struct {
	Resource string // the counted resource, such as "streams"
	Limit    int
	Hint     string // remedy for the caller
}

func (e *LimitError) Error() string {
	return fmt.Sprintf("limit of %d %s is reached: %s", e.Limit, e.Resource, e.Hint)
}

const (
	roleSubjectPrefix, keySubjectPrefix = "role:", "key:"

	// adminActions are the actions that make a subject a tenant administrator. Together they
	// suffice to restore any permission within the tenant.
	adminActions = TenantManage | RBACPolicyManage | RBACAssignmentManage
)

// CheckChange validates a change and authorizes it for the caller, without modifying the tenant. It
// returns true if the tenant is already in the requested state, so that the change need not be
// applied. The error is a *LimitError or wraps one of the package's sentinel errors. nowUnix is the
// time in Unix seconds, which determines the API keys that have expired.
func (t *Tenant) CheckChange(caller *Grants, c *Change, nowUnix int64) (alreadyApplied bool, err error) {
	var (
		tenantObject = ObjectAt(t.Name)
		required     = RBACAssignmentManage
		requiredOn   = tenantObject // rootObject means the object of each affected grant
		affected     []grant        // permissions that the change grants or revokes
		exists       bool           // the entry that the change names is present
		nameTaken    bool           // a create-only key conflicts with an existing key
		description  = "entry"      // names the entry in error messages
	)
	switch {
	case c.Rule != nil:
		if !c.Remove && len(c.Rule.Object) > maxObjectBytes {
			return false, fmt.Errorf("%w object %.80q...: it has %d bytes; use at most %d",
				ErrInvalid, c.Rule.Object, len(c.Rule.Object), maxObjectBytes)
		}
		g, err := c.Rule.permission().parse()
		if err == nil {
			err = t.checkRule(c.Rule, g)
		}
		if err != nil {
			return false, err
		}
		required, requiredOn = RBACPolicyManage, rootObject
		affected = []grant{g}
		description = c.Rule.String()
		exists = slices.Contains(t.Rules[c.Rule.Subject], c.Rule.permission())
	case c.RoleBinding != nil:
		if err := t.checkRoleBinding(c.RoleBinding); err != nil {
			return false, err
		}
		affected = t.grantsOf(c.RoleBinding.Role)
		if len(affected) > 0 {
			requiredOn = rootObject
		}
		exists = slices.Contains(t.RolesBySubject[c.RoleBinding.User], c.RoleBinding.Role)
		description = c.RoleBinding.Role + " of " + c.RoleBinding.User
	case c.Key != nil:
		k, known := t.APIKeys[c.Key.Name]
		if err := record.CheckName("key", c.Key.Name); err != nil || !c.Remove && len(c.Key.Hash) != sha256.Size {
			return false, fmt.Errorf("%w key: %v; hash of %d bytes", ErrInvalid, err, len(c.Key.Hash))
		}
		if caller.Tenant == t.Name && caller.Principal == keySubjectPrefix+c.Key.Name && c.Remove {
			return false, fmt.Errorf("%w: key %q cannot remove itself; authenticate with another key",
				ErrConflict, c.Key.Name)
		}
		affected = t.grantsOf(keySubjectPrefix + c.Key.Name)
		description = fmt.Sprintf("key %q", c.Key.Name)
		nameTaken = known && c.CreateOnly
		unchanged := string(k.Hash) == string(c.Key.Hash) && k.ExpiresUnix == c.Key.ExpiresUnix
		exists = known && (c.Remove || unchanged)
	case c.User != nil:
		if err := c.User.check(c.Remove); err != nil {
			return false, err
		}
		affected = t.grantsOf(UserSubjectPrefix + c.User.Name)
		description = fmt.Sprintf("credential of user %q", c.User.Name)
		exists = t.hasCredentials(c.User, c.Remove)
	case c.Issuer != nil:
		if c.Remove {
			_, exists = t.Issuers[c.Issuer.URL]
		} else if err := c.Issuer.check(); err != nil {
			return false, err
		}
		required = TenantManage
		affected = t.grantsOfIssuerUsers(c.Issuer.URL)
		description = fmt.Sprintf("issuer %q", c.Issuer.URL)
	case c.DenySubject != "":
		if checkSubject(c.DenySubject) != nil || strings.HasPrefix(c.DenySubject, roleSubjectPrefix) ||
			c.DenySubject == "*" && c.Remove {
			return false, fmt.Errorf("%w principal %q: name a principal or group, or deny * to revoke all tokens",
				ErrInvalid, c.DenySubject)
		}
		_, exists = t.Denylist[c.DenySubject]
		exists = exists && c.DenySubject != "*"
		affected = t.grantsRevokedByDenying(c.DenySubject)
		description = fmt.Sprintf("denylist entry %q", c.DenySubject)
	case c.SigningKeyGeneration != nil:
		generation := *c.SigningKeyGeneration
		required = TenantManage
		description = fmt.Sprintf("signing key %d", generation)
		exists = slices.Contains(t.SigningKeyGenerations, generation)
		switch {
		case c.Remove && generation == t.ActiveSigningKeyGeneration:
			return false, fmt.Errorf("%w: %s is active; activate another key first", ErrConflict, description)
		case !c.Remove && generation > 0 && !exists:
			return false, fmt.Errorf("%s %w", description, ErrNotFound)
		case !c.Remove:
			exists = generation == t.ActiveSigningKeyGeneration && t.ActiveSigningKeyGeneration > 0
		}
	case c.Quota != nil:
		q := c.Quota
		for name, limit := range QuotaFields(q) {
			if *limit < Unlimited {
				return false, fmt.Errorf("%w quota: %s is %d; give a limit, 0 for the default, or -1 for unlimited",
					ErrInvalid, name, *limit)
			}
		}
		required, requiredOn = TenantManage, ClusterObject
		exists = c.Remove || *q == t.Quota
	case c.IdentityQuota != nil:
		if err := c.IdentityQuota.check(t); err != nil {
			return false, err
		}
		required = TenantManage
		if caller.AllowedActions(ClusterObject)&TenantManage != 0 {
			requiredOn = ClusterObject
		}
		exists = c.IdentityQuota.resultIn(t) == t.IdentityQuotas[c.IdentityQuota.Principal]
	case c.TokenReplay != nil:
		required, requiredOn = ClusterManage, ClusterObject
		exists = t.RevokedRefreshChains[c.TokenReplay.ChainID] > 0
	default:
		return false, fmt.Errorf("%w change: it is empty", ErrInvalid)
	}
	if err := caller.authorizeDelegation(required, requiredOn, affected); err != nil {
		return false, err
	}
	if err := t.checkIdentityExists(c); err != nil {
		return false, err
	}
	switch {
	case nameTaken:
		return false, fmt.Errorf("%w: %s already exists; rotate its secret or choose another name",
			ErrConflict, description)
	case c.Remove && !exists:
		return false, fmt.Errorf("%s %w", description, ErrNotFound)
	case c.Key != nil && c.IfKeyRevision != 0 && c.IfKeyRevision != t.APIKeys[c.Key.Name].Revision:
		return false, fmt.Errorf("%w: %s was recreated or rotated after revision %d; list the keys again",
			ErrConflict, description, c.IfKeyRevision)
	case !c.Remove && exists && len(t.identitiesToReset(c)) == 0:
		return true, nil
	case !c.Remove && caller.Tenant == t.Name && c.DenySubject != "" && slices.Contains(caller.groups, c.DenySubject):
		// The group may include every administrator, which hasAdmin cannot detect.
		return false, fmt.Errorf("%w: denying %q would lock out the caller, who is a member; authenticate with an API key",
			ErrConflict, c.DenySubject)
	case !c.Remove && t.IsUnknownKey(c.DenySubject):
		// Removing a key also revokes its tokens and sessions, so it needs no denylist entry.
		return false, fmt.Errorf("key %w: %q; check the name; a removed key and its tokens are already revoked",
			ErrNotFound, strings.TrimPrefix(c.DenySubject, keySubjectPrefix))
	case (c.Remove || c.DenySubject != "") && actionsAllowedBy(affected, tenantObject)&adminActions != 0 &&
		t.hasAdmin(nowUnix) && !t.WithChange(new(t.CompleteChange(*c)), t.Revision+1).hasAdmin(nowUnix):
		return false, fmt.Errorf("%w: tenant %q would lose its last administrator (%s); add another administrator first",
			ErrConflict, t.Name, description)
	case c.Remove:
		return false, nil
	}
	return false, t.checkLimits(c)
}

// authorizeDelegation checks that the caller may grant or revoke the affected permissions. The
// caller must hold each of them, and must also be allowed the required action on the given object.
// If the object is rootObject, the required action is checked against the object of each affected
// permission instead.
func (g *Grants) authorizeDelegation(required Action, object Object, affected []grant) error {
	if object != rootObject && g.AllowedActions(object)&required == 0 {
		return fmt.Errorf("%w: %s lacks %s on %s", ErrForbidden, g.Principal, required, object)
	}
	for _, m := range affected {
		allowed := g.grantableActions(m.object)
		if object == rootObject && allowed&required == 0 {
			return fmt.Errorf("%w: %s lacks %s on %s", ErrForbidden, g.Principal, required, m.object)
		}
		if allowed&m.action == 0 {
			return fmt.Errorf("%w: %s lacks %s on %s and so cannot grant or revoke it; ask an administrator",
				ErrForbidden, g.Principal, m.action, m.object)
		}
	}
	return nil
}

func (t *Tenant) checkRule(r *Rule, g grant) error {
	if _, fixed := standardRoles[r.Subject]; fixed {
		return fmt.Errorf("%w subject %q: standard roles cannot be changed; create a custom role", ErrInvalid, r.Subject)
	}
	if !ObjectAt(t.Name).contains(g.object) && !ClusterObject.contains(g.object) && g.object != rootObject {
		return fmt.Errorf("%w object %q: it belongs to another tenant, not to %q", ErrInvalid, r.Object, t.Name)
	}
	return checkSubject(r.Subject)
}

func (t *Tenant) checkRoleBinding(g *RoleBinding) error {
	if !strings.HasPrefix(g.Role, roleSubjectPrefix) {
		return fmt.Errorf("%w role %q: role names begin with \"role:\", as in role:reader", ErrInvalid, g.Role)
	}
	if _, fixed := standardRoles[g.User]; fixed {
		return fmt.Errorf("%w user %q: standard roles cannot be changed; create a custom role", ErrInvalid, g.User)
	}
	for _, name := range []string{g.User, g.Role} {
		if err := checkSubject(name); err != nil {
			return err
		}
	}
	for inherited := range t.withInheritedRoles([]string{g.Role}) {
		if inherited == g.User {
			return fmt.Errorf("%w role %q: assigning it to %q would create a cycle of roles", ErrInvalid, g.Role, g.User)
		}
	}
	return nil
}

func checkSubject(s string) error {
	for _, prefix := range []string{roleSubjectPrefix, keySubjectPrefix} {
		if name, ok := strings.CutPrefix(s, prefix); ok {
			if err := record.CheckName(prefix[:len(prefix)-1], name); err != nil {
				return fmt.Errorf("%w %w", ErrInvalid, err)
			}
		}
	}
	if s == "" || len(s) > MaxSubjectBytes || strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return fmt.Errorf("%w subject %.80q: use 1 to %d bytes of printable text", ErrInvalid, s, MaxSubjectBytes)
	}
	return nil
}

// mutableClaims are unsafe as the subject claim, because users can change them or they can be
// reassigned to another user.
var mutableClaims = []string{"email", "name", "nickname", "preferred_username", "upn", "unique_name", "phone_number"}

func (i *Issuer) check() error {
	bad := func(format string, args ...any) error {
		return fmt.Errorf("%w issuer %.200q: %s", ErrInvalid, i.URL, fmt.Sprintf(format, args...))
	}
	for _, text := range []string{i.URL, i.DiscoveryURL, i.JWKSURL} {
		if text == "" && i.URL != "" {
			continue
		}
		if err := CheckProviderURL(text); err != nil {
			return bad("%v", err)
		}
	}
	if len(i.Audiences) == 0 || slices.Contains(i.Audiences, "") {
		return bad("audience is missing; set the client ID or API that its tokens are issued for")
	}
	if len(i.Audiences) > maxAudiences {
		return bad("it has %d audiences; give at most %d", len(i.Audiences), maxAudiences)
	}
	for _, field := range []struct {
		name   string
		values []string
	}{
		{"an audience", i.Audiences},
		{"subject_claim", []string{i.Claims.Subject}},
		{"groups_claim", []string{i.Claims.Groups}},
		{"client_id", []string{i.ConsoleOAuthClient.ClientID}},
		{"scopes", []string{i.ConsoleOAuthClient.Scopes}},
	} {
		for _, value := range field.values {
			if len(value) > maxIssuerFieldBytes {
				return bad("%s has %d bytes; give at most %d", field.name, len(value), maxIssuerFieldBytes)
			}
		}
	}
	if slices.Contains(mutableClaims, i.Claims.Subject[strings.LastIndexByte(i.Claims.Subject, '.')+1:]) {
		return bad("claim %q can change; use sub, or oid with Entra", i.Claims.Subject)
	}
	if len(i.JWKS) > maxJWKSBytes {
		return bad("jwks has %d bytes; give at most %d", len(i.JWKS), maxJWKSBytes)
	}
	if depth := jsonDepth(i.JWKS); depth > maxJWKSDepth {
		return bad("jwks has %d levels of nesting; use at most %d", depth, maxJWKSDepth)
	}
	return nil
}

// jsonDepth returns the deepest nesting of arrays and objects in text, up to the first syntax error.
func jsonDepth(text []byte) (deepest int) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber() // otherwise a number that overflows float64 would end the scan
	depth := 0
	for {
		token, err := decoder.Token()
		if err != nil {
			return deepest
		}
		switch token {
		case json.Delim('['), json.Delim('{'):
			depth++
			deepest = max(deepest, depth)
		case json.Delim(']'), json.Delim('}'):
			depth--
		}
	}
}

// CheckProviderURL returns an error unless text is acceptable as the URL of an identity provider. It must
// use HTTPS, or HTTP to a loopback host, and have no user information or fragment.
func CheckProviderURL(text string) error {
	u, err := url.Parse(text)
	switch {
	case err != nil || u.Host == "" || u.User != nil || strings.ContainsAny(text, "#|") || len(text) > MaxSubjectBytes/2:
		return fmt.Errorf("%.200q is not a valid provider URL; use https://HOST/PATH", text)
	case strings.ContainsAny(text, "{}"):
		return errors.New("the URL is a template; replace {...} with the ID of your directory")
	case u.Scheme != "https" && !(u.Scheme == "http" && isLoopback(u.Hostname())):
		return fmt.Errorf("%q is not https, so an attacker on the network could replace the keys", text)
	}
	return nil
}

func isLoopback(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && ip.IsLoopback()
}

// grantsOf returns the combined grants of the subjects, including inherited grants.
func (t *Tenant) grantsOf(subjects ...string) (list []grant) {
	selected := t.selectRules(subjects...)
	for _, r := range selected.rules {
		if selected.includes(r.subject) {
			list = append(list, r.grant)
		}
	}
	return list
}

// grantsWhere returns the combined grants of all subjects for which match returns true.
func (t *Tenant) grantsWhere(match func(subject string) bool) []grant {
	return t.grantsOf(slices.DeleteFunc(slices.Collect(t.allSubjects), func(s string) bool { return !match(s) })...)
}

// grantsRevokedByDenying returns the grants that a caller needs to add or remove a denylist entry. Only an identity
// provider knows the members of its groups. A denied user may therefore lose the grants of any group, and the
// members of a denied group may lose any grant that a user of their issuer can hold.
func (t *Tenant) grantsRevokedByDenying(subject string) []grant {
	var revoked []grant
	switch group, isGroup := strings.CutPrefix(subject, "group:"); {
	case isGroup:
		issuer, _, _ := strings.Cut(group, "#")
		revoked = t.grantsOfIssuerUsers(issuer)
	case isProviderUser(subject):
		revoked = t.grantsWhere(func(s string) bool { return strings.HasPrefix(s, "group:") })
	case strings.HasPrefix(subject, "cert:"):
		// A certificate is rejected if any of its names is denied, and its other names are unknown.
		return t.grantsWhere(func(s string) bool { return strings.HasPrefix(s, "cert:") })
	case subject != "*":
		return t.grantsOf(subject)
	}
	revoked = append(revoked, t.grantsOf(subject)...)
	return append(revoked, grant{action: TenantManage, object: ObjectAt(t.Name)})
}

// grantsOfIssuerUsers returns every grant that a user of the issuer could hold. Principals of identity
// providers are hashes that do not reveal their issuer, so all of them are included.
func (t *Tenant) grantsOfIssuerUsers(issuer string) []grant {
	return t.grantsWhere(func(s string) bool {
		return !strings.Contains(s, ":") || strings.HasPrefix(s, "group:"+issuer+"#")
	})
}

// AuthorizeDeletion authorizes the deletion of the tenant. Deletion revokes the permissions that the
// tenant's subjects hold outside the tenant, so the caller must hold these as well.
func (t *Tenant) AuthorizeDeletion(caller *Grants) error {
	outside := slices.DeleteFunc(t.grantsOf(slices.Collect(t.allSubjects)...),
		func(g grant) bool { return ObjectAt(t.Name).contains(g.object) })
	return caller.authorizeDelegation(TenantManage, ClusterObject, outside)
}

// allSubjects iterates over every subject that has a rule or a role. A subject with both is yielded
// twice.
func (t *Tenant) allSubjects(yield func(string) bool) {
	for subject := range t.Rules {
		if !yield(subject) {
			return
		}
	}
	for subject := range t.RolesBySubject {
		if !yield(subject) {
			return
		}
	}
}

// hasAdmin reports whether a subject that can authenticate holds all of adminActions.
func (t *Tenant) hasAdmin(nowUnix int64) bool {
	tenantObject := ObjectAt(t.Name)
	has := t.newActionResolver(func(g grant) Action { return actionsAllowedBy([]grant{g}, tenantObject) })
	for subject := range t.allSubjects {
		if t.canAuthenticate(subject, nowUnix) && has(subject)&adminActions == adminActions {
			return true
		}
	}
	return false
}

// canAuthenticate reports whether a client could authenticate as the subject: it is not on the
// denylist, and its identity provider, password or unexpired API key exists. Certificates are assumed to exist.
func (t *Tenant) canAuthenticate(subject string, nowUnix int64) bool {
	if _, denied := t.Denylist[subject]; denied {
		return false
	}
	kind, name, named := strings.Cut(subject, ":")
	switch {
	case !named: // a user of an identity provider
		return isProviderUser(subject) && len(t.Issuers) > 0
	case kind == "group":
		issuer, _, _ := strings.Cut(name, "#")
		return t.Issuers[issuer].URL != ""
	case kind == "user":
		return len(t.Users[name].Mechanisms()) > 0
	case kind == "key":
		expiry := t.KeyExpiry(subject)
		return t.APIKeys[name].Name != "" && (expiry == 0 || nowUnix < expiry)
	}
	return kind == "cert"
}

// checkLimits returns a *LimitError if applying c would exceed a per-tenant limit.
func (t *Tenant) checkLimits(c *Change) error {
	var resource string
	var used, limit int
	switch {
	case c.Rule != nil:
		resource, used, limit = "rules", countValues(t.Rules), MaxRules
	case c.RoleBinding != nil:
		resource, used, limit = "groupings", countValues(t.RolesBySubject), MaxRules
	case c.Key != nil && t.APIKeys[c.Key.Name].Name == "":
		resource, used, limit = "keys", len(t.APIKeys), MaxKeys
	case c.User != nil && t.Users[c.User.Name].Name == "":
		resource, used, limit = "users", len(t.Users), MaxUsers
	case c.IdentityQuota != nil && t.IdentityQuotas[c.IdentityQuota.Principal] == IdentityQuota{}:
		resource, used, limit = "quotas of identities", len(t.IdentityQuotas), MaxIdentityQuotas
	case c.Issuer != nil && t.Issuers[c.Issuer.URL].URL == "":
		resource, used, limit = "issuers", len(t.Issuers), MaxIssuers
	case c.DenySubject != "" && c.DenySubject != "*":
		resource, used, limit = "denylist entries", len(t.Denylist), MaxDenylistEntries
	case c.TokenReplay != nil:
		resource, limit = "replayed refresh tokens", MaxDenylistEntries
		for _, until := range t.RevokedRefreshChains {
			if until >= c.TokenReplay.DetectedUnix {
				used++
			}
		}
	case c.SigningKeyGeneration != nil && *c.SigningKeyGeneration == 0:
		resource, used, limit = "signing keys", len(t.SigningKeyGenerations), MaxSigningKeys
	}
	if used < limit || resource == "" {
		return nil
	}
	return &LimitError{Resource: resource + " of a tenant", Limit: limit, Hint: "remove unused entries"}
}

func countValues[V any](m map[string][]V) (n int) {
	for _, list := range m {
		n += len(list)
	}
	return n
}

// MaxSubjectBytes limits the name of a principal, group or role in a rule or denylist entry.
const MaxSubjectBytes = 1 << 10
