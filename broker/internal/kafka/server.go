package kafka

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groupapi"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/service"
	"felix/broker/internal/shard/route"
	"felix/broker/internal/transaction/coordinator"
	"felix/core"
	"felix/netio"
	"felix/netio/flow"
)

// Config configures a Server.
type Config struct {
	// Group holds the event loops and provides the monotonic clock.
	Group *core.Group
	// Service admits the requests and dispatches them to their shards.
	Service *service.Service
	// Groups coordinates the consumer groups.
	Groups *groups.Coordinator
	// Transactions coordinates the transactions.
	Transactions *coordinator.Coordinator
	// Node provides the brokers and their replicas.
	Node *cluster.LocalNode
	// Catalog provides the running moves.
	Catalog *catalog.Catalog
	// Disk returns the free space and the size of the file system that holds the data directory. It may block.
	Disk func() (freeBytes, totalBytes int64, err error)
	// Now returns the time of day.
	Now func() time.Time
	// Listener accepts and limits the connections. It must not have been started. Starting and closing it
	// starts and closes the Server's port.
	Listener *netio.Server

	Listen netip.AddrPort // port 0 selects a free port
	UseTLS bool
	// AllowTLS12 also accepts TLS 1.2; see netio.PortSecurity.
	AllowTLS12 bool
	// SASLMechanisms is the part of the variable SASLMechanisms that is enabled. Empty enables all.
	SASLMechanisms []string
	// ClusterID identifies the cluster to clients.
	ClusterID string
	// DefaultTenant and DefaultNamespace apply to clients whose credentials name no namespace.
	DefaultTenant, DefaultNamespace string
	// IsAuthDisabled reports whether the broker currently accepts clients without credentials.
	IsAuthDisabled func() bool
}

// A Server serves Kafka clients. Its methods are safe for concurrent use.
type Server struct {
	config  Config
	service *service.Service
	addr    netip.AddrPort
	port    connection.Port
	// conversionOverdraft has one slot; see produce_memory.go.
	conversionOverdraft *fair.Semaphore
	regexMatches        *fair.Semaphore // see groupapi.MaxRegexMatches

	topology metadata.Topology

	mu             sync.Mutex
	conns          map[*conn]struct{} // guarded by mu
	lastConnNumber uint64             // guarded by mu
	draining       bool               // guarded by mu

	requestCounts  [kmsg.MaxKey + 1]atomic.Uint64 // indexed by API key
	loopRequests   atomic.Uint64                  // the requests that an event loop has served
	protocolErrors atomic.Uint64                  // connections closed because of an invalid request
	authFailures   atomic.Uint64
}

// Listen binds the port. The caller must then call Config.Node.SetKafkaAddr, start Config.Listener and call Run.
func Listen(config Config) (*Server, error) {
	s := &Server{config: config, service: config.Service, conns: make(map[*conn]struct{})}
	s.topology = metadata.Topology{Node: config.Node}
	s.conversionOverdraft = fair.NewSemaphore(fair.Limits{Slots: 1})
	s.port = connection.Port{
		Group: config.Group, Service: config.Service, Listener: config.Listener, UseTLS: config.UseTLS, APIs: apisByKey,
		ExpensiveRequests: fair.NewSemaphore(fair.Limits{SlotsPerOwner: connection.MaxExpensiveRequests}),
	}
	s.regexMatches = fair.NewSemaphore(fair.Limits{SlotsPerOwner: groupapi.MaxRegexMatches})
	security := netio.PortSecurity{UseTLS: config.UseTLS, AllowTLS12: config.AllowTLS12}
	if !config.AllowTLS12 {
		security.OldTLSHint = "the Kafka listener requires TLS 1.3; enable it in the client, " +
			"or set kafka_tls to allow_tls12"
	}
	addr, err := config.Listener.AddTCPPort(config.Listen, connHandler{s}, security)
	if err != nil {
		return nil, err
	}
	s.addr = addr
	s.service.Budgets().AddStallHandler(s.endStalledTransfers)
	return s, nil
}

