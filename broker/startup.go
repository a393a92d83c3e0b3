package broker

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"felix/affinity/platform"
	"felix/broker/api"
	"felix/broker/internal/admin"
	"felix/broker/internal/catalog/datadir"
	"felix/core/pace"
	"felix/replicate/peer"
)

// This file has the parts of a broker that work while Start is still running: progress reports,
// cancellation and the admin listener.

const (
	// startupLogInterval is how often the progress of a recovery is logged. A shorter recovery logs
	// nothing.
	startupLogInterval = 3 * time.Second
	// predecessorExitTimeout limits how long Start waits for a killed broker to exit. Afterwards,
	// Start reports the port or the data directory as in use.
	predecessorExitTimeout  = 30 * time.Second
	predecessorPollInterval = 5 * time.Millisecond
)

// StartupProgress describes what a starting broker is doing; see Config.OnStartupProgress.
type StartupProgress = api.StartupProgress

// A startupTracker records the progress of Start, and turns the end of Start's context into an error
// that stops the recovery. It is safe for concurrent use.
type startupTracker struct {
	ctx      context.Context
	elapsed  func() time.Duration
	onChange func(StartupProgress) // may be nil
	// latest is separate from mu, so that /ready responds even if onChange blocks.
	latest atomic.Pointer[StartupProgress]

	mu           sync.Mutex // held while onChange runs
	laneCount    int
	lanePercents map[uint64]int // by lane ID
	interruption error          // the first error that was returned to a recovery
	finished     bool
}

func newStartupTracker(
	ctx context.Context, elapsed func() time.Duration, onChange func(StartupProgress),
) *startupTracker {
	t := &startupTracker{ctx: ctx, elapsed: elapsed, onChange: onChange, lanePercents: map[uint64]int{}}
	t.latest.Store(&StartupProgress{Phase: api.PhaseStarting})
	return t
}

// progress returns the latest progress. It does not block.
func (t *startupTracker) progress() StartupProgress {
	p := *t.latest.Load()
	p.ElapsedSeconds = int64(t.elapsed() / time.Second)
	return p
}

// publishLocked makes p the latest progress. The caller holds mu.
func (t *startupTracker) publishLocked(p StartupProgress) {
	if t.finished || p == *t.latest.Load() {
		return
	}
	t.latest.Store(&p)
	if t.onChange != nil {
		t.onChange(t.progress())
	}
}

// advanceLocked publishes p, and returns an error if the recovery must stop. After finish it always
// returns nil, because a cluster member also opens lanes while it runs. The caller holds mu.
func (t *startupTracker) advanceLocked(p StartupProgress) error {
	if t.finished || t.interruption != nil {
		return t.interruption
	}
	t.publishLocked(p)
	if t.ctx.Err() != nil {
		t.interruption = fmt.Errorf("the broker was stopped (%w) while it was %s; the next start recovers all data",
			context.Cause(t.ctx), t.progress())
	}
	return t.interruption
}

// reportWaiting records why the broker is waiting for its cluster.
func (t *startupTracker) reportWaiting(reason string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.publishLocked(StartupProgress{Phase: api.PhaseWaitingForCluster, Detail: reason})
}

// expectLanes sets the number of lanes that will be recovered.
func (t *startupTracker) expectLanes(count int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.laneCount = count
}

// reportLane records the progress of one lane's recovery. All lanes have the same weight, because
// the size of a lane is unknown until its recovery has begun.
func (t *startupTracker) reportLane(lane uint64, done, total int) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lanePercents[lane] = percentOf(done, total)
	sum := 0
	for _, percent := range t.lanePercents {
		sum += percent
	}
	average := sum / max(t.laneCount, len(t.lanePercents))
	return t.advanceLocked(StartupProgress{Phase: api.PhaseRecoveringLog, Percent: average})
}

// reportShards records the progress of restoring the shards from the lanes.
func (t *startupTracker) reportShards(done, total int) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.advanceLocked(StartupProgress{Phase: api.PhaseRecoveringShards, Percent: percentOf(done, total)})
}

func percentOf(done, total int) int { return 100 * done / max(total, 1) }

// finish ends the reports. It returns the error that has stopped the recovery, or nil.
func (t *startupTracker) finish() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.finished = true
	return t.interruption
}

