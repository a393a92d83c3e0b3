package broker

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/datadir"
	"felix/broker/internal/history"
	"felix/broker/internal/model"
	"felix/broker/internal/route"
	"felix/core/compat"
	"felix/core/pace"
	"felix/wal"
	"felix/wal/record"
)

// A backup is a directory with a file for each lane, a file for the catalog, and a manifest, which
// is written last. A broker sends a backup as a sequence of frames. Each frame is a kind byte, the
// length of the body as a little-endian uint32, and the body. The backup's files store the same
// frames, except for backupFrameFileStart, backupFrameFileResume and backupFrameFailure. A lane's file can have several
// snapshots. The last one applies, and a restore ignores the data that it does not list.
//
// A reader skips unknown keys of the manifest, and unknown frames from firstOptionalBackupFrame upwards, which
// may also form files of their own. SaveBackup preserves those frames. Any other unknown frame is an error.
const (
	backupFrameFileStart  = 1 // starts the named file, and discards any earlier frames of that file
	backupFrameData       = 2 // records or snapshot slots, as wal.Lane.FetchOffCore returns them
	backupFrameSnapshot   = 3 // the lane's wal.Snapshot at a committed entry; ends the lane's file
	backupFrameCatalog    = 4 // a snapshot of the catalog; ends the backup
	backupFrameFailure    = 5 // an error message; aborts the backup
	backupFrameFileResume = 6 // continues the named file; requires compat.Transactions

	firstOptionalBackupFrame = 128
	backupFrameCA            = 128 // a datadir.PortableCA as JSON

	backupFrameHeaderBytes = 5
)

const (
	backupManifestFile = "manifest.json"
	backupCatalogFile  = "catalog"
	backupCAFile       = "ca-key"
	// backupFormatVersion identifies the layout of the manifest and of the frames. Later changes depend on the cluster
	// version instead; see package compat.
	backupFormatVersion = 9
	// maxBackupAttempts limits how often the backup of a lane is restarted; then the backup fails.
	maxBackupAttempts = 10
	// backupRetryStep is by how much the pause grows with each attempt. The pauses add up to more than an election takes.
	backupRetryStep = 100 * time.Millisecond
)

// A BackupManifest lists the contents of a backup.
type BackupManifest struct {
	Format    int          `json:"format"`
	CreatedAt time.Time    `json:"created_at"`
	Files     []BackupFile `json:"files"`
	// ClusterVersion is the cluster version that was active at the end of the backup. Only a build that
	// supports it can restore the backup.
	ClusterVersion int `json:"cluster_version,omitempty"`
	// HasCA is set if the backup contains the private key of the certificate authority; see [WithCA].
	HasCA bool `json:"has_ca,omitempty"`
}

// A BackupFile describes one file of a backup.
type BackupFile struct {
	Name   string `json:"name"`
	Bytes  int64  `json:"bytes"`
	SHA256 string `json:"sha256"`
	// CommitIndex is the index of the last log entry in a lane's file.
	CommitIndex uint64 `json:"commit,omitempty"`
	// Records is the number of records in a lane's file, including changelog records.
	Records uint64 `json:"records,omitempty"`
}

func writeBackupFrame(w io.Writer, kind byte, body []byte) error {
	_, err := w.Write(binary.LittleEndian.AppendUint32([]byte{kind}, uint32(len(body))))
	if err == nil {
		_, err = w.Write(body)
	}
	return err
}

// checkUnknownFrame returns an error unless a reader may skip the frames of a kind.
func checkUnknownFrame(kind byte) error {
	if kind >= firstOptionalBackupFrame {
		return nil
	}
	return fmt.Errorf("the backup has a required frame of the unknown kind %d; install a newer release of felix", kind)
}

