package datadir

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker/health"
	"felix/broker/internal/base/meter"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/history"
	"felix/core"
	"felix/replicate"
	"felix/wal"
)

const (
	// laneDirPrefix begins the directory name of each lane: lane-0, lane-1 and so on.
	laneDirPrefix = "lane-"

	// A temporary data directory uses small segments and zeroes little space in advance, so that
	// brokers in tests start quickly.
	tempDirSegmentBytes   = 8 << 20
	tempDirZeroAheadBytes = 1 << 20

	// catalogSegmentBytes is the segment size of the lane that holds a cluster's catalog.
	catalogSegmentBytes = 4 << 20
)

// StoreConfig configures a Store.
type StoreConfig struct {
	// Hosts has the shard host of each core. The lanes are assigned to them round-robin.
	Hosts []*shard.Host

	// These fields are passed to every lane; see wal.Options.
	FS                wal.FS // nil means the real file system
	Backend           wal.BackendKind
	SegmentBytes      int64
	SyncInterval      time.Duration
	PurgeAfter        time.Duration
	DefragBytesPerSec int64
	IndexCacheBytes   int64
	ScrubInterval     time.Duration
	ScrubPause        func(bytes int) time.Duration

	// WritesOnLoop lets the event loops write standalone lanes, and not only replicas; see wal.Lane.OpenOwnerRing.
	WritesOnLoop bool

	// AcceptLostLane is a comma-separated list of lost lanes whose records the operator gives up.
	AcceptLostLane string
	// RecoveryProgress receives the wal.Options.Progress calls of the lanes that Open recovers, from
	// one goroutine per lane. If it returns an error, Open fails.
	RecoveryProgress func(lane uint64, done, total int) error

	Now     func() time.Time     // wall clock
	Elapsed func() time.Duration // monotonic clock
	Logger  *slog.Logger
}

// A Store manages the lanes of a data directory and the catalog journal that lists them. Call Open,
// create the catalog from the result, and then call AttachCatalog. The methods that report on
// lanes may be called from any goroutine after that.
type Store struct {
	config StoreConfig
	dir    *Dir
	log    *slog.Logger
	meters []*diskMeter // indexed by core

	hasLoggedFallback atomic.Bool // see logLaneWarning
	laneRemovalMu     sync.Mutex  // serializes RemoveEmptyLanes

	reserveBytes int64 // see sharedReserveBytes
	journal      *Journal
	catalog      *catalog.Catalog           // set by AttachCatalog
	openedLanes  atomic.Pointer[[]openLane] // see standaloneLanes
	lanesAtStart []catalog.Lane             // the standalone lanes that Open has opened
	nextLaneID   uint64                     // higher than the IDs of these lanes and of all removed lanes
	// unsavedLanes is the list of lanes that AttachCatalog must store in the catalog. It is nil
	// unless this start has created a lane.
	unsavedLanes   []catalog.Lane
	lostLaneFaults []health.Fault // lost lanes that the operator has accepted
	corruptions    []corruption   // found during recovery

	metaCorruptions atomic.Pointer[[]corruption] // the latest result of ScrubMetaFiles
}

// An openLane is an open write-ahead log with the broker's own statistics about it.
type openLane struct {
	*wal.Lane
	startupStats  LaneStats     // the statistics that are fixed once the lane is open
	unsyncedBytes *atomic.Int64 // written since the last sync
}

// LaneStats holds a lane's statistics since the broker started.
type LaneStats struct {
	ID               uint64
	TimesLost        int           // the lane's offset generation, which rises whenever it is lost
	RecoveryDuration time.Duration // time taken to recover the lane at startup
	TruncatedBytes   int64         // size of the torn tail that recovery discarded
	UnsyncedBytes    int64         // bytes written since the last sync
	wal.Stats
}

// A corruption is an unreadable part of the log, with the affected records if they are known.
type corruption struct {
	isFromRead     bool // see rangeLocator.retainedEnd
	description    string
	affectedRanges []wal.ShardRange
}

// NewStore returns a store for dir. It does not access the disk.
func NewStore(dir *Dir, config StoreConfig) *Store {
	config.FS = cmp.Or[wal.FS](config.FS, wal.OSFS{})
	s := &Store{config: config, dir: dir, log: config.Logger}
	for range config.Hosts {
		s.meters = append(s.meters, newDiskMeter())
	}
	return s
}

