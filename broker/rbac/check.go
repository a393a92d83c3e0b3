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

// Bounds of a tenant; a Change beyond them is refused with a *LimitError.
const (
	MaxRules           = 10_000 // and as many groupings
	MaxKeys            = 1_000
	MaxIssuers         = 16
	MaxDenylistEntries = 10_000
	MaxSigningKeys     = 8

	maxSubject   = 1 << 10 // bytes
	maxJWKSBytes = 32 << 10
)

// Limits of the other fields of a Change. A Change beyond them is rejected with ErrInvalid.
const (
	maxObjectBytes      = 1 << 10 // the object of a rule, which may end in a cache key
	maxAudiences        = 32
	maxIssuerFieldBytes = 1 << 10 // an audience, a claim path, the console's client id or its scopes
)

// maxJWKSDepth limits the nesting of an issuer's key set, which is stored as given. Journal entries
// and snapshots nest it further, and encoding/json cannot read more than 10,000 levels.
const maxJWKSDepth = 16

// maxTokenCutoffBytes limits the names in Tenant.TokenCutoffs, as MaxDenylistEntries limits their number.
const maxTokenCutoffBytes = 1 << 20

// LimitError refuses what would exceed a bound.
type LimitError struct {
	Resource string // such as "streams"
	Limit    int
	Hint     string // what to do
}

func (e *LimitError) Error() string {
	return fmt.Sprintf("limit of %d %s is reached: %s", e.Limit, e.Resource, e.Hint)
}

const (
	rolePrefix, keyPrefix = "role:", "key:"

	// adminActions is what it takes to give back whatever was taken.
	adminActions = TenantManage | RBACPolicyManage | RBACAssignmentManage
)

