package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/netio/wire"
)

// A channel says how an attack reaches the broker.
type channel uint8

const (
	overTCPAndQUIC channel = iota
	overTCP
	overQUIC
	overHTTP
)

// An attack describes one hostile behaviour.
type attack struct {
	name, summary string
	channel       channel
	// goal holds the counts that the attack must reach, unless the broker resists first.
	goal counts
	// prepare creates the objects and the data that the attack needs. It may be nil.
	prepare func(*attacker)
	// start starts the attack's workers and returns.
	start func(*attacker)
	// probe is an additional request of a well-behaved client. It may be nil.
	probe func(context.Context, *testBroker) error

	isAnonymous  bool // the attack has no credentials, so a problem must name its address
	expectDenial bool // the broker should reject the attack's credentials
	// mayBeHarmless means that the broker may absorb the attack without reaching a limit. A problem
	// must then name the offender only if the broker resisted.
	mayBeHarmless bool
	// startsLate delays the attack in the combined cases. It uses up the tenant's share of
	// connections, so the other attacks would otherwise be unable to connect.
	startsLate bool
	runsAlone  bool // the attack is not part of the combined cases
	// hasIdentityQuota puts the attack into the well-behaved tenant. It must reach its goal at the rate of its quota.
	hasIdentityQuota bool
}

// counts holds the amount of each kind of work or error, by a name for the report.
type counts map[string]int

// These are the names under which errors are counted.
const (
	countRejected     = "rejected"     // a quota or a limit was reached
	countDenied       = "denied"       // the credential was not accepted
	countDisconnected = "disconnected" // the connection was refused or closed
	countTimedOut     = "timed out"    // the broker applied backpressure for requestTimeout
	countInvalid      = "invalid"      // the attack has a bug
)

// errUnexpectedResponse means that the broker did not understand a request as the attack intended.
var errUnexpectedResponse = errors.New("unexpected response")

// classify returns the name under which an error is counted.
func classify(err error) string {
	if rejection, ok := errors.AsType[*requestError](err); ok {
		switch rejection.code {
		case wire.CodeUnauthenticated, wire.CodeForbidden:
			return countDenied
		case wire.CodeInvalidRequest, wire.CodeNotFound, wire.CodeInternal:
			return countInvalid
		}
		return countRejected
	}
	if rejection, ok := errors.AsType[*api.Error](err); ok {
		switch {
		case rejection.Code == api.CodeLimitExceeded, rejection.Status == http.StatusTooManyRequests,
			rejection.Status == http.StatusServiceUnavailable:
			return countRejected
		case rejection.Status == http.StatusUnauthorized, rejection.Status == http.StatusForbidden:
			return countDenied
		}
		return countInvalid
	}
	switch {
	case errors.Is(err, errKafkaLimit):
		return countRejected
	case errors.Is(err, errUnexpectedResponse):
		return countInvalid
	case errors.Is(err, os.ErrDeadlineExceeded), errors.Is(err, context.DeadlineExceeded):
		return countTimedOut
	}
	return countDisconnected
}

// An attacker runs an attack against one broker.
type attacker struct {
	attack     *attack
	broker     *testBroker
	network    *hostileNetwork
	tenant     tenant
	transport  client.Transport
	isCombined bool   // other attacks run at the same time
	object     string // name of the attack's stream or cache, or the prefix of their names
	// newToken returns the credential for a client stream. The default is the tenant's key.
	newToken func() string

	ctx     context.Context // cancelled at the end of the attack
	workers sync.WaitGroup
	// handshakes limits the concurrent handshakes, so that an attack that needs many connections
	// does not begin with a burst of CPU load.
	handshakes chan struct{}

	mu          sync.Mutex
	counts      counts
	firstErrors map[string]error // by the name under which they are counted
}

func newAttacker(ctx context.Context, attack *attack, network *hostileNetwork, t tenant, transport client.Transport) *attacker {
	return &attacker{
		attack:      attack,
		broker:      network.broker,
		network:     network,
		tenant:      t,
		transport:   transport,
		object:      strings.ReplaceAll(attack.name, "/", "-"),
		newToken:    func() string { return t.key },
		ctx:         ctx,
		handshakes:  make(chan struct{}, 4),
		counts:      counts{},
		firstErrors: map[string]error{},
	}
}