// Open replays the journal and returns the catalog state. On a standalone broker it also opens the
// lanes and assigns them to the cores, whose number may differ from the previous start. The first
// start creates a lane per core. The store must be closed even if Open fails.
func (s *Store) Open() (state *catalog.State, err error) {
	s.journal, state, err = s.dir.LoadJournal()
	if err != nil {
		return nil, err
	}
	s.journal.log = s.log
	// This marks data that was raised to compat.Baseline, and replaces a lost marker.
	if err := s.dir.RequireVersion(state.Version().Required); err != nil {
		return nil, err
	}
	root := s.dir.LanesPath()
	if err := os.MkdirAll(root, 0o700); err != nil {
		return nil, s.dir.accessError(err)
	}
	s.reserveBytes = s.sharedReserveBytes(root)
	if state.Layout() != nil { // the cluster node opens its own replicas
		return state, s.journal.checkNotTruncated(state.Revision())
	}
	onDisk, err := listLaneIDs(root)
	if err != nil {
		return nil, err
	}
	lanes := state.Lanes()
	var lost, leftovers []uint64
	if len(lanes) == 0 {
		lanes, err = s.initialLanes(root, onDisk)
		s.unsavedLanes = lanes
	} else {
		leftovers = leftoverLaneDirs(root, state, onDisk)
		onDisk = slices.DeleteFunc(onDisk, func(id uint64) bool { return slices.Contains(leftovers, id) })
		lost, err = s.acceptedLostLanes(root, state)
		if err == nil {
			err = checkLaneDirs(root, lanes, append(onDisk, lost...))
		}
	}
	if err == nil {
		err = s.journal.checkNotTruncated(state.Revision())
	}
	if err == nil {
		err = s.journal.markRollback(state, s.config.Now)
	}
	if err != nil {
		return nil, err
	}
	if state.Revision() == 0 {
		state.StartAt(s.dir.supported.Max)
		if err := s.dir.RequireVersion(s.dir.supported.Max); err != nil {
			return nil, err
		}
	}
	generation := state.MaxOffsetGeneration() + 1
	s.nextLaneID = state.RemovedLanes().NextID
	for i := range lanes {
		s.nextLaneID = max(s.nextLaneID, lanes[i].ID+1)
		if slices.Contains(lost, lanes[i].ID) {
			if err := s.recreateLostLane(root, &lanes[i], generation, state); err != nil {
				return nil, err
			}
			s.unsavedLanes = lanes
		}
	}
	if err := s.openLanes(root, lanes, state); err != nil {
		return state, err
	}
	s.lanesAtStart = lanes
	for _, id := range leftovers { // the lanes have confirmed that the catalog belongs to them
		s.deleteLaneDir(id)
	}
	return state, nil
}

// Journal returns the journal that Open has loaded.
func (s *Store) Journal() *Journal { return s.journal }

// AttachCatalog completes the start. It records newly created lanes in the catalog or, if there are
// none, updates catalog.end and snapshots the journal. On a standalone broker it then adjusts the lanes
// to the number of cores. It must be called before the event loops start.
func (s *Store) AttachCatalog(c *catalog.Catalog) error {
	s.catalog = c
	if s.unsavedLanes != nil {
		if err := c.Lanes.Set(context.Background(), s.unsavedLanes); err != nil {
			return err
		}
	} else {
		if err := s.journal.syncRevisionFile(); err != nil {
			return err
		}
		c.Journal.Snapshot()
	}
	if c.Layout() == nil {
		s.matchLanesToCores()
	}
	return nil
}

// checkLaneDirs returns an error for each lane that is only in the catalog or only on disk.
func checkLaneDirs(root string, lanes []catalog.Lane, onDisk []uint64) error {
	var errs []error
	for _, lane := range lanes {
		if !slices.Contains(onDisk, lane.ID) {
			errs = append(errs, fmt.Errorf("lane %d is missing: it is in the catalog, but directory %s does "+
				"not exist; move it back or restore it from a backup, %s",
				lane.ID, LanePath(root, lane.ID), lostLaneAdvice(lane)))
		}
	}
	for _, id := range onDisk {
		if !slices.ContainsFunc(lanes, func(lane catalog.Lane) bool { return lane.ID == id }) {
			errs = append(errs, fmt.Errorf("lane %d in %s is not in the catalog; move it elsewhere, or "+
				"restore the catalog that it belongs to", id, LanePath(root, id)))
		}
	}
	return errors.Join(errs...)
}

