package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/oauth2"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// maxOIDCDiscoveryBytes limits the discovery document that is read from an identity provider.
const maxOIDCDiscoveryBytes = 1 << 20

// A savedLogin holds the identity provider settings and the tokens that `felix login` saves in a
// context.
type savedLogin struct {
	Issuer           string                `json:"issuer"`
	ClientID         string                `json:"client_id"`
	Scopes           string                `json:"scopes"`
	RefreshToken     string                `json:"refresh_token"` // issued by felix, not by the provider
	TokensByAudience map[string]savedToken `json:"tokens"`        // by audience

	// ProviderRefreshToken obtains new tokens from the provider. Without it, the login ends with the provider's token.
	ProviderRefreshToken string `json:"provider_refresh_token,omitempty"`
}

type savedToken struct {
	AccessToken string    `json:"token"`
	RenewAt     time.Time `json:"renew_at"`
}

// storeTokens saves a token response. The access token is due for renewal after half of its
// lifetime.
func (l *savedLogin) storeTokens(audience string, t *api.Tokens) {
	l.RefreshToken = t.RefreshToken
	if l.TokensByAudience == nil {
		l.TokensByAudience = map[string]savedToken{}
	}
	l.TokensByAudience[audience] = savedToken{t.FelixToken, time.Now().Add(time.Duration(t.ExpiresIn) * time.Second / 2)}
}

func (l *savedLogin) hasFreshToken(audience string) bool {
	return time.Now().Before(l.TokensByAudience[audience].RenewAt)
}

func (a *app) hasCredential() bool {
	return a.token != "" || a.keyFile != "" || a.user != "" || a.login.Load() != nil
}

// tokenFor returns the user's token for audience, or "" if the user has no credential. It refreshes
// a saved login if necessary, and is safe for concurrent use.
func (a *app) tokenFor(ctx context.Context, audience string) (string, error) {
	l := a.login.Load()
	switch {
	case a.user != "":
		return a.passwordToken()
	case a.keyFile != "":
		content, err := os.ReadFile(a.keyFile)
		return strings.TrimSpace(string(content)), err
	case l == nil:
		return a.token, nil
	case l.hasFreshToken(audience):
		return l.TokensByAudience[audience].AccessToken, nil
	}
	var renewErr error
	err := a.updateContexts(func(s *savedContexts) error {
		c := s.ByName[a.contextName]
		if c == nil || c.Login == nil {
			return a.loginEndedError()
		}
		l = c.Login
		// Refresh tokens can be used only once, so their successors are saved even if ctx ends or a later step fails.
		renewErr = a.renewLogin(context.WithoutCancel(ctx), c.Tenant, l, audience)
		return nil
	})
	if err := cmp.Or(err, renewErr); err != nil {
		return "", err
	}
	a.login.Store(l)
	return l.TokensByAudience[audience].AccessToken, nil
}

func (a *app) loginEndedError() error {
	return &userError{
		exitDenied, "you are not logged in", "the login of context " + a.contextName + " has expired or was revoked",
		"`felix login`",
	}
}

// renewLogin gives l a fresh token for audience, unless another process has done that. It returns to the provider
// whenever the token for the brokers is due. Without the provider, felix's refresh token serves until the provider's
// last token expires.
func (a *app) renewLogin(ctx context.Context, tenant string, l *savedLogin, audience string) error {
	if l.hasFreshToken(audience) {
		return nil
	}
	failure := a.loginEndedError()
	if l.ProviderRefreshToken != "" && !l.hasFreshToken(api.AudienceBroker) {
		given, err := l.refreshAtProvider(ctx)
		if r, ok := errors.AsType[*oauth2.RetrieveError](err); ok && r.Response.StatusCode <= http.StatusForbidden {
			*l = savedLogin{Issuer: l.Issuer, ClientID: l.ClientID, Scopes: l.Scopes}
			return failure
		}
		if err != nil {
			failure = &userError{
				exitUnavailable, "the identity provider did not renew the login", err.Error(), "retry later",
			}
		} else if err := a.exchangeProviderToken(ctx, tenant, l, given); err != nil || audience == api.AudienceBroker {
			return err
		}
	}
	tokens, err := a.requestTokens(ctx, rest.RefreshToken.At(tenant), "",
		api.RefreshRequest{RefreshToken: l.RefreshToken, Audience: audience})
	if r, ok := errors.AsType[*api.Error](err); ok && r.Status == http.StatusForbidden {
		return failure
	}
	if err == nil {
		l.storeTokens(audience, tokens)
	}
	return err
}