// logPeriodically logs the progress every startupLogInterval until stop is called.
func (t *startupTracker) logPeriodically(log *slog.Logger) (stop func()) {
	quit := make(chan struct{})
	var logging sync.WaitGroup
	logging.Go(func() {
		for ticks := time.Tick(startupLogInterval); ; {
			select {
			case <-ticks:
			case <-quit:
				return
			}
			// retryWhileWaiting logs the reasons for waiting.
			if p := t.progress(); p.Phase != api.PhaseWaitingForCluster {
				log.Info("startup: " + p.String())
			}
		}
	})
	return func() {
		close(quit)
		logging.Wait()
	}
}

// awaitKilledPredecessor waits until the previous broker of the data directory has exited, if that
// broker is exiting. kill(2) returns at once, but the process keeps its ports and its locks until
// the kernel has finished its disk writes and freed its memory.
func (b *Broker) awaitKilledPredecessor(ctx context.Context) error {
	pid := datadir.LastOwnerPID(b.config.DataDir)
	for pid > 0 && platform.IsProcessExiting(pid) && b.uptime() < predecessorExitTimeout {
		if !pace.Sleep(ctx, predecessorPollInterval) {
			return fmt.Errorf("wait for the previous broker (pid %d) to exit: %w", pid, context.Cause(ctx))
		}
	}
	return nil
}

// openAdminListener starts the admin listener, if one is needed. It serves only the probes until
// it is activated.
func (b *Broker) openAdminListener() (err error) {
	c := &b.config
	socket, problem := b.adminSocketPath()
	if problem != "" {
		b.log.Warn(problem)
	}
	if !c.adminAddr.IsValid() && socket == "" {
		return nil
	}
	var secure *tls.Config
	if c.adminAddr.IsValid() && !c.adminAddr.Addr().IsLoopback() {
		secure = b.credentials.tlsConfig()
		b.credentials.startupCert, err = b.startupCertificate()
		if err != nil {
			return fmt.Errorf("create a certificate for the admin listener: %w", err)
		}
	}
	b.admin, err = admin.Listen(admin.Config{
		Network:         b.network,
		ListenAddr:      c.adminAddr,
		TLS:             secure,
		SocketPath:      socket,
		StartupProgress: b.startup.progress,
		Logger:          c.Logger,
	})
	if err != nil {
		return err
	}
	b.admin.Start()
	if c.OnAdminListening != nil {
		c.OnAdminListening(b.startingInfo(socket))
	}
	return nil
}

// startingInfo returns the ReadyInfo of a broker that has only its admin listener so far.
func (b *Broker) startingInfo(socket string) ReadyInfo {
	info := ReadyInfo{
		Starting:    true,
		Listen:      b.config.listenAddr.String(),
		Ports:       []uint16{},
		AdminSocket: socket,
		PID:         os.Getpid(),
	}
	if addr := b.AdminAddr(); addr.IsValid() {
		info.Admin = addr.String()
	}
	info.CAFile = filepath.Join(b.dir.Path(), "tls", "cert.pem")
	if configured := b.credentials.cert.Load(); configured != nil {
		info.CAFile = configured.file
	}
	return info
}

// startupCertificate returns the certificate that the admin listener presents until the catalog
// shows whether this broker belongs to a cluster. Clients that trusted the broker before its restart
// trust this certificate too. A new broker gets a temporary self-signed certificate. No file is
// written, because tls/cert.pem must not name a root that the broker will not use.
func (b *Broker) startupCertificate() (*certificate, error) {
	if configured := b.credentials.cert.Load(); configured != nil {
		return configured, nil
	}
	// Later steps of the startup report files that cannot be read.
	peerHost := stripPort(cmp.Or(b.config.Cluster.Advertise, b.config.Cluster.Listen))
	if identity, err := b.dir.ReadClusterIdentity(); err == nil {
		if cert, err := b.newClusterCertificate(identity, peerHost); err == nil {
			return cert, nil
		}
	}
	if ca, _ := b.dir.ReadRestoredCA(); ca != nil {
		return b.newRestoredCertificate(ca)
	}
	dir := filepath.Join(b.dir.Path(), "tls")
	if pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")); err == nil {
		return &certificate{keyPair: pair}, nil
	}
	pair, err := b.issueServerCertificate(peer.Authority{}, peerHost)
	if err != nil {
		return nil, err
	}
	return &certificate{keyPair: *pair}, nil
}
