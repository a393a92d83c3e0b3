package bucket

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/objstore"
	"felix/core/pace"
)

const (
	// Unless a broker is the owner, the pause between two listings of the claims grows from the minimum to the backup
	// interval, or to the maximum.
	minConfirmInterval = 100 * time.Millisecond
	maxConfirmInterval = 10 * time.Second
	// An owner lists the claims once in ownerIntervals of those intervals, and at least ownerIntervals times per lease.
	ownerIntervals = 3
	// lease is how long a broker may write after it has sent a request that confirmed the ownership.
	lease = time.Minute
)

// Catalog is the part of catalog.Catalog that a Bucket uses.
type Catalog interface {
	RequireQuorum(ctx context.Context) error
}

// A RecordStore keeps the cluster's Record in the catalog; see catalog.BucketOwnership.
type RecordStore interface {
	Record() Record
	Changed() <-chan struct{}
	MayClaim() bool
	Swap(ctx context.Context, old, next Record) error
}

// ErrRecordChanged is the error of RecordStore.Swap if the catalog has another record than the caller expects.
var ErrRecordChanged = fmt.Errorf("%w: the cluster's timeline has just changed; see `felix bucket status`", ErrRejected)

// Config configures a Bucket. All fields are required.
type Config struct {
	Store    *objstore.Client
	Settings Settings
	Random   func() uint64        // for new timelines
	Elapsed  func() time.Duration // a monotonic clock
	Log      *slog.Logger
}

// A Bucket tracks whether a broker's cluster owns the prefix. It is safe for concurrent use. Only the methods that
// take a context block, so the others may be called on an event loop.
type Bucket struct {
	cfg      Config
	location string
	catalog  Catalog
	records  RecordStore
	listings atomic.Uint64

	mu        sync.Mutex
	seen      observation
	announced Status        // when changed was created
	changed   chan struct{} // see Changed
}

// New returns a Bucket, which is in StateConfirming until Attach and Run are called.
func New(cfg Config) *Bucket {
	cfg.Settings = cfg.Settings.WithDefaults()
	return &Bucket{cfg: cfg, location: cfg.Store.Location().String(), changed: make(chan struct{})}
}

// Attach sets the catalog. It must be called before other goroutines use b.
func (b *Bucket) Attach(catalog Catalog, records RecordStore) {
	b.catalog, b.records = catalog, records
}

// Store returns the store, which does not itself check the ownership.
func (b *Bucket) Store() *objstore.Client { return b.cfg.Store }

// Settings returns the settings with their defaults.
func (b *Bucket) Settings() Settings { return b.cfg.Settings }

// Record returns the record that this broker's catalog has applied.
func (b *Bucket) Record() Record { return b.records.Record() }

// Changed returns a channel that is closed at the next change of the state or the timeline.
func (b *Bucket) Changed() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.changed
}

// Status returns the current status.
func (b *Bucket) Status() Status {
	s, seen := b.ownership()
	s.Store = b.cfg.Store.Stats()
	if seen == nil {
		return s
	}
	for _, t := range seen.claims {
		if t.Compare(s.Timeline) < 0 && !b.Record().MaySweep(t) {
			s.Inherited = append(s.Inherited, t)
		}
	}
	return s
}

// ownership returns the status without Store and Inherited, and the last listing or nil.
func (b *Bucket) ownership() (Status, *listing) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.ownershipLocked(), b.seen.listing
}

func (b *Bucket) ownershipLocked() Status {
	if b.catalog == nil {
		return Status{State: StateConfirming, Reason: "the broker is starting", Location: b.location}
	}
	r := b.Record()
	s := Status{Location: b.location, Timeline: r.Timeline, RestoredFrom: r.RestoredFrom}
	s.State, s.Reason = evaluate(r, b.location, b.seen, b.cfg.Elapsed())
	return s
}

// Writable returns the timeline under which the broker may write now, or an error that wraps ErrNotOwner.
func (b *Bucket) Writable() (Timeline, error) {
	s, _ := b.ownership()
	if s.State != StateOwner {
		return Timeline{}, s.err()
	}
	return s.Timeline, nil
}

// Run claims the prefix when that is due, and confirms the ownership until ctx ends.
func (b *Bucket) Run(ctx context.Context) {
	interval := min(max(b.cfg.Settings.BackupInterval, minConfirmInterval), maxConfirmInterval)
	backoff := pace.Backoff{Min: minConfirmInterval, Max: interval}
	var pause time.Duration
	for {
		_, err := b.Confirm(ctx)
		if err == nil {
			pause = 0
		} else {
			pause = backoff.Next(pause)
		}
		select {
		case <-time.After(cmp.Or(pause, min(ownerIntervals*interval, lease/ownerIntervals))):
		case <-b.records.Changed():
			pause = 0
		case <-ctx.Done():
			return
		}
	}
}

// Confirm is like Writable, but lists the claims first, and fails if the store does not respond. It also claims a free
// prefix if that is due.
func (b *Bucket) Confirm(ctx context.Context) (Timeline, error) {
	if err := b.refresh(ctx); err != nil {
		return Timeline{}, fmt.Errorf("%w: %w", ErrUnconfirmed, err)
	}
	return b.Writable()
}

// refresh lists the claims, and repeats that for as long as the catalog's record changes meanwhile.
func (b *Bucket) refresh(ctx context.Context) error {
	for {
		l, err := b.list(ctx)
		if err == nil && l.record.isNew() {
			err = b.advanceFirstClaim(ctx, l)
		}
		if l != nil && !l.isValidFor(b.Record()) {
			continue
		}
		if ctx.Err() == nil || err == nil {
			b.observe(l, err)
		}
		return err
	}
}

