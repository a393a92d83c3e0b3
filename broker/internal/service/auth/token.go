package auth

import (
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"felix/broker/rbac"
)

const felixIssuer = rbac.TokenIssuer // the iss claim of felix tokens

// TokenLifetime is the maximum lifetime of a felix token. A replaced secret must keep verifying for
// this long after it last signed.
const TokenLifetime = 15 * time.Minute

// A signingKey identifies a token signing key. The private key is derived on demand and never
// stored.
type signingKey struct {
	secretVersion uint32 // key in the map from Config.SigningSecrets
	generation    uint64
}

// id returns the key ID (kid) that appears in token headers.
func (k signingKey) id() string { return fmt.Sprintf("%d.%d", k.secretVersion, k.generation) }

// verificationError returns the error for a token that k does not verify. It is the same whether or not k exists, so
// that a forged token does not reveal a tenant.
func (k signingKey) verificationError() error {
	return unauthenticatedf("the token's signature is invalid, or its signing key %s is retired; obtain a new token", k.id())
}

// encodeJWTHeader returns the encoded JWT header for this key. No other header is accepted.
func (k signingKey) encodeJWTHeader() string {
	return base64URL.EncodeToString(fmt.Appendf(nil, `{"alg":"EdDSA","typ":"JWT","kid":%q}`, k.id()))
}

// derivePrivateKey returns the tenant's private key k, or nil if its secret or generation has been
// retired.
func (c *Config) derivePrivateKey(t *rbac.Tenant, k signingKey) ed25519.PrivateKey {
	secret := c.SigningSecrets()[k.secretVersion]
	if len(secret) == 0 || !slices.Contains(t.SigningKeyGenerations, k.generation) {
		return nil
	}
	seed, err := hkdf.Key(sha256.New, secret, nil, fmt.Sprintf("felix token %d %d", t.CreatedRevision, k.generation),
		ed25519.SeedSize)
	if err != nil {
		panic(fmt.Sprintf("BUG: auth: derive a seed of %d bytes: %v", ed25519.SeedSize, err))
	}
	return ed25519.NewKeyFromSeed(seed)
}

// SigningKeys returns the tenant's public keys, with which third parties can verify its felix
// tokens.
func (c *Config) SigningKeys(t *rbac.Tenant) (set jose.JSONWebKeySet) {
	for _, number := range slices.Sorted(maps.Keys(c.SigningSecrets())) {
		for _, generation := range t.SigningKeyGenerations {
			k := signingKey{number, generation}
			if private := c.derivePrivateKey(t, k); private != nil {
				set.Keys = append(set.Keys, jose.JSONWebKey{Key: private.Public(), KeyID: k.id(), Algorithm: "EdDSA", Use: "sig"})
			}
		}
	}
	return set
}

// KeyID returns the key ID of a signing key generation under the newest secret. It returns "" if
// there is no secret yet or generation is 0.
func (c *Config) KeyID(generation uint64) string {
	numbers := slices.Sorted(maps.Keys(c.SigningSecrets()))
	if len(numbers) == 0 || generation == 0 {
		return ""
	}
	return signingKey{numbers[len(numbers)-1], generation}.id()
}

// ParseKeyGeneration returns the signing key generation in a key ID, ignoring the secret's number. The
// error wraps rbac.ErrNotFound.
func ParseKeyGeneration(kid string) (uint64, error) {
	k, err := parseKeyID(kid)
	if err != nil || k.generation == 0 {
		return 0, fmt.Errorf("signing key %w: %.100q", rbac.ErrNotFound, kid)
	}
	return k.generation, nil
}

func parseKeyID(kid string) (k signingKey, err error) {
	_, err = fmt.Sscanf(kid, "%d.%d", &k.secretVersion, &k.generation)
	return k, err
}

