package flx

import (
	"context"
	"sync"
	"sync/atomic"

	"felix/netio"
	"felix/netio/wire"
)

// maxCoalescedBytes is the size up to which events are copied behind their marker, which saves a system call.
const maxCoalescedBytes = 16 << 10

// A eventMux carries the events of the subscriptions that were made on a stream, among its answers: always over TCP, and over
// QUIC for clients that offer wire.FeatureInlineEvents. Others get the events of each subscription on a stream of its own.
type eventMux struct {
	send            netio.SendStream
	ctx             context.Context // ends with the stream
	cancel          context.CancelFunc
	deliveryStarted chan struct{} // closed by the stream's reader when the client takes events
	subscriptions   atomic.Int32  // that send their events here

	writeMu    sync.Mutex         // held while events are written: subscriptions take turns
	lastWriter *inlineEventStream // whose events were written last; guarded by turn
	scratch    []byte             // guarded by turn
}

// inlineEventMux returns the stream's feed, which is made on first use; nil where events come on streams of their own.
func (h *subscribeHandler) inlineEventMux() *eventMux {
	st := h.stream
	_, ok := st.conn.transport.Transport.(netio.StreamOpener)
	if h.mux == nil && (!ok || st.features.Has(wire.FeatureInlineEvents)) {
		h.mux = &eventMux{send: st.send, deliveryStarted: make(chan struct{})}
		h.mux.ctx, h.mux.cancel = context.WithCancel(st.send.Context())
	}
	return h.mux
}

// openEventStream opens a way for the events of a subscription that was made on the stream.
func (h *subscribeHandler) openEventStream(ctx context.Context, id uint64) (netio.PushStream, error) {
	f := h.inlineEventMux()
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
	return &inlineEventStream{f, id, wire.AppendMessage(nil, &wire.EventStreamHello{SubscriptionID: id})}, nil
}

// startDelivery lets events go to the client. Only the stream's reader calls it.
func (f *eventMux) startDelivery() {
	select {
	case <-f.deliveryStarted:
	default:
		close(f.deliveryStarted)
	}
}

// A inlineEventStream carries the events of one subscription.
type inlineEventStream struct {
	mux    *eventMux
	id     uint64
	marker []byte // stands before its events when the last ones were another subscription's
}

func (e *inlineEventStream) Context() context.Context { return e.mux.ctx }

// Write waits until the client takes events, and then for its turn.
func (e *inlineEventStream) Write(b []byte) (int, error) {
	f := e.mux
	select {
	case <-f.deliveryStarted:
	case <-f.ctx.Done():
		return 0, context.Cause(f.ctx)
	}
	f.writeMu.Lock()
	defer f.writeMu.Unlock()
	if f.lastWriter != e {
		f.lastWriter = e
		if len(b) <= maxCoalescedBytes {
			f.scratch = append(append(f.scratch[:0], e.marker...), b...)
			_, err := f.send.Write(f.scratch)
			return len(b), err
		}
		if _, err := f.send.Write(e.marker); err != nil {
			return 0, err
		}
	}
	return f.send.Write(b)
}

// Close says that no event of the subscription follows.
func (e *inlineEventStream) Close() error {
	e.mux.subscriptions.Add(-1)
	if e.mux.ctx.Err() != nil {
		return nil
	}
	_, err := e.mux.send.Write(wire.AppendMessage(nil, &wire.SubscriptionEnded{SubscriptionID: e.id}))
	return err
}

func (e *inlineEventStream) CancelWrite() { e.Close() }
