package flx

import (
	"fmt"
	"sync/atomic"

	"felix/core"
	"felix/fanout"
)

// serverCounters holds the counters that are updated outside the event loops.
type serverCounters struct {
	memoryRejections atomic.Uint64 // see clientStream.checkMemoryShare

	deliveredPerCore []eventCounters // indexed by the connection's core

	openStreams, openSubscriptions                                  atomic.Int64
	authFailures                                                    atomic.Uint64
	malformedFrames, unknownFlagFrames, oversizedFrames, slowFrames atomic.Uint64
	subscribesAccepted, subscribesRejected                          atomic.Uint64
	streamsAbandoned                                                atomic.Uint64 // streams that Close did not wait for

	subscriberStalls, requestsRejected atomic.Uint64
	lastConnID                         atomic.Uint64 // ID of the most recent connection
}

// eventCounters counts the events sent on one core's connections. It is padded to a cache line.
type eventCounters struct {
	frames, records, bytes atomic.Uint64
	_                      [40]byte
}

// countDelivered counts a frame that was written to a subscriber.
func (s *Server) countDelivered(session core.ID, f *fanout.Frame) {
	c := &s.counters.deliveredPerCore[session]
	c.frames.Add(1)
	c.records.Add(uint64(f.RecordCount))
	c.bytes.Add(uint64(f.PayloadBytes()))
}

// Stats is a snapshot of a server's gauges (int64) and counters (uint64).
type Stats struct {
	Streams, Subscriptions int64

	MalformedFrames, UnknownFlags, OversizedFrames, SlowFrames       uint64
	Subscribes, StreamsAbandoned, SubscriberStalls, RequestsRejected uint64

	SentBytes uint64 // payloads sent to subscribers
}

// Stats returns a snapshot of the server's counters and gauges.
func (s *Server) Stats() Stats {
	c := &s.counters
	st := Stats{
		Streams:          c.openStreams.Load(),
		Subscriptions:    c.openSubscriptions.Load(),
		MalformedFrames:  c.malformedFrames.Load(),
		UnknownFlags:     c.unknownFlagFrames.Load(),
		OversizedFrames:  c.oversizedFrames.Load(),
		SlowFrames:       c.slowFrames.Load(),
		Subscribes:       c.subscribesAccepted.Load(),
		StreamsAbandoned: c.streamsAbandoned.Load(),
		SubscriberStalls: c.subscriberStalls.Load(),
		RequestsRejected: c.requestsRejected.Load(),
	}
	for i := range c.deliveredPerCore {
		st.SentBytes += c.deliveredPerCore[i].bytes.Load()
	}
	return st
}

// EmitMetrics calls emit for each of the server's metrics, with its Prometheus name and labels. It may
// emit a name several times, such as once per core, and the caller must sum those values.
func (s *Server) EmitMetrics(emit func(name string, value float64)) {
	count := func(name string, value uint64) { emit(name, float64(value)) }
	gauge := func(name string, value int64) { emit(name, float64(max(value, 0))) }
	st, c := s.Stats(), &s.counters

	count("felix_auth_rejected_total", c.authFailures.Load())
	gauge("felix_quic_streams", st.Streams)
	count("felix_quic_streams_abandoned_total", st.StreamsAbandoned)

	for _, cs := range s.cores {
		count("felix_broker_json_publishes_total", cs.sharedCounters.jsonPublishes.Load())
	}
	count(`felix_frames_rejected_total{reason="malformed"}`, st.MalformedFrames)
	count(`felix_frames_rejected_total{reason="unknown_flags"}`, st.UnknownFlags)
	count(`felix_frames_rejected_total{reason="oversized"}`, st.OversizedFrames)
	count(`felix_frames_rejected_total{reason="slow"}`, st.SlowFrames)
	count("felix_requests_rejected_total", st.RequestsRejected)

	inFlight := int64(0)
	for _, cs := range s.cores {
		calls := &cs.sharedCounters.calls
		replied, lost := calls[callReplied].Load(), calls[callOutcomeUnknown].Load()
		inFlight += int64(calls[callDispatched].Load() - replied - lost)
		count(`felix_service_requests_total{result="ok"}`, replied)
		count(`felix_service_requests_total{result="lost"}`, lost)
		count(`felix_service_requests_total{result="busy"}`, calls[callRespondersBusy].Load())
		count(`felix_service_requests_total{result="no_server"}`, calls[callNoResponder].Load())
	}
	gauge("felix_service_requests_in_flight", inFlight)

	gauge("felix_subscriptions", st.Subscriptions)
	for state, n := range s.SubscriptionStates() {
		gauge(fmt.Sprintf("felix_subscriptions_by_state{state=%q}", state), n)
	}
	count("felix_sub_watchdog_stalls_total", st.SubscriberStalls)
	count(`felix_subscribe_requests_total{result="ok"}`, st.Subscribes)
	count(`felix_subscribe_requests_total{result="error"}`, c.subscribesRejected.Load())
	for i := range c.deliveredPerCore {
		e := &c.deliveredPerCore[i]
		count("felix_event_frames_sent_total", e.frames.Load())
		count("felix_event_records_sent_total", e.records.Load())
		count("felix_event_bytes_sent_total", e.bytes.Load())
	}
	count("felix_memory_requests_rejected_total", c.memoryRejections.Load())
}
