package catalog

import (
	"cmp"
	"fmt"
	"iter"
	"strings"

	"felix/broker/internal/base/fair"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore/bucket"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
	"felix/core/compat"
	"felix/replicate/placement"
	"felix/wal"
	"felix/wal/record"
)

// A Tenant is the top level of the naming hierarchy. It owns namespaces, permissions and a quota.
type Tenant struct {
	Name, DisplayName string
	Revision          uint64 // revision at which the tenant was created
}

// A Namespace groups streams and caches within a tenant.
type Namespace struct {
	Tenant, Name, DisplayName string
	Revision                  uint64 // revision at which the namespace was created
}

// A Lane identifies one lane of a standalone broker's write-ahead log.
type Lane struct {
	ID uint64 `json:"id"`
	// LogID is the ID in the header of each of the lane's segments. A directory whose segments have
	// another ID does not belong to this lane.
	LogID uint64 `json:"log_id"`
	// LostLogIDs lists the IDs of the lane's earlier logs that were lost, oldest first, with zero
	// for an unknown ID or a skipped generation. Its length is the lane's offset generation, which
	// determines the offsets at which the shards restarted after the last loss.
	LostLogIDs []uint64 `json:"lost_log_ids,omitempty"`
	// HashSeedOverride is the hash seed to use instead of LogID. It preserves the seed of a lane
	// that was restored from a backup under a new LogID, and is zero for other lanes.
	HashSeedOverride uint64 `json:"restored_hash_seed,omitempty"`
	// Retiring marks a surplus lane. It gets no new shards and is no target of moves. The balancer
	// moves its shards to other lanes, and the empty lane is removed.
	Retiring bool `json:"retiring,omitempty"`
}

// HashSeed returns the seed of the hash functions that the lane's state machines use.
func (l Lane) HashSeed() uint64 { return cmp.Or(l.HashSeedOverride, l.LogID) }

// A State is the metadata that results from applying journal entries in revision order. It does no
// I/O and takes no part in opening streams, so all brokers that apply the same entries reach the
// same State. It is not safe for concurrent use; a Catalog guards its State with locks.
type State struct {
	revision uint64
	version  compat.State
	bucket   bucket.Record
	lanes    []Lane            // standalone lanes, in the order of their assignment to cores
	layout   *placement.Layout // supersedes lanes in a cluster; nil if standalone
	tenants  sortedMap[*tenant]
	streams  map[uint64]*stream // by ID, including caches and internal streams
	// removedLanes summarizes the standalone lanes that are no longer in lanes.
	removedLanes placement.RemovedLanes
	// clusterSettings is zero unless the broker is standalone and was restored from a backup.
	clusterSettings clusterSettings
	// deletedStreams holds the deleted durable streams that may still have data in a lane, by ID.
	deletedStreams  map[uint64]*shard.Stream
	internalStreams map[string]*stream // internal streams, by name
	tombstones      tombstones
	moves           moveTable
	audit           *auditBuffer // audit events that have not been flushed

	isRetentionPaused bool // see retention.go
	wasRestored       bool // retention has been paused or resumed at some time

	minOffset record.Offset // the Origin.MinOffset of new streams; see min_offset.go

	acceptedRetention model.Retention // see retention.go

	// hasAccessControl is set by the first access change other than a quota, and is never cleared.
	hasAccessControl bool
	// accessIsShared is set once other goroutines may hold the tenants' access states. A change then
	// replaces an access state. During a replay it modifies the state in place, which is faster.
	accessIsShared bool

	namespaceCount, shardCount int
	cacheCount                 int            // number of caches in streams
	autoCreatedCount           int            // number of auto-created streams and caches
	shardCountByLane           map[uint64]int // by lane ID
	totalTextBytes             int            // see maxTotalTextBytes
}

// tenant, namespace and stream are the catalog's records of these objects. autoCreatedCount is true
// from an object's creation on first use until it is created explicitly.
type (
	tenant struct {
		Tenant
		autoCreated     bool
		namespaces      sortedMap[*namespace]
		access          *rbac.Tenant // nil until the first access change
		accessStateSize accessStateSize
		// accessChangeTurns admits one Access.Change for this tenant at a time, which limits the CPU
		// time that the tenant can spend on checks.
		accessChangeTurns *fair.Semaphore

		streamCount, shardCount int // current counts, including caches
		autoCreatedCount        int // auto-created streams and caches
		textBytes               int // the part of State.totalTextBytes that the tenant's objects hold
	}
	namespace struct {
		Namespace
		autoCreated     bool
		streams, caches sortedMap[*stream]
	}
	stream struct {
		*shard.Stream
		autoCreated         bool
		shardLaneIDs        []uint64   // lane ID of each shard; nil for a standalone in-memory stream
		laneTermsAtCreation []wal.Term // see entry.CreationTerms
		grownShardCount     uint32     // the count in the latest entry that added shards, or 0
		// placements holds the results of moves, by shard index. Like shardLaneIDs, it is never modified.
		placements map[uint32]model.Placement
	}
)

