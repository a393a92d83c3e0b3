package admin

import (
	"bytes"
	"cmp"
	"compress/gzip"
	"crypto/sha256"
	"embed"
	"encoding/json"
	"fmt"
	"io/fs"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rbac"
)

// This file serves the web console's static files and the server-sent events that update its pages.
// The design of the pages is described in console/app.js.

//go:embed console
var assets embed.FS

// assetsVersion returns a hash of the console's files. An open page reloads itself when the hash
// changes.
var assetsVersion = sync.OnceValue(func() string {
	hash := sha256.New()
	names, _ := fs.Glob(assets, "console/*") // reading embedded files cannot fail
	for _, name := range names {
		content, _ := assets.ReadFile(name)
		hash.Write(content)
	}
	return fmt.Sprintf("%.8x", hash.Sum(nil))
})

// compressedAssets returns the console's files in gzip format, by name.
var compressedAssets = sync.OnceValue(func() map[string][]byte {
	compressed := make(map[string][]byte)
	files, _ := assets.ReadDir("console") // reading embedded files cannot fail
	for _, file := range files {
		content, _ := assets.ReadFile("console/" + file.Name())
		var buffer bytes.Buffer
		w := gzip.NewWriter(&buffer)
		w.Write(content) // writing to a buffer cannot fail
		w.Close()
		compressed[file.Name()] = buffer.Bytes()
	}
	return compressed
})

const (
	// assetsVersionHeader is the response header that carries assetsVersion.
	assetsVersionHeader = "Felix-Console"
	// oauthRedirectPathPrefix, followed by the tenant name, is the path of the tenant's OAuth redirect
	// URI.
	oauthRedirectPathPrefix = "/console/return/"
	// contentSecurityPolicy allows only the console's own files, and forbids turning strings into
	// HTML or code.
	contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
		"base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; " +
		"trusted-types 'none'"
)

func (s *Server) registerConsoleRoutes() {
	s.registerRoute("GET /console/", serveAsset)
	s.registerRoute("GET /console/session", s.getSession)
	s.registerRoute("POST /console/session", s.signInWithAPIKey)
	s.registerRoute("DELETE /console/session", s.signOut)
	s.registerRoute("POST /console/authorize/{tenant}", s.codeFlowHandler(s.beginCodeFlow))
	s.registerRoute("POST /console/redeem/{tenant}", s.codeFlowHandler(s.signInWithAuthCode))
	s.registerRoute("GET /v1/problem-kinds", listProblemKinds)
}

// acceptsMediaType reports whether r is a GET request whose Accept header includes mediaType.
func acceptsMediaType(r *http.Request, mediaType string) bool {
	return r.Method == http.MethodGet && strings.Contains(r.Header.Get("Accept"), mediaType)
}

func serveAsset(w http.ResponseWriter, r *http.Request) {
	name := strings.TrimPrefix(r.URL.Path, "/console/")
	if name == "" || strings.HasPrefix(r.URL.Path, oauthRedirectPathPrefix) {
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
	w.Header().Set("ETag", `W/"`+assetsVersion()+`"`) // weak, because it covers both encodings
	w.Header().Set("Vary", "Accept-Encoding")
	if strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		w.Header().Set("Content-Encoding", "gzip")
		content = compressedAssets()[name]
	}
	http.ServeContent(w, r, name, time.Time{}, bytes.NewReader(content))
}

func listProblemKinds(w http.ResponseWriter, _ *http.Request) {
	var kinds api.List[api.ProblemKind]
	for _, k := range health.ProblemKinds {
		kinds.Items = append(kinds.Items, api.ProblemKind{Code: k.Code, Title: k.Title, HelpPage: k.HelpPage()})
	}
	writeJSON(w, http.StatusOK, kinds)
}

// Limits on open server-sent event streams. The total is a quarter of the listener's connections.
// The limit per client host is half of the six connections that a browser opens to one server. A
// stream over a limit is closed after one event, so its client falls back to polling.
const (
	maxEventStreams        = maxConnections / 4
	maxEventStreamsPerHost = 3
)

// An eventStreamLimiter counts the open event streams and enforces their limits.
type eventStreamLimiter struct {
	mu   sync.Mutex
	open []eventStreamClient
}

// An eventStreamClient identifies the receiver of an event stream; see callerInfo.owner.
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
		if other.owner == client.owner && client.owner != operatorOwner {
			ofOwner++
		}
		if other.source == client.source {
			ofHost++
		}
	}
	hostIsFull := ofHost >= maxEventStreamsPerHost && slices.Contains(f.open, client)
	if client.owner == anonymousOwner || ofOwner >= maxEventStreams-len(f.open) || hostIsFull {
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

// An nextEventFunc returns the body and ID of the next event for a request. The argument lastID is
// the ID of the previous event, or "" for the first event.
type nextEventFunc func(r *http.Request, lastID string) (body any, id string, err error)

// serveEvents returns a handler that sends one JSON response or, if the client accepts server-sent
// events, one event per interval. The caller is authorized again for each event. An error closes
// the stream, and the client receives the error when it reconnects.
func (s *Server) serveEvents(interval time.Duration, next nextEventFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		body, id, err := next(r, r.Header.Get("Last-Event-ID"))
		if err != nil || !acceptsMediaType(r, "text/event-stream") {
			writeResult(w, body, err)
			return
		}
		client := eventStreamClient{callerOf(r).owner(), connOf(r).source}
		keepOpen := s.eventStreams.tryAcquire(client)
		if keepOpen {
			defer s.eventStreams.release(client)
		}
		w.Header().Set("Content-Type", "text/event-stream")
		w.Header().Set("X-Accel-Buffering", "no") // stops nginx from buffering events
		w.Header().Set(assetsVersionHeader, assetsVersion())
		fmt.Fprintf(w, "retry: %d\n", interval.Milliseconds())
		ticks := time.Tick(interval)
		for err == nil && sendEvent(w, id, body) == nil && keepOpen {
			select {
			case <-ticks:
			case <-r.Context().Done():
				return
			case <-s.shutdownCtx.Done():
				return
			}
			err = s.authorize(r, rbac.RouteRequirements["GET "+r.Pattern])
			if err == nil {
				body, id, err = next(r, id)
			}
		}
	}
}

// sendEvent writes and flushes one server-sent event. It replaces the server's per-request
// deadlines with a limit of responseTimeout for this event.
func sendEvent(w http.ResponseWriter, id string, body any) error {
	control := http.NewResponseController(w)
	data, err := json.Marshal(body)
	if err := cmp.Or(err, control.SetReadDeadline(time.Time{}), restartResponseTimeout(w)); err != nil {
		return err
	}
	fmt.Fprintf(w, "id: %s\ndata: %s\n\n", id, data)
	return control.Flush()
}
