package admin

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"time"

	"felix/broker/api"
	"felix/broker/inner/auth"
	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/wal/record"
)

// This file gives out felix's tokens: for that of a provider or for an API key (exchange), and for a refresh token.
// Chains of refresh tokens are values of an internal cache. A token is spent by a put on the condition that its chain
// is as it was read, so of two who come together one reads again.

var refreshTokenCache = shard.StreamConfig{Name: "refresh-tokens", Kind: shard.KindCache}

// errBusy is wrapped by refusals after which nothing has changed, and that may pass.
var errBusy = errors.New("nothing was done; try again")

// tokenHandler serves a request whose answer is Tokens. Its body may be left out.
func tokenHandler[T any](s *Server, issue func(*http.Request, *T) (*api.Tokens, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		body := new(T)
		if r.ContentLength != 0 && !readBody(w, r, body) {
			return
		}
		ctx, cancel := context.WithTimeout(r.Context(), bodyTimeout)
		defer cancel()
		tokens, err := issue(r.WithContext(ctx), body)
		if err == nil {
			s.config.Catalog.NoteRepeated(s.auditEvent(r, "issue_token"))
		}
		writeResult(w, tokens, err)
	}
}

func (s *Server) exchangeToken(r *http.Request, body *api.ExchangeRequest) (*api.Tokens, error) {
	credentials, err := s.verifyToken(r, bearerToken(r))
	if err != nil {
		return nil, err
	}
	id, now := credentials.Identity, s.config.Now()
	callerOf(r).Identity = id
	if credentials.Kind != auth.ProviderToken && credentials.Kind != auth.APIKey {
		return nil, fmt.Errorf("%w: only the token of an identity provider or an API key is exchanged; send one as "+
			"Authorization: Bearer", auth.ErrUnauthenticated)
	}
	if id.Scope, err = rbac.BuildScope(id.Tenant, body.Requested, body.Resources, body.Permissions); err != nil {
		return nil, err
	}
	const tries = 16 // for a free place; later ones take that of another login of the principal
	for try := range tries {
		var tokens *api.Tokens
		var chain *auth.Chain
		var first auth.RefreshToken
		s.config.Catalog.ViewAccess(id.Tenant, func(t *rbac.Tenant) {
			switch err = credentials.Check(t); { // again: what is made here has the revision of now
			case err != nil:
			case t.Grants(id).IsEmpty():
				err = noPermissionsError(credentials, id.Scope != nil)
			case credentials.Kind == auth.APIKey:
				tokens, err = s.issueToken(t, id, body.Audience, now, credentials.ExpiresAt(t))
			default:
				var random [64]byte
				rand.Read(random[:])
				chain, first = auth.NewChain(t, id, body.Audience, random, now)
				tokens, err = s.issueToken(t, chain.Identity, body.Audience, now, chain.Expires)
			}
		})
		if err != nil || chain == nil {
			return tokens, err
		}
		put := &shard.CacheRequest{Condition: shard.IfAbsent}
		if try >= tries/2 {
			if other, version, err := s.readChain(r, first); err == nil && other.Principal == id.Principal {
				put.Condition, put.Version = shard.IfVersion, version
			}
		}
		if err := s.storeChain(r, put, chain, first, tokens, now); err != nil || put.Applied {
			return tokens, err
		}
	}
	return nil, &rbac.LimitError{
		Resource: "logins of a tenant", Limit: auth.MaxChains, Hint: "show the provider's token as it is",
	}
}

// noPermissionsError tells somebody what an administrator needs to write a rule.
func noPermissionsError(caller *auth.Credential, restricted bool) error {
	groups, what := fmt.Sprintf("groups %q", caller.Groups), "anything"
	if caller.GroupsOmitted {
		groups = "the groups are not in the token, since they are too many: use app roles, with groups_claim roles"
	}
	if restricted {
		what = "anything of what was asked for"
	}
	return fmt.Errorf("%w: no rule of tenant %q gives principal %s (%s) %s; an administrator can: felix access grant "+
		"%[3]s ROLE", rbac.ErrForbidden, caller.Tenant, caller.Principal, groups, what)
}

// verifyToken verifies a token for the tenant of the path. Unlike an auth it waits for the keys of a provider.
func (s *Server) verifyToken(r *http.Request, token string) (*auth.Credential, error) {
	credentials := auth.Request{Tenant: r.PathValue("tenant"), Token: token, Audience: auth.AudienceControlPlane}
	session, err := s.config.Sessions.Open(credentials, s.config.Now())
	if unknown, ok := errors.AsType[*auth.UnknownKeyError](err); ok {
		if s.config.Providers.Await(r.Context(), &unknown.Issuer) != nil { // why is for administrators
			return nil, fmt.Errorf("the keys of issuer %q cannot be fetched (felix issuer test says why): %w",
				unknown.Issuer.URL, errBusy)
		}
		session, err = s.config.Sessions.Open(credentials, s.config.Now())
	}
	if err != nil {
		return nil, err
	}
	s.conns.markAuthenticated(connOf(r), session.Tenant)
	defer s.config.Sessions.Close(session)
	return &session.Credential, nil
}