// forEachBackupFrame calls handle for each frame in r until EOF. body is valid only during the call.
func forEachBackupFrame(r io.Reader, handle func(kind byte, body []byte) error) error {
	var body bytes.Buffer
	for r := bufio.NewReader(r); ; body.Reset() {
		var head [backupFrameHeaderBytes]byte
		if _, err := io.ReadFull(r, head[:]); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		if _, err := io.CopyN(&body, r, int64(binary.LittleEndian.Uint32(head[1:]))); err != nil {
			return err
		}
		if err := handle(head[0], body.Bytes()); err != nil {
			return err
		}
	}
}

// Backup streams a backup of the broker, or of its whole cluster, to w. Pass the stream to
// SaveBackup to store it. Each lane is captured at a single committed entry, and clients are served
// throughout, although transactions wait briefly before they commit.
// A backup contains no token signing secrets and no records of in-memory streams. It contains
// the certificate authority only with [WithCA].
func (b *Broker) Backup(ctx context.Context, w io.Writer, options ...BackupOption) error {
	return b.writeBackup(ctx, w, applyBackupOptions(options).withCA)
}

func (b *Broker) writeBackup(ctx context.Context, w io.Writer, withCA bool) (err error) {
	defer func() {
		if err != nil { // if this write fails too, the backup is rejected because it has no catalog
			_ = writeBackupFrame(w, backupFrameFailure, []byte(err.Error()))
		}
	}()
	if withCA { // fail before the lanes are copied
		if _, err := b.membership.exportCA(); err != nil {
			return err
		}
	}
	snapshot, err := b.backUpLanes(ctx, w)
	if err != nil {
		return err
	}
	if withCA {
		ca, err := b.membership.exportCA() // the CA may have been rotated meanwhile
		if err != nil {
			return err
		}
		if err := writeSingleFrameFile(w, backupCAFile, backupFrameCA, ca); err != nil {
			return err
		}
	}
	return writeSingleFrameFile(w, backupCatalogFile, backupFrameCatalog, snapshot)
}

func writeSingleFrameFile(w io.Writer, name string, kind byte, body []byte) error {
	if err := writeBackupFrame(w, backupFrameFileStart, []byte(name)); err != nil {
		return err
	}
	return writeBackupFrame(w, kind, body)
}

// A backupRun is a backup that is being sent.
type backupRun struct {
	broker  *Broker
	w       io.Writer
	guard   *historyGuard
	written backedUpLanes
	// snapshots holds the last snapshot in each lane's file. The file has all data that it lists.
	snapshots map[uint64]*wal.Snapshot
	mayResume bool // backupFrameFileResume may be sent
}

func (b *Broker) newBackupRun(w io.Writer) *backupRun {
	return &backupRun{
		broker: b, w: w, guard: newHistoryGuard(b), written: backedUpLanes{}, snapshots: map[uint64]*wal.Snapshot{},
	}
}

// backUpLanes writes every data lane, including lanes that the cluster adds meanwhile. It returns a
// snapshot of the catalog that names only lanes and copies of shards that were written.
func (b *Broker) backUpLanes(ctx context.Context, w io.Writer) (snapshot []byte, err error) {
	run := b.newBackupRun(w)
	pending := b.dataLaneIDs()
	var cause error
	for attempt := 1; attempt <= maxBackupAttempts; attempt++ {
		for _, id := range pending {
			if err := retryBackupStep(ctx, func() error { return run.backUpLane(ctx, id) }); err != nil {
				return nil, err
			}
		}
		if err := b.catalog.CatchUp(ctx); err != nil {
			return nil, err
		}
		cause = run.advanceToCut(ctx)
		if isTemporaryBackupError(cause) && pace.Sleep(ctx, time.Duration(attempt)*backupRetryStep) {
			pending = b.dataLaneIDs() // leaves less to copy after the next cut
			continue
		}
		if cause != nil {
			return nil, cause
		}
		// The lanes and the moves are read after the snapshot, so they include all changes that it has.
		snapshot = b.catalog.Snapshot()
		pending = run.written.pending(b.dataLaneIDs(), b.catalog.MovedShards())
		cause = errShardsKeepMoving
		if len(pending) == 0 {
			pending = run.guard.changedLanes(ctx)
			cause = history.ErrChanging
		}
		if len(pending) == 0 {
			return snapshot, nil
		}
	}
	return nil, cause
}

