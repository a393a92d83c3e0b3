package coordinator

import (
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"strings"
	"time"
	"unicode/utf8"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/base/txn"
	"felix/core/silence"
	"felix/netio/flow"
	"felix/wal/record"
)

// A State is the state of a transactional ID. The numbers are stored.
type State uint8

// The states. The package comment has their transitions.
const (
	Empty          State = 0
	Ongoing        State = 1
	PrepareCommit  State = 2
	PrepareAbort   State = 3
	CompleteCommit State = 4
	CompleteAbort  State = 5
)

// String returns Kafka's name of the state.
func (s State) String() string {
	names := []string{"Empty", "Ongoing", "PrepareCommit", "PrepareAbort", "CompleteCommit", "CompleteAbort"}
	return record.EnumName(names, s)
}

func (s State) isEnding() bool { return s == PrepareCommit || s == PrepareAbort }
func (s State) isIdle() bool   { return s != Ongoing && !s.isEnding() }

func (s State) decision() txn.Decision {
	switch s {
	case PrepareCommit, CompleteCommit:
		return txn.Commit
	case PrepareAbort, CompleteAbort:
		return txn.Abort
	}
	return txn.Undecided
}

const (
	// maxEpoch is the last epoch of a producer ID. Kafka's clients never receive a higher epoch from Kafka either.
	maxEpoch = math.MaxInt16 - 1
	// ageWrites is how often the age of a transaction is stored until it times out.
	ageWrites = 8
	// maxGroupNameBytes limits the names of all groups of a transaction together, and with that the size of a chunk.
	maxGroupNameBytes = 128 << 10

	// These constants estimate the memory of an entry and of a participant, including their keys in the cache, and the
	// stack of a goroutine that sends markers.
	entryBytes, participantBytes, senderBytes = 640, 192, 4 << 10
)

// A header is the stored state of an ID, apart from the participants.
type header struct {
	state    State
	producer txn.Producer
	// previous is the producer that the same client had before, or zero. The client may have missed the change, so it can
	// repeat its request with previous until the next transaction begins.
	previous  txn.Producer
	id        txn.ID // of the open or the last transaction
	wasForced bool   // the coordinator has aborted that transaction by itself
	principal string

	authenticatedBy string // see InitRequest
	accessRevision  uint64

	timeout     time.Duration
	savedAge    time.Duration // the transaction's age when the header was written
	startMillis int64         // Unix time of the transaction's start
	savedMillis int64         // Unix time at which the header was written

	startRevision     uint64 // catalog.Catalog.Revision at the transaction's start; 0 if unknown
	namespaceRevision uint64
	incarnation       record.Incarnation // of the cache; 0 if corruption may have destroyed a later header

	sequence  uint64 // the last Attempt.Sequence of a native key
	isSettled bool   // sequence has not committed and allows no further attempt
}

// A participantSet holds participants, each with the result of Coordinator.incarnationOf at its enlistment.
type participantSet map[txn.Participant]record.Incarnation

// An entry is a transactional ID in memory. The callers of its methods hold the table's lock.
type entry struct {
	header
	key    txn.Key
	table  *table
	tenant *quota.Tenant

	participants   participantSet // nil while the state is idle
	groupNameBytes int            // of participants
	chunks         uint64         // the number of stored chunks of the transaction id
	ended          chan struct{}  // closed when all participants have the marker; nil unless the state is ending
	connection     uint64         // the newest connection that has called Add for the open transaction
	isResumed      bool           // the transaction began before the table was loaded
	challenged     uint64         // the connection that checkConnection has last asked for a retry
	startedAt      time.Duration  // like all instants, on the clock Config.Elapsed
	savedAt        time.Duration  // the last write of the header, or else the load
	wasSavedHere   bool           // this table has written the header
	chargedBytes   int64
}

func (t *table) newEntry(key txn.Key, h header) *entry {
	key.Name = strings.Clone(key.Name) // It may point into a request.
	e := &entry{header: h, key: key, table: t, tenant: t.config.Tenants.Tenant(key.Tenant), savedAt: t.config.Elapsed()}
	t.entries[key] = e
	e.tenant.Add(quota.TransactionalIDs, 1)
	if !h.state.isIdle() {
		e.activate()
	}
	return e
}

// activate registers the entry's transaction.
func (e *entry) activate() {
	e.participants = make(participantSet)
	e.table.active[e] = struct{}{}
	e.table.coordinator.open.Add(1)
}

// forget removes e from memory.
func (e *entry) forget() {
	delete(e.table.entries, e.key)
	delete(e.table.active, e)
	e.tenant.Add(quota.TransactionalIDs, -1)
	e.tenant.Memory.Add(flow.MemoryGroups, -e.chargedBytes)
	if !e.state.isIdle() {
		e.table.coordinator.open.Add(-1)
	}
}

