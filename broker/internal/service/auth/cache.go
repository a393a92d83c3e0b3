package auth

import (
	"crypto/sha256"
	"fmt"

	"felix/broker/internal/base/quota"
	"felix/core/intrusive"
	"felix/netio/flow"
)

// This file limits the memory of the session cache and shares it between tenants.

const (
	// defaultMaxSessionBytes is the default of Config.MaxSessionBytes.
	defaultMaxSessionBytes = 16 << 20
	// idleBytesDivisor gives the memory of idle sessions as a fraction of Config.MaxSessionBytes.
	idleBytesDivisor = 4
	// sessionOverheadBytes estimates the memory of a session apart from its names: the Session, its
	// closures, its map entries and its compiled permissions.
	sessionOverheadBytes = 2 << 10
	// stringOverheadBytes is the memory of a string header and of the rounding of its allocation.
	stringOverheadBytes = 32
	// parsedCertificateFactor is the memory of a parsed certificate as a multiple of its encoding.
	parsedCertificateFactor = 4
)

// A tenantSessions holds the cached sessions of one tenant. Sessions.mu guards it.
type tenantSessions struct {
	account               *quota.Tenant
	sessions              map[*Session]struct{}
	idle                  intrusive.List[Session] // least recently used first
	idleBytes, inUseBytes int64
}

// estimateBytes returns the memory that a session for the request keeps alive.
func (s *Session) estimateBytes(p Request) int64 {
	n := sessionOverheadBytes + len(s.Principal) + cap(s.encodedIdentity)
	for _, group := range s.Groups {
		n += len(group) + stringOverheadBytes
	}
	for _, permission := range s.Scope {
		n += 2 * (len(permission) + stringOverheadBytes) // as text and compiled
	}
	if p.Token == "" {
		for _, certificate := range p.Certificates {
			n += parsedCertificateFactor * len(certificate.Raw)
		}
	}
	return int64(n)
}

// acquire returns the session with the given key and increments its reference count. If no such
// session exists, it registers and returns newSession, which may be nil to look up only.
func (a *Sessions) acquire(key [sha256.Size]byte, newSession *Session) *Session {
	a.mu.Lock()
	defer a.mu.Unlock()
	s := a.byCredentialHash[key]
	if s == nil && newSession == nil {
		return nil
	}
	if s == nil {
		s = newSession
		a.registerLocked(s)
	}
	s.refCount++
	if s.refCount == 1 {
		a.removeFromIdleLocked(s)
		a.addInUseBytesLocked(s.owner, s.sizeBytes)
	}
	return s
}

func (a *Sessions) registerLocked(s *Session) {
	s.owner = a.byTenant[s.Tenant]
	if s.owner == nil {
		s.owner = &tenantSessions{account: a.config.Tenants.Tenant(s.Tenant), sessions: make(map[*Session]struct{})}
		a.byTenant[s.Tenant] = s.owner
	}
	s.owner.sessions[s] = struct{}{}
	a.byCredentialHash[s.credentialHash] = s
	a.advancePermissionEpoch(s)
}

// checkMemory returns an error that wraps ErrBusy if the tenant may not keep s, which it has just
// acquired. While several tenants exist, a tenant may take more only while it holds less than the
// memory that is still free. API keys and the root key are exempt: their sessions are small and few,
// and administrators need them to end the other sessions.
func (a *Sessions) checkMemory(s *Session) error {
	if s.Kind == KindAPIKey || s.Root && s.Principal != "" {
		return nil
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	freeBytes := a.config.MaxSessionBytes - a.inUseBytes
	heldBytes := s.owner.inUseBytes - s.sizeBytes
	overShare := freeBytes < 0 || a.config.Tenants.IsShared() && heldBytes > freeBytes
	if s.refCount > 1 || heldBytes == 0 || !overShare {
		return nil
	}
	return fmt.Errorf("the open sessions of tenant %q use %d bytes, which is its share of the memory for "+
		"credentials; close connections or use tokens with fewer groups, then %w", s.Tenant, heldBytes, ErrBusy)
}

// Close releases a reference that Open returned. The session stays cached, unless it has ended or
// has no permissions.
func (a *Sessions) Close(s *Session) {
	entry := s.grantsCache.Load()
	a.release(s, entry.err == nil && !entry.lacksPermissions)
}

// release drops a reference. With the last reference, it caches the session if keep is set, and
// otherwise evicts it.
func (a *Sessions) release(s *Session, keep bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	s.refCount--
	if s.refCount > 0 {
		return
	}
	a.addInUseBytesLocked(s.owner, -s.sizeBytes)
	if !keep {
		a.evictLocked(s)
		return
	}
	s.owner.idle.PushBack(s, &s.idleLink)
	a.addIdleBytesLocked(s.owner, s.sizeBytes)
	for a.idleBytes > a.config.MaxSessionBytes/idleBytesDivisor {
		var largest *tenantSessions
		for _, t := range a.byTenant {
			if largest == nil || t.idleBytes > largest.idleBytes {
				largest = t
			}
		}
		a.evictLocked(largest.idle.Front())
	}
}

func (a *Sessions) addInUseBytesLocked(t *tenantSessions, deltaBytes int64) {
	t.inUseBytes += deltaBytes
	a.inUseBytes += deltaBytes
	t.account.Memory.Add(flow.MemoryCredentials, deltaBytes)
}

// addIdleBytesLocked charges idle sessions to the process and not to their tenant, because closing the
// tenant's connections would not free them.
func (a *Sessions) addIdleBytesLocked(t *tenantSessions, deltaBytes int64) {
	t.idleBytes += deltaBytes
	a.idleBytes += deltaBytes
	a.config.Tenants.Memory.Add(flow.MemoryCredentials, deltaBytes)
}

func (a *Sessions) removeFromIdleLocked(s *Session) {
	if !s.idleLink.Linked() {
		return
	}
	s.owner.idle.Remove(&s.idleLink)
	a.addIdleBytesLocked(s.owner, -s.sizeBytes)
}

// evictLocked removes a session that has no references.
func (a *Sessions) evictLocked(s *Session) {
	a.removeFromIdleLocked(s)
	delete(a.byCredentialHash, s.credentialHash)
	a.forwarded.Delete(s.credentialHash)
	delete(s.owner.sessions, s)
	if len(s.owner.sessions) == 0 {
		delete(a.byTenant, s.Tenant)
	}
}
