package auth

import (
	"cmp"
	"context"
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
	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
)

// Authentication errors wrap these sentinel errors, or rbac.ErrForbidden for a token of another
// tenant. Their messages contain no secrets.
var (
	ErrUnauthenticated = errors.New("unauthenticated")
	ErrRevoked         = errors.New("revoked")
	ErrBusy            = errors.New("try again")
	// ErrSessionExpired ends a session whose API key or certificate has expired, or whose token
	// expired more than Config.ExpiryGrace ago. The client can reconnect with a new credential.
	ErrSessionExpired = errors.New("session expired")
)

// Audiences of felix tokens. API keys, certificates and provider tokens are valid for both.
const (
	AudienceBroker       = api.AudienceBroker
	AudienceControlPlane = api.AudienceControlPlane
)

const (
	maxTokenBytes = rbac.MaxTokenBytes
	// maxGroupsBytes limits the subject names of a provider token's groups. Each name repeats the
	// issuer's URL, so together they can be far longer than the token.
	maxGroupsBytes           = 512 << 10
	maxClockSkew             = time.Minute // tolerated between a provider and this broker
	maxProviderTokenLifetime = 24 * time.Hour
)

// Config holds the keys and policies for verifying credentials and issuing tokens. Its functions
// may be called from any goroutine and, except for AcquireVerifySlot, must not block.
type Config struct {
	// IsAuthDisabled reports whether authentication is disabled, so that every client has all
	// permissions. Call Sessions.Invalidate("") when its result changes. Nil means false.
	IsAuthDisabled func() bool
	// CheckAnonymous returns an error if a client may not make use of disabled authentication. It receives the
	// context of Sessions.Open. Nil admits all clients.
	CheckAnonymous func(context.Context) error
	// CheckCredentialLocally returns an error if this broker rejects an otherwise valid credential,
	// for example because of its local denylist. Call Sessions.Invalidate when its results
	// change. Nil accepts all credentials.
	CheckCredentialLocally func(*Credential) error
	// SigningSecrets returns the secrets from which token signing keys are derived, keyed by
	// version. The highest version signs new tokens, and all versions verify tokens. An empty
	// secret has been retired: it verifies no further tokens, but sessions that are already open
	// continue until its version is removed from the map.
	SigningSecrets func() map[uint32][]byte
	// DecoySecret returns the secret from which the salts of unknown users are derived. It must be the same on all
	// brokers, and must not change with the signing secrets.
	DecoySecret func() []byte
	// AdminKeyHash returns the SHA-256 hash of the root key, or nil if none is configured.
	AdminKeyHash func() []byte
	// ClientCAs returns the CAs that sign client certificates, or nil if none are configured.
	ClientCAs func() *x509.CertPool
	// OnCertificateVerified, if not nil, receives the chains of each valid client certificate. It must not block.
	OnCertificateVerified func(principal string, chains [][]*x509.Certificate)
	// ProviderKeys returns the cached keys of an issuer, or nil before the first fetch. If they do
	// not include the key ID kid, it starts a fetch in the background; an empty kid does not. The
	// cached keys stay valid while the provider is unreachable.
	ProviderKeys func(i *rbac.Issuer, kid string) []jose.JSONWebKey
	// Algorithms lists the accepted signature algorithms of provider tokens. Nil means RS256 and
	// ES256.
	Algorithms []jose.SignatureAlgorithm
	// ExpiryGrace is how long open client streams continue after their token has expired. It does not
	// extend the life of an API key, a provider's token or a certificate, nor of the tokens obtained with them.
	ExpiryGrace time.Duration
	// MaxSessionBytes limits the memory of the sessions that are in use. Idle sessions may take a
	// further quarter of it. Zero means 16 MiB.
	MaxSessionBytes int64
	// Tenants is charged for the sessions. Nil means a private table.
	Tenants *quota.Table
	// AcquireVerifySlot limits the CPU time spent on uncached credentials, so that forged tokens
	// cannot exhaust it. It blocks until a verification may start, and returns a function to call
	// with the result. It returns nil if too many callers are waiting or ctx ends. A nil AcquireVerifySlot
	// imposes no limit. Callers with different queue names should take turns.
	AcquireVerifySlot func(ctx context.Context, queue string) (done func(error))
	// Elapsed is a monotonic clock. Logins with a password require it.
	Elapsed func() time.Duration
}

// A Request holds the unverified credentials that a client presents for a tenant.
type Request struct {
	Tenant, Token string
	Audience      string // AudienceBroker or AudienceControlPlane
	RemoteAddr    string // the client's IP:PORT, which selects its queue for verification
	// Certificates is the client's chain, leaf first. The TLS handshake must have proved possession
	// of the leaf's key. It is used only if Token is empty.
	Certificates []*x509.Certificate
	// User, if not nil, is presented in place of Token and Certificates.
	User *UserLogin
	// IsForStatus marks a request that only reads the status or the metrics. Its session serves no other request.
	IsForStatus bool
}

