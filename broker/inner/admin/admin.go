package admin

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"net/netip"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/inner/auth"
	"felix/broker/inner/auth/jwks"
	"felix/broker/inner/catalog"
	"felix/broker/inner/flx"
	"felix/broker/inner/shard"
	"felix/broker/rbac"
)

// Bounds of the listener.
const (
	maxConnections     = 64
	maxHeaderBytes     = 16 << 10 // and 4 KiB that net/http adds: room for the largest token
	maxBodyBytes       = 64 << 10
	maxProfileDuration = 60 * time.Second
	headerTimeout      = 5 * time.Second
	bodyTimeout        = 10 * time.Second
	responseTimeout    = 30 * time.Second // of everything but profiles
	idleTimeout        = 60 * time.Second
	shutdownTimeout    = 2 * time.Second // for requests that are in work when Close is called
)

// Config is what a Server is built from.
type Config struct {
	// Listen is the address to bind, if it is valid. Port 0 takes a free one.
	Listen netip.AddrPort
	TLS    *tls.Config // of that address; nil: none
	// SocketPath is the path of a unix socket whose clients may do everything. Empty means none.
	SocketPath string
	// Catalog is what the REST verbs read and change.
	Catalog *catalog.Catalog
	// Sessions say who sends a request, by Now.
	Sessions *auth.Sessions
	Now      func() time.Time
	// Providers has the keys of identity providers.
	Providers *jwks.Cache
	// TokenTTL is how long the tokens are good that are given out.
	TokenTTL time.Duration
	// Subscriptions lists subscriptions; see netio.Server.Subscriptions.
	Subscriptions func(context.Context, flx.SubscriptionQuery) (page []flx.SubscriptionInfo, more bool, err error)
	// Live answers /live. It must not block.
	Live    func() bool
	Health  Health
	Records Records
	// OnRejected, unless it is nil, hears of each request that was refused for who has sent it.
	OnRejected func(health.Rejection)
	// Readiness answers /ready. It must not block.
	Readiness func() api.Readiness
	// WriteMetrics writes Prometheus text.
	WriteMetrics func(w io.Writer)
	// RotateSecret gives tokens another signing key. Those of a leaked one are void at once.
	RotateSecret func(ctx context.Context, leaked bool) error
	// Quota returns what bounds a tenant, where that comes from, and what the tenant uses; see netio.Server.Quota.
	Quota func(tenant string) (q rbac.Quota, from string, used flx.Usage)
	// Node returns what this broker is.
	Node          func() api.Node
	Cluster       Cluster
	Doctor        Doctor
	Configuration Configuration
	// Backup writes a backup, and reports any failure in the same stream.
	Backup func(context.Context, io.Writer) error
	// Logger gets what goes wrong inside net/http. Nil means none.
	Logger *slog.Logger
}

// Server is the admin listener. Its methods may be called from any goroutine.
type Server struct {
	config          Config
	listeners       []net.Listener // the address, if there is one, first
	http            http.Server
	mux             http.ServeMux
	routes          map[string]methodHandlers // by path; for the mux
	conns           connTable
	serveGoroutines sync.WaitGroup

	closing         context.Context // ends the event streams, for which Shutdown would wait
	eventStreams    eventStreamLimiter
	statusPages     statusPageCache
	consoleSessions sessionTable

	scans, downloads *readLimiter
	providerCalls    chan struct{} // a semaphore
}