// requestTokens calls a token endpoint with the given bearer token.
func (a *app) requestTokens[B any](
	ctx context.Context, call rest.Call[B, api.Tokens], bearer string, body B,
) (*api.Tokens, error) {
	c := a.newAdminClient(a.rootCmd, writeAccess)
	c.client.Token = api.StaticToken(bearer)
	tokens, err := c.call(ctx, call, body)
	return &tokens, err
}

func (a *app) loginCommand() *cobra.Command {
	var requested savedLogin
	cmd := simpleCommand("login", "Log in to the current context with an identity provider, --key-file or --user", 0,
		func(cmd *cobra.Command, _ []string) (err error) {
			if a.contextName == "" {
				return &userError{
					exitUsage, "login requires a context", "no context is in use, or --server or --admin overrides it",
					"`felix context add --help`",
				}
			}
			if cmd.Flags().Changed("key-file") {
				a.keyFile, err = filepath.Abs(a.keyFile)
			} else if cmd.Flags().Changed("user") {
				err = a.usePasswordInContext()
			} else {
				err = a.logIn(cmd, &requested)
			}
			if err != nil {
				return err
			}
			if a.keyFile != "" || a.user != "" {
				c, err := a.dial(cmd.Context())
				if err != nil {
					return err
				}
				c.Close()
			}
			err = a.updateContexts(func(s *savedContexts) error {
				c, err := s.find(a.contextName)
				if err == nil {
					c.Tenant, c.KeyFile, c.Login = a.tenant, a.keyFile, a.login.Load()
					c.User, c.PasswordFile = a.user, a.passwordFile
				}
				return err
			})
			return a.printUnlessError(err, map[string]string{"context": a.contextName, "tenant_id": a.tenant},
				"logged in to tenant %s of context %s; `felix whoami` shows your identity\n", a.tenant, a.contextName)
		})
	cmd.Example = "  felix login --issuer https://id.example.org/realms/staff --client-id felix-cli\n" +
		"  felix login                      # reuse the previous provider\n  felix login --key-file shop.key"
	cmd.Flags().StringVar(&requested.Issuer, "issuer", "", "URL of the identity provider")
	cmd.Flags().StringVar(&requested.ClientID, "client-id", "", "ID of a public OAuth client that allows the device flow")
	cmd.Flags().StringVar(&requested.Scopes, "scopes", "", "space-separated OAuth scopes to request (default \"openid\")")
	return cmd
}

// logIn runs the provider's device flow and exchanges the resulting token for felix tokens.
func (a *app) logIn(cmd *cobra.Command, l *savedLogin) error {
	last := cmp.Or(a.login.Load(), new(savedLogin))
	l.Issuer, l.ClientID = cmp.Or(l.Issuer, last.Issuer), cmp.Or(l.ClientID, last.ClientID)
	l.Scopes = cmp.Or(l.Scopes, last.Scopes, "openid")
	if l.Issuer == "" || l.ClientID == "" {
		return usageError(cmd, "specify either --issuer and --client-id, or --key-file")
	}
	if err := a.newAdminClient(cmd, writeAccess).resolveErr; err != nil {
		return err
	}
	given, err := a.runOAuthDeviceFlow(cmd.Context(), l)
	if err != nil {
		return &userError{
			exitDenied, "the identity provider did not issue a token", err.Error(),
			"check that --issuer and --client-id name a public client that allows the device flow",
		}
	}
	if err := a.exchangeProviderToken(cmd.Context(), a.tenant, l, given); err != nil {
		return err
	}
	if l.ProviderRefreshToken == "" {
		fmt.Fprintln(a.stderr, "felix: the provider issued no refresh token, so the login ends when its token expires")
	}
	a.token, a.keyFile, a.user = "", "", ""
	a.login.Store(l)
	return nil
}

// exchangeProviderToken saves the provider's refresh token in l, and the felix tokens for its other tokens.
func (a *app) exchangeProviderToken(ctx context.Context, tenant string, l *savedLogin, given *oauth2.Token) error {
	l.ProviderRefreshToken = given.RefreshToken
	// Depending on the provider, the broker accepts either the access token or the ID token, so try
	// both.
	tokens, err := a.requestTokens(ctx, rest.ExchangeToken.At(tenant), given.AccessToken, api.ExchangeRequest{})
	if r, ok := errors.AsType[*api.Error](err); ok && r.Status == http.StatusUnauthorized {
		if id, _ := given.Extra("id_token").(string); id != "" {
			tokens, err = a.requestTokens(ctx, rest.ExchangeToken.At(tenant), id, api.ExchangeRequest{})
		}
	}
	if r, ok := errors.AsType[*api.Error](err); ok {
		p := rejectionError(r, "the broker rejected the provider's token")
		p.hint = "send the line above to an administrator, then retry"
		return p
	}
	if err == nil {
		l.storeTokens(api.AudienceBroker, tokens)
	}
	return err
}

