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

// A refresh token is fxr_ and three parts in base64:
//
//	place   where its chain is kept: one of maxChainsPerPrincipal for its principal, among the MaxChains of the tenant
//	proof   the same in all tokens of the chain. Only their holders know it, so a stranger cannot end a chain
//	secret  good once; the next one derives from it and from a salt that only the chain has
const (
	refreshTokenPrefix                       = "fxr_"
	storageKeyBytes, proofBytes, secretBytes = 16, 16, sha256.Size

	// MaxChains bounds the chains of a tenant, maxChainsPerPrincipal those of a principal.
	MaxChains, maxChainsPerPrincipal = 1 << 18, 4096
	// A chain cannot learn that a provider has taken somebody out of a group, so one with groups is short.
	chainLifetime, chainLifetimeWithGroups = 30 * 24 * time.Hour, 24 * time.Hour
	// refreshRetryWindow is how long a token that was used may come once more: a lost answer is no theft.
	refreshRetryWindow = 30 * time.Second
)

var (
	// ErrInvalidRefreshToken refuses a refresh token without saying why, since whoever asks may be a thief.
	ErrInvalidRefreshToken = fmt.Errorf("%w: the refresh token is not valid; log in again", rbac.ErrForbidden)
	// ErrReplayed says that two have had the same token. The caller ends the chain and its sessions.
	ErrReplayed = errors.New("a refresh token was used again")
)

// A RefreshToken is what its text says.
type RefreshToken struct{ StorageKey, proof, secret []byte }

// ParseRefreshToken reads one. The error is ErrInvalidRefreshToken.
func ParseRefreshToken(text string) (RefreshToken, error) {
	text, ok := strings.CutPrefix(text, refreshTokenPrefix)
	b, err := base64URL.DecodeString(text)
	if !ok || err != nil || len(b) != storageKeyBytes+proofBytes+secretBytes {
		return RefreshToken{}, ErrInvalidRefreshToken
	}
	return RefreshToken{b[:storageKeyBytes], b[storageKeyBytes:][:proofBytes], b[storageKeyBytes+proofBytes:]}, nil
}

// Text is what its owner is given.
func (r RefreshToken) Text() string {
	return refreshTokenPrefix + base64URL.EncodeToString(slices.Concat(r.StorageKey, r.proof, r.secret))
}

// chainID is the id of its chain.
func (r RefreshToken) chainID() string { return base64URL.EncodeToString(digest(r.proof)[:proofBytes]) }

// A Chain is one login, which refresh tokens keep alive one after the other. Its JSON is what the caller keeps at the
// token's place; no token can be made of it.
type Chain struct {
	rbac.Identity
	Audience string    `json:"audience"` // of all its tokens; empty: either
	Revision uint64    `json:"revision"` // of the tenant when it began
	Expires  time.Time `json:"expires"`

	Hash       []byte    `json:"hash"`        // of the secret that is good
	Salt       []byte    `json:"salt"`        // with which that derived from the one before
	RetryUntil time.Time `json:"retry_until"` // zero: the one before does not count any more
}

// NewChain begins a chain for somebody whom a provider vouches for, with bytes that nobody can guess.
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
	if c.Hash = digest(token.secret); len(id.Groups) > 0 {
		c.Expires = now.Add(chainLifetimeWithGroups)
	}
	return c, token
}

// Rotate spends a token and returns its successor, which counts once the caller has kept the changed chain. The error is
// ErrInvalidRefreshToken or ErrReplayed.
func (c *Chain) Rotate(t *rbac.Tenant, token RefreshToken, salt []byte, now time.Time) (RefreshToken, error) {
	if !hmac.Equal([]byte(token.chainID()), []byte(c.ChainID)) || !now.Before(c.Expires) || !c.isValid(t) {
		return RefreshToken{}, ErrInvalidRefreshToken
	}
	if hmac.Equal(digest(token.secret), c.Hash) {
		next := token.successor(salt)
		c.Hash, c.Salt, c.RetryUntil = digest(next.secret), salt, now.Add(refreshRetryWindow)
		return next, nil
	}
	if next := token.successor(c.Salt); hmac.Equal(digest(next.secret), c.Hash) && now.Before(c.RetryUntil) {
		c.Salt, c.RetryUntil = nil, time.Time{}
		return next, nil
	}
	return RefreshToken{}, ErrReplayed
}

// isValid reports whether nothing has revoked the chain.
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
