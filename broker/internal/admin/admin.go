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
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/connections"
	"felix/broker/internal/backup"
	"felix/broker/internal/base/fair"
	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/service/auth/jwks"
	"felix/netio/localpeer"
	"felix/netio/sockets"
)

// Limits of the admin listener.
const (
	maxConnections     = 64
	maxHeaderBytes     = 112 << 10 // the longest cache key with every byte escaped, and the largest token
	maxBodyBytes       = 64 << 10
	maxProfileDuration = 60 * time.Second
	headerTimeout      = 5 * time.Second
	bodyTimeout        = 10 * time.Second
	responseTimeout    = 30 * time.Second // restarts with progress; see guardedWriter.writeInParts
	idleTimeout        = 60 * time.Second
	shutdownTimeout    = 2 * time.Second // how long Close waits for requests in progress

	maxApplicationConnections = 1024 // replaces maxConnections; see Config.IsForApplications
)

// Config contains the addresses and dependencies of a Server.
type Config struct {
	// Network opens the TCP listener. Nil selects sockets.OS.
	Network sockets.Network
	// ListenAddr is the TCP address to bind. Port 0 selects a free port, and the zero value disables
	// TCP.
	ListenAddr netip.AddrPort
	TLS        *tls.Config // for ListenAddr; nil means plain HTTP
	// LocalGuard, if not nil, stores its verdict in the context of each connection to ListenAddr.
	LocalGuard *localpeer.Guard
	// IsForApplications restricts the server to the routes of isApplicationRoute, and allows more connections.
	IsForApplications bool
	// SocketPath is the path of a Unix socket that grants every permission to root and to the user
	// who runs the broker. An empty path disables the socket.
	SocketPath string
	// StartupProgress, if not nil, makes the server report this progress instead of serving the API,
	// until Activate is called. Listen then uses only the fields above and Logger. It must not block.
	StartupProgress func() api.StartupProgress
	// Catalog is the metadata that the REST routes read and change.
	Catalog *catalog.Catalog
	// Sessions authenticates requests.
	Sessions *auth.Sessions
	// FirstIdentityEnablesAuth means that the first change to access control ends the access of anonymous callers.
	FirstIdentityEnablesAuth bool
	// Now returns the cluster's time, for the expiry of credentials. It may jump.
	Now func() time.Time
	// LocalNow returns this broker's time, for audit events, rate limits and the health history. Nil means Now.
	// Both Listen and Activate need it, because connections arrive during the start.
	LocalNow func() time.Time
	// ProviderKeys caches the public keys of identity providers.
	ProviderKeys *jwks.Cache
	// TokenTTL is the lifetime of the tokens that the server issues.
	TokenTTL time.Duration
	// ListSubscriptions returns one page of the cluster's subscriptions and whether more pages follow.
	ListSubscriptions func(context.Context, service.SubscriptionQuery) (page []service.SubscriptionInfo, more bool, err error)
	// IsLive reports whether the broker is alive, for /live. It must not block.
	IsLive func() bool
	Health Health
	// KafkaGroups describes and resets Kafka consumer groups.
	KafkaGroups *groups.Coordinator
	// Service admits publishes, cache requests and group requests, and dispatches them to their shards.
	Service *service.Service
	// OnAuthRejected, if not nil, is called for each request that fails authentication or
	// authorization.
	OnAuthRejected func(health.AuthRejection)
	// Readiness returns the response to /ready. It must not block.
	Readiness func() api.Readiness
	// WriteMetrics writes the broker's metrics in the Prometheus text format.
	WriteMetrics func(w io.Writer)
	// RotateSigningSecret replaces the secret from which token signing keys are derived. If leaked is set,
	// all tokens signed with the previous secret are revoked immediately.
	RotateSigningSecret func(ctx context.Context, leaked bool) error
	// UpgradeStatus returns the progress of an upgrade. It waits at most 1 s for other brokers.
	UpgradeStatus func(context.Context) api.UpgradeStatus
	// BeginFinalization raises the required cluster version. A cluster activates it in the background.
	BeginFinalization func(ctx context.Context, version int) error
	// Quota returns a tenant's limits, the source of those limits, and the tenant's current usage.
	Quota func(tenant string) service.QuotaReport
	// StandaloneNode describes this broker. It is used only while the broker is standalone.
	StandaloneNode func() api.Node
	Cluster        Cluster
	Diagnostics    Diagnostics
	Configuration  Configuration
	Storage        Storage
	Connections    *connections.Directory
	Bucket         Bucket
	// WriteBackup writes a backup to the writer. If the backup fails, it also writes the error
	// there.
	WriteBackup func(ctx context.Context, w io.Writer, o backup.Options) error
	// Logger receives the errors of net/http. Nil discards them.
	Logger *slog.Logger
}