// Check judges a change that by asks for. done is true when all is as it asks. It only reads.
func (t *Tenant) Check(caller *Grants, c *Change) (done bool, err error) {
	var (
		tenantObject = ObjectAt(t.Name)
		required     = RBACAssignmentManage
		requiredOn   = tenantObject // where it is needed; everything: where each of moved is
		affected     []grant        // the rights that change hands
		exists       bool           // it is there
		nameTaken    bool           // there is another one of that name
		description  = "there"      // for messages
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
		required, requiredOn, affected, description = RBACPolicyManage, rootObject, []grant{g}, c.Rule.String()
		exists = slices.Contains(t.Rules[c.Rule.Subject], c.Rule.permission())
	case c.Grouping != nil:
		if err := t.checkGrouping(c.Grouping); err != nil {
			return false, err
		}
		if affected = t.grantsOf(c.Grouping.Role); len(affected) > 0 {
			requiredOn = rootObject
		}
		exists, description = slices.Contains(t.Roles[c.Grouping.User], c.Grouping.Role), c.Grouping.Role+" of "+c.Grouping.User
	case c.Key != nil:
		k, known := t.Keys[c.Key.Name]
		if err := record.CheckName("key", c.Key.Name); err != nil || !c.Remove && len(c.Key.Hash) != sha256.Size {
			return false, fmt.Errorf("%w key: %v; hash of %d bytes", ErrInvalid, err, len(c.Key.Hash))
		}
		if caller.Tenant == t.Name && caller.Principal == keyPrefix+c.Key.Name && c.Remove {
			return false, fmt.Errorf("%w: key %q is the one that asks; remove it with another", ErrConflict, c.Key.Name)
		}
		affected, description = t.grantsOf(keyPrefix+c.Key.Name), fmt.Sprintf("key %q", c.Key.Name)
		nameTaken = known && c.CreateOnly
		exists = known && (c.Remove || string(k.Hash) == string(c.Key.Hash) && k.ExpiresUnix == c.Key.ExpiresUnix)
	case c.Issuer != nil:
		_, exists = t.Issuers[c.Issuer.URL]
		if !c.Remove {
			exists, err = false, c.Issuer.check()
		}
		if err != nil {
			return false, err
		}
		required, affected, description = TenantManage, t.grantsViaIssuer(c.Issuer.URL), fmt.Sprintf("issuer %q", c.Issuer.URL)
	case c.Deny != "":
		if err := checkSubject(c.Deny); err != nil || strings.HasPrefix(c.Deny, rolePrefix) || c.Deny == "*" && c.Remove {
			return false, fmt.Errorf("%w principal %q: name one that was barred, or * to void all tokens", ErrInvalid, c.Deny)
		}
		_, exists = t.Denylist[c.Deny]
		exists = exists && c.Deny != "*"
		affected, description = t.grantsOf(c.Deny), fmt.Sprintf("bar of %q", c.Deny)
		if c.Deny == "*" || len(c.Deny) == 2*sha256.Size { // only the provider knows in which groups somebody is
			affected = append(affected, grant{action: TenantManage, object: tenantObject})
			if c.Remove {
				affected = append(affected, t.grantsWhere(func(s string) bool { return strings.HasPrefix(s, "group:") })...)
			}
		}
	case c.SigningGeneration != nil:
		required, description = TenantManage, fmt.Sprintf("signing key %d", *c.SigningGeneration)
		exists = slices.Contains(t.SigningGenerations, *c.SigningGeneration)
		switch {
		case c.Remove && *c.SigningGeneration == t.ActiveGeneration:
			return false, fmt.Errorf("%w: %s signs; activate another first", ErrConflict, description)
		case !c.Remove && *c.SigningGeneration > 0 && !exists:
			return false, fmt.Errorf("%s %w", description, ErrNotFound)
		case !c.Remove:
			exists = *c.SigningGeneration == t.ActiveGeneration && t.ActiveGeneration > 0
		}
	case c.Quota != nil:
		q := c.Quota
		if min(q.PublishBytesPerSec, q.PublishRecordsPerSec, q.DeliverBytesPerSec, q.Connections, q.Subscriptions, q.Streams, q.Shards,
			q.StoredBytes) < 0 {
			return false, fmt.Errorf("%w quota %+v: give numbers from 0, which bounds nothing", ErrInvalid, *q)
		}
		required, requiredOn, exists = TenantManage, Cluster, c.Remove || *q == t.Quota
	case c.Replay != nil:
		required, requiredOn, exists = ClusterManage, Cluster, t.RevokedChains[c.Replay.ChainID] > 0
	default:
		return false, fmt.Errorf("%w change: it is empty", ErrInvalid)
	}
	if err := caller.authorizeDelegation(required, requiredOn, affected); err != nil {
		return false, err
	}
	switch {
	case nameTaken:
		return false, fmt.Errorf("%w: there is a %s; replace its secret, or choose another name", ErrConflict, description)
	case c.Remove && !exists:
		return false, fmt.Errorf("%s %w", description, ErrNotFound)
	case !c.Remove && exists:
		return true, nil
	case !c.Remove && t.IsUnknownKey(c.Deny):
		// Removing a key revokes its tokens and sessions too, so a removed key needs no bar.
		return false, fmt.Errorf("key %w: %q; check the name; a removed key and its tokens are already revoked",
			ErrNotFound, strings.TrimPrefix(c.Deny, keyPrefix))
	case (c.Remove || c.Deny != "") && allowedBy(affected, tenantObject, false)&adminActions != 0 && t.hasAdmin() &&
		!t.previewChange(c).hasAdmin():
		return false, fmt.Errorf("%w: after this nobody administers tenant %q (%s); make another administrator first",
			ErrConflict, t.Name, description)
	case c.Remove:
		return false, nil
	}
	return false, t.checkLimits(c)
}

// authorizeDelegation judges who changes the rights of others.
func (g *Grants) authorizeDelegation(required Action, on Object, affected []grant) error {
	if on != rootObject && g.Allowed(on)&required == 0 {
		return fmt.Errorf("%w: %s lacks %s on %s", ErrForbidden, g.Principal, required, on)
	}
	for _, m := range affected {
		allowed := g.Allowed(m.object)
		if on == rootObject && allowed&required == 0 {
			return fmt.Errorf("%w: %s lacks %s on %s", ErrForbidden, g.Principal, required, m.object)
		}
		if allowed&m.action == 0 {
			return fmt.Errorf("%w: %s lacks %s on %s, and nobody gives or takes what he has not; ask an administrator",
				ErrForbidden, g.Principal, m.action, m.object)
		}
	}
	return nil
}

