package catalog

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"slices"

	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/rbac"
	"felix/core/compat"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// A Journal stores the entries of a catalog durably.
type Journal interface {
	// Append durably stores an entry, and may block on the disk. The catalog calls it before the
	// change takes effect, with increasing revisions, never concurrently and never on an event
	// loop. If Append returns an error, the command fails, although the entry may still be replayed
	// after a restart.
	Append(revision uint64, entry []byte) error
}

// A Snapshotter is a Journal that can replace its entries with a snapshot. The catalog calls its
// methods after an entry has taken effect, and never on an event loop. Calls are not concurrent, except
// that Append may be called during Snapshot's calls of allowAppends.
type Snapshotter interface {
	// SnapshotDue reports whether the journal has grown enough to be worth a snapshot.
	SnapshotDue() bool
	// Snapshot may replace the journal with snapshot, which it may iterate several times before it
	// returns. It returns no error, because the command that triggered it has already succeeded;
	// the journal must log a failure itself.
	//
	// allowAppends runs slow work, such as an iteration of snapshot, while further entries may be
	// appended. It returns all entries that have been appended since the snapshot was taken, which
	// must follow the snapshot in the new journal.
	Snapshot(snapshot iter.Seq[[]byte], allowAppends func(work func()) (appended [][]byte))
}

// A JournalWriter appends a catalog's entries to its Journal, and replaces them with snapshots.
type JournalWriter struct {
	catalog *Catalog
	// isSnapshotting is set while a snapshot replaces the journal. appendedSinceSnapshot then holds the entries
	// that the snapshot lacks. Catalog.mu guards both.
	isSnapshotting        bool
	appendedSinceSnapshot [][]byte
}

// maxDeletedNamesPerEntry is the maximum number of deleted names in one entry of
// State.SnapshotEntries.
const maxDeletedNamesPerEntry = 1024

// ErrJournalWrite is wrapped by the error of a command whose entry could not be written. The running
// catalog is unchanged, but the change may appear after a restart.
var ErrJournalWrite = errors.New("catalog journal write failed")

// Values of entry.Op. They are part of the stored format. The three stream ops also apply to
// caches.
const (
	opSetVersion      = "set_version" // finalizes the version of a standalone broker
	opSetBucket       = "set_bucket"  // claims or releases a timeline in the object store
	opSetLanes        = "set_lanes"
	opCreateTenant    = "create_tenant"
	opDeleteTenant    = "delete_tenant"
	opCreateNamespace = "create_namespace"
	opDeleteNamespace = "delete_namespace"
	opCreateStream    = "create_stream"
	opPatchStream     = "patch_stream"
	opDeleteStream    = "delete_stream"
	opStartMove       = "start_move"
	opFinishMove      = "finish_move" // switches a shard to another lane, or rolls its move back
	opChangeAccess    = "access"      // changes a tenant's permissions, credentials or quota
	// opChangeLayout changes the cluster layout. A cluster's first such entry also lists the in-memory
	// streams.
	opChangeLayout = "layout"
	opSnapshot     = "snapshot"      // replaces all entries up to its revision
	opSnapshotPart = "snapshot_part" // holds part of the next snapshot entry; has no revision
	opDeletedNames = "deleted_names" // only in snapshots: tombstones
	opAccessState  = "access_state"  // only in snapshots: a tenant's complete access state
	opAudit        = "audit"         // has only an audit event that has not been flushed, or optional fields
)

