package web

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"reflect"
	"strconv"
	"time"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// A Listener is the state that the requests of one server share. Its fields must be set before the first request.
type Listener struct {
	Catalog *catalog.Catalog
	// Shutdown is canceled when the server stops. Long requests must end then, or they would delay the stop.
	Shutdown context.Context
	// Authorize authenticates a request, fills in its Caller, and checks the permission that its route needs.
	Authorize func(*Request) error
	// ConsoleVersion returns the value of ConsoleVersionHeader.
	ConsoleVersion func() string

	unread       unreadResponses
	eventStreams eventStreamLimiter
}

// A Request is an HTTP request for a route. Its copies share Caller and Writer.
type Request struct {
	*http.Request
	Listener *Listener
	Route    *rest.Route
	// Caller is the sender. On a public route, it is empty until the handler authenticates the request.
	Caller *Caller
	Writer *Writer
	// Source is the key under which limits count the client's host.
	Source netip.Addr
	// CatalogErr is the reason why the request cannot rely on the local catalog; see catalog.Freshness.PrepareLogin.
	CatalogErr error
	// IsAuthorized allows an error to reveal which tenants and namespaces exist.
	IsAuthorized bool
}

// SetTenants sets the table that is charged for the responses that clients have not finished reading.
func (l *Listener) SetTenants(tenants *quota.Table) { l.unread.tenants = tenants }

// NewRequest returns a request that has arrived on conn.
func (l *Listener) NewRequest(route *rest.Route, w http.ResponseWriter, r *http.Request, conn net.Conn) *Request {
	writer := &Writer{ResponseWriter: w, IsRead: route.Method() == http.MethodGet, conn: conn, unread: &l.unread}
	return &Request{Request: r, Listener: l, Route: route, Caller: new(Caller), Writer: writer}
}

// WithContext returns a copy of r with another context.
func (r *Request) WithContext(ctx context.Context) *Request {
	changed := *r
	changed.Request = r.Request.WithContext(ctx)
	return &changed
}

// Authorize checks the caller's permission. A handler calls it again after a wait, during which the permission may
// have been revoked.
func (r *Request) Authorize() error { return r.Listener.Authorize(r) }

// SetCreated makes the status of a successful response 201 if isCreated is set.
func (r *Request) SetCreated(isCreated bool) {
	if isCreated {
		r.Writer.Status = http.StatusCreated
	}
}

// FormatIncarnation returns the value of the query parameter "incarnation" for a stream.
func FormatIncarnation(stream *shard.Stream) string {
	return strconv.FormatUint(uint64(stream.Incarnation()), 10)
}

// FindStream returns the stream in the request's path. If the request has the query parameter "incarnation", it
// rejects any other stream of that name with an error that wraps rbac.ErrConflict.
func (r *Request) FindStream() (*shard.Stream, error) {
	stream, err := r.Listener.Catalog.Streams.Get(r.PathValue("tenant"), r.PathValue("namespace"),
		r.PathValue("stream"))
	wanted := r.FormValue("incarnation")
	if err == nil && r.Form.Has("incarnation") && wanted != FormatIncarnation(stream) {
		return nil, fmt.Errorf("%w: stream %q does not have the incarnation %.20q, because it was recreated or "+
			"restored; nothing was changed; read it again", rbac.ErrConflict, stream.Config.Name, wanted)
	}
	return stream, err
}

// FindCache returns the cache in the request's path.
func (r *Request) FindCache() (*shard.Stream, error) {
	return r.Listener.Catalog.Caches.Get(r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("cache"))
}

// A Handler serves an operation with a request body of type B and a response body of type R.
type Handler[B, R any] = func(r *Request, body B) (R, error)

// A Binding is a route with the function that serves its authorized requests.
type Binding struct {
	Route *rest.Route
	Serve func(*Request) error
}

// Bind returns a binding that decodes the request body, calls handle, and encodes its result.
func Bind[B, R any](o rest.Operation[B, R], handle Handler[B, R]) Binding {
	var zero B
	return BindWithDefaults(o, zero, handle)
}

// BindWithDefaults is like Bind, but a field that is absent or null keeps its value in defaults. A field that is
// present but empty does not. All requests start from a shallow copy, so defaults must not refer to other memory.
func BindWithDefaults[B, R any](o rest.Operation[B, R], defaults B, handle Handler[B, R]) Binding {
	return Binding{o.Route, func(r *Request) error {
		body := defaults
		if isJSON[B]() && (r.ContentLength != 0 || !o.Has(rest.HasOptionalBody)) {
			r.Writer.AuditBody = &body
			if err := readBody(r, &body); err != nil {
				return err
			}
		}
		response, err := handle(r, body)
		if err != nil || r.Writer.hasStarted {
			return err
		}
		switch any(response).(type) {
		case rest.Binary:
		case rest.None:
			r.Writer.WriteHeader(http.StatusNoContent)
		default:
			WriteJSON(r.Writer, cmp.Or(r.Writer.Status, http.StatusOK), response)
		}
		return nil
	}}
}

func isJSON[B any]() bool {
	t := reflect.TypeFor[B]()
	return t != reflect.TypeFor[rest.None]() && t != reflect.TypeFor[rest.Binary]()
}

// SlotTimeout limits the wait of a request for its turn.
const SlotTimeout = 8 * time.Second

// AcquireSlot waits for up to timeout for a slot of the owner, and returns the function that
// releases the slot.
func AcquireSlot(ctx context.Context, slots *fair.Semaphore, owner string, timeout time.Duration) (func(), error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return slots.Acquire(ctx, fair.Owner{Name: owner})
}
