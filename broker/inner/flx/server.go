package flx

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker/inner/catalog"
	"felix/core"
	"felix/netio/flow"
	"felix/netio/udp"
	"felix/netio/wire"
)

// Server is the client side of a broker: its sockets, connections and streams. Its methods may be called from any
// goroutine.
type Server struct {
	config  Config
	limits  atomic.Pointer[Limits] // in force; see SetLimits
	group   *core.Group
	catalog *catalog.Catalog
	caches  *catalog.Catalog // the same, about caches
	rand    io.Reader
	log     *slog.Logger

	ingress  []*ingress // by core
	limiter  *connLimiter
	limiters []*coreLimiter // by listening core
	memory   *memory
	bytes    *flow.Budget // publish bytes in chunks of all connections
	large    *flow.Budget // of them, in chunks for large frames
	huge     *flow.Budget // of them, in chunks for the largest frames
	pages    *flow.Budget // bytes of pages that are read and not yet taken
	calls    *flow.Budget // bytes of requests and replies that are not yet written
	settles  *flow.Budget // settle ranges that wait for their shards
	chunks   flow.ChunkPool

	shardWaits *flow.Budget  // waits of consumers and polls for records
	authFrames *flow.Budget  // bytes of large auth frames that are being read
	fetches    chan struct{} // semaphore of beginFetch
	encodings  sharedEncodings

	accounts    accounts
	runs        runPool
	coreBatches sync.Pool
	callFrames  sync.Pool
	cacheAsks   sync.Pool

	peers       peerLog       // lines that clients cause
	subscribers subscribers   // who subscribes
	inspecting  chan struct{} // the place of the one list of them that is made at a time

	tls     *tls.Config // of every socket, so that a session ticket is good at each
	sockets []*socket   // guarded by mu once accepting; nil after Close
	tcp     []tcpPort   // beside each UDP port
	openTCP atomic.Int64

	refusals refusals
	steered  bool
	addr     netip.AddrPort
	ports    []uint16      // own ports, by listening core
	brokers  []wire.Broker // what clients are told about the listening cores; empty when not announced

	cluster atomic.Pointer[Cluster] // nil outside one

	instanceID string // see wire.BrokerIdentity

	ctx      context.Context // ends with Close; accepting hangs on it
	cancel   context.CancelFunc
	draining atomic.Bool

	mu         sync.Mutex
	conns      map[*conn]struct{} // guarded by mu
	closed     bool               // guarded by mu
	goroutines sync.WaitGroup     // accept loops and connections

	counts serverCounts
}

// Listen binds every socket. It reports each address that cannot be bound, with what to do. Nothing is accepted before
// Start, and nothing answered before every loop has its Agent.
func Listen(config Config) (*Server, error) {
	s := &Server{
		config:  config,
		group:   config.Group,
		catalog: config.Catalog,
		caches:  config.Catalog.Caches(),
		rand:    config.Rand,
		log:     config.Logger,
		conns:   make(map[*conn]struct{}),

		instanceID: rand.Text(),
	}
	limits := config.Limits.WithDefaults()
	s.limits.Store(&limits)
	if s.log == nil {
		s.log = slog.New(slog.DiscardHandler)
	}
	if s.rand == nil {
		s.rand = rand.Reader
	}
	if s.config.DrainLinger == 0 {
		s.config.DrainLinger = 100 * time.Millisecond
	}
	cores := len(s.group.Loops())
	listeners, err := config.listeners()
	if err != nil {
		return nil, err
	}
	if err := s.accounts.init(config.Quotas, s.group.NowOffCore, config.Catalog.ViewAccess); err != nil {
		return nil, err
	}
	s.peers = peerLog{log: s.log, now: s.group.NowOffCore, lines: limits.LogLines}
	s.bytes = flow.NewBudget(limits.IngressBytes)
	s.large, s.huge = flow.NewBudget(limits.IngressBytes/4), flow.NewBudget(limits.IngressBytes/4)
	s.pages = flow.NewBudget(pageBytes)
	s.calls = flow.NewBudget(callBytes)
	s.settles = flow.NewBudget(maxPendingRanges)
	s.shardWaits = flow.NewBudget(max(minShardWaits, config.Memory.Budget/shardWaitShare))
	s.authFrames = flow.NewBudget(largeAuthBytes)
	s.fetches = make(chan struct{}, maxFetches)
	s.memory = newMemory(config.Memory, limits, s.bytes, s.pages, s.calls)
	s.limiter = newConnLimiter(&s.limits, s.memory)
	s.limiter.refused = func(ip netip.Addr, why error) { s.peers.say(logRefused, ip, "%v", why) }
	for range listeners {
		s.limiters = append(s.limiters, s.limiter.forCore(s.group.NowOffCore))
	}
	s.inspecting = make(chan struct{}, 1)
	s.counts.accepted = make([]atomic.Uint64, cores)
	s.counts.events = make([]eventCounts, cores)
	s.ctx, s.cancel = context.WithCancel(context.Background())
	s.tls, s.refusals.byClient = s.tlsConfig(), map[[2]string]*refused{}
	if err := s.bind(listeners); err != nil {
		s.closeSockets()
		return nil, err
	}
	s.announce()
	for range cores {
		s.ingress = append(s.ingress, newIngress(s, cores))
	}
	return s, nil
}