// An entry is one change to the catalog. It is stored as JSON in the journal, in backups, in the
// catalog lane of a cluster and, as a stream description, in data lanes. The golden files in
// testdata pin the keys and enum numbers. The field comments name the ops that use each field.
type entry struct {
	Revision    uint64 `json:"revision"`
	Op          string `json:"op"`
	Tenant      string `json:"tenant,omitempty"`
	Namespace   string `json:"namespace,omitempty"`
	DisplayName string `json:"display_name,omitempty"`
	// StreamID identifies an existing stream. It is zero for a new stream, whose ID is Revision.
	StreamID uint64 `json:"stream_id,omitempty"`

	Config      *model.StreamConfig `json:"config,omitempty"`       // create_stream
	AutoCreated bool                `json:"auto_created,omitempty"` // create_stream
	ShardLanes  []uint64            `json:"shard_lanes,omitempty"`  // create_stream: see stream.shardLaneIDs
	Origin      model.Origin        `json:"origin,omitzero"`        // create_stream
	// CreationTerms holds the Raft term of each shard's lane. Only a create_stream entry in a cluster
	// uses it. A durable stream from before cluster version 19 has none, and counts its leader epochs from term 0.
	CreationTerms []wal.Term `json:"creation_terms,omitempty"`
	// UsedEpochs is the result of State.usedEpochs, in delete_stream, delete_namespace, delete_tenant and layout.
	UsedEpochs uint64 `json:"used_epochs,omitempty"`
	// Placements holds the results of moves by shard index, for create_stream and finish_move.
	Placements map[uint32]model.Placement `json:"placements,omitempty"`
	Move       *Move                      `json:"move,omitempty"` // start_move, finish_move

	// ShardCount is the new number of shards in a patch_stream entry that adds shards; see grow.go.
	ShardCount uint32 `json:"shard_count,omitempty"`
	// Growths is the history of the shard count, in such an entry and in create_stream.
	Growths []model.Growth `json:"growths,omitempty"`

	Settings         *model.Settings `json:"settings,omitempty"`      // patch_stream
	LaneSet          []Lane          `json:"lane_set,omitempty"`      // set_lanes
	AccessChange     *rbac.Change    `json:"access_change,omitempty"` // access
	AccessState      *rbac.Tenant    `json:"access_state,omitempty"`  // access_state
	LayoutStep       *placement.Step `json:"layout_step,omitempty"`   // layout
	Entries          []entry         `json:"entries,omitempty"`       // snapshot, snapshot_part, layout
	HasAccessControl bool            `json:"secured,omitempty"`       // snapshot

	// RemovedLanes is set in a set_lanes entry that removes a lane or is part of a snapshot.
	RemovedLanes placement.RemovedLanes `json:"removed_lanes,omitzero"`
	// ClusterSettings is set only in the set_lanes entry of a snapshot.
	ClusterSettings clusterSettings `json:"cluster_settings,omitzero"`

	// DeletedNames lists deleted names, oldest first. NextBaseOffsets and NextEpochs hold the base offset and
	// the lowest epoch for the next object with each name. Only deleted_names entries use them.
	DeletedNames    []string                 `json:"deleted_names,omitempty"`
	NextBaseOffsets map[string]record.Offset `json:"next_bases,omitempty"`
	NextEpochs      map[string]uint64        `json:"next_epochs,omitempty"`

	Bucket bucket.Record `json:"bucket,omitzero"` // set_bucket

	// Version is the active cluster version in set_version and set_lanes. Data of compat.First lacks it.
	Version compat.Version `json:"version,omitempty"`
	// Optional holds additions that an older build may ignore; see optionalFields. The journal keeps unknown keys until its
	// next snapshot.
	Optional json.RawMessage `json:"optional,omitempty"`

	// Audit is the audit event for this change, or nil if the change is not audited.
	Audit *AuditEvent `json:"audit,omitempty"`

	skipJournal bool // the entry concerns a volatile stream and is not written to the journal
}

func (e *entry) encode() []byte { return mustMarshalJSON(e) }

// mustMarshalJSON returns v as JSON, or nil if v is nil. It panics if v cannot be encoded.
func mustMarshalJSON(v any) []byte {
	if v == nil {
		return nil
	}
	b, err := json.Marshal(v)
	if err != nil {
		panic(fmt.Sprintf("BUG: catalog: encode %+v as JSON: %v", v, err))
	}
	return b
}

// parseEntry decodes an entry. It rejects unknown ops, keys and enum values, except inside entry.Optional, because
// brokers that skipped them would reach different states. The error wraps record.ErrUnknownFormat.
func parseEntry(b []byte) (*entry, error) {
	e := new(entry)
	d := json.NewDecoder(bytes.NewReader(b))
	d.DisallowUnknownFields()
	err := d.Decode(e)
	if err == nil {
		err = e.checkEnums()
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", record.ErrUnknownFormat, err)
	}
	return e, nil
}

// append writes e to the journal, unless e is volatile or the catalog has no journal.
func (w *JournalWriter) append(e *entry) error {
	if w.catalog.cfg.Journal == nil || e.skipJournal {
		return nil
	}
	encoded := e.encode()
	if err := w.catalog.cfg.Journal.Append(e.Revision, encoded); err != nil {
		return fmt.Errorf("%w: %s: %w", ErrJournalWrite, e.Op, err)
	}
	if w.isSnapshotting {
		w.appendedSinceSnapshot = append(w.appendedSinceSnapshot, encoded)
	}
	return nil
}

