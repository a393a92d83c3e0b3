package queue

import (
	"context"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/wal/record"
)

// This file keeps the order of a key-ordered group when its stream gains shards.
//
// A growth is an increase of the shard count, and each growth begins a new epoch. A key's home is the shard
// that the key maps to in an epoch. A record belongs to the epoch in which its shard became the key's home.
//
// The shard's leader admits a record only after the group has settled the key's records of earlier epochs.
// To find out, it requests a report from each former home of the key. A report lists the moved keys that
// still have unsettled records there. Records wait only for earlier epochs, so they cannot deadlock.
//
// Publishers learn of a growth late and may still write to a former home, so the meaning of a report
// depends on the phase that the former home has recorded for the growth in its log (see GrowthMark):
//
//	window       Lasts for Limits.HandoverWindow. A report releases no record of the new epoch.
//	late period  Lasts until ten windows have passed. A publisher may still resend a batch, so
//	             a report applies only to the records that the new home had stored before it sent the request.
//	final        A report applies to all records. Once it lists no key, no further request is sent.
//
// Reports are not persisted, so a new leader asks again. Requests are repeated only while a record waits
// and consumers poll the shard.

const (
	// maxHandoverKeys limits the keys that the former homes together list for one group and shard. If a
	// former home exceeds its share, all keys that moved from it in the unlisted epochs wait.
	maxHandoverKeys = 1 << 16
	// maxHandoverRequests limits the requests that a core has in flight. Further requests are postponed.
	maxHandoverRequests = 32
	// handoverTimeout limits one request, which is then repeated.
	handoverTimeout = 2 * time.Second
	// The pause between two requests to a former home starts at minHandoverPause times the number of former
	// homes. While the reports do not change, it doubles, up to maxHandoverPause or one window.
	minHandoverPause = 10 * time.Millisecond
	maxHandoverPause = time.Second
	// pausePerHeldKey lengthens the pause, because each changed report makes the loop check all held keys.
	pausePerHeldKey = 4 * time.Microsecond
	// formerHomeBytes is the approximate memory of a formerHome without its keys, and handoverKeyBytes
	// the memory of each key.
	formerHomeBytes  = 256
	handoverKeyBytes = 9
)

// A handover holds the reports that one group of a shard has received.
type handover struct {
	history model.KeyHistory
	shard   uint32
	bytes   int64 // see handoverTable.measure
	// homes holds the shards that records have waited for, by index. The entry for this shard itself exists
	// only to obtain handoverResponse.Starts.
	homes map[uint32]*formerHome
	// notBeforeMicros postpones all requests after a seek, until the seek has reached the other shards.
	notBeforeMicros int64
	dueMicros       int64 // the time of the next request; 0 if there is none
}

// A formerHome is the state of the requests to one shard.
type formerHome struct {
	report handoverResponse
	// coveredBelow is an offset in this shard. For epochs that are not final, the report applies only to the
	// records below it.
	coveredBelow record.Offset
	// coveredWhenScanned becomes coveredBelow when the other shard has scanned to report.End.
	coveredWhenScanned record.Offset

	isAwaited bool // a record waits for a newer report
	inFlight  bool
	pause     time.Duration
	dueMicros int64
}

// releases reports whether the report lets a record of the given epoch proceed.
func (f *formerHome) releases(hash uint64, epoch int, offset record.Offset) bool {
	if epoch > f.report.FinalEpoch && offset >= f.coveredBelow {
		return false
	}
	i, isListed := slices.BinarySearch(f.report.Keys, hash)
	return !isListed || int(f.report.Epochs[i]) > epoch
}

// update stores a report, and returns whether it may release further records.
func (f *formerHome) update(report *handoverResponse) (changed bool) {
	before := *f
	f.report = *report
	switch {
	case !report.ListsAllEpochs:
		f.coveredBelow = 0
	case report.Scanned:
		f.coveredBelow = f.coveredWhenScanned
	}
	coversRecords := report.FinalEpoch > 0 || f.coveredBelow > 0
	hasSameKeys := slices.Equal(report.Keys, before.report.Keys) && slices.Equal(report.Epochs, before.report.Epochs)
	return f.coveredBelow > before.coveredBelow || report.FinalEpoch > before.report.FinalEpoch ||
		len(report.Starts) > len(before.report.Starts) || coversRecords && !hasSameKeys
}

