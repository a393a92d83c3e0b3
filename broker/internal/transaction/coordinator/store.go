package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/cache"
	"felix/broker/internal/cache/cachestate"
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// This file has the format of the cache's entries, and writes and loads them. Numbers are unsigned varints, and strings
// have a varint length.
//
//	key                value
//	0, txn.Key         the header; see header.encode
//	1, txn.ID, index   a chunk: a count, and for each participant its kind, stream, shard, incarnation and group
//
// A chunk holds the participants that one request has added, so no participant is written twice. Further bytes of a
// value are optional fields of a later build. An unknown type, state, flag or kind keeps the shard from loading.
const (
	typeHeader = 0
	typeChunk  = 1
)

// These numbers precede the optional fields of a header, in ascending order.
const (
	fieldStartRevision = 1
	fieldOwner         = 2 // accessRevision and authenticatedBy
)

type changes = []cachestate.Change

func headerKey(key txn.Key) []byte { return key.AppendTo([]byte{typeHeader}) }

func chunkKey(id txn.ID, index uint64) []byte {
	return record.AppendUvarints(id.AppendTo([]byte{typeChunk}), index)
}

func (h *header) encode() []byte {
	b := make([]byte, 0, 96+len(h.principal))
	b = record.AppendUvarints(b, uint64(h.state), record.PackFlags(h.wasForced, h.isSettled),
		h.producer.ID, uint64(h.producer.Epoch), h.previous.ID, uint64(h.previous.Epoch))
	b = h.id.AppendTo(b)
	b = record.AppendUvarints(b, uint64(h.timeout.Milliseconds()), uint64(h.savedAge.Milliseconds()),
		uint64(h.startMillis), uint64(h.savedMillis), h.namespaceRevision, uint64(h.incarnation), h.sequence)
	b = record.AppendBytes(b, h.principal)
	if h.startRevision != 0 {
		b = record.AppendUvarints(b, fieldStartRevision, h.startRevision)
	}
	if h.accessRevision != 0 {
		b = record.AppendBytes(record.AppendUvarints(b, fieldOwner, h.accessRevision), h.authenticatedBy)
	}
	return b
}

func decodeHeader(value []byte) (h header, ok bool) {
	d := record.NewDecoder(value)
	state := d.Uvarint()
	h.state = State(state)
	d.UnpackFlags(&h.wasForced, &h.isSettled)
	h.producer = txn.Producer{ID: d.Uvarint(), Epoch: int16(d.Uvarint())}
	h.previous = txn.Producer{ID: d.Uvarint(), Epoch: int16(d.Uvarint())}
	h.id = txn.DecodeID(&d)
	h.timeout = time.Duration(d.Uvarint()) * time.Millisecond
	h.savedAge = time.Duration(d.Uvarint()) * time.Millisecond
	h.startMillis = int64(d.Uvarint())
	h.savedMillis = int64(d.Uvarint())
	h.namespaceRevision = d.Uvarint()
	h.incarnation = record.Incarnation(d.Uvarint())
	h.sequence = d.Uvarint()
	h.principal = string(d.Bytes())
	ok = !d.Failed() && state <= uint64(CompleteAbort)
	field := d.Uvarint()
	if field == fieldStartRevision {
		h.startRevision = d.Uvarint()
		field = d.Uvarint()
	}
	if field == fieldOwner {
		h.accessRevision = d.Uvarint()
		h.authenticatedBy = string(d.Bytes())
	}
	return h, ok
}

func compareParticipants(a, b txn.Participant) int {
	return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Stream, b.Stream), cmp.Compare(a.Shard, b.Shard),
		cmp.Compare(a.Group, b.Group))
}

func (set participantSet) sorted() []txn.Participant {
	return slices.SortedFunc(maps.Keys(set), compareParticipants)
}

func (set participantSet) encode() []byte {
	b := record.AppendUvarints(nil, uint64(len(set)))
	for _, p := range set.sorted() {
		b = record.AppendUvarints(b, uint64(p.Kind), p.Stream, uint64(p.Shard), uint64(set[p]))
		b = record.AppendBytes(b, p.Group)
	}
	return b
}

// decode adds the participants of a chunk to set.
func (set participantSet) decode(value []byte) (ok bool) {
	d := record.NewDecoder(value)
	for range d.ListLen() {
		kind := d.Uvarint()
		if kind < uint64(txn.Records) || kind > uint64(txn.Claims) {
			return false
		}
		p := txn.Participant{Kind: txn.Kind(kind), Stream: d.Uvarint(), Shard: uint32(d.Uvarint())}
		incarnation := record.Incarnation(d.Uvarint())
		p.Group = string(d.Bytes())
		set[p] = incarnation
	}
	return !d.Failed()
}

// putHeader returns the change that stores the header as of now.
func (e *entry) putHeader() cachestate.Change {
	e.savedAt = e.table.config.Elapsed()
	e.wasSavedHere = true
	e.savedMillis = e.table.config.Now().UnixMilli()
	if !e.state.isIdle() {
		e.savedAge = e.age()
	}
	return cachestate.Change{Op: cachestate.Put, Key: headerKey(e.key), Value: e.header.encode()}
}

// putChunk returns the change that stores further participants.
func (e *entry) putChunk(added participantSet) cachestate.Change {
	e.chunks++
	return cachestate.Change{Op: cachestate.Put, Key: chunkKey(e.id, e.chunks-1), Value: added.encode()}
}

