package admin

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/quota"
	"felix/broker/rbac"
	"felix/core/pace"
	"felix/netio/flow"
)

// This file limits the memory of responses, and ends the responses whose caller has lost its
// permission.

const (
	// maxConcurrentGetsPerTenant limits the GET requests for which one tenant's responses are being
	// built. A slot is released when the response starts. Further requests wait for up to
	// recordRequestTimeout. Operators are exempt.
	maxConcurrentGetsPerTenant = 4
	// maxUnreadResponseBytes limits the responses that clients have not finished reading. It has room
	// for two records of the largest size. At the limit, the owner with the most unread bytes loses
	// the connection of its oldest such response.
	maxUnreadResponseBytes = 40 << 20
	// unreadBudgetDivisor lowers maxUnreadResponseBytes to a fraction of a small memory budget.
	unreadBudgetDivisor = 4
	// maxPayloadResponsesPerTenant limits the responses with complete payloads that one tenant is
	// building or reading. Its requests then wait for each other instead of evicting each other.
	maxPayloadResponsesPerTenant = 2
	// minTrackedWriteBytes is the size from which a write counts towards maxUnreadResponseBytes.
	// Smaller writes are limited by maxConnections.
	minTrackedWriteBytes = 64 << 10
	// maxUnreadWait is how long a dataResponse waits for other responses to be read.
	maxUnreadWait = 2 * time.Second
	// reauthorizeInterval is the time between the permission checks of a running response.
	reauthorizeInterval = 500 * time.Millisecond
)

var errResponseRevoked = errors.New("the caller has lost the permission for this response")

// unreadResponses tracks the large writes that are waiting for their clients. It is safe for
// concurrent use.
type unreadResponses struct {
	tenants *quota.Table // set by Server.Activate

	mu     sync.Mutex
	writes []*unreadWrite // oldest first
}

type unreadWrite struct {
	conn  net.Conn
	owner string
	bytes int

	tenant *quota.Tenant // keeps the tenant in its table; nil if the owner is not a tenant
	meter  *flow.Meter   // is charged from add until remove
}

// limitBytes returns the limit on the total size of the writes.
func (u *unreadResponses) limitBytes() int {
	if budgetBytes := u.tenants.BudgetBytes(); budgetBytes > 0 {
		return int(min(budgetBytes/unreadBudgetDivisor, maxUnreadResponseBytes))
	}
	return maxUnreadResponseBytes
}

// add registers a write, and closes connections until the writes fit limitBytes. A single
// write may exceed that limit.
func (u *unreadResponses) add(added *unreadWrite) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.addLocked(added)
}

// tryAdd is like add, but does nothing and returns false if a connection would have to be closed.
func (u *unreadResponses) tryAdd(added *unreadWrite) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	totalBytes := added.bytes
	for _, w := range u.writes {
		totalBytes += w.bytes
	}
	if len(u.writes) > 0 && totalBytes > u.limitBytes() {
		return false
	}
	u.addLocked(added)
	return true
}

func (u *unreadResponses) addLocked(added *unreadWrite) {
	u.writes = append(u.writes, added)
	added.meter = u.tenants.Memory
	if added.owner != operatorOwner && added.owner != anonymousOwner {
		added.tenant = u.tenants.Tenant(added.owner)
		added.meter = added.tenant.Memory
	}
	added.meter.Add(flow.MemoryResponses, int64(added.bytes))
	for len(u.writes) > 1 {
		totalBytes, bytesByOwner := 0, make(map[string]int)
		for _, w := range u.writes {
			totalBytes += w.bytes
			bytesByOwner[w.owner] += w.bytes
		}
		if totalBytes <= u.limitBytes() {
			return
		}
		victim := slices.MaxFunc(u.writes, func(a, b *unreadWrite) int { return bytesByOwner[a.owner] - bytesByOwner[b.owner] })
		abortConn(victim.conn)
		u.removeLocked(victim)
	}
}