func (t *Tenant) checkRule(r *Rule, g grant) error {
	if _, fixed := standardRoles[r.Subject]; fixed {
		return fmt.Errorf("%w subject %q: this role is the same in every tenant; make one of your own", ErrInvalid, r.Subject)
	}
	if !ObjectAt(t.Name).contains(g.object) && !Cluster.contains(g.object) && g.object != rootObject {
		return fmt.Errorf("%w object %q: it is of another tenant than %q", ErrInvalid, r.Object, t.Name)
	}
	return checkSubject(r.Subject)
}

func (t *Tenant) checkGrouping(g *Grouping) error {
	if !strings.HasPrefix(g.Role, rolePrefix) {
		return fmt.Errorf("%w role %q: the names of roles begin with role:, as in role:reader", ErrInvalid, g.Role)
	}
	if _, fixed := standardRoles[g.User]; fixed {
		return fmt.Errorf("%w user %q: this role is the same in every tenant; make one of your own", ErrInvalid, g.User)
	}
	for _, name := range []string{g.User, g.Role} {
		if err := checkSubject(name); err != nil {
			return err
		}
	}
	inherited, seen := []string{g.Role}, map[string]bool{}
	for i := 0; i < len(inherited); i++ {
		if inherited[i] == g.User {
			return fmt.Errorf("%w role %q: it has %q already, and a role cannot have itself", ErrInvalid, g.Role, g.User)
		}
		for _, role := range t.Roles[inherited[i]] {
			if !seen[role] {
				inherited, seen[role] = append(inherited, role), true
			}
		}
	}
	return nil
}

func checkSubject(s string) error {
	for _, prefix := range []string{rolePrefix, keyPrefix} {
		if name, ok := strings.CutPrefix(s, prefix); ok {
			if err := record.CheckName(prefix[:len(prefix)-1], name); err != nil {
				return fmt.Errorf("%w %w", ErrInvalid, err)
			}
		}
	}
	if s == "" || len(s) > maxSubject || strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) }) {
		return fmt.Errorf("%w subject %.80q: use 1 to %d bytes of printable text", ErrInvalid, s, maxSubject)
	}
	return nil
}

// mutableClaims are claims that people can change themselves, or that pass to others.
var mutableClaims = []string{"email", "name", "nickname", "preferred_username", "upn", "unique_name", "phone_number"}

