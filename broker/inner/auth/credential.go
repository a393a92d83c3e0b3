package auth

import (
	"cmp"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"felix/broker/api"
	"felix/broker/rbac"
)

// Errors of this package wrap one of these, or rights.ErrForbidden for a token of another tenant. They hold nothing
// secret.
var (
	ErrUnauthenticated = errors.New("unauthenticated")
	ErrRevoked         = errors.New("revoked")
	ErrBusy            = errors.New("try again")
	ErrSessionExpired  = errors.New("the session has ended") // by its age: another stream gets another one
)

// Audiences of tokens. API keys, certificates and tokens of providers are for both.
const (
	AudienceBroker       = api.AudienceBroker
	AudienceControlPlane = api.AudienceControlPlane
)

const (
	maxTokenBytes            = api.MaxTokenBytes
	maxClockSkew             = time.Minute // of the clocks of providers
	maxProviderTokenLifetime = 24 * time.Hour
)

// Config is what credentials are verified with. Its functions may be called from any goroutine and must not block.
type Config struct {
	// AllowAll reports whether whoever comes may do everything (auth: any). Where it changes, Sessions.Invalidate("") follows. Nil
	// means never.
	AllowAll func() bool
	// LocalCheck returns why this broker rejects a credential regardless of the catalog. Sessions.Invalidate must be called when
	// its answers change. Nil accepts all.
	LocalCheck func(*Credential) error
	// Secrets are what the keys of our tokens derive from, by number. The highest signs, the others still verify. One that
	// is empty is retired: sessions that are open go on, which end when its number is gone.
	Secrets func() map[uint32][]byte
	// AdminKeyHash returns the SHA-256 of a key that may do everything, nil when there is none.
	AdminKeyHash func() []byte
	// ClientCAs returns those who sign the certificates of clients, nil when there are none.
	ClientCAs func() *x509.CertPool
	// ProviderKeys returns the cached keys of an issuer, nil when there are none yet. Where they lack the one that a token
	// names, it has them fetched again; kid is empty when there is no token. The last keys count while a provider is away.
	ProviderKeys func(i *rbac.Issuer, kid string) []jose.JSONWebKey
	// Algorithms of providers' tokens. Nil means RS256 and ES256.
	Algorithms []jose.SignatureAlgorithm
	// ExpiryGrace is how long open streams go on when their token has expired.
	ExpiryGrace time.Duration
	// AcquireVerifySlot waits until there is time to verify something that was not seen before, and is told how that went, so that
	// forged tokens cannot have all the time there is. Nil: there always is. This one may block; it returns nil
	// when too many wait.
	AcquireVerifySlot func() (done func(error))
}

// Request is what a client shows for a tenant.
type Request struct {
	Tenant, Token string
	Audience      string // Broker or AudienceControlPlane: what it is shown to
	// Certificates are its own, whose key TLS has seen, and those behind it. They count without a token.
	Certificates []*x509.Certificate
}

// A Kind is what was presented.
type Kind uint8

// The kinds that can be exchanged for a token of felix. The others have the zero Kind.
const (
	APIKey Kind = iota + 1
	ProviderToken
)

// A Credential is what was presented, verified.
type Credential struct {
	rbac.Identity
	Kind    Kind
	Expires time.Time // zero: never
	// GroupsOmitted: the provider has left out the groups because they are too many.
	GroupsOmitted bool

	revision      uint64                         // of the tenant when the token was made, or was seen
	stillValid    func(t *rbac.Tenant) bool      // nil: as long as Via vouches for it
	currentExpiry func(t *rbac.Tenant) time.Time // Expires, where it can change; nil where it cannot
}

// Verify checks what is presented against its tenant.
func (c *Config) Verify(t *rbac.Tenant, p Request, now time.Time) (cred *Credential, err error) {
	token := p.Token
	switch {
	case c.AllowAll != nil && c.AllowAll():
		cred = &Credential{Identity: rbac.Identity{Root: true}, stillValid: func(*rbac.Tenant) bool { return c.AllowAll() }}
	case token == "" && len(p.Certificates) > 0:
		cred, err = c.verifyCertificate(p.Certificates, now)
	case token == "":
		err = unauthenticatedf("no token; give an API key (felix key create) or the token of an identity provider")
	case len(token) > maxTokenBytes:
		err = unauthenticatedf("the token has %d bytes, and may have %d", len(token), maxTokenBytes)
	case c.isAdminKey(sha256.Sum256([]byte(token))):
		hash := sha256.Sum256([]byte(token))
		cred = &Credential{Identity: rbac.Identity{Root: true, Principal: "root"},
			stillValid: func(*rbac.Tenant) bool { return c.isAdminKey(hash) }}
	case strings.HasPrefix(token, api.KeyPrefix):
		cred, err = verifyKey(t, token)
	default:
		cred, err = c.verifyJWT(t, p, now)
	}
	if err != nil {
		return nil, err
	}
	cred.Tenant, cred.revision = t.Name, cmp.Or(cred.revision, t.Revision)
	if err := cmp.Or(cred.Check(t), checkExpiry(cred.Expires, now)); err != nil {
		return nil, principalError{err, cred.Principal}
	}
	return cred, nil
}

