package login

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	example "github.com/zitadel/oidc/v3/example/server/storage"
	"github.com/zitadel/oidc/v3/pkg/oidc"
	"github.com/zitadel/oidc/v3/pkg/op"
	"golang.org/x/oauth2"
)

// A zitadel is a certified OpenID provider in this process. It approves every device code
// immediately.
type zitadel struct {
	*example.Storage
	*httptest.Server
	keys  atomic.Pointer[[]signingKey] // the first key signs tokens
	group atomic.Value                 // the user's group
}

type signingKey struct {
	id  string
	key any
}

func (k signingKey) ID() string                                { return k.id }
func (k signingKey) Key() any                                  { return k.key }
func (signingKey) Use() string                                 { return "sig" }
func (signingKey) SignatureAlgorithm() jose.SignatureAlgorithm { return jose.RS256 }
func (signingKey) Algorithm() jose.SignatureAlgorithm          { return "" } // as Entra has it

type publicClient struct{ op.Client }

func (publicClient) AuthMethod() oidc.AuthMethod         { return oidc.AuthMethodNone }
func (publicClient) ApplicationType() op.ApplicationType { return op.ApplicationTypeNative }

func startZitadel(t *testing.T) *zitadel {
	z := &zitadel{Server: httptest.NewUnstartedServer(nil)}
	issuer := "http://" + z.Listener.Addr().String()
	z.Storage = example.NewStorage(example.NewUserStore(issuer))
	z.keys.Store(&[]signingKey{newSigningKey(t, "first")})
	provider, err := op.NewProvider(&op.Config{CryptoKey: [32]byte{1}, DeviceAuthorization: op.DeviceAuthorizationConfig{
		Lifetime: testTimeout, PollInterval: time.Second, UserFormPath: "/device", UserCode: op.UserCodeBase20,
	}}, z, op.StaticIssuer(issuer), op.WithAllowInsecure())
	if err != nil {
		t.Fatal(err)
	}
	z.Config.Handler = provider
	z.Start()
	t.Cleanup(z.Close)
	return z
}

func newSigningKey(t *testing.T, id string) signingKey {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	return signingKey{id, key}
}

func (z *zitadel) SigningKey(context.Context) (op.SigningKey, error) { return (*z.keys.Load())[0], nil }

func (z *zitadel) KeySet(context.Context) (set []op.Key, _ error) {
	for _, k := range *z.keys.Load() {
		set = append(set, signingKey{k.id, k.key.(*rsa.PrivateKey).Public()})
	}
	return set, nil
}

func (z *zitadel) GetClientByClientID(_ context.Context, id string) (op.Client, error) {
	return publicClient{example.DeviceClient(id, "")}, nil
}

func (z *zitadel) StoreDeviceAuthorizationWithResources(context.Context, string, string, string, time.Time, []string, []string) error {
	return nil
}

func (z *zitadel) GetDeviceAuthorizatonState(_ context.Context, client, _ string) (*op.DeviceAuthorizationState, error) {
	return &op.DeviceAuthorizationState{
		ClientID: client, Subject: "id1", Scopes: []string{"openid"}, Done: true, Expires: time.Now().Add(testTimeout),
	}, nil
}

func (z *zitadel) SetUserinfoFromRequest(_ context.Context, info *oidc.UserInfo, r op.IDTokenRequest, _ []string) error {
	info.Subject = r.GetSubject()
	info.AppendClaims("groups", []any{z.group.Load()})
	return nil
}

// idToken obtains an ID token through the device flow, as an application would.
func (z *zitadel) idToken(t *testing.T) string {
	config := oauth2.Config{ClientID: "felix-cli", Scopes: []string{"openid"}, Endpoint: oauth2.Endpoint{
		DeviceAuthURL: z.URL + "/device_authorization",
		TokenURL:      z.URL + "/oauth/token",
		AuthStyle:     oauth2.AuthStyleInParams,
	}}
	code, err := config.DeviceAuth(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	token, err := config.DeviceAccessToken(t.Context(), code)
	if err != nil {
		t.Fatal(err)
	}
	return token.Extra("id_token").(string)
}

// TestLogin logs in while the provider changes groups, rotates and withdraws keys, and goes
// offline.
func TestLogin(t *testing.T) {
	t.Parallel()
	z := startZitadel(t)
	host, ann := startBroker(t, z.URL+" --audience felix-cli")
	z.group.Store("staff")
	login := "login --client-id felix-cli --issuer " + z.URL
	wantContains(t, ann.run(exitDenied, "%s", login), "group:"+z.URL+"#staff")
	host.run(exitOK, "access grant group:%s#staff developer", z.URL)
	wantContains(t, ann.run(exitOK, "%s", login), "confirm the code")
	var wg sync.WaitGroup
	for range 8 { // all need a token for the admin listener, and there is one refresh token
		wg.Go(func() {
			wantContains(t, ann.run(exitOK, "whoami"), "ns.manage on namespace:default/*, as role:developer")
		})
	}
	wg.Wait()
	ann.run(exitOK, "pub orders x")

	old, first, second := z.idToken(t), (*z.keys.Load())[0], newSigningKey(t, "second")
	z.keys.Store(&[]signingKey{second, first})
	ann.run(exitOK, "login")
	ann.run(exitOK, "pub orders x --token %s", old)
	z.keys.Store(&[]signingKey{second})
	wantContains(t, host.run(exitOK, "issuer test %s", z.URL), "1 key: second")
	ann.run(exitDenied, "pub orders x --token %s", old)

	unseen := z.idToken(t)
	z.group.Store("guests")
	wantContains(t, ann.run(exitDenied, "login"), "#guests")

	z.Close()
	wantContains(t, host.run(exitUnavailable, "issuer test %s", z.URL), "fetch keys of issuer")
	ann.run(exitOK, "pub orders x --token %s", unseen)
	ann.run(exitOK, "pub orders x")
	host.run(exitOK, "issuer rm %s", z.URL)
	ann.run(exitDenied, "pub orders x --token %s", unseen)
	ann.run(exitDenied, "pub orders x")
}
