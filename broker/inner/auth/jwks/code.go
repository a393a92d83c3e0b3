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

// A Flow is one sign-in by the authorization code flow with PKCE (RFC 7636), as the issuer's console client. Its errors
// are shown to strangers, so they tell nothing of the broker's network.
type Flow struct {
	Issuer      rbac.Issuer
	RedirectURI string
	Verifier    string
	Code        string // for Redeem
}

// AuthorizeURL returns where the browser goes to sign in.
func (c *Cache) AuthorizeURL(ctx context.Context, f *Flow, state string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	client, err := c.oauthConfig(ctx, f)
	if err != nil {
		return "", err
	}
	return client.AuthCodeURL(state, oauth2.S256ChallengeOption(f.Verifier)), nil
}

// Redeem returns the tokens that the provider gives for a code. It verifies neither.
func (c *Cache) Redeem(ctx context.Context, f *Flow) (accessToken, idToken string, err error) {
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, oauth2.HTTPClient, c.http), fetchTimeout)
	defer cancel()
	client, err := c.oauthConfig(ctx, f)
	if err != nil {
		return "", "", err
	}
	token, err := client.Exchange(ctx, f.Code, oauth2.VerifierOption(f.Verifier))
	if rejection, ok := errors.AsType[*oauth2.RetrieveError](err); ok {
		return "", "", fmt.Errorf("issuer %q refuses the code (%.40q); sign in again, or check that %q is a public client",
			f.Issuer.URL, rejection.ErrorCode, client.ClientID)
	} else if err != nil {
		return "", "", fmt.Errorf("issuer %q gives no token; try again, or use an API key", f.Issuer.URL)
	}
	idToken, _ = token.Extra("id_token").(string)
	return token.AccessToken, idToken, nil
}

func (c *Cache) oauthConfig(ctx context.Context, f *Flow) (*oauth2.Config, error) {
	found, err := c.discover(ctx, source{issuer: f.Issuer.URL, discoveryURL: f.Issuer.DiscoveryURL})
	if cmp.Or(err, rbac.CheckURL(found.AuthorizationURL), rbac.CheckURL(found.TokenURL)) != nil {
		return nil, fmt.Errorf("issuer %q is away or offers no code flow (felix issuer test says more)", f.Issuer.URL)
	}
	return &oauth2.Config{
		ClientID: f.Issuer.Console.ClientID, Scopes: strings.Fields(cmp.Or(f.Issuer.Console.Scopes, "openid")),
		RedirectURL: f.RedirectURI,
		Endpoint:    oauth2.Endpoint{AuthURL: found.AuthorizationURL, TokenURL: found.TokenURL, AuthStyle: oauth2.AuthStyleInParams},
	}, nil
}
