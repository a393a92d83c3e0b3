package rbac

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
)

// A Tenant is the access control state of a tenant: the result of applying its changes in order.
// Its JSON form is its snapshot in the catalog journal. Only Apply modifies it. An owner that shares
// it with other goroutines calls WithChange instead, so that they can read it without a lock.
type Tenant struct {
	Name            string                  `json:"name"`
	CreatedRevision uint64                  `json:"created_revision"` // differs if the tenant is recreated
	Revision        uint64                  `json:"revision"`         // latest change; recorded in tokens
	Rules           map[string][]Permission `json:"rules,omitempty"`  // by subject
	RolesBySubject  map[string][]string     `json:"roles,omitempty"`
	APIKeys         map[string]APIKey       `json:"keys,omitempty"`    // by name
	Issuers         map[string]Issuer       `json:"issuers,omitempty"` // by URL
	Users           map[string]User         `json:"users,omitempty"`   // by name
	// Denylist maps each denied principal or group to the revision that denied it. A denied subject
	// is rejected whatever credential it presents. The entry "*" instead revokes all felix tokens
	// that were issued before its revision.
	Denylist map[string]uint64 `json:"denylist,omitempty"`
	// MinTokenRevisions maps each subject that was removed from the denylist to the revision of
	// that removal. Tokens that were issued to the subject before that revision stay revoked. If
	// the map exceeds its size limits, it is replaced by the single entry "*", which applies to all
	// subjects.
	MinTokenRevisions map[string]uint64 `json:"token_cutoffs,omitempty"`
	// RevokedRefreshChains holds the IDs of the refresh token chains that were revoked because a
	// token was reused. Each value is the time, in Unix seconds, by which all tokens of the chain
	// have expired.
	RevokedRefreshChains map[string]int64 `json:"revoked_chains,omitempty"`
	// SigningKeyGenerations lists the signing keys whose tokens are accepted, each identified by the
	// revision that created it. ActiveSigningKeyGeneration is the key that signs new tokens.
	SigningKeyGenerations      []uint64 `json:"signing_generations"`
	ActiveSigningKeyGeneration uint64   `json:"active_generation"`
	Quota                      Quota    `json:"quota,omitzero"`

	IdentityQuotas map[string]IdentityQuota `json:"identity_quotas,omitempty"` // by principal

	// Incarnations tells an identity from earlier ones of the same name. It maps key:NAME, user:NAME or an issuer's URL
	// to the revision that created it or, if that was earlier, that stored a grant for it in advance. An identity
	// without an entry has the incarnation 0.
	Incarnations map[string]uint64 `json:"incarnations,omitempty"`

	index atomic.Pointer[ruleIndex] // derived from Rules; nil until it is first needed
}

// NewTenant returns an empty tenant. Its first change sets CreatedRevision and creates its first
// signing key.
func NewTenant(name string) *Tenant { return &Tenant{Name: name} }

// A Rule grants a permission to a subject.
type Rule struct {
	Subject string `json:"subject"`
	Object  string `json:"object"`
	Action  string `json:"action"`
}

// String formats the rule for error messages.
func (r *Rule) String() string {
	return fmt.Sprintf("rule for %s with %s on %s", r.Subject, r.Action, r.Object)
}

func (r *Rule) permission() Permission { return Permission(r.Action + ":" + r.Object) }

// RuleFor returns the rule that grants the permission to a subject.
func (p Permission) RuleFor(subject string) Rule {
	action, object, _ := strings.Cut(string(p), ":")
	return Rule{Subject: subject, Object: object, Action: action}
}

// A RoleBinding assigns a role to a subject, which inherits the role's permissions.
type RoleBinding struct {
	User string `json:"user"`
	Role string `json:"role"`
}

// A APIKey is an API key without its secret. Its principal is key:NAME.
type APIKey struct {
	Name        string `json:"name"`
	Hash        []byte `json:"hash"`                   // SHA-256 of the key's text
	ExpiresUnix int64  `json:"expires_unix,omitempty"` // Unix seconds; 0: never
	// PreviousHash is the hash of the secret before the last rotation, which stays valid until
	// PreviousExpiresUnix. A Change sets only PreviousExpiresUnix.
	PreviousHash        []byte `json:"previous_hash,omitempty"`
	PreviousExpiresUnix int64  `json:"previous_expires_unix,omitempty"`
	// set by the broker; tokens from earlier revisions are revoked
	Revision uint64 `json:"revision,omitempty"`
}

