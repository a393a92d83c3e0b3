package auth

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/rbac"
)

// maxIdleSessions bounds the sessions that are remembered while no stream uses them.
const maxIdleSessions = 65_536

// Sessions knows who is there. Its methods may be called from any goroutine; they hold a lock for the time of a map's
// access, and for Changed and Sweep of a walk.
type Sessions struct {
	config     Config
	viewTenant func(tenant string, look func(*rbac.Tenant))

	mu        sync.Mutex
	byKey     map[[sha256.Size]byte]*Session // by what was presented
	inUse     int                            // of them, by streams
	lastEpoch uint64                         // the last one given: no two sessions ever have the same
}

// NewSessions returns an empty list. view has look read a tenant under the lock of whoever keeps it, and gives an empty
// one where there is none.
func NewSessions(c Config, view func(tenant string, read func(*rbac.Tenant))) *Sessions {
	return &Sessions{config: c, viewTenant: view, byKey: make(map[[sha256.Size]byte]*Session)}
}

// Config returns the Config with which credentials are verified and tokens are made.
func (a *Sessions) Config() *Config { return &a.config }

// A Session is a credential in use. Streams that present the same share it. Its methods may be called from any
// goroutine.
type Session struct {
	epoch        atomic.Uint64 // not 0; read for each publish, written when rights may have changed
	cached       atomic.Pointer[cachedGrants]
	graceExpired atomic.Bool
	_            [40]byte // what follows is written when streams open and close

	Credential
	encodedIdentity []byte
	localCheck      func(*Credential) error
	viewTenant      func(tenant string, look func(*rbac.Tenant))
	key             [sha256.Size]byte
	refs            int // streams that use it; guarded by Sessions.mu
}

type cachedGrants struct {
	epoch   uint64
	expires time.Time // zero: never
	grants  *rbac.Grants
	err     error
}

// Epoch returns the present one: what was allowed for another one has to be asked again.
func (s *Session) Epoch() uint64 { return s.epoch.Load() }

// Grants returns what the session may do, and the epoch for which that holds. The error wraps ErrRevoked or ErrSessionExpired.
func (s *Session) Grants() (*rbac.Grants, uint64, error) {
	epoch := s.epoch.Load() // before the rules are read: a change that is missed here moves it
	entry := s.cached.Load()
	if entry == nil || entry.epoch != epoch {
		entry = &cachedGrants{epoch: epoch}
		s.viewTenant(s.Tenant, func(t *rbac.Tenant) {
			if entry.err = s.Check(t); entry.err == nil {
				entry.grants = t.Grants(s.Identity)
			}
			entry.expires = s.ExpiresAt(t)
		})
		if entry.err == nil && s.localCheck != nil {
			entry.err = s.localCheck(&s.Credential)
		}
		if entry.err == nil && s.graceExpired.Load() {
			entry.err = fmt.Errorf("%w: its token expired long ago; connect again", ErrSessionExpired)
		}
		s.cached.Store(entry)
	}
	return entry.grants, entry.epoch, entry.err
}

// Open returns the session of what a stream presents. Close must follow, once.
func (a *Sessions) Open(p Request, now time.Time) (*Session, error) {
	key := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%s", p.Tenant, p.Audience, p.Token))
	if p.Token == "" && len(p.Certificates) > 0 {
		key = sha256.Sum256(append(key[:], p.Certificates[0].Raw...))
	}
	s := a.acquire(key, nil)
	if s == nil {
		var cred *Credential
		var err error
		done := func(error) {}
		if a.config.AcquireVerifySlot != nil && (p.Token != "" || len(p.Certificates) > 0) {
			if done = a.config.AcquireVerifySlot(); done == nil {
				return nil, fmt.Errorf("too many tokens wait to be verified; %w", ErrBusy)
			}
		}
		a.viewTenant(p.Tenant, func(t *rbac.Tenant) { cred, err = a.config.Verify(t, p, now) })
		done(err)
		if err != nil {
			return nil, err
		}
		s = &Session{Credential: *cred, key: key, viewTenant: a.viewTenant, localCheck: a.config.LocalCheck}
		s.encodedIdentity, _ = json.Marshal(forwardedIdentity{s.Identity, s.Root, s.revision}) // as in a Chain
		if !s.Expires.IsZero() {
			s.Expires = now.Add(s.Expires.Sub(now)) // with the monotonic clock of now, which nobody sets
		}
		s.cached.Store(&cachedGrants{expires: s.Expires}) // of epoch 0
		s = a.acquire(key, s)
	}
	// It is listed: what is revoked from here on moves its epoch.
	grants, _, err := s.Grants()
	if err == nil && p.Token == "" && grants.IsEmpty() { // a certificate is good for all tenants, and would use their quotas
		err = fmt.Errorf("%w: no rule of tenant %q gives %s anything", rbac.ErrForbidden, p.Tenant, s.Principal)
	}
	if err == nil {
		err = checkExpiry(s.cached.Load().expires, now)
	}
	if err != nil {
		a.Close(s)
		return nil, principalError{err, s.Principal}
	}
	return s, nil
}

