package web

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/rest"
)

// ConsoleVersionHeader is the response header that tells an open page of the console whether it must reload itself.
const ConsoleVersionHeader = "Felix-Console"

// Accepts reports whether r is a GET request whose Accept header includes mediaType.
func Accepts(r *http.Request, mediaType string) bool {
	return r.Method == http.MethodGet && strings.Contains(r.Header.Get("Accept"), mediaType)
}

// Limits on open server-sent event streams. The total is a quarter of the admin listener's connections.
// The limit per client host is half of the six connections that a browser opens to one server. A
// stream over a limit is closed after one event, so its client falls back to polling.
const (
	maxEventStreams        = 16
	maxEventStreamsPerHost = 3
)

// An eventStreamLimiter counts the open event streams and enforces their limits.
type eventStreamLimiter struct {
	mu   sync.Mutex
	open []eventStreamClient
}

// An eventStreamClient identifies the receiver of an event stream; see Caller.Owner.
type eventStreamClient struct {
	owner  string
	source netip.Addr
}

// tryAcquire admits an event stream if it is within the limits. A tenant may open a stream only while
// it has fewer streams than are still free, so that some remain for others. The limit per host does
// not apply to a tenant's first stream, because tenants may share a proxy.
func (f *eventStreamLimiter) tryAcquire(client eventStreamClient) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	ofOwner, ofHost := 0, 0
	for _, other := range f.open {
		if other.owner == client.owner && client.owner != OperatorOwner {
			ofOwner++
		}
		if other.source == client.source {
			ofHost++
		}
	}
	hostIsFull := ofHost >= maxEventStreamsPerHost && slices.Contains(f.open, client)
	if client.owner == AnonymousOwner || ofOwner >= maxEventStreams-len(f.open) || hostIsFull {
		return false
	}
	f.open = append(f.open, client)
	return true
}

func (f *eventStreamLimiter) release(client eventStreamClient) {
	f.mu.Lock()
	defer f.mu.Unlock()
	i := slices.Index(f.open, client)
	f.open = slices.Delete(f.open, i, i+1)
}

// WithEvents returns a handler that responds with the result of next or, if the client accepts server-sent events,
// sends one event per interval. The function next returns the body and ID of an event, given the ID of the previous
// event, or "" for the first. The caller is authorized again for each event. An error closes the stream, and the
// client receives the error when it reconnects.
func WithEvents[R any](
	interval time.Duration, next func(r *Request, lastID string) (body R, id string, err error),
) Handler[rest.None, R] {
	return func(r *Request, _ rest.None) (R, error) {
		body, id, err := next(r, r.Header.Get("Last-Event-ID"))
		if err != nil || !Accepts(r.Request, "text/event-stream") {
			return body, err
		}
		w, client := r.Writer, eventStreamClient{r.Caller.Owner(), r.Source}
		keepOpen := r.Listener.eventStreams.tryAcquire(client)
		if keepOpen {
			defer r.Listener.eventStreams.release(client)
		}
		w.Header().Set("Content-Type", "text/event-stream")
		w.Header().Set("X-Accel-Buffering", "no") // stops nginx from buffering events
		w.Header().Set(ConsoleVersionHeader, r.Listener.ConsoleVersion())
		fmt.Fprintf(w, "retry: %d\n", interval.Milliseconds())
		ticks := time.Tick(interval)
		for err == nil && sendEvent(w, id, body) == nil && keepOpen {
			select {
			case <-ticks:
			case <-r.Context().Done():
				return body, nil
			case <-r.Listener.Shutdown.Done():
				return body, nil
			}
			err = r.Authorize()
			if err == nil {
				body, id, err = next(r, id)
			}
		}
		return body, nil
	}
}

// sendEvent writes and flushes one server-sent event. It replaces the server's per-request
// deadlines with a limit of ResponseTimeout for this event.
func sendEvent(w http.ResponseWriter, id string, body any) error {
	control := http.NewResponseController(w)
	data, err := json.Marshal(body)
	if err := cmp.Or(err, control.SetReadDeadline(time.Time{}), RestartResponseTimeout(w)); err != nil {
		return err
	}
	fmt.Fprintf(w, "id: %s\ndata: %s\n\n", id, data)
	return control.Flush()
}