// deleteChunks returns the changes that delete the participants of a completed transaction. They must follow the header.
func (e *entry) deleteChunks() changes {
	if !e.state.isIdle() {
		return nil
	}
	deletions := chunkDeletions(e.id, e.chunks)
	e.chunks = 0
	delete(e.table.active, e)
	return deletions
}

func chunkDeletions(id txn.ID, count uint64) (deletions changes) {
	for i := range count {
		deletions = append(deletions, cachestate.Change{Op: cachestate.Delete, Key: chunkKey(id, i)})
	}
	return deletions
}

// save stores the header, even on a full disk. Clients must not be able to cause such writes without limit.
func (e *entry) save() { e.write(true, append(changes{e.putHeader()}, e.deleteChunks()...)) }

// saveAdmitted stores the header after table.admit.
func (e *entry) saveAdmitted() { e.write(false, append(changes{e.putHeader()}, e.deleteChunks()...)) }

// write submits changes of e, and charges them and the entry's memory to the tenant.
func (e *entry) write(mayUseReserve bool, list changes) {
	bytes := 0
	for i := range list {
		bytes += len(list[i].Key) + len(list[i].Value)
	}
	e.tenant.ChargeGroupWrite(e.table.config.Elapsed(), bytes)
	e.charge()
	e.table.submit(list, mayUseReserve)
}

// remove forgets an idle entry, and returns the changes that delete it.
func (e *entry) remove() changes {
	e.forget()
	return append(changes{{Op: cachestate.Delete, Key: headerKey(e.key)}}, e.deleteChunks()...)
}

// A contents holds the decoded entries of a shard.
type contents struct {
	headers      map[txn.Key]header
	participants map[txn.ID]participantSet
	chunks       map[txn.ID]uint64 // the highest index plus one
	err          error
}

func newContents() *contents {
	return &contents{
		headers: map[txn.Key]header{}, participants: map[txn.ID]participantSet{}, chunks: map[txn.ID]uint64{},
	}
}

func (c *contents) add(key, value []byte) {
	d := record.NewDecoder(key)
	isValid := false
	switch d.Uvarint() {
	case typeHeader:
		c.headers[txn.DecodeKey(&d)], isValid = decodeHeader(value)
	case typeChunk:
		id, index := txn.DecodeID(&d), d.Uvarint()
		if c.participants[id] == nil {
			c.participants[id] = make(participantSet)
		}
		c.chunks[id] = max(c.chunks[id], index+1)
		isValid = c.participants[id].decode(value) && index < MaxParticipants
	}
	if !isValid || !d.Done() {
		c.err = fmt.Errorf("entry %q has an %w; upgrade this broker", key, record.ErrUnknownFormat)
	}
}

// load reads a shard that this broker serves, and resumes its transactions. It blocks on the disk.
func (c *Coordinator) load(ctx context.Context, s *shard.Shard) (*table, error) {
	store, err := cache.OpenExclusiveOffCore(s)
	if err != nil {
		return nil, err
	}
	stored := newContents()
	possiblyStale, err := store.Scan(ctx, stored.add)
	if err := errors.Join(err, stored.err); err != nil {
		return nil, err
	}
	if c.contradictsCatalog(stored, s.Stream()) {
		if err := c.catchUp(ctx); err != nil {
			return nil, err
		}
	}
	if possiblyStale {
		c.config.Log.Error("corruption has destroyed changes of transactions; their producers are fenced, and "+
			"a transaction that was ending may be incomplete", "shard", s.Index())
	}
	t := &table{
		coordinator: c, config: &c.config, store: store,
		entries: map[txn.Key]*entry{}, active: map[*entry]struct{}{},
	}
	t.ctx, t.cancel = context.WithCancel(ctx)
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, h := range stored.headers {
		e := t.newEntry(key, h)
		if possiblyStale {
			e.incarnation = 0
		}
		if !e.state.isIdle() {
			e.resume(stored.participants[e.id], stored.chunks[e.id])
			delete(stored.chunks, e.id)
		}
		if possiblyStale || e.state == Ongoing {
			e.save()
		}
		e.charge()
	}
	for id, count := range stored.chunks { // Their deletion was interrupted.
		t.submit(chunkDeletions(id, count), true)
	}
	return t, nil
}

// contradictsCatalog reports whether the catalog would make the coordinator fence a stored producer. The previous
// coordinator may have had a newer catalog.
func (c *Coordinator) contradictsCatalog(stored *contents, store *shard.Stream) bool {
	for key, h := range stored.headers {
		revision, _ := c.namespaceRevision(key)
		if revision != h.namespaceRevision || h.incarnation != store.Incarnation() {
			return true
		}
	}
	return false
}

// resume continues the transaction of a loaded entry. The package comment explains its age.
func (e *entry) resume(participants participantSet, chunks uint64) {
	e.include(participants)
	e.chunks = chunks
	e.isResumed = true
	sinceWrite := e.table.config.Now().Sub(time.UnixMilli(e.savedMillis))
	e.startedAt = e.savedAt - e.savedAge - min(max(sinceWrite, 0), e.ageInterval())
	if e.state.isEnding() {
		e.startMarkers(nil)
	}
}
