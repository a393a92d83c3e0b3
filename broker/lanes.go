package broker

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"felix/broker/health"
	"felix/broker/inner/catalog"
	"felix/broker/inner/shard"
	"felix/core"
	"felix/replicate"
	"felix/wal"
)

// lanePrefix names the directories of lanes: lanes/lane-0, lanes/lane-1, ...
const lanePrefix = "lane-"

// A temporary data directory gets small segments: whoever starts a broker for a test does not want it to prepare
// megabytes of log.
const (
	temporarySegmentBytes = 8 << 20
	temporaryZeroAhead    = 1 << 20
)

// A store is what a broker keeps on disk: the lanes of the log, and the journal that names them.
type store struct {
	config Log
	dir    *dataDir
	group  *core.Group
	hosts  []*shard.Host
	now    func() time.Time
	log    *slog.Logger
	meter  *storageMeter

	journal *journal
	catalog *catalog.Catalog // from settle on
	lanes   []brokerLane     // by place in the deal to the cores
	first   []catalog.Lane   // all lanes, when this start has made some that the catalog does not have yet
	faults  []health.Fault   // lanes that were given up
	damage  []foundDamage    // by recovery
}

// A foundDamage is a place of the log that does not read back, with the records in it as far as they are known.
type foundDamage struct {
	text   string
	shards []wal.ShardRange
}

// open opens the lanes that the journal names and returns the state of the catalog. The lanes are dealt to the cores in order,
// whatever the number of cores. The first start of a directory makes a lane for each core.
func (s *store) open() (state *catalog.State, err error) {
	if s.journal, state, err = loadJournal(s.dir.meta("catalog.journal")); err != nil {
		return nil, err
	}
	s.journal.log = s.log
	root := filepath.Join(s.dir.path, "lanes")
	if err := os.MkdirAll(root, 0o700); err != nil {
		return nil, s.dir.unusable(err)
	}
	if state.Layout() != nil { // the node opens the copies
		return state, s.journal.checkEnd(state.Revision())
	}
	found, err := laneIDs(root)
	if err != nil {
		return nil, err
	}
	lanes := state.Lanes()
	var lost []uint64
	if len(lanes) == 0 {
		lanes, err = s.firstLanes(root, found)
		s.first = lanes
	} else if lost, err = s.acceptedLosses(root, lanes); err == nil {
		err = sameLanes(root, lanes, append(found, lost...))
	}
	if err == nil {
		err = s.journal.checkEnd(state.Revision())
	}
	if err != nil {
		return nil, err
	}
	for i := range lanes {
		if slices.Contains(lost, lanes[i].ID) {
			if err := s.beginAnew(root, &lanes[i], state); err != nil {
				return nil, err
			}
			s.first = lanes
		}
	}
	return state, s.openLanes(root, lanes, state)
}

// settle has the catalog keep the lanes that this start made, or else the journal made shorter.
func (s *store) settle(c *catalog.Catalog) error {
	if s.catalog = c; s.first != nil {
		return c.SetLanes(context.Background(), s.first)
	}
	if err := s.journal.proveEnd(); err != nil {
		return err
	}
	c.CompactJournal()
	return nil
}

// sameLanes refuses directories that are not those of the catalog's lanes.
func sameLanes(root string, lanes []catalog.Lane, found []uint64) error {
	var errs []error
	for _, lane := range lanes {
		if !slices.Contains(found, lane.ID) {
			errs = append(errs, fmt.Errorf("lane %d is missing: the catalog names it, and there is no directory %s; "+
				"put it back from where it went, or from a backup, %s",
				lane.ID, laneDir(root, lane.ID), acceptAdvice(lane)))
		}
	}
	for _, id := range found {
		if !slices.ContainsFunc(lanes, func(lane catalog.Lane) bool { return lane.ID == id }) {
			errs = append(errs, fmt.Errorf("lane %d in %s is not in the catalog; move it elsewhere, or put back the "+
				"catalog that it belongs to", id, laneDir(root, id)))
		}
	}
	return errors.Join(errs...)
}

// firstLanes names a lane for each core. Directories that are there already are of a first start that did not end: with
// records in them it is the catalog that is gone.
func (s *store) firstLanes(root string, found []uint64) (lanes []catalog.Lane, err error) {
	var held []string
	for _, id := range found {
		log, records, err := inspectLane(root, id)
		if err != nil {
			return nil, err
		}
		if len(log.Shards) > 0 {
			held = append(held, fmt.Sprintf("lane %d has %d shards with %d records", id, len(log.Shards), records))
		}
		lanes = append(lanes, catalog.Lane{ID: id})
	}
	if len(held) > 0 {
		return nil, fmt.Errorf("the catalog %s is missing or empty, and the log is not: %s; restore the catalog from "+
			"a backup, make it anew (%s), or move %s and %s elsewhere to begin "+
			"anew",
			s.journal.path, strings.Join(held, ", "), rebuildCommand(s.journal.path), root,
			s.journal.endPath())
	}
	for id := uint64(0); len(lanes) < len(s.hosts); id++ {
		if !slices.Contains(found, id) {
			lanes = append(lanes, catalog.Lane{ID: id})
		}
	}
	return lanes, nil
}

