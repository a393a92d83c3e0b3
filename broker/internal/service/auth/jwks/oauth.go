package jwks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"golang.org/x/oauth2"

	"felix/broker/rbac"
)

// A AuthCodeFlow is a console sign-in that uses the OAuth authorization code flow with PKCE (RFC 7636). Its
// errors are shown to unauthenticated users, so they reveal nothing about the broker's network.
type AuthCodeFlow struct {
	Issuer       rbac.Issuer
	RedirectURI  string
	PKCEVerifier string
	Code         string // authorization code; used only by RedeemCode
}

// AuthorizeURL returns the provider's sign-in URL for the browser. It blocks while it fetches the
// discovery document.
func (c *Cache) AuthorizeURL(ctx context.Context, f *AuthCodeFlow, state string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	client, err := c.oauthConfig(ctx, f)
	if err != nil {
		return "", err
	}
	return client.AuthCodeURL(state, oauth2.S256ChallengeOption(f.PKCEVerifier)), nil
}

// Tokens holds the unverified tokens of a provider. All except Access may be empty.
type Tokens struct{ Access, ID, Refresh string }

// ErrUnavailable is wrapped by the errors after which a provider may still issue tokens.
var ErrUnavailable = errors.New("is unavailable")

// RedeemCode exchanges the authorization code for the provider's tokens.
func (c *Cache) RedeemCode(ctx context.Context, f *AuthCodeFlow) (Tokens, error) {
	return c.requestTokens(ctx, f, func(ctx context.Context, client *oauth2.Config) (*oauth2.Token, error) {
		return client.Exchange(ctx, f.Code, oauth2.VerifierOption(f.PKCEVerifier))
	})
}

// RefreshTokens exchanges Tokens.Refresh for new tokens.
func (c *Cache) RefreshTokens(ctx context.Context, issuer rbac.Issuer, refreshToken string) (Tokens, error) {
	flow := &AuthCodeFlow{Issuer: issuer}
	return c.requestTokens(ctx, flow, func(ctx context.Context, client *oauth2.Config) (*oauth2.Token, error) {
		return client.TokenSource(ctx, &oauth2.Token{RefreshToken: refreshToken}).Token()
	})
}

func (c *Cache) requestTokens(
	ctx context.Context, f *AuthCodeFlow, request func(context.Context, *oauth2.Config) (*oauth2.Token, error),
) (none Tokens, _ error) {
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, oauth2.HTTPClient, c.httpClient), fetchTimeout)
	defer cancel()
	client, err := c.oauthConfig(ctx, f)
	if err != nil {
		return none, err
	}
	token, err := request(ctx, client)
	rejection, ok := errors.AsType[*oauth2.RetrieveError](err)
	if ok && rejection.Response.StatusCode <= http.StatusForbidden {
		return none, fmt.Errorf(
			"issuer %q rejected the code (%.40q); sign in again, or check that %q is a public client",
			f.Issuer.URL, rejection.ErrorCode, client.ClientID)
	} else if err != nil || len(token.RefreshToken) > rbac.MaxTokenBytes {
		return none, fmt.Errorf("issuer %q %w and did not return a token; try again, or use an API key",
			f.Issuer.URL, ErrUnavailable)
	}
	idToken, _ := token.Extra("id_token").(string)
	return Tokens{Access: token.AccessToken, ID: idToken, Refresh: token.RefreshToken}, nil
}

func (c *Cache) oauthConfig(ctx context.Context, f *AuthCodeFlow) (*oauth2.Config, error) {
	found, err := c.fetchDiscoveryDocument(ctx, keyLocation{issuer: f.Issuer.URL, discoveryURL: f.Issuer.DiscoveryURL})
	if cmp.Or(err, rbac.CheckProviderURL(found.AuthorizationURL), rbac.CheckProviderURL(found.TokenURL)) != nil {
		return nil, fmt.Errorf("issuer %q %w or does not support the code flow; run felix issuer test",
			f.Issuer.URL, ErrUnavailable)
	}
	return &oauth2.Config{
		ClientID:    f.Issuer.ConsoleOAuthClient.ClientID,
		Scopes:      strings.Fields(cmp.Or(f.Issuer.ConsoleOAuthClient.Scopes, "openid")),
		RedirectURL: f.RedirectURI,
		Endpoint: oauth2.Endpoint{
			AuthURL:   found.AuthorizationURL,
			TokenURL:  found.TokenURL,
			AuthStyle: oauth2.AuthStyleInParams,
		},
	}, nil
}