// A Server serves the REST API, the console, metrics and health probes over HTTP. Its methods may
// be called from any goroutine.
type Server struct {
	config          Config      // set by Activate
	active          atomic.Bool // Activate has set config and registered the routes
	startupProgress func() api.StartupProgress
	log             *slog.Logger
	addr            netip.AddrPort // see Addr
	listeners       []net.Listener // the TCP listener, if there is one, comes first
	http            http.Server
	mux             http.ServeMux
	routes          map[string]methodHandlers // handlers by path pattern
	conns           connTable
	serveGoroutines sync.WaitGroup

	isForApplications bool // see Config

	// shutdownCtx is canceled on shutdown. It ends the open event streams, which would otherwise
	// block http.Server.Shutdown.
	shutdownCtx     context.Context
	eventStreams    eventStreamLimiter
	statusPages     statusPageCache
	consoleSessions sessionTable

	scanLimiter           *readLimiter
	getSlots              *fair.Semaphore // see maxConcurrentGetsPerTenant
	payloadSlots          *fair.Semaphore // see maxPayloadResponsesPerTenant
	identityProviderSlots *fair.Semaphore // see maxIdentityProviderCalls
	unreadResponses       unreadResponses
}

// localNow returns the time of LocalNow.
func (c *Config) localNow() time.Time {
	if c.LocalNow == nil {
		return c.Now()
	}
	return c.LocalNow()
}

// Listen binds the configured TCP address and Unix socket. If that fails, the error includes a
// remedy for the operator. The server does not respond to requests until Start is called.
func Listen(config Config) (*Server, error) {
	s := &Server{
		startupProgress: config.StartupProgress,
		log:             config.Logger,
		routes:          map[string]methodHandlers{},
		conns:           connTable{byConn: map[net.Conn]*connInfo{}, guard: config.LocalGuard},
		consoleSessions: sessionTable{byID: map[sessionID]*consoleSession{}},
		scanLimiter:     newReadLimiter(),
		getSlots:        fair.NewSemaphore(fair.Limits{SlotsPerOwner: maxConcurrentGetsPerTenant}),
		payloadSlots:    fair.NewSemaphore(fair.Limits{SlotsPerOwner: maxPayloadResponsesPerTenant}),
		identityProviderSlots: fair.NewSemaphore(fair.Limits{
			Slots: maxIdentityProviderCalls, SlotsPerOwner: maxIdentityProviderCallsPerTenant,
		}),
	}
	if config.IsForApplications {
		s.isForApplications = true
		s.conns.limit = maxApplicationConnections
	}
	if config.ListenAddr.IsValid() {
		listener, err := sockets.OrOS(config.Network).Listen("tcp", config.ListenAddr)
		if err != nil && config.IsForApplications {
			return nil, fmt.Errorf("bind http_listen: %w; choose another address", err)
		}
		if err != nil {
			return nil, bindError(config.ListenAddr, err)
		}
		addr := listener.Addr().(*net.TCPAddr).AddrPort()
		s.addr = netip.AddrPortFrom(addr.Addr().Unmap(), addr.Port())
		listener = countingListener{listener, config.localNow}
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
	if s.log == nil {
		s.log = slog.New(slog.DiscardHandler)
	}
	s.http = http.Server{
		Handler:           s.withAdmission(s.withCrossSiteProtection(limitBody(http.HandlerFunc(s.dispatch)))),
		ReadHeaderTimeout: headerTimeout,
		ReadTimeout:       bodyTimeout,
		WriteTimeout:      responseTimeout,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
		ErrorLog:          slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
		ConnContext:       s.conns.add,
		ConnState:         s.conns.setState,
	}
	s.conns.silent.OnEvict = s.recordEviction
	s.http.RegisterOnShutdown(s.conns.closeUnused)
	closing, endEvents := context.WithCancel(context.Background())
	s.shutdownCtx = closing
	s.http.RegisterOnShutdown(endEvents)
	if config.StartupProgress == nil {
		s.Activate(config)
	}
	return s, nil
}

// Activate makes a server that reports startup progress serve the full API, on the same listeners and
// connections. It ignores the fields of config that Listen has used. It must be called at most once.
func (s *Server) Activate(config Config) {
	s.config = config
	s.consoleSessions.authSessions = config.Sessions
	if config.Sessions != nil { // nil in a server that only tests its address
		s.unreadResponses.tenants = config.Sessions.Config().Tenants
	}
	s.registerRoutes()
	s.active.Store(true)
}

// withAdmission counts the connection of each request towards maxConnections.
func (s *Server) withAdmission(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.conns.admit(connOf(r))
		next.ServeHTTP(w, r)
	})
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