// openLanes opens the lanes, all at the same time, and notes the ids of their logs.
func (s *store) openLanes(root string, lanes []catalog.Lane, state *catalog.State) error {
	opened, errs := make([]brokerLane, len(lanes)), make([]error, len(lanes))
	recovered := make([]*wal.Recovered, len(lanes))
	host := func(i int) *shard.Host { return s.hosts[i%len(s.hosts)] }
	var wait sync.WaitGroup
	for i, lane := range lanes {
		notify := s.group.Loop(host(i).Core()).WakeOffCore
		lend := s.group.Loop(host(i).Core()).LendOffCore
		wait.Go(func() {
			o := brokerLane{begun: LaneStats{ID: lane.ID, Lost: len(lane.Lost)}, unsynced: new(atomic.Int64)}
			begun := s.meter.now()
			o.Lane, recovered[i], errs[i] = wal.Open(laneDir(root, lane.ID), s.laneOptions(lane, notify, lend, o.unsynced))
			o.begun.Recovery = s.meter.now() - begun
			opened[i] = o
		})
	}
	wait.Wait()
	for i, o := range opened {
		if errs[i] == nil && recovered[i].ReplicaID != 0 {
			errs[i] = errors.Join(fmt.Errorf("lane %d is a copy in a cluster, and the catalog %s is of none; put the catalog "+
				"back, or join again with an empty data directory", lanes[i].ID, s.journal.path), o.Close())
		}
		if errs[i] != nil {
			errs[i] = withoutRights(errs[i])
			if errors.Is(errs[i], wal.ErrLostLog) {
				errs[i] = fmt.Errorf("%w (the catalog %s names that log), %s", errs[i], s.journal.path,
					acceptAdvice(lanes[i]))
			}
			continue
		}
		r := recovered[i]
		lanes[i].Log = r.LogID
		r.LogID = lanes[i].Hashes()
		host(i).AddLane(o.begun.ID, o.Lane, r)
		if r.DiscardedTail != nil {
			o.begun.CutBytes = r.DiscardedTail.Bytes
		}
		s.lanes = append(s.lanes, o)
		s.reportRecovery(o.begun.ID, r, state)
	}
	return errors.Join(errs...)
}

// withoutRights gives the error of a file that this user may not open or write its remedy.
func withoutRights(err error) error {
	var file *fs.PathError
	if errors.As(err, &file) && (errors.Is(err, fs.ErrPermission) || errors.Is(err, unix.EROFS)) {
		return fmt.Errorf("the log file %s cannot be used: %w; make everything in that directory readable and "+
			"writable for this user", file.Path, file.Err)
	}
	return err
}

func laneDir(root string, id uint64) string {
	return filepath.Join(root, lanePrefix+strconv.FormatUint(id, 10))
}

// laneIDs lists the lanes of a directory. Anything else in it is left alone.
func laneIDs(root string) ([]uint64, error) {
	entries, err := os.ReadDir(root)
	if err != nil {
		return nil, fmt.Errorf("the lanes in %s cannot be listed: %w; make the directory readable for this user", root,
			plain(err))
	}
	var ids []uint64
	for _, e := range entries {
		name, ok := strings.CutPrefix(e.Name(), lanePrefix)
		id, err := strconv.ParseUint(name, 10, 32)
		if ok && err == nil && strconv.FormatUint(id, 10) == name && e.IsDir() {
			ids = append(ids, id)
		}
	}
	return ids, nil
}

func (s *store) laneOptions(lane catalog.Lane, notify, lend func(), unsynced *atomic.Int64) wal.Options {
	c := s.config
	o := wal.Options{
		Lane:         lane.ID,
		LogID:        lane.Log,
		Now:          s.now,
		Notify:       notify,
		RunOwner:     lend,
		Backend:      c.Backend,
		WrapBackend:  s.meter.wrap(unsynced),
		SegmentBytes: c.SegmentBytes,
		SyncInterval: c.SyncInterval,
		Log:          func(line string) { s.log.Warn(line) },
	}
	if s.dir.temporary && o.SegmentBytes == 0 {
		o.SegmentBytes, o.ZeroAheadBytes = temporarySegmentBytes, temporaryZeroAhead
	}
	return o
}