// Agent returns the server's part of a core's loop: it hands publishes to their owners and writes answers.
func (s *Server) Agent(c core.ID) core.Poller { return s.ingress[c] }

// listeners is the number of listening cores.
func (c *Config) listeners() (int, error) {
	cores := len(c.Group.Loops())
	n := cmp.Or(c.Listeners, cores)
	if n < 1 || n > cores {
		return 0, fmt.Errorf("listeners is %d; give a number from 1 to the number of cores (%d)", n, cores)
	}
	if ports := len(c.ListenerPorts); ports != 0 && ports != n {
		return 0, fmt.Errorf("listener_ports names %d ports for %d listeners; give one per listener", ports, n)
	}
	return n, nil
}

// TryPorts binds each port that config names and lets go of it, so that a caller learns of a taken one before it makes
// anything.
func TryPorts(config Config) error {
	s := Server{config: config}
	listeners, err := config.listeners()
	if err != nil {
		return err
	}
	var c *udp.Conn
	l, err := listenBoth(config.Listen, func(addr netip.AddrPort) (err error) {
		c, err = udp.Listen(addr, udp.Options{})
		return err
	})
	if err != nil {
		return listenError(err)
	}
	c.Close()
	l.Close()
	for i := 0; i < listeners && listeners > 1; i++ {
		if c, l, err = s.listenOwn(i, config.Listen.Addr(), udp.Options{}); err != nil {
			return err
		}
		c.Close()
		l.Close()
	}
	return nil
}

// listenError names the option with which another port is chosen.
func listenError(err error) error { return fmt.Errorf("%w (--listen)", err) }

// bind opens the shared port's sockets and, with more than one listener, each listening core's own port.
func (s *Server) bind(listeners int) error {
	options := udp.Options{Logger: s.log}
	var shared []*udp.Conn
	l, err := listenBoth(s.config.Listen, func(addr netip.AddrPort) (err error) {
		shared, s.steered, err = udp.ListenShared(addr, listeners, options)
		return err
	})
	if err != nil {
		return listenError(err)
	}
	all := make([]core.ID, listeners)
	for i := range all {
		all[i] = core.ID(i)
	}
	s.tcp = append(s.tcp, tcpPort{l, all})
	s.addr = shared[0].AddrPort()
	for i, c := range shared {
		if err := s.listen(c, core.ID(i), "shared"); err != nil {
			for _, rest := range shared[i+1:] {
				rest.Close()
			}
			return err
		}
	}
	if listeners == 1 {
		return nil
	}
	for i := range listeners {
		c, l, err := s.listenOwn(i, s.addr.Addr(), options)
		if err != nil {
			return err
		}
		s.tcp = append(s.tcp, tcpPort{l, all[i : i+1]})
		s.ports = append(s.ports, c.AddrPort().Port())
		if err := s.listen(c, core.ID(i), "own"); err != nil {
			return err
		}
	}
	return nil
}

// listenOwn binds the own port of listening core i.
func (s *Server) listenOwn(i int, addr netip.Addr, options udp.Options) (c *udp.Conn, l *net.TCPListener, err error) {
	port, err := s.ownPort(i)
	if err != nil {
		return nil, nil, err
	}
	listen := func(addr netip.AddrPort) (err error) {
		c, err = udp.Listen(addr, options)
		return err
	}
	l, err = listenBoth(netip.AddrPortFrom(addr, port), listen)
	if s.config.Listen.Port() == 0 && len(s.config.ListenerPorts) == 0 && errors.Is(err, syscall.EADDRINUSE) {
		l, err = listenBoth(netip.AddrPortFrom(addr, 0), listen)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("own port of core %d: %w (--listener-ports)", i, err)
	}
	return c, l, nil
}