func (s *Server) dispatch(w http.ResponseWriter, r *http.Request) {
	defer s.logPanic(r)
	switch {
	case !isCleanPath(r.URL.EscapedPath()):
		writeInvalid(w, `the path %.200q has an empty segment, "." or ".."; remove it, `+
			"and give such a cache key in the query parameter key", r.URL.EscapedPath())
	case s.active.Load():
		s.mux.ServeHTTP(w, r)
	default:
		s.serveStartup(w, r)
	}
}

// bindError converts a failure to bind addr into a message with a remedy for the operator.
func bindError(addr netip.AddrPort, err error) error {
	switch {
	case errors.Is(err, syscall.EADDRINUSE):
		return fmt.Errorf("bind admin address %s: port is in use; stop the process that uses it, "+
			"or choose another port with --admin (0 selects a free port)", addr)
	case errors.Is(err, syscall.EADDRNOTAVAIL):
		return fmt.Errorf("bind admin address %s: not an address of this machine; choose a local address", addr)
	case errors.Is(err, syscall.EACCES):
		return fmt.Errorf("bind admin address %s: permission denied; choose a port of 1024 or higher", addr)
	}
	return fmt.Errorf("bind admin address %s: %w; choose another address", addr, err)
}

// Start serves requests in the background until Close is called.
func (s *Server) Start() {
	for _, l := range s.listeners {
		s.serveGoroutines.Go(func() {
			if err := s.http.Serve(l); err != nil && !errors.Is(err, http.ErrServerClosed) {
				s.log.Error("admin: listener failed; restart the broker to serve this address again",
					"address", l.Addr(), "error", err)
			}
		})
	}
}

// Addr returns the bound TCP address. It returns the zero value if the server has only a Unix
// socket.
func (s *Server) Addr() netip.AddrPort { return s.addr }

// Close stops accepting requests, waits up to shutdownTimeout for requests in progress, and then
// closes all connections. It returns after the listeners have stopped.
func (s *Server) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	err := s.http.Shutdown(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		err = s.http.Close() // a profile or a slow client is still active
	}
	for _, l := range s.listeners {
		l.Close() // Shutdown does not close the listeners if Start was never called
	}
	s.serveGoroutines.Wait()
	return err
}

// isApplicationRoute reports whether a route is served with Config.IsForApplications.
func isApplicationRoute(pattern string) bool {
	_, path, _ := strings.Cut(pattern, " ")
	switch path {
	case "/live", "/ready", "/v1/openapi.json", "/v1/whoami",
		tenantPath + "/token/exchange", tenantPath + "/token/refresh",
		streamPath + "/records", streamPath + "/records/{shard}/{offset}/payload",
		groupPath + "/claim", groupPath + "/ack", groupPath + "/nack", groupPath + "/extend":
		return true
	}
	return isCacheEntryRoute(pattern)
}