func (i *Issuer) check() error {
	bad := func(format string, args ...any) error {
		return fmt.Errorf("%w issuer %.200q: %s", ErrInvalid, i.URL, fmt.Sprintf(format, args...))
	}
	for _, text := range []string{i.URL, i.DiscoveryURL, i.JWKSURL} {
		if text == "" && i.URL != "" {
			continue
		}
		if err := CheckURL(text); err != nil {
			return bad("%v", err)
		}
	}
	if len(i.Audiences) == 0 || slices.Contains(i.Audiences, "") {
		return bad("it has no audience; name the client id or API that its tokens are for")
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
		{"client_id", []string{i.Console.ClientID}},
		{"scopes", []string{i.Console.Scopes}},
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

// CheckURL refuses a URL at which no provider is asked.
func CheckURL(text string) error {
	u, err := url.Parse(text)
	switch {
	case err != nil || u.Host == "" || u.User != nil || strings.ContainsAny(text, "#|") || len(text) > maxSubject/2:
		return fmt.Errorf("%.200q is no URL of a provider; give https://HOST/PATH", text)
	case strings.ContainsAny(text, "{}"):
		return errors.New("it is a template; put the id of your directory in the place of {...}")
	case u.Scheme != "https" && !(u.Scheme == "http" && isLoopback(u.Hostname())):
		return fmt.Errorf("%q is not https, so that whoever is on the way could replace the keys", text)
	}
	return nil
}

func isLoopback(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && ip.IsLoopback()
}

// grantsOf returns what subjects have together.
func (t *Tenant) grantsOf(subjects ...string) (list []grant) {
	for _, p := range t.permissions(subjects...) {
		list = appendGrant(list, p)
	}
	return list
}

// grantsWhere is grantsOf for the subjects for which the function returns true.
func (t *Tenant) grantsWhere(match func(subject string) bool) []grant {
	return t.grantsOf(slices.DeleteFunc(slices.Collect(t.subjects), func(s string) bool { return !match(s) })...)
}

// grantsViaIssuer returns what somebody can have whom an issuer vouches for.
func (t *Tenant) grantsViaIssuer(issuer string) []grant {
	return t.grantsWhere(func(s string) bool {
		return !strings.Contains(s, ":") || strings.HasPrefix(s, "group:"+issuer+"#")
	})
}

// CheckDelete judges who deletes the tenant, and so takes away what its people may do outside of it.
func (t *Tenant) CheckDelete(caller *Grants) error {
	outside := slices.DeleteFunc(t.grantsOf(slices.Collect(t.subjects)...),
		func(g grant) bool { return ObjectAt(t.Name).contains(g.object) })
	return caller.authorizeDelegation(TenantManage, Cluster, outside)
}

// subjects ranges over those that have anything; some come twice.
func (t *Tenant) subjects(yield func(string) bool) {
	for subject := range t.Rules {
		if !yield(subject) {
			return
		}
	}
	for subject := range t.Roles {
		if !yield(subject) {
			return
		}
	}
}

// hasAdmin reports whether somebody who can come has every right of an administrator.
func (t *Tenant) hasAdmin() bool {
	tenantObject := ObjectAt(t.Name)
	has := t.inheritedActions(func(g grant) Action { return allowedBy([]grant{g}, tenantObject, false) })
	for subject := range t.subjects {
		if t.canAuthenticate(subject) && has(subject)&adminActions == adminActions {
			return true
		}
	}
	return false
}

// canAuthenticate reports whether something vouches for a subject.
func (t *Tenant) canAuthenticate(subject string) bool {
	if _, denied := t.Denylist[subject]; denied {
		return false
	}
	kind, name, named := strings.Cut(subject, ":")
	switch {
	case !named: // the hash of an issuer and its subject
		return len(subject) == 2*sha256.Size && len(t.Issuers) > 0
	case kind == "group":
		issuer, _, _ := strings.Cut(name, "#")
		return t.Issuers[issuer].URL != ""
	case kind == "key":
		return t.Keys[name].Name != ""
	}
	return kind == "cert"
}

// checkLimits refuses what would exceed a bound.
func (t *Tenant) checkLimits(c *Change) error {
	var resource string
	var used, limit int
	switch {
	case c.Rule != nil:
		resource, used, limit = "rules", countValues(t.Rules), MaxRules
	case c.Grouping != nil:
		resource, used, limit = "groupings", countValues(t.Roles), MaxRules
	case c.Key != nil && t.Keys[c.Key.Name].Name == "":
		resource, used, limit = "keys", len(t.Keys), MaxKeys
	case c.Issuer != nil && t.Issuers[c.Issuer.URL].URL == "":
		resource, used, limit = "issuers", len(t.Issuers), MaxIssuers
	case c.Deny != "" && c.Deny != "*":
		resource, used, limit = "barred principals", len(t.Denylist), MaxDenylistEntries
	case c.Replay != nil:
		resource, limit = "replayed refresh tokens", MaxDenylistEntries
		for _, until := range t.RevokedChains {
			if until >= c.Replay.DetectedUnix {
				used++
			}
		}
	case c.SigningGeneration != nil && *c.SigningGeneration == 0:
		resource, used, limit = "signing keys", len(t.SigningGenerations), MaxSigningKeys
	}
	if used < limit || resource == "" {
		return nil
	}
	return &LimitError{Resource: resource + " of a tenant", Limit: limit, Hint: "remove some that nobody uses"}
}

func countValues[V any](m map[string][]V) (n int) {
	for _, list := range m {
		n += len(list)
	}
	return n
}

// MaxSubjectBytes limits the name of a principal, a group or a role in a rule or a bar.
const MaxSubjectBytes = maxSubject
