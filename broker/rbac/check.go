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
	MaxRules       = 10_000 // and as many groupings
	MaxKeys        = 1_000
	MaxIssuers     = 16
	MaxBarred      = 10_000
	MaxGenerations = 8

	maxSubject = 1 << 10 // bytes
	maxJWKS    = 32 << 10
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

// maxUnbarredBytes limits the names in Tenant.Unbarred, as MaxBarred limits their number.
const maxUnbarredBytes = 1 << 20

// LimitError refuses what would exceed a bound.
type LimitError struct {
	What  string // such as "streams"
	Limit int
	Hint  string // what to do
}

func (e *LimitError) Error() string {
	return fmt.Sprintf("limit of %d %s is reached: %s", e.Limit, e.What, e.Hint)
}

const (
	rolePrefix, keyPrefix = "role:", "key:"

	// administrator is what it takes to give back whatever was taken.
	administrator = TenantManage | RBACPolicyManage | RBACAssignmentManage
)

// Check judges a change that by asks for. done is true when all is as it asks. It only reads.
func (t *Tenant) Check(by *Grants, c *Change) (done bool, err error) {
	var (
		home  = At(t.Name)
		need  = RBACAssignmentManage
		on    = home    // where it is needed; everything: where each of moved is
		moved []grant   // the rights that change hands
		have  bool      // it is there
		taken bool      // there is another one of that name
		what  = "there" // for messages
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
		need, on, moved, what = RBACPolicyManage, everything, []grant{g}, c.Rule.String()
		have = slices.Contains(t.Rules[c.Rule.Subject], c.Rule.permission())
	case c.Grouping != nil:
		if err := t.checkGrouping(c.Grouping); err != nil {
			return false, err
		}
		if moved = t.grantsOf(c.Grouping.Role); len(moved) > 0 {
			on = everything
		}
		have, what = slices.Contains(t.Roles[c.Grouping.User], c.Grouping.Role), c.Grouping.Role+" of "+c.Grouping.User
	case c.Key != nil:
		k, known := t.Keys[c.Key.Name]
		if err := record.CheckName("key", c.Key.Name); err != nil || !c.Remove && len(c.Key.Hash) != sha256.Size {
			return false, fmt.Errorf("%w key: %v; hash of %d bytes", ErrInvalid, err, len(c.Key.Hash))
		}
		if by.Tenant == t.Name && by.Principal == keyPrefix+c.Key.Name && c.Remove {
			return false, fmt.Errorf("%w: key %q is the one that asks; remove it with another", ErrConflict, c.Key.Name)
		}
		moved, what = t.grantsOf(keyPrefix+c.Key.Name), fmt.Sprintf("key %q", c.Key.Name)
		taken = known && c.New
		have = known && (c.Remove || string(k.Hash) == string(c.Key.Hash) && k.Expires == c.Key.Expires)
	case c.Issuer != nil:
		_, have = t.Issuers[c.Issuer.URL]
		if !c.Remove {
			have, err = false, c.Issuer.check()
		}
		if err != nil {
			return false, err
		}
		need, moved, what = TenantManage, t.grantsBy(c.Issuer.URL), fmt.Sprintf("issuer %q", c.Issuer.URL)
	case c.Bar != "":
		if err := checkSubject(c.Bar); err != nil || strings.HasPrefix(c.Bar, rolePrefix) || c.Bar == "*" && c.Remove {
			return false, fmt.Errorf("%w principal %q: name one that was barred, or * to void all tokens", ErrInvalid, c.Bar)
		}
		_, have = t.Barred[c.Bar]
		have = have && c.Bar != "*"
		moved, what = t.grantsOf(c.Bar), fmt.Sprintf("bar of %q", c.Bar)
		if c.Bar == "*" || len(c.Bar) == 2*sha256.Size { // only the provider knows in which groups somebody is
			moved = append(moved, grant{action: TenantManage, at: home})
			if c.Remove {
				moved = append(moved, t.grantsWhere(func(s string) bool { return strings.HasPrefix(s, "group:") })...)
			}
		}
	case c.Sign != nil:
		need, what = TenantManage, fmt.Sprintf("signing key %d", *c.Sign)
		have = slices.Contains(t.Generations, *c.Sign)
		switch {
		case c.Remove && *c.Sign == t.Active:
			return false, fmt.Errorf("%w: %s signs; activate another first", ErrConflict, what)
		case !c.Remove && *c.Sign > 0 && !have:
			return false, fmt.Errorf("%s %w", what, ErrNotFound)
		case !c.Remove:
			have = *c.Sign == t.Active && t.Active > 0
		}
	case c.Quota != nil:
		q := c.Quota
		if min(q.PublishBytes, q.PublishRecords, q.DeliverBytes, q.Connections, q.Subscriptions, q.Streams, q.Shards,
			q.StoredBytes) < 0 {
			return false, fmt.Errorf("%w quota %+v: give numbers from 0, which bounds nothing", ErrInvalid, *q)
		}
		need, on, have = TenantManage, Cluster, c.Remove || *q == t.Quota
	case c.Replay != nil:
		need, on, have = ClusterManage, Cluster, t.Replayed[c.Replay.Chain] > 0
	default:
		return false, fmt.Errorf("%w change: it is empty", ErrInvalid)
	}
	if err := by.mayMove(need, on, moved); err != nil {
		return false, err
	}
	switch {
	case taken:
		return false, fmt.Errorf("%w: there is a %s; replace its secret, or choose another name", ErrConflict, what)
	case c.Remove && !have:
		return false, fmt.Errorf("%s %w", what, ErrNotFound)
	case !c.Remove && have:
		return true, nil
	case !c.Remove && t.IsUnknownKey(c.Bar):
		// Removing a key revokes its tokens and sessions too, so a removed key needs no bar.
		return false, fmt.Errorf("key %w: %q; check the name; a removed key and its tokens are already revoked",
			ErrNotFound, strings.TrimPrefix(c.Bar, keyPrefix))
	case (c.Remove || c.Bar != "") && union(moved, home, false)&administrator != 0 && t.administered() &&
		!t.after(c).administered():
		return false, fmt.Errorf("%w: after this nobody administers tenant %q (%s); make another administrator first",
			ErrConflict, t.Name, what)
	case c.Remove:
		return false, nil
	}
	return false, t.room(c)
}

