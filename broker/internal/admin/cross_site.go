package admin

import (
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"strings"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
)

// withCrossSiteProtection protects next against cross-site requests and DNS rebinding; see the package
// documentation. It also redirects a browser that requests / to the console.
func (s *Server) withCrossSiteProtection(next http.Handler) http.Handler {
	origin := http.NewCrossOriginProtection()
	loopback := s.Addr().Addr().IsLoopback()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Content-Type-Options", "nosniff")
		if connOf(r).viaUnixSocket {
			next.ServeHTTP(w, r)
			return
		}
		if loopback && !isAddressOrLocalhost(r.Host) {
			web.WriteError(w, web.NewError(http.StatusForbidden, api.CodeForbidden, fmt.Sprintf(
				"host name %q is not allowed on a loopback listener; use the address http://%s", r.Host, s.Addr())))
			return
		}
		// CrossOriginProtection lets every GET request pass, so the request is checked as a POST.
		asPost := *r
		asPost.Method = http.MethodPost
		if origin.Check(&asPost) != nil && !isNavigationToConsole(r) {
			web.WriteError(w, web.NewError(http.StatusForbidden, api.CodeForbidden,
				"cross-origin request rejected; use a command-line tool or this broker's console"))
			return
		}
		if r.URL.Path == "/" && web.Accepts(r, "text/html") {
			http.Redirect(w, r, "/console/", http.StatusFound)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// isNavigationToConsole reports whether a browser window is loading the console's page, which is
// static. Links on other sites and the redirect from an identity provider lead there.
func isNavigationToConsole(r *http.Request) bool {
	path := r.URL.Path
	isPage := path == "/" && web.Accepts(r, "text/html") || path == "/console" || path == "/console/" ||
		strings.HasPrefix(path, oauthRedirectPathPrefix)
	return isPage && r.Method == http.MethodGet &&
		r.Header.Get("Sec-Fetch-Mode") == "navigate" && r.Header.Get("Sec-Fetch-Dest") == "document"
}

// isAddressOrLocalhost reports whether the Host of a request is an IP address or localhost.
func isAddressOrLocalhost(host string) bool {
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
	}
	host = strings.TrimSuffix(strings.TrimPrefix(host, "["), "]")
	_, err := netip.ParseAddr(host)
	return err == nil || strings.EqualFold(host, "localhost")
}
