package objstore

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"felix/core/silence"
)

const (
	// A request may take baseTimeout, and one more second for each minBytesPerSec. That includes its wait for a slot.
	// The time starts again with each ReportProgress. The size counts because a directory reports no progress.
	baseTimeout    = 20 * time.Second
	minBytesPerSec = 1 << 20
	// maxGetTimeout applies because the length of a get is often only an upper limit.
	maxGetTimeout = 2 * time.Minute
	// closeTimeout limits how long Close waits for requests that ignore their cancellation.
	closeTimeout = 2 * time.Second

	// getSlots limits the gets in flight, and otherSlots the requests of each other operation. Further requests wait.
	getSlots   = 64
	otherSlots = 16

	// pageObjects is the number of listed objects that share a deadline. It is the size of S3's pages.
	pageObjects = 1000
	// failureMemory is how long the failure of an operation that is not repeated outweighs successes of other operations.
	failureMemory = time.Minute

	// Once puts have failed for testPutsAfter, an object above smallPutBytes is sent only after a put of testPutKey has
	// succeeded. A store that rejects all uploads would otherwise receive the same data with every retry.
	testPutsAfter = time.Minute
	smallPutBytes = 16 << 10
	// testPutKey names an empty object. It is the key of a probe of package bucket, so the sweeper deletes it.
	testPutKey = "probes/0000000000000000"
)

// A Client is a Store that adds deadlines, limits on concurrency and counters to a backend. Its errors name the
// operation and the object. It has no goroutines while it is idle.
type Client struct {
	backend  Store
	location Location
	elapsed  func() time.Duration

	mu                     sync.Mutex
	put, get, list, delete operation
}

// An operation holds the state of one of the four methods. Client.mu guards the fields after slots.
type operation struct {
	name    string
	movedAt atomic.Int64  // the latest progress.movedAt of any request
	slots   chan struct{} // has an element for each request in flight

	stats                     OpStats
	err                       error // of the last request
	firstFailure, lastFailure time.Duration
}

// OpStats counts the requests of one operation. A listing counts once for each 1,000 objects.
type OpStats struct {
	Requests int64
	Failures int64 // excludes cancelled requests, and gets of missing objects
	InFlight int64
	Time     time.Duration // the sum over all finished requests
}

// Stats describes the use and the health of a store.
type Stats struct {
	Put, Get, List, Delete OpStats
	// FailingFor is the longest time for which all requests of an operation have failed, up to its last failure.
	// LastError is the latest error of that operation, and is empty if the store works.
	FailingFor time.Duration
	LastError  string
}

// NewClient returns a Client for backend. elapsed is a monotonic clock.
func NewClient(backend Store, location Location, elapsed func() time.Duration) *Client {
	return &Client{
		backend: backend, location: location, elapsed: elapsed,
		put:    operation{name: "put", slots: make(chan struct{}, otherSlots)},
		get:    operation{name: "get", slots: make(chan struct{}, getSlots)},
		list:   operation{name: "list", slots: make(chan struct{}, otherSlots)},
		delete: operation{name: "delete", slots: make(chan struct{}, otherSlots)},
	}
}

// Location returns the parsed URL of the store.
func (c *Client) Location() Location { return c.location }

func (c *Client) operations() [4]*operation {
	return [...]*operation{&c.put, &c.get, &c.list, &c.delete}
}

// A response is the result of any request.
type response struct {
	data    []byte
	objects []Object
	err     error
}

// Put implements Store.
func (c *Client) Put(ctx context.Context, key string, data []byte) error {
	needsTest := len(data) > smallPutBytes && c.putsKeepFailing()
	return c.do(ctx, &c.put, key, timeoutFor(int64(len(data))), func(ctx context.Context) response {
		if needsTest {
			if err := c.backend.Put(ctx, testPutKey, nil); err != nil {
				return response{err: err}
			}
		}
		return response{data: data, err: c.backend.Put(ctx, key, data)}
	}).err
}

func (c *Client) putsKeepFailing() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.put.err != nil && c.put.lastFailure-c.put.firstFailure >= testPutsAfter
}

// Get implements Store.
func (c *Client) Get(ctx context.Context, key string, offset, length int64) ([]byte, error) {
	if offset < 0 || length <= 0 {
		return nil, c.describe(&c.get, key, fmt.Errorf("invalid range of %d bytes at offset %d", length, offset))
	}
	r := c.do(ctx, &c.get, key, min(timeoutFor(length), maxGetTimeout), func(ctx context.Context) response {
		data, err := c.backend.Get(ctx, key, offset, min(length, math.MaxInt64-offset))
		return response{data: data, err: err}
	})
	return r.data, r.err
}

// Delete implements Store.
func (c *Client) Delete(ctx context.Context, key string) error {
	return c.do(ctx, &c.delete, key, baseTimeout, func(ctx context.Context) response {
		return response{err: c.backend.Delete(ctx, key)}
	}).err
}