// initialLanes returns a lane per core for an empty catalog. It reuses empty lane directories,
// which an interrupted first start leaves. If a lane contains shards, the catalog was lost, and
// initialLanes returns an error.
func (s *Store) initialLanes(root string, onDisk []uint64) (lanes []catalog.Lane, err error) {
	var nonEmpty []string
	for _, id := range onDisk {
		log, records, err := inspectLane(root, id)
		if err != nil {
			return nil, err
		}
		if len(log.Shards) > 0 {
			nonEmpty = append(nonEmpty,
				fmt.Sprintf("lane %d has %d shards with %d records", id, len(log.Shards), records))
		}
		lanes = append(lanes, catalog.Lane{ID: id})
	}
	if len(nonEmpty) > 0 {
		return nil, fmt.Errorf("catalog %s is missing or empty, but the log contains data: %s; restore the "+
			"catalog from a backup, rebuild it (%s), or move %s and %s elsewhere to start over",
			s.journal.path, strings.Join(nonEmpty, ", "), rebuildCommand(s.journal.path), root,
			s.journal.revisionFilePath())
	}
	for id := uint64(0); len(lanes) < len(s.config.Hosts); id++ {
		if !slices.Contains(onDisk, id) {
			lanes = append(lanes, catalog.Lane{ID: id})
		}
	}
	return lanes, nil
}

// openLanes recovers the lanes in parallel, adds them to their hosts, and stores each log's ID in
// lanes.
func (s *Store) openLanes(root string, lanes []catalog.Lane, state *catalog.State) error {
	opened := make([]openLane, len(lanes))
	recovered := make([]*wal.Recovered, len(lanes))
	errs := make([]error, len(lanes))
	host := func(i int) *shard.Host { return s.config.Hosts[i%len(s.config.Hosts)] }
	var wg sync.WaitGroup
	for i, lane := range lanes {
		loop := host(i).Loop()
		wg.Go(func() {
			loop.ID().LabelGoroutine() // the lane's goroutines inherit the label
			l := &opened[i]
			l.startupStats = LaneStats{ID: lane.ID, TimesLost: len(lane.LostLogIDs)}
			l.unsyncedBytes = new(atomic.Int64)
			options := s.laneOptions(lane, loop.WakeOffCore, loop.WakeInlineOffCore)
			options.OnDiskWrite = s.meters[loop.ID()].observer(l.unsyncedBytes)
			options.MinEnds = catalog.MinEnds(state, lane.ID)
			options.Progress = func(done, total int) error { return s.config.RecoveryProgress(lane.ID, done, total) }
			start := s.config.Elapsed()
			l.Lane, recovered[i], errs[i] = wal.Open(LanePath(root, lane.ID), options)
			l.startupStats.RecoveryDuration = s.config.Elapsed() - start
		})
	}
	wg.Wait()
	for i, lane := range opened {
		id := lanes[i].ID
		if errs[i] == nil && recovered[i].ReplicaID != 0 {
			err := fmt.Errorf("lane %d is a replica from a cluster, but catalog %s does not belong to a "+
				"cluster; restore the catalog, or rejoin with an empty data directory", id, s.journal.path)
			errs[i] = errors.Join(err, lane.Close())
		}
		if errs[i] != nil {
			errs[i] = withPermissionAdvice(errs[i])
			if errors.Is(errs[i], wal.ErrLostLog) {
				errs[i] = fmt.Errorf("%w (catalog %s refers to that log), %s",
					errs[i], s.journal.path, lostLaneAdvice(lanes[i]))
			}
			continue
		}
		r := recovered[i]
		lanes[i].LogID = r.LogID
		r.LogID = lanes[i].HashSeed()
		host(i).AddLane(id, lane.Lane, r)
		s.WriteOnLoop(id, lane.Lane, host(i))
		if r.DiscardedTail != nil {
			lane.startupStats.TruncatedBytes = r.DiscardedTail.Bytes
		}
		s.setStandaloneLanes(append(s.standaloneLanes(), lane))
		s.reportRecovery(id, r, state)
	}
	return errors.Join(errs...)
}