// dataLaneIDs returns the lanes of the cluster, or of the standalone broker.
func (b *Broker) dataLaneIDs() (ids []uint64) {
	if layout := b.catalog.Layout(); layout != nil {
		for _, lane := range layout.DataLanes() {
			ids = append(ids, lane.ID)
		}
		return ids
	}
	return b.store.StandaloneLaneIDs()
}

// retryBackupStep calls step until its error is not temporary, at most maxBackupAttempts times.
func retryBackupStep(ctx context.Context, step func() error) error {
	for attempt := 1; ; attempt++ {
		err := step()
		if !isTemporaryBackupError(err) || attempt == maxBackupAttempts {
			return err
		}
		if !pace.Sleep(ctx, time.Duration(attempt)*backupRetryStep) {
			return ctx.Err()
		}
	}
}

func isTemporaryBackupError(err error) bool {
	return errors.Is(err, errBackupDataUnavailable) || errors.Is(err, route.ErrNoLeader) || errors.Is(err, errNoCut)
}

// errBackupDataUnavailable reports that data of a shard became unavailable before the backup had
// read it.
var errBackupDataUnavailable = errors.New("is corrupt, or is compacted faster than the backup can read it; " +
	"run `felix doctor`, and try again if it reports no corruption")

// snapshotLane returns a snapshot of a local or remote lane, and a function that fetches its data.
func (b *Broker) snapshotLane(ctx context.Context, id uint64) (*wal.Snapshot, cluster.RangeFetcher, error) {
	if n := b.membership.Node(); n != nil {
		return n.FetchSnapshot(ctx, id, false)
	}
	lane := b.store.StandaloneLane(id)
	return lane.SnapshotOffCore(), func(missing []wal.MissingRange, pauseCompaction bool) ([]byte, error) {
		if pauseCompaction {
			lane.PauseCompactionOffCore()
		}
		return lane.FetchOffCore(missing)
	}, nil
}

// backUpLane brings a lane's file up to the lane's current state.
func (r *backupRun) backUpLane(ctx context.Context, id uint64) error {
	c, err := r.capture(ctx, id, r.broker.snapshotLane)
	if err != nil {
		return err
	}
	return r.write(ctx, c)
}

// A capturedLane is a snapshot of a lane whose data has yet to be written.
type capturedLane struct {
	laneBackup
	snapshot *wal.Snapshot // has only the generations of shards that moved names
	moved    movedShards
	// changelogs holds the IDs of the changelogs in snapshot. The catalog forgets them when a cache is deleted.
	changelogs map[uint64]bool
	buffered   bytes.Buffer // the frames that were fetched before backupRun.write
}

func (c *capturedLane) isChangelog(id uint64) bool { return c.changelogs[id] }

// A snapshotSource is Broker.snapshotLane or Broker.snapshotConfirmedLane.
type snapshotSource func(ctx context.Context, id uint64) (*wal.Snapshot, cluster.RangeFetcher, error)

// capture takes the snapshot of a lane. It writes nothing.
func (r *backupRun) capture(ctx context.Context, id uint64, source snapshotSource) (*capturedLane, error) {
	moved := movedShards(r.broker.catalog.MovedShards())
	snapshot, fetch, err := r.guard.snapshotLane(ctx, id, source)
	if err != nil {
		return nil, err
	}
	snapshot.Shards = slices.DeleteFunc(snapshot.Shards, moved.isOtherGeneration)
	snapshot.Members = nil
	c := &capturedLane{snapshot: snapshot, moved: moved, changelogs: map[uint64]bool{}}
	for _, s := range snapshot.Shards {
		c.changelogs[s.ID] = r.broker.catalog.IsChangelog(s.ID)
	}
	c.laneBackup = laneBackup{
		w: &c.buffered, id: id, fetch: fetch, shardName: r.broker.catalog.LogShardName,
		starts: make(map[uint64]record.Offset),
	}
	if previous := r.snapshots[id]; r.mayResume && previous != nil && continuesLog(snapshot, previous) {
		c.present = make(map[uint64]wal.SnapshotShard, len(previous.Shards))
		for _, s := range previous.Shards {
			c.present[s.ID] = s
		}
	}
	return c, nil
}