// issueToken makes a token that does not outlive what it was given for, whose end is zero where it has none.
func (s *Server) issueToken(t *rbac.Tenant, id rbac.Identity, audience string, now, end time.Time) (*api.Tokens, error) {
	if audience = cmp.Or(audience, auth.AudienceBroker); audience != auth.AudienceBroker && audience != auth.AudienceControlPlane {
		return nil, fmt.Errorf("%w audience %.100q: use %s or %s", rbac.ErrInvalid, audience, auth.AudienceBroker,
			auth.AudienceControlPlane)
	}
	now = now.Truncate(time.Second)
	expires := now.Add(s.config.TokenTTL)
	if !end.IsZero() && end.Before(expires) {
		expires = end
	}
	token, err := s.config.Sessions.Config().Mint(t, id, []string{audience}, now, expires)
	return &api.Tokens{FelixToken: token, TokenType: "Bearer", ExpiresIn: int64(expires.Sub(now).Seconds())}, err
}

func (s *Server) refreshToken(r *http.Request, body *api.RefreshRequest) (*api.Tokens, error) {
	token, err := auth.ParseRefreshToken(body.RefreshToken)
	if err != nil || !s.config.Catalog.Secured() {
		return nil, auth.ErrInvalidRefreshToken
	}
	for { // until the request's time is over; each turn that is lost has spent the token for somebody else
		chain, version, err := s.readChain(r, token)
		if err != nil {
			return nil, err
		}
		var tokens *api.Tokens
		var next auth.RefreshToken
		now, audience := s.config.Now(), cmp.Or(body.Audience, chain.Audience)
		s.config.Catalog.ViewAccess(r.PathValue("tenant"), func(t *rbac.Tenant) {
			switch next, err = chain.Rotate(t, token, []byte(rand.Text()), now); {
			case err != nil:
			case chain.Audience != "" && audience != chain.Audience || t.Grants(chain.Identity).IsEmpty():
				err = auth.ErrInvalidRefreshToken
			default:
				tokens, err = s.issueToken(t, chain.Identity, audience, now, chain.Expires)
			}
		})
		if err != nil && err != auth.ErrReplayed {
			return nil, err
		}
		if callerOf(r).Identity = chain.Identity; err != nil {
			return nil, cmp.Or(s.revokeChain(r, chain, token), auth.ErrInvalidRefreshToken)
		}
		put := &shard.CacheRequest{Condition: shard.IfVersion, Version: version}
		if err := s.storeChain(r, put, chain, next, tokens, now); err != nil || put.Applied {
			return tokens, err
		}
	}
}

// readChain returns the chain at the place of a token, and its version.
func (s *Server) readChain(r *http.Request, token auth.RefreshToken) (*auth.Chain, record.Offset, error) {
	chain, get := new(auth.Chain), &shard.CacheRequest{Op: shard.GetValue, Key: token.StorageKey}
	if err := s.doChainRequest(r.Context(), get); err != nil {
		return nil, 0, err
	}
	if !get.Found || json.Unmarshal(get.Result, chain) != nil {
		return nil, 0, auth.ErrInvalidRefreshToken
	}
	return chain, get.CurrentVersion, nil
}

// storeChain puts a chain on the condition that put has, and adds its token to an answer.
func (s *Server) storeChain(
	r *http.Request, put *shard.CacheRequest, c *auth.Chain, token auth.RefreshToken,
	response *api.Tokens, now time.Time,
) (err error) {
	put.Op, put.Key, put.TTL = shard.PutValue, token.StorageKey, max(c.Expires.Sub(now), time.Millisecond)
	response.RefreshToken, response.RefreshExpiresIn = token.Text(), int64(put.TTL.Seconds())
	if put.Value, err = json.Marshal(c); err != nil {
		return err
	}
	return s.doChainRequest(r.Context(), put)
}

// revokeChain deletes a chain whose token was replayed, and voids the tokens that it has given. A thief does not stop it
// by hanging up.
func (s *Server) revokeChain(r *http.Request, c *auth.Chain, token auth.RefreshToken) error {
	ctx := catalog.WithCause(context.WithoutCancel(r.Context()), s.auditCause(r))
	deleteCtx, cancel := context.WithTimeout(ctx, bodyTimeout)
	defer cancel()
	now := s.config.Now()
	replay := &rbac.Replay{ChainID: c.ChainID, DetectedUnix: now.Unix(), UntilUnix: now.Add(2 * auth.TokenLifetime).Unix()}
	if s.doChainRequest(deleteCtx, &shard.CacheRequest{Op: shard.DeleteValue, Key: token.StorageKey}) != nil {
		replay.UntilUnix = max(replay.UntilUnix, c.Expires.Unix())
	}
	_, err := s.config.Catalog.ChangeAccess(ctx, rootIdentity, c.Tenant, rbac.Change{Replay: replay})
	if errors.As(err, new(*rbac.LimitError)) {
		_, err = s.config.Catalog.ChangeAccess(ctx, rootIdentity, c.Tenant, rbac.Change{Deny: c.Principal})
	}
	return err
}

func (s *Server) doChainRequest(ctx context.Context, q *shard.CacheRequest) error {
	sh, err := s.config.Catalog.Internal(ctx, refreshTokenCache)
	if err == nil {
		err = sh.DoCacheOffCore(ctx, q)
	}
	switch {
	case err != nil:
		return err
	case q.Outcome == shard.Succeeded, q.Outcome == shard.PossiblyStale: // then nothing was found or applied
		return nil
	case q.Outcome == shard.OutcomeUnknown, q.Outcome == shard.LeaderLost:
		return errors.New("the disk, or another broker, has failed under a refresh token")
	}
	return fmt.Errorf("the log does not take refresh tokens (%v): %w", q.Outcome, errBusy)
}