// idleBytes returns the memory of an entry without a transaction.
func idleBytes(key txn.Key, principal string) int64 {
	return int64(entryBytes + 2*(len(key.Tenant)+len(key.Namespace)+len(key.Name)) + len(principal))
}

// memoryBytes returns the memory that e needs with the given participants, including that for ending the transaction.
func (e *entry) memoryBytes(participants, groupNameBytes int) int64 {
	senders := min(participants, maxSenders)
	return idleBytes(e.key, e.principal) + int64(participants*participantBytes+groupNameBytes+senders*senderBytes)
}

// charge updates the tenant's memory.
func (e *entry) charge() {
	bytes := e.memoryBytes(len(e.participants), e.groupNameBytes)
	e.tenant.Memory.Add(flow.MemoryGroups, bytes-e.chargedBytes)
	e.chargedBytes = bytes
}

// randomID returns a number in [1, 2^63).
func randomID() uint64 {
	var b [8]byte
	rand.Read(b[:]) // never returns an error
	return max(binary.BigEndian.Uint64(b[:])>>1, 1)
}

// newProducer returns a random producer ID. Unlike a counter, it does not repeat itself after a restore.
func newProducer() txn.Producer { return txn.Producer{ID: randomID()} }

// bumpEpoch replaces the producer. With isSameClient, the holder of the old producer may ask for the new one.
func (e *entry) bumpEpoch(isSameClient bool) {
	e.previous = txn.Producer{}
	if isSameClient {
		e.previous = e.producer
	}
	if e.producer.Epoch >= maxEpoch {
		e.producer = newProducer()
	} else {
		e.producer.Epoch++
	}
}

func (e *entry) isPrevious(p txn.Producer) bool { return p.ID != 0 && p == e.previous }

// checkProducer returns an error unless p owns the ID.
func (e *entry) checkProducer(p txn.Producer) error {
	switch {
	case p == e.producer:
		return nil
	case e.wasForced && p == e.id.Producer && e.savedAge >= e.timeout:
		return fmt.Errorf("%w: the transaction of %q exceeded its timeout of %v", txn.ErrFenced, e.key, e.timeout)
	case p.ID == e.producer.ID, p.ID != 0 && (p.ID == e.previous.ID || p.ID == e.id.Producer.ID):
		return fmt.Errorf("%w: %q, epoch %d", txn.ErrFenced, e.key, p.Epoch)
	}
	return fmt.Errorf("%w: %q, producer ID %d", txn.ErrUnknownProducer, e.key, p.ID)
}

// requireMarkers makes the operation wait while the last transaction lacks a marker.
func (e *entry) requireMarkers() error {
	if e.state.isEnding() {
		return e.table.retryWhenClosed(e.ended)
	}
	return nil
}

// incarnationOf returns the incarnation of a participant's stream. It returns 0 if that is unknown, and on a standalone
// broker, which cannot roll back a stream without the coordinator.
func (c *Coordinator) incarnationOf(p txn.Participant) record.Incarnation {
	if s := c.config.Catalog.StreamByID(p.Stream); s != nil && p.Kind != txn.Offsets {
		return s.Incarnation()
	}
	return 0
}

// admitParticipants returns the elements of list that the transaction lacks, if they are valid and within all limits.
func (e *entry) admitParticipants(list []txn.Participant) (participantSet, error) {
	c := e.table.coordinator
	added := make(participantSet)
	nameBytes := e.groupNameBytes
	for _, p := range list {
		_, isKnown := e.participants[p]
		if _, isAdded := added[p]; isKnown || isAdded {
			continue
		}
		if c.resources[p.Kind] == nil || !utf8.ValidString(p.Group) {
			return nil, fmt.Errorf("%w: invalid participant of kind %d with the group %q", ErrInvalidState, p.Kind, p.Group)
		}
		nameBytes += len(p.Group)
		if len(e.participants)+len(added) >= MaxParticipants || nameBytes > maxGroupNameBytes {
			return nil, fmt.Errorf("%w: the transaction of %q exceeds %d shards and groups, or %d bytes of group names; "+
				"split it", txn.ErrQuotaReached, e.key, MaxParticipants, maxGroupNameBytes)
		}
		p.Group = strings.Clone(p.Group)
		added[p] = c.incarnationOf(p)
	}
	if len(added) == 0 {
		return nil, nil
	}
	return added, e.table.admit(e.tenant, e.memoryBytes(len(e.participants)+len(added), nameBytes)-e.chargedBytes)
}

// include adds participants in memory.
func (e *entry) include(added participantSet) {
	maps.Copy(e.participants, added)
	for p := range added {
		e.groupNameBytes += len(p.Group)
	}
}