// continuesLog reports whether later includes the last entry of earlier. A recovery from one replica can lose that entry.
func continuesLog(later, earlier *wal.Snapshot) bool {
	last := earlier.LastEntry()
	includesLast := func(end wal.EntryID) bool { return end.Term == last.Term && end.Index >= last.Index }
	return last.Index == 0 || slices.ContainsFunc(later.TermEnds, includesLast)
}

// write sends the data that the lane's file lacks, and then the snapshot.
func (r *backupRun) write(ctx context.Context, c *capturedLane) error {
	opening := byte(backupFrameFileResume)
	if c.present == nil {
		opening = backupFrameFileStart
		delete(r.snapshots, c.id)
	}
	if err := writeBackupFrame(r.w, opening, []byte(datadir.LaneName(c.id))); err != nil {
		return err
	}
	if _, err := c.buffered.WriteTo(r.w); err != nil {
		return err
	}
	c.w = r.w
	c.compacted = r.broker.compactedShards(c.snapshot)
	if err := c.writeData(ctx, c.snapshot, c.isChangelog); err != nil {
		return err
	}
	if len(c.starts) > 0 {
		current, _, err := r.broker.snapshotLane(ctx, c.id)
		if err != nil {
			return err
		}
		if err := c.acceptTrims(c.snapshot, current); err != nil {
			return err
		}
	}
	r.snapshots[c.id] = c.snapshot
	r.written.add(c.id, c.moved)
	return writeBackupFrame(r.w, backupFrameSnapshot, c.snapshot.Append(nil))
}

// A laneBackup writes the data frames of one lane.
type laneBackup struct {
	w         io.Writer
	id        uint64
	fetch     cluster.RangeFetcher
	shardName func(shardID uint64) string
	compacted map[uint64]bool // see Broker.compactedShards
	// starts has an entry for each stream shard of which the lane no longer had some records. The
	// value is the offset after the last such record.
	starts map[uint64]record.Offset
	// present lists the data that the file already has, by storage ID. It is nil for a new file.
	present        map[uint64]wal.SnapshotShard
	hasStreamSlots bool
}

// writeData writes the data that snapshot lists. It sends the shortest-lived data first: snapshot
// slots, then the changelogs of caches and consumer groups, then the streams that are compacted by key,
// and then the other streams. Each of these is read in log order.
func (lb *laneBackup) writeData(ctx context.Context, snapshot *wal.Snapshot, isChangelog func(uint64) bool) error {
	if err := lb.writeStreamSlots(ctx, snapshot, isChangelog); err != nil {
		return err
	}
	var changelogSlots, changelogs, compacted, streams []wal.MissingRange
	var bounds []wal.Batch
	for _, s := range snapshot.Shards {
		records := &streams
		if isChangelog(s.ID) {
			records = &changelogs
			changelogSlots = lb.appendMissingSlots(changelogSlots, s)
		} else if lb.compacted[s.ID&^model.LogIDBits] {
			records = &compacted
		}
		for _, slot := range s.Slots {
			if history.IsBoundSlot(slot) {
				bounds = append(bounds,
					wal.Batch{Kind: wal.KindSnapshotSlot, Shard: s.ID, Slot: slot.Slot, Base: slot.Offset})
			}
		}
		if from := max(s.Start, lb.present[s.ID].End); from < s.End {
			*records = append(*records, wal.MissingRange{Shard: s.ID, From: from, To: s.End})
		}
	}
	for _, ranges := range [][]wal.MissingRange{changelogSlots, changelogs} {
		if err := lb.writeRanges(ctx, ranges, lostToCompaction); err != nil {
			return err
		}
	}
	if err := lb.writeRanges(ctx, compacted, lostToCompaction|lostToTrims); err != nil {
		return err
	}
	for batches := range slices.Chunk(bounds, cluster.MaxRangesPerFetch) {
		if err := writeBackupFrame(lb.w, backupFrameData, wal.EntryData(batches...)); err != nil {
			return err
		}
	}
	return lb.writeRanges(ctx, streams, lostToTrims)
}