// isVolatile reports whether s is an auto-created in-memory stream of a standalone broker. Such a
// stream is never written to the journal.
func (s *stream) isVolatile() bool { return s.autoCreated && s.shardLaneIDs == nil }

// tableFor returns the namespace's caches if kind is KindCache, and its streams otherwise.
func (n *namespace) tableFor(kind model.Kind) *sortedMap[*stream] {
	if kind == model.KindCache {
		return &n.caches
	}
	return &n.streams
}

// currentConfig returns the stream's configuration with all patches applied.
func (s *stream) currentConfig() model.StreamConfig {
	cfg := s.Config
	if cfg.Shards != s.countedShards() {
		cfg.Shards, cfg.InitialShards = s.countedShards(), s.InitialShardCount()
	}
	cfg.SetSettings(s.Settings())
	return cfg
}

func newState() *State {
	return &State{streams: make(map[uint64]*stream), deletedStreams: make(map[uint64]*shard.Stream),
		internalStreams: make(map[string]*stream), shardCountByLane: make(map[uint64]int),
		audit: newAuditBuffer(), version: compat.Finalized(compat.Baseline)}
}

// Lanes returns the lanes that a standalone broker must open at startup, in the order of their
// assignment to cores. The result is empty before the first Lanes.Set. It is the State's own slice,
// not a copy.
func (st *State) Lanes() []Lane { return st.lanes }

// ShardsIn iterates over the shards assigned to a lane, and yields the stream ID and shard index of
// each.
func (st *State) ShardsIn(lane uint64) iter.Seq2[uint64, uint32] {
	return func(yield func(uint64, uint32) bool) {
		for id, s := range st.streams {
			for i, shardLane := range s.shardLaneIDs {
				if shardLane == lane && !yield(id, uint32(i)) {
					return
				}
			}
		}
	}
}

// FirstOffset returns the offset at which the shards of a stream began. The stream must exist.
func (st *State) FirstOffset(stream uint64) record.Offset { return st.streams[stream].FirstOffset() }

// Revision returns the revision of the last applied entry.
func (st *State) Revision() uint64 { return st.revision }

// HasAccessControl reports whether access control was ever configured, that is, whether any access
// change other than a quota was applied. A secured broker never again accepts arbitrary tokens.
func (st *State) HasAccessControl() bool { return st.hasAccessControl }

// HasStreamID reports whether id belongs to an existing stream, or to a deleted stream whose shards
// the lanes may still have to remove.
func (st *State) HasStreamID(id uint64) bool {
	return st.streams[id] != nil || st.deletedStreams[id] != nil
}

// ShardName returns a human-readable name for a shard, even if its stream is no longer in the
// catalog.
func (st *State) ShardName(stream uint64, index uint32) string {
	if s := st.streams[stream]; s != nil {
		return s.ShardName(index)
	}
	return fmt.Sprintf("shard %d of stream %d (not in the catalog)", index, stream)
}

// StreamName returns a human-readable name for a stream or cache, which must exist.
func (st *State) StreamName(stream uint64) string {
	c := &st.streams[stream].Config
	return fmt.Sprintf("%s %s/%s/%s", c.Kind.Noun(), c.Tenant, c.Namespace, c.Name)
}

// LogShardName returns the name, for messages, of the log shard with the given ID.
func (st *State) LogShardName(shardID uint64) string {
	stream, index, _ := model.ParseStorageID(shardID &^ model.ChangelogIDBit)
	if shardID&model.ChangelogIDBit != 0 {
		return "groups and keys of " + st.ShardName(stream, index)
	}
	if shardID&model.CleanedLogIDBit != 0 {
		return "compacted chunks of " + st.ShardName(stream, index)
	}
	return st.ShardName(stream, index)
}

// apply applies e and returns the stream that it created and the streams that it deleted. It
// ignores an entry whose revision was already applied. It fails only if e has an unknown op.
func (st *State) apply(e *entry) (created *stream, deleted []*shard.Stream, err error) {
	if e.Revision <= st.revision {
		return nil, nil, nil
	}
	created, deleted, err = st.applyOp(e)
	st.revision = e.Revision
	return created, deleted, err
}