// ownPort is the port of listening core i: as configured, or behind the shared port, so that a broker that comes back to
// that one finds its others, too. 0 is any.
func (s *Server) ownPort(i int) (uint16, error) {
	if len(s.config.ListenerPorts) > 0 {
		return s.config.ListenerPorts[i], nil
	}
	shared := int(cmp.Or(s.config.Listen.Port(), s.addr.Port()))
	if shared == 0 {
		return 0, nil
	}
	port := shared + 1 + i
	if port > 1<<16-1 {
		return 0, fmt.Errorf("own port of core %d would be %d; choose a lower listen port, fewer listeners, "+
			"or set listener_ports", i, port)
	}
	return uint16(port), nil
}

func (s *Server) derive(label string) (key [32]byte) {
	mac := hmac.New(sha256.New, s.config.ResetSecret[:])
	mac.Write([]byte(label))
	mac.Sum(key[:0])
	return key
}

// announce decides what clients are told about the cores' own ports. An address that a client cannot reach costs it six
// seconds, so nothing is said unless the bind address, or advertise, names a host.
func (s *Server) announce() {
	if len(s.ports) == 0 {
		return
	}
	host := s.config.Advertise
	if h, _, err := net.SplitHostPort(host); err == nil {
		host = h
	}
	if host == "" {
		if s.addr.Addr().IsUnspecified() {
			s.log.Info("netio: the own ports of the cores are not announced: the bind address names no host; set advertise",
				"listen", s.addr)
			return
		}
		host = s.addr.Addr().String()
	}
	node := s.config.NodeID
	if node == "" {
		node = "felix"
	}
	for i, port := range s.ports {
		s.brokers = append(s.brokers, wire.Broker{
			NodeID: node + "." + strconv.Itoa(i),
			Addr:   net.JoinHostPort(host, strconv.Itoa(int(port))),
		})
	}
}

func (s *Server) announced() bool { return len(s.brokers) > 0 }

// Start accepts connections. Group.Start must have been called.
func (s *Server) Start() {
	s.goroutines.Go(func() { s.relieve(s.ctx) })
	s.goroutines.Go(s.judge)
	for _, sock := range s.sockets {
		s.goroutines.Go(func() { s.accept(sock) })
	}
	for _, port := range s.tcp {
		s.goroutines.Go(func() { s.acceptTCP(port) })
	}
}

// add registers a connection; false when the server has closed or drained.
func (s *Server) add(c *conn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return false
	}
	if s.draining.Load() {
		c.drain()
	}
	c.bytes.SetLimit(s.limits.Load().ConnectionBytes) // SetLimits may have run since c was made
	s.conns[c] = struct{}{}
	return true
}

func (s *Server) remove(c *conn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.conns, c)
}

func (s *Server) connections() []*conn {
	s.mu.Lock()
	defer s.mu.Unlock()
	list := make([]*conn, 0, len(s.conns))
	for c := range s.conns {
		list = append(list, c)
	}
	return list
}

// Drain stops taking new streams (their auth is answered with draining), finishes what was accepted, closes every
// connection with code 0 and returns. It ends early with the context's error; Close must follow in either case.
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

// Close ends every connection and releases the sockets. It waits for every goroutine of the server.
func (s *Server) Close() error {
	s.mu.Lock()
	s.closed = true
	s.mu.Unlock()
	s.cancel()
	var wait sync.WaitGroup
	for _, c := range s.connections() {
		wait.Go(func() { c.session.Close(closeShutdown, "broker shutting down") })
	}
	wait.Wait()
	err := s.closeSockets()
	s.goroutines.Wait()
	return err
}

func (s *Server) closeSockets() error {
	s.mu.Lock()
	sockets := s.sockets
	s.sockets = nil // their counters go with them
	s.mu.Unlock()
	var errs []error
	for _, sock := range sockets {
		errs = append(errs, sock.close())
	}
	for _, port := range s.tcp {
		port.Close()
	}
	return errors.Join(errs...)
}

// Addr is the address of the shared port.
func (s *Server) Addr() netip.AddrPort { return s.addr }

// Ports are the own ports of the listening cores, in order; empty when there is only the shared port.
func (s *Server) Ports() []uint16 { return s.ports }

// window is the bound on unanswered publishes of a stream, whether it is granted or not.
func (s *Server) window() int {
	if s.limits.Load().PublishWindow < 0 {
		return defaultPublishWindow
	}
	return s.limits.Load().PublishWindow
}

// secret returns 128 random bits as text.
func (s *Server) secret() string { return fmt.Sprintf("%016x%016x", s.random(), s.random()) }

// random returns 64 random bits for a producer id.
func (s *Server) random() uint64 {
	var b [8]byte
	if _, err := io.ReadFull(s.rand, b[:]); err != nil {
		panic(fmt.Sprintf("netio: no randomness: %v", err)) // the machine is wrong: ids could repeat
	}
	return binary.BigEndian.Uint64(b[:])
}
