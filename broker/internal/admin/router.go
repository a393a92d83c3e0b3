package admin

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"runtime/debug"
	"slices"
	"strings"
	"unicode/utf8"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/rest"
)

// This file leads a request to its handler, through the checks that follow from its rest.Route.

// registerRoutes registers all routes of the server.
func (s *Server) registerRoutes() {
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		advice := "GET / lists the main routes"
		if s.isForApplications {
			advice = "this listener serves only records, queues and caches, so use the admin address for other requests"
		}
		web.WriteError(w, web.NewUnsupportedError(http.StatusNotFound, api.CodeNotFound,
			fmt.Sprintf("no route matches %.1000s; %s", r.URL.Path, advice)))
	})
	for _, b := range append(s.bindings(), s.data.Bindings()...) {
		if s.isForApplications && !b.Route.Has(rest.ForApplications) {
			continue
		}
		path := b.Route.Path()
		if s.routes[path] == nil {
			s.routes[path] = methodHandlers{}
			s.mux.Handle(path, s.routes[path])
			if collection, hasKey := strings.CutSuffix(path, "/{cache_key}"); hasKey {
				s.mux.Handle(collection, withKeyFromQuery(s.routes[path]))
			}
		}
		s.routes[path][b.Route.Method()] = s.newRouteHandler(b)
	}
}

// A serveFunc serves a request. It either writes the response or returns an error.
type serveFunc = func(*web.Request) error

// newRouteHandler surrounds a binding with the checks of its route. Catalog changes made with the request's context
// are attributed to the caller in the audit log.
func (s *Server) newRouteHandler(b web.Binding) http.HandlerFunc {
	route, serve := b.Route, b.Serve
	if route.AuditAction != "" {
		serve = s.withAudit(serve)
	}
	if !route.Needs.Public {
		serve = s.withCurrentCatalog(route, serve)
	}
	isGet := route.Method() == http.MethodGet
	if !isGet && strings.HasPrefix(route.Path(), "/v1/") {
		serve = withKnownParameters(serve)
	}
	if isGet && !route.Needs.Public && !route.Needs.HasCacheKey {
		serve = s.withResponseGuard(serve)
	}
	return func(w http.ResponseWriter, plain *http.Request) {
		r := s.requests.NewRequest(route, w, plain, connOf(plain).conn)
		r.Source = connOf(plain).source
		defer s.auditRejection(r)
		w.Header().Set("Cache-Control", "no-store")
		err := s.admit(r)
		if err == nil {
			err = serve(r.WithContext(catalog.WithActor(r.Context(), s.auditActor(r))))
		}
		r.Fail(err)
	}
}

// admit authenticates and authorizes a request, unless its route is public.
func (s *Server) admit(r *web.Request) error {
	if err := s.checkCatalog(r); err != nil {
		return err
	}
	if !r.Route.Needs.Public {
		err := s.authorize(r)
		if err == nil && r.ContentLength != 0 && r.Route != rest.PutValue.Route {
			// Authorize again after reading the body. Otherwise a client could delay the body until after its
			// permission has been revoked. The decoder rejects a truncated or oversized body.
			body, _ := io.ReadAll(io.LimitReader(r.Body, web.MaxBodyBytes+1))
			r.Body = io.NopCloser(bytes.NewReader(body))
			r.ContentLength = int64(len(body)) // a chunked request has none
			err = s.authorize(r)
		}
		if err != nil {
			return err
		}
		r.IsAuthorized = true
	}
	if !utf8.ValidString(r.URL.Path) {
		// Path values such as principals are stored as JSON, which would change them.
		return web.Invalidf("the path %.200q is not valid UTF-8; check its escapes", r.URL.Path)
	}
	return nil
}