// applyOp is like apply, but neither checks nor advances the revision. Entries nested in a snapshot
// or a layout entry are applied this way.
func (st *State) applyOp(e *entry) (created *stream, deleted []*shard.Stream, err error) {
	if e.Audit != nil {
		st.audit.add(*e.Audit, !e.skipJournal)
	}
	st.version = e.raiseVersion(st.version)
	st.applyOptional(e.Optional)
	switch e.Op {
	case opAudit, opSetVersion:
	case opSetBucket:
		st.bucket = e.Bucket
	case opChangeLayout:
		st.renewRolledBackOrigins(e.LayoutStep, e.UsedEpochs)
		st.skipRolledBackOffsets(e.LayoutStep)
		st.rollBackMovesOfRecoveredLanes(e.LayoutStep)
		st.layout = st.layout.Apply(e.LayoutStep)
		st.clusterSettings = clusterSettings{}
		st.audit.discardThroughRevision(st.layout.AuditedRevision)
		fallthrough
	case opSnapshot, opSnapshotPart:
		st.hasAccessControl = st.hasAccessControl || e.HasAccessControl
		for i := range e.Entries {
			if _, _, err := st.applyOp(&e.Entries[i]); err != nil {
				return nil, nil, err
			}
		}
	case opStartMove, opFinishMove:
		st.applyMove(e)
	case opSetLanes:
		st.rollBackMovesOfLostLanes(e.LaneSet)
		st.lanes = e.LaneSet
		st.clusterSettings = cmp.Or(e.ClusterSettings, st.clusterSettings)
		st.removedLanes = cmp.Or(e.RemovedLanes, st.removedLanes)
	case opCreateTenant:
		t := st.ensureTenant(e.Tenant, e.Revision)
		t.autoCreated = false
		st.setDisplayName(t, &t.DisplayName, cmp.Or(e.DisplayName, t.DisplayName))
	case opCreateNamespace:
		n := st.ensureNamespace(e.Tenant, e.Namespace, e.Revision)
		n.autoCreated = false
		st.setDisplayName(st.tenants.byName[e.Tenant], &n.DisplayName, cmp.Or(e.DisplayName, n.DisplayName))
	case opCreateStream:
		if isInternal(e.Config) {
			return st.createInternalStream(e), nil, nil
		}
		return st.createStream(e)
	case opPatchStream:
		if s := st.streams[e.StreamID]; s != nil {
			added := streamTextBytes(&s.Config, *e.Settings) - streamTextBytes(&s.Config, s.Settings())
			s.SetSettings(*e.Settings)
			st.addTextBytes(st.tenants.byName[s.Config.Tenant], added)
			if e.ShardCount > 0 {
				st.growStream(s, e)
			}
		}
	case opDeleteStream:
		if s := st.streams[e.StreamID]; s != nil {
			return nil, st.deleteStream(s, e.UsedEpochs, nil), nil
		}
		// The stream is unknown, as when a snapshot lists a deletion that a lane may not have
		// completed.
		st.addDeletedStream(e.StreamID)
	case opDeleteNamespace:
		if t := st.tenants.byName[e.Tenant]; t != nil && t.namespaces.byName[e.Namespace] != nil {
			deleted = st.deleteNamespace(t, t.namespaces.byName[e.Namespace], e.UsedEpochs, nil)
		}
		// Add the tombstone even if the namespace is unknown: an auto-created namespace may not be in
		// the journal.
		st.tombstones.add(joinPath(e.Tenant, e.Namespace))
	case opDeleteTenant:
		if t := st.tenants.byName[e.Tenant]; t != nil {
			for i := len(t.namespaces.names) - 1; i >= 0; i-- {
				deleted = st.deleteNamespace(t, t.namespaces.byName[t.namespaces.names[i]], e.UsedEpochs, deleted)
			}
			st.tenants.remove(t.Name)
			st.totalTextBytes -= encodedTextBytes(t.DisplayName)
		}
		st.tombstones.add(e.Tenant)
	case opChangeAccess:
		t := st.ensureTenant(e.Tenant, e.Revision)
		t.autoCreated = false
		if t.access == nil {
			t.access = rbac.NewTenant(t.Name)
		}
		if st.accessIsShared {
			t.access = t.access.WithChange(e.AccessChange, e.Revision)
		} else {
			t.access.Apply(e.AccessChange, e.Revision)
		}
		t.accessStateSize.bytes += estimateAccessChangeBytes(e.AccessChange)
		t.accessStateSize.isExact = false
		st.hasAccessControl = st.hasAccessControl || !e.AccessChange.IsQuota()
	case opAccessState:
		t := st.ensureTenant(e.Tenant, e.Revision)
		t.access = e.AccessState
		size := len(mustMarshalJSON(t.access))
		t.accessStateSize = accessStateSize{bytes: size, isExact: true, measuredBytes: size}
	case opDeletedNames:
		for _, name := range e.DeletedNames {
			st.tombstones.add(name)
			st.tombstones.setSuccessor(name, e.NextBaseOffsets[name], e.NextEpochs[name])
		}
	default:
		err = fmt.Errorf("unknown op %q", e.Op)
	}
	return nil, deleted, err
}

