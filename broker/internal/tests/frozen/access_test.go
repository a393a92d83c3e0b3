package frozen

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/url"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
)

// statusOf returns the HTTP status of a GET request.
func (f *fixture) statusOf(token, path string) int {
	_, status, _ := f.requestAs(token, "GET "+path, "")
	return status
}

// wantAccess checks whether the noted secret with the given name may read the stream "feed".
func (s *tenant) wantAccess(secret string, want bool) {
	s.t.Helper()
	status := s.statusOf(s.Secrets[secret], s.streams+"/feed/records")
	if s.Secrets[secret] == "" || status != 200 && status != 401 && status != 403 {
		s.t.Errorf("the secret %q is %q, and gets status %d", secret, s.Secrets[secret], status)
	}
	s.equal("access with the secret "+secret, status == 200, want)
}

func writeQuota(s *tenant) {
	s.request("PUT "+s.path+"/quota", `{"bytes_per_sec": 900000001, "msgs_per_sec": 900002,
		"delivered_bytes_per_sec": -1, "connections": 903, "subscriptions": 904, "streams": 905,
		"shards": 9006, "stored_bytes": 900000007, "namespaces": 1008, "auto_created_streams": 109,
		"groups": 910, "keys": 911, "records_in_flight": 90012, "catalog_changes_per_sec": 90013}`)
	s.noteResponse(s.path+"/quota", "used")
}

func writeKeys(s *tenant) {
	const rule = `{"subject": "role:reader", "action": "stream.subscribe", "object": "stream:%s/default/%s"}`
	const binding = `{"user": "key:%s", "role": "role:reader"}`
	s.request("POST "+s.path+"/rbac/policies", rule, s.name, "feed")
	s.request("POST "+s.path+"/rbac/policies", rule, s.name, "jobs")
	s.request("DELETE "+s.path+"/rbac/policies", rule, s.name, "jobs")
	for _, name := range []string{"reader", "rotated", "deleted", "denied", "unbound"} {
		s.Secrets[name] = s.request("POST "+s.path+"/keys", `{"name": %q, "expires_in_seconds": %v}`,
			name, afterRounds.Seconds())["key"].(string)
		s.request("POST "+s.path+"/rbac/groupings", binding, name)
	}
	s.Secrets["successor"] = s.request("POST "+s.path+"/keys",
		`{"name": "rotated", "old_expires_in_seconds": %v}`, betweenRounds.Seconds())["key"].(string)
	s.request("DELETE "+s.path+"/keys/deleted", "")
	s.request("DELETE "+s.path+"/rbac/groupings", binding, "unbound")
	s.request("POST "+s.path+"/refresh-tokens/revoke", `{"principal_id": "key:denied"}`)
	s.noteResponse(s.path+"/keys", "old_expires_at")
	s.noteResponse(s.path + "/rbac/policies")
}

func checkKeys(s *tenant) {
	for secret, want := range map[string]bool{
		"reader": true, "successor": true, "rotated": s.round == 0,
		"deleted": false, "denied": false, "unbound": false,
	} {
		s.wantAccess(secret, want)
	}
	s.equal("status after a rule was removed", s.statusOf(s.Secrets["reader"], s.streams+"/jobs/records"), 403)
}

// addProvider trusts a new identity provider, and returns a token of one of its users.
func (s *tenant) addProvider() string {
	issuer := "https://" + s.name + ".example.org"
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	s.must(err)
	private := jose.JSONWebKey{Key: key, KeyID: "1", Algorithm: string(jose.ES256)}
	public, err := json.Marshal(private.Public())
	s.must(err)
	s.request("POST "+s.path+"/idp-issuers", `{"issuer": %q, "audiences": ["felix"], "jwks": {"keys": [%s]},
		"claim_mappings": {"subject_claim": "sub", "groups_claim": "teams"}}`, issuer, public)
	s.request("POST "+s.path+"/rbac/groupings", `{"user": "group:%s#staff", "role": "role:reader"}`, issuer)
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: private}, nil)
	s.must(err)
	token, err := jwt.Signed(signer).Claims(object{
		"iss": issuer, "aud": "felix", "sub": "ann", "teams": []string{"staff"},
		"iat": time.Now().Unix(), "exp": time.Now().Add(afterRounds).Unix(),
	}).Serialize()
	s.must(err)
	return token
}

// exchange exchanges a noted secret, and notes the token and the refresh token under name.
func (s *tenant) exchange(secret, name string) {
	s.t.Helper()
	tokens, _, err := s.requestAs(s.Secrets[secret], "POST "+s.path+"/token/exchange",
		`{"audience": "felix-controlplane"}`)
	s.must(err)
	s.Secrets[name] = tokens["felix_token"].(string)
	s.Secrets[name+" refresh"], _ = tokens["refresh_token"].(string)
}

// refresh uses a refresh token, and returns its successor.
func (s *tenant) refresh(token string) (next string, err error) {
	tokens, _, err := s.requestAs("", "POST "+s.path+"/token/refresh", fmt.Sprintf(`{"refresh_token": %q}`, token))
	next, _ = tokens["refresh_token"].(string)
	return next, err
}

func writeTokens(s *tenant) {
	s.Secrets["provider"] = s.addProvider()
	s.exchange("reader", "revoked token")
	s.request("POST "+s.path+"/refresh-tokens/revoke", `{"principal_id": "*"}`)
	s.exchange("reader", "token")
	id := s.request("POST "+s.path+"/signing-keys", "")["kid"].(string)
	s.request("POST "+s.path+"/signing-keys/"+id+"/activate", "")
	s.exchange("provider", "login")
	s.exchange("provider", "stolen login")
	for use := range 3 {
		_, err := s.refresh(s.Secrets["stolen login refresh"])
		s.equal("a refresh token allows one retry", err == nil, use < 2)
	}
	s.noteResponse(s.path + "/denylist")
	s.noteResponse(s.path + "/idp-issuers")
	s.noteResponse(s.path + "/rbac/groupings")
}

func checkTokens(s *tenant) {
	// A backup lacks the secret that signs tokens.
	isValid := s.round == 0 && s.archive != backup
	s.wantAccess("token", isValid)
	s.wantAccess("login", isValid)
	s.wantAccess("revoked token", false)
	s.wantAccess("stolen login", false)
	s.exchange("provider", "new login")
	s.wantAccess("new login", true)
	next, err := s.refresh(s.Secrets["login refresh"])
	if s.archive == backup && s.notes.Version >= firstWithSealedPasswords {
		// The restore had a key, which cannot authenticate refresh tokens.
		s.equal("acceptance of a restored refresh token", err == nil, false)
		_, err = s.refresh(s.Secrets["new login refresh"])
		s.equal("error of a new login's refresh", err, nil)
		return
	}
	s.equal("error of a refresh", err, nil)
	s.Secrets["login refresh"] = next
}

func (s *tenant) auditEvents() (events []any) {
	for query := ""; ; {
		page := s.request("GET "+s.path+"/audit"+query, "")
		items, _ := page["items"].([]any)
		events = append(events, items...)
		cursor, _ := page["next_cursor"].(string)
		if cursor == "" {
			return events
		}
		query = "?cursor=" + url.QueryEscape(cursor)
	}
}

// writeAudit notes the audit events that the other features have caused.
func writeAudit(s *tenant) {
	s.Audit = s.auditEvents()
	s.equal("the tenant has audit events", len(s.Audit) > 10, true)
}

func checkAudit(s *tenant) {
	events := s.auditEvents()
	s.compareJSON("audit", events[:min(len(events), len(s.Audit))], s.Audit)
}
