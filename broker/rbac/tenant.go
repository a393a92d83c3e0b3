package rbac

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// A Tenant is what the changes of one tenant have made. Its JSON is its snapshot. Only Apply changes it; whoever reads
// it meanwhile needs the lock of whoever keeps it.
type Tenant struct {
	Name            string                  `json:"name"`
	CreatedRevision uint64                  `json:"created_revision"`  // revision of its first change: a later tenant of that name has another
	Revision        uint64                  `json:"revision"`          // of its last change; in the tokens that are made from it
	Rules           map[string][]Permission `json:"rules,omitempty"`   // by subject
	Roles           map[string][]string     `json:"roles,omitempty"`   // by subject
	Keys            map[string]Key          `json:"keys,omitempty"`    // by name
	Issuers         map[string]Issuer       `json:"issuers,omitempty"` // by URL
	// Denylist principals may do nothing, whatever they present, by the revision that barred them. Tokens of felix that are
	// older than that of * are void.
	Denylist map[string]uint64 `json:"denylist,omitempty"`
	// TokenCutoffs has the revisions of bars that were lifted: tokens of felix and refresh tokens that are older stay void.
	// When they are too many, * stands for them.
	TokenCutoffs map[string]uint64 `json:"token_cutoffs,omitempty"`
	// RevokedChains has the chains of refresh tokens that were ended, each until its tokens have expired, in Unix seconds.
	RevokedChains map[string]int64 `json:"revoked_chains,omitempty"`
	// SigningGenerations are those of the signing keys that verify, by the revisions that made them. Active signs.
	SigningGenerations []uint64 `json:"signing_generations"`
	ActiveGeneration   uint64   `json:"active_generation"`
	Quota              Quota    `json:"quota,omitzero"`
}

// NewTenant returns a tenant without changes. Its life begins with the first.
func NewTenant(name string) *Tenant { return &Tenant{Name: name} }

// A Rule gives a subject a permission.
type Rule struct {
	Subject string `json:"subject"`
	Object  string `json:"object"`
	Action  string `json:"action"`
}

// String is for messages.
func (r *Rule) String() string {
	return fmt.Sprintf("rule for %s with %s on %s", r.Subject, r.Action, r.Object)
}

func (r *Rule) permission() Permission { return Permission(r.Action + ":" + r.Object) }

func ruleOf(subject string, p Permission) Rule {
	action, object, _ := strings.Cut(string(p), ":")
	return Rule{Subject: subject, Object: object, Action: action}
}

// A Grouping gives a subject what a role has.
type Grouping struct {
	User string `json:"user"`
	Role string `json:"role"`
}

// A Key is an API key without its secret. Its principal is key:NAME.
type Key struct {
	Name        string `json:"name"`
	Hash        []byte `json:"hash"`                   // SHA-256 of the key's text
	ExpiresUnix int64  `json:"expires_unix,omitempty"` // Unix seconds; 0: never
	// PreviousHash is the hash before, until PreviousExpiresUnix. A Change gives PreviousExpiresUnix only.
	PreviousHash        []byte `json:"previous_hash,omitempty"`
	PreviousExpiresUnix int64  `json:"previous_expires_unix,omitempty"`
	Revision            uint64 `json:"revision,omitempty"` // from which it vouches; not given in a Change
}

// An Issuer is an identity provider whose tokens are accepted. Its JSON is that of the published API.
type Issuer struct {
	URL          string          `json:"issuer"`
	Audiences    []string        `json:"audiences"`
	DiscoveryURL string          `json:"discovery_url,omitempty"` // none: URL/.well-known/openid-configuration
	JWKSURL      string          `json:"jwks_url,omitempty"`
	JWKS         json.RawMessage `json:"jwks,omitempty"` // the keys themselves, for providers that cannot be asked
	Claims       ClaimMappings   `json:"claim_mappings,omitzero"`
	Console      ConsoleClient   `json:"console,omitzero"`
	Revision     uint64          `json:"revision,omitempty"` // from which it vouches; not given in a Change
}

