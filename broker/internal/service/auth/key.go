package auth

import (
	"crypto/subtle"
	"fmt"
	"strings"

	"felix/broker/rbac"
)

func verifyAPIKey(t *rbac.Tenant, text string) (*Credential, error) {
	tenant, name, hash, err := rbac.ParseKey(text)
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
	cred.KeySecretID = keySecretID(hash)
	cred.Expires = cred.keyExpiresAt(t)
	return cred, nil
}

// keySecretIDBytes is the length of a secret's ID before encoding.
const keySecretIDBytes = 12

// keySecretID returns the ID of the secret with the given hash. Tokens contain the ID, so it does not
// reveal the stored hash.
func keySecretID(hash []byte) string {
	return base64URL.EncodeToString(sha256Sum(hash)[:keySecretIDBytes])
}

// keySecretExpiry returns when the secret c.KeySecretID expires, in Unix seconds, or 0 if it never
// expires. exists is false if that is neither the current nor the previous secret of the API key.
func (c *Credential) keySecretExpiry(t *rbac.Tenant) (expiresUnix int64, exists bool) {
	k := t.APIKeys[strings.TrimPrefix(c.AuthenticatedBy, "key:")]
	switch c.KeySecretID {
	case keySecretID(k.Hash):
		return k.ExpiresUnix, true
	case keySecretID(k.PreviousHash):
		return k.PreviousExpiresUnix, true
	}
	return 0, false
}