// A principalError refuses somebody whose credential is genuine.
type principalError struct {
	error
	principal string
}

func (e principalError) Unwrap() error { return e.error }

// PrincipalOf returns whom an error refuses, "" where that is not proven.
func PrincipalOf(err error) string {
	known, _ := errors.AsType[principalError](err)
	return known.principal
}

func checkExpiry(at, now time.Time) error {
	if at.IsZero() || now.Before(at) {
		return nil
	}
	return unauthenticatedf("what was presented expired %v ago; get another one", now.Sub(at).Round(time.Second))
}

func unauthenticatedf(format string, args ...any) error {
	return fmt.Errorf("%w: "+format, append([]any{ErrUnauthenticated}, args...)...)
}

// Check reports whether a credential that was verified is still good.
func (c *Credential) Check(t *rbac.Tenant) error {
	if since, ok := t.ValidFrom(c.Via); !ok || since > c.revision || c.stillValid != nil && !c.stillValid(t) {
		return fmt.Errorf("%w: what vouched for %s is gone", ErrRevoked, cmp.Or(c.Principal, "clients without a token"))
	}
	if _, revoked := t.RevokedChains[c.ChainID]; revoked {
		return fmt.Errorf("%w: a refresh token of this login was used twice; log in again", ErrRevoked)
	}
	for _, subject := range append([]string{c.Principal}, c.Groups...) {
		if _, denied := t.Denylist[subject]; denied && !c.Root {
			return fmt.Errorf("%w: %s is denied", ErrRevoked, subject)
		}
	}
	return nil
}

// ExpiresAt returns when it expires, zero for never. For an API key that can change.
func (c *Credential) ExpiresAt(t *rbac.Tenant) time.Time {
	if c.currentExpiry != nil {
		return c.currentExpiry(t)
	}
	return c.Expires
}

func (c *Config) isAdminKey(hash [sha256.Size]byte) bool {
	return c.AdminKeyHash != nil && subtle.ConstantTimeCompare(c.AdminKeyHash(), hash[:]) == 1
}

// claims are those of our tokens, and what tells whose a token is.
type claims struct {
	jwt.Claims
	Tenant      string            `json:"tid"`
	Permissions []rbac.Permission `json:"perms,omitzero"` // its bound
	Groups      []string          `json:"groups,omitempty"`
	Via         string            `json:"via,omitempty"`
	ChainID     string            `json:"sid,omitempty"`
	Revision    uint64            `json:"rev"` // of the tenant when it was made
}

// verifyJWT finds out who has signed a token.
func (c *Config) verifyJWT(t *rbac.Tenant, p Request, now time.Time) (*Credential, error) {
	parts := strings.SplitN(p.Token, ".", 6)
	if len(parts) == 5 {
		return nil, unauthenticatedf("the token is encrypted; send the ID token, or have the provider give signed access tokens (JWT)")
	}
	if len(parts) != 3 {
		return nil, unauthenticatedf("this is no API key and no signed JWT; an opaque token cannot be read: send the ID token")
	}
	var tokenClaims claims
	body, err := base64URL.DecodeString(parts[1])
	if err == nil {
		err = json.Unmarshal(body, &tokenClaims)
	}
	if err != nil && tokenClaims.Issuer != felixIssuer {
		err = json.Unmarshal(body, &tokenClaims.Claims) // a provider may mean something else by the names of our claims
	}
	switch {
	case err != nil:
		return nil, unauthenticatedf("the token is no JWT")
	case tokenClaims.Issuer == felixIssuer:
		return c.verifyFelixToken(t, p, parts, &tokenClaims)
	}
	i, ok := t.Issuers[tokenClaims.Issuer]
	if !ok {
		return nil, unauthenticatedf("the token is from %.200q, and tenant %q does not know that issuer; its administrator can "+
			"add it, exactly so (felix issuer add)", tokenClaims.Issuer, t.Name)
	}
	return c.verifyProviderToken(t, &i, p.Token, now)
}

// base64URL refuses trailing bits, so that a token has one text.
var base64URL = base64.RawURLEncoding.Strict()

// containsAny reports whether two lists have something in common.
func containsAny(a, b []string) bool {
	return slices.ContainsFunc(a, func(s string) bool { return slices.Contains(b, s) })
}
