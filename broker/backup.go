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
	"felix/wal"
	"felix/wal/record"
)

// A backup is a directory with a file for each lane, a file for the catalog, and a manifest, which
// is written last. A broker sends a backup as a sequence of frames. Each frame is a kind byte, the
// length of the body as a little-endian uint32, and the body. The backup's files store the same
// frames, except for backupFrameFileStart and backupFrameFailure.
const (
	backupFrameFileStart = 1 // starts the named file, and discards any earlier frames of that file
	backupFrameData      = 2 // records or snapshot slots, as wal.Lane.FetchOffCore returns them
	backupFrameSnapshot  = 3 // the lane's wal.Snapshot at a committed entry; ends the lane's file
	backupFrameCatalog   = 4 // a snapshot of the catalog; ends the backup
	backupFrameFailure   = 5 // an error message; aborts the backup

	backupFrameHeaderBytes = 5
)

const (
	backupManifestFile = "manifest.json"
	backupCatalogFile  = "catalog"
	// backupFormatVersion is the version of the backup format. Restore accepts the versions from
	// oldestBackupFormatVersion to backupFormatVersion. Version 3 added expiring counters and quotas.
	// Version 4 added moved and added shards. Version 5 added key order, delays and message IDs.
	// Version 6 added the records, producers, topic settings and groups of Kafka clients.
	// Version 7 added the clocks of changelogs, growth marks, leader epochs and the owners of subscriptions.
	// Version 8 added compressed batches, the largest timestamp of a batch, and long keys and headers.
	// Version 9 added compaction by key.
	backupFormatVersion, oldestBackupFormatVersion = 9, 2
	// maxBackupAttempts limits how often the backup of a lane is restarted; then the backup fails.
	maxBackupAttempts = 10
)

