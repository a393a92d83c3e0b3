package cluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/core/pace"
	"felix/core/silence"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/wal"
	"felix/wal/record"
)

// The frame kinds of this package, which differ from those of package route. The numbers are part of the
// peer protocol. The package documentation describes the formats.
const (
	frameHeartbeat   = 3
	frameRPCRequest  = 4
	frameRPCResponse = 5

	frameProbe         = 6
	frameProbeResponse = 7
)

// maxConcurrentRPCs limits the inbound RPCs and calls to leaders that run at a time. Further requests are
// rejected. The limit is high because each client of another node may be reading from this node.
const maxConcurrentRPCs = 1 << 16

// An rpcRequest is a request to another node. Exactly one field besides IsUrgent is set, and selects the method.
type rpcRequest struct {
	// FetchRecords requests records. The response payload holds the records, and the JSON result is an
	// array of the lane's applied index before and after the read.
	FetchRecords *fetchRequest `json:"fetch,omitempty"`
	// SnapshotOfLane requests the wal.Snapshot of the lane with this ID, as the payload.
	SnapshotOfLane *uint64 `json:"snapshot_of_lane,omitempty"`
	// ConfirmLeader makes SnapshotOfLane fail unless a quorum confirms that the node leads the lane.
	ConfirmLeader bool `json:"confirm_leader,omitzero"`
	// ConfirmCopies runs copySettler.confirmCopies. The result is an array of storage IDs.
	ConfirmCopies *confirmRequest `json:"confirm_copies,omitempty"`
	// ListCopies runs copyFinder.listCopies. The result is an array of storedCopy.
	ListCopies *listRequest `json:"list_copies,omitempty"`
	// CatalogAfterRevision requests the catalog entries after this revision, as the payload.
	CatalogAfterRevision *uint64 `json:"catalog_after,omitempty"`
	// RecoverLostNodes runs Node.Recover with these nodes declared lost.
	RecoverLostNodes *[]string `json:"recover,omitempty"`
	// SalvageCatalog runs recoverer.salvageCatalog. The result is the node's catalog revision.
	SalvageCatalog bool `json:"salvage_catalog,omitempty"`
	// Query is the call of a Method: an object that maps its name to its argument, or is empty for the empty name.
	Query json.RawMessage `json:"query,omitempty"`

	// IsUrgent lets a small request and its small response bypass bulk data. An older build responds on the bulk
	// channel.
	IsUrgent bool `json:"urgent,omitzero"`
}

// channel returns the channel of the request and of its response.
func (r *rpcRequest) channel() int {
	if r.IsUrgent {
		return replicate.ChannelConsensus
	}
	return replicate.ChannelBulk
}

// A fetchRequest asks a peer for records that the caller is missing.
type fetchRequest struct {
	Lane   uint64             `json:"lane"`
	Ranges []wal.MissingRange `json:"ranges"`
}

// An rpcEndpoint sends and serves the RPCs of a node, and tracks those in flight.
type rpcEndpoint struct {
	environment
	transfers *transferTracker
	tasks     *sync.WaitGroup // the node's goroutines
	handle    func(context.Context, *rpcRequest) (result any, payload []byte, err error)

	mu           sync.Mutex
	lastID       uint64
	pending      map[uint64]pendingRPC // outbound RPCs, by ID
	inboundCount atomic.Int32          // number of inbound RPCs that are being handled
}

// A pendingRPC is an outbound RPC that awaits its response.
type pendingRPC struct {
	to       NodeID
	response chan []byte // capacity 1; receives nil if the RPC fails
}

// complete delivers the response to a pending RPC, or fails the RPC if response is nil. It does
// nothing if the RPC was sent to a node other than the given sender.
func (e *rpcEndpoint) complete(id uint64, sender NodeID, response []byte) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if rpc, ok := e.pending[id]; ok && rpc.to == sender {
		delete(e.pending, id)
		rpc.response <- response
	}
}

// failAll fails all pending RPCs to a node.
func (e *rpcEndpoint) failAll(to NodeID) {
	e.mu.Lock()
	ids := slices.Sorted(maps.Keys(e.pending))
	e.mu.Unlock()
	for _, id := range ids {
		e.complete(id, to, nil)
	}
}

// call sends an RPC to a node, which may be the local node, and waits up to route.CallTimeout for the
// response. It decodes the JSON result into result, which may be nil, and returns the binary
// payload.
func (e *rpcEndpoint) call(ctx context.Context, to NodeID, r rpcRequest, result any) ([]byte, error) {
	ctx, cancel := silence.WithTimeout(ctx, route.CallTimeout, e.callSilence(to))
	defer cancel()
	defer context.AfterFunc(e.ctx, cancel)()
	response := make(chan []byte, 1)
	e.mu.Lock()
	e.lastID++
	id := e.lastID
	e.pending[id] = pendingRPC{to, response}
	e.mu.Unlock()
	defer context.AfterFunc(ctx, func() { e.complete(id, to, nil) })()

	err := errors.New("no response")
	if to == e.Self {
		e.complete(id, to, slices.Concat(route.EncodeResult(e.handle(ctx, &r))...))
	} else {
		head := record.AppendUvarints(nil, frameRPCRequest, id)
		if !e.send(to, r.channel(), head, mustEncodeJSON(r)) {
			err = errors.New("not connected")
			e.complete(id, to, nil)
		}
	}
	if frame := <-response; frame != nil {
		var payload []byte
		payload, err = route.ParseResult(frame, result)
		if err == nil {
			return payload, nil
		}
	}
	return nil, fmt.Errorf("node %s: %w", e.Catalog.Layout().NodeName(to), err)
}