// providerClient sends the requests to identity providers.
var providerClient = &http.Client{
	Timeout:   adminRequestTimeout,
	Transport: &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true},
}

// discoverProvider returns the OAuth client of the login, with the endpoints from the provider's discovery document.
func (l *savedLogin) discoverProvider(ctx context.Context) (*oauth2.Config, error) {
	discoveryURL := strings.TrimSuffix(l.Issuer, "/") + "/.well-known/openid-configuration"
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, discoveryURL, nil)
	if err := cmp.Or(rbac.CheckProviderURL(l.Issuer), err); err != nil {
		return nil, err
	}
	response, err := providerClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	var document struct {
		Device string `json:"device_authorization_endpoint"`
		Token  string `json:"token_endpoint"`
	}
	if json.NewDecoder(io.LimitReader(response.Body, maxOIDCDiscoveryBytes)).Decode(&document) != nil || document.Device == "" {
		return nil, fmt.Errorf("%s (%s) has no device_authorization_endpoint", discoveryURL, response.Status)
	}
	if err := cmp.Or(rbac.CheckProviderURL(document.Device), rbac.CheckProviderURL(document.Token)); err != nil {
		return nil, err
	}
	return &oauth2.Config{ClientID: l.ClientID, Scopes: strings.Fields(l.Scopes), Endpoint: oauth2.Endpoint{
		DeviceAuthURL: document.Device, TokenURL: document.Token, AuthStyle: oauth2.AuthStyleInParams,
	}}, nil
}

func (l *savedLogin) refreshAtProvider(ctx context.Context) (*oauth2.Token, error) {
	flow, err := l.discoverProvider(ctx)
	if err != nil {
		return nil, err
	}
	ctx = context.WithValue(ctx, oauth2.HTTPClient, providerClient)
	return flow.TokenSource(ctx, &oauth2.Token{RefreshToken: l.ProviderRefreshToken}).Token()
}

// runOAuthDeviceFlow obtains a token through the OAuth device authorization grant (RFC 8628). It
// blocks until the user approves the request or the provider's code expires.
func (a *app) runOAuthDeviceFlow(ctx context.Context, l *savedLogin) (*oauth2.Token, error) {
	flow, err := l.discoverProvider(ctx)
	if err != nil {
		return nil, err
	}
	ctx = context.WithValue(ctx, oauth2.HTTPClient, providerClient)
	// Most providers issue a refresh token only for this scope. Others do not know it, or do not allow it to every
	// user.
	offline := *flow
	if !slices.Contains(flow.Scopes, "offline_access") {
		offline.Scopes = append(offline.Scopes, "offline_access")
	}
	token, err := a.authorizeDevice(ctx, &offline)
	if r, ok := errors.AsType[*oauth2.RetrieveError](err); ok && r.ErrorCode != "access_denied" &&
		r.ErrorCode != "expired_token" {
		return a.authorizeDevice(ctx, flow)
	}
	return token, err
}

func (a *app) authorizeDevice(ctx context.Context, flow *oauth2.Config) (*oauth2.Token, error) {
	code, err := flow.DeviceAuth(ctx)
	if err != nil {
		return nil, err
	}
	fmt.Fprintf(a.stderr, "Open %s and confirm the code %s\n",
		replaceControlChars(cmp.Or(code.VerificationURIComplete, code.VerificationURI)), replaceControlChars(code.UserCode))
	return flow.DeviceAccessToken(ctx, code)
}

func (a *app) whoamiCommand() *cobra.Command {
	return simpleCommand("whoami", "Show your identity and permissions", 0,
		func(cmd *cobra.Command, _ []string) error {
			who, err := a.callAdmin(cmd, rest.WhoAmI.At().With(url.Values{"tenant": {a.tenant}}), nil)
			return a.printUnlessError(err, who, "%s", formatCaller(&who))
		})
}

func formatCaller(who *api.Caller) string {
	var text strings.Builder
	line := func(name, value string) { fmt.Fprintf(&text, "%-11s %s\n", name, replaceControlChars(value)) }
	line("principal", cmp.Or(who.Principal, "anonymous (authentication is off)"))
	line("tenant", cmp.Or(who.TenantID, "all"))
	for _, group := range who.Groups {
		line("group", group)
	}
	line("expires", formatExpiry(who.ExpiresAt))
	for _, r := range who.Rules {
		line("permission", fmt.Sprintf("%s on %s, as %s", r.Action, r.Object, cmp.Or(r.Subject, "anonymous")))
	}
	if len(who.Rules) == 0 {
		line("permission", "none")
	}
	for _, p := range who.LimitedTo {
		line("limited to", string(p))
	}
	return text.String()
}