// Listen binds the address and the socket. The error says what to do when one cannot be had. Nothing is answered before
// Start.
func Listen(config Config) (*Server, error) {
	s := &Server{config: config, routes: map[string]methodHandlers{}, conns: connTable{byConn: map[net.Conn]*connInfo{}}}
	s.eventStreams.byHost, s.consoleSessions.byID, s.consoleSessions.sessions = map[string]int{}, map[sessionID]*consoleSession{}, config.Sessions
	s.scans, s.downloads = newReadLimiter(), newReadLimiter()
	s.providerCalls = make(chan struct{}, maxProviderCalls)
	if config.Listen.IsValid() {
		listener, err := net.Listen("tcp", config.Listen.String())
		if err != nil {
			return nil, bindError(config.Listen, err)
		}
		if config.TLS != nil {
			listener = tls.NewListener(listener, config.TLS)
		}
		s.listeners = append(s.listeners, listener)
	}
	if config.SocketPath != "" {
		socket, err := listenSocket(config.SocketPath)
		if err != nil {
			s.Close()
			return nil, err
		}
		s.listeners = append(s.listeners, socket)
	}
	logger := config.Logger
	if logger == nil {
		logger = slog.New(slog.DiscardHandler)
	}
	s.registerRoutes()
	s.http = http.Server{
		Handler:           s.guardBrowsers(limitBody(&s.mux)),
		ReadHeaderTimeout: headerTimeout,
		ReadTimeout:       bodyTimeout,
		WriteTimeout:      responseTimeout,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
		ErrorLog:          slog.NewLogLogger(logger.Handler(), slog.LevelDebug),
		ConnContext:       s.conns.add,
		ConnState:         s.conns.setState,
	}
	s.http.RegisterOnShutdown(s.conns.closeUnused)
	closing, endEvents := context.WithCancel(context.Background())
	s.closing = closing
	s.http.RegisterOnShutdown(endEvents)
	return s, nil
}

// bindError says which address cannot be had, why, and what to do.
func bindError(addr netip.AddrPort, err error) error {
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return fmt.Errorf("admin is %s, and that port is in use; stop the process that has it, or choose another port with --admin (0 takes a free one)", addr)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return fmt.Errorf("admin is %s, which is no address of this machine; choose one that is", addr)
	case errors.Is(err, syscall.EACCES):
		return fmt.Errorf("admin is %s, and this user may not bind that port; choose a port from 1024 up", addr)
	}
	return fmt.Errorf("admin is %s, which cannot be bound (%w); choose another address", addr, err)
}

// Start answers requests until Close.
func (s *Server) Start() {
	for _, l := range s.listeners {
		s.serveGoroutines.Go(func() {
			if err := s.http.Serve(l); err != nil && !errors.Is(err, http.ErrServerClosed) && s.config.Logger != nil {
				s.config.Logger.Error("admin: a listener ended; what it served is gone until a restart",
					"address", l.Addr(), "error", err)
			}
		})
	}
}

// Addr is the address that is bound, not valid when there is the socket only.
func (s *Server) Addr() netip.AddrPort {
	if !s.config.Listen.IsValid() {
		return netip.AddrPort{}
	}
	addr := s.listeners[0].Addr().(*net.TCPAddr).AddrPort()
	return netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
}

// Close takes no more requests, gives those in work 2 s, ends every connection and returns when all are gone.
func (s *Server) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	err := s.http.Shutdown(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		err = s.http.Close() // a profile or a slow reader
	}
	for _, l := range s.listeners {
		l.Close() // when Start was never called, Shutdown did not know of it
	}
	s.serveGoroutines.Wait()
	return err
}

