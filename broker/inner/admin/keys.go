package admin

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/api"
	"felix/broker/inner/auth"
	"felix/broker/rbac"
)

// How long an API key is good, in seconds: when its maker does not say, and at most.
const (
	defaultKeyLife = 90 * 24 * 3600
	maxKeyLife     = 100 * 365 * 24 * 3600
)

func (s *Server) createKey(w http.ResponseWriter, r *http.Request) {
	var body api.KeyRequest
	if !readBody(w, r, &body) {
		return
	}
	life, old := *cmp.Or(body.ExpiresInSeconds, new(int64(defaultKeyLife))), *cmp.Or(body.OldExpiresInSeconds, new(int64))
	if min(life, old) < 0 || max(life, old) > maxKeyLife {
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, fmt.Sprintf(
			"expires_in_seconds is %d, old_expires_in_seconds %d; give numbers from 0 to %d", life, old, maxKeyLife))
		return
	}
	var have rbac.Key
	s.config.Catalog.ViewAccess(r.PathValue("tenant"), func(t *rbac.Tenant) { have = t.Keys[body.Name] })
	if have.Name == "" && body.OldExpiresInSeconds != nil {
		answerError(w, fmt.Errorf("key %w: %q; only one that exists gets another secret", rbac.ErrNotFound, body.Name))
		return
	}
	var secret [32]byte
	rand.Read(secret[:])
	text := api.FormatKey(r.PathValue("tenant"), body.Name, secret)
	hash, now := sha256.Sum256([]byte(text)), s.config.Now().Unix()
	k := rbac.Key{Name: body.Name, Hash: hash[:]}
	if life > 0 {
		k.ExpiresUnix = now + life
	}
	if old > 0 {
		k.PreviousExpiresUnix = min(now+old, cmp.Or(have.ExpiresUnix, now+old))
	}
	_, err := s.change(r, rbac.Change{Key: &k, CreateOnly: body.OldExpiresInSeconds == nil})
	answer := keyJSON(k)
	answer.Key = text
	answerCreated(w, true, answer, err)
}

func (s *Server) deleteKey(w http.ResponseWriter, r *http.Request) {
	_, err := s.change(r, rbac.Change{Key: &rbac.Key{Name: r.PathValue("key")}, Remove: true})
	answerDeleted(w, err)
}

func keyJSON(k rbac.Key) api.Key {
	return api.Key{Name: k.Name, Principal: "key:" + k.Name, ExpiresAt: timeOf(k.ExpiresUnix), OldExpiresAt: timeOf(k.PreviousExpiresUnix)}
}

// timeOf returns a time of the catalog, the zero one for 0.
func timeOf(seconds int64) time.Time {
	if seconds == 0 {
		return time.Time{}
	}
	return time.Unix(seconds, 0).UTC()
}

func keysOf(t *rbac.Tenant, _ *rbac.Grants) (keys []api.Key) {
	for _, name := range slices.Sorted(maps.Keys(t.Keys)) {
		keys = append(keys, keyJSON(t.Keys[name]))
	}
	return keys
}

func barredOf(t *rbac.Tenant, _ *rbac.Grants) (list []api.DenylistEntry) {
	for _, principal := range slices.Sorted(maps.Keys(t.Denylist)) {
		list = append(list, api.DenylistEntry{principal})
	}
	return list
}

// bar bars a principal or a group, or voids all tokens; DELETE lets it come back. The route of the POST is that of the
// published API.
func (s *Server) bar(w http.ResponseWriter, r *http.Request) {
	var body api.DenylistEntry
	if !readBody(w, r, &body) {
		return
	}
	remove := r.Method == http.MethodDelete
	revision, err := s.change(r, rbac.Change{Deny: body.PrincipalID, Remove: remove})
	if remove {
		answerDeleted(w, err)
	} else {
		answerOne(w, api.RevokeResult{min(revision, 1)}, err)
	}
}

func (s *Server) signingKeysOf(t *rbac.Tenant, _ *rbac.Grants) (list []api.SigningKey) {
	keys := s.config.Sessions.Config()
	for _, k := range keys.SigningKeys(t).Keys {
		list = append(list, api.SigningKey{k.KeyID, k.KeyID == keys.KeyID(t.ActiveGeneration)})
	}
	slices.SortFunc(list, func(a, b api.SigningKey) int { return cmp.Compare(a.KID, b.KID) })
	return list
}

// stageKey makes a signing key that verifies and does not sign yet, so that others can learn of it before. The first
// one of a tenant signs at once.
func (s *Server) stageKey(w http.ResponseWriter, r *http.Request) {
	generation, err := s.change(r, rbac.Change{SigningGeneration: new(uint64)})
	answer := api.SigningKey{KID: s.config.Sessions.Config().KeyID(generation)}
	s.config.Catalog.ViewAccess(r.PathValue("tenant"), func(t *rbac.Tenant) { answer.Active = t.ActiveGeneration == generation })
	answerCreated(w, true, answer, err)
}

// changeKey has the signing key of the path sign, or forgets it.
func (s *Server) changeKey(w http.ResponseWriter, r *http.Request) {
	generation, err := auth.GenerationOf(r.PathValue("kid"))
	if err == nil {
		_, err = s.change(r, rbac.Change{SigningGeneration: &generation, Remove: r.Method == http.MethodDelete})
	}
	if r.Method == http.MethodDelete {
		answerDeleted(w, err)
	} else {
		answerOne(w, api.SigningKey{s.config.Sessions.Config().KeyID(generation), true}, err)
	}
}

// jwks answers with the public keys that verify a tenant's tokens. It does not tell which tenants there are.
func (s *Server) jwks(w http.ResponseWriter, r *http.Request) {
	set := jose.JSONWebKeySet{Keys: []jose.JSONWebKey{}}
	s.config.Catalog.ViewAccess(r.PathValue("tenant"), func(t *rbac.Tenant) {
		set.Keys = append(set.Keys, s.config.Sessions.Config().SigningKeys(t).Keys...)
	})
	writeJSON(w, http.StatusOK, set)
}
