package cut

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker/internal/cluster"
	"felix/broker/internal/shard/route"
	"felix/core/pace"
	"felix/core/silence"
	"felix/replicate"
)

const (
	// MaxHold limits the time by which a cut delays a write. It is well below Raft's election timeout.
	MaxHold = 250 * time.Millisecond
	// MaxDistantHold replaces MaxHold for the lanes that a distant broker leads.
	MaxDistantHold = time.Second

	// nearRoundTrip is the longest round trip to a broker that holds together with the broker that directs the cut.
	nearRoundTrip = 5 * time.Millisecond
	// distantRoundTrip is the round trip above which a broker is distant. It leaves more than half of MaxHold for
	// jitter.
	distantRoundTrip = 100 * time.Millisecond
	// maxRoundTrip leaves enough of MaxDistantHold for the holds of the nearer brokers.
	maxRoundTrip = 800 * time.Millisecond
)

// A ring holds the brokers whose round trip is at least minRoundTrip, unless an earlier ring has them.
type ring struct{ minRoundTrip, limit time.Duration }

// rings is ordered from the first hold to the last.
var rings = []ring{{distantRoundTrip, MaxDistantHold}, {nearRoundTrip, MaxHold}, {0, MaxHold}}

// A Part is the share of one lane in one attempt at a cut.
type Part struct {
	Lane  uint64         `json:"lane"`
	Node  cluster.NodeID `json:"node"`  // the lane's leader
	Token uint64         `json:"token"` // random
}

// A Catalog is the state of the catalog at a cut.
type Catalog struct {
	Snapshot []byte // nil if Revision is the known revision
	Revision uint64
}

// A SlowNodeError means that a broker has responded too late for a cut. A cut without its lanes may succeed.
type SlowNodeError struct {
	Node cluster.NodeID

	name, caller string
	timeout      time.Duration
}

func (e *SlowNodeError) Error() string {
	return fmt.Sprintf("node %s did not respond to node %s within %v; "+
		"check their load and their network, and run `felix cluster drain` for the slow node", e.name, e.caller, e.timeout)
}

// NewPart returns a part for the current leader of a lane. The error wraps route.ErrNoLeader.
func (s *Service) NewPart(lane uint64) (Part, error) {
	part := Part{Lane: lane, Node: s.config.Node.LeaderOf(lane), Token: s.config.Random()}
	if part.Node == 0 {
		return Part{}, fmt.Errorf("lane %d: %w; check `felix cluster status`", lane, route.ErrNoLeader)
	}
	return part, nil
}

// Take makes one attempt to pin data lanes at a cut, and returns the catalog at that cut. knownRevision is the revision
// of a snapshot that the caller already has, or 0. The caller must check afterwards that the catalog has gained no
// lane, and must claim or drop each pin. After an error no pin is left, and another attempt with new tokens may
// succeed.
func (s *Service) Take(ctx context.Context, parts []Part, knownRevision uint64) (Catalog, error) {
	result, err := s.take(ctx, parts, knownRevision)
	if err != nil {
		return Catalog{}, fmt.Errorf("take a consistent cut: %w", err)
	}
	return result, nil
}

func (s *Service) take(ctx context.Context, parts []Part, knownRevision uint64) (Catalog, error) {
	if err := s.config.Catalog.CatchUp(ctx); err != nil {
		return Catalog{}, err
	}
	recording := s.config.Catalog.Record(knownRevision)
	defer recording.Stop()
	revision := recording.Revision()
	whileHeld := func() { revision = recording.Revision() }
	if s.config.Node.Layout().Lane(replicate.CatalogLane) != nil {
		catalogPart, err := s.NewPart(replicate.CatalogLane)
		if err != nil {
			return Catalog{}, err
		}
		parts = append(slices.Clone(parts), catalogPart)
		whileHeld = func() {}
	}
	pinned, err := s.holdAll(ctx, parts, true, whileHeld)
	if err != nil {
		return Catalog{}, err
	}
	revision = max(revision, pinned) // The lane has no entry for the revision of a bootstrap or a recovery.
	snapshot, err := recording.Snapshot(ctx, revision)
	if err != nil {
		s.Drop(ctx, parts)
	}
	return Catalog{Snapshot: snapshot, Revision: revision}, err
}

