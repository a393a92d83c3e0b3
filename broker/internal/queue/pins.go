package queue

import (
	"maps"
	"time"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue/queuestate"
	"felix/core"
)

// A pinTracker knows the transactions that have pinned claims in a shard, and their ages. The pins are in the store.
type pinTracker struct {
	store *store
	// knownSince has the loop time from which on each transaction has been known here. The tracker is in
	// service.pinTrackers unless the map is nil.
	knownSince map[txn.ID]time.Duration
}

// groupsPinnedBy returns the groups of which a transaction has pinned records.
func (pt *pinTracker) groupsPinnedBy(id txn.ID) (pinned []*queuestate.Group) {
	for _, g := range pt.store.Groups() {
		if g.Pin(id) != nil {
			pinned = append(pinned, g)
		}
	}
	return pinned
}

// track makes ListOpen report a transaction, with an age that starts now.
func (pt *pinTracker) track(l *core.Loop, id txn.ID) {
	if pt.knownSince == nil {
		pt.knownSince = make(map[txn.ID]time.Duration)
		pt.store.service.pinTrackers[pt] = struct{}{}
	}
	pt.knownSince[id] = l.Now()
}

// trackStored calls track for the pins that were restored or replicated.
func (pt *pinTracker) trackStored(l *core.Loop) {
	for _, g := range pt.store.Groups() {
		for id := range g.Pins() {
			pt.track(l, id)
		}
	}
}

// forget removes a transaction from the results of ListOpen.
func (pt *pinTracker) forget(id txn.ID) {
	delete(pt.knownSince, id)
	if len(pt.knownSince) == 0 {
		pt.forgetAll()
	}
}

// forgetAll removes the shard from the results of ListOpen.
func (pt *pinTracker) forgetAll() {
	pt.knownSince = nil
	delete(pt.store.service.pinTrackers, pt)
}

// appendOpen appends the shard's transactions if this broker serves it, and forgets those that have no pins left.
func (pt *pinTracker) appendOpen(l *core.Loop, open []txn.Open) []txn.Open {
	pins := make(map[txn.ID]*queuestate.Pin)
	for _, g := range pt.store.Groups() {
		maps.Copy(pins, g.Pins())
	}
	for id, since := range pt.knownSince {
		if pin := pins[id]; pin == nil {
			pt.forget(id)
		} else if pt.store.isActive() {
			open = append(open, txn.Open{
				Transaction: pin.Transaction, Participant: Participant(pt.store.shard), Age: l.Now() - since,
			})
		}
	}
	return open
}