// registerRoutes names what is served.
func (s *Server) registerRoutes() {
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		writeError(w, http.StatusNotFound, api.CodeNotFound,
			fmt.Sprintf("there is nothing at %s; GET / lists what there is", r.URL.Path))
	})
	s.handle("GET /{$}", s.getIndex)
	s.handle("GET /live", s.getLive)
	s.handle("GET /ready", s.getReady)
	s.handle("GET /metrics", s.getMetrics)
	s.handle("GET /debug/pprof/", getProfile)
	s.handle("POST /debug/pprof/", pprof.Symbol)
	s.handle("POST /v1/cluster/rotate-secret", s.audited("rotate_secret", s.rotateSecret))
	s.handle("GET /v1/audit", s.listAudit)
	s.registerSettingsRoutes()
	s.registerDoctorRoutes()
	s.registerClusterRoutes()
	s.registerStatusRoutes()
	s.registerConsoleRoutes()
	s.registerRecordRoutes()
	s.handle("GET /v1/openapi.json", s.getOpenAPI)
	s.handle("GET /v1/whoami", s.whoami)
	s.handle("GET /v1/tenants", s.listTenants)
	s.handle("POST /v1/tenants", s.createTenant)
	const tenant = " /v1/tenants/{tenant}"
	s.handle("GET"+tenant, s.getTenant)
	s.handle("DELETE"+tenant, s.deleteTenant)
	s.handle("GET"+tenant+"/quota", s.getQuota)
	s.handle("PUT"+tenant+"/quota", s.putQuota)
	s.handle("DELETE"+tenant+"/quota", s.putQuota)
	s.registerAccessRoutes(tenant)
	const namespaces = tenant + "/namespaces"
	s.handle("GET"+namespaces, s.listNamespaces)
	s.handle("POST"+namespaces, s.createNamespace)
	const namespace = namespaces + "/{namespace}"
	s.handle("GET"+namespace, s.getNamespace)
	s.handle("DELETE"+namespace, s.deleteNamespace)
	s.handle("GET"+namespace+"/subscriptions", s.listSubscriptions)
	s.handle("GET"+namespace+"/streams", s.listStreams)
	s.handle("POST"+namespace+"/streams", s.createStream)
	const stream = namespace + "/streams/{stream}"
	s.handle("GET"+stream, s.getStream)
	s.handle("PATCH"+stream, s.patchStream)
	s.handle("DELETE"+stream, s.deleteStream)
	s.handle("POST"+stream+"/trim", s.audited("trim_stream", s.trimStream))
	s.handle("GET"+stream+"/subscriptions", s.listSubscriptions)
	s.handle("GET"+stream+"/groups", s.withGroups((*groupHandler).list))
	s.handle("POST"+stream+"/groups", s.audited("create_group", s.withGroups((*groupHandler).create)))
	const group = stream + "/groups/{group}"
	s.handle("GET"+group, s.withGroups((*groupHandler).describe))
	s.handle("DELETE"+group, s.audited("delete_group", s.withGroups((*groupHandler).remove)))
	s.handle("POST"+group+"/seek", s.audited("seek_group", s.withGroups((*groupHandler).seekGroup)))
	s.handle("GET"+group+"/dead-letters", s.withGroups((*groupHandler).listDeadLetters))
	s.handle("POST"+group+"/dead-letters/redrive", s.audited("redrive", s.withGroups(removeDeadLetters(shard.GroupRedrive))))
	s.handle("POST"+group+"/dead-letters/discard", s.audited("discard", s.withGroups(removeDeadLetters(shard.GroupDiscard))))
	s.handle("GET"+namespace+"/caches", s.listCaches)
	s.handle("POST"+namespace+"/caches", s.createCache)
	const cache = namespace + "/caches/{cache}"
	s.handle("GET"+cache, s.getCache)
	s.handle("PATCH"+cache, s.patchCache)
	s.handle("DELETE"+cache, s.deleteCache)
}

// guardBrowsers refuses what a browser brings from elsewhere (doc.go says why), and sends one that asks for / to the console.
func (s *Server) guardBrowsers(next http.Handler) http.Handler {
	origin := http.NewCrossOriginProtection()
	loopback := s.Addr().Addr().IsLoopback()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Content-Type-Options", "nosniff")
		if connOf(r).viaSocket {
			next.ServeHTTP(w, r)
			return
		}
		if loopback && !isAddressOrLocalhost(r.Host) {
			writeError(w, http.StatusForbidden, api.CodeForbidden, fmt.Sprintf("host %q is a name; ask for this listener by its address, http://%s", r.Host, s.Addr()))
			return
		}
		if err := origin.Check(r); err != nil {
			writeError(w, http.StatusForbidden, api.CodeForbidden, "this request comes from another web site; send it from a tool, or from a page of this listener")
			return
		}
		if r.URL.Path == "/" && accepts(r, "text/html") {
			http.Redirect(w, r, "/console/", http.StatusFound)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// limitBody limits the body of every request, whether its route needs a token or not. It also takes
// the parameters from the URL alone. Otherwise Request.FormValue would parse the body, and for a
// multipart body it buffers 32 MiB and writes the rest to temporary files.
func limitBody(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(strings.ToLower(r.Header.Get("Content-Type")), "multipart/") {
			w.Header().Set("Connection", "close") // so that the body is not read
			writeError(w, http.StatusBadRequest, api.CodeInvalidRequest,
				"multipart bodies are not accepted; send JSON, and put parameters in the URL")
			return
		}
		limited := *r
		limited.Form = r.URL.Query()
		// The extra byte lets readBody tell a body that is too large from one that is cut short.
		limited.Body = http.MaxBytesReader(w, r.Body, maxBodyBytes+1)
		next.ServeHTTP(w, &limited)
	})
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

// methodHandlers routes a path by method and answers others in JSON.
type methodHandlers map[string]http.HandlerFunc

func (m methodHandlers) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	method := r.Method
	if method == http.MethodHead {
		method = http.MethodGet // net/http leaves the body out
	}
	if handle, ok := m[method]; ok {
		handle(w, r)
		return
	}
	var allowed []string
	for _, known := range []string{http.MethodGet, http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete} {
		if _, ok := m[known]; ok {
			allowed = append(allowed, known)
		}
	}
	w.Header().Set("Allow", strings.Join(allowed, ", "))
	writeError(w, http.StatusMethodNotAllowed, api.CodeMethodNotAllowed, fmt.Sprintf("%s takes %s, not %s", r.URL.Path, strings.Join(allowed, ", "), r.Method))
}

