package auth

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
	"felix/core/intrusive"
)

// Sessions caches verified credentials and invalidates their permissions when the rules change. It
// is safe for concurrent use. Its mutex is held briefly, except in Invalidate, which scans the
// sessions of one tenant, and in SweepExpired, which scans all sessions.
type Sessions struct {
	config     Config
	viewTenant func(tenant string, look func(*rbac.Tenant))
	passwords  *passwordLimiter

	// forwarded maps credential hashes to the registered sessions of forwarded identities, so that the
	// connections from other brokers can find them without mu.
	forwarded sync.Map

	mu                    sync.Mutex
	byCredentialHash      map[[sha256.Size]byte]*Session
	byTenant              map[string]*tenantSessions
	idleBytes, inUseBytes int64  // memory of the sessions without and with references
	lastPermissionEpoch   uint64 // epochs are unique across all sessions
}

// NewSessions returns an empty session cache. The function view gives it access to tenants: view
// must pass the named tenant to the callback, or an empty tenant if the name is unknown. The tenant
// must not change during the call.
func NewSessions(c Config, view func(tenant string, read func(*rbac.Tenant))) *Sessions {
	c.MaxSessionBytes = cmp.Or(c.MaxSessionBytes, defaultMaxSessionBytes)
	if c.Tenants == nil {
		c.Tenants = quota.NewTable(0)
	}
	return &Sessions{
		config: c, viewTenant: view, passwords: newPasswordLimiter(c.Elapsed),
		byCredentialHash: make(map[[sha256.Size]byte]*Session), byTenant: make(map[string]*tenantSessions),
	}
}

// Config returns the configuration that verifies credentials and issues tokens.
func (a *Sessions) Config() *Config { return &a.config }

// A Session is a verified credential with its cached permissions. Client streams that present the
// same credential share a Session. It is safe for concurrent use.
type Session struct {
	permissionEpoch atomic.Uint64 // never 0; read on every publish
	grantsCache     atomic.Pointer[cachedGrants]
	gracePeriodOver atomic.Bool
	_               [40]byte // keeps the fields above off the cache line of refs

	Credential
	encodedIdentity        []byte
	checkCredentialLocally func(*Credential) error
	viewTenant             func(tenant string, look func(*rbac.Tenant))
	credentialHash         [sha256.Size]byte
	sizeBytes              int64 // see estimateBytes

	// Sessions.mu guards the remaining fields.
	refCount int // unmatched Open calls
	owner    *tenantSessions
	idleLink intrusive.Link[Session] // in owner.idle while the session has no references
}

// cachedGrants holds a session's compiled permissions, or the error that ended the session. It is
// valid as long as the session's permission epoch does not change.
type cachedGrants struct {
	permissionEpoch uint64
	expires         time.Time // zero means never
	// keyExpires is when the API key, certificate or provider's token behind the session expires. No grace
	// period applies to it. Zero means never.
	keyExpires       time.Time
	grants           *rbac.Grants
	lacksPermissions bool // grants allow nothing, and the token is not a connection-only token
	err              error
}

// PermissionEpoch returns a number that increases whenever the session's permissions may have
// changed. Callers use it to invalidate cached authorization results.
func (s *Session) PermissionEpoch() uint64 { return s.permissionEpoch.Load() }

// Grants returns the session's permissions and the epoch for which they are valid. The error wraps
// ErrRevoked or ErrSessionExpired.
func (s *Session) Grants() (*rbac.Grants, uint64, error) {
	entry := s.currentGrants()
	return entry.grants, entry.permissionEpoch, entry.err
}

// EndsAt returns the time at which the session's token or key expires, or the zero time if neither does.
// It may block as Grants does.
func (s *Session) EndsAt() time.Time {
	entry := s.currentGrants()
	if entry.expires.IsZero() || !entry.keyExpires.IsZero() && entry.keyExpires.Before(entry.expires) {
		return entry.keyExpires
	}
	return entry.expires
}