// An Issuer is an identity provider whose tokens the tenant accepts. Its JSON form is defined by
// the published API.
type Issuer struct {
	URL       string   `json:"issuer"`
	Audiences []string `json:"audiences"`
	// DiscoveryURL locates the OpenID Connect discovery document. The default is the issuer's URL
	// followed by /.well-known/openid-configuration.
	DiscoveryURL string `json:"discovery_url,omitempty"`
	JWKSURL      string `json:"jwks_url,omitempty"`
	// JWKS is an inline key set, for a provider that the broker cannot reach.
	JWKS               json.RawMessage `json:"jwks,omitempty"`
	Claims             ClaimMappings   `json:"claim_mappings,omitzero"`
	ConsoleOAuthClient ConsoleClient   `json:"console,omitzero"`
	// Tenant is the tenant on whose behalf the provider's keys are fetched. It is not stored;
	// Tenant.Issuer sets it.
	Tenant string `json:"-"`
	// set by the broker; tokens from earlier revisions are revoked
	Revision uint64 `json:"revision,omitempty"`
}

// A ConsoleClient is the public OAuth client that the web console uses to sign users in with a
// provider.
type ConsoleClient struct {
	ClientID string `json:"client_id"`        // if empty, the console does not offer this provider
	Scopes   string `json:"scopes,omitempty"` // space-separated; default: openid
}

// ClaimMappings name the token claims that identify a user. Dots separate the path of a nested
// claim.
type ClaimMappings struct {
	Subject string `json:"subject_claim,omitempty"` // default: sub
	Groups  string `json:"groups_claim,omitempty"`  // if empty, groups are ignored
}

// Unlimited is the value of a Quota field that removes the limit, including the broker's default and
// the tenant's fair share of the corresponding broker-wide limit.
const Unlimited = -1

// A Quota limits a tenant's resource use across all brokers. Each field is a limit, Unlimited, or
// zero for the default from the broker's configuration.
type Quota struct {
	PublishBytesPerSec   int64 `json:"bytes_per_sec"`
	PublishRecordsPerSec int64 `json:"msgs_per_sec"`
	DeliverBytesPerSec   int64 `json:"delivered_bytes_per_sec"`
	Connections          int64 `json:"connections"`
	Subscriptions        int64 `json:"subscriptions"`
	Streams              int64 `json:"streams"` // streams and caches
	Shards               int64 `json:"shards"`
	StoredBytes          int64 `json:"stored_bytes"`
	Namespaces           int64 `json:"namespaces,omitempty"`
	AutoCreatedStreams   int64 `json:"auto_created_streams,omitempty"` // auto-created streams and caches

	Groups               int64 `json:"groups,omitempty"`                  // consumer groups on each broker
	Keys                 int64 `json:"keys,omitempty"`                    // keys of caches, counters and keyed state on each broker
	RecordsInFlight      int64 `json:"records_in_flight,omitempty"`       // claimed and unsettled records on each broker
	CatalogChangesPerSec int64 `json:"catalog_changes_per_sec,omitempty"` // applies to each broker
	TransactionalIDs     int64 `json:"transactional_ids,omitempty"`       // transactional IDs on each broker
}

// QuotaFields returns a pointer to each field of q, keyed by the field's name in JSON.
func QuotaFields(q *Quota) map[string]*int64 {
	return map[string]*int64{
		"bytes_per_sec":           &q.PublishBytesPerSec,
		"msgs_per_sec":            &q.PublishRecordsPerSec,
		"delivered_bytes_per_sec": &q.DeliverBytesPerSec,
		"connections":             &q.Connections,
		"subscriptions":           &q.Subscriptions,
		"streams":                 &q.Streams,
		"shards":                  &q.Shards,
		"stored_bytes":            &q.StoredBytes,
		"namespaces":              &q.Namespaces,
		"auto_created_streams":    &q.AutoCreatedStreams,
		"groups":                  &q.Groups,
		"keys":                    &q.Keys,
		"records_in_flight":       &q.RecordsInFlight,
		"catalog_changes_per_sec": &q.CatalogChangesPerSec,
		"transactional_ids":       &q.TransactionalIDs,
	}
}

