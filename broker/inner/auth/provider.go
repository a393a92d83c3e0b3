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

// maxKeysTried bounds the keys that are tried for a token that names none.
const maxKeysTried = 16

// ParseAlgorithms reads Config.Algorithms from names with commas between them. None that is symmetric can be named.
func ParseAlgorithms(text string) (list []jose.SignatureAlgorithm, err error) {
	const known = "RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512 EdDSA"
	for name := range strings.FieldsSeq(strings.ReplaceAll(text, ",", " ")) {
		if !slices.Contains(strings.Fields(known), name) {
			return nil, fmt.Errorf("%q is no signature with a public key; give some of %s", name, known)
		}
		list = append(list, jose.SignatureAlgorithm(name))
	}
	return list, nil
}

// An UnknownKeyError refuses a token whose key may be on its way. It wraps ErrUnauthenticated.
type UnknownKeyError struct {
	Issuer rbac.Issuer
	error
}

func (e *UnknownKeyError) Unwrap() error { return e.error }

func (c *Config) verifyProviderToken(t *rbac.Tenant, i *rbac.Issuer, text string, now time.Time) (*Credential, error) {
	algorithms := c.Algorithms
	if algorithms == nil {
		algorithms = []jose.SignatureAlgorithm{jose.RS256, jose.ES256}
	}
	token, err := jwt.ParseSigned(text, algorithms)
	if err != nil {
		return nil, unauthenticatedf("the token of %s cannot be read, or is signed in a way that is not allowed (allowed: %v)", i.URL,
			algorithms)
	}
	head, tried := token.Headers[0], 0
	keys := c.ProviderKeys(i, head.KeyID)
	if len(keys) == 0 {
		return nil, &UnknownKeyError{*i,
			unauthenticatedf("the keys of %s are not here yet; try again, and see `felix issuer test` if it stays so", i.URL)}
	}
	var standard jwt.Claims
	var all map[string]any
	for _, k := range keys {
		if !keyMatchesHeader(&k, head) || tried == maxKeysTried {
			continue
		}
		tried++
		if token.Claims(k.Key, &standard, &all) == nil {
			cred, err := credentialFromClaims(i, &standard, all, now)
			if err == nil {
				url := i.URL
				cred.stillValid = func(t *rbac.Tenant) bool { return c.providerPublishesKey(t.Issuers[url], k.Key) }
			}
			return cred, err
		}
	}
	if tried == 0 {
		return nil, &UnknownKeyError{*i,
			unauthenticatedf("the token is signed with key %.100q, which %s does not publish; get another one", head.KeyID, i.URL)}
	}
	return nil, unauthenticatedf("the signature of the token is wrong")
}

// providerPublishesKey reports whether a provider has not withdrawn a key.
func (c *Config) providerPublishesKey(i rbac.Issuer, key any) bool {
	public, ok := key.(interface{ Equal(crypto.PublicKey) bool })
	return ok && slices.ContainsFunc(c.ProviderKeys(&i, ""),
		func(k jose.JSONWebKey) bool { return public.Equal(k.Key) })
}

// keyMatchesHeader reports whether a key may have signed a token: by its id, its use, and the algorithm it is for or, where it
// names none, its type.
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

// credentialFromClaims reads the claims of a token whose signature is good.
func credentialFromClaims(i *rbac.Issuer, standard *jwt.Claims, all map[string]any, now time.Time) (*Credential, error) {
	expires := standard.Expiry.Time()
	switch {
	case standard.Issuer != i.URL:
		return nil, unauthenticatedf("the token names another issuer than %s", i.URL)
	case !containsAny(standard.Audience, i.Audiences):
		return nil, unauthenticatedf("the token is for %.300q, and this tenant takes tokens of %s for %q; ask the provider for that "+
			"audience, or add this one to the issuer", standard.Audience, i.URL, i.Audiences)
	case standard.Expiry == nil || expires.Sub(now) > maxProviderTokenLifetime+maxClockSkew:
		return nil, unauthenticatedf("the token has no end within %v; have the provider give shorter ones", maxProviderTokenLifetime)
	case standard.NotBefore.Time().After(now.Add(maxClockSkew)) || standard.IssuedAt.Time().After(now.Add(maxClockSkew)):
		return nil, unauthenticatedf("the token is not valid yet; compare the clocks of the provider and of this broker")
	}
	name := cmp.Or(i.Claims.Subject, "sub")
	subject, _ := lookupClaim(all, name).(string)
	if subject == "" {
		return nil, unauthenticatedf("the token has no claim %q, which says who it is for", name)
	}
	sum := sha256.Sum256([]byte(i.URL + "|" + subject))
	cred := &Credential{Kind: ProviderToken, Expires: expires.Add(maxClockSkew)}
	cred.Principal, cred.Via = hex.EncodeToString(sum[:]), i.URL
	if i.Claims.Groups != "" {
		switch groups := lookupClaim(all, i.Claims.Groups).(type) {
		case string:
			cred.Groups = []string{"group:" + i.URL + "#" + groups}
		case []any:
			for _, g := range groups {
				cred.Groups = append(cred.Groups, fmt.Sprintf("group:%s#%v", i.URL, g))
			}
		case nil:
			names, _ := all["_claim_names"].(map[string]any)
			cred.GroupsOmitted = names[i.Claims.Groups] != nil
		}
	}
	return cred, nil
}

// lookupClaim finds a claim by its name or, where there is none of that name, by its path with dots.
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