// Replay applies the entries of a journal to an empty State and returns the result. It fails on an
// unknown op or key, because ignoring either would silently lose metadata.
func Replay(entries [][]byte) (*State, error) {
	r := NewReplayer()
	for _, b := range entries {
		if err := r.Apply(b); err != nil {
			return nil, err
		}
	}
	return r.State()
}

// A Replayer rebuilds a State like Replay, but accepts the journal's entries one at a time.
type Replayer struct {
	state      *State
	entryCount int
	inSnapshot bool // the last entry was a snapshot_part, so more entries must follow
}

// NewReplayer returns a Replayer with an empty state.
func NewReplayer() *Replayer { return &Replayer{state: newState()} }

// Apply applies the next entry and does not keep encoded. After an error the Replayer is unusable.
func (r *Replayer) Apply(encoded []byte) error {
	r.entryCount++
	if err := r.apply(encoded); err != nil {
		return fmt.Errorf("catalog entry %d (%.200s): %w: restore the journal from a backup, or start "+
			"the version that wrote it", r.entryCount, encoded, err)
	}
	return nil
}

func (r *Replayer) apply(encoded []byte) error {
	e, err := parseEntry(encoded)
	if err != nil {
		return err
	}
	r.inSnapshot = e.Op == opSnapshotPart
	if r.inSnapshot {
		_, _, err = r.state.applyOp(e)
	} else {
		_, _, err = r.state.apply(e)
	}
	return err
}

// ErrIncompleteSnapshot is wrapped by the error for a journal that ends in the middle of a snapshot.
var ErrIncompleteSnapshot = errors.New("catalog journal is truncated")

// State returns the state after the last entry, or an error if that state is not consistent.
func (r *Replayer) State() (*State, error) {
	if r.inSnapshot {
		return nil, fmt.Errorf("%w after entry %d, inside a snapshot: restore the journal from a backup",
			ErrIncompleteSnapshot, r.entryCount)
	}
	st := r.state
	for _, s := range st.streams {
		if s.Config.Durable && len(s.shardLaneIDs) != int(s.Config.Shards) {
			return nil, fmt.Errorf("%s has %d shards and %d lanes: restore the journal from a backup", quotedName(&s.Config),
				s.Config.Shards, len(s.shardLaneIDs))
		}
		for i, id := range s.shardLaneIDs {
			known := st.layout != nil && st.layout.Lane(id) != nil
			if !known && !slices.ContainsFunc(st.lanes, func(l Lane) bool { return l.ID == id }) {
				return nil, fmt.Errorf("shard %d of %s is assigned to unknown lane %d: restore the journal from a "+
					"backup", i, quotedName(&s.Config), id)
			}
		}
	}
	return st, nil
}

// Snapshot returns the whole catalog as a single encoded entry, which can replace all earlier
// entries of a journal. It may be called from any goroutine.
func (c *Catalog) Snapshot() []byte {
	c.mu.Lock()
	c.pruneDeletedStreams()
	snapshot := c.state.snapshot()
	c.mu.Unlock()
	return snapshot.encode()
}

// Snapshot passes a snapshot to the journal if the journal is a Snapshotter and a snapshot is
// due. It blocks on the disk, but other commands run while the snapshot is encoded and written.
// Commands take snapshots automatically, so the broker calls this only once, at startup.
func (w *JournalWriter) Snapshot() {
	c := w.catalog
	c.mu.Lock()
	defer c.mu.Unlock()
	w.snapshot(func(work func()) {
		c.mu.Unlock()
		defer c.mu.Lock()
		work()
	})
}

// WhileIdle calls access while the catalog makes no call to its journal, so that access can check or replace
// the journal's file. snapshot returns entries that can replace the journal's entries. Commands wait meanwhile.
// WhileIdle does nothing during a snapshot.
func (w *JournalWriter) WhileIdle(access func(snapshot func() iter.Seq[[]byte])) {
	c := w.catalog
	c.mu.Lock()
	defer c.mu.Unlock()
	if !w.isSnapshotting {
		access(c.state.SnapshotEntries)
	}
}

// isSnapshotDue reports whether a snapshot should start. The caller holds Catalog.mu.
func (w *JournalWriter) isSnapshotDue() bool {
	j, ok := w.catalog.cfg.Journal.(Snapshotter)
	return ok && !w.isSnapshotting && j.SnapshotDue()
}

// snapshot replaces the journal with a snapshot if that is due. The caller holds Catalog.mu, which runSlow may
// release while it runs its argument.
func (w *JournalWriter) snapshot(runSlow func(work func())) {
	c := w.catalog
	if !w.isSnapshotDue() {
		return
	}
	c.pruneDeletedStreams()
	w.isSnapshotting = true
	c.cfg.Journal.(Snapshotter).Snapshot(c.state.SnapshotEntries(), func(work func()) [][]byte {
		runSlow(work)
		return w.appendedSinceSnapshot
	})
	w.isSnapshotting = false
	w.appendedSinceSnapshot = nil
}