// A ConsoleClient is the public client at a provider as which the console signs people in.
type ConsoleClient struct {
	ClientID string `json:"client_id"`        // none: the console does not offer this provider
	Scopes   string `json:"scopes,omitempty"` // with spaces between them; none: openid
}

// ClaimMappings name the claims that say who somebody is. A path into nested claims has dots.
type ClaimMappings struct {
	Subject string `json:"subject_claim,omitempty"` // none: sub
	Groups  string `json:"groups_claim,omitempty"`  // none: the tokens name no groups
}

// A Quota bounds what a tenant uses of all brokers. Zero fields bound nothing, except that publishing is then bounded
// as the broker is configured.
type Quota struct {
	PublishBytesPerSec   int64 `json:"bytes_per_sec"`
	PublishRecordsPerSec int64 `json:"msgs_per_sec"`
	DeliverBytesPerSec   int64 `json:"delivered_bytes_per_sec"`
	Connections          int64 `json:"connections"`
	Subscriptions        int64 `json:"subscriptions"`
	Streams              int64 `json:"streams"` // caches included
	Shards               int64 `json:"shards"`
	StoredBytes          int64 `json:"stored_bytes"`
}

// A Replay voids the tokens of a chain whose refresh token has come twice. Times are Unix seconds.
type Replay struct {
	ChainID      string `json:"chain_id"`
	DetectedUnix int64  `json:"detected_unix"`
	UntilUnix    int64  `json:"until_unix"`
}

// A Change is one change of a tenant: one of its fields, which is taken away if Remove says so.
type Change struct {
	Rule     *Rule     `json:"rule,omitempty"`
	Grouping *Grouping `json:"grouping,omitempty"`
	Key      *Key      `json:"key,omitempty"`    // removed by its name
	Issuer   *Issuer   `json:"issuer,omitempty"` // removed by its URL
	Deny     string    `json:"deny,omitempty"`   // a principal; * voids the tokens of felix that exist
	// SigningGeneration makes the generation sign that it names; 0 makes a new one that verifies and does not sign yet.
	SigningGeneration *uint64 `json:"signing_generation,omitempty"`
	Quota             *Quota  `json:"quota,omitempty"`
	Replay            *Replay `json:"replay,omitempty"`
	Remove            bool    `json:"remove,omitempty"`
	// CreateOnly refuses a key whose name is taken, in place of another secret for that one.
	CreateOnly bool `json:"create_only,omitempty"`
}

