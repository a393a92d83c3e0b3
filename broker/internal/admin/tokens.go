package admin

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service/auth"
	"felix/broker/rbac"
	"felix/wal/record"
)

// This file issues felix tokens in exchange for an identity provider's token, an API key or a
// refresh token.
//
// The successive refresh tokens of one login form a chain, which is stored as a value in an
// internal cache. Using a refresh token updates its chain with a compare-and-swap. If two requests
// present the same token concurrently, one of them loses and reads the chain again.

// refreshTokenCache is the internal cache that stores the refresh token chains.
var refreshTokenCache = model.StreamConfig{Name: catalog.RefreshTokenCache, Kind: model.KindCache}

// maxGroupsInError limits the groups that an error message lists.
const maxGroupsInError = 32

// tokenHandler returns a handler that calls the issue function, responds with the new tokens and
// records an audit event.
func (s *Server) tokenHandler[B any](issue func(*web.Request, *B) (*api.Tokens, error)) web.Handler[B, api.Tokens] {
	return func(r *web.Request, body B) (api.Tokens, error) {
		ctx, cancel := context.WithTimeout(r.Context(), web.BodyTimeout)
		defer cancel()
		tokens, err := issue(r.WithContext(ctx), &body)
		if err != nil {
			return api.Tokens{}, err
		}
		s.config.Catalog.Audit.RecordRateLimited(s.newAuditEvent(r, "issue_token"))
		return *tokens, nil
	}
}

// exchangeToken issues a felix token in exchange for the request's API key, password or identity provider
// token. A provider token also starts a refresh token chain.
func (s *Server) exchangeToken(r *web.Request, body *api.ExchangeRequest) (*api.Tokens, error) {
	credentials, err := s.verifyToken(r, bearerToken(r))
	if err != nil {
		return nil, err
	}
	id, now := credentials.Identity, s.config.Now()
	r.Caller.Identity = id
	if credentials.Kind == 0 {
		return nil, fmt.Errorf("%w: only an identity provider's token, an API key or a password can be exchanged; "+
			"send it in the header Authorization", auth.ErrUnauthenticated)
	}
	id.Scope, err = rbac.BuildScope(id.Tenant, body.Actions, body.Resources, body.Permissions)
	if err != nil {
		return nil, err
	}
	// A scope can also be empty because the requested lists have nothing in common, which is a mistake.
	wantsConnectionOnly := body.Permissions != nil && len(body.Permissions) == 0
	if id.Scope != nil && len(id.Scope) == 0 && !wantsConnectionOnly {
		return nil, noPermissionsError(credentials, true)
	}
	// Each try picks a random storage key for the chain. The first half of the tries accept only a
	// free key. The second half may also replace another chain of the same principal.
	const tries = 16
	slots := s.config.Sessions.Config().RefreshChainSlots()
	for try := range tries {
		var tokens *api.Tokens
		var chain *auth.RefreshChain
		var first auth.RefreshToken
		t := s.config.Catalog.Access.Tenant(id.Tenant)
		// Check the credential again, because the new token carries the tenant's current revision.
		err = credentials.CheckNotRevoked(t)
		switch {
		case err != nil:
		case !mayHaveToken(t, id, body.Audience):
			err = noPermissionsError(credentials, id.Scope != nil)
		case credentials.Kind != auth.KindProviderToken:
			tokens, err = s.issueToken(t, id, body.Audience, now, credentials.ExpiresAt(t))
		default:
			var random [64]byte
			rand.Read(random[:])
			chain, first = auth.NewRefreshChain(t, id, body.Audience, slots, random)
			tokens, err = s.issueToken(t, chain.Identity, body.Audience, now, chain.Expires)
		}
		if err != nil || chain == nil {
			return tokens, err
		}
		put := &cache.Request{Condition: cache.IfAbsent}
		if try >= tries/2 {
			if other, version, err := s.readRefreshChain(r, first); err == nil && other.Principal == id.Principal {
				put.Condition, put.Version = cache.IfVersion, version
			}
		}
		if err := s.storeRefreshChain(r, put, chain, first, tokens, now); err != nil || put.Applied {
			return tokens, err
		}
	}
	return nil, &rbac.LimitError{
		Resource: "logins of a tenant", Limit: slots, Hint: "use the identity provider's token directly",
	}
}

// mayHaveToken reports whether a token for the identity would allow anything, or would be a
// connection-only token for the brokers.
func mayHaveToken(t *rbac.Tenant, id rbac.Identity, audience string) bool {
	grants := t.Grants(id)
	return !grants.IsEmpty() || grants.IsConnectionOnly() && audience != auth.AudienceControlPlane
}

