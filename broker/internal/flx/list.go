package flx

import (
	"time"

	"felix/broker/internal/service"
	"felix/netio"
	"felix/netio/wire"
)

// This file serves stream_list and stream_list_wait, which block the stream's reader goroutine.
//
// A page must not end at a name that the client may not see, so one request may examine every name of its
// namespace that has the pattern's prefix. To limit the cost, each step of a scan counts as a request of
// the connection.

// listStreams serves a stream_list request.
func (h *metadataHandler) listStreams(m *wire.StreamList) error {
	st := h.stream
	page := &wire.StreamPage{RequestID: m.RequestID}
	scan, rejected := h.startScan(m.MessageType(), m.StreamPattern, m.After)
	if rejected == nil {
		// Without the barrier, a client could take an old stream for a new stream, or for a deleted stream.
		rejected = rejectionFor(st.session.AwaitCatalog())
	}
	if rejected == nil {
		rejected = h.runScan(scan, func(s wire.ListedStream) bool {
			page.More = len(page.Streams) == wire.MaxStreamPageEntries
			if !page.More {
				page.Streams = append(page.Streams, s)
			}
			return !page.More
		})
	}
	if rejected != nil {
		return st.outbox.rejectWith(rejected)
	}
	return st.outbox.reply(page)
}

// waitForStreamList serves a stream_list_wait request.
func (h *metadataHandler) waitForStreamList(m *wire.StreamListWait) error {
	st := h.stream
	timeout := time.NewTimer(wire.MaxStreamListWait)
	defer timeout.Stop()
	for {
		changed, epoch := st.session.StreamsChanged(), st.session.PermissionEpoch()
		var digest uint64
		scan, rejected := h.startScan(m.MessageType(), m.StreamPattern, "")
		if rejected == nil {
			rejected = h.runScan(scan, func(s wire.ListedStream) bool {
				digest += s.Digest()
				return true
			})
		}
		if rejected != nil {
			return st.outbox.rejectWith(rejected)
		}
		if digest != m.Digest || !h.awaitChange(changed, epoch, timeout.C) {
			return st.outbox.reply(&wire.OK{})
		}
		if rejected := h.awaitRequestRate(); rejected != nil {
			return st.outbox.rejectWith(rejected)
		}
	}
}

// awaitChange blocks until changed is closed or the session's permission epoch differs from epoch. It
// returns false if the timeout expires or the stream ends first.
func (h *metadataHandler) awaitChange(changed <-chan struct{}, epoch uint64, timeout <-chan time.Time) bool {
	st := h.stream
	ticker := time.NewTicker(reauthorizeInterval)
	defer ticker.Stop()
	for st.session.PermissionEpoch() == epoch {
		select {
		case <-ticker.C:
			// A closed TCP connection is otherwise noticed only by a read, and this is its reader.
			if detector, ok := st.conn.transport.Transport.(netio.CloseDetector); ok && detector.PeerHasClosed() {
				return false
			}
		case <-changed:
			return true
		case <-timeout:
			return false
		case <-st.drainStarted:
			return false
		case <-st.send.Context().Done():
			return false
		}
	}
	return true
}

// startScan authorizes the current request and starts its scan.
func (h *metadataHandler) startScan(
	request string, p wire.StreamPattern, after string,
) (*service.StreamScan, *rejection) {
	st := h.stream
	if rejected := st.outbox.requireDedicatedStream(request); rejected != nil {
		return nil, rejected
	}
	scan, err := st.session.ScanStreams(&st.request.requiredPermissions, p.TenantID, p.Namespace, p.Pattern, after)
	return scan, rejectionFor(err)
}

// runScan calls visit for each stream that the scan selects, until visit returns false.
func (h *metadataHandler) runScan(scan *service.StreamScan, visit func(wire.ListedStream) bool) *rejection {
	for {
		streams, more, err := scan.Next()
		for _, s := range streams {
			listed := wire.ListedStream{
				Name: s.Config.Name, Shards: s.ShardCount(), Incarnation: s.Incarnation(), InMemory: !s.Config.Durable,
			}
			if !visit(listed) {
				return nil
			}
		}
		if !more {
			return rejectionFor(err)
		}
		if rejected := h.awaitRequestRate(); rejected != nil {
			return rejected
		}
	}
}

// awaitRequestRate counts a step of a scan as a request, and blocks while the connection exceeds
// Limits.RequestsPerSecond. It returns a rejection if the stream ends first.
func (h *metadataHandler) awaitRequestRate() *rejection {
	st := h.stream
	server := st.conn.server
	for {
		limit := server.service.Limits().RequestsPerSecond
		if limit < 0 {
			return nil
		}
		wait := st.conn.requestRateLimiter.Take(server.coreGroup.NowOffCore(), limit)
		if wait == 0 {
			return nil
		}
		select {
		case <-time.After(wait):
		case <-st.drainStarted:
			return errDraining
		case <-st.send.Context().Done():
			return errDraining
		}
	}
}
