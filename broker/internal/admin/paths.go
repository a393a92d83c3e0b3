package admin

import (
	"net/http"
	"path"
	"strings"
	"unicode/utf8"

	"felix/broker/internal/admin/web"
)

// This file keeps a request from reaching another object than its sender has meant; see "Paths" in the package comment.

// isCleanPath reports whether a path has no empty segment and no dot segment. http.ServeMux would redirect other paths.
func isCleanPath(escaped string) bool {
	cleaned := path.Clean(escaped)
	return strings.HasPrefix(escaped, "/") && (escaped == cleaned || escaped == cleaned+"/" && cleaned != "/")
}

// withKeyFromQuery serves the route of a cache's values or counters for a URL that has the key in its query.
func withKeyFromQuery(route http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		query := r.URL.Query()
		keys := query["key"]
		if len(keys) != 1 || !utf8.ValidString(keys[0]) {
			web.WriteError(w, web.Invalidf("give exactly one query parameter key, as percent-encoded UTF-8"))
			return
		}
		query.Del("key")
		r = r.Clone(r.Context())
		r.URL.RawQuery = query.Encode()
		r.SetPathValue("cache_key", keys[0])
		route.ServeHTTP(w, r)
	}
}

// isPublishedCLI reports whether a request has the headers of felixctl, which cannot confirm the deletion of a cache.
// Its HTTP library sends no User-Agent, and keeps the slash before a dot segment that it removes.
func isPublishedCLI(r *web.Request) bool {
	return r.Header["User-Agent"] == nil && r.Header.Get("Accept") == "*/*"
}