// writeStreamSlots writes the slots of all logs except changelogs, unless it has already done so. They must be read soon
// after the snapshot, because pausing compaction does not protect them.
func (lb *laneBackup) writeStreamSlots(ctx context.Context, snapshot *wal.Snapshot, isChangelog func(uint64) bool) error {
	if lb.hasStreamSlots {
		return nil
	}
	lb.hasStreamSlots = true
	var slots []wal.MissingRange
	for _, s := range snapshot.Shards {
		if !isChangelog(s.ID) {
			slots = lb.appendMissingSlots(slots, s)
		}
	}
	return lb.writeRanges(ctx, slots, lostToCompaction)
}

// appendMissingSlots appends the slots of s whose values must be fetched.
func (lb *laneBackup) appendMissingSlots(dst []wal.MissingRange, s wal.SnapshotShard) []wal.MissingRange {
	for _, slot := range s.Slots {
		if !history.IsBoundSlot(slot) && !slices.Contains(lb.present[s.ID].Slots, slot) {
			dst = append(dst, wal.MissingRange{Shard: s.ID, From: slot.Offset, Slot: slot.Slot})
		}
	}
	return dst
}

// lossCauses is the set of reasons for which data can disappear before the backup reads it.
type lossCauses uint8

const (
	lostToCompaction lossCauses = 1 << iota // the backup pauses compaction
	lostToTrims                             // the backup records unavailable data for acceptTrims instead of failing
)

// writeRanges fetches and writes ranges.
func (lb *laneBackup) writeRanges(ctx context.Context, ranges []wal.MissingRange, causes lossCauses) error {
	for remaining := range slices.Chunk(ranges, cluster.MaxRangesPerFetch) {
		for len(remaining) > 0 {
			data, err := lb.fetch(remaining, causes&lostToCompaction != 0)
			if err := cmp.Or(err, ctx.Err(), wal.CheckBatches(data)); err != nil {
				return err
			}
			var gaps []wal.MissingRange
			if len(data) == 0 {
				remaining, gaps = nil, remaining
			} else {
				before := remaining
				remaining, gaps = cluster.RemainingRanges(before, data)
				if slices.Equal(before, remaining) {
					return fmt.Errorf("back up lane %d: the leader returned none of the requested data", lb.id)
				}
				if err := writeBackupFrame(lb.w, backupFrameData, data); err != nil {
					return err
				}
			}
			for _, gap := range gaps {
				if causes&lostToTrims == 0 {
					return lb.unavailable(gap.Shard)
				}
				lb.starts[gap.Shard] = gap.To
			}
		}
	}
	return nil
}

// acceptTrims advances the shards of snapshot past their unavailable records. It fails unless
// current, a later snapshot of the lane, shows that those records were trimmed or deleted. Records that
// have moved into a history were not trimmed, and neither were the chunks that a pass has replaced.
func (lb *laneBackup) acceptTrims(snapshot, current *wal.Snapshot) error {
	for _, s := range current.Shards {
		start, hasGap := lb.starts[s.ID]
		if hasGap && (s.ID&model.CleanedLogIDBit != 0 || history.BoundsOf(s).Start < start) {
			return lb.unavailable(s.ID)
		}
	}
	for i := range snapshot.Shards {
		s := &snapshot.Shards[i]
		s.Start = max(s.Start, lb.starts[s.ID])
	}
	return nil
}

func (lb *laneBackup) unavailable(shard uint64) error {
	return fmt.Errorf("lane %d: %s %w", lb.id, lb.shardName(shard), errBackupDataUnavailable)
}