// registerRoutes registers all routes of the server.
func (s *Server) registerRoutes() {
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		advice := "GET / lists the main routes"
		if s.isForApplications {
			advice = "this listener serves only records, queues and caches, so use the admin address for other requests"
		}
		writeUnsupported(w, http.StatusNotFound, api.CodeNotFound,
			fmt.Sprintf("no route matches %.1000s; %s", r.URL.Path, advice))
	})
	s.registerRoute("GET /{$}", s.getIndex)
	s.registerRoute("GET /live", s.getLive)
	s.registerRoute("GET /ready", s.getReady)
	s.registerRoute("GET /metrics", s.getMetrics)
	s.registerRoute("GET /debug/pprof/", getProfile)
	s.registerRoute("POST /debug/pprof/", pprof.Symbol)
	s.registerRoute("POST /v1/cluster/rotate-secret", s.withAudit("rotate_secret", s.rotateSecret))
	s.registerRoute("GET /v1/audit", s.listAudit)
	s.registerSettingsRoutes()
	s.registerStorageRoutes()
	s.registerBucketRoutes()
	s.registerDiagnosticsRoutes()
	s.registerClusterRoutes()
	s.registerStatusRoutes()
	s.registerConsoleRoutes()
	s.registerRecordRoutes()
	s.registerJobRoutes()
	s.registerCacheEntryRoutes()
	s.registerConnectionRoutes()
	s.registerRoute("GET /v1/openapi.json", s.getOpenAPI)
	s.registerRoute("GET /v1/whoami", s.whoami)
	s.registerRoute("GET /v1/tenants", s.listTenants)
	s.registerRoute("POST /v1/tenants", s.createTenant)
	const tenant = " /v1/tenants/{tenant}"
	s.registerRoute("GET"+tenant, s.getTenant)
	s.registerRoute("DELETE"+tenant, s.deleteTenant)
	s.registerRoute("GET"+tenant+"/quota", s.getQuota)
	s.registerRoute("PUT"+tenant+"/quota", s.putQuota)
	s.registerRoute("DELETE"+tenant+"/quota", s.putQuota)
	s.registerAccessRoutes(tenant)
	const namespaces = tenant + "/namespaces"
	s.registerRoute("GET"+namespaces, s.listNamespaces)
	s.registerRoute("POST"+namespaces, s.createNamespace)
	const namespace = namespaces + "/{namespace}"
	s.registerRoute("GET"+namespace, s.getNamespace)
	s.registerRoute("DELETE"+namespace, s.deleteNamespace)
	s.registerRoute("GET"+namespace+"/subscriptions", s.listSubscriptions)
	const transactions = namespace + "/transactions"
	s.registerRoute("GET"+transactions, s.listTransactions)
	s.registerRoute("GET"+transactions+"/{transaction}", s.getTransaction)
	s.registerRoute("POST"+transactions+"/{transaction}/abort", s.withAudit("abort_transaction", s.abortTransaction))
	s.registerRoute("GET"+namespace+"/streams", s.listStreams)
	s.registerRoute("POST"+namespace+"/streams", s.createStream)
	const stream = namespace + "/streams/{stream}"
	s.registerRoute("GET"+stream, s.getStream)
	s.registerRoute("PATCH"+stream, s.patchStream)
	s.registerRoute("DELETE"+stream, s.deleteStream)
	s.registerRoute("POST"+stream+"/trim", s.withAudit("trim_stream", s.trimStream))
	s.registerRoute("GET"+stream+"/subscriptions", s.listSubscriptions)
	const named = stream + "/named-subscriptions"
	s.registerRoute("GET"+named, s.withNamedHandler((*namedHandler).listSubscriptions))
	s.registerRoute("GET"+named+"/{name}", s.withNamedHandler((*namedHandler).describeSubscription))
	s.registerRoute("DELETE"+named+"/{name}",
		s.withAudit("delete_subscription", s.withNamedHandler((*namedHandler).remove)))
	s.registerRoute("POST"+named+"/{name}/reset",
		s.withAudit("reset_subscription", s.withNamedHandler((*namedHandler).resetSubscription)))
	s.registerRoute("GET"+stream+"/groups", s.withAnyGroupHandler((*groupHandler).list))
	s.registerRoute("POST"+stream+"/groups", s.withAudit("create_group", s.withGroupHandler((*groupHandler).create)))
	const group = stream + "/groups/{group}"
	s.registerRoute("GET"+group, s.withAnyGroupHandler((*groupHandler).describe))
	s.registerRoute("DELETE"+group, s.withAudit("delete_group", s.withGroupHandler((*groupHandler).remove)))
	s.registerRoute("GET"+group+"/reset", s.withAnyGroupHandler((*groupHandler).previewReset))
	s.registerRoute("POST"+group+"/reset", s.withAudit("reset_group", s.withAnyGroupHandler((*groupHandler).reset)))
	s.registerRoute("GET"+namespace+"/kafka-groups/{group}", s.getKafkaGroup)
	s.registerRoute("GET"+group+"/dead-letters", s.withPayloadSlot(s.withGroupHandler((*groupHandler).listDeadLetters)))
	s.registerRoute("POST"+group+"/dead-letters/redrive",
		s.withAudit("redrive", s.withGroupHandler(clearDeadLettersHandler(queue.Redrive))))
	s.registerRoute("POST"+group+"/dead-letters/discard",
		s.withAudit("discard", s.withGroupHandler(clearDeadLettersHandler(queue.DiscardDeadLetter))))
	s.registerRoute("GET"+namespace+"/caches", s.listCaches)
	s.registerRoute("POST"+namespace+"/caches", s.createCache)
	const cache = namespace + "/caches/{cache}"
	s.registerRoute("GET"+cache, s.getCache)
	s.registerRoute("PATCH"+cache, s.patchCache)
	s.registerRoute("DELETE"+cache, s.deleteCache)
}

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
			writeError(w, http.StatusForbidden, api.CodeForbidden, fmt.Sprintf(
				"host name %q is not allowed on a loopback listener; use the address http://%s", r.Host, s.Addr()))
			return
		}
		// CrossOriginProtection lets every GET request pass, so the request is checked as a POST.
		asPost := *r
		asPost.Method = http.MethodPost
		if origin.Check(&asPost) != nil && !isNavigationToConsole(r) {
			writeError(w, http.StatusForbidden, api.CodeForbidden,
				"cross-origin request rejected; use a command-line tool or this broker's console")
			return
		}
		if r.URL.Path == "/" && acceptsMediaType(r, "text/html") {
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
	isPage := path == "/" && acceptsMediaType(r, "text/html") || path == "/console" || path == "/console/" ||
		strings.HasPrefix(path, oauthRedirectPathPrefix)
	return isPage && r.Method == http.MethodGet &&
		r.Header.Get("Sec-Fetch-Mode") == "navigate" && r.Header.Get("Sec-Fetch-Dest") == "document"
}

