package jwks

import (
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"go.uber.org/goleak"

	"felix/broker/rbac"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var private = ed25519.NewKeyFromSeed(make([]byte, 32))

func setOf(key any, kid string) string {
	text, _ := json.Marshal(jose.JSONWebKey{Key: key, KeyID: kid})
	return fmt.Sprintf(`{"keys":[{"kty":"unknown-type"},%s]}`, text)
}

// TestCacheTracksKeyRotationAndOutages rotates a provider's key and takes the provider down, while
// forged tokens name unknown keys.
func TestCacheTracksKeyRotationAndOutages(t *testing.T) {
	var published atomic.Value // current key ID; "" during an outage
	var now, fetches, changes atomic.Int64
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fetches.Add(1)
		if published.Load() == "" {
			w.WriteHeader(http.StatusBadGateway)
		}
		fmt.Fprint(w, setOf(private.Public(), published.Load().(string)))
	}))
	defer server.Close()
	c := New(Config{AllowLoopback: true, Now: func() time.Time { return time.Unix(0, now.Load()) }, OnKeysChanged: func(string) { changes.Add(1) }})
	defer c.Close()
	all := []rbac.Issuer{{URL: server.URL, JWKSURL: server.URL}}
	for _, step := range []struct {
		what             string
		after            time.Duration
		published, named string
		known            string
		fetches, changes int64
	}{
		{"at first", 0, "a", "", "a", 1, 0},
		{"a token names a new key", time.Second, "b", "b", "b", 2, 1},
		{"forged tokens name unknown keys", 29 * time.Second, "c", "x", "b", 2, 1},
		{"30 s later", time.Second, "b", "x", "b", 3, 1},
		{"before the renewal", refreshInterval - 1, "c", "b", "b", 3, 1},
		{"a withdrawn key is dropped without a token", 1, "c", "", "c", 4, 2},
		{"outage", refreshInterval, "", "", "c", 5, 2},
		{"back", minFetchInterval, "d", "", "d", 6, 3},
	} {
		published.Store(step.published)
		now.Add(int64(step.after))
		c.Refresh(all)
		for range 100 {
			c.Keys(&all[0], step.named)
			c.fetchers.Wait()
		}
		keys := c.Keys(&all[0], "")
		if len(keys) != 1 || keys[0].KeyID != step.known || fetches.Load() != step.fetches || changes.Load() != step.changes ||
			(len(c.DescribeFailedFetches(all)) > 0) != (step.published == "") {
			t.Errorf("%s: %v after %d fetches and %d changes; %q", step.what, keys, fetches.Load(), changes.Load(), c.DescribeFailedFetches(all))
		}
	}
	now.Add(int64(minFetchInterval))
	c.Refresh(nil)
	if len(c.entries) > 0 {
		t.Error("an unused provider was not evicted")
	}
}

func TestMisconfiguredProvidersAreRejected(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch name := strings.Split(r.URL.Path, "/")[1]; name {
		case "redirect":
			http.Redirect(w, r, "/keys", http.StatusFound)
		case "large":
			w.Write(make([]byte, 2*maxResponseBytes))
		case "other":
			fmt.Fprint(w, `{"issuer":"https://other.invalid"}`)
		case "plain":
			fmt.Fprintf(w, `{"issuer":"http://%s/plain","jwks_uri":"http://keys.invalid"}`, r.Host)
		case "nokeys":
			fmt.Fprintf(w, `{"issuer":"http://%s/nokeys","jwks_uri":"http://%[1]s/other"}`, r.Host)
		default:
			http.NotFound(w, r)
		}
	}))
	defer server.Close()
	check := func(config Config, i rbac.Issuer, want string) {
		config.Now = time.Now
		c := New(config)
		defer c.Close()
		if _, err := c.FetchNow(t.Context(), &i); !errors.Is(err, rbac.ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", i.URL, err, want)
		}
	}
	for path, want := range map[string]string{
		"redirect": "is not followed", "large": "more than 1048576 bytes", "other": "describes the issuer",
		"plain": "is not https", "nokeys": "the key set must be", "missing": "returned 404",
	} {
		check(Config{AllowLoopback: true}, rbac.Issuer{URL: server.URL + "/" + path}, want)
	}
	check(Config{}, rbac.Issuer{URL: strings.Replace(server.URL, "127.0.0.1", "localhost", 1)}, "is a private address")
	for _, key := range []string{`{"kty":"oct","k":"c2VjcmV0"}`, `{"kty":"RSA","d":"c2VjcmV0"}`} {
		check(Config{}, rbac.Issuer{URL: server.URL, JWKS: []byte(`{"keys":[` + key + `]}`)}, "is a secret")
	}
}

func TestAddressFilter(t *testing.T) {
	// allowed by default, with AllowLoopback, with AllowPrivate
	for addresses, want := range map[string][3]bool{
		"192.0.2.1 2001:db8::1": {true, true, true},
		"127.0.0.1 ::1":         {false, true, true},
		"10.0.0.1 ::ffff:10.0.0.1 100.64.0.1 fd00::1 64:ff9b::a00:1":   {false, false, true},
		"169.254.169.254 ::ffff:169.254.169.254 64:ff9b::a9fe:a9fe":    {},
		"fe80::1%eth0 fd00:ec2::254 fd00:ec2::254%1 0.0.0.0 224.0.0.1": {},
	} {
		for address := range strings.FieldsSeq(addresses) {
			for i, c := range []Config{{}, {AllowLoopback: true}, {AllowPrivate: true}} {
				if err := c.checkAddress(netip.MustParseAddr(address)); (err == nil) != want[i] {
					t.Errorf("%s with %+v: %v", address, c, err)
				}
			}
		}
	}
}

func TestTinyKeysAreNotAllocated(t *testing.T) {
	text := []byte(`{"keys":[0` + strings.Repeat(",0", 10_000) + `]}`)
	allocations := testing.AllocsPerRun(1, func() {
		if _, err := (keyLocation{}).parseKeys(text); err == nil {
			t.Error("the key set was accepted")
		}
	})
	if allocations > 4*maxKeys {
		t.Errorf("%v allocations", allocations)
	}
}