// A RefreshTokenReplay revokes a refresh token chain after one of its tokens was used twice. The revocation can
// be forgotten after RevokedUntilUnix, when all tokens of the chain have expired.
type RefreshTokenReplay struct {
	ChainID          string `json:"chain_id"`
	DetectedUnix     int64  `json:"detected_unix"`
	RevokedUntilUnix int64  `json:"until_unix"`
}

// A Change adds, updates or removes one entry of a Tenant. Exactly one of the fields from Rule to
// TokenReplay is set. Its JSON form is stored in the catalog journal.
type Change struct {
	Rule        *Rule        `json:"rule,omitempty"`
	RoleBinding *RoleBinding `json:"grouping,omitempty"`
	Key         *APIKey      `json:"key,omitempty"`    // removal needs only the name
	Issuer      *Issuer      `json:"issuer,omitempty"` // removal needs only the URL
	User        *User        `json:"user,omitempty"`
	DenySubject string       `json:"deny,omitempty"` // principal or group; "*" revokes all existing felix tokens
	// SigningKeyGeneration activates the given signing key, or retires it if Remove is set. The value
	// 0 stages a new key, which is published but does not sign yet.
	SigningKeyGeneration *uint64              `json:"signing_generation,omitempty"`
	Quota                *Quota               `json:"quota,omitempty"`
	IdentityQuota        *IdentityQuotaChange `json:"identity_quota,omitempty"`
	TokenReplay          *RefreshTokenReplay  `json:"replay,omitempty"`
	Remove               bool                 `json:"remove,omitempty"`
	// CreateOnly makes the change fail if an API key with the same name exists. Otherwise such a
	// change rotates that key's secret.
	CreateOnly bool `json:"create_only,omitempty"`
	// IfKeyRevision, unless it is 0, makes the change fail if the API key has another revision. It is not stored.
	IfKeyRevision uint64 `json:"-"`
	// MayPrecedeIdentity allows a rule or quota for an identity that does not exist yet. It is not stored.
	MayPrecedeIdentity bool `json:"-"`
	// Resets lists the identities that lose their rules, roles and quotas before the change takes effect.
	// Tenant.CompleteChange sets it.
	Resets []string `json:"resets,omitempty"`
}

