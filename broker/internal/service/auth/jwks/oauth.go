package jwks

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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

// RedeemCode exchanges the authorization code for the provider's tokens. It does not verify them.
func (c *Cache) RedeemCode(ctx context.Context, f *AuthCodeFlow) (accessToken, idToken string, err error) {
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, oauth2.HTTPClient, c.httpClient), fetchTimeout)
	defer cancel()
	client, err := c.oauthConfig(ctx, f)
	if err != nil {
		return "", "", err
	}
	token, err := client.Exchange(ctx, f.Code, oauth2.VerifierOption(f.PKCEVerifier))
	if rejection, ok := errors.AsType[*oauth2.RetrieveError](err); ok {
		return "", "", fmt.Errorf("issuer %q rejected the code (%.40q); sign in again, or check that %q is a public client",
			f.Issuer.URL, rejection.ErrorCode, client.ClientID)
	} else if err != nil {
		return "", "", fmt.Errorf("issuer %q did not return a token; try again, or use an API key", f.Issuer.URL)
	}
	idToken, _ = token.Extra("id_token").(string)
	return token.AccessToken, idToken, nil
}

func (c *Cache) oauthConfig(ctx context.Context, f *AuthCodeFlow) (*oauth2.Config, error) {
	found, err := c.fetchDiscoveryDocument(ctx, keyLocation{issuer: f.Issuer.URL, discoveryURL: f.Issuer.DiscoveryURL})
	if cmp.Or(err, rbac.CheckProviderURL(found.AuthorizationURL), rbac.CheckProviderURL(found.TokenURL)) != nil {
		return nil, fmt.Errorf("issuer %q is unreachable or does not support the code flow; run felix issuer test",
			f.Issuer.URL)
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