// WriteOnLoop makes the loop of host submit the lane's writes to its own io_uring instance as soon as it has
// started, if the lane is a replica or StoreConfig.WritesOnLoop is set.
func (s *Store) WriteOnLoop(id uint64, lane *wal.Lane, host *shard.Host) {
	loop := host.Loop()
	if !s.config.WritesOnLoop && lane.IsStandaloneOffCore() || !loop.CanWatch() {
		return
	}
	// Posting fails only if the loops are closed, and then nothing is written.
	_ = loop.PostOffCore(core.Func(func(l *core.Loop) {
		err := lane.OpenOwnerRing(l.WakeOnEvents)
		// The lane itself reports a lack of io_uring, which is all that an unpinned broker needs to log.
		if err != nil && s.config.WritesOnLoop && !errors.Is(err, wal.ErrNoOwnerRing) {
			s.log.Warn("log: the core cannot submit its own writes, so a goroutine writes for it", "lane", id, "err", err)
		}
	}))
}

// withPermissionAdvice adds a remedy to an error that is caused by file permissions or by a
// read-only file system. It returns other errors unchanged.
func withPermissionAdvice(err error) error {
	pathErr, isPathErr := errors.AsType[*fs.PathError](err)
	if isPathErr && (errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS)) {
		return fmt.Errorf("access log file %s: %w; make everything in that directory readable and "+
			"writable for this user", pathErr.Path, pathErr.Err)
	}
	return err
}

// LaneName returns the name of a lane's directory, such as "lane-0".
func LaneName(id uint64) string { return laneDirPrefix + strconv.FormatUint(id, 10) }

// LanePath returns the path of a lane's directory under root.
func LanePath(root string, id uint64) string { return filepath.Join(root, LaneName(id)) }

// listLaneIDs returns the IDs of the lane directories under root. It ignores all other entries.
func listLaneIDs(root string) ([]uint64, error) {
	entries, err := os.ReadDir(root)
	if err != nil {
		return nil, fmt.Errorf("list lanes in %s: %w; make the directory readable for this user",
			root, UnwrapPathError(err))
	}
	var ids []uint64
	for _, e := range entries {
		digits, ok := strings.CutPrefix(e.Name(), laneDirPrefix)
		id, err := strconv.ParseUint(digits, 10, 32)
		if ok && err == nil && strconv.FormatUint(id, 10) == digits && e.IsDir() {
			ids = append(ids, id)
		}
	}
	return ids, nil
}

// inspectLane reads a lane that is not open, and counts its records.
func inspectLane(root string, id uint64) (log *wal.Inspection, records uint64, err error) {
	log, err = wal.Inspect(nil, LanePath(root, id))
	if err != nil {
		return nil, 0, withPermissionAdvice(err)
	}
	for _, shard := range log.Shards {
		records += shard.RecordCount
	}
	return log, records, nil
}

// MayHaveRecords reports whether any lane contains records or is unreadable. It does not need the
// catalog. The lanes must not be open.
func (d *Dir) MayHaveRecords() bool {
	ids, _ := listLaneIDs(d.LanesPath()) // a new directory has no lanes/
	return slices.ContainsFunc(ids, func(id uint64) bool {
		_, records, err := inspectLane(d.LanesPath(), id)
		return err != nil || records > 0
	})
}

func (s *Store) laneOptions(lane catalog.Lane, notify, runOwner func()) wal.Options {
	o := wal.Options{
		Lane:              lane.ID,
		LogID:             lane.LogID,
		FS:                s.config.FS,
		Now:               s.config.Now,
		Notify:            notify,
		RunOwnerInline:    runOwner,
		Backend:           s.config.Backend,
		SegmentBytes:      s.config.SegmentBytes,
		SyncInterval:      s.config.SyncInterval,
		PurgeAfter:        s.config.PurgeAfter,
		DefragBytesPerSec: s.config.DefragBytesPerSec,
		IndexCacheBytes:   s.config.IndexCacheBytes,
		ScrubInterval:     s.config.ScrubInterval,
		ScrubPause:        s.config.ScrubPause,
		Log:               s.logLaneWarning,
		// Consumer groups and tiering must write before they can free a full disk.
		KeepsHeadroom: true,
		ReserveBytes:  s.reserveBytes,
	}
	if s.dir.temporary && o.SegmentBytes == 0 {
		o.SegmentBytes = tempDirSegmentBytes
		o.ZeroAheadBytes = tempDirZeroAheadBytes
	}
	return o
}