// begin starts and stores a transaction. The state is idle.
func (e *entry) begin(participants participantSet) {
	deletions := e.deleteChunks()
	e.state = Ongoing
	e.id = txn.ID{Producer: e.producer, Number: e.id.Number + 1}
	e.previous = txn.Producer{}
	e.wasForced = false
	e.connection = 0
	e.isResumed = false
	e.startedAt = e.table.config.Elapsed()
	e.startMillis = e.table.config.Now().UnixMilli()
	e.startRevision = e.table.coordinator.config.Catalog.Revision()
	e.activate()
	e.include(participants)
	e.write(false, append(changes{e.putHeader(), e.putChunk(participants)}, deletions...))
}

// mayCommit returns nil if the open transaction can commit now. It aborts a transaction that may have lost writes.
func (e *entry) mayCommit() error {
	for p, enlisted := range e.participants {
		if now := e.table.coordinator.incarnationOf(p); now != enlisted && now != 0 && enlisted != 0 {
			e.forceAbort(true)
			return fmt.Errorf("%w: a stream in the transaction of %q was rolled back", txn.ErrFenced, e.key)
		}
	}
	return nil
}

// decide stores the decision for the open transaction, and starts to send the markers.
func (e *entry) decide(d txn.Decision) {
	if d == txn.Commit {
		e.state = PrepareCommit
		e.table.coordinator.committed.Add(1)
	} else {
		e.state = PrepareAbort
		e.table.coordinator.aborted.Add(1)
	}
	e.save()
	e.startMarkers(e.table.lastWrite)
}

// forceAbort aborts the open transaction and fences its producer. With mayResume, the client can obtain the new epoch
// by a request that abandons the transaction, as KIP-588 proposes.
func (e *entry) forceAbort(mayResume bool) {
	e.bumpEpoch(mayResume)
	e.wasForced = true
	e.decide(txn.Abort)
}

// complete records in memory that all participants have the marker.
func (e *entry) complete() {
	if e.state == PrepareCommit {
		e.state = CompleteCommit
	} else {
		e.state = CompleteAbort
	}
	e.participants = nil
	e.groupNameBytes = 0
	e.charge()
	e.table.coordinator.open.Add(-1)
	close(e.ended)
	e.ended = nil
}

func (e *entry) age() time.Duration         { return e.table.config.Elapsed() - e.startedAt }
func (e *entry) ageInterval() time.Duration { return e.timeout / ageWrites }

func (e *entry) isRolledBack() bool {
	return e.incarnation != e.table.store.Shard().Stream().Incarnation()
}

// isObsolete reports whether e is hidden from clients, and remains only until its transaction has ended.
func (e *entry) isObsolete() bool {
	revision, exists := e.table.coordinator.namespaceRevision(e.key)
	return !exists || revision != e.namespaceRevision || e.key.IsNative && e.isRolledBack()
}

// hasLostOwner reports whether the Kafka client that has initialized the ID was removed or denied. A native transaction
// needs no such check, because the broker ends it without the client.
func (e *entry) hasLostOwner() bool {
	return !e.key.IsNative && e.principal != "" &&
		e.table.config.Catalog.Access.Tenant(e.key.Tenant).HasEnded(e.principal, e.authenticatedBy, e.accessRevision)
}

// abortIfDue aborts an open transaction that has timed out or must not continue.
func (e *entry) abortIfDue() {
	switch {
	case e.state != Ongoing:
	case e.isRolledBack() || e.isObsolete():
		e.forceAbort(false)
	case e.hasRecoveredParticipant(), e.hasLostOwner():
		e.forceAbort(true)
	case silence.HasExpired(e.timeout, e.age(), e.linkSilence):
		e.table.coordinator.timedOut.Add(1)
		e.logTimeout()
		e.forceAbort(true)
	}
}

// linkSilence is the silence.Source for the timeout. A Kafka client has chosen its timeout, which therefore stays fixed.
func (e *entry) linkSilence() time.Duration {
	shortest := silence.Forever
	if !e.key.IsNative {
		return shortest
	}
	for p := range e.participants {
		if s := e.table.coordinator.shardOf(e.key, p); s != nil {
			shortest = min(shortest, s.Lane().SilenceOffCore())
		}
	}
	return shortest
}

// logTimeout explains a timeout, which most Kafka clients report as fencing by another instance. Each table logs at most
// one timeout per second.
func (e *entry) logTimeout() {
	t := e.table
	if now := t.config.Elapsed(); now >= t.nextTimeoutLog {
		t.nextTimeoutLog = now + time.Second
		t.config.Log.Info("a transaction has exceeded its timeout; aborting it and fencing its producer",
			"transactional_id", e.key.String(), "principal", e.principal, "timeout", e.timeout)
	}
}

// fenceIfRolledBack replaces the producer ID after a rollback, because clients may hold any of its epochs.
func (e *entry) fenceIfRolledBack() {
	if !e.isRolledBack() {
		return
	}
	e.abortIfDue()
	e.incarnation = e.table.store.Shard().Stream().Incarnation()
	e.producer = newProducer()
	e.previous = txn.Producer{}
	e.save()
}
