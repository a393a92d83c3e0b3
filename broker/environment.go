package broker

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"sync/atomic"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/catalog/datadir"
	"felix/core/pace"
	"felix/netio/sockets"
)

// An environment holds the values that all parts of a broker share. Only Start changes it.
type environment struct {
	config    checkedConfig // the configuration at startup; see reloader.currentConfig
	log       *slog.Logger
	network   sockets.Network
	startTime time.Time
	systemNow func() time.Time // the system's wall clock; config.Now is the brokerClock
	clocks    *clocks.Table
	// skippedNanos is added to the uptime. It is zero except in tests; see unstable.AdvanceUptime.
	skippedNanos atomic.Int64

	memoryBudget int64 // in bytes
	tenants      *quota.Table

	dir      *datadir.Dir
	identity datadir.NodeIdentity
}

// newEnvironment starts the broker's clocks and divides its memory. It does not open the data directory.
func newEnvironment(config checkedConfig, network sockets.Network) (*environment, error) {
	budget, err := resolveMemoryBudget(config.MemoryBudget, config.Limits.IngressBytes, config.Log.CleanerMemoryBytes)
	if err != nil {
		return nil, err
	}
	e := &environment{
		config:       config,
		log:          cmp.Or(config.Logger, slog.New(slog.DiscardHandler)),
		network:      network,
		startTime:    time.Now(),
		systemNow:    config.Now,
		memoryBudget: budget,
		tenants:      quota.NewTable(budget),
	}
	if e.systemNow == nil {
		e.systemNow = time.Now
	}
	e.config.Now = newBrokerClock(e.systemNow, e.uptime, e.log).now
	e.clocks = clocks.NewTable(randomUint64(), e.uptime)
	return e, nil
}

// openDataDir locks the data directory and reads the broker's identity. It creates both if necessary.
func (e *environment) openDataDir() (err error) {
	e.dir, err = datadir.Open(e.config.DataDir, e.config.effectiveBuild().Versions)
	if err != nil {
		return err
	}
	e.identity, err = e.dir.NodeIdentity()
	if err != nil {
		return err
	}
	e.identity.Name = cmp.Or(e.config.Cluster.Name, e.identity.Name)
	return nil
}

// awaitKilledPredecessor waits until the previous broker of the data directory has exited, if that
// broker is exiting. kill(2) returns at once, but the process keeps its ports and its locks until
// the kernel has finished its disk writes and freed its memory.
func (e *environment) awaitKilledPredecessor(ctx context.Context) error {
	pid := datadir.LastOwnerPID(e.config.DataDir)
	for pid > 0 && platform.IsProcessExiting(pid) && e.uptime() < predecessorExitTimeout {
		if !pace.Sleep(ctx, predecessorPollInterval) {
			return fmt.Errorf("wait for the previous broker (pid %d) to exit: %w", pid, context.Cause(ctx))
		}
	}
	return nil
}

// uptime returns the monotonic time since the broker started. It is the clock of the event loops.
func (e *environment) uptime() time.Duration {
	return time.Since(e.startTime) + time.Duration(e.skippedNanos.Load())
}

// clusterNow returns the time for credentials and delivery times, which other brokers also evaluate. It differs
// from config.Now only while a majority of the cluster contradicts this broker's clock.
func (e *environment) clusterNow() time.Time { return e.clocks.ClusterTime(e.config.Now()) }