// Apply applies a change that CheckChange has accepted. The revision must be greater than all
// earlier revisions.
func (t *Tenant) Apply(c *Change, revision uint64) {
	if t.CreatedRevision == 0 {
		t.CreatedRevision = revision
		t.ActiveSigningKeyGeneration = revision
		t.SigningKeyGenerations = []uint64{revision}
	}
	t.Revision = revision
	t.resetIdentities(c)
	switch {
	case c.Rule != nil:
		addOrRemoveListItem(&t.Rules, c.Rule.Subject, c.Rule.permission(), c.Remove)
	case c.RoleBinding != nil:
		addOrRemoveListItem(&t.RolesBySubject, c.RoleBinding.User, c.RoleBinding.Role, c.Remove)
	case c.Key != nil && c.Remove:
		delete(t.APIKeys, c.Key.Name)
		delete(t.Rules, keySubjectPrefix+c.Key.Name) // a new key with this name must inherit nothing
		delete(t.RolesBySubject, keySubjectPrefix+c.Key.Name)
	case c.Key != nil:
		k := *c.Key
		existing := t.APIKeys[k.Name]
		k.Revision = existing.Revision
		switch {
		case string(k.Hash) == string(existing.Hash):
			k.PreviousHash = existing.PreviousHash
			k.PreviousExpiresUnix = existing.PreviousExpiresUnix
		case k.PreviousExpiresUnix > 0:
			// The overlap never extends the life of the old secret.
			k.PreviousHash = existing.Hash
			k.PreviousExpiresUnix = min(k.PreviousExpiresUnix, cmp.Or(existing.ExpiresUnix, k.PreviousExpiresUnix))
		default:
			k.Revision = revision // revokes tokens that were obtained with the old secret
		}
		setEntry(&t.APIKeys, k.Name, k)
	case c.User != nil:
		user := t.Users[c.User.Name].withChange(c.User, c.Remove, revision)
		setEntry(&t.Users, user.Name, user)
		if len(user.Credentials) == 0 {
			delete(t.Users, user.Name)
		}
	case c.Issuer != nil && c.Remove:
		delete(t.Issuers, c.Issuer.URL)
	case c.Issuer != nil:
		// An update keeps existing sessions, unless it removes an audience or changes the claim
		// mappings. Accepted tokens could then be invalid or identify a different user.
		i := *c.Issuer
		existing := t.Issuers[i.URL]
		audienceRemoved := slices.ContainsFunc(existing.Audiences, func(a string) bool {
			return !slices.Contains(i.Audiences, a)
		})
		i.Revision = existing.Revision
		if i.Revision == 0 || audienceRemoved || i.Claims != existing.Claims {
			i.Revision = revision
		}
		setEntry(&t.Issuers, i.URL, i)
	case c.DenySubject != "" && c.Remove:
		setEntry(&t.MinTokenRevisions, c.DenySubject, revision)
		if len(t.MinTokenRevisions) > MaxDenylistEntries || totalMapKeyBytes(t.MinTokenRevisions) > maxMinTokenRevisionsBytes {
			t.MinTokenRevisions = map[string]uint64{"*": revision}
		}
		delete(t.Denylist, c.DenySubject)
	case c.DenySubject != "":
		setEntry(&t.Denylist, c.DenySubject, revision)
	case c.SigningKeyGeneration != nil && c.Remove:
		t.SigningKeyGenerations = cloneWithout(t.SigningKeyGenerations, *c.SigningKeyGeneration)
	case c.SigningKeyGeneration != nil && *c.SigningKeyGeneration == 0:
		if t.CreatedRevision < revision { // otherwise the first key was created above
			t.SigningKeyGenerations = append(t.SigningKeyGenerations, revision)
		}
	case c.SigningKeyGeneration != nil:
		t.ActiveSigningKeyGeneration = *c.SigningKeyGeneration
	case c.Quota != nil:
		t.Quota = *c.Quota
	case c.IdentityQuota != nil && c.IdentityQuota.resultIn(t) == IdentityQuota{}:
		delete(t.IdentityQuotas, c.IdentityQuota.Principal)
	case c.IdentityQuota != nil:
		setEntry(&t.IdentityQuotas, c.IdentityQuota.Principal, c.IdentityQuota.resultIn(t))
	case c.TokenReplay != nil:
		maps.DeleteFunc(t.RevokedRefreshChains, func(_ string, until int64) bool { return until < c.TokenReplay.DetectedUnix })
		setEntry(&t.RevokedRefreshChains, c.TokenReplay.ChainID, c.TokenReplay.RevokedUntilUnix)
	}
	t.forgetIncarnations(c)
	t.updateIndex(c)
}

// IsRevocation reports whether the change can take access away: it removes or denies something, or
// may replace the secret of an API key or a password.
func (c *Change) IsRevocation() bool {
	switch {
	case c.DenySubject != "":
		return !c.Remove
	case c.Key != nil:
		return !c.CreateOnly
	case c.User != nil:
		return true
	}
	return c.TokenReplay != nil || c.Remove && c.Quota == nil
}

// Issuer returns the issuer with the given URL, with its field Tenant set.
func (t *Tenant) Issuer(url string) (issuer Issuer, ok bool) {
	issuer, ok = t.Issuers[url]
	issuer.Tenant = t.Name
	return issuer, ok
}

// MinCredentialRevision returns the oldest tenant revision whose credentials are still valid for an
// API key, user or issuer. The argument is a value of Identity.AuthenticatedBy. The result ok is false if
// it does not exist; ok is always true for an empty argument.
func (t *Tenant) MinCredentialRevision(via string) (revision uint64, ok bool) {
	if name, isKey := strings.CutPrefix(via, keySubjectPrefix); isKey {
		k, ok := t.APIKeys[name]
		return k.Revision, ok
	}
	if name, isUser := strings.CutPrefix(via, UserSubjectPrefix); isUser {
		u, ok := t.Users[name]
		return u.Revision, ok
	}
	i, ok := t.Issuers[via]
	return i.Revision, ok || via == ""
}

// IsUnknownKey reports whether subject has the form key:NAME and the tenant has no such API key.
func (t *Tenant) IsUnknownKey(subject string) bool {
	name, isKey := strings.CutPrefix(subject, keySubjectPrefix)
	_, exists := t.APIKeys[name]
	return isKey && !exists
}

