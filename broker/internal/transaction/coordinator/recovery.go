package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/replicate"
	"felix/wal"
	"felix/wal/record"
)

// This file handles `felix cluster recover`. The package comment has the rules.

const (
	// maxTailBytes limits how much of a log's end FindTorn reads. It stops after probeBytes in a log without a sign of
	// transactions.
	maxTailBytes, probeBytes = 16 << 20, 256 << 10
	// maxReviewed limits the transactions that FindTorn keeps in memory, at about 500 bytes each.
	maxReviewed = 250_000
)

// A GroupResource is the txn.Resource for participants of the kind txn.Offsets.
type GroupResource interface {
	// ShardOf returns the shard of the internal cache that stores a participant's offsets, or nil. It does not block.
	ShardOf(txn.Key, txn.Participant) *shard.Shard
}

// shardOf returns the shard that stores the state of p, or nil if this broker's catalog does not have it.
func (c *Coordinator) shardOf(key txn.Key, p txn.Participant) *shard.Shard {
	if groups, ok := c.resources[p.Kind].(GroupResource); ok {
		return groups.ShardOf(key, p)
	}
	if s := c.config.Catalog.LiveStreamByID(p.Stream); s != nil && p.Shard < s.ShardCount() {
		return s.Shards()[p.Shard]
	}
	return nil
}

// hasRecoveredParticipant reports whether a recovery may have destroyed writes of the open transaction.
func (e *entry) hasRecoveredParticipant() bool {
	c := e.table.coordinator
	if e.startRevision == 0 || !c.config.Catalog.Lanes.AnyWasRecoveredAfter(e.startRevision) {
		return false
	}
	for p := range e.participants {
		laneID := uint64(replicate.CatalogLane) // whose recovery may have lost the shard
		if s := c.shardOf(e.key, p); s != nil {
			laneID = s.LaneID()
		}
		if c.config.Catalog.Lanes.WasRecoveredAfter(laneID, e.startRevision) {
			return true
		}
	}
	return false
}

// Survivors reads the logs from which the shards would continue after a recovery. cluster.SurvivingLogs documents the
// methods.
type Survivors interface {
	IsRecovered(*shard.Shard) bool
	HasGaps(*shard.Shard) bool
	ReadBackward(
		ctx context.Context, s *shard.Shard, ofGroups bool, wantsMore func(bytes int) bool, visit func(*wal.Batch),
	) (isWhole bool, err error)
}

// A ChangeParser is a txn.Resource that stores its state in a changelog.
type ChangeParser interface {
	// TraceOf returns the trace of a transaction in one change, if there is one.
	TraceOf(change []byte) (txn.Trace, bool)
}

// A TornRange names the transactions of one transactional ID that a recovery may tear.
type TornRange struct {
	Key       txn.Key // zero if no surviving log has it
	Principal string
	// First and Last are the lowest and the highest txn.ID.Number. The transactions between them may be whole.
	First, Last uint64
	// Participants lists the shards and groups that the transactions are known to have used.
	Participants []TornParticipant
}

// A TornParticipant is a participant of the transactions of a TornRange.
type TornParticipant struct {
	txn.Participant
	IsIncomplete bool // it lacks the end of one of the transactions
	// FirstOffset is the offset of their first surviving record, if HasRecords is set.
	FirstOffset record.Offset
	HasRecords  bool
}

// A reviewed transaction combines the traces in all surviving logs.
type reviewed struct {
	key       txn.Key
	principal string
	parts     map[txn.Participant]*TornParticipant // IsIncomplete is set until the participant's end is found
	isAborted bool

	// These fields come from the coordinator's log, which is in the shard coordinator.
	coordinator     *shard.Shard
	isDecided       bool
	hasParticipants bool          // the log has the first chunk
	begunAt         record.Offset // of the first chunk
	completedAt     record.Offset // of the first deletion of a chunk, which follows all markers; or 0
}

func (t *reviewed) part(p txn.Participant) *TornParticipant {
	if t.parts[p] == nil {
		t.parts[p] = &TornParticipant{Participant: p, IsIncomplete: true}
	}
	return t.parts[p]
}