// limitBody limits the body size of every request, including unauthenticated requests. It also
// makes Request.FormValue read parameters from the URL only. Otherwise FormValue would parse the
// body, and could buffer 32 MiB of a multipart body and write the rest to temporary files.
func limitBody(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(strings.ToLower(r.Header.Get("Content-Type")), "multipart/") {
			w.Header().Set("Connection", "close") // so that the body is not read
			writeInvalid(w, "multipart bodies are not accepted; send JSON, and put parameters in the URL")
			return
		}
		limited := *r
		limited.Form = r.URL.Query()
		// The extra byte lets readBody tell a body that is too large from one that is cut short.
		limited.Body = http.MaxBytesReader(w, r.Body, maxBodyBytes+1)
		if r.Method == http.MethodPut && r.ContentLength > maxBodyBytes {
			limited.Body = r.Body // putValue checks the length, and registerRoute limits the other PUT requests.
		}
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
	for _, known := range []string{http.MethodGet, http.MethodPost, http.MethodPut, http.MethodPatch, http.MethodDelete} {
		if _, ok := m[known]; ok {
			allowed = append(allowed, known)
		}
	}
	w.Header().Set("Allow", strings.Join(allowed, ", "))
	writeUnsupported(w, http.StatusMethodNotAllowed, api.CodeMethodNotAllowed,
		fmt.Sprintf("%.1000s accepts %s, not %s", r.URL.Path, strings.Join(allowed, ", "), r.Method))
}