// Apply carries out a change that Check has let pass. The revision is above all before it.
func (t *Tenant) Apply(c *Change, revision uint64) {
	if t.CreatedRevision == 0 {
		t.CreatedRevision, t.ActiveGeneration, t.SigningGenerations = revision, revision, []uint64{revision}
	}
	t.Revision = revision
	switch {
	case c.Rule != nil:
		updateList(&t.Rules, c.Rule.Subject, c.Rule.permission(), c.Remove)
	case c.Grouping != nil:
		updateList(&t.Roles, c.Grouping.User, c.Grouping.Role, c.Remove)
	case c.Key != nil && c.Remove:
		delete(t.Keys, c.Key.Name)
		delete(t.Rules, keyPrefix+c.Key.Name) // so that the next key of that name begins with nothing
		delete(t.Roles, keyPrefix+c.Key.Name)
	case c.Key != nil:
		k, existing := *c.Key, t.Keys[c.Key.Name]
		switch k.Revision = existing.Revision; {
		case string(k.Hash) == string(existing.Hash):
			k.PreviousHash, k.PreviousExpiresUnix = existing.PreviousHash, existing.PreviousExpiresUnix
		case k.PreviousExpiresUnix > 0:
			k.PreviousHash, k.PreviousExpiresUnix = existing.Hash, min(k.PreviousExpiresUnix, cmp.Or(existing.ExpiresUnix, k.PreviousExpiresUnix))
		default:
			k.Revision = revision // what was made with the old secret is void
		}
		setEntry(&t.Keys, k.Name, k)
	case c.Issuer != nil && c.Remove:
		delete(t.Issuers, c.Issuer.URL)
	case c.Issuer != nil:
		// A correction throws nobody out, unless tokens that were accepted would not be now, or for somebody else.
		i, existing := *c.Issuer, t.Issuers[c.Issuer.URL]
		audienceRemoved := slices.ContainsFunc(existing.Audiences, func(a string) bool { return !slices.Contains(i.Audiences, a) })
		if i.Revision = existing.Revision; i.Revision == 0 || audienceRemoved || i.Claims != existing.Claims {
			i.Revision = revision
		}
		setEntry(&t.Issuers, i.URL, i)
	case c.Deny != "" && c.Remove:
		setEntry(&t.TokenCutoffs, c.Deny, revision)
		if len(t.TokenCutoffs) > MaxDenylistEntries || totalKeyBytes(t.TokenCutoffs) > maxTokenCutoffBytes {
			t.TokenCutoffs = map[string]uint64{"*": revision}
		}
		delete(t.Denylist, c.Deny)
	case c.Deny != "":
		setEntry(&t.Denylist, c.Deny, revision)
	case c.SigningGeneration != nil && c.Remove:
		t.SigningGenerations = without(t.SigningGenerations, *c.SigningGeneration)
	case c.SigningGeneration != nil && *c.SigningGeneration == 0:
		if t.CreatedRevision < revision { // else it has just got its first
			t.SigningGenerations = append(t.SigningGenerations, revision)
		}
	case c.SigningGeneration != nil:
		t.ActiveGeneration = *c.SigningGeneration
	case c.Quota != nil:
		t.Quota = *c.Quota
	case c.Replay != nil:
		maps.DeleteFunc(t.RevokedChains, func(_ string, until int64) bool { return until < c.Replay.DetectedUnix })
		setEntry(&t.RevokedChains, c.Replay.ChainID, c.Replay.UntilUnix)
	}
}

// ValidFrom returns the revision from which something vouches for identities (see Identity.Via), false when it does not.
func (t *Tenant) ValidFrom(via string) (revision uint64, ok bool) {
	if name, isKey := strings.CutPrefix(via, keyPrefix); isKey {
		k, ok := t.Keys[name]
		return k.Revision, ok
	}
	i, ok := t.Issuers[via]
	return i.Revision, ok || via == ""
}

// IsUnknownKey reports whether subject has the form key:NAME and the tenant has no such API key.
func (t *Tenant) IsUnknownKey(subject string) bool {
	name, isKey := strings.CutPrefix(subject, keyPrefix)
	_, exists := t.Keys[name]
	return isKey && !exists
}

// KeyExpiry returns when the last secret of the API key key:NAME expires, in Unix seconds. It returns
// 0 if the key never expires or subject is not an existing key.
func (t *Tenant) KeyExpiry(subject string) int64 {
	name, isKey := strings.CutPrefix(subject, keyPrefix)
	key := t.Keys[name]
	if !isKey || key.ExpiresUnix == 0 {
		return 0
	}
	return max(key.ExpiresUnix, key.PreviousExpiresUnix)
}

func totalKeyBytes(m map[string]uint64) (n int) {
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

// updateList changes one of the lists of m. What is in a list is never overwritten, so that a copy of m can share them.
func updateList[V comparable](m *map[string][]V, key string, v V, remove bool) {
	if !remove {
		setEntry(m, key, append((*m)[key], v))
	} else if list := without((*m)[key], v); len(list) > 0 {
		(*m)[key] = list
	} else {
		delete(*m, key)
	}
}

func without[V comparable](list []V, v V) []V {
	return slices.DeleteFunc(slices.Clone(list), func(other V) bool { return other == v })
}

// previewChange returns what a change would make.
func (t *Tenant) previewChange(c *Change) *Tenant {
	next := *t
	next.Rules, next.Roles, next.Keys = maps.Clone(t.Rules), maps.Clone(t.Roles), maps.Clone(t.Keys)
	next.Issuers, next.Denylist, next.TokenCutoffs = maps.Clone(t.Issuers), maps.Clone(t.Denylist), maps.Clone(t.TokenCutoffs)
	next.Apply(c, t.Revision+1)
	return &next
}