func (e *rpcEndpoint) callSilence(node NodeID) silence.Source {
	return func() time.Duration { return e.transfers.CallSilence(node) }
}

// send sends one frame and flushes it. It returns false if the frame was dropped.
func (e *rpcEndpoint) send(to NodeID, channel int, head []byte, parts ...[]byte) bool {
	defer e.Network.Flush()
	return e.Network.Send(to, channel, head, parts...)
}

func mustEncodeJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("BUG: cluster: encode %+v as JSON: %v", v, err))
	}
	return b
}

// onRequest starts a goroutine that handles an inbound RPC and sends the response.
func (e *rpcEndpoint) onRequest(from NodeID, id uint64, text []byte) error {
	var r rpcRequest
	if err := json.Unmarshal(text, &r); err != nil {
		return err
	}
	head := record.AppendUvarints(nil, frameRPCResponse, id)
	e.serve(from, r.channel(), head, func(ctx context.Context) (any, []byte, error) { return e.handle(ctx, &r) })
	return nil
}

// serve is like shard.Directory.Serve, and responds on the given channel.
func (e *rpcEndpoint) serve(to NodeID, channel int, head []byte, handle func(context.Context) (any, []byte, error)) {
	serving := e.inboundCount.Add(1)
	if serving > maxConcurrentRPCs {
		e.inboundCount.Add(-1)
		rejection := route.EncodeResult(nil, nil, errors.New("too many concurrent peer requests; retry"))
		e.send(to, channel, head, rejection...)
		return
	}
	e.tasks.Go(func() {
		defer e.inboundCount.Add(-1)
		start := e.Elapsed()
		commitSilence := func() time.Duration { return e.transfers.CommitSilence(e.Self) }
		ctx, cancel := silence.WithTimeout(e.ctx, route.CallTimeout, commitSilence)
		defer cancel()
		response := route.EncodeResult(handle(ctx))
		// Retry, because the outbound connection may be full, or may come up a moment after the inbound connection.
		for !e.send(to, channel, head, response...) {
			hasExpired := silence.HasExpired(route.CallTimeout, e.Elapsed()-start, e.callSilence(to))
			if hasExpired || !pace.Sleep(e.ctx, 10*time.Millisecond) {
				return
			}
		}
	})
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
	case route.FrameConsensus, route.FrameRequests, route.FrameResponses, route.FrameCall, route.FrameResult:
		return shard.ReceiveOffCore(n.directory, from, frame, more)
	case frameHeartbeat:
		return n.onHeartbeat(from, &f)
	case frameProbe:
		return n.prober.onProbe(from, &f)
	case frameProbeResponse:
		return n.prober.onResponse(from, &f)
	case frameRPCRequest:
		return n.rpc.onRequest(from, f.Uvarint(), f.Rest())
	case frameRPCResponse:
		n.rpc.complete(f.Uvarint(), from, f.Rest())
		return nil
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

// handleRPC executes a request.
func (n *Node) handleRPC(ctx context.Context, r *rpcRequest) (result any, payload []byte, err error) {
	switch {
	case r.FetchRecords != nil:
		log := laneLog(n.Catalog, r.FetchRecords.Lane)
		from := log.AppliedIndexOffCore()
		payload, err = log.FetchOffCore(r.FetchRecords.Ranges)
		result = [2]uint64{from, log.AppliedIndexOffCore()}
	case r.SnapshotOfLane != nil:
		payload, err = n.encodeSnapshot(ctx, *r.SnapshotOfLane, r.ConfirmLeader)
	case r.ConfirmCopies != nil:
		result = n.settler.confirmCopies(r.ConfirmCopies)
	case r.ListCopies != nil:
		result, err = n.copies.listCopies(ctx, r.ListCopies)
	case r.CatalogAfterRevision != nil:
		payload = n.follower.entriesAfter(*r.CatalogAfterRevision)
	case r.RecoverLostNodes != nil:
		_, _, err = n.Recover(ctx, *r.RecoverLostNodes, false)
	case r.Query != nil:
		return serveMethod(ctx, n.Handlers, r.Query)
	case r.SalvageCatalog:
		result, err = n.recoverer.salvageCatalog()
	default:
		err = fmt.Errorf("%w; upgrade that node", route.ErrUnknownMethod)
	}
	return result, payload, err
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