// mayMove judges who changes the rights of others.
func (g *Grants) mayMove(need Action, on Object, moved []grant) error {
	if on != everything && g.Rights(on)&need == 0 {
		return fmt.Errorf("%w: %s lacks %s on %s", ErrForbidden, g.Principal, need, on)
	}
	for _, m := range moved {
		rights := g.Rights(m.at)
		if on == everything && rights&need == 0 {
			return fmt.Errorf("%w: %s lacks %s on %s", ErrForbidden, g.Principal, need, m.at)
		}
		if rights&m.action == 0 {
			return fmt.Errorf("%w: %s lacks %s on %s, and nobody gives or takes what he has not; ask an administrator",
				ErrForbidden, g.Principal, m.action, m.at)
		}
	}
	return nil
}

func (t *Tenant) checkRule(r *Rule, g grant) error {
	if _, fixed := roles[r.Subject]; fixed {
		return fmt.Errorf("%w subject %q: this role is the same in every tenant; make one of your own", ErrInvalid, r.Subject)
	}
	if !At(t.Name).contains(g.at) && !Cluster.contains(g.at) && g.at != everything {
		return fmt.Errorf("%w object %q: it is of another tenant than %q", ErrInvalid, r.Object, t.Name)
	}
	return checkSubject(r.Subject)
}

