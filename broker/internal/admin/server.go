package admin

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/connections"
	"felix/broker/internal/admin/httpdata"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/backup"
	"felix/broker/internal/base/fair"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/service"
	"felix/broker/internal/service/auth"
	"felix/broker/internal/service/auth/jwks"
	"felix/netio/localpeer"
	"felix/netio/sockets"
)

// Limits of the admin listener.
const (
	maxConnections  = 64
	maxHeaderBytes  = 112 << 10 // the longest cache key with every byte escaped, and the largest token
	headerTimeout   = 5 * time.Second
	idleTimeout     = 60 * time.Second
	shutdownTimeout = 2 * time.Second // how long Close waits for requests in progress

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
	// IsForApplications restricts the server to the routes with rest.ForApplications, and allows more connections.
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
	ListSubscriptions func(context.Context, service.SubscriptionQuery) (page []service.SubscriptionInfo, more bool,
		err error)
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
	Quota         func(tenant string) service.QuotaReport
	Node          *cluster.LocalNode
	Cluster       Cluster
	Diagnostics   Diagnostics
	Configuration Configuration
	Storage       Storage
	Connections   *connections.Directory
	Bucket        Bucket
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

	requests        web.Listener
	data            *httpdata.Server // set by Activate
	statusPages     statusPageCache
	consoleSessions sessionTable

	getSlots              *fair.Semaphore // see maxConcurrentGetsPerTenant
	identityProviderSlots *fair.Semaphore // see maxIdentityProviderCalls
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
		getSlots:        fair.NewSemaphore(fair.Limits{SlotsPerOwner: maxConcurrentGetsPerTenant}),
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
		ReadTimeout:       web.BodyTimeout,
		WriteTimeout:      web.ResponseTimeout,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    maxHeaderBytes,
		ErrorLog:          slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
		ConnContext:       s.conns.add,
		ConnState:         s.conns.setState,
	}
	s.conns.silent.OnEvict = s.recordEviction
	s.http.RegisterOnShutdown(s.conns.closeUnused)
	closing, endEvents := context.WithCancel(context.Background())
	s.requests.Shutdown = closing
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
		s.requests.SetTenants(config.Sessions.Config().Tenants)
	}
	s.requests.Catalog = config.Catalog
	s.requests.Authorize = s.authorize
	s.requests.ConsoleVersion = assetsVersion
	s.data = httpdata.NewServer(config.Service)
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