// home returns the state for a shard, which it creates if necessary.
func (h *handover) home(shard uint32) *formerHome {
	f := h.homes[shard]
	if f == nil {
		f = new(formerHome)
		h.homes[shard] = f
	}
	return f
}

// await records that a record waits for f.
func (h *handover) await(f *formerHome) {
	if !f.isAwaited {
		f.isAwaited = true
		h.dueMicros = 1
	}
}

// isHeld reports whether a record must wait for a former home of its key.
func (h *handover) isHeld(hash uint64, offset record.Offset) (isHeld bool) {
	shard := h.shard
	epoch, _ := h.history.EpochOf(hash, shard, offset, nil)
	if epoch < 0 {
		own := h.home(shard)
		if own.report.Starts == nil {
			h.await(own)
			return true
		}
		epoch, _ = h.history.EpochOf(hash, shard, offset, own.report.Starts)
	}
	for earlier := range epoch {
		index := h.history.Home(hash, earlier)
		if index == shard {
			continue
		}
		if f := h.home(index); !f.releases(hash, epoch, offset) {
			h.await(f)
			isHeld = true
		}
	}
	return isHeld
}

// A handoverTable holds the handovers of a shard's groups, and requests their reports.
type handoverTable struct {
	store *store
	waker pollWaker

	byGroup map[string]*handover
	bytes   int64 // the sum of handover.bytes
}

// handoverOf returns the handover of g for the stream's current history. It returns nil if g has no
// key order or the stream has never grown.
func (ht *handoverTable) handoverOf(g *queuestate.Group) *handover {
	history := ht.store.shard.Stream().KeyHistory()
	if len(history.Growths) == 0 || g.Config.Ordering != queuestate.OrderingKey {
		ht.drop(g.Name)
		return nil
	}
	earlier := ht.byGroup[g.Name]
	if earlier != nil && earlier.history.ShardCount() == history.ShardCount() {
		return earlier
	}
	h := &handover{history: history, shard: ht.store.shard.Index(), homes: make(map[uint32]*formerHome)}
	if earlier != nil {
		h.notBeforeMicros = earlier.notBeforeMicros
		ht.drop(g.Name)
	}
	if ht.byGroup == nil {
		ht.byGroup = make(map[string]*handover)
	}
	ht.byGroup[g.Name] = h
	ht.measure(h)
	g.RecheckHeld()
	return h
}

// restart discards the reports of a group whose position changes.
func (ht *handoverTable) restart(l *core.Loop, g *queuestate.Group) {
	ht.drop(g.Name)
	if h := ht.handoverOf(g); h != nil {
		h.notBeforeMicros = ht.store.nowMicros(l) + ht.store.limits().HandoverWindow.Microseconds()
		ht.store.shard.Growth().MarkSeek(l)
	}
}

// awaitsReport reports whether a record of g waits for another shard.
func (ht *handoverTable) awaitsReport(g *queuestate.Group) bool {
	if h := ht.byGroup[g.Name]; h != nil {
		for _, f := range h.homes {
			if f.isAwaited {
				return true
			}
		}
	}
	return false
}

// measure updates the memory usage that is accounted to h.
func (ht *handoverTable) measure(h *handover) {
	ht.bytes -= h.bytes
	h.bytes = formerHomeBytes
	for _, f := range h.homes {
		h.bytes += formerHomeBytes + handoverKeyBytes*int64(cap(f.report.Keys))
	}
	ht.bytes += h.bytes
}

// drop discards the reports of the named group, if it has any.
func (ht *handoverTable) drop(group string) {
	if h := ht.byGroup[group]; h != nil {
		ht.bytes -= h.bytes
		delete(ht.byGroup, group)
	}
}

// reset discards the reports of all groups. The responses to requests in flight are ignored.
func (ht *handoverTable) reset() { ht.byGroup, ht.bytes = nil, 0 }