// A forwardedIdentity is a session as another broker is told of it.
type forwardedIdentity struct {
	rbac.Identity
	IsRoot   bool   `json:"root,omitempty"`
	Revision uint64 `json:"revision"`
}

// EncodedIdentity returns who the session is, for GrantsOf of another broker: tenant, principal, groups and bound.
func (s *Session) EncodedIdentity() []byte { return s.encodedIdentity }

// GrantsOf judges somebody whose credential another broker has verified, by the rules that this one knows.
func (a *Sessions) GrantsOf(encoded []byte) (*rbac.Grants, error) {
	key := sha256.Sum256(encoded) // what Open hashes has NULs, which JSON has not
	s := a.acquire(key, nil)
	if s == nil {
		var c forwardedIdentity
		if err := json.Unmarshal(encoded, &c); err != nil {
			return nil, err
		}
		c.Root = c.IsRoot
		s = &Session{Credential: Credential{Identity: c.Identity, revision: c.Revision}, key: key, viewTenant: a.viewTenant}
		s.localCheck = a.config.LocalCheck
		s.cached.Store(new(cachedGrants))
		s = a.acquire(key, s)
	}
	defer a.Close(s)
	grants, _, err := s.Grants()
	return grants, err
}

// acquire returns the session of a key for one more stream: the one that is there, else made.
func (a *Sessions) acquire(key [sha256.Size]byte, created *Session) *Session {
	a.mu.Lock()
	defer a.mu.Unlock()
	s := a.byKey[key]
	if s == nil && created == nil {
		return nil
	}
	if s == nil {
		s, a.byKey[key] = created, created
		a.advanceEpoch(s)
	}
	if s.refs++; s.refs == 1 {
		a.inUse++
	}
	return s
}

// advanceEpoch gives a session its next epoch. The caller holds mu.
func (a *Sessions) advanceEpoch(s *Session) {
	a.lastEpoch++
	s.epoch.Store(a.lastEpoch)
}

// Close ends the use of a session by a stream.
func (a *Sessions) Close(s *Session) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if s.refs--; s.refs == 0 {
		a.inUse--
		if len(a.byKey)-a.inUse > maxIdleSessions || s.cached.Load().err != nil {
			delete(a.byKey, s.key)
		}
	}
}

// Invalidate has the sessions of a tenant judged again, with "" those of all. It is called after each change of the
// tenant, and when it is deleted.
func (a *Sessions) Invalidate(tenant string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, s := range a.byKey {
		if tenant == "" || s.Tenant == tenant {
			a.advanceEpoch(s)
		}
	}
}

// Sweep ends what is over, and forgets what is expired and unused. It is called every second.
func (a *Sessions) Sweep(now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for key, s := range a.byKey {
		switch at := s.cached.Load().expires; {
		case checkExpiry(at, now) == nil:
		case s.refs == 0:
			delete(a.byKey, key)
		case checkExpiry(at.Add(a.config.ExpiryGrace), now) != nil && !s.graceExpired.Swap(true):
			a.advanceEpoch(s)
		}
	}
}