// MintToken issues a felix token for an identity that the caller has verified. The token keeps the
// identity's groups and scope.
func (c *Config) MintToken(t *rbac.Tenant, id rbac.Identity, audience []string, now, expires time.Time) (string, error) {
	numbers := slices.Sorted(maps.Keys(c.SigningSecrets()))
	if len(numbers) == 0 || t.ActiveSigningKeyGeneration == 0 {
		return "", fmt.Errorf("tenant %q has no signing key; create an API key or add an issuer first", t.Name)
	}
	k := signingKey{numbers[len(numbers)-1], t.ActiveSigningKeyGeneration}
	private := c.derivePrivateKey(t, k)
	if private == nil {
		return "", fmt.Errorf("%w: the signing secret is being rotated", ErrBusy)
	}
	body, err := json.Marshal(claims{
		Claims: jwt.Claims{Issuer: felixIssuer, Subject: id.Principal, Audience: audience, IssuedAt: jwt.NewNumericDate(now),
			Expiry: jwt.NewNumericDate(expires)},
		Tenant: t.Name, Permissions: id.Scope, Groups: id.Groups, AuthenticatedBy: id.AuthenticatedBy,
		KeySecretID: id.KeySecretID, RefreshChainID: id.RefreshChainID, TenantRevision: t.Revision,
		VouchedUntilUnix: id.VouchedUntilUnix,
	})
	if err != nil {
		return "", err
	}
	text := k.encodeJWTHeader() + "." + base64URL.EncodeToString(body)
	// leave space for the signature
	if len(text) > maxTokenBytes-100 {
		return "", fmt.Errorf("%w token for %s: it would exceed %d bytes; request a smaller scope, "+
			"or configure the provider to send fewer groups", rbac.ErrInvalid, id.Principal, maxTokenBytes)
	}
	return text + "." + base64URL.EncodeToString(ed25519.Sign(private, []byte(text))), nil
}

// verifyFelixToken verifies a token that MintToken issued. The slice parts holds the token's
// encoded header, payload and signature.
func (c *Config) verifyFelixToken(t *rbac.Tenant, p Request, parts []string, tokenClaims *claims) (*Credential, error) {
	if tokenClaims.Tenant != t.Name {
		return nil, fmt.Errorf("%w: the token is for tenant %.200q, not %q", rbac.ErrForbidden, tokenClaims.Tenant, t.Name)
	}
	var head struct{ Kid string }
	text, err := base64URL.DecodeString(parts[0])
	if err == nil {
		err = json.Unmarshal(text, &head)
	}
	k, kidErr := parseKeyID(head.Kid)
	if err != nil || kidErr != nil || parts[0] != k.encodeJWTHeader() {
		return nil, unauthenticatedf("the token's header was not issued by felix")
	}
	private := c.derivePrivateKey(t, k)
	if private == nil {
		return nil, k.verificationError()
	}
	signature, err := base64URL.DecodeString(parts[2])
	signed, _ := strings.CutSuffix(p.Token, "."+parts[2])
	if err != nil || !ed25519.Verify(private.Public().(ed25519.PublicKey), []byte(signed), signature) {
		return nil, k.verificationError()
	}
	if tokenClaims.Expiry == nil || !tokenClaims.Audience.Contains(p.Audience) {
		return nil, unauthenticatedf("the token's audience is %v, not %s; exchange or refresh it for that audience",
			tokenClaims.Audience, p.Audience)
	}
	cred := &Credential{
		Identity: rbac.Identity{
			Principal:       tokenClaims.Subject,
			Groups:          tokenClaims.Groups,
			Scope:           tokenClaims.Permissions,
			AuthenticatedBy: tokenClaims.AuthenticatedBy,
			KeySecretID:     tokenClaims.KeySecretID,
			RefreshChainID:  tokenClaims.RefreshChainID,
		},
		Expires:        tokenClaims.Expiry.Time(),
		tenantRevision: tokenClaims.TenantRevision,
	}
	cred.VouchedUntilUnix = tokenClaims.VouchedUntilUnix
	cred.stillValid = func(t *rbac.Tenant) bool {
		_, known := c.SigningSecrets()[k.secretVersion]
		return known && tokenClaims.TenantRevision >= minTokenRevision(t, &cred.Identity) &&
			slices.Contains(t.SigningKeyGenerations, k.generation)
	}
	return cred, nil
}

// minTokenRevision returns the tenant revision before which the identity's tokens are revoked. Removing
// a subject from the denylist does not make its old tokens valid again.
func minTokenRevision(t *rbac.Tenant, id *rbac.Identity) uint64 {
	revision := max(t.Denylist["*"], t.MinTokenRevisions["*"], t.MinTokenRevisions[id.Principal])
	for _, group := range id.Groups {
		revision = max(revision, t.MinTokenRevisions[group])
	}
	return revision
}
