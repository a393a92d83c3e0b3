package auth

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/broker/rbac"
)

// A refresh token is "fxr_" followed by the base64url encoding of three fields:
//
//	storage key  locates the chain. It is one of the tenant's MaxChains slots, of which each
//	             principal can use maxChainsPerPrincipal.
//	proof        is the same in all tokens of a chain and known only to their holders, so that
//	             a third party cannot trigger replay detection and revoke the chain.
//	secret       is valid once. The next secret is derived from it and a salt stored in the chain.
const (
	refreshTokenPrefix = "fxr_"
	storageKeyBytes    = 16
	proofBytes         = 16
	secretBytes        = sha256.Size
)

const (
	// MaxChains is the number of storage slots for the refresh token chains of a tenant.
	MaxChains             = 1 << 18
	maxChainsPerPrincipal = 4096

	chainLifetime = 30 * 24 * time.Hour
	// chainLifetimeWithGroups is shorter because a chain keeps the groups from the time of the
	// login, even if the provider later removes the user from a group.
	chainLifetimeWithGroups = 24 * time.Hour

	// refreshRetryWindow is how long a used token may be presented one more time, so that a retry
	// after a lost response is not mistaken for theft.
	refreshRetryWindow = 30 * time.Second
)

var (
	// ErrInvalidRefreshToken rejects a refresh token. It gives no reason, because the token may be
	// stolen.
	ErrInvalidRefreshToken = fmt.Errorf("%w: the refresh token is not valid; log in again", rbac.ErrForbidden)
	// ErrReplayed reports that a refresh token was reused, which suggests theft. The caller must
	// revoke the chain and its sessions.
	ErrReplayed = errors.New("a refresh token was used again")
)

// A RefreshToken is a decoded refresh token.
type RefreshToken struct{ StorageKey, proof, secret []byte }

// ParseRefreshToken decodes a refresh token. The only error is ErrInvalidRefreshToken.
func ParseRefreshToken(text string) (RefreshToken, error) {
	text, ok := strings.CutPrefix(text, refreshTokenPrefix)
	b, err := base64URL.DecodeString(text)
	if !ok || err != nil || len(b) != storageKeyBytes+proofBytes+secretBytes {
		return RefreshToken{}, ErrInvalidRefreshToken
	}
	return RefreshToken{b[:storageKeyBytes], b[storageKeyBytes:][:proofBytes], b[storageKeyBytes+proofBytes:]}, nil
}

// Text returns the encoded token for the client.
func (r RefreshToken) Text() string {
	return refreshTokenPrefix + base64URL.EncodeToString(slices.Concat(r.StorageKey, r.proof, r.secret))
}

// chainID returns the ID of the token's chain, which is derived from the proof.
func (r RefreshToken) chainID() string { return base64URL.EncodeToString(digest(r.proof)[:proofBytes]) }

// A Chain is the server-side state of a login that successive single-use refresh tokens keep alive.
// The caller stores its JSON form under the token's StorageKey. No token can be reconstructed from
// it.
type Chain struct {
	rbac.Identity
	Audience string    `json:"audience"` // audience of all its tokens; empty allows both
	Revision uint64    `json:"revision"` // tenant revision at login
	Expires  time.Time `json:"expires"`

	Hash       []byte    `json:"hash"`        // SHA-256 of the current secret
	Salt       []byte    `json:"salt"`        // derived the current secret from the previous secret
	RetryUntil time.Time `json:"retry_until"` // end of the previous token's retry window; zero if used up
}

// NewChain starts a chain for a user whom an identity provider has authenticated, and returns it
// with its first token. random must come from a cryptographically secure source.
func NewChain(
	t *rbac.Tenant, id rbac.Identity, audience string, random [64]byte, now time.Time,
) (*Chain, RefreshToken) {
	principalSlot := binary.BigEndian.Uint16(random[62:]) % maxChainsPerPrincipal
	slot := binary.BigEndian.Uint32(digest(fmt.Append(nil, id.Principal, "/", principalSlot))) % MaxChains
	token := RefreshToken{
		StorageKey: digest(fmt.Append(nil, t.Name, "/", slot))[:storageKeyBytes],
		proof:      random[:proofBytes], secret: random[proofBytes:][:secretBytes],
	}
	id.ChainID = token.chainID()
	c := &Chain{Identity: id, Audience: audience, Revision: t.Revision, Expires: now.Add(chainLifetime)}
	c.Hash = digest(token.secret)
	if len(id.Groups) > 0 {
		c.Expires = now.Add(chainLifetimeWithGroups)
	}
	return c, token
}

// Rotate consumes a token, updates the chain and returns the next token. The caller must store the
// updated chain before it releases that token. The error is ErrInvalidRefreshToken or ErrReplayed.
func (c *Chain) Rotate(t *rbac.Tenant, token RefreshToken, salt []byte, now time.Time) (RefreshToken, error) {
	if !hmac.Equal([]byte(token.chainID()), []byte(c.ChainID)) || !now.Before(c.Expires) || !c.isValid(t) {
		return RefreshToken{}, ErrInvalidRefreshToken
	}
	if hmac.Equal(digest(token.secret), c.Hash) {
		next := token.successor(salt)
		c.Hash = digest(next.secret)
		c.Salt = salt
		c.RetryUntil = now.Add(refreshRetryWindow)
		return next, nil
	}
	// The previous token may be retried once, and yields the same successor.
	next := token.successor(c.Salt)
	if hmac.Equal(digest(next.secret), c.Hash) && now.Before(c.RetryUntil) {
		c.Salt = nil
		c.RetryUntil = time.Time{}
		return next, nil
	}
	return RefreshToken{}, ErrReplayed
}

// isValid reports whether the chain belongs to the tenant and has not been revoked.
func (c *Chain) isValid(t *rbac.Tenant) bool {
	as := Credential{Identity: c.Identity, revision: c.Revision}
	return c.Tenant == t.Name && c.Revision >= tokenCutoff(t, &c.Identity) && as.Check(t) == nil
}

func (r RefreshToken) successor(salt []byte) RefreshToken {
	mac := hmac.New(sha256.New, salt)
	mac.Write(r.secret)
	r.secret = mac.Sum(nil)
	return r
}

func digest(b []byte) []byte {
	sum := sha256.Sum256(b)
	return sum[:]
}