// CachedGrants is like Grants, but never blocks. It returns nil if the permissions would have to be
// compiled or the session has ended.
func (s *Session) CachedGrants() (*rbac.Grants, uint64) {
	epoch := s.permissionEpoch.Load()
	if entry := s.grantsCache.Load(); entry.permissionEpoch == epoch && entry.err == nil {
		return entry.grants, epoch
	}
	return nil, 0
}

// currentGrants returns the cached permissions, and first compiles them if the epoch has changed.
func (s *Session) currentGrants() *cachedGrants {
	// Load the epoch before reading the rules, so that a concurrent change invalidates the result.
	epoch := s.permissionEpoch.Load()
	entry := s.grantsCache.Load()
	if entry == nil || entry.permissionEpoch != epoch {
		entry = s.compileGrants()
		entry.permissionEpoch = epoch
		s.grantsCache.Store(entry)
	}
	return entry
}

// compileGrants evaluates the session against the tenant's current state.
func (s *Session) compileGrants() *cachedGrants {
	entry := new(cachedGrants)
	s.viewTenant(s.Tenant, func(t *rbac.Tenant) {
		entry.err = s.CheckNotRevoked(t)
		if entry.err == nil {
			entry.grants = t.Grants(s.Identity)
			entry.lacksPermissions = entry.grants.IsEmpty() && !entry.grants.IsConnectionOnly()
		}
		entry.expires = s.ExpiresAt(t)
		entry.keyExpires = s.keyExpiresAt(t)
	})
	if entry.err == nil && s.checkCredentialLocally != nil {
		entry.err = s.checkCredentialLocally(&s.Credential)
	}
	if entry.err == nil && s.gracePeriodOver.Load() {
		entry.err = errCredentialExpired
	}
	return entry
}

var errCredentialExpired = fmt.Errorf("%w: its key or login has expired, or its token is past the grace period; "+
	"reconnect with a new credential", ErrSessionExpired)

// hasEnded reports whether the session's key has expired, or its token more than grace ago.
func (e *cachedGrants) hasEnded(now time.Time, grace time.Duration) bool {
	return !e.keyExpires.IsZero() && !now.Before(e.keyExpires) ||
		!e.expires.IsZero() && !now.Before(e.expires.Add(grace))
}

// Recheck returns the current permissions of a session, for a response that is still running. Unlike
// Session.Grants, it bypasses the cache and so may be called after Close. The error wraps ErrRevoked
// or ErrSessionExpired.
func (a *Sessions) Recheck(s *Session, now time.Time) (*rbac.Grants, error) {
	entry := s.compileGrants()
	if entry.err == nil && entry.hasEnded(now, a.config.ExpiryGrace) {
		return nil, errCredentialExpired
	}
	return entry.grants, entry.err
}

// open implements Open without Config.CheckAnonymous.
func (a *Sessions) open(ctx context.Context, p Request, now time.Time) (*Session, error) {
	p.Token = strings.TrimSpace(p.Token) // a token that was read from a file often ends with a newline
	if tenant, name, password, ok := rbac.ParsePassword(p.Token); ok {
		if tenant != "" && tenant != p.Tenant {
			return nil, fmt.Errorf("%w: the user name begins with a tenant other than %q", rbac.ErrForbidden, p.Tenant)
		}
		p.User = &UserLogin{Name: name, Password: password}
	}
	if p.User != nil {
		return a.openUser(ctx, p, now)
	}
	key := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%t\x00%s", p.Tenant, p.Audience, p.IsForStatus, p.Token))
	if p.Token == "" && len(p.Certificates) > 0 {
		key = sha256.Sum256(append(key[:], p.Certificates[0].Raw...))
	}
	if s := a.acquire(key, nil); s != nil {
		return a.admit(s, p, now)
	}
	done := func(error) {}
	if a.config.AcquireVerifySlot != nil && a.needsSignatureCheck(p) {
		done = a.config.AcquireVerifySlot(ctx, a.verifyQueueOf(p))
		if done == nil {
			return nil, fmt.Errorf("too many tokens are waiting for verification; %w", ErrBusy)
		}
	}
	s, err := a.newSession(p, key, now)
	if err == nil {
		s, err = a.admit(a.acquire(key, s), p, now)
	}
	done(err)
	return s, err
}

