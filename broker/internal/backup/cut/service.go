package cut

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/lane"
	"felix/broker/internal/shard/route"
	"felix/core/silence"
	"felix/replicate"
	"felix/wal"
)

const (
	// Lease is the time after its last use at which a part is dropped. It outlasts the slowest phase of Take.
	Lease = 3 * route.CallTimeout
	// maxParts limits the parts that a broker keeps. Further parts are rejected.
	maxParts = 4096
	// restFactor is the ratio of the rest after a hold to the duration of that hold.
	restFactor = 4
)

var (
	errUnknownPart = errors.New("the snapshot has expired, or its broker has restarted; try again")
	errResting     = errors.New("another backup has just delayed the writes; try again")
)

// Config holds the dependencies of a Service. Its functions must be safe for concurrent use.
type Config struct {
	Catalog *catalog.Catalog
	Hosts   []*shard.Host
	Node    *cluster.LocalNode // must serve Method
	Random  func() uint64
	Elapsed func() time.Duration // a monotonic clock
}

// A Service takes cuts, and contributes the lanes of its broker to the cuts of other brokers. It is safe for concurrent
// use. Its methods must not be called on an event loop.
type Service struct {
	config Config

	mu        sync.Mutex
	parts     map[uint64]*localPart // by token
	restUntil time.Duration
	// holder is the first token of the latest hold, which began at heldAt.
	holder uint64
	heldAt time.Duration
}

// A localPart is a part on the broker that leads its lane. Service.mu guards it.
type localPart struct {
	previous  *wal.Snapshot
	hold      *lane.Hold // nil until the part is prepared
	pin       *wal.Pin   // nil until the hold is released
	stopLease func()
}

// New returns a Service, which needs no goroutine while it is idle.
func New(config Config) *Service {
	return &Service{config: config, parts: map[uint64]*localPart{}}
}

// Omit makes the pin of a future part on this broker omit the data of previous, as wal.Lane.PinOffCore describes.
func (s *Service) Omit(token uint64, previous *wal.Snapshot) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	p, err := s.ensureLocked(token)
	if err == nil {
		p.previous = previous
	}
	return err
}

// Claim returns the pin of a part on this broker, and the pinned log. The caller must release the pin. Both results are
// nil if no cut has pinned the part.
func (s *Service) Claim(token uint64) (*wal.Pin, *wal.Lane) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.parts[token]
	if p == nil || p.pin == nil {
		return nil, nil
	}
	p.stopLease()
	delete(s.parts, token)
	return p.pin, p.hold.Log()
}

func (s *Service) ensureLocked(token uint64) (*localPart, error) {
	if p := s.parts[token]; p != nil {
		return p, nil
	}
	if len(s.parts) >= maxParts {
		return nil, fmt.Errorf("backups are reading %d lanes of this broker; try again", maxParts)
	}
	p := &localPart{stopLease: s.startLease(token)}
	s.parts[token] = p
	return p, nil
}

func (s *Service) startLease(token uint64) (stop func()) {
	return silence.AfterFunc(Lease, s.config.Node.LinkSilence, func() { s.drop([]Part{{Token: token}}) })
}

// use renews the lease of a prepared part, and returns a copy of its state.
func (s *Service) use(part Part) (localPart, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.parts[part.Token]
	if p == nil || p.hold == nil {
		return localPart{}, errUnknownPart
	}
	p.stopLease()
	p.stopLease = s.startLease(part.Token)
	return *p, nil
}

// update changes a part, unless it has been dropped.
func (s *Service) update(part Part, change func(*localPart)) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	p := s.parts[part.Token]
	if p == nil {
		return errUnknownPart
	}
	change(p)
	return nil
}

// forEachPart calls f concurrently, so that a busy loop does not delay the other lanes. It returns the first error.
func forEachPart(parts []Part, f func(Part) error) error {
	var calls errgroup.Group
	for _, part := range parts {
		calls.Go(func() error {
			switch err := f(part); {
			case err == nil:
				return nil
			case part.Lane == replicate.CatalogLane:
				return fmt.Errorf("the catalog: %w", err)
			default:
				return fmt.Errorf("lane %d: %w", part.Lane, err)
			}
		})
	}
	return calls.Wait()
}

// prepare does the work that would otherwise prolong the holds, and returns the remaining rest. It may be repeated.
func (s *Service) prepare(parts []Part) (rest time.Duration, err error) {
	err = forEachPart(parts, s.preparePart)
	s.mu.Lock()
	defer s.mu.Unlock()
	return max(0, s.restUntil-s.config.Elapsed()), err
}