func (t *Tenant) checkGrouping(g *Grouping) error {
	if !strings.HasPrefix(g.Role, rolePrefix) {
		return fmt.Errorf("%w role %q: the names of roles begin with role:, as in role:reader", ErrInvalid, g.Role)
	}
	if _, fixed := roles[g.User]; fixed {
		return fmt.Errorf("%w user %q: this role is the same in every tenant; make one of your own", ErrInvalid, g.User)
	}
	for _, name := range []string{g.User, g.Role} {
		if err := checkSubject(name); err != nil {
			return err
		}
	}
	above, seen := []string{g.Role}, map[string]bool{}
	for i := 0; i < len(above); i++ {
		if above[i] == g.User {
			return fmt.Errorf("%w role %q: it has %q already, and a role cannot have itself", ErrInvalid, g.Role, g.User)
		}
		for _, role := range t.Roles[above[i]] {
			if !seen[role] {
				above, seen[role] = append(above, role), true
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

// mutable are claims that people can change themselves, or that pass to others.
var mutable = []string{"email", "name", "nickname", "preferred_username", "upn", "unique_name", "phone_number"}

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
	if slices.Contains(mutable, i.Claims.Subject[strings.LastIndexByte(i.Claims.Subject, '.')+1:]) {
		return bad("claim %q can change; use sub, or oid with Entra", i.Claims.Subject)
	}
	if len(i.JWKS) > maxJWKS {
		return bad("jwks has %d bytes; give at most %d", len(i.JWKS), maxJWKS)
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
	case u.Scheme != "https" && !(u.Scheme == "http" && loopback(u.Hostname())):
		return fmt.Errorf("%q is not https, so that whoever is on the way could replace the keys", text)
	}
	return nil
}

func loopback(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && ip.IsLoopback()
}

// grantsOf returns what subjects have together.
func (t *Tenant) grantsOf(subjects ...string) (list []grant) {
	for _, p := range t.permissions(subjects...) {
		list = add(list, p)
	}
	return list
}

// grantsWhere is grantsOf for the subjects for which the function returns true.
func (t *Tenant) grantsWhere(is func(subject string) bool) []grant {
	return t.grantsOf(slices.DeleteFunc(slices.Collect(t.subjects), func(s string) bool { return !is(s) })...)
}

// grantsBy returns what somebody can have whom an issuer vouches for.
func (t *Tenant) grantsBy(issuer string) []grant {
	return t.grantsWhere(func(s string) bool {
		return !strings.Contains(s, ":") || strings.HasPrefix(s, "group:"+issuer+"#")
	})
}

// CheckEnd judges who deletes the tenant, and so takes away what its people may do outside of it.
func (t *Tenant) CheckEnd(by *Grants) error {
	outside := slices.DeleteFunc(t.grantsOf(slices.Collect(t.subjects)...),
		func(g grant) bool { return At(t.Name).contains(g.at) })
	return by.mayMove(TenantManage, Cluster, outside)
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

// administered reports whether somebody who can come has every right of an administrator.
func (t *Tenant) administered() bool {
	home := At(t.Name)
	has := t.inherited(func(g grant) Action { return union([]grant{g}, home, false) })
	for subject := range t.subjects {
		if t.canCome(subject) && has(subject)&administrator == administrator {
			return true
		}
	}
	return false
}

// canCome reports whether something vouches for a subject.
func (t *Tenant) canCome(subject string) bool {
	if _, barred := t.Barred[subject]; barred {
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

// room refuses what would exceed a bound.
func (t *Tenant) room(c *Change) error {
	var what string
	var have, limit int
	switch {
	case c.Rule != nil:
		what, have, limit = "rules", count(t.Rules), MaxRules
	case c.Grouping != nil:
		what, have, limit = "groupings", count(t.Roles), MaxRules
	case c.Key != nil && t.Keys[c.Key.Name].Name == "":
		what, have, limit = "keys", len(t.Keys), MaxKeys
	case c.Issuer != nil && t.Issuers[c.Issuer.URL].URL == "":
		what, have, limit = "issuers", len(t.Issuers), MaxIssuers
	case c.Bar != "" && c.Bar != "*":
		what, have, limit = "barred principals", len(t.Barred), MaxBarred
	case c.Replay != nil:
		what, limit = "replayed refresh tokens", MaxBarred
		for _, until := range t.Replayed {
			if until >= c.Replay.At {
				have++
			}
		}
	case c.Sign != nil && *c.Sign == 0:
		what, have, limit = "signing keys", len(t.Generations), MaxGenerations
	}
	if have < limit || what == "" {
		return nil
	}
	return &LimitError{What: what + " of a tenant", Limit: limit, Hint: "remove some that nobody uses"}
}

func count[V any](m map[string][]V) (n int) {
	for _, list := range m {
		n += len(list)
	}
	return n
}

// MaxSubjectBytes limits the name of a principal, a group or a role in a rule or a bar.
const MaxSubjectBytes = maxSubject
