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

	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/peer"
	"felix/wal"
	"felix/wal/record"
)

// The frames of this package:
//
//	beat   wall clock in microseconds; status as JSON, or nothing when it is as before; note; addresses as JSON
//	call   number; request as JSON
//	reply  number; error; result as JSON; bytes
const (
	frameHeartbeat = shard.NumLaneFrameKinds + iota
	frameRPCRequest
	frameRPCResponse
)

const (
	rpcTimeout        = 10 * time.Second
	maxConcurrentRPCs = 1 << 16 // most are waiting consumers, with a poll and a watch for each shard
)

var (
	errNotConnected = errors.New("there is no connection to it")
	errNoResponse   = errors.New("it has not answered")
)

// A rpcRequest is a call to another node. One of its pointers says what for.
type rpcRequest struct {
	Shard          *shard.RPCRequest `json:"shard,omitempty"`
	Fetch          *fetchRequest     `json:"fetch,omitempty"`
	SnapshotOfLane *uint64           `json:"snapshot_of_lane,omitempty"` // of this lane
	CatalogAfter   *uint64           `json:"catalog_after,omitempty"`    // the entries of the catalog behind this revision
	Recover        *[]string         `json:"recover,omitempty"`          // without these nodes
	SalvageCatalog bool              `json:"salvage_catalog,omitempty"`  // see Node.salvageCatalog
	Query          json.RawMessage   `json:"query,omitempty"`
}

type fetchRequest struct {
	Lane   uint64             `json:"lane"`
	Ranges []wal.MissingRange `json:"ranges"`
	Hold   bool               `json:"hold,omitempty"`
}

// rpcTable tracks the RPCs in flight.
type rpcTable struct {
	mu      sync.Mutex
	lastID  uint64
	pending map[uint64]pendingRPC
	serving atomic.Int32
}

type pendingRPC struct {
	to       NodeID
	response chan []byte // capacity 1; nil when there will be none
}

// complete gives a call its reply.
func (c *rpcTable) complete(id uint64, from NodeID, response []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if open, ok := c.pending[id]; ok && open.to == from {
		delete(c.pending, id)
		open.response <- response
	}
}

// failAll ends the calls to a node.
func (c *rpcTable) failAll(to NodeID) {
	c.mu.Lock()
	numbers := slices.Sorted(maps.Keys(c.pending))
	c.mu.Unlock()
	for _, number := range numbers {
		c.complete(number, to, nil)
	}
}

// call asks a node, which may be this one. It reads the result into a value, and returns the bytes that come with it.
func (n *Node) call(ctx context.Context, to NodeID, r rpcRequest, result any) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	defer context.AfterFunc(n.ctx, cancel)()
	c, response := &n.rpcs, make(chan []byte, 1)
	c.mu.Lock()
	c.lastID++
	id := c.lastID
	c.pending[id] = pendingRPC{to, response}
	c.mu.Unlock()
	defer context.AfterFunc(ctx, func() { c.complete(id, to, nil) })()

	err := errNoResponse
	if to == n.Self {
		c.complete(id, to, slices.Concat(n.handleRPC(ctx, &r)...))
	} else if !n.send(to, replicate.ChannelBulk, record.AppendNumbers(nil, frameRPCRequest, id), mustEncodeJSON(r)) {
		err = errNotConnected
		c.complete(id, to, nil)
	}
	if frame := <-response; frame != nil {
		f := record.NewFields(frame)
		if failure, text := f.Bytes(), f.Bytes(); len(failure) > 0 {
			err = errors.New(string(failure))
		} else if err = json.Unmarshal(text, &result); err == nil {
			return f.Rest(), nil
		}
	}
	return nil, fmt.Errorf("node %s: %w", n.Catalog.Layout().NodeName(to), err)
}

func (n *Node) send(to NodeID, channel int, head []byte, parts ...[]byte) bool {
	defer n.Network.Flush()
	return n.Network.Send(to, channel, head, parts...)
}

func mustEncodeJSON(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("BUG: cluster: %+v has no JSON: %v", v, err))
	}
	return b
}

