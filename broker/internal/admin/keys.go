package admin

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"slices"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/api"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
)

// The default and the maximum lifetime of an API key.
const (
	defaultKeyTTLSeconds = 90 * 24 * 3600
	maxKeyTTLSeconds     = 100 * 365 * 24 * 3600
)

// createKey creates an API key, or rotates the secret of an existing key.
func (s *Server) createKey(w http.ResponseWriter, r *http.Request) {
	var body api.KeyRequest
	if !readBody(w, r, &body) {
		return
	}
	ttlSeconds := *cmp.Or(body.ExpiresInSeconds, new(int64(defaultKeyTTLSeconds)))
	oldTTLSeconds := *cmp.Or(body.OldSecretExpiresInSeconds, new(int64))
	if min(ttlSeconds, oldTTLSeconds) < 0 || max(ttlSeconds, oldTTLSeconds) > maxKeyTTLSeconds {
		writeInvalid(w, "expires_in_seconds is %d and old_expires_in_seconds is %d; both must be from 0 to %d",
			ttlSeconds, oldTTLSeconds, maxKeyTTLSeconds)
		return
	}
	current := s.config.Catalog.Access.Tenant(r.PathValue("tenant")).APIKeys[body.Name]
	if current.Name == "" && body.OldSecretExpiresInSeconds != nil {
		writeFailure(w, fmt.Errorf("key %w: %q; only an existing key can be rotated", rbac.ErrNotFound, body.Name))
		return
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
	writeCreated(w, true, response, err)
}

func (s *Server) deleteKey(w http.ResponseWriter, r *http.Request) {
	revision := 0
	err := parseIntParam(r, "revision", 1, math.MaxInt, &revision)
	if err == nil && revision == 0 && r.Form.Has("revision") {
		err = errors.New("revision is empty; give the key's revision, or omit the parameter")
	}
	if err != nil {
		writeInvalid(w, "%v", err)
		return
	}
	key := &rbac.APIKey{Name: r.PathValue("key")}
	_, err = s.applyRBACChange(r, rbac.Change{Key: key, Remove: true, IfKeyRevision: uint64(revision)})
	writeNoContent(w, err)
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

// changeDenylist adds an entry to a tenant's denylist (POST) or removes an entry (DELETE). The POST
// route is named refresh-tokens/revoke because the published tools use that path.
func (s *Server) changeDenylist(w http.ResponseWriter, r *http.Request) {
	var body api.DenylistEntry
	if !readBody(w, r, &body) {
		return
	}
	remove := r.Method == http.MethodDelete
	revision, err := s.applyRBACChange(r, rbac.Change{DenySubject: body.PrincipalID, Remove: remove})
	if remove {
		writeNoContent(w, err)
	} else {
		writeResult(w, api.RevokeResult{Revoked: min(revision, 1)}, err)
	}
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
func (s *Server) createSigningKey(w http.ResponseWriter, r *http.Request) {
	generation, err := s.applyRBACChange(r, rbac.Change{SigningKeyGeneration: new(uint64)})
	response := api.SigningKey{KID: s.config.Sessions.Config().KeyID(generation)}
	response.Active = s.config.Catalog.Access.Tenant(r.PathValue("tenant")).ActiveSigningKeyGeneration == generation
	writeCreated(w, true, response, err)
}

// activateOrDeleteSigningKey activates (POST) or deletes (DELETE) the signing key in the path.
func (s *Server) activateOrDeleteSigningKey(w http.ResponseWriter, r *http.Request) {
	generation, err := auth.ParseKeyGeneration(r.PathValue("kid"))
	if err == nil {
		_, err = s.applyRBACChange(r, rbac.Change{SigningKeyGeneration: &generation, Remove: r.Method == http.MethodDelete})
	}
	if r.Method == http.MethodDelete {
		writeNoContent(w, err)
	} else {
		writeResult(w, api.SigningKey{KID: s.config.Sessions.Config().KeyID(generation), Active: true}, err)
	}
}

// getJWKS returns the public keys that verify a tenant's tokens. The route is not public, because
// the keys would reveal that the tenant exists and has identities.
func (s *Server) getJWKS(w http.ResponseWriter, r *http.Request) {
	set := jose.JSONWebKeySet{Keys: []jose.JSONWebKey{}}
	t := s.config.Catalog.Access.Tenant(r.PathValue("tenant"))
	set.Keys = append(set.Keys, s.config.Sessions.Config().SigningKeys(t).Keys...)
	writeJSON(w, http.StatusOK, set)
}
