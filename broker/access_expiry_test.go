package broker

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
)

func TestLoginEndsWithTheProvidersToken(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := &absenceTest{testCluster: newTestCluster(t)}
		f.ctx = context.WithoutCancel(f.ctx)
		f.makeCertificates()
		f.addNodes("a")
		f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "orders", Durable: true, Shards: 1}))
		keys, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: f.key.Public(), KeyID: "k"}}})
		f.must(err)
		f.change(rbac.Change{Issuer: &rbac.Issuer{URL: providerURL, Audiences: []string{"felix"}, JWKS: keys}})
		f.bindExternalRoles("ann", false)

		hourToken := f.providerToken("ann")
		var tokens api.Tokens
		f.must(f.call("a", hourToken, http.MethodPost, exchangePath, nil, &tokens))
		subscriptions := make(map[string]*client.Subscription)
		for name, credential := range map[string]client.Option{
			"provider's token": client.WithToken(hourToken),
			"exchanged token":  client.WithToken(tokens.FelixToken),
			"renewed token":    client.WithTokenFunc(f.renewedProviderToken("ann")),
		} {
			subscriptions[name], err = f.dial("a", credential).Subscribe(f.ctx, "orders")
			f.must(err)
		}
		for _, isVouchedFor := range []bool{true, false} {
			memnet.Advance(31 * time.Minute)
			err := f.call("a", "", http.MethodPost, refreshPath, api.RefreshRequest{RefreshToken: tokens.RefreshToken},
				&tokens)
			if (err == nil) != isVouchedFor {
				t.Errorf("the provider's token is valid: %v; the refresh has the error %v", isVouchedFor, err)
			}
			f.must(errorOf(f.dial("a", client.WithToken(f.providerToken("ann"))).Publish(f.ctx, "orders", nil)))
			for name, s := range subscriptions {
				ctx, cancel := context.WithTimeout(f.ctx, 5*time.Second)
				if _, err := s.Next(ctx); (err == nil) != (isVouchedFor || name == "renewed token") {
					t.Errorf("the provider's token is valid: %v; the subscription with the %s has the error %v",
						isVouchedFor, name, err)
				}
				cancel()
			}
		}
	})
}

// renewedProviderToken returns a function that returns to the provider every 50 minutes.
func (f *absenceTest) renewedProviderToken(name string) func(context.Context) (string, error) {
	first, start := f.providerToken(name), time.Now()
	second := sync.OnceValue(func() string { return f.providerToken(name) })
	return func(context.Context) (string, error) {
		if time.Since(start) < 50*time.Minute {
			return first, nil
		}
		return second(), nil
	}
}

func TestIsolatedBrokerHonoursARemovedKeyForMinutes(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newAbsenceTest(t)
		f.ctx = context.WithoutCancel(f.ctx)
		f.isolate(true)
		memnet.Advance(5 * time.Second)
		f.makeChanges()
		for _, want := range []verdict{accepted, deferred} {
			got := []verdict{
				f.askFLX(client.WithToken(keyOf("removed"))), f.askREST(keyOf("removed"), http.MethodGet, "/v1/whoami"),
			}
			if got[0] != want || got[1] != want {
				t.Fatalf("the removed key is %v, want %v", got, want)
			}
			if want == accepted {
				memnet.Advance(5 * time.Minute)
			}
		}
		// The broker cannot tell its isolation from a loss of quorum, during which its alerts must keep working.
		for request, want := range map[string]verdict{
			"operator GET /metrics":   accepted,
			"operator GET /v1/status": accepted, "operator GET /v1/cluster": accepted,
			"operator POST /v1/cluster/recover": deferred, "removed GET /v1/status": deferred,
		} {
			words := strings.Fields(request)
			if got := f.askREST(keyOf(words[0]), words[1], words[2]); got != want {
				t.Errorf("%s is %s, want %s", request, got, want)
			}
		}
		f.isolate(false)
		f.await("c admits clients", func() bool { return f.askFLX(client.WithToken(keyOf("new"))) == accepted })
	})
}
