package admin

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// The default and the maximum lifetime of an API key.
const (
	defaultKeyTTLSeconds = 90 * 24 * 3600
	maxKeyTTLSeconds     = 100 * 365 * 24 * 3600
)

// createKey creates an API key, or rotates the secret of an existing key.
func (s *Server) createKey(r *web.Request, body api.KeyRequest) (api.Key, error) {
	ttlSeconds := *cmp.Or(body.ExpiresInSeconds, new(int64(defaultKeyTTLSeconds)))
	oldTTLSeconds := *cmp.Or(body.OldSecretExpiresInSeconds, new(int64))
	if min(ttlSeconds, oldTTLSeconds) < 0 || max(ttlSeconds, oldTTLSeconds) > maxKeyTTLSeconds {
		return api.Key{}, web.Invalidf(
			"expires_in_seconds is %d and old_expires_in_seconds is %d; both must be from 0 to %d",
			ttlSeconds, oldTTLSeconds, maxKeyTTLSeconds)
	}
	current := s.config.Catalog.Access.Tenant(r.PathValue("tenant")).APIKeys[body.Name]
	if current.Name == "" && body.OldSecretExpiresInSeconds != nil {
		return api.Key{}, fmt.Errorf("key %w: %q; only an existing key can be rotated", rbac.ErrNotFound, body.Name)
	}
	var secret [32]byte
	rand.Read(secret[:])
	text := rbac.FormatKey(r.PathValue("tenant"), body.Name, secret)
	hash := sha256.Sum256([]byte(text))
	now := s.config.Now().Unix()
	k := rbac.APIKey{Name: body.Name, Hash: hash[:]}
	if ttlSeconds > 0 {
		k.ExpiresUnix = now + ttlSeconds
	}
	if oldTTLSeconds > 0 {
		k.PreviousExpiresUnix = min(now+oldTTLSeconds, cmp.Or(current.ExpiresUnix, now+oldTTLSeconds))
	}
	_, err := s.applyRBACChange(r, rbac.Change{Key: &k, CreateOnly: body.OldSecretExpiresInSeconds == nil})
	response := keyJSON(k)
	response.Key = text
	r.SetCreated(true)
	return response, err
}

func (s *Server) deleteKey(r *web.Request, _ rest.None) (rest.None, error) {
	revision := 0
	if err := r.ParseInt("revision", 1, math.MaxInt, &revision); err != nil {
		return nil, err
	}
	key := &rbac.APIKey{Name: r.PathValue("key")}
	return nil, s.removeAccess(r, rbac.Change{Key: key, IfKeyRevision: uint64(revision)})
}

func keyJSON(k rbac.APIKey) api.Key {
	return api.Key{
		Name:               k.Name,
		Principal:          "key:" + k.Name,
		ExpiresAt:          unixTimeOrZero(k.ExpiresUnix),
		Revision:           k.Revision,
		OldSecretExpiresAt: unixTimeOrZero(k.PreviousExpiresUnix),
	}
}

// unixTimeOrZero converts Unix seconds to a UTC time. It maps 0 to the zero time.
func unixTimeOrZero(seconds int64) time.Time {
	if seconds == 0 {
		return time.Time{}
	}
	return time.Unix(seconds, 0).UTC()
}

func keysOf(t *rbac.Tenant, _ *rbac.Grants) (keys []api.Key) {
	for _, name := range slices.Sorted(maps.Keys(t.APIKeys)) {
		keys = append(keys, keyJSON(t.APIKeys[name]))
	}
	return keys
}

func denylistOf(t *rbac.Tenant, _ *rbac.Grants) (list []api.DenylistEntry) {
	for _, principal := range slices.Sorted(maps.Keys(t.Denylist)) {
		list = append(list, api.DenylistEntry{PrincipalID: principal})
	}
	return list
}

// addToDenylist has the path refresh-tokens/revoke, because the published tools use that path.
func (s *Server) addToDenylist(r *web.Request, body api.DenylistEntry) (api.RevokeResult, error) {
	revision, err := s.applyRBACChange(r, rbac.Change{DenySubject: body.PrincipalID})
	return api.RevokeResult{Revoked: min(revision, 1)}, err
}

func (s *Server) removeFromDenylist(r *web.Request, body api.DenylistEntry) (rest.None, error) {
	return nil, s.removeAccess(r, rbac.Change{DenySubject: body.PrincipalID})
}

func (s *Server) signingKeysOf(t *rbac.Tenant, _ *rbac.Grants) (list []api.SigningKey) {
	keys := s.config.Sessions.Config()
	for _, k := range keys.SigningKeys(t).Keys {
		list = append(list, api.SigningKey{KID: k.KeyID, Active: k.KeyID == keys.KeyID(t.ActiveSigningKeyGeneration)})
	}
	slices.SortFunc(list, func(a, b api.SigningKey) int { return cmp.Compare(a.KID, b.KID) })
	return list
}

// createSigningKey creates an inactive signing key, so that verifiers can fetch its public key
// before it signs any token. A tenant's first signing key is active immediately.
func (s *Server) createSigningKey(r *web.Request, _ rest.None) (api.SigningKey, error) {
	generation, err := s.applyRBACChange(r, rbac.Change{SigningKeyGeneration: new(uint64)})
	response := api.SigningKey{KID: s.config.Sessions.Config().KeyID(generation)}
	response.Active = s.config.Catalog.Access.Tenant(r.PathValue("tenant")).ActiveSigningKeyGeneration == generation
	r.SetCreated(true)
	return response, err
}

// activateSigningKey makes the key in the path sign new tokens.
func (s *Server) activateSigningKey(r *web.Request, _ rest.None) (api.SigningKey, error) {
	generation, err := auth.ParseKeyGeneration(r.PathValue("kid"))
	if err == nil {
		_, err = s.applyRBACChange(r, rbac.Change{SigningKeyGeneration: &generation})
	}
	return api.SigningKey{KID: s.config.Sessions.Config().KeyID(generation), Active: true}, err
}

func (s *Server) deleteSigningKey(r *web.Request, _ rest.None) (rest.None, error) {
	generation, err := auth.ParseKeyGeneration(r.PathValue("kid"))
	if err != nil {
		return nil, err
	}
	return nil, s.removeAccess(r, rbac.Change{SigningKeyGeneration: &generation})
}

// getJWKS returns the public keys that verify a tenant's tokens. The route is not public, because
// the keys would reveal that the tenant exists and has identities.
func (s *Server) getJWKS(r *web.Request, _ rest.None) (rest.Object, error) {
	t := s.config.Catalog.Access.Tenant(r.PathValue("tenant"))
	return rest.Object{"keys": append([]jose.JSONWebKey{}, s.config.Sessions.Config().SigningKeys(t).Keys...)}, nil
}
