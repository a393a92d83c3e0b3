package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/admin/web"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/service/auth/jwks"
)

// This file keeps a console session alive for as long as its identity provider issues new tokens.

// acceptedToken returns the provider's token that the tenant in the request's path accepts. Depending on the provider,
// either the access token or the ID token is a JWT meant for the broker.
func (s *Server) acceptedToken(r *web.Request, tokens jwks.Tokens) (auth.Request, error) {
	accepted := auth.Request{Tenant: r.PathValue("tenant"), Token: tokens.Access, Audience: auth.AudienceControlPlane}
	_, err := s.verifyToken(r, accepted.Token)
	if err != nil && tokens.ID != "" {
		accepted.Token = tokens.ID
		_, err = s.verifyToken(r, accepted.Token)
	}
	return accepted, err
}

// currentSession returns the credential of a console session. If that has expired, it first asks the provider for a new
// one, while other requests of the session wait. The error is errSignedOut if the session has ended. After any other
// error, a later request may succeed.
func (s *Server) currentSession(r *web.Request, c *consoleSession, now time.Time) (*auth.Session, error) {
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-r.Context().Done():
		return nil, fmt.Errorf("%w: %w", r.Context().Err(), auth.ErrBusy)
	}
	t := s.config.Catalog.Access.Tenant(c.Tenant)
	if until := c.ExpiresAt(t); until.IsZero() || now.Before(until) {
		return c.Session, nil
	}
	if c.providerRefreshToken == "" || c.CheckNotRevoked(t) != nil {
		return nil, errSignedOut
	}
	// The refresh token may be valid only once, so its successor must be stored even if the browser leaves.
	r = r.WithContext(context.WithoutCancel(r.Context()))
	r.Request = r.Clone(r.Context()) // The path values belong to the original.
	r.SetPathValue("tenant", c.Tenant)
	release, err := s.acquireProviderSlot(r)
	if err != nil {
		return nil, fmt.Errorf("%v: %w", err, auth.ErrBusy)
	}
	defer release()
	tokens, err := s.config.ProviderKeys.RefreshTokens(r.Context(), t.Issuers[c.AuthenticatedBy],
		c.providerRefreshToken)
	var credentials auth.Request
	var renewed *auth.Session
	if err == nil {
		c.providerRefreshToken = tokens.Refresh
		credentials, err = s.acceptedToken(r, tokens)
	}
	if err == nil {
		renewed, err = s.openCredentials(r, credentials)
	}
	switch {
	case errors.Is(err, jwks.ErrUnavailable), errors.Is(err, web.ErrBusy), errors.Is(err, auth.ErrBusy):
		return nil, fmt.Errorf("renew the session: %v; %w", err, auth.ErrBusy)
	case err != nil || !s.consoleSessions.replace(sessionIDOf(r), renewed):
		return nil, errSignedOut
	}
	return renewed, nil
}