// sharedReserveBytes returns wal.Options.ReserveBytes for all lanes below root. With its own default, a small lane that
// starts on a full disk would take the headroom of the large lanes. Errors are left to wal.Open, which explains them.
func (s *Store) sharedReserveBytes(root string) int64 {
	usableBytes, _ := s.config.FS.FreeBytes(root)
	_ = fs.WalkDir(os.DirFS(root), ".", func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return nil
		}
		if info, err := entry.Info(); err == nil {
			usableBytes += info.Size()
		}
		return nil
	})
	return wal.DefaultReserveBytes(usableBytes)
}

// logLaneWarning logs a warning of a lane. Every lane reports that io_uring is unavailable, but the cause
// is the same for the whole process, so only the first report is logged.
func (s *Store) logLaneWarning(line string) {
	if strings.HasPrefix(line, wal.RingFallbackNotice) {
		isRepeated := s.hasLoggedFallback.Swap(true)
		if isRepeated {
			return
		}
		line += "; check kernel.io_uring_disabled and the seccomp profile, or set storage_backend to sync"
	}
	s.log.Warn(line)
}

// ReplicaOptions returns the log options for a cluster's replica of lane id that runs on host.
func (s *Store) ReplicaOptions(id uint64, host *shard.Host) wal.Options {
	loop := host.Loop()
	o := s.laneOptions(catalog.Lane{ID: id}, loop.WakeOffCore, loop.WakeInlineOffCore)
	o.OnDiskWrite = s.meters[loop.ID()].observer(new(atomic.Int64))
	if id == replicate.CatalogLane {
		o.SegmentBytes = catalogSegmentBytes
		o.ZeroAheadBytes = -1
		o.ReserveBytes = 1 // the catalog may use the disk space that the data lanes leave free
		o.KeepsHeadroom = false
	}
	return o
}

// StandaloneLaneIDs returns the IDs of the open lanes. It is empty if the broker
// started as a cluster member.
func (s *Store) StandaloneLaneIDs() (ids []uint64) {
	for _, lane := range s.standaloneLanes() {
		ids = append(ids, lane.startupStats.ID)
	}
	return ids
}

// localLanes returns the data lanes that currently have a log on this broker.
func (s *Store) localLanes() (lanes []openLane) {
	layout := s.catalog.Layout()
	if layout == nil {
		return s.standaloneLanes()
	}
	for _, lane := range layout.DataLanes() {
		log := s.catalog.Lane(&lane).Log()
		if !log.IsPlaceholderOffCore() {
			lanes = append(lanes, openLane{log, LaneStats{ID: lane.ID, TimesLost: lane.OffsetGeneration}, new(atomic.Int64)})
		}
	}
	return lanes
}

// reportRecovery logs the findings of a lane's recovery, and keeps corruption and losses for /ready.
func (s *Store) reportRecovery(id uint64, r *wal.Recovered, state *catalog.State) {
	for _, notice := range r.Warnings {
		s.log.Warn("log: "+notice, "lane", id)
	}
	if r.DiscardedTail != nil {
		s.log.Warn("log: discarded a torn or corrupt tail", "lane", id, "segment", r.DiscardedTail.Segment,
			"byte", r.DiscardedTail.Position, "bytes", r.DiscardedTail.Bytes)
	}
	for _, d := range r.Corruption {
		text := d.Describe(state.LogShardName)
		s.log.Error("log: found corruption; reads of the lost records fail, and all other records are served",
			"corruption", text)
		s.corruptions = append(s.corruptions, corruption{description: text, affectedRanges: d.Shards})
	}
	s.reportLostLane(id, r.Shards, state)
}

// DecodeLogShardID decodes the number under which the log stores a shard into the stream's ID and the
// shard's index. isState is true if the number refers to the shard's consumer group and key-value
// state rather than to its records.
func DecodeLogShardID(number uint64) (stream uint64, index uint32, isState bool) {
	id := number &^ model.ChangelogIDBit
	stream, index, _ = model.ParseStorageID(id)
	return stream, index, id != number
}

