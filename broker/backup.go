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

	"felix/broker/inner/catalog"
	"felix/broker/inner/cluster"
	"felix/broker/inner/datadir"
	"felix/broker/inner/shard"
	"felix/wal"
)

// A backup is a directory with a file for each lane, one with the catalog, and the manifest, which is written last. A
// broker sends it as frames, each a kind, a u32 length and a body; the files are these frames:
//
//	file      its name; what was sent of it before is void
//	piece     records and registers, as wal.Lane.FetchOffCore returns them
//	snapshot  what the lane has at one committed entry; the last frame of its file
//	catalog   one entry that stands for all; the last frame
//	failure   a sentence
const (
	frameFile = iota + 1
	frameData
	frameSnapshot
	frameCatalog
	frameFailure
)

const (
	manifestName, catalogName = "manifest.json", "catalog"
	backupFormat              = 2
	// maxBackupAttempts bounds how often a lane's backup restarts because its caches or groups discarded data not yet read.
	maxBackupAttempts = 10
)

// A BackupManifest lists the contents of a backup.
type BackupManifest struct {
	Format    int          `json:"format"`
	CreatedAt time.Time    `json:"made"`
	Files     []BackupFile `json:"files"`
}

// A BackupFile describes one file of a backup.
type BackupFile struct {
	Name    string `json:"name"`
	Bytes   int64  `json:"bytes"`
	SHA256  string `json:"sha256"`
	Commit  uint64 `json:"commit,omitempty"`  // of a lane: the entry that it is as of
	Records uint64 `json:"records,omitempty"` // likewise, with the changes of caches and groups
}

func writeFrame(w io.Writer, kind byte, body []byte) error {
	_, err := w.Write(binary.LittleEndian.AppendUint32([]byte{kind}, uint32(len(body))))
	if err == nil {
		_, err = w.Write(body)
	}
	return err
}