// A Kind is the type of a credential.
type Kind uint8

// Kinds of credentials that can be exchanged for a felix token. All others have the zero Kind.
const (
	KindAPIKey        Kind = 1
	KindProviderToken Kind = 2
	KindPassword      Kind = 3
)

// A Credential is a verified API key, password, token or certificate.
type Credential struct {
	rbac.Identity
	Kind    Kind
	Expires time.Time // zero means never
	// GroupsOmittedByProvider reports that the provider left the groups out of the token because there are
	// too many.
	GroupsOmittedByProvider bool
	IsForStatus             bool // see Request

	isCertificate  bool
	tenantRevision uint64                    // tenant revision when the token was issued or first verified
	stillValid     func(t *rbac.Tenant) bool // extra revocation check; may be nil
}

// Verify authenticates a request against the tenant t. It does no I/O and does not cache the
// result.
func (c *Config) Verify(t *rbac.Tenant, p Request, now time.Time) (cred *Credential, err error) {
	token := p.Token
	switch {
	case c.IsAuthDisabled != nil && c.IsAuthDisabled() && !c.isAdminKey(sha256.Sum256([]byte(token))):
		cred = &Credential{Identity: rbac.Identity{Root: true}, stillValid: func(*rbac.Tenant) bool { return c.IsAuthDisabled() }}
	case p.User != nil:
		cred, err = verifyUser(t, p.User)
	case token == "" && len(p.Certificates) > 0:
		cred, err = c.verifyCertificate(p.Certificates, now)
	case token == "":
		err = unauthenticatedf("no token; provide an API key (felix key create), a user's password (felix user set) " +
			"or a token from an identity provider")
	case len(token) > maxTokenBytes:
		err = unauthenticatedf("the token has %d bytes; the limit is %d", len(token), maxTokenBytes)
	case c.isAdminKey(sha256.Sum256([]byte(token))):
		hash := sha256.Sum256([]byte(token))
		cred = &Credential{Identity: rbac.Identity{Root: true, Principal: "root"},
			stillValid: func(*rbac.Tenant) bool { return c.isAdminKey(hash) }}
	case strings.HasPrefix(token, rbac.KeyPrefix):
		cred, err = verifyAPIKey(t, token)
	default:
		cred, err = c.verifyJWT(t, p, now)
	}
	if err != nil {
		return nil, err
	}
	cred.Tenant = t.Name
	cred.IsForStatus = p.IsForStatus
	cred.tenantRevision = cmp.Or(cred.tenantRevision, t.Revision)
	if err := cmp.Or(cred.CheckNotRevoked(t), checkExpiry(cred.Expires, now)); err != nil {
		return nil, principalError{err, cred.Principal}
	}
	return cred, nil
}

// NeedsCatalog reports whether the result of Verify for p depends on the tenant's state. It does not if authentication
// is disabled, or if p has the root key or no credential at all.
func (c *Config) NeedsCatalog(p Request) bool {
	token := strings.TrimSpace(p.Token)
	switch {
	case c.IsAuthDisabled != nil && c.IsAuthDisabled():
		return false
	case token == "":
		return p.User != nil || len(p.Certificates) > 0
	}
	return !c.isAdminKey(sha256.Sum256([]byte(token)))
}

// A principalError is the error for a credential that is authentic but rejected, for example
// because it has expired. It records the credential's principal.
type principalError struct {
	error
	principal string
}

func (e principalError) Unwrap() error { return e.error }

// PrincipalOf returns the principal of the credential that was rejected with err. It returns "" if
// the credential was not authentic.
func PrincipalOf(err error) string {
	known, _ := errors.AsType[principalError](err)
	return known.principal
}

// checkExpiry returns an error if the expiry time has passed. A zero expiry time never passes.
func checkExpiry(expiry, now time.Time) error {
	if expiry.IsZero() || now.Before(expiry) {
		return nil
	}
	return unauthenticatedf("the credential expired %v ago; obtain a new one", now.Sub(expiry).Round(time.Second))
}

// unauthenticatedf formats an error that wraps ErrUnauthenticated.
func unauthenticatedf(format string, args ...any) error {
	return fmt.Errorf("%w: "+format, append([]any{ErrUnauthenticated}, args...)...)
}

