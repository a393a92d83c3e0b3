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
//   - The storage key locates the chain. It selects one of the tenant's storage slots, of which
//     each principal can use a part. See Config.RefreshChainSlots.
//   - The chain secret is the same in all tokens of a chain. Only their holders know it, so a third
//     party cannot trigger replay detection and thereby revoke the chain.
//   - The one-time secret is valid for a single refresh. The next is derived from it and from a
//     salt that is stored in the chain.
const (
	refreshTokenPrefix = "fxr_"
	storageKeyBytes    = 16
	chainSecretBytes   = 16
	oneTimeSecretBytes = sha256.Size
)

const (
	// minChainSlots and maxChainSlots limit the storage slots for the refresh token chains of a tenant.
	minChainSlots = 1 << 10
	maxChainSlots = 1 << 18
	// budgetBytesPerChainSlot is the memory budget for which a tenant gets one slot. A chain's key
	// takes roughly 100 bytes, so the keys of one tenant take about 0.6% of the budget.
	budgetBytesPerChainSlot = 16 << 10
	// A principal can use 1/principalSlotsDivisor of its tenant's slots, up to maxChainsPerPrincipal.
	principalSlotsDivisor = 8
	maxChainsPerPrincipal = 4096

	// refreshRetryWindow is how long a used token may be presented one more time, so that a retry
	// after a lost response is not mistaken for theft.
	refreshRetryWindow = 30 * time.Second
)

var (
	// ErrInvalidRefreshToken rejects a refresh token. It gives no reason, because the token may be
	// stolen.
	ErrInvalidRefreshToken = fmt.Errorf("%w: the refresh token is not valid; log in again", rbac.ErrForbidden)
	// ErrRefreshTokenReplayed reports that a refresh token was reused, which suggests theft. The caller must
	// revoke the chain and its sessions.
	ErrRefreshTokenReplayed = errors.New("a refresh token was used again")
)

// A RefreshToken is a decoded refresh token.
type RefreshToken struct{ StorageKey, chainSecret, oneTimeSecret []byte }

// ParseRefreshToken decodes a refresh token. The only error is ErrInvalidRefreshToken.
func ParseRefreshToken(text string) (RefreshToken, error) {
	text, ok := strings.CutPrefix(text, refreshTokenPrefix)
	b, err := base64URL.DecodeString(text)
	if !ok || err != nil || len(b) != storageKeyBytes+chainSecretBytes+oneTimeSecretBytes {
		return RefreshToken{}, ErrInvalidRefreshToken
	}
	return RefreshToken{b[:storageKeyBytes], b[storageKeyBytes:][:chainSecretBytes], b[storageKeyBytes+chainSecretBytes:]}, nil
}

// Text returns the encoded token for the client.
func (r RefreshToken) Text() string {
	return refreshTokenPrefix + base64URL.EncodeToString(slices.Concat(r.StorageKey, r.chainSecret, r.oneTimeSecret))
}

// chainID returns the ID of the token's chain, which is a hash of the chain secret.
func (r RefreshToken) chainID() string {
	return base64URL.EncodeToString(sha256Sum(r.chainSecret)[:chainSecretBytes])
}

// A RefreshChain is the server-side state of a login. The client extends the login by exchanging
// each single-use refresh token for the next. The caller stores the chain as JSON under the token's
// StorageKey. The stored state is not sufficient to reconstruct a token.
type RefreshChain struct {
	rbac.Identity
	Audience       string    `json:"audience"` // audience of all its tokens; empty allows both
	TenantRevision uint64    `json:"revision"` // tenant revision at login
	Expires        time.Time `json:"expires"`

	SecretHash              []byte    `json:"hash"`        // SHA-256 of the current secret
	Salt                    []byte    `json:"salt"`        // salt with which the current secret was derived
	PreviousTokenValidUntil time.Time `json:"retry_until"` // zero once the previous token has been retried

	// WriteID identifies the request that stored this state, so that the request can recognize its own write.
	// It is empty in a new chain.
	WriteID string `json:"write_id,omitempty"`
}

