package flx

import (
	"context"
	"sync"
	"sync/atomic"

	"felix/netio"
	"felix/netio/wire"
)

// maxJoinedBytes is the size up to which events are copied behind their marker, which saves a system call.
const maxJoinedBytes = 16 << 10

// A feed carries the events of the subscriptions that were made on a stream, among its answers: always over TCP, and over
// QUIC for clients that offer wire.FeatureInlineEvents. Others get the events of each subscription on a stream of its own.
type feed struct {
	send          netio.SendStream
	ctx           context.Context // ends with the stream
	cancel        context.CancelFunc
	delivering    chan struct{} // closed by the stream's reader when the client takes events
	subscriptions atomic.Int32  // that send their events here

	turn   sync.Mutex  // held while events are written: subscriptions take turns
	last   *feedEvents // whose events were written last; guarded by turn
	joined []byte      // guarded by turn
}

// sharedFeed returns the stream's feed, which is made on first use; nil where events come on streams of their own.
func (h *subscribeHandler) sharedFeed() *feed {
	st := h.stream
	_, ok := st.conn.transport.Transport.(netio.StreamOpener)
	if h.feed == nil && (!ok || st.features.Has(wire.FeatureInlineEvents)) {
		h.feed = &feed{send: st.send, delivering: make(chan struct{})}
		h.feed.ctx, h.feed.cancel = context.WithCancel(st.send.Context())
	}
	return h.feed
}

// openEvents opens a way for the events of a subscription that was made on the stream.
func (h *subscribeHandler) openEvents(ctx context.Context, id uint64) (netio.PushStream, error) {
	f := h.sharedFeed()
	if f == nil {
		events, err := h.stream.conn.transport.Transport.(netio.StreamOpener).OpenPushStream(ctx)
		if err != nil {
			return nil, err
		}
		// An open stream without a hello would block every later event stream of the connection.
		_, err = events.Write(wire.AppendMessage(nil, &wire.EventStreamHello{SubscriptionID: id}))
		return events, err
	}
	f.subscriptions.Add(1)
	return &feedEvents{f, id, wire.AppendMessage(nil, &wire.EventStreamHello{SubscriptionID: id})}, nil
}

// deliver lets events go to the client. Only the stream's reader calls it.
func (f *feed) deliver() {
	select {
	case <-f.delivering:
	default:
		close(f.delivering)
	}
}

// A feedEvents carries the events of one subscription.
type feedEvents struct {
	feed   *feed
	id     uint64
	marker []byte // stands before its events when the last ones were another subscription's
}

func (e *feedEvents) Context() context.Context { return e.feed.ctx }

// Write waits until the client takes events, and then for its turn.
func (e *feedEvents) Write(b []byte) (int, error) {
	f := e.feed
	select {
	case <-f.delivering:
	case <-f.ctx.Done():
		return 0, context.Cause(f.ctx)
	}
	f.turn.Lock()
	defer f.turn.Unlock()
	if f.last != e {
		f.last = e
		if len(b) <= maxJoinedBytes {
			f.joined = append(append(f.joined[:0], e.marker...), b...)
			_, err := f.send.Write(f.joined)
			return len(b), err
		}
		if _, err := f.send.Write(e.marker); err != nil {
			return 0, err
		}
	}
	return f.send.Write(b)
}

// Close says that no event of the subscription follows.
func (e *feedEvents) Close() error {
	e.feed.subscriptions.Add(-1)
	if e.feed.ctx.Err() != nil {
		return nil
	}
	_, err := e.feed.send.Write(wire.AppendMessage(nil, &wire.SubscriptionEnded{SubscriptionID: e.id}))
	return err
}

func (e *feedEvents) CancelWrite() { e.Close() }