// SnapshotEntries returns a snapshot of the state as a sequence of small entries, one for each
// object, so that the whole encoded snapshot never has to be in memory. Later changes to the state
// do not affect the sequence.
func (st *State) SnapshotEntries() iter.Seq[[]byte] {
	all := st.snapshot()
	return func(yield func([]byte) bool) {
		part := func(e entry) bool {
			return yield((&entry{Op: opSnapshotPart, Entries: []entry{e}}).encode())
		}
		for _, e := range all.Entries {
			if e.Op != opDeletedNames && !part(e) {
				return
			}
			for names := range slices.Chunk(e.DeletedNames, maxDeletedNamesPerEntry) {
				bases := make(map[string]record.Offset)
				epochs := make(map[string]uint64)
				for _, name := range names {
					if epoch, ok := e.NextEpochs[name]; ok {
						epochs[name] = epoch
					}
					if base, ok := e.NextBaseOffsets[name]; ok {
						bases[name] = base
					}
				}
				if !part(entry{Op: opDeletedNames, DeletedNames: names, NextBaseOffsets: bases, NextEpochs: epochs}) {
					return
				}
			}
		}
		last := *all
		last.Entries = nil
		yield(last.encode())
	}
}

// snapshot returns a snapshot entry that recreates st, except for its volatile streams. Later changes
// to st do not affect the entry.
func (st *State) snapshot() *entry {
	all := []entry{{
		Op: opSetLanes, LaneSet: st.lanes, RemovedLanes: st.removedLanes,
		ClusterSettings: st.clusterSettings, Version: st.version.Active, Optional: st.storedOptional(),
	}}
	if st.layout != nil {
		all = append(all, entry{Op: opChangeLayout, LayoutStep: &placement.Step{Layout: *st.layout}})
	}
	if st.bucket != (bucket.Record{}) {
		all = append(all, entry{Op: opSetBucket, Bucket: st.bucket})
	}
	for _, tenant := range st.tenants.names {
		t := st.tenants.byName[tenant]
		if !t.autoCreated {
			all = append(all, entry{Revision: t.Revision, Op: opCreateTenant, Tenant: tenant,
				DisplayName: t.DisplayName})
		}
		if t.access != nil {
			all = append(all, entry{Revision: t.Revision, Op: opAccessState, Tenant: tenant, AccessState: t.access})
		}
		for _, namespace := range t.namespaces.names {
			n := t.namespaces.byName[namespace]
			if !n.autoCreated {
				all = append(all, entry{Revision: n.Revision, Op: opCreateNamespace, Tenant: tenant,
					Namespace: namespace, DisplayName: n.DisplayName})
			}
			for _, byKind := range []*sortedMap[*stream]{&n.streams, &n.caches} {
				for _, name := range byKind.names {
					if s := byKind.byName[name]; !s.isVolatile() {
						all = append(all, *s.toCreateEntry())
					}
				}
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(st.internalStreams)) {
		all = append(all, *st.internalStreams[name].toCreateEntry())
	}
	for _, move := range st.runningMoves() {
		all = append(all, entry{Op: opStartMove, StreamID: move.Stream.ID, Move: &move})
	}
	all = append(all, st.audit.pendingEntries()...)
	for _, id := range slices.Sorted(maps.Keys(st.deletedStreams)) {
		all = append(all, entry{Op: opDeleteStream, StreamID: id})
	}
	all = append(all, entry{
		Op: opDeletedNames, DeletedNames: st.tombstones.names(),
		NextBaseOffsets: maps.Clone(st.tombstones.nextBaseOffsets), NextEpochs: maps.Clone(st.tombstones.nextEpochs),
	})
	return &entry{Revision: st.revision, Op: opSnapshot, Entries: all, HasAccessControl: st.hasAccessControl}
}

// toCreateEntry returns a create_stream entry that recreates s with its current settings.
func (s *stream) toCreateEntry() *entry {
	cfg := s.currentConfig()
	return &entry{
		Revision: s.ID, Op: opCreateStream, Config: &cfg, AutoCreated: s.autoCreated,
		ShardLanes: s.shardLaneIDs, CreationTerms: s.laneTermsAtCreation, Origin: s.Origin(),
		Placements: s.placements, Growths: s.Growths(),
	}
}