// Addr returns the address of the port.
func (s *Server) Addr() netip.AddrPort { return s.addr }

// addConn registers a connection. It returns false if the server is draining.
func (s *Server) addConn(c *conn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.draining {
		return false
	}
	s.lastConnNumber++
	c.Socket.Number = s.lastConnNumber
	s.conns[c] = struct{}{}
	return true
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

// ForwardingPeriod is how long a broker should keep serving after it has transferred its leadership, if
// DisconnectProducers has found any. In the time beyond route.RedirectDelay, producers are sent to the new leaders.
const ForwardingPeriod = route.RedirectDelay + 500*time.Millisecond

// DisconnectProducers makes the producers whose batches a former leader forwards refresh their metadata, and reports
// whether there were any. Their connections close after the responses to the accepted requests. It does not block.
func (s *Server) DisconnectProducers() (hasProducers bool) {
	for _, c := range s.connections() {
		if c.apis.produce.needsForwarding.Load() {
			c.Socket.Drain()
			hasProducers = true
		}
	}
	return hasProducers
}

// Drain stops reading requests, ends all waits, and closes each connection once it has written the
// responses to its accepted requests. New connections are closed at once. Drain returns when no connection
// is left or ctx ends.
func (s *Server) Drain(ctx context.Context) {
	s.mu.Lock()
	s.draining = true
	s.mu.Unlock()
	conns := s.connections()
	for _, c := range conns {
		c.Socket.Drain()
	}
	for _, c := range conns {
		select {
		case <-c.done:
		case <-ctx.Done():
			return
		}
	}
}

// Run periodically closes the connections that have missed a deadline, have lost their client or have lost
// their session. It returns when ctx ends.
func (s *Server) Run(ctx context.Context) {
	ticker := time.NewTicker(connection.CheckInterval)
	defer ticker.Stop()
	var sessionChecks sync.WaitGroup
	defer sessionChecks.Wait()
	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		now := s.config.Group.NowOffCore()
		changedByTenant := make(map[string][]*conn)
		for _, c := range s.connections() {
			c.Socket.CheckProgress(now)
			if c.Client.NeedsSessionCheck() {
				changedByTenant[c.Client.Session.Tenant] = append(changedByTenant[c.Client.Session.Tenant], c)
			}
		}
		// Each tenant has its own goroutine, so that its rules cannot delay the revocations of others.
		for _, conns := range changedByTenant {
			sessionChecks.Go(func() {
				for _, c := range conns {
					c.Client.CheckSession()
				}
			})
		}
	}
}

// endStalledTransfers closes the connections that hold memory for which other clients wait, and that send
// their requests or read their responses too slowly. It is a service.StallHandler.
func (s *Server) endStalledTransfers(requests, responses *flow.Contention) {
	for _, c := range s.connections() {
		c.Client.CloseIfStalled(requests, responses)
	}
}

// EachShareConsumer calls yield for each stream that a connected share consumer fetches from. A consumer has the same
// member ID on all brokers.
func (s *Server) EachShareConsumer(yield func(streamID uint64, group string, memberID uint32)) {
	for _, c := range s.connections() {
		c.apis.shareFetch.EachStream(yield)
	}
}

// EmitMetrics calls emit with the Prometheus name and the value of each metric.
func (s *Server) EmitMetrics(emit func(name string, value float64)) {
	s.mu.Lock()
	open := len(s.conns)
	s.mu.Unlock()
	emit("felix_kafka_connections", float64(open))
	emit("felix_kafka_loop_requests_total", float64(s.loopRequests.Load()))
	emit("felix_kafka_protocol_errors_total", float64(s.protocolErrors.Load()))
	emit("felix_kafka_auth_failures_total", float64(s.authFailures.Load()))
	for _, key := range slices.Sorted(maps.Keys(apisByKey)) {
		emit(fmt.Sprintf("felix_kafka_requests_total{api=%q}", key.Name()), float64(s.requestCounts[key].Load()))
	}
}
