package admin

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"embed"
	"encoding/json"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rbac"
)

// This file serves the console's files, and the events that keep its pages fresh. console/app.js says how they work.

//go:embed console
var assets embed.FS

// assetsVersion is a hash of the console's files. A page that sees it change loads itself again.
var assetsVersion = sync.OnceValue(func() string {
	hash := sha256.New()
	names, _ := fs.Glob(assets, "console/*") // embedded files do not fail
	for _, name := range names {
		content, _ := assets.ReadFile(name)
		hash.Write(content)
	}
	return fmt.Sprintf("%.8x", hash.Sum(nil))
})

const (
	versionHeader = "Felix-Console"
	// redirectPathPrefix and a tenant's name is where its identity providers send the browser back to.
	redirectPathPrefix = "/console/return/"
	// contentSecurityPolicy allows the console's own files, and no way from a string to markup or code.
	contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
		"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; " +
		"trusted-types 'none'"
)

func (s *Server) registerConsoleRoutes() {
	s.handle("GET /console/", serveAsset)
	s.handle("GET /console/session", s.getSession)
	s.handle("POST /console/session", s.signInByKey)
	s.handle("DELETE /console/session", s.signOut)
	s.handle("POST /console/authorize/{tenant}", s.codeFlowHandler(s.beginCodeFlow))
	s.handle("POST /console/redeem/{tenant}", s.codeFlowHandler(s.signInByCode))
	s.handle("GET /v1/problem-kinds", listProblemKinds)
}

func accepts(r *http.Request, mediaType string) bool {
	return r.Method == http.MethodGet && strings.Contains(r.Header.Get("Accept"), mediaType)
}

func serveAsset(w http.ResponseWriter, r *http.Request) {
	name := strings.TrimPrefix(r.URL.Path, "/console/")
	if name == "" || strings.HasPrefix(r.URL.Path, redirectPathPrefix) {
		name = "index.html"
	}
	content, err := assets.ReadFile("console/" + name)
	if err != nil {
		writeError(w, http.StatusNotFound, api.CodeNotFound, fmt.Sprintf("the console has no file %.100q; open /console/", name))
		return
	}
	w.Header().Set("Content-Security-Policy", contentSecurityPolicy)
	w.Header().Set("Cross-Origin-Opener-Policy", "same-origin")
	w.Header().Set("Referrer-Policy", "same-origin")
	w.Header().Set("Cache-Control", "no-cache")
	w.Header().Set("ETag", `"`+assetsVersion()+`"`)
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(content))
}

func listProblemKinds(w http.ResponseWriter, _ *http.Request) {
	var kinds api.List[api.ProblemKind]
	for _, k := range health.Kinds {
		kinds.Items = append(kinds.Items, api.ProblemKind{k.Code, k.Title, k.HelpPage()})
	}
	writeJSON(w, http.StatusOK, kinds)
}

// Bounds of the event streams that stay open: a quarter of the listener's connections, and half of the six that a
// browser opens to one host. A further stream ends after one event, and its client comes again when the next is due.
const (
	maxEventStreams        = maxConnections / 4
	maxEventStreamsPerHost = 3
)

// eventStreamLimiter counts the open event streams.
type eventStreamLimiter struct {
	mu     sync.Mutex
	total  int
	byHost map[string]int
}

func (f *eventStreamLimiter) tryAcquire(host string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.total == maxEventStreams || f.byHost[host] == maxEventStreamsPerHost {
		return false
	}
	f.total++
	f.byHost[host]++
	return true
}

func (f *eventStreamLimiter) release(host string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.total--
	if f.byHost[host]--; f.byHost[host] == 0 {
		delete(f.byHost, host)
	}
}

// An eventSource returns the answer to a request, given the id of the one before, which is empty at first.
type eventSource func(r *http.Request, lastID string) (body any, id string, err error)

// serveEvents serves one answer as JSON, or one in each interval to a client that accepts server-sent events. Rights are
// judged for each. An error ends the stream, and the client is told of it when it comes again.
func (s *Server) serveEvents(interval time.Duration, next eventSource) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		body, id, err := next(r, r.Header.Get("Last-Event-ID"))
		if err != nil || !accepts(r, "text/event-stream") {
			writeResult(w, body, err)
			return
		}
		host, _, _ := net.SplitHostPort(r.RemoteAddr) // empty for the socket
		keepOpen := s.eventStreams.tryAcquire(host)
		if keepOpen {
			defer s.eventStreams.release(host)
		}
		w.Header().Set("Content-Type", "text/event-stream")
		w.Header().Set("X-Accel-Buffering", "no") // nginx would hold events back
		w.Header().Set(versionHeader, assetsVersion())
		fmt.Fprintf(w, "retry: %d\n", interval.Milliseconds())
		ticks := time.Tick(interval)
		for err == nil && sendEvent(w, id, body) == nil && keepOpen {
			select {
			case <-ticks:
			case <-r.Context().Done():
				return
			case <-s.closing.Done():
				return
			}
			if err = s.authorize(r, rbac.RouteRequirements["GET "+r.Pattern]); err == nil {
				body, id, err = next(r, id)
			}
		}
	}
}

// sendEvent gives a client responseTimeout for one event, in place of the listener's limits for a whole request.
func sendEvent(w http.ResponseWriter, id string, body any) error {
	control := http.NewResponseController(w)
	data, err := json.Marshal(body)
	if err := cmp.Or(err, control.SetReadDeadline(time.Time{}), control.SetWriteDeadline(time.Time{})); err != nil {
		return err
	}
	timeout := time.AfterFunc(responseTimeout, func() { control.SetWriteDeadline(time.Unix(1, 0)) })
	defer timeout.Stop()
	fmt.Fprintf(w, "id: %s\ndata: %s\n\n", id, data)
	return control.Flush()
}
