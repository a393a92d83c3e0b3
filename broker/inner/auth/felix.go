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

	"felix/broker/api"
	"felix/broker/rbac"
)

const felixIssuer = api.TokenIssuer // of our tokens

// TokenLifetime is how long a token is good at most. A secret outlives those who sign with it by as much.
const TokenLifetime = 15 * time.Minute

// A signingKey is derived: nobody keeps it.
type signingKey struct {
	secret     uint32 // number of the secret that it derives from
	generation uint64
}

// id is the kid.
func (k signingKey) id() string { return fmt.Sprintf("%d.%d", k.secret, k.generation) }

// header is the first part of a token, which has one form.
func (k signingKey) header() string {
	return base64URL.EncodeToString(fmt.Appendf(nil, `{"alg":"EdDSA","typ":"JWT","kid":%q}`, k.id()))
}

// derivePrivateKey returns the key of a tenant, nil when its secret is gone.
func (c *Config) derivePrivateKey(t *rbac.Tenant, k signingKey) ed25519.PrivateKey {
	secret := c.Secrets()[k.secret]
	if len(secret) == 0 || !slices.Contains(t.SigningGenerations, k.generation) {
		return nil
	}
	seed, err := hkdf.Key(sha256.New, secret, nil, fmt.Sprintf("felix token %d %d", t.CreatedRevision, k.generation),
		ed25519.SeedSize)
	if err != nil {
		panic(fmt.Sprintf("BUG: identity: a seed of %d bytes: %v", ed25519.SeedSize, err))
	}
	return ed25519.NewKeyFromSeed(seed)
}

// SigningKeys returns the public keys of a tenant, by which others can verify its tokens.
func (c *Config) SigningKeys(t *rbac.Tenant) (set jose.JSONWebKeySet) {
	for _, number := range slices.Sorted(maps.Keys(c.Secrets())) {
		for _, generation := range t.SigningGenerations {
			k := signingKey{number, generation}
			if private := c.derivePrivateKey(t, k); private != nil {
				set.Keys = append(set.Keys, jose.JSONWebKey{Key: private.Public(), KeyID: k.id(), Algorithm: "EdDSA", Use: "sig"})
			}
		}
	}
	return set
}

// KeyID names a generation of a tenant's signing keys, as new tokens do when it signs. It is empty before there is a
// secret.
func (c *Config) KeyID(generation uint64) string {
	numbers := slices.Sorted(maps.Keys(c.Secrets()))
	if len(numbers) == 0 || generation == 0 {
		return ""
	}
	return signingKey{numbers[len(numbers)-1], generation}.id()
}

// GenerationOf reads the kid of a signing key. Generations of different secrets are one.
func GenerationOf(kid string) (uint64, error) {
	k, err := parseKeyID(kid)
	if err != nil || k.generation == 0 {
		return 0, fmt.Errorf("signing key %w: %.100q", rbac.ErrNotFound, kid)
	}
	return k.generation, nil
}

func parseKeyID(kid string) (k signingKey, err error) {
	_, err = fmt.Sscanf(kid, "%d.%d", &k.secret, &k.generation)
	return k, err
}

// Mint makes a token for somebody who was verified, within the same bound.
func (c *Config) Mint(t *rbac.Tenant, id rbac.Identity, audience []string, now, expires time.Time) (string, error) {
	numbers := slices.Sorted(maps.Keys(c.Secrets()))
	if len(numbers) == 0 || t.ActiveGeneration == 0 {
		return "", fmt.Errorf("tenant %q has no signing key: no identity was ever made in it", t.Name)
	}
	k := signingKey{numbers[len(numbers)-1], t.ActiveGeneration}
	private := c.derivePrivateKey(t, k)
	if private == nil {
		return "", fmt.Errorf("%w: the secret was replaced at this moment", ErrBusy)
	}
	body, err := json.Marshal(claims{
		Claims: jwt.Claims{Issuer: felixIssuer, Subject: id.Principal, Audience: audience, IssuedAt: jwt.NewNumericDate(now),
			Expiry: jwt.NewNumericDate(expires)},
		Tenant: t.Name, Permissions: id.Scope, Groups: id.Groups, Via: id.Via,
		ChainID: id.ChainID, Revision: t.Revision,
	})
	if err != nil {
		return "", err
	}
	text := k.header() + "." + base64URL.EncodeToString(body)
	if len(text) > maxTokenBytes-100 {
		return "", fmt.Errorf("%w token for %s: it would have more than %d bytes; ask for less, or have the provider "+
			"name fewer groups", rbac.ErrInvalid, id.Principal, maxTokenBytes)
	}
	return text + "." + base64URL.EncodeToString(ed25519.Sign(private, []byte(text))), nil
}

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
	if err != nil || kidErr != nil || parts[0] != k.header() {
		return nil, unauthenticatedf("the header of the token is not one of ours")
	}
	private := c.derivePrivateKey(t, k)
	if private == nil {
		return nil, unauthenticatedf("the token's signing key %s is retired; get another token", k.id())
	}
	signature, err := base64URL.DecodeString(parts[2])
	signed, _ := strings.CutSuffix(p.Token, "."+parts[2])
	if err != nil || !ed25519.Verify(private.Public().(ed25519.PublicKey), []byte(signed), signature) {
		return nil, unauthenticatedf("the signature of the token is wrong")
	}
	if tokenClaims.Expiry == nil || !tokenClaims.Audience.Contains(p.Audience) {
		return nil, unauthenticatedf("the token is for %v, and this is %s; exchange or refresh it with that audience", tokenClaims.Audience,
			p.Audience)
	}
	cred := &Credential{Expires: tokenClaims.Expiry.Time(), revision: tokenClaims.Revision, Identity: rbac.Identity{
		Principal: tokenClaims.Subject, Groups: tokenClaims.Groups, Scope: tokenClaims.Permissions, Via: tokenClaims.Via, ChainID: tokenClaims.ChainID,
	}}
	cred.stillValid = func(t *rbac.Tenant) bool {
		_, known := c.Secrets()[k.secret]
		return known && tokenClaims.Revision >= tokenCutoff(t, &cred.Identity) && slices.Contains(t.SigningGenerations, k.generation)
	}
	return cred, nil
}

// tokenCutoff returns the revision before which somebody's tokens are void. To lift a bar brings none back.
func tokenCutoff(t *rbac.Tenant, id *rbac.Identity) uint64 {
	revision := max(t.Denylist["*"], t.TokenCutoffs["*"], t.TokenCutoffs[id.Principal])
	for _, group := range id.Groups {
		revision = max(revision, t.TokenCutoffs[group])
	}
	return revision
}
