package broker

import (
	"fmt"
	"log/slog"
	"sync"

	"felix/broker/inner/flx"
)

// A subscriberWatch reports stalled subscriptions: records are queued, the client reads, and nothing was sent since the
// last check. A client that does not read is no stall. The watchdog calls check.
type subscriberWatch struct {
	server *flx.Server
	log    *slog.Logger

	mu      sync.Mutex
	stalled []flx.StalledSubscriber // guarded by mu: found by the last check; at most one per subscription
}

// maxNamedSubscribers bounds the subscriptions that one check logs and /ready names. Those beyond are counted.
const maxNamedSubscribers = 10

// check compares with the check before, watchInterval ago.
func (w *subscriberWatch) check() {
	w.server.FlushLog()
	stalled := w.server.CheckSubscribers()
	logged, more := 0, 0
	for _, s := range stalled {
		switch {
		case !s.New:
		case logged < maxNamedSubscribers:
			logged++
			w.log.Error("a subscriber is stalled; `felix subscription ls` shows it",
				"subscriber", s.SubscriberID, "stream", s.Path(), "shard", s.Shard,
				"client", s.Peer, "state", s.State, "frames_queued", s.Depth, "records_taken", s.Taken, "next_offset", uint64(s.Next))
		default:
			more++
		}
	}
	if more > 0 {
		w.log.Error("further subscribers are stalled", "subscribers", more)
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.stalled = stalled
}

// warnings become faults. The broker serves others, and stays ready.
func (w *subscriberWatch) warnings() (list []string) {
	if w == nil {
		return nil
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for i, s := range w.stalled {
		if i == maxNamedSubscribers {
			return append(list, fmt.Sprintf("%d further subscribers are stalled", len(w.stalled)-i))
		}
		list = append(list, s.String())
	}
	return list
}