func (s *Service) preparePart(part Part) error {
	var ln *shard.Lane
	for _, host := range s.config.Hosts {
		ln = cmp.Or(ln, host.FindLaneOffCore(part.Lane))
	}
	if ln == nil {
		return model.ErrNotLeader
	}
	s.mu.Lock()
	p, err := s.ensureLocked(part.Token)
	if err != nil || p.hold != nil {
		s.mu.Unlock()
		return err
	}
	previous := p.previous
	s.mu.Unlock()
	hold, err := ln.NewHoldOffCore(previous)
	if err != nil {
		return err
	}
	return s.update(part, func(p *localPart) { p.hold = cmp.Or(p.hold, hold) })
}

func (s *Service) hold(parts []Part, limit time.Duration) error {
	if len(parts) == 0 {
		return nil
	}
	if err := s.beginRest(parts[0].Token, limit); err != nil {
		return err
	}
	return forEachPart(parts, func(part Part) error {
		p, err := s.use(part)
		if err != nil {
			return err
		}
		return p.hold.BeginOffCore(limit)
	})
}

// beginRest rejects other holds until after the rest that a hold needs if it reaches its limit.
func (s *Service) beginRest(holder uint64, limit time.Duration) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.config.Elapsed()
	switch {
	case s.parts[holder] == nil:
		return errUnknownPart
	case now < s.restUntil:
		return errResting
	}
	s.holder = holder
	s.heldAt = now
	s.restUntil = now + (1+restFactor)*limit
	return nil
}

// shortenRest adjusts the rest to the real duration of the latest hold, if it belongs to parts.
func (s *Service) shortenRest(parts []Part) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, part := range parts {
		if part.Token == s.holder {
			s.restUntil = min(s.restUntil, s.heldAt+(1+restFactor)*(s.config.Elapsed()-s.heldAt))
		}
	}
}

// release returns the catalog's revision if its lane is one of the parts. That part is dropped, because its pin has no
// other use.
func (s *Service) release(ctx context.Context, parts []Part) (revision uint64, err error) {
	s.shortenRest(parts)
	err = forEachPart(parts, func(part Part) error {
		p, err := s.use(part)
		if err != nil {
			return err
		}
		pin, err := p.hold.ReleaseOffCore(ctx)
		if errors.Is(err, lane.ErrHoldExpired) {
			return fmt.Errorf("%w, because a broker was too slow; check the load and the network of the brokers", err)
		}
		if err != nil {
			return err
		}
		if part.Lane != replicate.CatalogLane {
			return s.update(part, func(p *localPart) { p.pin = pin })
		}
		revision = catalogRevision(pin.Snapshot())
		s.drop([]Part{part})
		return nil
	})
	return revision, err
}

// catalogRevision returns the last revision in a snapshot of the catalog's lane, or 0. The offsets of log 0 are the
// revisions.
func catalogRevision(snapshot *wal.Snapshot) uint64 {
	if len(snapshot.Shards) == 0 || snapshot.Shards[0].ID != 0 {
		return 0
	}
	return uint64(max(snapshot.Shards[0].End, 1)) - 1
}

func (s *Service) drop(parts []Part) {
	s.shortenRest(parts)
	_ = forEachPart(parts, func(part Part) error { // An unknown part has already been dropped.
		var hold *lane.Hold
		err := s.update(part, func(p *localPart) {
			hold = p.hold
			p.stopLease()
			delete(s.parts, part.Token)
		})
		if hold != nil {
			hold.CancelOffCore()
		}
		return err
	})
}

func (s *Service) findPin(part Part) (*wal.Pin, error) {
	p, err := s.use(part)
	if err != nil || p.pin == nil {
		return nil, errUnknownPart
	}
	return p.pin, nil
}

func (s *Service) renew(parts []Part) error {
	return forEachPart(parts, func(part Part) error {
		pin, err := s.findPin(part)
		if err != nil {
			return err
		}
		return pin.Renew()
	})
}

// read serves the operations snapshot and fetch.
func (s *Service) read(_ context.Context, r readRequest) ([]byte, error) {
	if len(r.Ranges) > cluster.MaxRangesPerFetch {
		return nil, fmt.Errorf("a read has %d ranges; the limit is %d", len(r.Ranges), cluster.MaxRangesPerFetch)
	}
	pin, err := s.findPin(r.Part)
	if err != nil {
		return nil, err
	}
	if r.IsSnapshot {
		return pin.Snapshot().Append(nil), nil
	}
	data, err := pin.Fetch(r.Ranges)
	if corrupt, ok := errors.AsType[*wal.CorruptionError](err); ok {
		return nil, fmt.Errorf("%s is corrupt at offset %d; run `felix doctor`, and try again after the repair",
			s.config.Catalog.LogShardName(corrupt.Shard), corrupt.From)
	}
	return data, err
}
