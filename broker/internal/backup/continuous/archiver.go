package continuous

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/backup/cut"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/shard/route"
	"felix/core/pace"
)

const (
	// tickInterval limits the time until a broker notices that it has gained or lost the leadership of the catalog.
	tickInterval = time.Second
	// maxAttempts limits the temporary failures that a request outlasts. The pauses add up to several elections.
	maxAttempts = 12
)

var retryBackoff = pace.Backoff{Min: 50 * time.Millisecond, Max: time.Second}

// Ownership is the part of bucket.Bucket that permits uploads.
type Ownership interface {
	Record() bucket.Record
	Writable() (bucket.Timeline, error)
	Confirm(context.Context) (bucket.Timeline, error)
	EndTimeline(context.Context, bucket.Timeline) error
	Changed() <-chan struct{}
}

// Config holds the dependencies of an Archiver. Its functions must be safe for concurrent use.
type Config struct {
	Settings  bucket.Settings // with defaults
	Store     objstore.Store
	Ownership Ownership
	Catalog   *catalog.Catalog
	Node      *cluster.LocalNode
	Cuts      *cut.Service
	// ObjectBytes is the uncompressed size at which an object is full. At most four objects are uploaded at a time.
	ObjectBytes int
	Random      func() uint64
	Now         func() time.Time     // the cluster's wall clock
	Elapsed     func() time.Duration // a monotonic clock
	Log         *slog.Logger
}

// An Archiver is one broker's part of the continuous backup. It is safe for concurrent use.
type Archiver struct {
	config     Config
	uploader   *uploader
	controller atomic.Pointer[controller]          // nil unless this broker leads the catalog
	calls      route.LongCalls[uint64, callResult] // the calls of other brokers, by poll.ID
	status     statusTracker
	wake       chan struct{}
	isDraining atomic.Bool // true from BeginDrain until the final round has ended
}

// New returns an Archiver, which does nothing until Run is called. Call it before the lanes accept writes.
func New(config Config) *Archiver {
	a := &Archiver{config: config, wake: make(chan struct{}, 1)}
	a.status.elapsed = config.Elapsed
	a.calls.Lease = callLease
	a.calls.Silence = config.Node.LinkSilence // The requests can wait for bulk data on a slow link.
	a.uploader = newUploader(&a.config, &a.status)
	return a
}

// Run serves both roles until ctx ends. It returns after all uploads have ended and all pins have been released.
func (a *Archiver) Run(ctx context.Context) {
	a.calls.Open(ctx)
	defer a.uploader.close()
	defer a.calls.Close()
	ticker := time.NewTicker(min(tickInterval, a.config.Settings.BackupInterval))
	defer ticker.Stop()
	// Every broker keeps the controller's two goroutines, so that its idle state does not depend on its role.
	loops := make(chan func())
	var workers sync.WaitGroup
	defer workers.Wait()
	defer close(loops)
	for range 2 {
		workers.Go(func() {
			for loop := range loops {
				loop()
			}
		})
	}
	var current term
	stopController := func() {}
	for ctx.Err() == nil {
		changed := a.config.Ownership.Changed()
		a.status.setTimeline(a.config.timeline())
		if next := a.config.localTerm(); next != current {
			stopController()
			current = next
			stopController = a.startController(ctx, current, loops)
		}
		a.uploader.expire()
		select {
		case <-ctx.Done():
		case <-ticker.C:
		case <-changed:
		case <-a.wake:
		}
	}
	stopController()
}

// startController runs the controller of a term, unless the term is zero. stop waits until it has ended.
func (a *Archiver) startController(ctx context.Context, t term, loops chan<- func()) (stop func()) {
	if t == (term{}) {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	c := newController(a, t, ctx.Done())
	for _, loop := range []func(context.Context){c.run, c.verifyPeriodically} {
		c.tasks.Add(1)
		loops <- func() {
			defer c.tasks.Done()
			loop(ctx)
		}
	}
	a.controller.Store(c)
	return func() {
		a.controller.Store(nil)
		cancel()
		c.tasks.Wait()
	}
}

// BackUp checks that the objects of the newest point exist, and blocks until a point has every write that was acknowledged
// before the call. With base, it also waits until every chain has been replaced by a new base. It may be called on any
// broker. If ctx ends, the uploads continue, and another call joins the unfinished bases.
func (a *Archiver) BackUp(ctx context.Context, base bool) (Status, error) {
	err := a.requestPoint(ctx, pointRequest{Verify: true, Base: base})
	return a.Status(), err
}

// requestPoint sends a request to the controller, and repeats it if the controller changes.
func (a *Archiver) requestPoint(ctx context.Context, r pointRequest) error {
	timeline, err := a.config.writableTimeline(ctx)
	if err != nil {
		return err
	}
	a.status.setTimeline(timeline)
	var pause time.Duration
	for attempt := 1; ; attempt++ {
		var latest report
		var err error = errNotController
		if node := a.config.Node.LeaderOf(cluster.CatalogLane); node != 0 {
			latest, err = pointMethod.call(ctx, a, node, r)
		}
		if err == nil {
			a.status.accept(latest)
		}
		if !isTemporary(err) || attempt == maxAttempts {
			return err
		}
		if !a.config.Node.ReachesQuorum() {
			return errNoQuorum
		}
		pause = retryBackoff.Next(pause)
		if !pace.Sleep(ctx, pause) {
			return errors.Join(ctx.Err(), err)
		}
	}
}

// servePoint is the controller's side of requestPoint.
func (a *Archiver) servePoint(ctx context.Context, r pointRequest) (report, error) {
	c := a.controller.Load()
	if c == nil || c.term != a.config.localTerm() {
		pace.Wake(a.wake)
		return report{}, errNotController
	}
	err := c.awaitPoint(ctx, r)
	return a.status.report(), err
}

// forEach calls f concurrently for all items, and waits for all calls. It prefers an error that is not temporary.
func forEach[T any](items []T, f func(T) error) (err error) {
	errs := make([]error, len(items))
	var calls sync.WaitGroup
	for i, item := range items {
		calls.Go(func() { errs[i] = f(item) })
	}
	calls.Wait()
	for _, next := range errs {
		if next != nil && (err == nil || isTemporary(err)) {
			err = next
		}
	}
	return err
}
