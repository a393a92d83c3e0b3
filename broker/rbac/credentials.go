package rbac

import (
	"crypto/sha256"
	"encoding/base32"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"strings"
)

// TokenIssuer is the value of the "iss" claim in the tokens that felix issues.
const TokenIssuer = "felix-auth"

// MaxTokenBytes is the size of the largest token that a broker accepts.
const MaxTokenBytes = 16 << 10

// KeyPrefix begins every API key. The full format is fxk_TENANT/NAME_, then the secret in base32,
// then the CRC-32 of all the preceding text as eight hexadecimal digits.
const KeyPrefix = "fxk_"

const keyChecksumDigits = 8

var keySecretEncoding = base32.NewEncoding("abcdefghijklmnopqrstuvwxyz234567").WithPadding(base32.NoPadding)

// ErrMalformedKey is returned by [ParseKey] for a text with a wrong prefix or checksum.
var ErrMalformedKey = errors.New("API key is truncated or mistyped: checksum mismatch")

// FormatKey returns the text of an API key. The tenant and name must be valid felix names, and the
// secret must come from a cryptographically secure random source.
func FormatKey(tenant, name string, secret [32]byte) string {
	text := KeyPrefix + tenant + "/" + name + "_" + keySecretEncoding.EncodeToString(secret[:])
	return text + keyChecksum(text)
}

// ParseKey returns the tenant and name in an API key, and the SHA-256 hash that the broker stores in
// place of the key. It checks only the format, and returns [ErrMalformedKey] if that is wrong.
func ParseKey(text string) (tenant, name string, hash []byte, err error) {
	end := max(len(text)-keyChecksumDigits, 0)
	body, ok := strings.CutPrefix(text[:end], KeyPrefix)
	if !ok || keyChecksum(text[:end]) != text[end:] {
		return "", "", nil, ErrMalformedKey
	}
	owner := body[:max(strings.LastIndexByte(body, '_'), 0)]
	tenant, name, _ = strings.Cut(owner, "/")
	sum := sha256.Sum256([]byte(text))
	return tenant, name, sum[:], nil
}

func keyChecksum(text string) string {
	return fmt.Sprintf("%08x", crc32.ChecksumIEEE([]byte(text)))
}

// PasswordPrefix begins a token that carries a user's name and password. The rest is USER:PASSWORD in base64, as in
// HTTP's Basic scheme (RFC 7617).
const PasswordPrefix = "fxu_"

// FormatPassword returns the token for a password. The user is NAME or TENANT/NAME.
func FormatPassword(user, password string) string {
	return PasswordPrefix + base64.StdEncoding.EncodeToString([]byte(user+":"+password))
}

// ParsePassword reverses [FormatPassword]. The tenant is empty if the token names none.
func ParsePassword(token string) (tenant, name, password string, ok bool) {
	encoded, ok := strings.CutPrefix(token, PasswordPrefix)
	if !ok || len(token) > MaxTokenBytes {
		return "", "", "", false
	}
	text, err := base64.StdEncoding.DecodeString(encoded)
	name, password, ok = strings.Cut(string(text), ":")
	if before, after, hasTenant := strings.Cut(name, "/"); hasTenant {
		tenant, name = before, after
	}
	return tenant, name, password, ok && err == nil
}

// TenantOf returns the tenant named in an API key, a password's token or a felix token, or "" for any other text. It
// does not verify the credential, so the result must not be used to grant access.
func TenantOf(token string) string {
	if tenant, _, _, err := ParseKey(token); err == nil {
		return tenant
	}
	if tenant, _, _, ok := ParsePassword(token); ok {
		return tenant
	}
	parts := strings.SplitN(token, ".", 4)
	if len(parts) != 3 || len(token) > MaxTokenBytes {
		return ""
	}
	var claims struct {
		Issuer string `json:"iss"`
		Tenant string `json:"tid"`
	}
	payload, err := base64.RawURLEncoding.Strict().DecodeString(parts[1])
	if err != nil || json.Unmarshal(payload, &claims) != nil || claims.Issuer != TokenIssuer {
		return ""
	}
	return claims.Tenant
}