// A review holds the state of FindTorn.
type review struct {
	*Coordinator
	survivors    Survivors
	transactions map[txn.ID]*reviewed
	// seenIn lists the transactions of which each lane has a trace.
	seenIn map[uint64]map[*reviewed]bool

	isCoordinatorRecovered bool // so it may not know the latest transactions
	// missingEvidence describes the first log whose unread part may hide a torn transaction.
	missingEvidence error
}

func (r *review) get(id txn.ID) *reviewed {
	if r.transactions[id] == nil {
		r.transactions[id] = &reviewed{parts: map[txn.Participant]*TornParticipant{}}
	}
	return r.transactions[id]
}

// FindTorn returns the transactions that a planned recovery may tear, sorted by key. shards lists all durable shards,
// including those of internal caches. An error means that further transactions may be torn, for example because
// ctx has ended or a log has been rewritten. The result then covers the parts of the logs that were read.
func (c *Coordinator) FindTorn(ctx context.Context, survivors Survivors, shards []*shard.Shard) ([]TornRange, error) {
	r := &review{
		Coordinator: c, survivors: survivors,
		transactions: map[txn.ID]*reviewed{}, seenIn: map[uint64]map[*reviewed]bool{},
	}
	var errs []error
	if store := c.tables.Store(); store != nil {
		r.isCoordinatorRecovered = slices.ContainsFunc(store.Shards(), survivors.IsRecovered)
		for _, s := range store.Shards() {
			errs = append(errs, r.readCoordinator(ctx, s))
		}
	}
	isUsed := map[*shard.Shard]bool{}
	for _, t := range r.transactions {
		for p := range t.parts {
			isUsed[c.shardOf(t.key, p)] = true
		}
	}
	for _, wanted := range []bool{true, false} { // The time may not suffice for the other shards.
		for _, s := range shards {
			if isUsed[s] == wanted {
				errs = append(errs, r.readParticipants(ctx, s, wanted))
			}
		}
	}
	if len(r.transactions) >= maxReviewed {
		errs = append(errs, errors.New("the logs have too many transactions"))
	}
	return r.findTorn(), cmp.Or(cmp.Or(errs...), r.missingEvidence)
}

// eachChange passes the changes of one state machine in a batch of a changelog to visit.
func eachChange(b *wal.Batch, kind changelog.Kind, visit func(record.Offset, []byte)) {
	offset := b.Base
	for stored := range record.All(b.Records) {
		if len(stored) > 0 && stored[0] >= model.SlotFirstPartition && changelog.KindOf(stored[0]) == kind {
			visit(offset, stored[1:])
		}
		offset++
	}
}

// readCoordinator reads the history of a shard of the coordinator's cache.
func (r *review) readCoordinator(ctx context.Context, s *shard.Shard) error {
	// Half of the memory is left for the transactions that only participants know.
	limit := len(r.transactions) + maxReviewed/2/shardCount
	wantsMore := func(bytes int) bool { return bytes < maxTailBytes && len(r.transactions) < limit }
	isWhole, err := r.survivors.ReadBackward(ctx, s, false, wantsMore, func(b *wal.Batch) {
		eachChange(b, changelog.KindCache, func(offset record.Offset, encoded []byte) {
			var change cachestate.Change
			if change.Parse(offset, encoded) {
				r.addCoordinatorChange(s, &change)
			}
		})
	})
	if !isWhole {
		r.missingEvidence = errors.New("the log of their coordinator has been rewritten, or was read only in part")
	}
	return err
}