// requestReports sends the requests of h that are due, and arranges for the waiting polls to call it
// again when the next request is due.
func (ht *handoverTable) requestReports(l *core.Loop, group string, h *handover) {
	if h.dueMicros == 0 {
		return
	}
	now := ht.store.nowMicros(l)
	seekWait := ht.store.shard.Growth().InheritedSeekWait(l)
	if due := max(h.dueMicros, h.notBeforeMicros, now+seekWait.Microseconds()); now < due {
		ht.store.scheduleExpiry(l, due)
		return
	}
	h.dueMicros = 0
	for index, f := range h.homes {
		if !f.isAwaited || f.inFlight {
			continue
		}
		if now >= f.dueMicros && ht.store.service.handoverRequests < maxHandoverRequests {
			ht.requestReport(l, group, h, index)
			continue
		}
		if due := max(f.dueMicros, now+minHandoverPause.Microseconds()); h.dueMicros == 0 || due < h.dueMicros {
			h.dueMicros = due
		}
	}
	ht.store.scheduleExpiry(l, h.dueMicros)
}

// requestReport sends one request to the shard with the given index. It does not block.
func (ht *handoverTable) requestReport(l *core.Loop, group string, h *handover, index uint32) {
	s, f := ht.store.shard, h.homes[index]
	q := &handoverRequest{
		Group: group, ToShard: s.Index(), Shards: h.history.ShardCount(), MaxKeys: maxHandoverKeys / len(h.homes),
	}
	if !f.report.Scanned {
		q.End = f.report.End // A busy shard would never catch up with its current end.
	}
	if q.End == 0 {
		f.coveredWhenScanned = ht.store.endOffset()
	}
	f.inFlight = true
	ht.store.service.handoverRequests++
	sentMicros := ht.store.nowMicros(l)
	s.Host().Reads().Spawn(func() {
		report := fetchReport(s.Stream(), index, q)
		_ = s.Host().Loop().PostOffCore(core.Func(func(l *core.Loop) {
			ht.store.service.handoverRequests--
			f.inFlight = false
			if ht.store.isActive() && ht.byGroup[group] == h {
				ht.onReport(l, group, f, report, sentMicros)
			}
		}))
	})
}

// fetchReport blocks until the leader of a shard has responded to q. It returns nil after a failure,
// because the request is repeated anyway.
func fetchReport(s *shard.Stream, index uint32, q *handoverRequest) *handoverResponse {
	shards := s.Shards()
	if int(index) >= len(shards) {
		return nil // The catalog is about to add the shard.
	}
	ctx, cancel := context.WithTimeout(context.Background(), handoverTimeout)
	defer cancel()
	resp, err := handoverCall.Call(ctx, shards[index].Target(), q)
	if err != nil {
		return nil
	}
	return resp
}

// fits reports whether a response of another broker is consistent with the history.
func (r *handoverResponse) fits(history model.KeyHistory) bool {
	return len(r.Epochs) == len(r.Keys) && (r.Starts == nil || len(r.Starts) == len(history.Growths))
}

// onReport handles the end of a request to f. report is nil if the request has failed.
func (ht *handoverTable) onReport(
	l *core.Loop, group string, f *formerHome, report *handoverResponse, sentMicros int64,
) {
	h, now := ht.byGroup[group], ht.store.nowMicros(l)
	maxPause := min(maxHandoverPause, ht.store.limits().HandoverWindow)
	f.pause = min(2*f.pause, maxPause)
	if g := ht.store.Group(group); g != nil && report != nil && report.fits(h.history) && f.update(report) {
		f.isAwaited = false // until a record is found that still waits
		f.pause = min(time.Duration(g.RecheckHeld()*len(h.homes))*pausePerHeldKey, maxPause)
	}
	ht.measure(h)
	ht.store.shard.UpdateUsage()
	// Computing a report for a large group is slow, so the pause also limits the load on the other shard's loop.
	elapsed := time.Duration(now-sentMicros) * time.Microsecond
	f.pause = max(f.pause, minHandoverPause*time.Duration(len(h.homes)), min(4*elapsed, maxPause))
	f.dueMicros = now + f.pause.Microseconds()
	h.dueMicros = now
	ht.waker.servePolls(l, group)
}