// copyOptions returns those of a lane in a cluster.
func (s *store) copyOptions(id uint64, h *shard.Host) wal.Options {
	o := s.laneOptions(catalog.Lane{ID: id}, h.Loop().WakeOffCore, h.Loop().LendOffCore, new(atomic.Int64))
	if o.FS = (wal.OSFS{}); id == replicate.CatalogLane {
		o.SegmentBytes, o.ZeroAheadBytes, o.ReserveBytes = catalogSegmentBytes, -1, 1 // the reserve is for it
	}
	return o
}

const catalogSegmentBytes = 4 << 20

// opened returns the lanes that have a log here.
func (s *store) opened() (lanes []brokerLane) {
	layout := s.catalog.Layout()
	if layout == nil {
		return s.lanes
	}
	for _, lane := range layout.DataLanes() {
		if log := s.catalog.Lane(&lane).Log(); !log.IsPlaceholderOffCore() {
			lanes = append(lanes, brokerLane{log, LaneStats{ID: lane.ID, Lost: lane.OffsetGeneration}, new(atomic.Int64)})
		}
	}
	return lanes
}

// reportRecovery tells what a lane's recovery found that an operator should know.
func (s *store) reportRecovery(id uint64, r *wal.Recovered, state *catalog.State) {
	for _, notice := range r.Warnings {
		s.log.Warn("log: "+notice, "lane", id)
	}
	if r.DiscardedTail != nil {
		s.log.Warn("log: discarded a torn or corrupt tail", "lane", id, "segment", r.DiscardedTail.Segment,
			"byte", r.DiscardedTail.Position, "bytes", r.DiscardedTail.Bytes)
	}
	for _, d := range r.Corruption {
		text := d.Describe(func(shard uint64) string { return shardName(state, shard) })
		s.log.Error("log: damage; the shards in it refuse what is lost and serve the rest", "damage", text)
		s.damage = append(s.damage, foundDamage{text, d.Shards})
	}
	s.reportLoss(id, r.Shards, state)
}

// LogShard takes apart the number under which the log keeps a shard: the id of its stream and its place in it. side says
// that these are not its records but its groups and keyed state. It is for tools that read the log without a broker.
func LogShard(number uint64) (stream uint64, index uint32, side bool) {
	id := number &^ shard.SideLog
	return id / shard.MaxShards, uint32(id % shard.MaxShards), id != number
}

// shardName names what the log keeps under a number to people.
func shardName(state *catalog.State, number uint64) string {
	stream, index, side := LogShard(number)
	if side {
		return "groups and keys of " + state.ShardName(stream, index)
	}
	return state.ShardName(stream, index)
}

// close writes what was accepted and closes the lanes. The loops must run.
func (s *store) close() error {
	var errs []error
	for _, host := range s.hosts {
		errs = append(errs, host.CloseOffCore())
	}
	if s.journal != nil {
		errs = append(errs, s.journal.close())
	}
	return errors.Join(errs...)
}

// troubles are the lanes that stopped after a disk error, for /ready.
func (s *store) troubles() []string {
	var list []string
	for _, lane := range s.opened() {
		if err := lane.Err(); err != nil {
			list = append(list, fmt.Sprintf("lane %d: %v", lane.begun.ID, err))
		}
	}
	return list
}

// damaged returns the damage that recovery and reads have found, until its records are given up.
func (s *store) damaged() (list []string) {
	found := slices.Clone(s.damage)
	for _, host := range s.hosts {
		for _, d := range host.CorruptionOffCore() {
			text := strings.TrimPrefix(d.Error(), "wal: ")
			found = append(found, foundDamage{text, []wal.ShardRange{{Shard: d.Shard, To: d.To}}})
		}
	}
	if found == nil {
		return nil
	}
	streams, lanes := map[uint64]*shard.Stream{}, s.opened()
	for stream := range s.catalog.EachStream {
		streams[stream.ID] = stream
	}
	for _, d := range found {
		kept := len(d.shards) == 0
		for _, r := range d.shards {
			if !slices.ContainsFunc(lanes, func(lane brokerLane) bool {
				start, _, known := lane.RangeOffCore(r.Shard)
				return known && start < r.To
			}) {
				continue
			}
			id, index, side := LogShard(r.Shard)
			if kept = true; streams[id] != nil && !side {
				name, flags := nameOf(streams[id]), fmt.Sprintf(" --shard %d --before %d", index, r.To)
				d.text += "; this deletes them with all before them: `" + name.Command("stream trim", flags, name.Stream) + "`"
			}
		}
		if kept {
			list = append(list, d.text)
		}
	}
	return list
}

// stats are the counters of the lanes.
func (s *store) stats() (list []LaneStats) {
	for _, lane := range s.opened() {
		now := lane.begun
		now.Unsynced, now.Stats = lane.unsynced.Load(), lane.StatsOffCore()
		list = append(list, now)
	}
	return list
}