// withKnownParameters rejects the query parameters that the route does not list, and repeated parameters. Either may
// restrict a change, so ignoring it could change more than the caller intended.
func withKnownParameters(serve serveFunc) serveFunc {
	return func(r *web.Request) error {
		for name, values := range r.URL.Query() {
			isKnown := slices.ContainsFunc(r.Route.Query, func(p rest.Parameter) bool { return p.Name == name })
			if !isKnown && name != "tenant" { // It selects the tenant of the credential on every route.
				return web.NewUnsupportedError(http.StatusBadRequest, api.CodeInvalidRequest,
					fmt.Sprintf("unknown query parameter %.100q; %s", name, web.UnsupportedRemedy))
			}
			if len(values) > 1 {
				return web.Invalidf("the query has the parameter %s %d times; give it once", name, len(values))
			}
		}
		return serve(r)
	}
}

func (s *Server) dispatch(w http.ResponseWriter, r *http.Request) {
	defer s.logPanic(r)
	switch {
	case !isCleanPath(r.URL.EscapedPath()):
		web.WriteError(w, web.Invalidf(`the path %.200q has an empty segment, "." or ".."; remove it, `+
			"and give such a cache key in the query parameter key", r.URL.EscapedPath()))
	case s.active.Load():
		s.mux.ServeHTTP(w, r)
	default:
		s.serveStartup(w, r)
	}
}

// logPanic must be deferred. It logs a handler's panic as an error and aborts the response. net/http would
// report the panic in its ErrorLog, which has the level debug because clients can fill it.
func (s *Server) logPanic(r *http.Request) {
	value := recover()
	if value == nil {
		return
	}
	if value != http.ErrAbortHandler {
		s.log.Error("admin: a request has caused a panic; report this bug",
			"method", r.Method, "route", r.Pattern, "panic", value, "stack", string(debug.Stack()))
	}
	panic(http.ErrAbortHandler)
}

// limitBody limits the body size of every request, including unauthenticated requests. It also parses the query,
// and makes Request.FormValue read parameters from the URL only. Otherwise FormValue would parse the
// body, and could buffer 32 MiB of a multipart body and write the rest to temporary files.
func limitBody(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(strings.ToLower(r.Header.Get("Content-Type")), "multipart/") {
			w.Header().Set("Connection", "close") // so that the body is not read
			web.WriteError(w, web.Invalidf(
				"multipart bodies are not accepted; send JSON, and put parameters in the URL"))
			return
		}
		query, err := url.ParseQuery(r.URL.RawQuery)
		if err != nil { // URL.Query would drop the malformed parameter, which may be dry_run.
			web.WriteError(w, web.Invalidf("the query is malformed: %.200v; separate its parameters with &, "+
				"and percent-encode their values", err))
			return
		}
		limited := *r
		limited.Form = query
		// The extra byte lets the decoder tell a body that is too large from one that is cut short.
		limited.Body = http.MaxBytesReader(w, r.Body, web.MaxBodyBytes+1)
		if r.Method == http.MethodPut && r.ContentLength > web.MaxBodyBytes {
			limited.Body = r.Body // putValue checks the length, and admit limits the other PUT requests.
		}
		next.ServeHTTP(w, &limited)
	})
}

// methodHandlers maps the HTTP methods of one path to their handlers. Unlike http.ServeMux, it
// rejects an unsupported method with a JSON error.
type methodHandlers map[string]http.HandlerFunc

func (m methodHandlers) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	method := r.Method
	if method == http.MethodHead {
		method = http.MethodGet // net/http discards the response body
	}
	if handle, ok := m[method]; ok {
		handle(w, r)
		return
	}
	var allowed []string
	for _, known := range []string{http.MethodGet, http.MethodPost, http.MethodPut, http.MethodPatch,
		http.MethodDelete} {
		if _, ok := m[known]; ok {
			allowed = append(allowed, known)
		}
	}
	w.Header().Set("Allow", strings.Join(allowed, ", "))
	web.WriteError(w, web.NewUnsupportedError(http.StatusMethodNotAllowed, api.CodeMethodNotAllowed,
		fmt.Sprintf("%.1000s accepts %s, not %s", r.URL.Path, strings.Join(allowed, ", "), r.Method)))
}
