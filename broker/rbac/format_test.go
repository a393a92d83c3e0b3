package rbac

import (
	"bytes"
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"reflect"
	"testing"
)

var update = flag.Bool("update", false, "rewrite the golden files in testdata")

// golden compares got with a file in testdata and returns the file's content.
func golden(t *testing.T, name string, got []byte) []byte {
	t.Helper()
	path := filepath.Join("testdata", name)
	if *update {
		if err := os.WriteFile(path, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got, want) {
		t.Errorf("the format in %s changed, which needs a new version:\ngot  %s\nwant %s", path, got, want)
	}
	return want
}

// goldenJSON checks that v encodes to a golden file and that the file decodes to v.
func goldenJSON[T any](t *testing.T, name string, v T) {
	t.Helper()
	encoded, err := json.MarshalIndent(v, "", "\t")
	if err != nil {
		t.Fatal(err)
	}
	var compact bytes.Buffer
	if err := json.Compact(&compact, golden(t, name, append(encoded, '\n'))); err != nil {
		t.Fatal(err)
	}
	var decoded T
	if err := json.Unmarshal(compact.Bytes(), &decoded); err != nil {
		t.Fatal(err)
	}
	if !reflect.DeepEqual(decoded, v) {
		t.Errorf("%s decodes to %+v, want %+v", name, decoded, v)
	}
}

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
		{Quota: &Quota{1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14}},
		{TokenReplay: &RefreshTokenReplay{ChainID: "chain", DetectedUnix: 10, RevokedUntilUnix: 20}},
	}
	goldenJSON(t, "changes.json", changes)

	tenant := NewTenant("t")
	for i := range changes {
		tenant.Apply(&changes[i], uint64(i+1))
	}
	goldenJSON(t, "tenant.json", tenant)
}