// setDisplayName sets *field, which belongs to an object of t, to name and counts its text.
func (st *State) setDisplayName(t *tenant, field *string, name string) {
	st.addTextBytes(t, encodedTextBytes(name)-encodedTextBytes(*field))
	*field = name
}

// addTextBytes counts text of t towards maxTotalTextBytes.
func (st *State) addTextBytes(t *tenant, deltaBytes int) {
	t.textBytes += deltaBytes
	st.totalTextBytes += deltaBytes
}

// ensureTenant returns the named tenant, and adds it as auto-created if it is missing. Auto-created
// tenants have no journal entry of their own.
func (st *State) ensureTenant(name string, revision uint64) *tenant {
	t := st.tenants.byName[name]
	if t == nil {
		t = &tenant{Tenant: Tenant{Name: name, Revision: revision}, autoCreated: true}
		t.accessChangeTurns = fair.NewSemaphore(fair.Limits{Slots: 1})
		st.tenants.put(name, t)
		st.tombstones.remove(name)
	}
	return t
}

// ensureNamespace returns the named namespace, and adds it and its tenant as auto-created if they
// are missing.
func (st *State) ensureNamespace(tenant, name string, revision uint64) *namespace {
	t := st.ensureTenant(tenant, revision)
	n := t.namespaces.byName[name]
	if n == nil {
		n = &namespace{Namespace: Namespace{Tenant: tenant, Name: name, Revision: revision}, autoCreated: true}
		t.namespaces.put(name, n)
		st.namespaceCount++
		st.tombstones.remove(joinPath(tenant, name))
	}
	return n
}

// createStream applies a create_stream entry. A new stream gets the entry's revision as its ID. If
// the entry refers to an existing stream, createStream updates that stream's lanes, origin and
// autoCreatedCount flag instead.
func (st *State) createStream(e *entry) (created *stream, deleted []*shard.Stream, err error) {
	cfg, id := e.Config, cmp.Or(e.StreamID, e.Revision)
	names := st.ensureNamespace(cfg.Tenant, cfg.Namespace, e.Revision).tableFor(cfg.Kind)
	if existing := names.byName[cfg.Name]; existing != nil {
		if existing.ID == id {
			// Bootstrapping a cluster assigns lanes to in-memory streams.
			if existing.shardLaneIDs == nil {
				st.updateCounts(existing, -1)
				existing.shardLaneIDs = e.ShardLanes
				st.updateCounts(existing, 1)
			}
			if e.Origin != (model.Origin{}) {
				// The first node may have renewed the origin at startup.
				existing.SetOrigin(e.Origin)
			}
			if existing.autoCreated && !e.AutoCreated {
				existing.autoCreated = false
				st.autoCreatedCount--
				st.tenants.byName[cfg.Tenant].autoCreatedCount--
			}
			return nil, nil, nil
		}
		// An earlier create of this name failed although its entry reached the journal. That stream
		// was never used, so replace it.
		deleted = st.deleteStream(existing, 0, nil)
	}
	created = &stream{
		Stream: shard.NewStream(id, *cfg), autoCreated: e.AutoCreated,
		shardLaneIDs: e.ShardLanes, laneTermsAtCreation: e.CreationTerms, placements: e.Placements,
	}
	created.SetOrigin(e.Origin)
	created.SetGrowths(e.Growths)
	names.put(cfg.Name, created)
	st.streams[id] = created
	st.tombstones.remove(tombstoneKey(cfg.Kind, streamPath(cfg)))
	st.updateCounts(created, 1)
	return created, deleted, nil
}

// updateCounts adds s to the counters of the catalog and its tenant if delta is 1, and removes s if
// delta is -1.
func (st *State) updateCounts(s *stream, delta int) {
	st.shardCount += delta * int(s.countedShards())
	t := st.tenants.byName[s.Config.Tenant]
	st.addTextBytes(t, delta*streamTextBytes(&s.Config, s.Settings()))
	t.streamCount += delta
	t.shardCount += delta * int(s.countedShards())
	if s.Config.Kind == model.KindCache {
		st.cacheCount += delta
	}
	if s.autoCreated {
		st.autoCreatedCount += delta
		t.autoCreatedCount += delta
	}
	for _, lane := range s.shardLaneIDs {
		st.shardCountByLane[lane] += delta
	}
}