// repeat starts n workers, each of which calls step until the attack ends. The context of a call is
// cancelled when the call returns, which closes its connections. After an error, the worker pauses
// for so long that all workers together retry at most 500 times per second.
func (a *attacker) repeat(n int, step func(ctx context.Context, worker int) error) {
	backoff := max(100*time.Millisecond, time.Duration(n)*2*time.Millisecond)
	for worker := range n {
		a.workers.Go(func() {
			for a.ctx.Err() == nil {
				ctx, cancel := context.WithCancel(a.ctx)
				err := step(ctx, worker)
				cancel()
				if err != nil {
					a.countError(err)
					a.pause(backoff/2 + rand.N(backoff))
				}
			}
		})
	}
}

// repeatSessions is like repeat, and opens a new connection with one client stream for each call.
func (a *attacker) repeatSessions(n int, step func(ctx context.Context, s *clientStream, worker int) error) {
	a.repeat(n, func(ctx context.Context, worker int) error {
		s, err := a.connect(ctx, a.transport, sessionOptions{})
		if err != nil {
			return err
		}
		return step(ctx, s, worker)
	})
}

// repeatRequests starts n workers, each of which opens a client stream and calls step with it again
// and again. A worker keeps its connection after a rejection, and replaces it after other errors.
func (a *attacker) repeatRequests(n int, transport client.Transport, step func(s *clientStream) error) {
	a.repeat(n, func(ctx context.Context, _ int) error {
		s, err := a.connect(ctx, transport, sessionOptions{})
		if err != nil {
			return err
		}
		for ctx.Err() == nil {
			err := step(s)
			if err == nil {
				continue
			}
			if classify(err) != countRejected {
				return err
			}
			a.countError(err)
			a.pause(50 * time.Millisecond)
		}
		return nil
	})
}

// pause waits for d, or for longer if other attacks are running, or until the attack ends.
func (a *attacker) pause(d time.Duration) {
	if a.isCombined {
		d *= combinedSlowdown
	}
	pace.Sleep(a.ctx, d)
}

func (a *attacker) count(name string, n int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.counts[name] += n
}

// countSuccess counts n units of work and pauses, unless their request has failed. It returns err.
func (a *attacker) countSuccess(err error, name string, n int, pause time.Duration) error {
	if err == nil {
		a.count(name, n)
		a.pause(pause)
	}
	return err
}

// countRejections reads responses until another error occurs. The requests that the broker has accepted stay open.
func (a *attacker) countRejections(s *clientStream) error {
	err := s.drain()
	for ; classify(err) == countRejected; err = s.drain() {
		a.countError(err)
	}
	return err
}

func (a *attacker) counted(name string) int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.counts[name]
}

