package catalog

import (
	"cmp"
	"fmt"
	"iter"
	"strings"

	"felix/broker/inner/shard"
	"felix/broker/rbac"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// maxTombstones bounds the deleted names that Ensure does not bring back; beyond it the oldest are forgotten.
const maxTombstones = 65536

// Tenant is an entry of the catalog.
type Tenant struct {
	Name, DisplayName string
	Revision          uint64 // that created it
}

// Namespace is an entry of the catalog.
type Namespace struct {
	Tenant, Name, DisplayName string
	Revision                  uint64 // that created it
}

// A Lane identifies one lane of a standalone broker's write-ahead log.
type Lane struct {
	ID uint64 `json:"id"`
	// LogID is the ID in the header of each of the lane's segments. A directory whose segments have
	// another ID does not belong to this lane.
	LogID uint64 `json:"log_id"`
	// LostLogIDs lists the lane's earlier logs that were lost, oldest first. Its length is the
	// offset generation of the lane's shards. An element is zero if the ID is unknown.
	LostLogIDs []uint64 `json:"lost_log_ids,omitempty"`
	// RestoredHashSeed preserves the hash seed of a lane that was restored from a backup under a
	// new LogID. It is zero for other lanes.
	RestoredHashSeed uint64 `json:"restored_hash_seed,omitempty"`
}

// HashSeed returns the seed of the hashes in the lane's folds.
func (l Lane) HashSeed() uint64 { return cmp.Or(l.RestoredHashSeed, l.LogID) }

// A State is what the entries of a journal have made, in the order of their revisions. Only apply changes it. It holds
// streams that are not open and knows no core, disk or lock, so that whoever applies the same entries has the same
// State.
type State struct {
	revision   uint64
	lanes      []Lane            // as they are dealt to the cores
	layout     *placement.Layout // of a cluster, where it takes the place of lanes; nil outside
	tenants    table[*tenant]
	streams    map[uint64]*stream       // by id
	deleted    map[uint64]*shard.Stream // by id: durable ones of which lanes may still have shards
	internal   map[string]*stream       // the broker's own, by name
	tombstones tombstones
	audit      *auditBuffer // events of entries, until this broker has copied them

	// secured: somebody was given an identity here, ever. Such a broker never again takes any token.
	secured bool

	namespaces, shards int
	caches             int            // of streams
	autoCreated        int            // streams created on first use
	shardCountByLane   map[uint64]int // shards by lane
	textBytes          int            // see maxTextBytes
}

// What was created on first use is auto until somebody creates it by name. A volatile stream is auto and in memory:
// nothing of it is in the journal.
type (
	tenant struct {
		Tenant
		autoCreated bool
		namespaces  table[*namespace]
		access      *rbac.Tenant // nil before its first change
		accessSize  accessSize

		streams, shards int // caches included
	}
	namespace struct {
		Namespace
		autoCreated     bool
		streams, caches table[*stream]
	}
	stream struct {
		*shard.Stream
		autoCreated   bool
		lanes         []uint64   // of the shards of a durable stream; in a cluster of any
		creationTerms []wal.Term // see replicate.Stream.OpenInCluster
	}
)

func (s *stream) isVolatile() bool { return s.autoCreated && s.lanes == nil }

// tableFor returns the streams or, for KindCache, the caches.
func (n *namespace) tableFor(kind shard.Kind) *table[*stream] {
	if kind == shard.KindCache {
		return &n.caches
	}
	return &n.streams
}

// currentConfig returns the configuration with what was patched.
func (s *stream) currentConfig() shard.StreamConfig {
	cfg, settings := s.Config, s.Settings()
	cfg.OnSlow, cfg.FsyncMode, cfg.Retention, cfg.DisplayName = settings.OnSlow, settings.FsyncMode, settings.Retention, settings.DisplayName
	cfg.MaxLag = settings.MaxLag
	if settings.Consistency != "" {
		cfg.Consistency, _ = shard.ParseConsistency(settings.Consistency)
	}
	if settings.Delivery != "" {
		cfg.Delivery, _ = shard.ParseDelivery(settings.Delivery)
	}
	return cfg
}

func newState() *State {
	return &State{streams: make(map[uint64]*stream), deleted: make(map[uint64]*shard.Stream),
		internal: make(map[string]*stream), shardCountByLane: make(map[uint64]int),
		audit: &auditBuffer{rateWindows: make(map[rateLimitKey]*rateWindow), flushLock: make(chan struct{}, 1)}}
}

// Lanes returns the lanes that a start has to open, in the order in which the cores get them. There are none before
// SetLanes.
func (st *State) Lanes() []Lane { return st.lanes }

// ShardsIn ranges over the shards that a lane keeps, as the ids of their streams and their places there.
func (st *State) ShardsIn(lane uint64) iter.Seq2[uint64, uint32] {
	return func(yield func(uint64, uint32) bool) {
		for id, s := range st.streams {
			for i, shardLane := range s.lanes {
				if shardLane == lane && !yield(id, uint32(i)) {
					return
				}
			}
		}
	}
}

// FirstOffset returns the offset at which the shards of a stream began. The stream must exist.
func (st *State) FirstOffset(stream uint64) record.Offset { return st.streams[stream].FirstOffset() }

// Revision returns that of the last entry.
func (st *State) Revision() uint64 { return st.revision }

// Secured reports whether there are identities, or ever were: such a broker does not take any token.
func (st *State) Secured() bool { return st.secured }

// HasStreamID reports whether there is a durable stream of that id, or was one that the lanes are to delete.
func (st *State) HasStreamID(id uint64) bool { return st.streams[id] != nil || st.deleted[id] != nil }

// ShardName names a shard of a stream to people, also where the stream is gone.
func (st *State) ShardName(stream uint64, index uint32) string {
	if s := st.streams[stream]; s != nil {
		return s.ShardName(index)
	}
	return fmt.Sprintf("shard %d of stream %d, which is gone,", index, stream)
}

// apply carries out one entry and returns the stream it created and those it deleted. An entry that was applied before
// changes nothing. The error is that of an entry which this version does not know.
func (st *State) apply(e *entry) (created *stream, deleted []*shard.Stream, err error) {
	if e.Revision <= st.revision {
		return nil, nil, nil
	}
	created, deleted, err = st.applyOp(e)
	st.revision = e.Revision
	return created, deleted, err
}

func (st *State) applyOp(e *entry) (created *stream, deleted []*shard.Stream, err error) {
	if e.Audit != nil {
		st.audit.add(*e.Audit, !e.volatile)
	}
	switch e.Op {
	case opAudit:
	case opLayout:
		st.renewRolledBackOrigins(e.LayoutStep)
		st.layout = st.layout.Apply(e.LayoutStep)
		st.audit.discardThrough(st.layout.AuditedRevision)
		fallthrough
	case opSnapshot, opSnapshotPart:
		st.secured = st.secured || e.Secured
		for i := range e.Entries {
			if _, _, err := st.applyOp(&e.Entries[i]); err != nil {
				return nil, nil, err
			}
		}
	case opSetLanes:
		st.lanes = e.LaneSet
	case opCreateTenant:
		t := st.ensureTenant(e.Tenant, e.Revision)
		t.autoCreated = false
		st.setDisplayName(&t.DisplayName, cmp.Or(e.DisplayName, t.DisplayName))
	case opCreateNamespace:
		n := st.ensureNamespace(e.Tenant, e.Namespace, e.Revision)
		n.autoCreated = false
		st.setDisplayName(&n.DisplayName, cmp.Or(e.DisplayName, n.DisplayName))
	case opCreateStream:
		if isInternal(e.Config) {
			return st.createInternal(e), nil, nil
		}
		return st.createStream(e)
	case opPatchStream:
		if s := st.streams[e.StreamID]; s != nil {
			st.textBytes -= streamTextBytes(&s.Config, s.Settings())
			s.SetSettings(*e.Settings)
			st.textBytes += streamTextBytes(&s.Config, s.Settings())
		}
	case opDeleteStream:
		if s := st.streams[e.StreamID]; s != nil {
			return nil, st.deleteStream(s, nil), nil
		}
		s := shard.NewStream(e.StreamID, shard.StreamConfig{}) // of a snapshot
		s.MarkDeleted()
		st.deleted[s.ID] = s
	case opDeleteNamespace:
		if t := st.tenants.byName[e.Tenant]; t != nil && t.namespaces.byName[e.Namespace] != nil {
			deleted = st.deleteNamespace(t, t.namespaces.byName[e.Namespace], nil)
		}
		st.tombstones.add(joinPath(e.Tenant, e.Namespace)) // also where it held nothing that is in the journal
	case opDeleteTenant:
		if t := st.tenants.byName[e.Tenant]; t != nil {
			for i := len(t.namespaces.names) - 1; i >= 0; i-- {
				deleted = st.deleteNamespace(t, t.namespaces.byName[t.namespaces.names[i]], deleted)
			}
			st.tenants.remove(t.Name)
			st.textBytes -= textBytes(t.DisplayName)
		}
		st.tombstones.add(e.Tenant)
	case opAccess:
		t := st.ensureTenant(e.Tenant, e.Revision)
		if t.autoCreated = false; t.access == nil {
			t.access = rbac.NewTenant(t.Name)
		}
		t.access.Apply(e.AccessChange, e.Revision)
		t.accessSize = accessSize{bytes: t.accessSize.bytes + changeBytes(e.AccessChange)}
		st.secured = st.secured || e.AccessChange.Quota == nil
	case opAccessState:
		t := st.ensureTenant(e.Tenant, e.Revision)
		t.access = e.AccessState
		t.measureAccess()
	case opDeletedNames:
		for _, name := range e.DeletedNames {
			st.tombstones.add(name)
			st.tombstones.setNextBase(name, e.NextBases[name])
		}
	default:
		err = fmt.Errorf("op %q is unknown", e.Op)
	}
	return nil, deleted, err
}

func (st *State) setDisplayName(field *string, name string) {
	st.textBytes += textBytes(name) - textBytes(*field)
	*field = name
}

// ensureTenant returns the tenant, made if it is missing: those that were created on first use have no entry.
func (st *State) ensureTenant(name string, revision uint64) *tenant {
	t := st.tenants.byName[name]
	if t == nil {
		t = &tenant{Tenant: Tenant{Name: name, Revision: revision}, autoCreated: true}
		st.tenants.put(name, t)
		st.tombstones.remove(name)
	}
	return t
}

func (st *State) ensureNamespace(tenant, name string, revision uint64) *namespace {
	t := st.ensureTenant(tenant, revision)
	n := t.namespaces.byName[name]
	if n == nil {
		n = &namespace{Namespace: Namespace{Tenant: tenant, Name: name, Revision: revision}, autoCreated: true}
		t.namespaces.put(name, n)
		st.namespaces++
		st.tombstones.remove(joinPath(tenant, name))
	}
	return n
}

// createStream makes a stream with the revision as its id, or keeps the one that the entry names.
func (st *State) createStream(e *entry) (created *stream, deleted []*shard.Stream, err error) {
	cfg, id := e.Config, cmp.Or(e.StreamID, e.Revision)
	names := st.ensureNamespace(cfg.Tenant, cfg.Namespace, e.Revision).tableFor(cfg.Kind)
	if existing := names.byName[cfg.Name]; existing != nil {
		if existing.ID == id {
			if existing.lanes == nil { // a cluster is founded
				st.updateCounts(existing, -1)
				existing.lanes = e.ShardLanes
				st.updateCounts(existing, 1)
			}
			if e.Origin != (shard.Origin{}) {
				existing.SetOrigin(e.Origin) // The founder may have renewed it when it started.
			}
			if existing.autoCreated && !e.AutoCreated {
				existing.autoCreated = false
				st.autoCreated--
			}
			return nil, nil, nil
		}
		// The entry before was refused when it was made, and kept all the same: nobody has used that stream.
		deleted = st.deleteStream(existing, nil)
	}
	created = &stream{Stream: shard.NewStream(id, *cfg), autoCreated: e.AutoCreated, lanes: e.ShardLanes, creationTerms: e.CreationTerms}
	created.SetOrigin(e.Origin)
	names.put(cfg.Name, created)
	st.streams[id] = created
	st.tombstones.remove(tombstoneKey(cfg.Kind, streamPath(cfg)))
	st.updateCounts(created, 1)
	return created, deleted, nil
}

func (st *State) updateCounts(s *stream, delta int) {
	st.shards += delta * int(s.Config.Shards)
	st.textBytes += delta * streamTextBytes(&s.Config, s.Settings())
	t := st.tenants.byName[s.Config.Tenant]
	t.streams += delta
	t.shards += delta * int(s.Config.Shards)
	if s.Config.Kind == shard.KindCache {
		st.caches += delta
	}
	if s.autoCreated {
		st.autoCreated += delta
	}
	for _, lane := range s.lanes {
		st.shardCountByLane[lane] += delta
	}
}

func (st *State) deleteStream(s *stream, deleted []*shard.Stream) []*shard.Stream {
	cfg := &s.Config
	st.tenants.byName[cfg.Tenant].namespaces.byName[cfg.Namespace].tableFor(cfg.Kind).remove(cfg.Name)
	name := tombstoneKey(cfg.Kind, streamPath(cfg))
	st.tombstones.add(name)
	st.tombstones.setNextBase(name, s.successorBase())
	delete(st.streams, s.ID)
	st.updateCounts(s, -1)
	if s.Config.Durable {
		st.deleted[s.ID] = s.Stream
	}
	s.MarkDeleted()
	return append(deleted, s.Stream)
}

func (st *State) deleteNamespace(t *tenant, n *namespace, deleted []*shard.Stream) []*shard.Stream {
	for _, all := range []*table[*stream]{&n.streams, &n.caches} {
		for i := len(all.names) - 1; i >= 0; i-- {
			deleted = st.deleteStream(all.byName[all.names[i]], deleted)
		}
	}
	t.namespaces.remove(n.Name)
	st.namespaces--
	st.textBytes -= textBytes(n.DisplayName)
	st.tombstones.add(joinPath(t.Name, n.Name))
	return deleted
}

func (st *State) findTenant(name string) (*tenant, error) {
	t := st.tenants.byName[name]
	if t == nil {
		return nil, cmp.Or(checkName("tenant", name), fmt.Errorf("tenant %w: %q", ErrNotFound, name))
	}
	return t, nil
}

func (st *State) findNamespace(tenantName, name string) (*namespace, error) {
	t, err := st.findTenant(tenantName)
	if err != nil {
		return nil, err
	}
	n := t.namespaces.byName[name]
	if n == nil {
		return nil, cmp.Or(checkName("namespace", name),
			fmt.Errorf("namespace %w: %q", ErrNotFound, joinPath(tenantName, name)))
	}
	return n, nil
}

func (st *State) findStream(kind shard.Kind, tenantName, namespaceName, name string) (*stream, error) {
	// The text "stream not found" comes first whatever is missing: published tools look for it.
	full := joinPath(tenantName, namespaceName, name)
	n, err := st.findNamespace(tenantName, namespaceName)
	if err != nil {
		return nil, cmp.Or(checkNames(kind, tenantName, namespaceName, name),
			fmt.Errorf("%s %w: %q: %s", kind.Noun(), ErrNotFound, full, err))
	}
	s := n.tableFor(kind).byName[name]
	if s == nil {
		return nil, cmp.Or(checkName(kind.Noun(), name), fmt.Errorf("%s %w: %q", kind.Noun(), ErrNotFound, full))
	}
	return s, nil
}

// joinPath names an object in messages and tombstones. Names have no slash.
func joinPath(names ...string) string { return strings.Join(names, "/") }

func streamPath(cfg *shard.StreamConfig) string { return joinPath(cfg.Tenant, cfg.Namespace, cfg.Name) }

// quotedName names a stream or a cache in messages.
func quotedName(cfg *shard.StreamConfig) string {
	return fmt.Sprintf("%s %q", cfg.Kind.Noun(), streamPath(cfg))
}

// tombstoneKey returns the name of a stream's tombstone. A cache may have the path of a stream.
func tombstoneKey(kind shard.Kind, path string) string {
	if kind == shard.KindCache {
		return "cache " + path
	}
	return path
}

// tombstones remember deleted names, so that clients that ask every few seconds do not bring them back. Bound:
// maxTombstones; then the oldest is forgotten, and may be created on first use again.
type tombstones struct {
	seqByName map[string]uint64 // name to its number
	order     []tombstone       // by number; entries whose name has another number now are stale
	lastSeq   uint64
	// bases holds, for a deleted stream or cache, the Origin.Base of the next one of that name.
	bases map[string]record.Offset
}

type tombstone struct {
	name string
	seq  uint64
}

func (t *tombstones) has(name string) bool { return t.seqByName[name] != 0 }

func (t *tombstones) add(name string) {
	if t.seqByName == nil {
		t.seqByName = make(map[string]uint64)
	}
	t.lastSeq++
	t.seqByName[name] = t.lastSeq
	t.order = append(t.order, tombstone{name, t.lastSeq})
	for len(t.seqByName) > maxTombstones || len(t.order) > 2*maxTombstones {
		if oldest := t.order[0]; t.seqByName[oldest.name] == oldest.seq {
			t.remove(oldest.name)
		}
		t.order = t.order[1:]
	}
}

func (t *tombstones) remove(name string) {
	delete(t.seqByName, name)
	delete(t.bases, name)
}

func (t *tombstones) nextBase(name string) record.Offset { return t.bases[name] }

// setNextBase records the base for the successor of a name that was just added.
func (t *tombstones) setNextBase(name string, base record.Offset) {
	if base == 0 {
		return
	}
	if t.bases == nil {
		t.bases = make(map[string]record.Offset)
	}
	t.bases[name] = base
}

// names returns the names, oldest first.
func (t *tombstones) names() (names []string) {
	for _, entry := range t.order {
		if t.seqByName[entry.name] == entry.seq {
			names = append(names, entry.name)
		}
	}
	return names
}
