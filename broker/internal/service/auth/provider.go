package auth

import (
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"felix/broker/rbac"
)

// maxProviderKeysTried limits how many keys are tried for a token without a key ID.
const maxProviderKeysTried = 16

// ParseAlgorithms parses a comma-separated list for Config.Algorithms. It rejects symmetric
// algorithms.
func ParseAlgorithms(text string) (list []jose.SignatureAlgorithm, err error) {
	const known = "RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512 EdDSA"
	for name := range strings.FieldsSeq(strings.ReplaceAll(text, ",", " ")) {
		if !slices.Contains(strings.Fields(known), name) {
			return nil, fmt.Errorf("%q is not a supported public-key algorithm; choose from %s", name, known)
		}
		list = append(list, jose.SignatureAlgorithm(name))
	}
	return list, nil
}

// An UnknownSigningKeyError rejects a token whose signing key is not cached. A retry may succeed after the
// issuer's keys have been fetched. It wraps ErrBusy if the broker has no keys of the issuer yet, and
// otherwise ErrUnauthenticated.
type UnknownSigningKeyError struct {
	Issuer rbac.Issuer
	error
}

func (e *UnknownSigningKeyError) Unwrap() error { return e.error }

// verifyProviderToken verifies a token of the issuer i against the issuer's cached keys.
func (c *Config) verifyProviderToken(i *rbac.Issuer, text string, now time.Time) (*Credential, error) {
	algorithms := c.Algorithms
	if algorithms == nil {
		algorithms = []jose.SignatureAlgorithm{jose.RS256, jose.ES256}
	}
	token, err := jwt.ParseSigned(text, algorithms)
	if err != nil {
		return nil, unauthenticatedf("the token from %s is malformed or uses another algorithm (allowed: %v)",
			i.URL, algorithms)
	}
	head := token.Headers[0]
	tried := 0
	keys := c.ProviderKeys(i, head.KeyID)
	if len(keys) == 0 {
		return nil, &UnknownSigningKeyError{*i,
			fmt.Errorf("the keys of %s are not fetched yet; %w, or run `felix issuer test`", i.URL, ErrBusy)}
	}
	var standard jwt.Claims
	var all map[string]any
	for _, k := range keys {
		if !keyMatchesHeader(&k, head) || tried == maxProviderKeysTried {
			continue
		}
		tried++
		if token.Claims(k.Key, &standard, &all) == nil {
			cred, err := credentialFromClaims(i, &standard, all, now)
			if err == nil {
				url := i.URL
				cred.stillValid = func(t *rbac.Tenant) bool {
					issuer, _ := t.Issuer(url)
					return c.providerPublishesKey(issuer, k.Key)
				}
			}
			return cred, err
		}
	}
	if tried == 0 {
		return nil, &UnknownSigningKeyError{*i,
			unauthenticatedf("the token is signed with key %.100q, which %s does not publish; obtain a new token",
				head.KeyID, i.URL)}
	}
	return nil, unauthenticatedf("the token's signature is invalid")
}

// providerPublishesKey reports whether key is still among the issuer's cached keys.
func (c *Config) providerPublishesKey(i rbac.Issuer, key any) bool {
	public, ok := key.(interface{ Equal(crypto.PublicKey) bool })
	return ok && slices.ContainsFunc(c.ProviderKeys(&i, ""),
		func(k jose.JSONWebKey) bool { return public.Equal(k.Key) })
}

// keyMatchesHeader reports whether k could have signed a token with the given header, judging by
// the key's ID, use, algorithm and type.
func keyMatchesHeader(k *jose.JSONWebKey, head jose.Header) bool {
	if k.Use == "enc" || head.KeyID != "" && head.KeyID != k.KeyID || k.Algorithm != "" && k.Algorithm != head.Algorithm {
		return false
	}
	switch k.Key.(type) {
	case *rsa.PublicKey:
		return strings.HasPrefix(head.Algorithm, "RS") || strings.HasPrefix(head.Algorithm, "PS")
	case *ecdsa.PublicKey:
		return strings.HasPrefix(head.Algorithm, "ES")
	case ed25519.PublicKey:
		return head.Algorithm == string(jose.EdDSA)
	}
	return false
}

// credentialFromClaims validates the claims of a provider token whose signature has been verified,
// and maps them to a principal and groups.
func credentialFromClaims(i *rbac.Issuer, standard *jwt.Claims, all map[string]any, now time.Time) (*Credential, error) {
	expires := standard.Expiry.Time()
	switch {
	case standard.Issuer != i.URL:
		return nil, unauthenticatedf("the token's issuer is not %s", i.URL)
	case !containsAny(standard.Audience, i.Audiences):
		return nil, unauthenticatedf("the token is for %.300q, but this tenant accepts tokens from %s only for %q; "+
			"request that audience, or add the token's audience to the issuer", standard.Audience, i.URL, i.Audiences)
	case standard.Expiry == nil || expires.Sub(now) > maxProviderTokenLifetime+maxClockSkew:
		return nil, unauthenticatedf("the token does not expire within %v; configure a shorter lifetime at the provider",
			maxProviderTokenLifetime)
	case standard.NotBefore.Time().After(now.Add(maxClockSkew)) || standard.IssuedAt.Time().After(now.Add(maxClockSkew)):
		return nil, unauthenticatedf("the token is not valid yet; compare the clocks of the provider and of this broker")
	}
	name := cmp.Or(i.Claims.Subject, "sub")
	subject, _ := lookupClaim(all, name).(string)
	if subject == "" {
		return nil, unauthenticatedf("the token has no claim %q to identify its user", name)
	}
	sum := sha256.Sum256([]byte(i.URL + "|" + subject))
	cred := &Credential{Kind: KindProviderToken, Expires: expires.Add(maxClockSkew)}
	cred.Principal = hex.EncodeToString(sum[:])
	cred.AuthenticatedBy = i.URL
	cred.VouchedUntilUnix = cred.Expires.Unix()
	if i.Claims.Groups != "" {
		switch groups := lookupClaim(all, i.Claims.Groups).(type) {
		case string:
			cred.Groups = []string{"group:" + i.URL + "#" + groups}
		case []any:
			var err error
			cred.Groups, err = groupSubjects(i.URL, groups)
			if err != nil {
				return nil, principalError{err, cred.Principal}
			}
		case nil:
			names, _ := all["_claim_names"].(map[string]any)
			cred.GroupsOmittedByProvider = names[i.Claims.Groups] != nil
		}
	}
	return cred, nil
}

// groupSubjects returns the subject names for the values of a token's groups claim.
func groupSubjects(issuerURL string, groups []any) (subjects []string, err error) {
	totalBytes := 0
	for _, group := range groups {
		subject := fmt.Sprintf("group:%s#%v", issuerURL, group)
		totalBytes += len(subject)
		if totalBytes > maxGroupsBytes {
			return nil, unauthenticatedf("the token has %d groups, whose names exceed %d bytes with the issuer's URL; "+
				"configure the provider to send fewer groups", len(groups), maxGroupsBytes)
		}
		subjects = append(subjects, subject)
	}
	return subjects, nil
}

// lookupClaim returns the claim with the given name. If there is none, it treats the name as a
// dot-separated path into nested claims.
func lookupClaim(claims map[string]any, path string) any {
	if v, ok := claims[path]; ok {
		return v
	}
	first, rest, ok := strings.Cut(path, ".")
	if inner, isMap := claims[first].(map[string]any); ok && isMap {
		return lookupClaim(inner, rest)
	}
	return nil
}