// StreamName returns the name that identifies a stream in health reports.
func StreamName(s *shard.Stream) health.StreamName {
	return health.StreamName{Tenant: s.Config.Tenant, Namespace: s.Config.Namespace, Stream: s.Config.Name}
}

// Close writes all accepted records, and closes the lanes and the journal. The event loops must be
// running.
func (s *Store) Close() error {
	var errs []error
	for _, host := range s.config.Hosts {
		errs = append(errs, host.CloseOffCore())
	}
	if s.journal != nil {
		errs = append(errs, s.journal.Close())
	}
	return errors.Join(errs...)
}

// LaneErrors describes each lane that has stopped after a disk error.
func (s *Store) LaneErrors() (texts []string) {
	for _, lane := range s.localLanes() {
		if err := lane.Err(); err != nil {
			texts = append(texts, fmt.Sprintf("lane %d: %v", lane.startupStats.ID, err))
		}
	}
	return texts
}

// LostLaneFaults returns a fault for each lane that was lost, for as long as AcceptLostLane is set.
// The caller must not modify the result.
func (s *Store) LostLaneFaults() []health.Fault { return s.lostLaneFaults }

// Corruptions describes the corruption that recovery, reads and the scrubber have found. An item
// disappears once its records have been trimmed.
func (s *Store) Corruptions() (texts []string) {
	found := slices.Clone(s.corruptions)
	for _, host := range s.config.Hosts {
		for _, d := range host.Reads().Corruptions() {
			text := strings.TrimPrefix(d.Error(), "wal: ")
			affected := []wal.ShardRange{{Shard: d.Shard, To: d.To}}
			found = append(found, corruption{description: text, affectedRanges: affected, isFromRead: true})
		}
	}
	found = s.appendScrubFindings(found)
	if meta := s.metaCorruptions.Load(); meta != nil {
		found = append(found, *meta...)
	}
	if found == nil {
		return nil
	}
	locator := rangeLocator{s.localLanes(), map[uint64]*history.Cache{}}
	streams := map[uint64]*shard.Stream{}
	for stream := range s.catalog.Streams.Each {
		streams[stream.ID] = stream
	}
	for _, c := range found {
		retained := len(c.affectedRanges) == 0
		for _, r := range c.affectedRanges {
			end := locator.retainedEnd(r, c.isFromRead)
			if end == 0 {
				continue
			}
			retained = true
			id, index, isState := DecodeLogShardID(r.Shard)
			if streams[id] != nil && !isState {
				name := StreamName(streams[id])
				flags := fmt.Sprintf(" --shard %d --before %d", index, end)
				c.description += "; to delete these and all earlier records, run `" +
					health.FormatCLICommand(name, "stream trim", flags) + "`"
			}
		}
		if retained {
			texts = append(texts, c.description)
		}
	}
	return texts
}

// Stats returns the statistics of the data lanes on this broker.
func (s *Store) Stats() (list []LaneStats) {
	for _, lane := range s.localLanes() {
		stats := lane.startupStats
		stats.UnsyncedBytes = lane.unsyncedBytes.Load()
		stats.Stats = lane.StatsOffCore()
		list = append(list, stats)
	}
	return list
}

// Logs returns the logs of the data lanes on this broker, by lane ID.
func (s *Store) Logs() map[uint64]*wal.Lane {
	logs := map[uint64]*wal.Lane{}
	for _, lane := range s.localLanes() {
		logs[lane.startupStats.ID] = lane.Lane
	}
	return logs
}

// TakeSyncLatencies returns the durations of all lanes' syncs since the previous call.
func (s *Store) TakeSyncLatencies() (all meter.LatencyHistogram) {
	for _, meter := range s.meters {
		all.Merge(new(meter.takeSyncLatencies()))
	}
	return all
}

// WriteHistograms writes the histograms of write and sync latency in the Prometheus text format. It
// writes each series once per core, and the caller must add up the values.
func (s *Store) WriteHistograms(w io.Writer) {
	for _, meter := range s.meters {
		meter.histograms.WritePrometheus(w)
	}
}