// noPermissionsError returns the error for a caller who has no permissions. The message names the
// caller's principal and groups, so that an administrator can write a rule for them. If restricted
// is true, the message refers only to the permissions that the caller requested.
func noPermissionsError(caller *auth.Credential, restricted bool) error {
	groups := fmt.Sprintf("groups %q", caller.Groups[:min(len(caller.Groups), maxGroupsInError)])
	if omitted := len(caller.Groups) - maxGroupsInError; omitted > 0 {
		groups += fmt.Sprintf(" and %d more", omitted)
	}
	if caller.GroupsOmittedByProvider {
		groups = "the provider omitted the groups because there are too many: use app roles, with groups_claim roles"
	}
	permissions := "any permission"
	if restricted {
		permissions = "any of the requested permissions"
	}
	return fmt.Errorf("%w: no rule of tenant %q gives principal %s (%s) %s; an administrator can run: "+
		"felix access grant %[3]s ROLE", rbac.ErrForbidden, caller.Tenant, caller.Principal, groups, permissions)
}

// verifyToken verifies a token for the tenant in the path. Unlike authenticate, it waits for the
// identity provider's keys to be fetched if the token's key is not cached.
func (s *Server) verifyToken(r *web.Request, token string) (*auth.Credential, error) {
	credentials := auth.Request{Tenant: r.PathValue("tenant"), Token: token, Audience: auth.AudienceControlPlane}
	credentials.RemoteAddr = r.RemoteAddr
	session, err := s.openCredentials(r, credentials)
	if unknown, ok := errors.AsType[*auth.UnknownSigningKeyError](err); ok {
		// only administrators may see the cause
		if s.config.ProviderKeys.AwaitFetch(r.Context(), &unknown.Issuer) != nil {
			return nil, fmt.Errorf("cannot fetch the keys of issuer %q (felix issuer test shows the cause): %w",
				unknown.Issuer.URL, web.ErrBusy)
		}
		session, err = s.openCredentials(r, credentials)
	}
	if err != nil {
		return nil, err
	}
	defer s.config.Sessions.Close(session)
	if grants, _, err := session.Grants(); err == nil && !grants.IsEmpty() {
		s.conns.setOwner(connOf(r), session.Tenant)
	}
	return &session.Credential, nil
}

// issueToken signs a token that expires after Config.TokenTTL, but no later than credentialExpiry.
// A zero credentialExpiry means that the underlying credential never expires.
func (s *Server) issueToken(
	t *rbac.Tenant, id rbac.Identity, audience string, now, credentialExpiry time.Time,
) (*api.Tokens, error) {
	audience = cmp.Or(audience, auth.AudienceBroker)
	if audience != auth.AudienceBroker && audience != auth.AudienceControlPlane {
		return nil, fmt.Errorf("%w audience %.100q: use %s or %s", rbac.ErrInvalid, audience, auth.AudienceBroker,
			auth.AudienceControlPlane)
	}
	now = now.Truncate(time.Second)
	expires := now.Add(s.config.TokenTTL)
	if !credentialExpiry.IsZero() && credentialExpiry.Before(expires) {
		expires = credentialExpiry
	}
	token, err := s.config.Sessions.Config().MintToken(t, id, []string{audience}, now, expires)
	return &api.Tokens{FelixToken: token, TokenType: "Bearer", ExpiresIn: int64(expires.Sub(now).Seconds())}, err
}

// refreshToken exchanges a refresh token for new tokens. If the token has been used before, it
// revokes the whole chain.
func (s *Server) refreshToken(r *web.Request, body *api.RefreshRequest) (*api.Tokens, error) {
	token, err := auth.ParseRefreshToken(body.RefreshToken)
	if err != nil || !s.config.Catalog.Access.IsConfigured() {
		return nil, auth.ErrInvalidRefreshToken
	}
	var tokens *api.Tokens
	writeID := rand.Text()
	// Retry until the request times out. A retry usually means that a concurrent request has used the token.
	for {
		chain, version, err := s.readRefreshChain(r, token)
		if err != nil {
			return nil, err
		}
		if chain.WriteID == writeID {
			// The write was repeated after the cache had forgotten its producer, and lost against its own first copy.
			return tokens, nil
		}
		chain.WriteID = writeID
		var next auth.RefreshToken
		now, audience := s.config.Now(), cmp.Or(body.Audience, chain.Audience)
		t := s.config.Catalog.Access.Tenant(r.PathValue("tenant"))
		next, err = chain.Rotate(t, token, []byte(rand.Text()), now)
		switch {
		case err != nil:
		case chain.Audience != "" && audience != chain.Audience || !mayHaveToken(t, chain.Identity, audience):
			err = auth.ErrInvalidRefreshToken
		default:
			tokens, err = s.issueToken(t, chain.Identity, audience, now, chain.Expires)
		}
		if err != nil && err != auth.ErrRefreshTokenReplayed {
			return nil, err
		}
		r.Caller.Identity = chain.Identity
		if err != nil { // the token was replayed
			return nil, cmp.Or(s.revokeRefreshChain(r, chain, token), auth.ErrInvalidRefreshToken)
		}
		put := &cache.Request{Condition: cache.IfVersion, Version: version}
		if err := s.storeRefreshChain(r, put, chain, next, tokens, now); err != nil || put.Applied {
			return tokens, err
		}
	}
}

