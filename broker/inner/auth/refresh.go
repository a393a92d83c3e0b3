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
//	place   where its chain is kept: one of ownChains for its principal, among the MaxChains of the tenant
//	proof   the same in all tokens of the chain. Only their holders know it, so a stranger cannot end a chain
//	secret  good once; the next one derives from it and from a salt that only the chain has
const (
	refreshHead                         = "fxr_"
	placeBytes, proofBytes, secretBytes = 16, 16, sha256.Size

	// MaxChains bounds the chains of a tenant, ownChains those of a principal.
	MaxChains, ownChains = 1 << 18, 4096
	// A chain cannot learn that a provider has taken somebody out of a group, so one with groups is short.
	chainLife, chainLifeWithGroups = 30 * 24 * time.Hour, 24 * time.Hour
	// retryWithin is how long a token that was used may come once more: a lost answer is no theft.
	retryWithin = 30 * time.Second
)

var (
	// ErrNoChain refuses a refresh token without saying why, since whoever asks may be a thief.
	ErrNoChain = fmt.Errorf("%w: the refresh token is not valid; log in again", rbac.ErrForbidden)
	// ErrReplayed says that two have had the same token. The caller ends the chain and its sessions.
	ErrReplayed = errors.New("a refresh token was used again")
)

// A RefreshToken is what its text says.
type RefreshToken struct{ Place, proof, secret []byte }

// ParseRefreshToken reads one. The error is ErrNoChain.
func ParseRefreshToken(text string) (RefreshToken, error) {
	text, ok := strings.CutPrefix(text, refreshHead)
	b, err := encoding.DecodeString(text)
	if !ok || err != nil || len(b) != placeBytes+proofBytes+secretBytes {
		return RefreshToken{}, ErrNoChain
	}
	return RefreshToken{b[:placeBytes], b[placeBytes:][:proofBytes], b[placeBytes+proofBytes:]}, nil
}

// Text is what its owner is given.
func (r RefreshToken) Text() string {
	return refreshHead + encoding.EncodeToString(slices.Concat(r.Place, r.proof, r.secret))
}

// chain is the id of its chain.
func (r RefreshToken) chain() string { return encoding.EncodeToString(digest(r.proof)[:proofBytes]) }

// A Chain is one login, which refresh tokens keep alive one after the other. Its JSON is what the caller keeps at the
// token's place; no token can be made of it.
type Chain struct {
	rbac.Identity
	Audience string    `json:"audience"` // of all its tokens; empty: either
	Revision uint64    `json:"revision"` // of the tenant when it began
	Ends     time.Time `json:"expires"`

	Hash       []byte    `json:"hash"`        // of the secret that is good
	Salt       []byte    `json:"salt"`        // with which that derived from the one before
	RetryUntil time.Time `json:"retry_until"` // zero: the one before does not count any more
}

// NewChain begins a chain for somebody whom a provider vouches for, with bytes that nobody can guess.
func NewChain(
	t *rbac.Tenant, id rbac.Identity, audience string, random [64]byte, now time.Time,
) (*Chain, RefreshToken) {
	own := binary.BigEndian.Uint16(random[62:]) % ownChains
	slot := binary.BigEndian.Uint32(digest(fmt.Append(nil, id.Principal, "/", own))) % MaxChains
	token := RefreshToken{
		Place: digest(fmt.Append(nil, t.Name, "/", slot))[:placeBytes],
		proof: random[:proofBytes], secret: random[proofBytes:][:secretBytes],
	}
	id.Chain = token.chain()
	c := &Chain{Identity: id, Audience: audience, Revision: t.Revision, Ends: now.Add(chainLife)}
	if c.Hash = digest(token.secret); len(id.Groups) > 0 {
		c.Ends = now.Add(chainLifeWithGroups)
	}
	return c, token
}

// Use spends a token and returns its successor, which counts once the caller has kept the changed chain. The error is
// ErrNoChain or ErrReplayed.
func (c *Chain) Use(t *rbac.Tenant, token RefreshToken, salt []byte, now time.Time) (RefreshToken, error) {
	if !hmac.Equal([]byte(token.chain()), []byte(c.Chain)) || !now.Before(c.Ends) || !c.stands(t) {
		return RefreshToken{}, ErrNoChain
	}
	if hmac.Equal(digest(token.secret), c.Hash) {
		next := token.successor(salt)
		c.Hash, c.Salt, c.RetryUntil = digest(next.secret), salt, now.Add(retryWithin)
		return next, nil
	}
	if next := token.successor(c.Salt); hmac.Equal(digest(next.secret), c.Hash) && now.Before(c.RetryUntil) {
		c.Salt, c.RetryUntil = nil, time.Time{}
		return next, nil
	}
	return RefreshToken{}, ErrReplayed
}

// stands reports whether nothing has revoked the chain.
func (c *Chain) stands(t *rbac.Tenant) bool {
	as := Credential{Identity: c.Identity, revision: c.Revision}
	return c.Tenant == t.Name && c.Revision >= cutoff(t, &c.Identity) && as.Check(t) == nil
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