// KeyExpiry returns when the last secret of the API key key:NAME expires, in Unix seconds. It returns
// 0 if the key never expires or subject is not an existing key.
func (t *Tenant) KeyExpiry(subject string) int64 {
	name, isKey := strings.CutPrefix(subject, keySubjectPrefix)
	key := t.APIKeys[name]
	if !isKey || key.ExpiresUnix == 0 {
		return 0
	}
	return max(key.ExpiresUnix, key.PreviousExpiresUnix)
}

func totalMapKeyBytes(m map[string]uint64) (n int) {
	for key := range m {
		n += len(key)
	}
	return n
}

func setEntry[V any](m *map[string]V, key string, v V) {
	if *m == nil {
		*m = make(map[string]V)
	}
	(*m)[key] = v
}

// addOrRemoveListItem adds v to the list at key, or removes it. It never overwrites existing elements, so a
// shallow copy of m can share the lists.
func addOrRemoveListItem[V comparable](m *map[string][]V, key string, v V, remove bool) {
	if !remove {
		setEntry(m, key, append((*m)[key], v))
	} else if list := cloneWithout((*m)[key], v); len(list) > 0 {
		(*m)[key] = list
	} else {
		delete(*m, key)
	}
}

func cloneWithout[V comparable](list []V, v V) []V {
	return slices.DeleteFunc(slices.Clone(list), func(other V) bool { return other == v })
}

// WithChange is like Apply, but returns the result as a new tenant and leaves t unchanged. The two
// tenants share the tables that c does not affect, so Apply must not be called on either of them.
func (t *Tenant) WithChange(c *Change, revision uint64) *Tenant {
	next := t.shallowCopy()
	switch {
	case c.Rule != nil:
		next.Rules = cloneLists(t.Rules, c.Rule.Subject)
	case c.RoleBinding != nil:
		next.RolesBySubject = cloneLists(t.RolesBySubject, c.RoleBinding.User)
	case c.Key != nil:
		next.APIKeys = maps.Clone(t.APIKeys)
		if c.Remove {
			next.Rules = maps.Clone(t.Rules)
			next.RolesBySubject = maps.Clone(t.RolesBySubject)
		}
	case c.User != nil:
		next.Users = maps.Clone(t.Users)
	case c.IdentityQuota != nil:
		next.IdentityQuotas = maps.Clone(t.IdentityQuotas)
	case c.Issuer != nil:
		next.Issuers = maps.Clone(t.Issuers)
	case c.DenySubject != "":
		next.Denylist = maps.Clone(t.Denylist)
		next.MinTokenRevisions = maps.Clone(t.MinTokenRevisions)
	case c.TokenReplay != nil:
		next.RevokedRefreshChains = maps.Clone(t.RevokedRefreshChains)
	}
	next.Apply(c, revision)
	return next
}

// WithoutPasswords returns a tenant in which the credentials of all users are disabled. It shares its other tables with
// t.
func (t *Tenant) WithoutPasswords() *Tenant {
	next := t.shallowCopy()
	next.Users = nil
	for name, user := range t.Users {
		user.Credentials = maps.Clone(user.Credentials)
		for mechanism, c := range user.Credentials {
			user.Credentials[mechanism] = c.Disabled(mechanism)
		}
		setEntry(&next.Users, name, user)
	}
	return next
}

func (t *Tenant) shallowCopy() *Tenant {
	next := &Tenant{
		Name: t.Name, CreatedRevision: t.CreatedRevision, Revision: t.Revision, Quota: t.Quota, Users: t.Users,
		Rules: t.Rules, RolesBySubject: t.RolesBySubject, APIKeys: t.APIKeys, Issuers: t.Issuers,
		Denylist: t.Denylist, MinTokenRevisions: t.MinTokenRevisions, RevokedRefreshChains: t.RevokedRefreshChains,
		SigningKeyGenerations:      slices.Clone(t.SigningKeyGenerations),
		ActiveSigningKeyGeneration: t.ActiveSigningKeyGeneration,
		IdentityQuotas:             t.IdentityQuotas,
		Incarnations:               t.Incarnations,
	}
	next.index.Store(t.index.Load())
	return next
}

// cloneLists returns a shallow copy of m in which an append to the list at key does not affect m.
func cloneLists[V any](m map[string][]V, key string) map[string][]V {
	clone := maps.Clone(m)
	if list, ok := clone[key]; ok {
		clone[key] = slices.Clip(list)
	}
	return clone
}