func (s *Server) getIndex(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	io.WriteString(w, "felix\n\n/live\n/ready\n/metrics\n/debug/pprof/\n/v1/openapi.json\n/v1/whoami\n/v1/tenants\n"+
		"/v1/tenants/default/quota\n/v1/tenants/default/namespaces\n/v1/tenants/default/namespaces/default/streams\n"+
		"/v1/tenants/default/namespaces/default/caches\n/console/\n")
}

func (s *Server) getLive(w http.ResponseWriter, r *http.Request) {
	live := s.config.Live()
	writeJSON(w, probeStatus(live), map[string]bool{"live": live})
}

func (s *Server) getReady(w http.ResponseWriter, r *http.Request) {
	response, caller := s.config.Readiness(), callerOf(r)
	if s.authenticate(r, caller) != nil {
		caller.grants = nil
	}
	if response.Reasons == nil || !health.CanViewCluster(caller.grants) {
		response.Reasons = []string{} // they name files and addresses
	}
	response.Problems = health.VisibleProblems(caller.grants, response.Problems)
	writeJSON(w, probeStatus(response.Ready), response)
}

func probeStatus(healthy bool) int {
	if healthy {
		return http.StatusOK
	}
	return http.StatusServiceUnavailable
}

func (s *Server) getMetrics(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
	s.config.WriteMetrics(w)
}

// getProfile bounds the seconds of a profile. pprof itself moves the deadline for writing as far as it needs; the one for
// reading is lifted here, since it would end the request's context in the middle.
func getProfile(w http.ResponseWriter, r *http.Request) {
	if text := r.FormValue("seconds"); text != "" {
		seconds, err := strconv.ParseFloat(text, 64)
		if err != nil || !(seconds > 0 && seconds <= maxProfileDuration.Seconds()) {
			writeError(w, http.StatusBadRequest, api.CodeInvalidRequest,
				fmt.Sprintf("seconds is %q; give a number above 0, at most %v", text, maxProfileDuration.Seconds()))
			return
		}
	}
	if err := http.NewResponseController(w).SetReadDeadline(time.Time{}); err != nil {
		writeError(w, http.StatusInternalServerError, api.CodeInternal,
			"the time limit of this connection cannot be lifted: "+err.Error())
		return
	}
	switch strings.TrimPrefix(r.URL.Path, "/debug/pprof/") {
	case "cmdline":
		pprof.Cmdline(w, r)
	case "profile":
		pprof.Profile(w, r)
	case "symbol":
		pprof.Symbol(w, r)
	case "trace":
		pprof.Trace(w, r)
	default:
		pprof.Index(w, r)
	}
}

// writeJSON answers with a body. A client that is gone is nobody's error.
func writeJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	encoder.Encode(body)
}

func writeError(w http.ResponseWriter, status int, code, message string) {
	body := api.Error{Code: code, Message: message}
	if o, ok := w.(*auditWriter); ok {
		if code == api.CodeNotFound && o.notFoundReason != nil {
			body.Reason = o.notFoundReason()
		}
		o.status, o.errorBody = status, body
	}
	writeJSON(w, status, body)
}
