package broker

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/backup/cut"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/cluster"
	"felix/broker/internal/cluster/balancer"
	"felix/broker/internal/cluster/mover"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/membership"
	"felix/broker/internal/monitor"
	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/reclaim/purge"
	"felix/broker/internal/service"
	"felix/broker/internal/transaction/coordinator"
	"felix/netio/sockets"
)

// DefaultName is the name of the tenant and of the namespace that every broker starts with.
const DefaultName = "default"

// ErrClosed is returned by methods of a Broker that is closed.
var ErrClosed = errors.New("the broker is closed")

// A Broker is a running broker. Its methods may be called from any goroutine.
type Broker struct {
	unstableHandle
	*environment

	lifecycle lifecycle
	startup   *startupTracker
	tasks     *taskGroup
	closeOnce sync.Once
	closeErr  error

	// These parts belong to this package. They exist before the first phase of start.
	cores       *coreSet
	credentials *credentials
	auth        *authenticator
	listeners   *listeners
	objects     *objectStorage
	reloader    *reloader
	reporter    *reporter

	// The phases of start create these components. After a failed start, the later ones are nil.
	membership   *membership.Membership
	store        *datadir.Store
	catalog      *catalog.Catalog
	node         *cluster.LocalNode
	disk         *diskMeter
	audit        *auditWriter
	service      *service.Service
	transactions *coordinator.Coordinator
	kafkaGroups  *groups.Coordinator
	cuts         *cut.Service
	balancer     *balancer.Balancer
	mover        *mover.Mover
	cleaner      *compaction.Cleaner
	monitor      *monitor.Monitor
	storage      *purge.Manager
}

// Start starts a broker and returns once clients can connect. The caller must close the broker.
//
// If config is invalid, the error lists every problem with its value and a remedy. ctx limits only
// the startup, which can take long while the broker recovers its data or waits for its cluster. If
// ctx ends first, Start returns an error that wraps context.Cause(ctx), and the next start recovers
// the data. Cancelling ctx later has no effect.
func Start(ctx context.Context, config Config) (*Broker, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	checked, err := config.check()
	if err != nil {
		return nil, err
	}
	env, err := newEnvironment(checked, sockets.FromContext(ctx))
	if err != nil {
		return nil, err
	}
	b := newBroker(env)
	b.startup = newStartupTracker(ctx, b.uptime, config.OnStartupProgress)
	stopLogging := b.startup.logPeriodically(b.log)
	err = b.start(ctx)
	stopLogging()
	err = cmp.Or(b.startup.finish(), err) // otherwise every lane would report the interruption
	if err != nil {
		b.Close()
		return nil, err
	}
	b.lifecycle.advance(stateServing)
	b.logUnfinalizedUpgrade()
	b.serveHTTP()
	return b, nil
}

// newBroker returns a broker whose parts are connected, but have not opened or started anything.
func newBroker(env *environment) *Broker {
	b := &Broker{environment: env, tasks: newTaskGroup()}
	b.cores = &coreSet{environment: env}
	b.credentials = &credentials{environment: env}
	b.auth = &authenticator{environment: env, broker: b}
	b.auth.guardListeners()
	b.listeners = &listeners{environment: env, cores: b.cores, credentials: b.credentials, auth: b.auth}
	b.objects = &objectStorage{environment: env}
	b.reloader = newReloader(b)
	b.reporter = &reporter{environment: env, broker: b}
	b.unstableHandle = b.reporter.newUnstableHandle()
	return b
}

// livenessStallLimit is how long a core may be stalled before Live returns false.
const livenessStallLimit = 10 * time.Second

// Live is a liveness check. It returns false if a core has been stalled for 10 s, in which case the
// broker should be restarted. Conditions that a restart cannot fix, such as a full or slow disk or
// a lost quorum, do not affect it. It does not block.
func (b *Broker) Live() bool { return b.monitor.LongestCoreStall() < livenessStallLimit }

// Drain shuts the broker down gracefully. In a cluster it first transfers the leadership of its
// lanes to other brokers. It then rejects new requests, completes those already accepted, and
// closes all client connections. It returns an error if ctx ends or Config.DrainTimeout expires
// first. The admin listener keeps running, and the caller must still call Close.
//
// With an object store, Drain ends with a backup, for which it reserves a quarter of the time. It
// returns an error if that backup fails.
func (b *Broker) Drain(ctx context.Context) error {
	if !b.lifecycle.advance(stateDraining) {
		return ErrClosed
	}
	start := b.uptime()
	err := b.objects.drainAndBackUp(ctx, b.reloader.currentConfig().DrainTimeout, b.drainWithin)
	b.lifecycle.drainDurationMillis.Store(max(1, (b.uptime() - start).Milliseconds()))
	return err
}

// drainWithin transfers the leadership and drains the clients.
func (b *Broker) drainWithin(ctx context.Context, limit time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	start := b.uptime()
	b.membership.TransferLeadership(ctx)
	b.listeners.forwardKafkaBatches(ctx, b.membership.Node(), limit/2-(b.uptime()-start))
	err := b.listeners.drainClients(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		return fmt.Errorf("draining did not finish within %v (shutdown_drain_timeout_ms); "+
			"the remaining connections are closed", limit)
	}
	return err
}

// Close stops the broker without waiting for its clients. It returns after all of the broker's
// goroutines have ended and a temporary data directory has been removed. Further calls wait for the
// first call and return the same error.
func (b *Broker) Close() error {
	b.closeOnce.Do(func() { b.closeErr = b.stop() })
	return b.closeErr
}

// stop releases the components that exist. It reverses the order of start, so that nothing posts to an event loop that
// has stopped.
func (b *Broker) stop() error {
	b.lifecycle.advance(stateClosed)
	err := b.listeners.close()
	if b.monitor != nil {
		b.monitor.Close()
	}
	if b.storage != nil {
		b.storage.Close()
	}
	b.tasks.stop()
	if b.membership != nil {
		err = errors.Join(err, b.membership.Close())
	}
	b.auth.close()
	err = errors.Join(err, b.cores.close(b.store))
	b.objects.close()
	if b.dir != nil {
		err = errors.Join(err, b.dir.Close())
	}
	return err
}

// Addr returns the address that clients connect to, over QUIC or TCP. All listening cores share
// this port.
func (b *Broker) Addr() netip.AddrPort { return b.listeners.clients.Addr() }

// Ports returns the dedicated port of each listening core, in core order. It is empty if the broker
// listens only on the shared port.
func (b *Broker) Ports() []uint16 { return b.listeners.clients.DedicatedPorts() }

// AdminAddr returns the address of the admin listener, or the zero AddrPort if it is disabled.
func (b *Broker) AdminAddr() netip.AddrPort { return b.listeners.adminAddr() }

// CertificatePEM returns a copy of the broker's certificate chain in PEM form. For a development
// certificate or a cluster's own CA, a client can use it as its trusted root.
func (b *Broker) CertificatePEM() []byte {
	return append([]byte(nil), b.credentials.cert.Load().trustPEM...)
}

// CAFile returns the path of a file that contains CertificatePEM.
func (b *Broker) CAFile() string { return b.credentials.cert.Load().file }

// DataDir returns the absolute path of the data directory.
func (b *Broker) DataDir() string { return b.dir.Path() }

// MemoryBudget returns the effective memory budget in bytes.
func (b *Broker) MemoryBudget() int64 { return b.memoryBudget }

// Cores returns the number of cores, and whether they are pinned to CPUs.
func (b *Broker) Cores() (n int, pinned bool) { return len(b.cores.hosts), b.config.CoreShards > 0 }
