package auth

import (
	"crypto/subtle"
	"fmt"
	"time"

	"felix/broker/api"
	"felix/broker/rbac"
)

func verifyAPIKey(t *rbac.Tenant, text string) (*Credential, error) {
	tenant, name, hash, err := api.ParseKey(text)
	if err != nil {
		return nil, unauthenticatedf("%v", err)
	}
	if tenant != t.Name {
		return nil, fmt.Errorf("%w: the API key is for tenant %q, not %q", rbac.ErrForbidden, tenant, t.Name)
	}
	// Compare in constant time, so that timing does not reveal the stored hash.
	k := t.APIKeys[name]
	if subtle.ConstantTimeCompare(k.Hash, hash)|subtle.ConstantTimeCompare(k.PreviousHash, hash) == 0 {
		return nil, unauthenticatedf("API key %s/%s is unknown; it may have been removed or rotated", tenant, name)
	}
	cred := &Credential{Kind: KindAPIKey, Identity: rbac.Identity{Principal: "key:" + name, AuthenticatedBy: "key:" + name}}
	cred.stillValid = func(t *rbac.Tenant) bool {
		k := t.APIKeys[name]
		return string(k.Hash) == string(hash) || string(k.PreviousHash) == string(hash)
	}
	cred.currentExpiry = func(t *rbac.Tenant) time.Time {
		k := t.APIKeys[name]
		expires := k.ExpiresUnix
		if string(k.PreviousHash) == string(hash) {
			expires = k.PreviousExpiresUnix
		}
		if expires == 0 {
			return time.Time{}
		}
		return time.Unix(expires, 0)
	}
	cred.Expires = cred.currentExpiry(t)
	return cred, nil
}