func (b *Bucket) list(ctx context.Context) (*listing, error) {
	l := &listing{sequence: b.listings.Add(1), record: b.Record(), sentAt: b.cfg.Elapsed()}
	claims, err := Claims(ctx, b.cfg.Store)
	if err == nil && len(claims) == 0 && l.record.isNew() {
		claims, err = WithUnclaimed(ctx, b.cfg.Store, nil) // a prefix with data is not free
	}
	l.claims = claims
	l.bucketIsAbsent = errors.Is(err, objstore.ErrNoBucket)
	if err != nil && !l.bucketIsAbsent {
		return nil, err
	}
	return l, nil
}

// advanceFirstClaim takes the next step of a new cluster's claim or of a pending one, if there is one.
func (b *Bucket) advanceFirstClaim(ctx context.Context, l *listing) error {
	r := l.record
	switch state, _ := l.evaluate(b.location); {
	case state == StateForeign:
		return b.catalog.RequireQuorum(ctx) // the claim may be the cluster's own, and newer than this broker's catalog
	case state != StateUnclaimed || !b.records.MayClaim():
		return nil
	case !r.Pending:
		return b.records.Swap(ctx, r,
			Record{Timeline: Timeline{1, b.cfg.Random()}, Location: b.location, Pending: true})
	}
	if err := putClaim(ctx, b.cfg.Store, r.Timeline); err != nil {
		return err
	}
	next := r
	next.Location = b.location
	next.Pending = false
	return b.records.Swap(ctx, r, next)
}

// EndTimeline starts the timeline after current, so that the points and objects of current stay until Release. It does
// nothing if the cluster has already left current.
func (b *Bucket) EndTimeline(ctx context.Context, current Timeline) error {
	r := b.Record()
	if r.Timeline != current {
		return nil
	}
	if _, err := b.Confirm(ctx); err != nil {
		return err
	}
	return b.records.Swap(ctx, r, r.WithNextTimeline(b.cfg.Random()))
}

// observe stores the result of an attempt, and announces a change. l is nil if the listing has failed.
func (b *Bucket) observe(l *listing, err error) {
	b.mu.Lock()
	before := b.ownershipLocked() // differs from the announced status if the lease has expired
	b.seen.err = err
	if last := b.seen.listing; l != nil && (last == nil || l.sequence > last.sequence || !last.isValidFor(b.Record())) {
		b.seen.listing = l
	}
	s := b.ownershipLocked()
	isNews := s.State != b.announced.State || s.Timeline != b.announced.Timeline
	if isNews || s.State != before.State {
		close(b.changed)
		b.changed = make(chan struct{})
		b.announced = s
	}
	b.mu.Unlock()

	switch {
	case !isNews || s.State == StateUnclaimed || s.State == StateConfirming:
	case s.State == StateOwner:
		b.cfg.Log.Info("bucket: the cluster owns the prefix", "location", b.location, "timeline", s.Timeline)
	default:
		b.cfg.Log.Warn("bucket: nothing is uploaded: "+s.Reason, "state", string(s.State))
	}
}

// Check tests all four operations. It fails without writing if the cluster neither owns the prefix nor can claim it.
func (b *Bucket) Check(ctx context.Context) error {
	if err := b.refresh(ctx); err != nil {
		return err
	}
	s, _ := b.ownership()
	if s.State != StateOwner && s.State != StateUnclaimed && s.State != StateConfirming {
		return s.err()
	}
	_, err := Probe(ctx, b.cfg.Store)
	return err
}

// TakeOver makes the cluster the owner of this broker's prefix, with the checks of the function TakeOver. It changes
// nothing if the cluster already is the owner.
func (b *Bucket) TakeOver(ctx context.Context, force bool) (Timeline, error) {
	if err := b.prepareCommand(ctx); err != nil {
		return Timeline{}, err
	}
	r := b.Record()
	if t, err := b.Writable(); err == nil {
		return t, nil
	}
	next, err := TakeOver(ctx, b.cfg.Store, r, TakeOverOptions{Force: force, BackupInterval: b.cfg.Settings.BackupInterval})
	if err != nil {
		return Timeline{}, err
	}
	if err := b.records.Swap(ctx, r, next); err != nil {
		return Timeline{}, err
	}
	return b.Confirm(ctx)
}

// Release allows the sweeper to delete the points of all earlier timelines, and their objects that the cluster does
// not refer to. It is rejected until the cluster's own timeline has a point, so that a backup always exists.
func (b *Bucket) Release(ctx context.Context) error {
	if err := b.prepareCommand(ctx); err != nil {
		return err
	}
	r := b.Record()
	if _, err := b.Writable(); err != nil {
		return fmt.Errorf("release earlier timelines: %w: %w", ErrRejected, err)
	}
	if len(b.Status().Inherited) == 0 {
		return nil
	}
	lastPoint, err := lastModified(ctx, b.cfg.Store, r.Timeline.PointsPrefix())
	if err != nil {
		return err
	}
	if lastPoint.IsZero() {
		return fmt.Errorf("release earlier timelines: %w: timeline %s has no backup yet; run `felix bucket backup` first",
			ErrRejected, r.Timeline)
	}
	next := r
	next.Released = r.Timeline
	return b.records.Swap(ctx, r, next)
}

// prepareCommand brings the catalog and the state up to date.
func (b *Bucket) prepareCommand(ctx context.Context) error {
	if err := b.catalog.RequireQuorum(ctx); err != nil {
		return err
	}
	return b.refresh(ctx)
}