// Receive takes a frame of a node that was admitted, and keeps it. more says that another one is there already. Frames
// of a channel come one after the other. After an error the connection is to be closed.
func (n *Node) Receive(from NodeID, frame []byte, more bool) error {
	if isRemoved(n.Catalog.Layout().Node(from)) {
		return peer.ErrUnknownPeer
	}
	f := record.NewFields(frame)
	switch kind := f.Number(); {
	case kind < shard.NumLaneFrameKinds:
		return shard.ReceiveOffCore((*directory)(n), from, frame, more)
	case kind == frameHeartbeat:
		return n.onHeartbeat(from, &f)
	case kind == frameRPCRequest:
		return n.onRPCRequest(from, f.Number(), f.Rest())
	case kind == frameRPCResponse:
		n.rpcs.complete(f.Number(), from, f.Rest())
		return nil
	default:
		return fmt.Errorf("a frame of kind %d is not known", kind)
	}
}

func (n *Node) onRPCRequest(from NodeID, id uint64, text []byte) error {
	var r rpcRequest
	if err := json.Unmarshal(text, &r); err != nil {
		return err
	}
	head := record.AppendNumbers(nil, frameRPCResponse, id)
	if n.rpcs.serving.Add(1) > maxConcurrentRPCs {
		n.rpcs.serving.Add(-1)
		n.send(from, replicate.ChannelBulk, record.AppendBytes(head, "it has too many questions of other nodes; try again"))
		return nil
	}
	n.tasks.Go(func() {
		defer n.rpcs.serving.Add(-1)
		ctx, cancel := context.WithTimeout(n.ctx, rpcTimeout)
		defer cancel()
		// The outbound connection may come up a moment after the inbound one.
		for response := n.handleRPC(ctx, &r); !n.send(from, replicate.ChannelBulk, head, response...); {
			if !sleep(ctx, 10*time.Millisecond) {
				return
			}
		}
	})
	return nil
}

// handleRPC returns the parts of a reply.
func (n *Node) handleRPC(ctx context.Context, r *rpcRequest) [][]byte {
	var result any
	var bytes []byte
	var err error
	switch {
	case r.Shard != nil:
		result = shard.RPCResponse{NotLeader: true}
		if shard, _ := (*directory)(n).Shard(r.Shard.Stream, r.Shard.Shard); shard != nil {
			result, err = shard.HandleRPCOffCore(ctx, r.Shard)
		}
	case r.Fetch != nil:
		log := n.laneLog(r.Fetch.Lane)
		if r.Fetch.Hold {
			log.PauseCompactionOffCore()
		}
		from := log.SettledOffCore()
		bytes, err = log.FetchOffCore(r.Fetch.Ranges)
		result = [2]uint64{from, log.SettledOffCore()}
	case r.SnapshotOfLane != nil:
		log := n.laneLog(*r.SnapshotOfLane)
		for known := log.CommitOffCore(); !log.Settled(known) && sleep(ctx, time.Millisecond); {
		}
		bytes, err = log.SnapshotOffCore().Append(nil), ctx.Err()
	case r.CatalogAfter != nil:
		bytes = n.catalogEntriesAfter(*r.CatalogAfter)
	case r.Recover != nil:
		_, _, err = n.Recover(ctx, *r.Recover, false)
	case r.Query != nil:
		result, err = n.HandleQuery(ctx, r.Query)
	case r.SalvageCatalog:
		result, err = n.salvageCatalog(ctx)
	default:
		err = errors.New("it does not know the question; upgrade it")
	}
	if err != nil {
		return [][]byte{record.AppendBytes(nil, err.Error())}
	}
	return [][]byte{record.AppendBytes([]byte{0}, mustEncodeJSON(result)), bytes}
}

// laneLog returns the log of a lane on this node, which has nothing where there is no copy.
func (n *Node) laneLog(id uint64) *wal.Lane {
	if lane := (*directory)(n).Lane(id); lane != nil {
		return lane.Log()
	}
	return wal.NewPlaceholder()
}
