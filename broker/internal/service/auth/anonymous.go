package auth

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// ErrAccountRejected is wrapped by the error of a client that Config.CheckAnonymous has rejected.
var ErrAccountRejected = errors.New("account rejected")

// IsAnonymous reports whether the credential is valid only because authentication is disabled.
func (c *Credential) IsAnonymous() bool { return c.Root && c.Principal == "" }

// Open authenticates a request and returns its session, from the cache if possible. It may block in
// Config.AcquireVerifySlot, or up to 4 s for a password. ctx must be derived from the context of the client's
// connection. If it ends meanwhile, the error wraps ErrBusy. The caller must call Close exactly once for each
// successful Open.
//
// A credential without permissions is rejected with rbac.ErrForbidden, unless it is a connection-only
// token or a token for AudienceControlPlane, whose holder may ask for its own principal. Nothing of
// a rejected credential stays in the cache.
func (a *Sessions) Open(ctx context.Context, p Request, now time.Time) (*Session, error) {
	s, err := a.open(ctx, p, now)
	// The session decides, not IsAuthDisabled: a cached session is invalidated only after that result has changed.
	if err != nil || !s.IsAnonymous() || a.config.CheckAnonymous == nil {
		return s, err
	}
	if err := a.config.CheckAnonymous(ctx); err != nil {
		a.release(s, false)
		return nil, fmt.Errorf("%w: %w: %w", ErrUnauthenticated, ErrAccountRejected, err)
	}
	return s, nil
}