// deleteStream removes s from the state and adds its tombstone. It appends s to the given list of
// deleted streams and returns the list.
func (st *State) deleteStream(s *stream, usedEpochs uint64, deleted []*shard.Stream) []*shard.Stream {
	cfg := &s.Config
	st.rollBackMoves("the "+cfg.Kind.Noun()+" was deleted", func(m Move) bool { return m.Stream == s.Stream })
	st.tenants.byName[cfg.Tenant].namespaces.byName[cfg.Namespace].tableFor(cfg.Kind).remove(cfg.Name)
	name := tombstoneKey(cfg.Kind, streamPath(cfg))
	st.tombstones.add(name)
	st.tombstones.setSuccessor(name, s.successorBaseOffset(), s.Origin().Epoch+usedEpochs+1)
	delete(st.streams, s.ID)
	st.updateCounts(s, -1)
	if s.Config.Durable {
		st.deletedStreams[s.ID] = s.Stream
	}
	s.MarkDeleted()
	return append(deleted, s.Stream)
}

// addDeletedStream stores and returns a deleted stream that has neither a configuration nor shards.
func (st *State) addDeletedStream(id uint64) *shard.Stream {
	s := shard.NewStream(id, model.StreamConfig{})
	s.MarkDeleted()
	st.deletedStreams[id] = s
	return s
}

// deleteNamespace removes a namespace with all its streams and caches. It appends them to the given
// list of deleted streams and returns the list.
func (st *State) deleteNamespace(t *tenant, n *namespace, usedEpochs uint64, deleted []*shard.Stream) []*shard.Stream {
	for _, all := range []*sortedMap[*stream]{&n.streams, &n.caches} {
		for i := len(all.names) - 1; i >= 0; i-- {
			deleted = st.deleteStream(all.byName[all.names[i]], usedEpochs, deleted)
		}
	}
	t.namespaces.remove(n.Name)
	st.namespaceCount--
	st.addTextBytes(t, -encodedTextBytes(n.DisplayName))
	st.tombstones.add(joinPath(t.Name, n.Name))
	return deleted
}

func (st *State) findTenant(name string) (*tenant, error) {
	t := st.tenants.byName[name]
	if t == nil {
		return nil, invalidNameOr(checkName("tenant", name), "tenant %w: %q", ErrNotFound, name)
	}
	return t, nil
}

// invalidNameOr returns nameErr, or a formatted error if nameErr is nil. It never quotes an invalid name, which can be
// as long as its request.
func invalidNameOr(nameErr error, format string, args ...any) error {
	if nameErr != nil {
		return nameErr
	}
	return fmt.Errorf(format, args...)
}

func (st *State) findNamespace(tenantName, name string) (*namespace, error) {
	t, err := st.findTenant(tenantName)
	if err != nil {
		return nil, err
	}
	n := t.namespaces.byName[name]
	if n == nil {
		return nil, invalidNameOr(checkName("namespace", name), "namespace %w: %q", ErrNotFound, joinPath(tenantName, name))
	}
	return n, nil
}

func (st *State) findStream(kind model.Kind, tenantName, namespaceName, name string) (*stream, error) {
	// The error must start with "stream not found" even if the tenant or namespace is missing,
	// because published tools match that text.
	full := joinPath(tenantName, namespaceName, name)
	n, err := st.findNamespace(tenantName, namespaceName)
	if err != nil {
		return nil, invalidNameOr(checkNames(kind, tenantName, namespaceName, name),
			"%s %w: %q: %s", kind.Noun(), ErrNotFound, full, err)
	}
	s := n.tableFor(kind).byName[name]
	if s == nil {
		return nil, invalidNameOr(checkName(kind.Noun(), name), "%s %w: %q", kind.Noun(), ErrNotFound, full)
	}
	return s, nil
}

// joinPath joins names into a path for messages and tombstones. The path is unambiguous, because
// names cannot contain a slash.
func joinPath(names ...string) string { return strings.Join(names, "/") }

func streamPath(cfg *model.StreamConfig) string { return joinPath(cfg.Tenant, cfg.Namespace, cfg.Name) }

// quotedName returns the kind and path of a stream or cache for messages, such as `stream "t/n/s"`.
func quotedName(cfg *model.StreamConfig) string {
	return fmt.Sprintf("%s %q", cfg.Kind.Noun(), streamPath(cfg))
}