// CheckNotRevoked returns an error that wraps ErrRevoked if the credential has been revoked since it was
// verified. It does not check expiry.
func (c *Credential) CheckNotRevoked(t *rbac.Tenant) error {
	since, ok := t.MinCredentialRevision(c.AuthenticatedBy)
	if ok && c.KeySecretID != "" {
		_, ok = c.keySecretExpiry(t)
	}
	if !ok || since > c.tenantRevision || c.stillValid != nil && !c.stillValid(t) {
		if c.Principal == "" {
			return fmt.Errorf("%w: the broker no longer accepts clients without an API key or token", ErrRevoked)
		}
		return fmt.Errorf("%w: the credential of %s is no longer valid", ErrRevoked, c.Principal)
	}
	if _, revoked := t.RevokedRefreshChains[c.RefreshChainID]; revoked {
		return fmt.Errorf("%w: a refresh token of this login was used twice; log in again", ErrRevoked)
	}
	for _, subject := range append([]string{c.Principal}, c.Groups...) {
		if _, denied := t.Denylist[subject]; denied && !c.Root {
			return fmt.Errorf("%w: %s is denied", ErrRevoked, subject)
		}
	}
	return nil
}

// ExpiresAt returns the credential's current expiry time, or the zero time if it never expires. The
// expiry of an API key changes when the key is rotated.
func (c *Credential) ExpiresAt(t *rbac.Tenant) time.Time {
	if c.Kind == KindAPIKey {
		return c.keyExpiresAt(t)
	}
	return c.Expires
}

// TenantRevision returns the revision of the tenant at which the credential was issued or first verified.
func (c *Credential) TenantRevision() uint64 { return c.tenantRevision }

// keyExpiresAt returns when the API key secret, certificate or provider's token behind the credential expires,
// or the zero time if there is none or it never expires.
func (c *Credential) keyExpiresAt(t *rbac.Tenant) time.Time {
	if c.isCertificate {
		return c.Expires
	}
	expiry := cmp.Or(c.VouchedUntilUnix, t.KeyExpiry(c.AuthenticatedBy))
	if c.KeySecretID != "" {
		expiry, _ = c.keySecretExpiry(t) // CheckNotRevoked rejects a secret that no longer exists
	}
	if expiry != 0 {
		return time.Unix(expiry, 0)
	}
	return time.Time{}
}

func (c *Config) isAdminKey(hash [sha256.Size]byte) bool {
	return c.AdminKeyHash != nil && subtle.ConstantTimeCompare(c.AdminKeyHash(), hash[:]) == 1
}

// claims is the payload of a felix token. Provider tokens are also decoded into it, to find their
// issuer.
type claims struct {
	jwt.Claims
	Tenant string `json:"tid"`
	// Permissions is the token's scope. If it is absent, the token is unrestricted.
	Permissions     []rbac.Permission `json:"perms,omitzero"`
	Groups          []string          `json:"groups,omitempty"`
	AuthenticatedBy string            `json:"via,omitempty"`
	KeySecretID     string            `json:"ksid,omitempty"`
	RefreshChainID  string            `json:"sid,omitempty"`
	TenantRevision  uint64            `json:"rev"` // tenant revision when the token was issued

	VouchedUntilUnix int64 `json:"vex,omitempty"`
}

// verifyJWT verifies a felix token or a provider token, depending on its issuer claim.
func (c *Config) verifyJWT(t *rbac.Tenant, p Request, now time.Time) (*Credential, error) {
	parts := strings.SplitN(p.Token, ".", 6)
	if len(parts) == 5 {
		return nil, unauthenticatedf("the token is encrypted; send the ID token, " +
			"or configure the provider to issue signed access tokens (JWT)")
	}
	if len(parts) != 3 {
		return nil, unauthenticatedf("the token is neither an API key nor a signed JWT; " +
			"if it is opaque, send the ID token instead")
	}
	var tokenClaims claims
	body, err := base64URL.DecodeString(parts[1])
	if err == nil {
		err = json.Unmarshal(body, &tokenClaims)
	}
	if err != nil && tokenClaims.Issuer != felixIssuer {
		// a provider may use felix's claim names with other types
		err = json.Unmarshal(body, &tokenClaims.Claims)
	}
	switch {
	case err != nil:
		return nil, unauthenticatedf("the token is not a valid JWT")
	case tokenClaims.Issuer == felixIssuer:
		return c.verifyFelixToken(t, p, parts, &tokenClaims)
	}
	i, ok := t.Issuer(tokenClaims.Issuer)
	if !ok {
		return nil, unauthenticatedf("the token's issuer %.200q is not configured in tenant %q; "+
			"an administrator can add this exact URL (felix issuer add)", tokenClaims.Issuer, t.Name)
	}
	return c.verifyProviderToken(&i, p.Token, now)
}

// base64URL rejects non-zero padding bits, so that each token has a single valid encoding.
var base64URL = base64.RawURLEncoding.Strict()

// containsAny reports whether a and b have a common element.
func containsAny(a, b []string) bool {
	return slices.ContainsFunc(a, func(s string) bool { return slices.Contains(b, s) })
}