// forEachFrame reads frames until their end.
func forEachFrame(r io.Reader, handle func(kind byte, body []byte) error) error {
	var body bytes.Buffer
	for r := bufio.NewReader(r); ; body.Reset() {
		var head [5]byte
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

// Backup writes the data of the broker, or of its cluster, for SaveBackup: each lane as of one committed entry, and the
// catalog. Clients are served meanwhile. A backup holds no signing keys and no records of in-memory streams.
func (b *Broker) Backup(ctx context.Context, w io.Writer) error {
	snapshot, err := b.backUpLanes(ctx, w)
	if err != nil {
		_ = writeFrame(w, frameFailure, []byte(err.Error())) // without a catalog the backup is rejected anyway
		return err
	}
	return cmp.Or(writeFrame(w, frameFile, []byte(catalogName)), writeFrame(w, frameCatalog, snapshot))
}

// backUpLanes writes every data lane, including lanes that the cluster adds meanwhile. It returns a
// snapshot of the catalog that names only lanes that were written.
func (b *Broker) backUpLanes(ctx context.Context, w io.Writer) (snapshot []byte, err error) {
	written := make(map[uint64]bool)
	pending := b.dataLaneIDs()
	for {
		for _, id := range pending {
			if err := b.backUpLaneWithRetries(ctx, w, id); err != nil {
				return nil, err
			}
			written[id] = true
		}
		if err := b.catalog.CatchUp(ctx); err != nil {
			return nil, err
		}
		snapshot = b.catalog.Snapshot()
		pending = slices.DeleteFunc(b.dataLaneIDs(), func(id uint64) bool { return written[id] })
		if len(pending) == 0 {
			return snapshot, nil
		}
	}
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

// backUpLaneWithRetries restarts the backup of a lane that has no leader or discards unread data.
// The pauses between the attempts add up to more than an election takes.
func (b *Broker) backUpLaneWithRetries(ctx context.Context, w io.Writer, id uint64) error {
	for attempt := 1; ; attempt++ {
		err := b.backUpLane(ctx, w, id)
		retryable := errors.Is(err, errBackupOvertaken) || errors.Is(err, shard.ErrNoLeader)
		if !retryable || attempt == maxBackupAttempts {
			return err
		}
		time.Sleep(time.Duration(attempt) * 100 * time.Millisecond)
		if err := ctx.Err(); err != nil {
			return err
		}
	}
}

var errBackupOvertaken = errors.New("is damaged, or is rewritten faster than it is read; see /ready, and try again")

func (b *Broker) snapshotLane(ctx context.Context, id uint64) (*wal.Snapshot, cluster.Fetcher, error) {
	if n := b.member.Node(); n != nil {
		return n.Snapshot(ctx, id)
	}
	lane := b.store.StandaloneLane(id)
	return lane.SnapshotOffCore(), func(missing wal.MissingRange, hold bool) ([]byte, error) {
		if hold {
			lane.PauseCompactionOffCore()
		}
		return lane.FetchOffCore([]wal.MissingRange{missing})
	}, nil
}

// backUpLane sends registers first, and caches and groups before records: these are what goes away soonest.
func (b *Broker) backUpLane(ctx context.Context, w io.Writer, id uint64) error {
	all, fetch, err := b.snapshotLane(ctx, id)
	if err = cmp.Or(err, writeFrame(w, frameFile, []byte(datadir.LaneName(id)))); err != nil {
		return err
	}
	overtaken := func(t *wal.SnapshotShard) error {
		return fmt.Errorf("lane %d: shard %d %w", id, t.ID, errBackupOvertaken)
	}
	var changelogs, streams []*wal.SnapshotShard
	for i := range all.Shards {
		t, list := &all.Shards[i], &streams
		if b.catalog.KeepsChanges(t.ID) {
			list = &changelogs
		}
		*list = append(*list, t)
	}
	for _, t := range slices.Concat(streams, changelogs) { // a hold keeps only those of ledgers
		for _, r := range t.Slots {
			data, err := fetch(wal.MissingRange{Shard: t.ID, From: r.Offset, Slot: r.Slot}, true)
			if len(data) == 0 {
				return cmp.Or(err, overtaken(t))
			} else if err := writeFrame(w, frameData, data); err != nil {
				return err
			}
		}
	}
	for i, t := range append(changelogs, streams...) {
		for at := t.Start; at < t.End; {
			data, err := fetch(wal.MissingRange{Shard: t.ID, From: at, To: t.End}, i < len(changelogs))
			if err = cmp.Or(err, ctx.Err(), wal.CheckBatches(data), writeFrame(w, frameData, data)); err != nil {
				return err
			}
			from, to := t.End, t.End
			for batch := range wal.Batches(data) {
				from, to = min(from, batch.Base), batch.End()
			}
			if from > at { // what retention has taken of a stream meanwhile is not missed
				if t.Start = from; i < len(changelogs) || !b.isTrimmedTo(ctx, id, t) {
					return overtaken(t)
				}
			}
			at = to
		}
	}
	all.Members = nil
	return writeFrame(w, frameSnapshot, all.Append(nil))
}

// isTrimmedTo says whether a lane has let go of the records of a shard in front of t.
func (b *Broker) isTrimmedTo(ctx context.Context, lane uint64, t *wal.SnapshotShard) bool {
	now, _, err := b.snapshotLane(ctx, lane)
	return err == nil && !slices.ContainsFunc(now.Shards, func(o wal.SnapshotShard) bool {
		return o.ID == t.ID && o.Start < t.Start
	})
}

// ensureEmptyDir makes a directory, or takes one that has nothing.
func ensureEmptyDir(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("%s cannot be made: %w; give a directory that this user can write", dir, datadir.Cause(err))
	}
	names, err := wal.OSFS{}.ReadDir(dir)
	if names = slices.DeleteFunc(names, func(name string) bool { return name == "lost+found" }); len(names) > 0 {
		return fmt.Errorf("%s is not empty (%s); give a new directory", dir, names[0])
	}
	return err
}

// SaveBackup writes what Broker.Backup has sent into an empty directory, and syncs it. After an
// error that is empty again.
func SaveBackup(dir string, r io.Reader) (_ *BackupManifest, err error) {
	if err := ensureEmptyDir(dir); err != nil {
		return nil, err
	}
	m, sum := &BackupManifest{Format: backupFormat, CreatedAt: time.Now().UTC()}, sha256.New()
	var file *os.File // that is being written
	defer func() {
		if file.Close(); err != nil {
			for _, f := range m.Files {
				os.Remove(filepath.Join(dir, f.Name))
			}
		}
	}()
	complete := false
	err = forEachFrame(r, func(kind byte, body []byte) (err error) {
		switch {
		case kind == frameFailure:
			return errors.New(string(body))
		case kind == frameFile:
			name := filepath.Base(string(body))
			m.Files = append(slices.DeleteFunc(m.Files, func(f BackupFile) bool { return f.Name == name }),
				BackupFile{Name: name})
			file.Close()
			sum.Reset()
			file, err = os.OpenFile(filepath.Join(dir, name), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
			return err
		case file == nil:
			return errors.New("what the broker sends is no backup")
		}
		f := &m.Files[len(m.Files)-1]
		f.Bytes += int64(5 + len(body))
		if err := writeFrame(io.MultiWriter(file, sum), kind, body); err != nil || kind == frameData {
			return err
		}
		if f.SHA256, complete = hex.EncodeToString(sum.Sum(nil)), kind == frameCatalog; !complete {
			err = f.setCounts(body)
		}
		return cmp.Or(err, file.Sync())
	})
	if err != nil || !complete {
		return nil, cmp.Or(err, io.ErrUnexpectedEOF)
	}
	text, _ := json.MarshalIndent(m, "", "  ") // names and numbers
	return m, datadir.WriteFileAtomic(filepath.Join(dir, manifestName), append(text, '\n'), 0o600)
}

func (f *BackupFile) setCounts(snapshot []byte) error {
	all, err := wal.ParseSnapshot(snapshot)
	if err != nil {
		return err
	}
	f.Commit = all.LastEntry().Index
	for _, t := range all.Shards {
		f.Records += uint64(t.End - t.Start)
	}
	return nil
}

// checkBackup compares a backup with its manifest, and returns the last frame of each file.
func checkBackup(dir string) (m *BackupManifest, last map[string][]byte, err error) {
	m, last = new(BackupManifest), map[string][]byte{}
	text, err := os.ReadFile(filepath.Join(dir, manifestName))
	if err = cmp.Or(datadir.Cause(err), json.Unmarshal(text, m)); err != nil {
		return nil, nil, fmt.Errorf("%s has no %s that can be read (%w); give a directory that `felix backup` has finished",
			dir, manifestName, err)
	}
	if m.Format != backupFormat {
		return nil, nil, fmt.Errorf("the backup %s has format %d; restore it with the felix that made it", dir, m.Format)
	}
	for _, f := range m.Files {
		sum := sha256.New()
		err := readFrames(filepath.Join(dir, filepath.Base(f.Name)), func(kind byte, body []byte) error {
			last[f.Name] = append(last[f.Name][:0], body...)
			return writeFrame(sum, kind, body)
		})
		if err != nil || hex.EncodeToString(sum.Sum(nil)) != f.SHA256 {
			return nil, nil, fmt.Errorf("%s in %s is not what the manifest says (%w); copy it again, or take another backup",
				f.Name, dir, cmp.Or(datadir.Cause(err), errors.New("another checksum")))
		}
	}
	return m, last, nil
}

// checkRestorable checks that a backup has a readable catalog and every lane that has shards in it.
// last holds the last frame of each file.
func checkRestorable(dir string, last map[string][]byte) error {
	if last[catalogName] == nil {
		return fmt.Errorf("the manifest of %s lacks %s; take another backup", dir, catalogName)
	}
	checkLane := func(id uint64, used bool) (uint64, error) {
		if name := datadir.LaneName(id); used && last[name] == nil {
			return 0, fmt.Errorf("the manifest of %s lacks %s, which has shards; take another backup", dir, name)
		}
		return 0, nil
	}
	_, err := catalog.Alone(last[catalogName], catalog.Entropy{}, checkLane)
	return err
}

func readFrames(path string, handle func(kind byte, body []byte) error) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	return forEachFrame(file, handle)
}

// Restore verifies a backup and restores it into an empty data directory, for a standalone broker that others may join.
// If data is "", it only verifies.
func Restore(backup, data string) (*BackupManifest, error) {
	m, last, err := checkBackup(backup)
	if err == nil {
		err = checkRestorable(backup, last)
	}
	if err != nil {
		return nil, err
	}
	if data == "" {
		return m, nil
	}
	if err := ensureEmptyDir(data); err != nil {
		return nil, err
	}
	dir, err := datadir.Open(data)
	if err != nil {
		return nil, err
	}
	standalone, err := catalog.Alone(last[catalogName], catalogEntropy(time.Now), func(id uint64, _ bool) (uint64, error) {
		name := datadir.LaneName(id)
		return restoreLane(filepath.Join(backup, name), last[name], datadir.LanePath(dir.LanesPath(), id), id)
	})
	if err == nil { // last: no broker starts on lanes without it
		err = dir.CreateCatalog(standalone)
	}
	if err = errors.Join(err, dir.Close()); err != nil {
		return nil, errors.Join(err, os.RemoveAll(filepath.Join(data, "lanes")), os.RemoveAll(dir.MetaPath("")))
	}
	return m, nil
}

// restoreLane makes a lane of a file that ends with a snapshot, an empty one without, and returns the id of its log.
func restoreLane(file string, snapshot []byte, dir string, id uint64) (log uint64, err error) {
	opts := wal.Options{Lane: id, Now: time.Now, ZeroAheadBytes: -1}
	if snapshot != nil {
		all, err := wal.ParseSnapshot(snapshot)
		if err == nil {
			err = wal.Prepare(dir, opts, &wal.Write{Term: all.LastEntry().Term, Snapshot: snapshot})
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
		err = readFrames(file, func(kind byte, data []byte) error {
			for ; kind == frameData; time.Sleep(time.Millisecond) { // the next segment is being made
				if err := lane.BackfillOffCore(data); !errors.Is(err, wal.ErrBusy) {
					return err
				}
			}
			return nil
		})
	}
	if missing := lane.MissingRangesOffCore(); err == nil && len(missing) > 0 {
		err = fmt.Errorf("%s lacks what shard %d has at offset %d; take another backup", file, missing[0].Shard, missing[0].From)
	}
	return found.LogID, errors.Join(err, lane.Close())
}