// remove must be called once for each added write, when the write has returned.
func (u *unreadResponses) remove(w *unreadWrite) {
	w.meter.Add(flow.MemoryResponses, -int64(w.bytes))
	u.mu.Lock()
	defer u.mu.Unlock()
	u.removeLocked(w)
}

func (u *unreadResponses) removeLocked(w *unreadWrite) {
	u.writes = slices.DeleteFunc(u.writes, func(other *unreadWrite) bool { return other == w })
}

// A guardedWriter is a ResponseWriter that counts unread responses, and closes the connection
// instead of writing once the caller has lost its permission.
type guardedWriter struct {
	http.ResponseWriter
	conn   net.Conn
	unread *unreadResponses
	owner  string // see callerInfo.owner; set before the handler runs

	writtenBytes int64

	mu          sync.Mutex
	releaseSlot func() // releases the request's slot in Server.getSlots; nil if it holds none
	isWriting   bool
	isRevoked   bool
}

// Unwrap gives http.ResponseController access to the underlying writer.
func (g *guardedWriter) Unwrap() http.ResponseWriter { return g.ResponseWriter }

func (g *guardedWriter) Write(b []byte) (int, error) {
	g.endBuilding()
	if revoked := g.setWriting(true); revoked {
		abortConn(g.conn)
		return 0, errResponseRevoked
	}
	defer g.setWriting(false)
	if len(b) >= minTrackedWriteBytes {
		release := g.holdUnread(len(b))
		defer release()
	}
	return g.writeInParts(b)
}

// writeInParts restarts responseTimeout for each part of a large response, so that a slow client can read a
// response of any size. That applies only to the GET requests of callers that have a permission.
func (g *guardedWriter) writeInParts(b []byte) (written int, err error) {
	if len(b) == 0 || g.owner == anonymousOwner {
		return g.ResponseWriter.Write(b)
	}
	for part := range slices.Chunk(b, flow.MinProgressBytes) {
		if g.writtenBytes+int64(len(part)) >= flow.MinProgressBytes {
			_ = restartResponseTimeout(g) // If the connection has failed, the write reports that.
		}
		n, err := g.ResponseWriter.Write(part)
		written += n
		g.writtenBytes += int64(n)
		if err != nil {
			return written, err
		}
	}
	return written, nil
}

// restartResponseTimeout lets the writes to w fail after responseTimeout from now.
func restartResponseTimeout(w http.ResponseWriter) error {
	return http.NewResponseController(w).SetWriteDeadline(socketDeadline(responseTimeout))
}

// socketDeadline returns the time after timeout on the system clock, which may differ from Config.Now.
func socketDeadline(timeout time.Duration) time.Time {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	return deadline
}

// holdUnread counts bytes towards maxUnreadResponseBytes until release is called. A handler calls it
// for data that it holds while it sends a response in small writes.
func (g *guardedWriter) holdUnread(bytes int) (release func()) {
	write := &unreadWrite{conn: g.conn, owner: g.owner, bytes: bytes}
	g.unread.add(write)
	return func() { g.unread.remove(write) }
}

// A dataResponse is a response with the data of a queue or a cache.
type dataResponse struct {
	w    http.ResponseWriter
	r    *http.Request
	data []byte
	held *unreadWrite // nil for a small response
}

// hold sets the data, and counts it towards maxUnreadResponseBytes until release. At that limit, it first waits up to
// maxUnreadWait, so that clients that read quickly do not evict each other.
func (d *dataResponse) hold(data []byte) {
	const pollInterval = 5 * time.Millisecond
	g := guardOf(d.w)
	g.owner = callerOf(d.r).owner()
	d.data = data
	if len(data) < minTrackedWriteBytes {
		return
	}
	d.held = &unreadWrite{conn: g.conn, owner: g.owner, bytes: len(data)}
	ctx, cancel := context.WithTimeout(context.Background(), maxUnreadWait)
	defer cancel()
	for !g.unread.tryAdd(d.held) {
		if !pace.Sleep(ctx, pollInterval) {
			g.unread.add(d.held)
			return
		}
	}
}