func (r *review) addCoordinatorChange(s *shard.Shard, change *cachestate.Change) {
	d := record.NewDecoder(change.Key)
	switch d.Uvarint() {
	case typeHeader:
		h, isValid := decodeHeader(change.Value)
		if !isValid || h.id == (txn.ID{}) {
			return
		}
		t := r.get(h.id)
		t.key, t.principal, t.coordinator = txn.DecodeKey(&d), h.principal, s
		t.isAborted = t.isAborted || h.state.decision() == txn.Abort
		t.isDecided = t.isDecided || h.state != Ongoing
	case typeChunk:
		t, index := r.get(txn.DecodeID(&d)), d.Uvarint()
		t.coordinator = s
		if change.Op == cachestate.Delete {
			t.completedAt = min(cmp.Or(t.completedAt, change.Offset), change.Offset)
			return
		}
		if index == 0 {
			t.hasParticipants = true
			t.begunAt = change.Version
		}
		participants := participantSet{}
		participants.decode(change.Value)
		for p := range participants {
			t.part(p)
		}
	}
}

// readParticipants reads the ends of the logs of s.
func (r *review) readParticipants(ctx context.Context, s *shard.Shard, isUsed bool) error {
	wantsMore := func(bytes int) bool {
		return len(r.transactions) < maxReviewed && (bytes < probeBytes || isUsed && bytes < maxTailBytes)
	}
	add := func(trace txn.Trace) *TornParticipant {
		isUsed = true
		return r.addTrace(s, trace)
	}
	read := func(ofGroups bool, visit func(*wal.Batch)) error {
		isWhole, err := r.survivors.ReadBackward(ctx, s, ofGroups, wantsMore, visit)
		// An intact coordinator knows all transactions, and a marker that was not read counts as lost.
		if !isWhole && r.isCoordinatorRecovered && r.missingEvidence == nil {
			r.missingEvidence = fmt.Errorf("a log of %s has been trimmed, or was read only in part",
				s.Stream().ShardName(s.Index()))
		}
		return err
	}
	readChanges := func(kind changelog.Kind, of txn.Kind) error {
		parser, ok := r.resources[of].(ChangeParser)
		if !ok {
			return nil
		}
		return read(kind == changelog.KindGroup, func(b *wal.Batch) {
			eachChange(b, kind, func(_ record.Offset, change []byte) {
				if trace, found := parser.TraceOf(change); found {
					add(trace)
				}
			})
		})
	}
	if s.Stream().Config.Kind == model.KindCache {
		offsets := r.shardOf(txn.Key{}, txn.Participant{Kind: txn.Offsets})
		if offsets == nil || offsets.Stream() != s.Stream() {
			return nil
		}
		return readChanges(changelog.KindCache, txn.Offsets)
	}
	err := read(false, func(b *wal.Batch) {
		if !b.IsTransactional {
			return
		}
		info, err := txn.InfoOf(b)
		if err != nil {
			return
		}
		trace := txn.Trace{HasEnded: b.IsMarker, Decision: info.Decision}
		trace.Participant.Kind = txn.Records
		trace.ID = info.ID
		if d := record.NewDecoder(info.EncodedKey); len(info.EncodedKey) > 0 {
			trace.Key = txn.DecodeKey(&d)
		}
		if p := add(trace); !b.IsMarker && (!p.HasRecords || b.Base < p.FirstOffset) {
			p.FirstOffset, p.HasRecords = b.Base, true
		}
	})
	return cmp.Or(err, readChanges(changelog.KindGroup, txn.Claims))
}

// addTrace records a trace in a log of s, and returns its participant.
func (r *review) addTrace(s *shard.Shard, trace txn.Trace) *TornParticipant {
	if trace.Participant.Kind != txn.Offsets {
		trace.Participant.Stream, trace.Participant.Shard = s.Stream().ID, s.Index()
	}
	t := r.get(trace.ID)
	t.key = cmp.Or(t.key, trace.Key)
	t.isAborted = t.isAborted || trace.Decision == txn.Abort
	if r.seenIn[s.LaneID()] == nil {
		r.seenIn[s.LaneID()] = map[*reviewed]bool{}
	}
	r.seenIn[s.LaneID()][t] = true
	p := t.part(trace.Participant)
	p.IsIncomplete = p.IsIncomplete && !trace.HasEnded
	return p
}

// A laneAndCoordinator pairs a lane with a shard of the coordinator's cache.
type laneAndCoordinator struct {
	lane        uint64
	coordinator *shard.Shard
}

