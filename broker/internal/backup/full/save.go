package full

import (
	"cmp"
	"crypto/sha256"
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

	"felix/broker/internal/backup"
	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/core/compat"
	"felix/wal"
)

// Save reads the output of Source.Send from r, stores it durably in dir, and returns its
// manifest. dir must be empty or not exist. After an error, the files that were written are
// removed.
func Save(dir string, r io.Reader, now time.Time) (_ *backup.Manifest, err error) {
	if err := datadir.EnsureEmpty(dir); err != nil {
		return nil, err
	}
	m := &backup.Manifest{Format: backup.FormatVersion, CreatedAt: now.UTC()}
	sums := map[string]hash.Hash{} // by file name
	var gaps backup.Gaps           // of all files
	directories := tierDirectories{}
	var file *os.File  // the file that is being written
	var f *backup.File // its entry in m
	defer func() {
		file.Close()
		if err != nil {
			for _, f := range m.Files {
				os.Remove(filepath.Join(dir, f.Name))
			}
		}
	}()
	complete := false
	err = backup.ForEachFrame(r, func(kind byte, body []byte) (err error) {
		complete = kind == backup.FrameCatalog
		switch {
		case kind == backup.FrameFailure:
			return errors.New(string(body))
		case kind == backup.FrameFileStart:
			name := filepath.Base(string(body))
			m.Files = append(slices.DeleteFunc(m.Files, func(f backup.File) bool { return f.Name == name }),
				backup.File{Name: name})
			file.Close()
			f = &m.Files[len(m.Files)-1]
			sums[name] = sha256.New()
			file, err = os.OpenFile(filepath.Join(dir, name), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
			return err
		case kind == backup.FrameFileResume:
			i := slices.IndexFunc(m.Files, func(f backup.File) bool { return f.Name == string(body) })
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
		f.Bytes += int64(backup.FrameHeaderBytes + len(body))
		if err := backup.WriteFrame(io.MultiWriter(file, sum), kind, body); err != nil {
			return err
		}
		if kind == backup.FrameData {
			return addBatches(&gaps, directories, body)
		}
		f.SHA256 = hex.EncodeToString(sum.Sum(nil))
		switch kind {
		case backup.FrameSnapshot:
			snapshot, err := wal.ParseSnapshot(body)
			if err != nil {
				return err
			}
			backup.SetCounts(f, snapshot)
			f.Records -= gaps.Count(snapshot)
			f.TieredRecords = min(f.TieredRecords, directories.countRecords(snapshot))
		case backup.FrameCA:
			m.HasCA = true
		case backup.FrameCatalog:
			var version compat.Version
			version, err = catalog.SnapshotVersion(body)
			m.ClusterVersion = int(version)
		default:
			err = backup.CheckUnknownFrame(kind)
		}
		return cmp.Or(err, file.Sync())
	})
	if err != nil || !complete {
		return nil, cmp.Or(err, io.ErrUnexpectedEOF)
	}
	text, _ := json.MarshalIndent(m, "", "  ") // strings and numbers always encode
	return m, datadir.WriteFileAtomic(filepath.Join(dir, backup.ManifestFile), append(text, '\n'), 0o600)
}

// addBatches adds the batches of a data frame to gaps and directories.
func addBatches(gaps *backup.Gaps, directories tierDirectories, data []byte) error {
	if err := wal.CheckBatches(data); err != nil {
		return fmt.Errorf("invalid backup stream: %w", err)
	}
	for b := range wal.Batches(data) {
		gaps.Add(b)
	}
	directories.add(data)
	return nil
}