func (d *dataResponse) release() {
	if d.held != nil {
		guardOf(d.w).unread.remove(d.held)
	}
}

// write sends the data with status 200. It fails only if the client has left.
func (d *dataResponse) write(contentType string) error {
	d.w.Header().Set("Content-Type", contentType)
	d.w.Header().Set("Content-Length", fmt.Sprint(len(d.data)))
	_, err := guardOf(d.w).writeInParts(d.data)
	return err
}

// guardOf returns the guardedWriter of a response that a handler of registerRoute has received.
func guardOf(w http.ResponseWriter) *guardedWriter {
	return w.(*auditWriter).ResponseWriter.(*guardedWriter)
}

func (g *guardedWriter) setWriting(writing bool) (revoked bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isWriting = writing
	return g.isRevoked
}

// endBuilding releases the request's slot, if it still holds a slot.
func (g *guardedWriter) endBuilding() {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.releaseSlot != nil {
		g.releaseSlot()
		g.releaseSlot = nil
	}
}

// revoke makes the current write and all further writes fail.
func (g *guardedWriter) revoke() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isRevoked = true
	if g.isWriting {
		abortConn(g.conn)
	}
}

// withResponseGuard wraps the handler of an authorized GET request. The request waits for a slot of
// its tenant. While its response runs, which for a backup, a profile or a download can be long, the
// caller is authorized again every reauthorizeInterval.
func (s *Server) withResponseGuard(need rbac.Requirement, handle http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		guard, caller := guardOf(w), callerOf(r)
		guard.owner = caller.owner()
		if guard.owner != operatorOwner {
			if s.getSlots.WaiterCount(fair.Owner{Name: guard.owner}) >= 2*maxConcurrentGetsPerTenant {
				s.config.Service.Tenants().Tenant(guard.owner).RecordHit(quota.HTTPReads)
			}
			release, err := acquireSlot(r.Context(), s.getSlots, guard.owner, recordRequestTimeout)
			if err != nil {
				writeFailure(w, fmt.Errorf("%d other requests of the tenant are running: %w", maxConcurrentGetsPerTenant, errBusy))
				return
			}
			guard.releaseSlot = release
			defer guard.endBuilding()
			// The permission may have been revoked during the wait.
			if err := s.authorize(r, need); err != nil {
				writeFailure(w, err)
				return
			}
		}
		session := caller.session
		if session == nil { // the Unix socket
			handle(w, r)
			return
		}
		ctx, cancel := context.WithCancel(r.Context())
		defer cancel()
		object := need.ResolveObject(r.PathValue)
		watcher := time.AfterFunc(reauthorizeInterval, func() {
			ticks := time.Tick(reauthorizeInterval)
			for ctx.Err() == nil {
				grants, err := s.config.Sessions.Recheck(session, s.config.Now())
				if ctx.Err() == nil && (err != nil || grants.Authorize(need, object) != nil) {
					guard.revoke()
					cancel()
				}
				select {
				case <-ticks:
				case <-ctx.Done():
				}
			}
		})
		defer watcher.Stop()
		handle(w, r.WithContext(ctx))
	}
}

// withPayloadSlot wraps the handler of a response that can contain a record of the largest size. The
// request waits for a slot of its tenant, and holds that slot until the client has read the response.
func (s *Server) withPayloadSlot(handle http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		release, err := acquireSlot(r.Context(), s.payloadSlots, r.PathValue("tenant"), recordRequestTimeout)
		if err != nil {
			s.config.Service.Tenants().Tenant(r.PathValue("tenant")).RecordHit(quota.HTTPReads)
			writeFailure(w, fmt.Errorf("other clients of the tenant are reading payloads: %w", errBusy))
			return
		}
		defer release()
		handle(w, r)
	}
}

// acquireSlot waits for up to timeout for a slot of the owner, and returns the function that
// releases the slot.
func acquireSlot(ctx context.Context, slots *fair.Semaphore, owner string, timeout time.Duration) (func(), error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return slots.Acquire(ctx, fair.Owner{Name: owner})
}