func (s *Server) getIndex(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	io.WriteString(w, "felix\n\n/live\n/ready\n/metrics\n/debug/pprof/\n/v1/openapi.json\n/v1/whoami\n/v1/tenants\n"+
		"/v1/tenants/default/quota\n/v1/tenants/default/namespaces\n/v1/tenants/default/namespaces/default/streams\n"+
		"/v1/tenants/default/namespaces/default/caches\n/console/\n")
}

func (s *Server) getLive(w http.ResponseWriter, r *http.Request) {
	live := s.config.IsLive()
	writeJSON(w, probeStatus(live), map[string]bool{"live": live})
}

// getReady serves /ready. The route is public, but details are included only for callers who may
// see them.
func (s *Server) getReady(w http.ResponseWriter, r *http.Request) {
	response, caller := s.config.Readiness(), callerOf(r)
	switch inSync := r.URL.Query().Get("in_sync"); inSync {
	case "", "false":
	case "true":
		if reason := outOfSyncReason(s.clusterReport()); reason != "" {
			response.Ready = false
			response.Reasons = append(response.Reasons, reason)
		}
	default:
		writeInvalid(w, "in_sync is %q; give true or false", inSync)
		return
	}
	if s.authenticate(r, caller) != nil {
		caller.grants = nil
	}
	if response.Reasons == nil || !health.CanViewCluster(caller.grants) {
		response.Reasons = []string{} // the reasons contain file names and addresses
	}
	response.Problems = health.VisibleProblems(caller.grants, response.Problems)
	writeJSON(w, probeStatus(response.Ready), response)
}

// probeStatus returns the HTTP status for a liveness or readiness probe.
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

// getProfile serves net/http/pprof, limited to maxProfileDuration. Package pprof extends the write
// deadline itself. The read deadline is cleared here, because its expiry would cancel the request
// while the profile is running.
func getProfile(w http.ResponseWriter, r *http.Request) {
	if text := r.FormValue("seconds"); text != "" {
		seconds, err := strconv.ParseFloat(text, 64)
		if err != nil || !(seconds > 0 && seconds <= maxProfileDuration.Seconds()) {
			writeInvalid(w, "seconds is %q; give a number above 0, at most %v", text, maxProfileDuration.Seconds())
			return
		}
	}
	if err := http.NewResponseController(w).SetReadDeadline(time.Time{}); err != nil {
		writeError(w, http.StatusInternalServerError, api.CodeInternal,
			"clear the connection's read deadline: "+err.Error())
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

// writeJSON sends a JSON response. Write errors are ignored, because they only mean that the client
// has disconnected.
func writeJSON(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	encoder := json.NewEncoder(w)
	encoder.SetEscapeHTML(false)
	encoder.Encode(body)
}

// writeError sends an error response and records it for the audit log.
func writeError(w http.ResponseWriter, status int, code, message string) {
	writeErrorBody(w, status, api.Error{Code: code, Message: message})
}

// writeErrorBody is like writeError, but takes the whole body.
func writeErrorBody(w http.ResponseWriter, status int, body api.Error) {
	if o, ok := w.(*auditWriter); ok {
		if body.Code == api.CodeNotFound && o.notFoundReason != nil && body.Reason == "" {
			body.Reason = o.notFoundReason()
		}
		o.errorStatus, o.errorBody = status, body
	}
	writeJSON(w, status, body)
}

// writeInvalid sends a 400 response with a formatted message.
func writeInvalid(w http.ResponseWriter, format string, args ...any) {
	writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, fmt.Sprintf(format, args...))
}