// A broker is a participant of one attempt.
type broker struct {
	node      cluster.NodeID
	parts     []Part
	roundTrip time.Duration
	response  Response // to the latest request
}

func (s *Service) brokersOf(parts []Part) (brokers []*broker) {
	for _, part := range parts {
		i := slices.IndexFunc(brokers, func(b *broker) bool { return b.node == part.Node })
		if i < 0 {
			i = len(brokers)
			brokers = append(brokers, &broker{node: part.Node})
		}
		brokers[i].parts = append(brokers[i].parts, part)
	}
	return brokers
}

// holdAll runs the three phases, and calls whileHeld between the last two. It returns the revision of a replicated
// catalog. Unless it succeeds, it drops the parts.
func (s *Service) holdAll(
	ctx context.Context, parts []Part, mayDelegate bool, whileHeld func(),
) (revision uint64, err error) {
	brokers := s.brokersOf(parts)
	defer func() {
		if err != nil {
			s.Drop(ctx, parts)
		}
	}()
	if err := s.callAll(ctx, brokers, Request{Op: opPrepare}, maxRoundTrip); err != nil {
		return 0, err
	}
	if nearest := s.nearestPeer(brokers); mayDelegate && nearest != nil && nearest.roundTrip >= nearRoundTrip {
		r := Request{Op: opDirect}
		for _, b := range brokers {
			r.Parts = append(r.Parts, b.parts...)
		}
		response, err := s.call(ctx, nearest.node, r)
		return response.Revision, err
	}
	var rest time.Duration
	for _, b := range brokers {
		rest = max(rest, b.response.Rest)
	}
	if rest > 0 && !pace.Sleep(ctx, rest) {
		return 0, ctx.Err()
	}

	remaining := slices.Clone(brokers)
	for _, r := range rings {
		isInside := func(b *broker) bool { return b.roundTrip < r.minRoundTrip }
		members := slices.DeleteFunc(slices.Clone(remaining), isInside)
		remaining = slices.DeleteFunc(remaining, func(b *broker) bool { return !isInside(b) })
		if err := s.callAll(ctx, members, Request{Op: opHold, Limit: r.limit}, r.limit); err != nil {
			return 0, err
		}
	}
	whileHeld()
	if err := s.callAll(ctx, brokers, Request{Op: opRelease}, route.CallTimeout); err != nil {
		return 0, err
	}
	for _, b := range brokers {
		revision = max(revision, b.response.Revision)
	}
	return revision, nil
}

// nearestPeer returns the other broker with the shortest round trip, or nil.
func (s *Service) nearestPeer(brokers []*broker) (nearest *broker) {
	for _, b := range brokers {
		if b.node != s.config.Node.ID() && (nearest == nil || b.roundTrip < nearest.roundTrip) {
			nearest = b
		}
	}
	return nearest
}

// callAll sends each broker a request for its parts. The first failure ends the wait for the other brokers.
func (s *Service) callAll(ctx context.Context, brokers []*broker, r Request, timeout time.Duration) error {
	var source silence.Source
	if r.Op == opRelease { // A release waits for the commit of the entries before the cut.
		source = s.config.Node.LinkSilence
	}
	limited, cancel := silence.WithTimeout(ctx, timeout, source)
	defer cancel()
	calls, limited := errgroup.WithContext(limited)
	for _, b := range brokers {
		calls.Go(func() error {
			own := r
			own.Parts = b.parts
			start := s.config.Elapsed()
			response, err := s.call(limited, b.node, own)
			b.response = response
			if b.node == s.config.Node.ID() {
				return err
			}
			b.roundTrip = s.config.Elapsed() - start
			if err != nil && ctx.Err() == nil && errors.Is(limited.Err(), context.DeadlineExceeded) {
				layout := s.config.Node.Layout()
				return &SlowNodeError{
					Node: b.node, name: layout.NodeName(b.node), caller: layout.NodeName(s.config.Node.ID()),
					timeout: timeout,
				}
			}
			return err
		})
	}
	return calls.Wait()
}