// countError counts an error, unless the end of the attack has caused it.
func (a *attacker) countError(err error) {
	if a.ctx.Err() != nil {
		return
	}
	name := classify(err)
	if name == countDenied && !a.attack.expectDenial {
		name = countInvalid
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.counts[name]++
	if a.firstErrors[name] == nil {
		a.firstErrors[name] = err
	}
}

// wasResisted reports whether the broker has limited the attack. Denying a credential is not a limit.
func (a *attacker) wasResisted() bool {
	return a.counted(countRejected)+a.counted(countDisconnected)+a.counted(countTimedOut) > 0
}

// hasAttacked reports whether the attack has done enough for the case to be meaningful. An attack
// that runs alone must have done some of each kind of work even if the broker resisted, so that a
// failure to connect does not pass for resistance. Combined attacks compete for the same quotas and
// CPUs, so any work or resistance is enough there.
func (a *attacker) hasAttacked() bool {
	reached, begun := 0, 0
	for name, goal := range a.attack.goal {
		if a.counted(name) >= goal {
			reached++
		}
		if a.counted(name) > 0 {
			begun++
		}
	}
	switch {
	case a.counted(countDenied) > 0 && begun == 0:
		return true // The broker gave the credential no session.
	case a.attack.hasIdentityQuota:
		return reached == len(a.attack.goal)
	case a.isCombined:
		return begun > 0 || a.wasResisted()
	}
	return reached == len(a.attack.goal) || begun == len(a.attack.goal) && a.wasResisted()
}

func (a *attacker) requiresProblem() bool {
	return !a.attack.hasIdentityQuota && (!a.attack.mayBeHarmless || a.wasResisted())
}

// verify returns an error if the attack did not take place as intended. Its workers must have ended.
func (a *attacker) verify() error {
	if err := a.firstErrors[countInvalid]; err != nil {
		return fmt.Errorf("the attack sent an invalid request: %w", err)
	}
	if !a.hasAttacked() && a.broker.isRunning() {
		return fmt.Errorf("the attack did not reach its goal of %s", a.attack.goal)
	}
	return nil
}

func (c counts) String() string {
	var parts []string
	for _, name := range slices.Sorted(maps.Keys(c)) {
		parts = append(parts, fmt.Sprintf("%d %s", c[name], name))
	}
	return strings.Join(parts, ", ")
}

// describe returns the counts and the first error of each kind. The workers must have ended.
func (a *attacker) describe() string {
	text := a.counts.String()
	for _, name := range slices.Sorted(maps.Keys(a.firstErrors)) {
		text += fmt.Sprintf("\nfirst %s: %.200v", name, a.firstErrors[name])
	}
	return text
}

// streamName returns the name of the attack's stream number i.
func (a *attacker) streamName(i int) string { return fmt.Sprintf("%s-%d", a.object, i) }

// streamScope identifies the attack's stream number i.
func (a *attacker) streamScope(i int) wire.Scope {
	return wire.Scope{TenantID: a.tenant.name, Namespace: namespace, Stream: a.streamName(i)}
}

// groupScope identifies a consumer group of the attack's first stream.
func (a *attacker) groupScope(group int) wire.GroupScope {
	return wire.GroupScope{Scope: a.streamScope(0), Group: fmt.Sprint("group-", group)}
}

func (a *attacker) cacheScope() wire.CacheScope {
	return wire.CacheScope{TenantID: a.tenant.name, Namespace: namespace, Cache: a.object}
}

func (a *attacker) cacheKey(key string) wire.CacheKey {
	return wire.CacheKey{CacheScope: a.cacheScope(), Key: key}
}

// createStream creates the attack's first stream, which is durable.
func (a *attacker) createStream(shards uint32) {
	a.broker.createStream(a.tenant, a.streamName(0), shards, true)
}

func (a *attacker) createCache() { a.broker.createCache(a.tenant, a.object) }

// mustSend sends the frames of a setup step one at a time, and checks their responses.
func (a *attacker) mustSend(frames ...[]byte) {
	ctx, cancel := context.WithCancel(a.ctx)
	defer cancel()
	s, err := a.connect(ctx, client.TCP, sessionOptions{})
	a.broker.Must(err)
	for _, frame := range frames {
		a.broker.Must(a.broker.retrySetup(func() error { return s.request(frame) }))
	}
}

// fillStream creates the attack's first stream and publishes batches of records to it.
func (a *attacker) fillStream(batches, recordsPerBatch, recordBytes int) {
	a.createStream(1)
	frame := encodePublish(a.streamScope(0), recordsPerBatch, recordBytes)
	a.mustSend(slices.Repeat([][]byte{frame}, batches)...)
}

// fillCache creates the attack's cache and stores values under the keys "0", "1" and so on.
func (a *attacker) fillCache(values, valueBytes int) {
	a.createCache()
	var frames [][]byte
	for i := range values {
		frames = append(frames, a.encodePut(fmt.Sprint(i), valueBytes))
	}
	a.mustSend(frames...)
}

func (a *attacker) encodePut(key string, valueBytes int) []byte {
	return encode(&wire.CachePut{CacheKey: a.cacheKey(key), Value: make([]byte, valueBytes), RequestID: 1, HasRequestID: true})
}