// ensureEmptyDir creates dir if necessary, and returns an error if it contains anything but
// lost+found.
func ensureEmptyDir(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("create %s: %w; use a directory that this user can write", dir, datadir.UnwrapPathError(err))
	}
	names, err := wal.OSFS{}.ReadDir(dir)
	names = slices.DeleteFunc(names, func(name string) bool { return name == "lost+found" })
	if len(names) > 0 {
		return fmt.Errorf("%s is not empty (it contains %s); use a new directory", dir, names[0])
	}
	return err
}

// SaveBackup reads the output of Broker.Backup from r, stores it durably in dir, and returns its
// manifest. dir must be empty or not exist. After an error, the files that were written are
// removed.
func SaveBackup(dir string, r io.Reader) (_ *BackupManifest, err error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	if err := ensureEmptyDir(dir); err != nil {
		return nil, err
	}
	m := &BackupManifest{Format: backupFormatVersion, CreatedAt: time.Now().UTC()}
	sums := map[string]hash.Hash{} // by file name
	var file *os.File              // the file that is being written
	var f *BackupFile              // its entry in m
	defer func() {
		file.Close()
		if err != nil {
			for _, f := range m.Files {
				os.Remove(filepath.Join(dir, f.Name))
			}
		}
	}()
	complete := false
	err = forEachBackupFrame(r, func(kind byte, body []byte) (err error) {
		complete = kind == backupFrameCatalog
		switch {
		case kind == backupFrameFailure:
			return errors.New(string(body))
		case kind == backupFrameFileStart:
			name := filepath.Base(string(body))
			m.Files = append(slices.DeleteFunc(m.Files, func(f BackupFile) bool { return f.Name == name }),
				BackupFile{Name: name})
			file.Close()
			f = &m.Files[len(m.Files)-1]
			sums[name] = sha256.New()
			file, err = os.OpenFile(filepath.Join(dir, name), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
			return err
		case kind == backupFrameFileResume:
			i := slices.IndexFunc(m.Files, func(f BackupFile) bool { return f.Name == string(body) })
			if i < 0 {
				return fmt.Errorf("invalid backup stream: it continues the file %q, which it has not started", body)
			}
			file.Close()
			f = &m.Files[i]
			file, err = os.OpenFile(filepath.Join(dir, f.Name), os.O_WRONLY|os.O_APPEND, 0)
			return err
		case file == nil:
			return errors.New("invalid backup stream: it does not start with a file frame")
		}
		sum := sums[f.Name]
		f.Bytes += int64(backupFrameHeaderBytes + len(body))
		if err := writeBackupFrame(io.MultiWriter(file, sum), kind, body); err != nil || kind == backupFrameData {
			return err
		}
		f.SHA256 = hex.EncodeToString(sum.Sum(nil))
		switch kind {
		case backupFrameSnapshot:
			err = f.setCountsFromSnapshot(body)
		case backupFrameCA:
			m.HasCA = true
		case backupFrameCatalog:
			var version compat.Version
			version, err = catalog.SnapshotVersion(body)
			m.ClusterVersion = int(version)
		default:
			err = checkUnknownFrame(kind)
		}
		return cmp.Or(err, file.Sync())
	})
	if err != nil || !complete {
		return nil, cmp.Or(err, io.ErrUnexpectedEOF)
	}
	text, _ := json.MarshalIndent(m, "", "  ") // strings and numbers always encode
	return m, datadir.WriteFileAtomic(filepath.Join(dir, backupManifestFile), append(text, '\n'), 0o600)
}

// setCountsFromSnapshot sets Commit and Records from a lane's encoded snapshot.
func (f *BackupFile) setCountsFromSnapshot(snapshot []byte) error {
	all, err := wal.ParseSnapshot(snapshot)
	if err != nil {
		return err
	}
	f.CommitIndex = all.LastEntry().Index
	f.Records = 0
	for _, t := range all.Shards {
		f.Records += uint64(t.End - t.Start)
	}
	return nil
}