// RefreshChainSlots returns the number of chains that a tenant may store. The chains of all tenants
// share one cache, so the number depends on the memory budget while there are several tenants. A
// change of the number does not affect stored chains, because their tokens contain the storage key.
func (c *Config) RefreshChainSlots() int {
	budgetBytes := c.Tenants.BudgetBytes()
	if budgetBytes == 0 || !c.Tenants.IsShared() {
		return maxChainSlots
	}
	return int(min(max(budgetBytes/budgetBytesPerChainSlot, minChainSlots), maxChainSlots))
}

// NewRefreshChain starts a chain for a user whom an identity provider has authenticated, and
// returns it with its first token. The chain ends at id.VouchedUntilUnix. The random bytes must come
// from a cryptographically secure generator. slots is the result of Config.RefreshChainSlots.
func NewRefreshChain(
	t *rbac.Tenant, id rbac.Identity, audience string, slots int, random [64]byte,
) (*RefreshChain, RefreshToken) {
	principalSlot := int(binary.BigEndian.Uint16(random[62:])) % min(slots/principalSlotsDivisor, maxChainsPerPrincipal)
	slot := binary.BigEndian.Uint32(sha256Sum(fmt.Append(nil, id.Principal, "/", principalSlot))) % uint32(slots)
	token := RefreshToken{
		StorageKey:  sha256Sum(fmt.Append(nil, t.Name, "/", slot))[:storageKeyBytes],
		chainSecret: random[:chainSecretBytes], oneTimeSecret: random[chainSecretBytes:][:oneTimeSecretBytes],
	}
	id.RefreshChainID = token.chainID()
	c := &RefreshChain{Identity: id, Audience: audience, TenantRevision: t.Revision}
	c.Expires = time.Unix(id.VouchedUntilUnix, 0).UTC()
	c.SecretHash = sha256Sum(token.oneTimeSecret)
	return c, token
}

// Rotate consumes a token, updates the chain and returns the next token. The caller must store the
// updated chain before it releases that token. The error is ErrInvalidRefreshToken or ErrRefreshTokenReplayed.
func (c *RefreshChain) Rotate(t *rbac.Tenant, token RefreshToken, salt []byte, now time.Time) (RefreshToken, error) {
	if !hmac.Equal([]byte(token.chainID()), []byte(c.RefreshChainID)) || !now.Before(c.Expires) || !c.isValid(t) {
		return RefreshToken{}, ErrInvalidRefreshToken
	}
	if hmac.Equal(sha256Sum(token.oneTimeSecret), c.SecretHash) {
		next := token.deriveNext(salt)
		c.SecretHash = sha256Sum(next.oneTimeSecret)
		c.Salt = salt
		c.PreviousTokenValidUntil = now.Add(refreshRetryWindow)
		return next, nil
	}
	// The previous token may be retried once, and yields the same successor.
	next := token.deriveNext(c.Salt)
	if hmac.Equal(sha256Sum(next.oneTimeSecret), c.SecretHash) && now.Before(c.PreviousTokenValidUntil) {
		c.Salt = nil
		c.PreviousTokenValidUntil = time.Time{}
		return next, nil
	}
	return RefreshToken{}, ErrRefreshTokenReplayed
}

// isValid reports whether the chain belongs to the tenant and has not been revoked.
func (c *RefreshChain) isValid(t *rbac.Tenant) bool {
	// Stored chains without VouchedUntilUnix last 30 days, or with groups no longer than a provider's token can.
	if c.VouchedUntilUnix == 0 && len(c.Groups) == 0 {
		return false
	}
	as := Credential{Identity: c.Identity, tenantRevision: c.TenantRevision}
	return c.Tenant == t.Name && c.TenantRevision >= minTokenRevision(t, &c.Identity) && as.CheckNotRevoked(t) == nil
}

func (r RefreshToken) deriveNext(salt []byte) RefreshToken {
	mac := hmac.New(sha256.New, salt)
	mac.Write(r.oneTimeSecret)
	r.oneTimeSecret = mac.Sum(nil)
	return r
}

func sha256Sum(b []byte) []byte {
	sum := sha256.Sum256(b)
	return sum[:]
}
