package flx

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/cluster"
	"felix/broker/internal/service"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
	"felix/netio/sockets"
)

// ALPN names FLX1 in the TLS handshake.
const ALPN = "felix/1"

// A Server serves FLX1 clients. It owns their connections and streams. Its methods are
// safe for concurrent use unless their comments state otherwise.
type Server struct {
	config    Config
	coreGroup *core.Group
	service   *service.Service
	rand      io.Reader
	log       *slog.Logger

	cores     []*coreState // by core
	listener  *netio.Server
	chunkPool flow.ChunkPool

	authFrames      authFrames
	sharedEncodings sharedEncodings

	publishRunPool publishRunPool
	callFramePool  sync.Pool
	// streamsAwaitingResponders maps stream IDs to timers; see awaitResponders.
	streamsAwaitingResponders sync.Map
	cacheRequestPool          sync.Pool

	subscribers               subscriptionRegistry // all open subscriptions
	subscriptionListSemaphore chan struct{}        // allows one call of Subscriptions to select its page at a time

	advertisesCorePorts bool

	ctx      context.Context // canceled by Stop
	cancel   context.CancelFunc
	draining atomic.Bool

	mu         sync.Mutex
	conns      map[*conn]struct{} // guarded by mu
	goroutines sync.WaitGroup     // background tasks; the listener waits for the connections

	counters serverCounters
}

// New returns a server, which is a netio.Handler. The caller must add Server.Poller to every event loop,
// call SetListener, start the loops, call Start, and then start the listener.
func New(config Config) *Server {
	s := &Server{
		config:    config,
		coreGroup: config.Group,
		service:   config.Service,
		rand:      config.Rand,
		log:       config.Logger,
		conns:     make(map[*conn]struct{}),
	}
	s.config.Network = sockets.OrOS(config.Network)
	if s.log == nil {
		s.log = slog.New(slog.DiscardHandler)
	}
	if s.rand == nil {
		s.rand = rand.Reader
	}
	s.config.DrainLinger = cmp.Or(s.config.DrainLinger, 100*time.Millisecond)
	cores := len(s.coreGroup.Loops())

	s.authFrames.memory = s.service.Tenants().Memory
	s.authFrames.limitBytes = largeAuthBudgetBytes
	s.subscriptionListSemaphore = make(chan struct{}, 1)
	s.counters.deliveredPerCore = make([]eventCounters, cores)
	s.ctx, s.cancel = context.WithCancel(context.Background())
	for id := range cores {
		s.cores = append(s.cores, newCoreState(s, core.ID(id)))
	}
	s.service.Budgets().AddStallHandler(s.endStalledTransfers)
	return s
}

// Poller returns the poller that writes the responses of a core. It must be added to the core's loop
// after the service's dispatcher.
func (s *Server) Poller(c core.ID) core.Poller { return s.cores[c] }

// SetListener names the listener whose connections s serves, and computes the addresses of the cores'
// dedicated ports for clients. An unreachable address costs a client six seconds, so none are advertised
// unless the bind address or Config.Advertise names a host.
func (s *Server) SetListener(listener *netio.Server) {
	s.listener = listener
	if len(s.listener.DedicatedPorts()) == 0 {
		return
	}
	host := s.config.Advertise
	if h, _, err := net.SplitHostPort(host); err == nil {
		host = h
	}
	if host == "" {
		if s.listener.Addr().Addr().IsUnspecified() {
			s.log.Info("flx: per-core ports are not advertised because the listen address is a wildcard; set advertise",
				"listen", s.listener.Addr())
			return
		}
		host = s.listener.Addr().Addr().String()
	}
	node := cmp.Or(s.config.NodeID, "felix")
	var cores []cluster.Endpoint
	for i, port := range s.listener.DedicatedPorts() {
		cores = append(cores, cluster.Endpoint{
			NodeID: node + "." + strconv.Itoa(i),
			Addr:   net.JoinHostPort(host, strconv.Itoa(int(port))),
		})
	}
	s.config.Node.SetCoreEndpoints(cores)
	s.advertisesCorePorts = true
}

// Start starts the background tasks. Group.Start must have been called.
func (s *Server) Start() { s.goroutines.Go(s.reauthorizeLoop) }

// addConn registers a connection. If the server is draining, the connection drains too.
func (s *Server) addConn(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.draining.Load() {
		c.drain()
	}
	s.conns[c] = struct{}{}
}

func (s *Server) removeConn(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
}

func (s *Server) connections() []*conn {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Collect(maps.Keys(s.conns))
}

// Drain shuts down gracefully. It rejects new streams with the code draining, completes the
// accepted requests, and closes every connection with code 0. If ctx ends first, it returns the
// context's error. Stop must be called in either case.
func (s *Server) Drain(ctx context.Context) error {
	s.mu.Lock()
	s.draining.Store(true)
	s.mu.Unlock()
	var wait sync.WaitGroup
	for _, c := range s.connections() {
		wait.Go(func() { c.shutdown(ctx, s.config.DrainLinger) })
	}
	wait.Wait()
	return ctx.Err()
}

// Stop cancels the background tasks and the waits of all connections, without blocking. The caller then
// closes the listener, which ends the connections, and calls Wait.
func (s *Server) Stop() { s.cancel() }

// Wait blocks until the background tasks have ended.
func (s *Server) Wait() { s.goroutines.Wait() }

// publishWindow returns the limit on a stream's pending publish responses. It applies even if
// pipelining is not advertised.
func (s *Server) publishWindow() int {
	if s.service.Limits().PublishWindow < 0 {
		return service.DefaultPublishWindow
	}
	return s.service.Limits().PublishWindow
}

// newClientSecret returns 128 random bits in hexadecimal. The TCP connections of one client share
// such a secret.
func (s *Server) newClientSecret() string {
	return fmt.Sprintf("%016x%016x", s.randomUint64(), s.randomUint64())
}

// randomUint64 returns 64 random bits. It panics if the source of randomness fails.
func (s *Server) randomUint64() uint64 {
	var b [8]byte
	if _, err := io.ReadFull(s.rand, b[:]); err != nil {
		panic(fmt.Sprintf("flx: read random bytes: %v", err)) // continuing could repeat IDs
	}
	return binary.BigEndian.Uint64(b[:])
}
