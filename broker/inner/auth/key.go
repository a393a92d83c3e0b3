package auth

import (
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base32"
	"fmt"
	"hash/crc32"
	"strings"
	"time"

	"felix/broker/rbac"
)

// An API key is fxk_TENANT/NAME_, its secret in base32, and 8 digits of the CRC-32 of all that.
const (
	apiKeyPrefix   = "fxk_"
	checksumDigits = 8
)

var secretEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// NewKey returns the text of an API key with a secret of random bytes. Names are those that record.CheckName allows.
func NewKey(tenant, name string, secret [32]byte) string {
	text := apiKeyPrefix + tenant + "/" + name + "_" + secretEncoding.EncodeToString(secret[:])
	return fmt.Sprintf("%s%08x", text, crc32.ChecksumIEEE([]byte(text)))
}

// ParseKey returns whose key a text is, and the hash by which the tenant knows it.
func ParseKey(text string) (tenant, name string, hash []byte, err error) {
	cut := max(len(text)-checksumDigits, 0)
	whose, ok := strings.CutPrefix(text[:cut], apiKeyPrefix)
	if !ok || fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(text[:cut]))) != text[cut:] {
		return "", "", nil, unauthenticatedf("the API key is cut short or mistyped: its checksum does not fit")
	}
	tenant, name, _ = strings.Cut(whose[:max(strings.LastIndexByte(whose, '_'), 0)], "/")
	sum := sha256.Sum256([]byte(text))
	return tenant, name, sum[:], nil
}

func verifyKey(t *rbac.Tenant, text string) (*Credential, error) {
	tenant, name, hash, err := ParseKey(text)
	if err != nil {
		return nil, err
	}
	if tenant != t.Name {
		return nil, fmt.Errorf("%w: the API key is for tenant %q, not %q", rbac.ErrForbidden, tenant, t.Name)
	}
	// In constant time, so that nobody finds a hash bit by bit.
	k := t.Keys[name]
	if subtle.ConstantTimeCompare(k.Hash, hash)|subtle.ConstantTimeCompare(k.PreviousHash, hash) == 0 {
		return nil, unauthenticatedf("API key %s/%s is not known: it was removed or replaced", tenant, name)
	}
	cred := &Credential{Kind: APIKey, Identity: rbac.Identity{Principal: "key:" + name, Via: "key:" + name}}
	cred.stillValid = func(t *rbac.Tenant) bool {
		k := t.Keys[name]
		return string(k.Hash) == string(hash) || string(k.PreviousHash) == string(hash)
	}
	cred.currentExpiry = func(t *rbac.Tenant) time.Time {
		k := t.Keys[name]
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