// List implements Store. The caller's loop holds no slot and has no deadline, so it may make other requests.
func (c *Client) List(ctx context.Context, prefix string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		ctx, cancel := context.WithCancel(c.withProgress(ctx, &c.list))
		defer cancel()
		pages := make(chan response)
		start := sync.OnceFunc(func() { go c.sendPages(ctx, prefix, pages) })
		nextPage := func(context.Context) response {
			start()
			page := <-pages
			if ctx.Err() != nil {
				page.err = ctx.Err() // the page may be incomplete
			}
			return page
		}
		for {
			page := c.do(ctx, &c.list, prefix, baseTimeout, nextPage)
			if page.err != nil {
				yield(Object{}, page.err)
				return
			}
			for _, object := range page.objects {
				if !yield(object, nil) {
					return
				}
			}
			if len(page.objects) < pageObjects {
				return
			}
		}
	}
}

// sendPages sends the backend's listing until ctx ends, and closes pages. Only the last page is short or has an error.
func (c *Client) sendPages(ctx context.Context, prefix string, pages chan<- response) {
	defer close(pages)
	var page response
	send := func() bool {
		select {
		case pages <- page:
			page = response{}
			return true
		case <-ctx.Done():
			return false
		}
	}
	previous := ""
	for object, err := range c.backend.List(ctx, prefix) {
		if err == nil && !isValidKey(object.Key) {
			continue // such as the marker of a folder, which the clouds' consoles create
		}
		if err == nil && object.Key <= previous {
			err = fmt.Errorf("the store listed %q after %q; use a store that sorts its listings", object.Key, previous)
		}
		if err != nil {
			page.err = err
			break
		}
		previous = object.Key
		page.objects = append(page.objects, object)
		if len(page.objects) == pageObjects && !send() {
			return
		}
	}
	send()
}

func timeoutFor(bytes int64) time.Duration {
	return baseTimeout + time.Duration(min(bytes/minBytesPerSec, math.MaxInt32))*time.Second
}

// do runs a request with a deadline, and counts it.
func (c *Client) do(
	ctx context.Context, op *operation, key string, timeout time.Duration, request func(context.Context) response,
) response {
	if ctx.Err() != nil {
		return response{err: c.describe(op, key, ctx.Err())}
	}
	if op != &c.list && !isValidKey(key) {
		return response{err: c.describe(op, key, errors.New("invalid key"))}
	}
	if op != &c.list { // The pages of a listing share the backend's context.
		ctx = c.withProgress(ctx, op)
	}
	ctx, cancel := silence.WithTimeout(ctx, timeout, progressOf(ctx).silence)
	defer cancel()
	start := c.elapsed()
	r := op.run(ctx, request)
	if r.err != nil && ctx.Err() != nil {
		r.err = fmt.Errorf("no response after %v: %w", (c.elapsed() - start).Round(time.Millisecond), ctx.Err())
	}
	if r.err != nil {
		r = response{err: c.describe(op, key, r.err)}
	}
	c.count(op, start, r)
	return r
}

// run waits for a slot, and calls request on another goroutine, which it abandons if ctx ends.
func (op *operation) run(ctx context.Context, request func(context.Context) response) response {
	select {
	case op.slots <- struct{}{}:
	case <-ctx.Done():
		return response{err: ctx.Err()}
	}
	progressOf(ctx).onSlotAcquired()
	done := make(chan response, 1)
	go func() {
		r := request(ctx)
		<-op.slots
		done <- r
	}()
	select {
	case r := <-done:
		return r
	case <-ctx.Done():
		return response{err: ctx.Err()}
	}
}

func (c *Client) describe(op *operation, key string, err error) error {
	return fmt.Errorf("%s %s/%s: %w", op.name, c.location, key, err)
}

// count records a finished request.
func (c *Client) count(op *operation, start time.Duration, r response) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.elapsed()
	op.stats.Requests++
	op.stats.Time += now - start
	switch {
	case errors.Is(r.err, context.Canceled):
	case r.err == nil || op == &c.get && errors.Is(r.err, ErrNotFound):
		for _, other := range c.operations() {
			if other == op || len(other.slots) == 0 && now-other.lastFailure > failureMemory {
				other.err = nil
			}
		}
	default:
		if op.err == nil {
			op.firstFailure = start
		}
		op.stats.Failures++
		op.err = r.err
		op.lastFailure = now
	}
}

// Stats returns the current counters. It does not wait for the store.
func (c *Client) Stats() Stats {
	c.mu.Lock()
	defer c.mu.Unlock()
	var s Stats
	read := func(op *operation) OpStats {
		if op.err != nil && op.lastFailure-op.firstFailure >= s.FailingFor {
			s.FailingFor = op.lastFailure - op.firstFailure
			s.LastError = op.err.Error()
		}
		op.stats.InFlight = int64(len(op.slots))
		return op.stats
	}
	s.Put = read(&c.put)
	s.Get = read(&c.get)
	s.List = read(&c.list)
	s.Delete = read(&c.delete)
	return s
}

// Close waits up to 2 s for abandoned requests, and closes the backend's connections. All other calls must have
// returned, and only Stats and Location may be called afterwards.
func (c *Client) Close() {
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	for _, op := range c.operations() {
		op.awaitIdle(ctx)
	}
	if backend, ok := c.backend.(interface{ CloseIdleConnections() }); ok {
		backend.CloseIdleConnections()
	}
}

// awaitIdle blocks until it has held all slots at once, or ctx ends.
func (op *operation) awaitIdle(ctx context.Context) {
	for range cap(op.slots) {
		select {
		case op.slots <- struct{}{}:
			defer func() { <-op.slots }()
		case <-ctx.Done():
			return
		}
	}
}
