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

// maxUnused bounds the sessions that are remembered while no stream uses them.
const maxUnused = 65_536

// Sessions knows who is there. Its methods may be called from any goroutine; they hold a lock for the time of a map's
// access, and for Changed and Sweep of a walk.
type Sessions struct {
	config Config
	view   func(tenant string, look func(*rbac.Tenant))

	mu    sync.Mutex
	all   map[[sha256.Size]byte]*Session // by what was presented
	used  int                            // of them, by streams
	epoch uint64                         // the last one given: no two sessions ever have the same
}

// NewSessions returns an empty list. view has look read a tenant under the lock of whoever keeps it, and gives an empty
// one where there is none.
func NewSessions(c Config, view func(tenant string, look func(*rbac.Tenant))) *Sessions {
	return &Sessions{config: c, view: view, all: make(map[[sha256.Size]byte]*Session)}
}

// Credentials returns the Config with which credentials are verified and tokens are made.
func (a *Sessions) Credentials() *Config { return &a.config }

// A Session is a credential in use. Streams that present the same share it. Its methods may be called from any
// goroutine.
type Session struct {
	epoch  atomic.Uint64 // not 0; read for each publish, written when rights may have changed
	judged atomic.Pointer[judgement]
	ended  atomic.Bool
	_      [40]byte // what follows is written when streams open and close

	Credential
	caller []byte
	gate   func(*Credential) error
	view   func(tenant string, look func(*rbac.Tenant))
	key    [sha256.Size]byte
	stream int // streams that use it; guarded by Sessions.mu
}

type judgement struct {
	epoch   uint64
	expires time.Time // zero: never
	grants  *rbac.Grants
	err     error
}

// Epoch returns the present one: what was allowed for another one has to be asked again.
func (s *Session) Epoch() uint64 { return s.epoch.Load() }

// Grants returns what the session may do, and the epoch for which that holds. The error wraps ErrRevoked or ErrEnded.
func (s *Session) Grants() (*rbac.Grants, uint64, error) {
	epoch := s.epoch.Load() // before the rules are read: a change that is missed here moves it
	j := s.judged.Load()
	if j == nil || j.epoch != epoch {
		j = &judgement{epoch: epoch}
		s.view(s.Tenant, func(t *rbac.Tenant) {
			if j.err = s.Check(t); j.err == nil {
				j.grants = t.Grants(s.Identity)
			}
			j.expires = s.Until(t)
		})
		if j.err == nil && s.gate != nil {
			j.err = s.gate(&s.Credential)
		}
		if j.err == nil && s.ended.Load() {
			j.err = fmt.Errorf("%w: its token expired long ago; connect again", ErrEnded)
		}
		s.judged.Store(j)
	}
	return j.grants, j.epoch, j.err
}

// Open returns the session of what a stream presents. Close must follow, once.
func (a *Sessions) Open(p Presented, now time.Time) (*Session, error) {
	key := sha256.Sum256(fmt.Appendf(nil, "%s\x00%s\x00%s", p.Tenant, p.Audience, p.Token))
	if p.Token == "" && len(p.Certificates) > 0 {
		key = sha256.Sum256(append(key[:], p.Certificates[0].Raw...))
	}
	s := a.join(key, nil)
	if s == nil {
		var found *Credential
		var err error
		done := func(error) {}
		if a.config.Turn != nil && (p.Token != "" || len(p.Certificates) > 0) {
			if done = a.config.Turn(); done == nil {
				return nil, fmt.Errorf("too many tokens wait to be verified; %w", ErrBusy)
			}
		}
		a.view(p.Tenant, func(t *rbac.Tenant) { found, err = a.config.Verify(t, p, now) })
		done(err)
		if err != nil {
			return nil, err
		}
		s = &Session{Credential: *found, key: key, view: a.view, gate: a.config.Gate}
		s.caller, _ = json.Marshal(caller{s.Identity, s.Root, s.revision}) // as in a Chain
		if !s.Expires.IsZero() {
			s.Expires = now.Add(s.Expires.Sub(now)) // with the monotonic clock of now, which nobody sets
		}
		s.judged.Store(&judgement{expires: s.Expires}) // of epoch 0
		s = a.join(key, s)
	}
	// It is listed: what is revoked from here on moves its epoch.
	grants, _, err := s.Grants()
	if err == nil && p.Token == "" && grants.Empty() { // a certificate is good for all tenants, and would use their quotas
		err = fmt.Errorf("%w: no rule of tenant %q gives %s anything", rbac.ErrForbidden, p.Tenant, s.Principal)
	}
	if err == nil {
		err = expired(s.judged.Load().expires, now)
	}
	if err != nil {
		a.Close(s)
		return nil, knownError{err, s.Principal}
	}
	return s, nil
}

// A caller is a session as another broker is told of it.
type caller struct {
	rbac.Identity
	IsRoot   bool   `json:"root,omitempty"`
	Revision uint64 `json:"revision"`
}

// Caller returns who the session is, for GrantsOf of another broker: tenant, principal, groups and bound.
func (s *Session) Caller() []byte { return s.caller }

// GrantsOf judges somebody whose credential another broker has verified, by the rules that this one knows.
func (a *Sessions) GrantsOf(encoded []byte) (*rbac.Grants, error) {
	key := sha256.Sum256(encoded) // what Open hashes has NULs, which JSON has not
	s := a.join(key, nil)
	if s == nil {
		var c caller
		if err := json.Unmarshal(encoded, &c); err != nil {
			return nil, err
		}
		c.Root = c.IsRoot
		s = &Session{Credential: Credential{Identity: c.Identity, revision: c.Revision}, key: key, view: a.view}
		s.gate = a.config.Gate
		s.judged.Store(new(judgement))
		s = a.join(key, s)
	}
	defer a.Close(s)
	grants, _, err := s.Grants()
	return grants, err
}

// join returns the session of a key for one more stream: the one that is there, else made.
func (a *Sessions) join(key [sha256.Size]byte, made *Session) *Session {
	a.mu.Lock()
	defer a.mu.Unlock()
	s := a.all[key]
	if s == nil && made == nil {
		return nil
	}
	if s == nil {
		s, a.all[key] = made, made
		a.move(s)
	}
	if s.stream++; s.stream == 1 {
		a.used++
	}
	return s
}

// move gives a session its next epoch. The caller holds mu.
func (a *Sessions) move(s *Session) {
	a.epoch++
	s.epoch.Store(a.epoch)
}

// Close ends the use of a session by a stream.
func (a *Sessions) Close(s *Session) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if s.stream--; s.stream == 0 {
		a.used--
		if len(a.all)-a.used > maxUnused || s.judged.Load().err != nil {
			delete(a.all, s.key)
		}
	}
}

// Changed has the sessions of a tenant judged again, with "" those of all. It is called after each change of the
// tenant, and when it is deleted.
func (a *Sessions) Changed(tenant string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, s := range a.all {
		if tenant == "" || s.Tenant == tenant {
			a.move(s)
		}
	}
}

// Sweep ends what is over, and forgets what is expired and unused. It is called every second.
func (a *Sessions) Sweep(now time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for key, s := range a.all {
		switch at := s.judged.Load().expires; {
		case expired(at, now) == nil:
		case s.stream == 0:
			delete(a.all, key)
		case expired(at.Add(a.config.MaxAge), now) != nil && !s.ended.Swap(true):
			a.move(s)
		}
	}
}
