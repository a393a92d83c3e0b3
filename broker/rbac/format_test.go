package rbac

import (
	"encoding/json"
	"testing"

	"felix/core/golden"
)

// TestJournalFormat pins the JSON of every kind of Change and of the Tenant that they produce.
func TestJournalFormat(t *testing.T) {
	changes := []Change{
		{Rule: &Rule{Subject: "key:k", Object: "stream:t/n/s", Action: "stream.publish"}},
		{RoleBinding: &RoleBinding{User: "key:k", Role: "role:viewer"}},
		{Key: &APIKey{Name: "k", Hash: []byte{1}, ExpiresUnix: 100}, CreateOnly: true},
		{Key: &APIKey{Name: "k", Hash: []byte{2}, ExpiresUnix: 200, PreviousExpiresUnix: 50}},
		{Issuer: &Issuer{
			URL: "https://idp.example", Audiences: []string{"felix"},
			DiscoveryURL: "https://idp.example/discovery", JWKSURL: "https://idp.example/keys",
			JWKS:               json.RawMessage(`{"keys":[]}`),
			Claims:             ClaimMappings{Subject: "oid", Groups: "groups"},
			ConsoleOAuthClient: ConsoleClient{ClientID: "console", Scopes: "openid"},
		}},
		{DenySubject: "cert:a"},
		{DenySubject: "cert:b"},
		{DenySubject: "cert:b", Remove: true},
		{SigningKeyGeneration: new(uint64(0))},
		{SigningKeyGeneration: new(uint64(9))},
		{Quota: &Quota{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 0}},
		{TokenReplay: &RefreshTokenReplay{ChainID: "chain", DetectedUnix: 10, RevokedUntilUnix: 20}},
	}
	golden.JSON(t, "testdata/changes.json", changes)
	golden.JSON(t, "testdata/quota_of_transactions.json", Quota{TransactionalIDs: 15})

	tenant := NewTenant("t")
	for i := range changes {
		tenant.Apply(&changes[i], uint64(i+1))
	}
	golden.JSON(t, "testdata/tenant.json", tenant)
}