// needsSignatureCheck reports whether the credential is expensive to verify. An API key and the root
// key need only a hash, so they never wait behind forged tokens.
func (a *Sessions) needsSignatureCheck(p Request) bool {
	if p.Token == "" {
		return len(p.Certificates) > 0
	}
	return !strings.HasPrefix(p.Token, rbac.KeyPrefix) && !a.config.isAdminKey(sha256.Sum256([]byte(p.Token)))
}

// verifyQueueOf returns the name of the queue in which a request waits for verification: its source
// and its tenant. All tenants without credentials share a name, so that inventing tenants does not
// give a client further turns.
func (a *Sessions) verifyQueueOf(p Request) (name string) {
	name = sourceOf(p.RemoteAddr)
	a.viewTenant(p.Tenant, func(t *rbac.Tenant) {
		if t.Revision > 0 {
			name += " " + t.Name
		}
	})
	return name
}

// sourceOf returns the IPv4 address or the IPv6 /64 network of a HOST:PORT, or "" for other text.
func sourceOf(remoteAddr string) string {
	parsed, err := netip.ParseAddrPort(remoteAddr)
	if err != nil {
		return ""
	}
	addr := parsed.Addr().Unmap()
	network, _ := addr.Prefix(min(addr.BitLen(), 64)) // cannot fail: the length is in range
	return network.String()
}

// newSession verifies a credential and returns an unregistered session for it.
func (a *Sessions) newSession(p Request, key [sha256.Size]byte, now time.Time) (*Session, error) {
	var cred *Credential
	var err error
	p.Token = strings.Clone(p.Token) // the session must not keep the trimmed white space alive
	a.viewTenant(p.Tenant, func(t *rbac.Tenant) { cred, err = a.config.Verify(t, p, now) })
	if err != nil {
		return nil, err
	}
	s := &Session{Credential: *cred, credentialHash: key, viewTenant: a.viewTenant,
		checkCredentialLocally: a.config.CheckCredentialLocally}
	s.Tenant = strings.Clone(s.Tenant) // an unknown tenant's name is a part of the request
	forwarded := forwardedIdentity{s.Identity, s.Root, s.tenantRevision}
	forwarded.VouchedUntilUnix = 0                 // only this broker's clock ends the session
	s.encodedIdentity, _ = json.Marshal(forwarded) // cannot fail
	s.sizeBytes = s.estimateBytes(p)
	if !s.Expires.IsZero() {
		// use now's monotonic clock, which never steps
		s.Expires = now.Add(s.Expires.Sub(now))
	}
	s.grantsCache.Store(&cachedGrants{expires: s.Expires}) // epoch 0 is never current
	return s, nil
}

// admit returns s, which the caller has acquired, if it may serve the request. Otherwise it releases s.
func (a *Sessions) admit(s *Session, p Request, now time.Time) (*Session, error) {
	// The session is registered, so any revocation from here on advances its epoch.
	entry := s.currentGrants()
	err := cmp.Or(entry.err, checkExpiry(entry.expires, now), checkExpiry(entry.keyExpires, now))
	// A certificate is valid for every tenant. Reject it where it has no permissions, or it could
	// consume the quotas of any tenant.
	if err == nil && entry.lacksPermissions && (p.Token == "" || p.Audience == AudienceBroker) {
		err = fmt.Errorf("%w: %s has no permissions in tenant %q; an administrator can grant a role "+
			"(felix access grant)", rbac.ErrForbidden, s.Principal, p.Tenant)
	}
	if err == nil {
		err = a.checkMemory(s)
	}
	if err != nil {
		a.release(s, false)
		return nil, principalError{err, s.Principal}
	}
	return s, nil
}

// A forwardedIdentity is the JSON form of a session in requests that are forwarded to another
// broker.
type forwardedIdentity struct {
	rbac.Identity
	IsRoot         bool   `json:"root,omitempty"`
	TenantRevision uint64 `json:"revision"`
}

