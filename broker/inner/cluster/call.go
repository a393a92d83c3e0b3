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
	frameBeat = shard.LaneFrames + iota
	frameCall
	frameReply
)

const (
	callWait   = 10 * time.Second
	maxServing = 1 << 16 // most are waiting consumers, with a poll and a watch for each shard
)

var (
	errNoWay   = errors.New("there is no connection to it")
	errNoReply = errors.New("it has not answered")
)

// A request is a call to another node. One of its pointers says what for.
type request struct {
	Question *shard.Question `json:",omitempty"`
	Fetch    *fetch          `json:",omitempty"`
	Snapshot *uint64         `json:",omitempty"` // of this lane
	After    *uint64         `json:",omitempty"` // the entries of the catalog behind this revision
	Recover  *[]string       `json:",omitempty"` // without these nodes
	Salvage  bool            `json:",omitempty"` // see Node.salvage
	Inquiry  json.RawMessage `json:",omitempty"`
}

type fetch struct {
	Lane  uint64
	Lacks []wal.MissingRange
	Hold  bool `json:",omitempty"`
}

// calls tracks the RPCs in flight.
type calls struct {
	mu      sync.Mutex
	last    uint64
	open    map[uint64]call
	serving atomic.Int32
}

type call struct {
	to    NodeID
	reply chan []byte // capacity 1; nil when there will be none
}

// end gives a call its reply.
func (c *calls) end(number uint64, from NodeID, reply []byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if open, ok := c.open[number]; ok && open.to == from {
		delete(c.open, number)
		open.reply <- reply
	}
}

// fail ends the calls to a node.
func (c *calls) fail(to NodeID) {
	c.mu.Lock()
	numbers := slices.Sorted(maps.Keys(c.open))
	c.mu.Unlock()
	for _, number := range numbers {
		c.end(number, to, nil)
	}
}

// call asks a node, which may be this one. It reads the result into a value, and returns the bytes that come with it.
func (n *Node) call(ctx context.Context, to NodeID, r request, result any) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, callWait)
	defer cancel()
	defer context.AfterFunc(n.ctx, cancel)()
	c, reply := &n.calls, make(chan []byte, 1)
	c.mu.Lock()
	c.last++
	number := c.last
	c.open[number] = call{to, reply}
	c.mu.Unlock()
	defer context.AfterFunc(ctx, func() { c.end(number, to, nil) })()

	err := errNoReply
	if to == n.Self {
		c.end(number, to, slices.Concat(n.answer(ctx, &r)...))
	} else if !n.send(to, replicate.ChannelBulk, record.AppendNumbers(nil, frameCall, number), encode(r)) {
		err = errNoWay
		c.end(number, to, nil)
	}
	if frame := <-reply; frame != nil {
		f := record.NewFields(frame)
		if failure, text := f.Bytes(), f.Bytes(); len(failure) > 0 {
			err = errors.New(string(failure))
		} else if err = json.Unmarshal(text, &result); err == nil {
			return f.Rest(), nil
		}
	}
	return nil, fmt.Errorf("node %s: %w", n.Catalog.Layout().Name(to), err)
}

func (n *Node) send(to NodeID, channel int, head []byte, parts ...[]byte) bool {
	defer n.Network.Flush()
	return n.Network.Send(to, channel, head, parts...)
}

func encode(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("BUG: cluster: %+v has no JSON: %v", v, err))
	}
	return b
}

// Receive takes a frame of a node that was admitted, and keeps it. more says that another one is there already. Frames
// of a channel come one after the other. After an error the connection is to be closed.
func (n *Node) Receive(from NodeID, frame []byte, more bool) error {
	if barred(n.Catalog.Layout().Node(from)) {
		return peer.ErrStranger
	}
	f := record.NewFields(frame)
	switch kind := f.Number(); {
	case kind < shard.LaneFrames:
		return shard.ReceiveOffCore((*directory)(n), from, frame, more)
	case kind == frameBeat:
		return n.onBeat(from, &f)
	case kind == frameCall:
		return n.onCall(from, f.Number(), f.Rest())
	case kind == frameReply:
		n.calls.end(f.Number(), from, f.Rest())
		return nil
	default:
		return fmt.Errorf("a frame of kind %d is not known", kind)
	}
}

func (n *Node) onCall(from NodeID, number uint64, text []byte) error {
	var r request
	if err := json.Unmarshal(text, &r); err != nil {
		return err
	}
	head := record.AppendNumbers(nil, frameReply, number)
	if n.calls.serving.Add(1) > maxServing {
		n.calls.serving.Add(-1)
		n.send(from, replicate.ChannelBulk, record.AppendBytes(head, "it has too many questions of other nodes; try again"))
		return nil
	}
	n.tasks.Go(func() {
		defer n.calls.serving.Add(-1)
		ctx, cancel := context.WithTimeout(n.ctx, callWait)
		defer cancel()
		// The outbound connection may come up a moment after the inbound one.
		for reply := n.answer(ctx, &r); !n.send(from, replicate.ChannelBulk, head, reply...); {
			if !pause(ctx, 10*time.Millisecond) {
				return
			}
		}
	})
	return nil
}

// answer returns the parts of a reply.
func (n *Node) answer(ctx context.Context, r *request) [][]byte {
	var result any
	var bytes []byte
	var err error
	switch {
	case r.Question != nil:
		result = shard.Answer{Away: true}
		if shard, _ := (*directory)(n).Shard(r.Question.Stream, r.Question.Shard); shard != nil {
			result, err = shard.AnswerOffCore(ctx, r.Question)
		}
	case r.Fetch != nil:
		log := n.logOf(r.Fetch.Lane)
		if r.Fetch.Hold {
			log.PauseCompactionOffCore()
		}
		from := log.SettledOffCore()
		bytes, err = log.FetchOffCore(r.Fetch.Lacks)
		result = [2]uint64{from, log.SettledOffCore()}
	case r.Snapshot != nil:
		log := n.logOf(*r.Snapshot)
		for known := log.CommitOffCore(); !log.Settled(known) && pause(ctx, time.Millisecond); {
		}
		bytes, err = log.SnapshotOffCore().Append(nil), ctx.Err()
	case r.After != nil:
		bytes = n.entriesAfter(*r.After)
	case r.Recover != nil:
		_, _, err = n.Recover(ctx, *r.Recover, false)
	case r.Inquiry != nil:
		result, err = n.Answer(ctx, r.Inquiry)
	case r.Salvage:
		result, err = n.salvage(ctx)
	default:
		err = errors.New("it does not know the question; upgrade it")
	}
	if err != nil {
		return [][]byte{record.AppendBytes(nil, err.Error())}
	}
	return [][]byte{record.AppendBytes([]byte{0}, encode(result)), bytes}
}

// logOf returns the log of a lane on this node, which has nothing where there is no copy.
func (n *Node) logOf(id uint64) *wal.Lane {
	if lane := (*directory)(n).Lane(id); lane != nil {
		return lane.Log()
	}
	return wal.NewPlaceholder()
}