// readRefreshChain returns the chain stored under the token's storage key, and its version for a
// compare-and-swap.
func (s *Server) readRefreshChain(r *web.Request, token auth.RefreshToken) (*auth.RefreshChain, record.Offset, error) {
	chain, get := new(auth.RefreshChain), &cache.Request{Op: cache.GetValue, Key: token.StorageKey}
	if err := s.doRefreshCacheRequest(r.Context(), get); err != nil {
		return nil, 0, err
	}
	if !get.Found || json.Unmarshal(get.Result, chain) != nil {
		return nil, 0, auth.ErrInvalidRefreshToken
	}
	return chain, get.CurrentVersion, nil
}

// storeRefreshChain stores a refresh token chain with the conditional cache write in the put
// argument, and adds the refresh token to the response. The caller must check put.Applied to learn
// whether the condition held.
func (s *Server) storeRefreshChain(
	r *web.Request, put *cache.Request, c *auth.RefreshChain, token auth.RefreshToken,
	response *api.Tokens, now time.Time,
) (err error) {
	put.Op = cache.PutValue
	put.Key = token.StorageKey
	put.TTL = max(c.Expires.Sub(now), time.Millisecond)
	response.RefreshToken = token.Text()
	response.RefreshExpiresIn = int64(put.TTL.Seconds())
	put.Value, err = json.Marshal(c)
	if err != nil {
		return err
	}
	return s.doRefreshCacheRequest(r.Context(), put)
}

// revokeRefreshChain deletes a chain whose refresh token was replayed, and revokes the tokens issued from
// it. It ignores cancellation of the request, so that an attacker cannot stop it by disconnecting.
// If the tenant's list of revoked chains is full, it denylists the principal instead.
func (s *Server) revokeRefreshChain(r *web.Request, c *auth.RefreshChain, token auth.RefreshToken) error {
	ctx := catalog.WithActor(context.WithoutCancel(r.Context()), s.auditActor(r))
	deleteCtx, cancel := context.WithTimeout(ctx, web.BodyTimeout)
	defer cancel()
	now := s.config.Now()
	replay := &rbac.RefreshTokenReplay{ChainID: c.RefreshChainID, DetectedUnix: now.Unix(),
		RevokedUntilUnix: now.Add(2 * auth.TokenLifetime).Unix()}
	if s.doRefreshCacheRequest(deleteCtx, &cache.Request{Op: cache.DeleteValue, Key: token.StorageKey}) != nil {
		// The margin keeps a broker whose clock is ahead from forgetting a chain that other brokers still accept.
		replay.RevokedUntilUnix = max(replay.RevokedUntilUnix, c.Expires.Add(auth.TokenLifetime).Unix())
	}
	_, err := s.config.Catalog.Access.Change(ctx, rootIdentity, c.Tenant, rbac.Change{TokenReplay: replay})
	if errors.As(err, new(*rbac.LimitError)) {
		_, err = s.config.Catalog.Access.Change(ctx, rootIdentity, c.Tenant, rbac.Change{DenySubject: c.Principal})
	}
	return err
}

// doRefreshCacheRequest runs a request on refreshTokenCache and converts its outcome to an error.
// A write is idempotent, so that it is repeated after the loss of the leader or of the connection to it.
// Each write has a producer ID of its own, because a producer may have only one write in flight.
func (s *Server) doRefreshCacheRequest(ctx context.Context, q *cache.Request) error {
	if !q.Op.IsRead() {
		q.Idempotent = true
		q.ProducerID = mathrand.Uint64()
	}
	sh, err := s.config.Catalog.InternalShard(ctx, refreshTokenCache)
	if err == nil {
		q.Shard = sh
		err = s.config.Service.DoCache(ctx, q)
	}
	switch {
	case err != nil:
		return err
	// PossiblyStale means that nothing was found or applied.
	case q.Outcome == model.Succeeded, q.Outcome == model.PossiblyStale:
		return nil
	case q.Outcome == model.OutcomeUnknown, q.Outcome == model.LeaderLost:
		return errors.New("store refresh token: outcome unknown after disk failure or leader change")
	}
	return fmt.Errorf("refresh token storage is unavailable (%v): %w", q.Outcome, web.ErrBusy)
}
