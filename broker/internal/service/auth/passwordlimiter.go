package auth

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/base/fair"
	"felix/broker/rbac"
	"felix/core/pace"
)

// This file limits logins with a password; see "Users" in the package comment.

const (
	// guessInterval is the least time between two wrong passwords for one name from one address. The 120 stale clients
	// of a large application then delay its updated client by 3 s at most.
	guessInterval = 25 * time.Millisecond
	// rejectionDelay is the least time that a wrong password waits for its response.
	rejectionDelay = 250 * time.Millisecond
	// maxLoginWait limits all waits of one login together.
	maxLoginWait = 4 * time.Second
	// maxHashPenalty is the longest penalty of the VerifyLimiter for plain passwords.
	maxHashPenalty = 20 * time.Millisecond
	// nominalHashTime exceeds the time of rbac.MaxSCRAMIterations plus maxHashPenalty.
	nominalHashTime = 40 * time.Millisecond
)

var errTooManyLogins = fmt.Errorf("too many wrong passwords are being tried; check the password and %w", ErrBusy)

// A passwordLimiter limits the rate of wrong passwords and their CPU time. It is safe for concurrent use.
type passwordLimiter struct {
	turns    *fair.Semaphore // one slot for each name and address
	hashes   *VerifyLimiter
	elapsed  func() time.Duration
	failures atomic.Uint64

	mu sync.Mutex
	// nominalIdleAt is when all plain passwords would be hashed if each took nominalHashTime, as a value of elapsed.
	nominalIdleAt time.Duration
}

func newPasswordLimiter(elapsed func() time.Duration) *passwordLimiter {
	l := &passwordLimiter{
		turns:   fair.NewSemaphore(fair.Limits{SlotsPerOwner: 1, Waiters: maxWaitingVerifications}),
		elapsed: elapsed,
	}
	l.hashes = NewVerifyLimiter(max(runtime.GOMAXPROCS(0)/2, 1), elapsed)
	l.hashes.maxPenalty = maxHashPenalty
	return l
}

// scheduleRejection returns when a login that starts now is rejected if it fails, as a value of elapsed. That time does
// not depend on whether the user exists, although only the passwords of existing users are hashed.
func (l *passwordLimiter) scheduleRejection(login *UserLogin) time.Duration {
	now := l.elapsed()
	if login.usedSCRAM {
		return now + rejectionDelay
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.nominalIdleAt = min(max(l.nominalIdleAt, now)+nominalHashTime, now+maxLoginWait)
	return l.nominalIdleAt + rejectionDelay
}

// acquireHashSlot is like VerifyLimiter.Acquire. Users take turns, so guesses from many addresses delay another user by
// one hash. Addresses without a recent failure are preferred, so guesses at many users do not delay other addresses.
func (l *passwordLimiter) acquireHashSlot(ctx context.Context, queue string, p Request) (done func(error)) {
	owner := fair.Owner{Name: p.Tenant + "/" + p.User.Name, Urgent: !l.hashes.isSuspect(sourceOf(p.RemoteAddr))}
	return l.hashes.acquire(ctx, queue, owner)
}

// PasswordFailures returns the number of logins with a password that were rejected or abandoned.
func (a *Sessions) PasswordFailures() uint64 { return a.passwords.failures.Load() }

// openUser implements Open for a request with a User.
func (a *Sessions) openUser(ctx context.Context, p Request, now time.Time) (*Session, error) {
	ctx, cancel := context.WithTimeout(ctx, maxLoginWait)
	defer cancel()
	s, err := a.acquireUser(ctx, p, now)
	if err == nil {
		return a.admit(s, p, now)
	}
	a.passwords.failures.Add(1)
	if _, exists := a.findUser(p); exists {
		err = claimedUserError{err, rbac.UserSubjectPrefix + p.User.Name}
	}
	return nil, err
}

// acquireUser waits for the turn of the request's name and address, and acquires the session of a right password.
func (a *Sessions) acquireUser(ctx context.Context, p Request, now time.Time) (*Session, error) {
	l := a.passwords
	queueHash := sha256.Sum256(fmt.Appendf(nil, "%s %q %q", sourceOf(p.RemoteAddr), p.Tenant, p.User.Name))
	queue := string(queueHash[:])
	release, err := l.turns.Acquire(ctx, fair.Owner{Name: queue})
	if err != nil {
		return nil, errTooManyLogins
	}
	endTurn := sync.OnceFunc(release)
	user, exists := a.findUser(p)
	key := userCacheKey(p, user.Revision)
	if s := a.acquire(key, nil); s != nil {
		endTurn()
		return s, nil
	}
	time.AfterFunc(guessInterval, endTurn)
	rejectAt := l.scheduleRejection(p.User)
	done := func(error) {}
	if exists && !p.User.usedSCRAM {
		done = l.acquireHashSlot(ctx, queue, p)
	}
	if done == nil {
		<-ctx.Done() // The nominal queue is full too, so an unknown user also waits this long.
		return nil, errTooManyLogins
	}
	s, err := a.newSession(p, key, now)
	done(err)
	if err == nil {
		defer endTurn()
		return a.acquire(key, s), nil
	}
	l.hashes.addSuspect(sourceOf(p.RemoteAddr))
	if !pace.Sleep(ctx, rejectAt-l.elapsed()) {
		return nil, errTooManyLogins
	}
	return nil, err
}

func (a *Sessions) findUser(p Request) (user rbac.User, exists bool) {
	a.viewTenant(p.Tenant, func(t *rbac.Tenant) { user, exists = t.Users[p.User.Name] })
	return user, exists
}

// userCacheKey returns the cache key of a request with a User. It includes the user's revision, so that a login never
// finds a session that a change of the credentials has revoked.
func userCacheKey(p Request, revision uint64) [sha256.Size]byte {
	u := p.User
	return sha256.Sum256(fmt.Appendf(nil, "%d %q %q %q %t %t %x",
		revision, p.Tenant, u.Name, u.Password, p.IsForStatus, u.usedSCRAM, u.provenKey))
}

// A claimedUserError is the error of a failed login with the name of an existing user.
type claimedUserError struct {
	error
	principal string
}

func (e claimedUserError) Unwrap() error { return e.error }

// ClaimedUserOf returns the principal of the existing user whose login has failed with err, or "". It is meant for the
// audit trail, and the client must not learn it.
func ClaimedUserOf(err error) string {
	claimed, _ := errors.AsType[claimedUserError](err)
	return claimed.principal
}