// findTorn evaluates the traces.
func (r *review) findTorn() []TornRange {
	// A lane that has a trace of a transaction also has all markers that were stored before that transaction began.
	reached := map[laneAndCoordinator]record.Offset{}
	for lane, seen := range r.seenIn {
		for t := range seen {
			at := laneAndCoordinator{lane, t.coordinator}
			reached[at] = max(reached[at], t.begunAt)
		}
	}
	// The coordinator has completed a transaction if it knows a later one of the same producer ID.
	keys, latest := map[uint64]txn.Key{}, map[uint64]uint64{}
	for id, t := range r.transactions {
		producer := id.Producer.ID
		keys[producer] = cmp.Or(keys[producer], t.key)
		if t.coordinator != nil {
			latest[producer] = max(latest[producer], id.Number)
		}
	}
	torn := map[txn.Key][]txn.ID{}
	for id, t := range r.transactions {
		t.key = keys[id.Producer.ID]
		if !t.isAborted && r.mayBeTorn(t, id.Number < latest[id.Producer.ID], reached) {
			torn[t.key] = append(torn[t.key], id)
		}
	}
	var ranges []TornRange
	for _, key := range slices.SortedFunc(maps.Keys(torn), compareKeys) {
		ranges = append(ranges, r.summarize(key, torn[key]))
	}
	return ranges
}

// mayBeTorn reports whether a transaction that is not known to have aborted may be torn. It clears IsIncomplete for the
// participants that are certain to reach its end. hasSuccessor means that the coordinator knows a later transaction.
func (r *review) mayBeTorn(t *reviewed, hasSuccessor bool, reached map[laneAndCoordinator]record.Offset) bool {
	isDecided := t.isDecided || hasSuccessor
	lacksEnd := false
	for _, p := range t.parts {
		s := r.shardOf(t.key, p.Participant)
		switch {
		case s == nil: // The recovery loses a shard that the surviving catalog has never had.
			p.IsIncomplete = p.Kind == txn.Offsets || !r.config.Catalog.WasStreamDeleted(p.Stream)
		case !r.survivors.IsRecovered(s):
			p.IsIncomplete = false
		case r.survivors.HasGaps(s):
			p.IsIncomplete = true
		case t.completedAt != 0 && s.LaneID() == t.coordinator.LaneID():
			p.IsIncomplete = false
		case t.completedAt != 0 && reached[laneAndCoordinator{s.LaneID(), t.coordinator}] >= t.completedAt-1:
			// One write begins a transaction and then deletes the chunks of its predecessor.
			p.IsIncomplete = false
		}
		lacksEnd = lacksEnd || p.IsIncomplete
	}
	switch {
	case lacksEnd:
		return true
	case !isDecided:
		// The decision may have been lost after some participants had applied it.
		return t.coordinator == nil || r.survivors.IsRecovered(t.coordinator)
	}
	// Without its participants, only a later transaction of the producer can speak for it.
	return !t.hasParticipants && !hasSuccessor
}

// summarize merges some transactions of a key. ids is not empty.
func (r *review) summarize(key txn.Key, ids []txn.ID) TornRange {
	torn := TornRange{Key: key, First: ids[0].Number}
	parts := map[txn.Participant]TornParticipant{}
	for _, id := range ids {
		t := r.transactions[id]
		torn.Principal = cmp.Or(torn.Principal, t.principal)
		torn.First = min(torn.First, id.Number)
		torn.Last = max(torn.Last, id.Number)
		for name, p := range t.parts {
			merged := parts[name]
			merged.Participant = name
			merged.IsIncomplete = merged.IsIncomplete || p.IsIncomplete
			if p.HasRecords && (!merged.HasRecords || p.FirstOffset < merged.FirstOffset) {
				merged.FirstOffset, merged.HasRecords = p.FirstOffset, true
			}
			parts[name] = merged
		}
	}
	for _, name := range slices.SortedFunc(maps.Keys(parts), compareParticipants) {
		torn.Participants = append(torn.Participants, parts[name])
	}
	return torn
}