// A BackupManifest lists the contents of a backup.
type BackupManifest struct {
	Format    int          `json:"format"`
	CreatedAt time.Time    `json:"created_at"`
	Files     []BackupFile `json:"files"`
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
// throughout. A backup contains no signing keys and no records of in-memory streams.
func (b *Broker) Backup(ctx context.Context, w io.Writer) error {
	snapshot, err := b.backUpLanes(ctx, w)
	if err != nil {
		_ = writeBackupFrame(w, backupFrameFailure, []byte(err.Error())) // without a catalog the backup is rejected anyway
		return err
	}
	return cmp.Or(
		writeBackupFrame(w, backupFrameFileStart, []byte(backupCatalogFile)),
		writeBackupFrame(w, backupFrameCatalog, snapshot),
	)
}

// backUpLanes writes every data lane, including lanes that the cluster adds meanwhile. It returns a
// snapshot of the catalog that names only lanes and copies of shards that were written.
func (b *Broker) backUpLanes(ctx context.Context, w io.Writer) (snapshot []byte, err error) {
	written := backedUpLanes{}
	guard := newHistoryGuard(b)
	pending := b.dataLaneIDs()
	var cause error
	for range maxBackupAttempts {
		for _, id := range pending {
			moved := movedShards(b.catalog.MovedShards())
			if err := b.backUpLaneWithRetries(ctx, w, id, moved, guard); err != nil {
				return nil, err
			}
			written.add(id, moved)
		}
		if err := b.catalog.CatchUp(ctx); err != nil {
			return nil, err
		}
		// The lanes and the moves are read after the snapshot, so they include all changes that it has.
		snapshot = b.catalog.Snapshot()
		pending = written.pending(b.dataLaneIDs(), b.catalog.MovedShards())
		cause = errShardsKeepMoving
		if len(pending) == 0 {
			pending = guard.changedLanes(ctx)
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

// backUpLaneWithRetries calls backUpLane, and retries if the lane has no leader or has deleted data
// before the backup could read it. The pauses between the attempts add up to more than the duration
// of an election.
func (b *Broker) backUpLaneWithRetries(
	ctx context.Context, w io.Writer, id uint64, moved movedShards, guard *historyGuard,
) error {
	for attempt := 1; ; attempt++ {
		err := b.backUpLane(ctx, w, id, moved, guard)
		retryable := errors.Is(err, errBackupDataUnavailable) || errors.Is(err, route.ErrNoLeader)
		if !retryable || attempt == maxBackupAttempts {
			return err
		}
		time.Sleep(time.Duration(attempt) * 100 * time.Millisecond)
		if err := ctx.Err(); err != nil {
			return err
		}
	}
}

// errBackupDataUnavailable reports that data of a shard became unavailable before the backup had
// read it.
var errBackupDataUnavailable = errors.New("is corrupt, or is compacted faster than the backup can read it; " +
	"run `felix doctor`, and try again if it reports no corruption")

// snapshotLane returns a snapshot of a local or remote lane, and a function that fetches its data.
func (b *Broker) snapshotLane(ctx context.Context, id uint64) (*wal.Snapshot, cluster.RangeFetcher, error) {
	if n := b.membership.Node(); n != nil {
		return n.FetchSnapshot(ctx, id)
	}
	lane := b.store.StandaloneLane(id)
	return lane.SnapshotOffCore(), func(missing []wal.MissingRange, pauseCompaction bool) ([]byte, error) {
		if pauseCompaction {
			lane.PauseCompactionOffCore()
		}
		return lane.FetchOffCore(missing)
	}, nil
}

// backUpLane writes the frames of a lane's file. Of each shard, it includes only the generation in moved.
func (b *Broker) backUpLane(ctx context.Context, w io.Writer, id uint64, moved movedShards, guard *historyGuard) error {
	snapshot, fetch, err := guard.snapshotLane(ctx, id)
	if err := cmp.Or(err, writeBackupFrame(w, backupFrameFileStart, []byte(datadir.LaneName(id)))); err != nil {
		return err
	}
	snapshot.Shards = slices.DeleteFunc(snapshot.Shards, moved.isOtherGeneration)
	backup := laneBackup{
		w: w, id: id, fetch: fetch, shardName: b.catalog.LogShardName, starts: make(map[uint64]record.Offset),
		compacted: b.compactedShards(snapshot),
	}
	if err := backup.writeData(ctx, snapshot, b.catalog.IsChangelog); err != nil {
		return err
	}
	if len(backup.starts) > 0 {
		current, _, err := b.snapshotLane(ctx, id)
		if err != nil {
			return err
		}
		if err := backup.acceptTrims(snapshot, current); err != nil {
			return err
		}
	}
	snapshot.Members = nil
	return writeBackupFrame(w, backupFrameSnapshot, snapshot.Append(nil))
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
}

// writeData writes the data that snapshot lists. It sends the shortest-lived data first: snapshot
// slots, then the changelogs of caches and consumer groups, then the streams that are compacted by key,
// and then the other streams. Each of these is read in log order.
func (lb *laneBackup) writeData(ctx context.Context, snapshot *wal.Snapshot, isChangelog func(uint64) bool) error {
	var streamSlots, changelogSlots, changelogs, compacted, streams []wal.MissingRange
	var bounds []wal.Batch
	for _, s := range snapshot.Shards {
		slots, records := &streamSlots, &streams
		if isChangelog(s.ID) {
			slots, records = &changelogSlots, &changelogs
		} else if lb.compacted[s.ID&^model.LogIDBits] {
			records = &compacted
		}
		for _, slot := range s.Slots {
			if history.IsBoundSlot(slot) {
				bounds = append(bounds,
					wal.Batch{Kind: wal.KindSnapshotSlot, Shard: s.ID, Slot: slot.Slot, Base: slot.Offset})
				continue
			}
			*slots = append(*slots, wal.MissingRange{Shard: s.ID, From: slot.Offset, Slot: slot.Slot})
		}
		if s.Start < s.End {
			*records = append(*records, wal.MissingRange{Shard: s.ID, From: s.Start, To: s.End})
		}
	}
	// The slots of streams go first, because pausing compaction protects only those of changelogs.
	for _, ranges := range [][]wal.MissingRange{streamSlots, changelogSlots, changelogs} {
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
	sum := sha256.New()
	var file *os.File // the file that is being written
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
		switch {
		case kind == backupFrameFailure:
			return errors.New(string(body))
		case kind == backupFrameFileStart:
			name := filepath.Base(string(body))
			m.Files = append(slices.DeleteFunc(m.Files, func(f BackupFile) bool { return f.Name == name }),
				BackupFile{Name: name})
			file.Close()
			sum.Reset()
			file, err = os.OpenFile(filepath.Join(dir, name), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
			return err
		case file == nil:
			return errors.New("invalid backup stream: it does not start with a file frame")
		}
		f := &m.Files[len(m.Files)-1]
		f.Bytes += int64(backupFrameHeaderBytes + len(body))
		if err := writeBackupFrame(io.MultiWriter(file, sum), kind, body); err != nil || kind == backupFrameData {
			return err
		}
		f.SHA256 = hex.EncodeToString(sum.Sum(nil))
		complete = kind == backupFrameCatalog
		if !complete {
			err = f.setCountsFromSnapshot(body)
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
	for _, t := range all.Shards {
		f.Records += uint64(t.End - t.Start)
	}
	return nil
}

// checkBackup verifies a backup's files against its manifest. lastFrames maps each file name to the
// body of the file's last frame.
func checkBackup(dir string) (m *BackupManifest, lastFrames map[string][]byte, err error) {
	m, lastFrames = new(BackupManifest), map[string][]byte{}
	text, err := os.ReadFile(filepath.Join(dir, backupManifestFile))
	if err := cmp.Or(datadir.UnwrapPathError(err), json.Unmarshal(text, m)); err != nil {
		return nil, nil, fmt.Errorf("read %s in %s: %w; use a directory that `felix backup` has completed",
			backupManifestFile, dir, err)
	}
	if m.Format < oldestBackupFormatVersion || m.Format > backupFormatVersion {
		return nil, nil, fmt.Errorf("backup %s has format %d, but this felix reads only formats %d to %d; "+
			"restore it with the felix version that created it", dir, m.Format, oldestBackupFormatVersion, backupFormatVersion)
	}
	for _, f := range m.Files {
		sum := sha256.New()
		err := readBackupFile(filepath.Join(dir, filepath.Base(f.Name)), func(kind byte, body []byte) error {
			lastFrames[f.Name] = append(lastFrames[f.Name][:0], body...)
			return writeBackupFrame(sum, kind, body)
		})
		if err != nil || hex.EncodeToString(sum.Sum(nil)) != f.SHA256 {
			return nil, nil, fmt.Errorf("%s in %s does not match the manifest (%w); copy it again, or take another backup",
				f.Name, dir, cmp.Or(datadir.UnwrapPathError(err), errors.New("wrong checksum")))
		}
	}
	return m, lastFrames, nil
}

// checkRestorable checks that a backup contains a readable catalog, and a file for every lane to
// which that catalog assigns shards. lastFrames maps each file name to the body of the file's last
// frame.
func checkRestorable(dir string, lastFrames map[string][]byte) error {
	if lastFrames[backupCatalogFile] == nil {
		return fmt.Errorf("the manifest of %s lacks %s; take another backup", dir, backupCatalogFile)
	}
	checkLane := func(id uint64, used bool) (uint64, error) {
		if name := datadir.LaneName(id); used && lastFrames[name] == nil {
			return 0, fmt.Errorf("the manifest of %s lacks %s, which has shards; take another backup", dir, name)
		}
		return 0, nil
	}
	_, err := catalog.RestoreStandalone(lastFrames[backupCatalogFile], catalog.Entropy{}, checkLane)
	return err
}

func readBackupFile(path string, handle func(kind byte, body []byte) error) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	return forEachBackupFrame(file, handle)
}

// Restore verifies the backup in backupDir and restores it into dataDir, which must be empty or not
// exist. The result is the data directory of a standalone broker, which other brokers can then
// join. If dataDir is "", Restore only verifies the backup.
func Restore(backupDir, dataDir string) (*BackupManifest, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	m, lastFrames, err := checkBackup(backupDir)
	if err == nil {
		err = checkRestorable(backupDir, lastFrames)
	}
	if err != nil {
		return nil, err
	}
	if dataDir == "" {
		return m, nil
	}
	if err := ensureEmptyDir(dataDir); err != nil {
		return nil, err
	}
	dir, err := datadir.Open(dataDir, thisBuild.Versions)
	if err != nil {
		return nil, err
	}
	restoreLog := func(id uint64, _ bool) (uint64, error) {
		name := datadir.LaneName(id)
		return restoreLane(filepath.Join(backupDir, name), lastFrames[name], datadir.LanePath(dir.LanesPath(), id), id)
	}
	standalone, err := catalog.RestoreStandalone(lastFrames[backupCatalogFile], catalogEntropy(time.Now), restoreLog)
	// the catalog is written last, so that no broker can start on partly restored lanes
	if err == nil {
		err = dir.CreateCatalog(standalone)
	}
	if err := errors.Join(err, dir.Close()); err != nil {
		return nil, errors.Join(err, os.RemoveAll(filepath.Join(dataDir, "lanes")), os.RemoveAll(dir.MetaPath("")))
	}
	return m, nil
}

// restoreLane creates a lane in dir from a backup file that ends with snapshot, and returns the ID
// of its log. If snapshot is nil, the lane is empty.
func restoreLane(file string, snapshot []byte, dir string, id uint64) (logID uint64, err error) {
	opts := wal.Options{Lane: id, Now: time.Now, ZeroAheadBytes: -1}
	if snapshot != nil {
		all, err := wal.ParseSnapshot(snapshot)
		if err == nil {
			err = wal.StoreOffline(dir, opts, &wal.RaftWrite{Term: all.LastEntry().Term, Snapshot: snapshot})
		}
		if err != nil {
			return 0, err
		}
	}
	lane, found, err := wal.Open(dir, opts)
	if err != nil {
		return 0, err
	}
	if snapshot != nil {
		err = readBackupFile(file, func(kind byte, data []byte) error {
			// ErrBusy means that the next segment is not ready yet
			for ; kind == backupFrameData; time.Sleep(time.Millisecond) {
				if err := lane.BackfillOffCore(data); !errors.Is(err, wal.ErrBusy) {
					return err
				}
			}
			return nil
		})
	}
	if missing := lane.MissingRangesOffCore(); err == nil && len(missing) > 0 {
		err = fmt.Errorf("%s is missing the data of shard %d at offset %d; take another backup",
			file, missing[0].Shard, missing[0].From)
	}
	return found.LogID, errors.Join(err, lane.Close())
}