// EncodedIdentity returns the session's identity in the form that GrantsOfForwardedIdentity accepts on another
// broker. The caller must not modify it.
func (s *Session) EncodedIdentity() []byte { return s.encodedIdentity }

// GrantsOfForwardedIdentity returns the permissions of an identity that another broker has authenticated, according
// to this broker's rules. encoded comes from Session.EncodedIdentity and is trusted.
func (a *Sessions) GrantsOfForwardedIdentity(encoded []byte) (*rbac.Grants, error) {
	key := sha256.Sum256(encoded) // cannot collide with Open's keys: JSON has no NUL bytes
	if s, ok := a.forwarded.Load(key); ok {
		grants, _, err := s.(*Session).Grants()
		return grants, err
	}
	s := a.acquire(key, nil)
	if s == nil {
		var c forwardedIdentity
		if err := json.Unmarshal(encoded, &c); err != nil {
			return nil, err
		}
		c.Root = c.IsRoot
		s = &Session{Credential: Credential{Identity: c.Identity, tenantRevision: c.TenantRevision},
			credentialHash: key, viewTenant: a.viewTenant}
		s.checkCredentialLocally = a.config.CheckCredentialLocally
		s.sizeBytes = s.estimateBytes(Request{})
		s.grantsCache.Store(new(cachedGrants))
		s = a.acquire(key, s)
	}
	defer a.Close(s)
	a.forwarded.Store(key, s) // the reference keeps s from being evicted before this call
	grants, _, err := s.Grants()
	return grants, err
}

// HasEnded reports whether the identity from Session.EncodedIdentity was removed or denied; see rbac.Tenant.HasEnded.
func (a *Sessions) HasEnded(encoded []byte) (hasEnded bool) {
	var c forwardedIdentity
	if json.Unmarshal(encoded, &c) == nil && !c.IsRoot {
		a.viewTenant(c.Tenant, func(t *rbac.Tenant) {
			hasEnded = t.HasEnded(c.Principal, c.AuthenticatedBy, c.TenantRevision)
		})
	}
	return hasEnded
}

// advancePermissionEpoch invalidates the session's cached permissions. The caller must hold mu.
func (a *Sessions) advancePermissionEpoch(s *Session) {
	a.lastPermissionEpoch++
	s.permissionEpoch.Store(a.lastPermissionEpoch)
}

// dropStaleGrants releases permissions that were compiled in an earlier epoch. They refer to an old
// index of the tenant's rules, which would otherwise stay in memory until the session is used again.
func (s *Session) dropStaleGrants() {
	entry := s.grantsCache.Load()
	if entry.grants != nil && entry.permissionEpoch != s.permissionEpoch.Load() {
		s.grantsCache.CompareAndSwap(entry, &cachedGrants{expires: entry.expires, keyExpires: entry.keyExpires})
	}
}

// Invalidate advances the epoch of the tenant's sessions, or of all sessions if tenant is "". It
// must be called after every change to the tenant, including its deletion.
func (a *Sessions) Invalidate(tenant string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	invalidate := func(t *tenantSessions) {
		for s := range t.sessions {
			a.advancePermissionEpoch(s)
			s.dropStaleGrants()
		}
	}
	if tenant == "" {
		for _, t := range a.byTenant {
			invalidate(t)
		}
	} else if t := a.byTenant[tenant]; t != nil {
		invalidate(t)
	}
}

// SweepExpired evicts idle sessions that have expired. It ends sessions in use whose key has expired
// or whose token's grace period is over. The owner calls it every second.
func (a *Sessions) SweepExpired(now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, s := range a.byCredentialHash {
		s.dropStaleGrants()
		entry := s.grantsCache.Load()
		switch {
		case s.refCount == 0 && entry.hasEnded(now, 0):
			a.evictLocked(s)
		case entry.hasEnded(now, a.config.ExpiryGrace):
			alreadyEnded := s.gracePeriodOver.Swap(true)
			if !alreadyEnded {
				a.advancePermissionEpoch(s)
			}
		}
	}
}
