package web

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/internal/base/quota"
	"felix/core/pace"
	"felix/netio/flow"
)

// This file writes responses, and limits the memory of those that clients have not finished reading.

const (
	// maxUnreadResponseBytes limits the responses that clients have not finished reading. It has room
	// for two records of the largest size. At the limit, the owner with the most unread bytes loses
	// the connection of its oldest such response.
	maxUnreadResponseBytes = 40 << 20
	// unreadBudgetDivisor lowers maxUnreadResponseBytes to a fraction of a small memory budget.
	unreadBudgetDivisor = 4
	// MinTrackedWriteBytes is the size from which a write counts towards maxUnreadResponseBytes.
	// Smaller writes are limited by the number of connections.
	MinTrackedWriteBytes = 64 << 10
	// maxUnreadWait is how long a DataResponse waits for other responses to be read.
	maxUnreadWait = 2 * time.Second
	// ResponseTimeout limits the time in which a client reads a response. It restarts with progress; see writeInParts.
	ResponseTimeout = 30 * time.Second
)

var errResponseRevoked = errors.New("the caller has lost the permission for this response")

// unreadResponses tracks the large writes that are waiting for their clients. It is safe for
// concurrent use.
type unreadResponses struct {
	tenants *quota.Table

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
	if added.owner != OperatorOwner && added.owner != AnonymousOwner {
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
		victim := slices.MaxFunc(u.writes,
			func(a, b *unreadWrite) int { return bytesByOwner[a.owner] - bytesByOwner[b.owner] })
		AbortConn(victim.conn)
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

// A Writer is the ResponseWriter of a Request. It records the outcome for the audit log, counts unread responses, and
// closes the connection instead of writing once the caller has lost its permission.
type Writer struct {
	http.ResponseWriter
	// Status is the status of a successful JSON response. Zero means 200.
	Status int
	// Failure is the error response. Its Status is 0 if there was no error.
	Failure api.Error
	// IsRead means that the request changes nothing.
	IsRead bool
	// AuditBody is the value for the audit log. It is the decoded request body, unless the handler replaces it.
	AuditBody any
	// SkipsAudit means that the request has ended before it could have an effect.
	SkipsAudit bool
	// Owner is the Caller.Owner that is charged for the response.
	Owner string

	conn         net.Conn
	unread       *unreadResponses
	hasStarted   bool // the status or a part of the body was written
	writtenBytes int64

	// EndBuilding, if not nil, is called before each write.
	EndBuilding func()

	mu        sync.Mutex
	isWriting bool
	isRevoked bool
}

// Unwrap gives http.ResponseController access to the underlying writer.
func (w *Writer) Unwrap() http.ResponseWriter { return w.ResponseWriter }

func (w *Writer) WriteHeader(status int) {
	w.hasStarted = true
	w.ResponseWriter.WriteHeader(status)
}

func (w *Writer) Write(b []byte) (int, error) {
	w.hasStarted = true
	if w.EndBuilding != nil {
		w.EndBuilding()
	}
	if revoked := w.setWriting(true); revoked {
		AbortConn(w.conn)
		return 0, errResponseRevoked
	}
	defer w.setWriting(false)
	if len(b) >= MinTrackedWriteBytes {
		release := w.HoldUnread(len(b))
		defer release()
	}
	return w.writeInParts(b)
}

// writeInParts restarts ResponseTimeout for each part of a large response, so that a slow client can read a
// response of any size. That applies only to the GET requests of callers that have a permission.
func (w *Writer) writeInParts(b []byte) (written int, err error) {
	w.hasStarted = true
	if len(b) == 0 || w.Owner == AnonymousOwner {
		return w.ResponseWriter.Write(b)
	}
	for part := range slices.Chunk(b, flow.MinProgressBytes) {
		if w.writtenBytes+int64(len(part)) >= flow.MinProgressBytes {
			_ = RestartResponseTimeout(w) // If the connection has failed, the write reports that.
		}
		n, err := w.ResponseWriter.Write(part)
		written += n
		w.writtenBytes += int64(n)
		if err != nil {
			return written, err
		}
	}
	return written, nil
}

// RestartResponseTimeout lets the writes to w fail after ResponseTimeout from now.
func RestartResponseTimeout(w http.ResponseWriter) error {
	return http.NewResponseController(w).SetWriteDeadline(SocketDeadline(ResponseTimeout))
}

// SocketDeadline returns the time after timeout on the system clock, which may differ from the cluster's.
func SocketDeadline(timeout time.Duration) time.Time {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	return deadline
}

// HoldUnread counts bytes towards maxUnreadResponseBytes until release is called. A handler calls it
// for data that it holds while it sends a response in small writes.
func (w *Writer) HoldUnread(bytes int) (release func()) {
	write := &unreadWrite{conn: w.conn, owner: w.Owner, bytes: bytes}
	w.unread.add(write)
	return func() { w.unread.remove(write) }
}

// A DataResponse is a response with the data of a queue or a cache.
type DataResponse struct {
	Request *Request
	data    []byte
	held    *unreadWrite // nil for a small response
}

// Hold sets the data, and counts it towards maxUnreadResponseBytes until Release. At that limit, it first waits up to
// maxUnreadWait, so that clients that read quickly do not evict each other.
func (d *DataResponse) Hold(data []byte) {
	const pollInterval = 5 * time.Millisecond
	w := d.Request.Writer
	w.Owner = d.Request.Caller.Owner()
	d.data = data
	if len(data) < MinTrackedWriteBytes {
		return
	}
	d.held = &unreadWrite{conn: w.conn, owner: w.Owner, bytes: len(data)}
	ctx, cancel := context.WithTimeout(context.Background(), maxUnreadWait)
	defer cancel()
	for !w.unread.tryAdd(d.held) {
		if !pace.Sleep(ctx, pollInterval) {
			w.unread.add(d.held)
			return
		}
	}
}

// Len returns the size of the data in bytes.
func (d *DataResponse) Len() int { return len(d.data) }

// Release ends the effect of Hold.
func (d *DataResponse) Release() {
	if d.held != nil {
		d.Request.Writer.unread.remove(d.held)
	}
}

// Send sends the data with status 200. It fails only if the client has left.
func (d *DataResponse) Send(contentType string) error {
	d.Request.Writer.Header().Set("Content-Type", contentType)
	d.Request.Writer.Header().Set("Content-Length", fmt.Sprint(len(d.data)))
	_, err := d.Request.Writer.writeInParts(d.data)
	return err
}

func (w *Writer) setWriting(writing bool) (revoked bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isWriting = writing
	return w.isRevoked
}

// Revoke makes the current write and all further writes fail.
func (w *Writer) Revoke() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isRevoked = true
	if w.isWriting {
		AbortConn(w.conn)
	}
}

// AbortConn closes a connection immediately. It skips the TLS close notification, because sending
// that could block.
func AbortConn(c net.Conn) {
	if secure, ok := c.(*tls.Conn); ok {
		c = secure.NetConn()
	}
	c.Close()
}

// WriteJSON sends a JSON response. Write errors are ignored, because they only mean that the client
// has disconnected.
func WriteJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	encoder.Encode(body)
}
