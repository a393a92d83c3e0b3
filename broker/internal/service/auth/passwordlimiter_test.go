package auth

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/rbac"
)

// A passwordFixture has the users alice and bob with the password "right".
type passwordFixture struct {
	*lockedFixture
	t *testing.T
}

func newPasswordFixture(t *testing.T) passwordFixture {
	f := passwordFixture{newLockedFixture(t), t}
	// One iteration keeps the floods cheap. Apply does not validate it.
	c := rbac.SCRAMCredential{Iterations: 1, Salt: []byte("salt")}
	keys, err := deriveKeys(rbac.SCRAMSHA256, "right", c)
	if err != nil {
		t.Fatal(err)
	}
	c.StoredKey = keys.StoredKey
	for _, name := range []string{"alice", "bob"} {
		user := rbac.User{Name: name, Credentials: map[string]rbac.SCRAMCredential{rbac.SCRAMSHA256: c}}
		f.Apply(&rbac.Change{User: &user}, f.revision)
		f.allowViewing(t, "user:"+name)
	}
	return f
}

func (f passwordFixture) logIn(ctx context.Context, host, name, password string) (time.Duration, error) {
	before := time.Now()
	request := Request{Tenant: "t", Token: rbac.FormatPassword(name, password), RemoteAddr: host + ":1"}
	s, err := f.Open(ctx, request, start)
	if err == nil {
		f.Close(s)
	}
	return time.Since(before), err
}

func (f passwordFixture) wantLoginWithin(limit time.Duration, host, name string) {
	f.t.Helper()
	if took, err := f.logIn(f.t.Context(), host, name, "right"); err != nil || took > limit {
		f.t.Errorf("the login of %s from %s took %v, with the error %v", name, host, took, err)
	}
}

// flood starts wrong logins from 10.0.0.1, and returns a function that disconnects their clients.
func (f passwordFixture) flood(count int, nameOf func(int) string) (stop func()) {
	ctx, cancel := context.WithCancel(f.t.Context())
	var clients sync.WaitGroup
	for i := range count {
		clients.Go(func() { f.logIn(ctx, "10.0.0.1", nameOf(i), fmt.Sprint("wrong", i)) })
	}
	synctest.Wait()
	return func() {
		cancel()
		clients.Wait()
	}
}

func TestWrongPasswordsDelayOnlyTheirNameAndAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newPasswordFixture(t)
		stopGuesses := f.flood(500, func(int) string { return "alice" })
		stopNames := f.flood(500, func(i int) string { return fmt.Sprint("invented", i) })
		f.wantLoginWithin(0, "10.0.0.1", "bob")
		f.wantLoginWithin(0, "10.0.0.2", "alice")
		before := time.Now()
		stopGuesses()
		stopNames()
		f.wantLoginWithin(guessInterval-time.Since(before), "10.0.0.1", "alice")
		if got := f.PasswordFailures(); got != 1000 {
			t.Errorf("%d of 1000 failures were counted", got)
		}
	})
}

func TestCachedPasswordWaitsBehindGuesses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newPasswordFixture(t)
		f.wantLoginWithin(0, "10.0.0.1", "alice")
		defer f.flood(100, func(int) string { return "alice" })()
		if took, err := f.logIn(t.Context(), "10.0.0.1", "alice", "right"); err != nil || took != 100*guessInterval {
			t.Errorf("guess 101 took %v, with the error %v", took, err)
		}
		defer f.flood(maxWaitingVerifications+1, func(int) string { return "alice" })()
		if _, err := f.logIn(t.Context(), "10.0.0.1", "alice", "right"); !errors.Is(err, ErrBusy) {
			t.Errorf("a guess has passed the full queue, with the error %v", err)
		}
	})
}

func TestRejectionsDoNotRevealNames(t *testing.T) {
	for _, floodSize := range []int{0, 50, 200} {
		responses := map[string]string{}
		for _, name := range []string{"alice", "nobody"} {
			synctest.Test(t, func(t *testing.T) {
				f := newPasswordFixture(t)
				defer f.flood(floodSize, func(int) string { return name })()
				responses[name] = fmt.Sprint(f.logIn(t.Context(), "10.0.0.1", name, "wrong"))
			})
		}
		if responses["alice"] != responses["nobody"] {
			t.Errorf("behind %d guesses, the responses are %q", floodSize, responses)
		}
	}
}

func TestGuessesFromManyAddressesShareOneTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const cost = 10 * time.Millisecond
		l := newPasswordLimiter(newFixture(t).Elapsed)
		hash := func(name string, host int) {
			p := Request{Tenant: "t", User: &UserLogin{Name: name}, RemoteAddr: fmt.Sprintf("10.0.0.%d:1", host)}
			done := l.acquireHashSlot(t.Context(), name+p.RemoteAddr, p)
			<-time.After(cost)
			done(errWrongPassword)
		}
		var guesses sync.WaitGroup
		defer guesses.Wait()
		for host := range 200 {
			guesses.Go(func() { hash("alice", host) })
		}
		synctest.Wait()
		hash("bob", 255)
		if took := l.elapsed(); took > 2*cost {
			t.Errorf("another user needed %v", took)
		}
	})
}
