package cluster

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/core/pace"
	"felix/replicate/peer"
	"felix/wal"
	"felix/wal/record"
)

// The frame kinds of this package, which differ from those of package route. The numbers are part of the
// peer protocol. The package documentation describes the formats.
const (
	frameHeartbeat     = 3
	frameProbe         = 6
	frameProbeResponse = 7
)

// The methods with which the nodes keep their replicas and catalogs complete.
var (
	fetchMethod    = route.Method[fetchRequest, fetchResult]{Name: "fetch"}
	snapshotMethod = route.Method[snapshotRequest, []byte]{Name: "snapshot"}
	confirmMethod  = route.Method[confirmRequest, []uint64]{Name: "confirm_copies"}
	listMethod     = route.Method[listRequest, []storedCopy]{Name: "list_copies"}
	// catalogMethod returns the catalog entries after a revision.
	catalogMethod = route.Method[uint64, []byte]{Name: "catalog_after"}
	// recoverMethod runs Node.Recover with the names of the lost nodes.
	recoverMethod = route.Method[[]string, struct{}]{Name: "recover"}
	salvageMethod = route.Method[struct{}, uint64]{Name: "salvage_catalog"}
)

// handlers returns the handlers of this package's methods. The parts of n need not exist yet.
func (n *Node) handlers() []route.Handler {
	return []route.Handler{
		fetchMethod.Handler(n.serveFetch),
		snapshotMethod.Handler(n.encodeSnapshot),
		confirmMethod.Handler(func(_ context.Context, q confirmRequest) ([]uint64, error) {
			return n.settler.confirmCopies(&q), nil
		}),
		listMethod.Handler(func(ctx context.Context, q listRequest) ([]storedCopy, error) {
			return n.copies.listCopies(ctx, &q)
		}),
		catalogMethod.Handler(func(_ context.Context, revision uint64) ([]byte, error) {
			return n.follower.entriesAfter(revision), nil
		}),
		recoverMethod.Handler(func(ctx context.Context, lost []string) (none struct{}, err error) {
			_, _, err = n.Recover(ctx, lost, false)
			return none, err
		}),
		salvageMethod.Handler(func(context.Context, struct{}) (uint64, error) { return n.recoverer.salvageCatalog() }),
	}
}

// A fetchRequest asks a peer for records that the caller is missing.
type fetchRequest struct {
	Lane   uint64             `json:"lane"`
	Ranges []wal.MissingRange `json:"ranges"`
}

// A fetchResult holds the records, and the lane's applied index before and after they were read.
type fetchResult struct {
	route.Bulk
	AppliedBefore uint64 `json:"applied_before"`
	AppliedAfter  uint64 `json:"applied_after"`
}

func (n *Node) serveFetch(_ context.Context, q fetchRequest) (r fetchResult, err error) {
	log := laneLog(n.Catalog, q.Lane)
	r.AppliedBefore = log.AppliedIndexOffCore()
	r.Payload, err = log.FetchOffCore(q.Ranges)
	r.AppliedAfter = log.AppliedIndexOffCore()
	return r, err
}

// A snapshotRequest asks for the wal.Snapshot of a lane.
type snapshotRequest struct {
	Lane uint64 `json:"lane"`
	// ConfirmLeader makes the request fail unless a quorum confirms that the node leads the lane.
	ConfirmLeader bool `json:"confirm_leader,omitzero"`
}

// send sends one frame and flushes it. It returns false if the frame was dropped.
func (c *Config) send(to NodeID, channel int, head []byte, parts ...[]byte) bool {
	defer c.Network.Flush()
	return c.Network.Send(to, channel, head, parts...)
}

func mustEncodeJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("BUG: cluster: encode %+v as JSON: %v", v, err))
	}
	return b
}

// Receive handles a frame from an admitted peer and takes ownership of it. more reports whether
// further frames are ready on the same connection. The frames of one connection must be passed
// sequentially. After an error the caller must close the connection.
func (n *Node) Receive(from NodeID, frame []byte, more bool) error {
	if isRemoved(n.Catalog.Layout().Node(from)) {
		return peer.ErrUnknownPeer
	}
	f := record.NewDecoder(frame)
	switch kind := f.Uvarint(); kind {
	case route.FrameConsensus, route.FrameRequests, route.FrameResponses:
		return shard.ReceiveOffCore(n.directory, from, frame, more)
	case route.FrameCall, route.FrameResult:
		return n.RPC.Receive(from, frame)
	case frameHeartbeat:
		return n.onHeartbeat(from, &f)
	case frameProbe:
		return n.prober.onProbe(from, &f)
	case frameProbeResponse:
		return n.prober.onResponse(from, &f)
	default:
		return fmt.Errorf("receive from peer: unknown frame kind %d", kind)
	}
}

// LoopHost implements peer.Host.
func (n *Node) LoopHost() peer.LoopHost { return n.directory }

// LoopFor implements peer.LoopHost.
func (d *shardDirectory) LoopFor(frame []byte) *core.Loop { return shard.LoopForRaftFrame(d, frame) }

// ReceiveOnLoop implements peer.LoopHost.
func (d *shardDirectory) ReceiveOnLoop(l *core.Loop, from NodeID, frame []byte) bool {
	return !isRemoved(d.Catalog.Layout().Node(from)) && shard.TryReceiveRaftFrame(l, d, from, frame)
}

// localLane returns the lane with the given ID, or nil if the layout does not have it.
func localLane(c *catalog.Catalog, id uint64) *shard.Lane {
	if lane := c.Layout().Lane(id); lane != nil {
		return c.Lane(lane)
	}
	return nil
}

// laneLog returns the local log of a lane, or an empty placeholder if this node has no replica of it.
func laneLog(c *catalog.Catalog, id uint64) *wal.Lane {
	if lane := localLane(c, id); lane != nil {
		return lane.Log()
	}
	return wal.NewPlaceholder()
}

// awaitApplied waits until a log has applied the entries that are committed now, or returns the error of ctx.
func awaitApplied(ctx context.Context, log *wal.Lane) error {
	commit := log.CommitIndexOffCore()
	for !log.PollApplied(commit) {
		if !pace.Sleep(ctx, time.Millisecond) {
			break
		}
	}
	return ctx.Err()
}
