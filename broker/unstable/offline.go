package unstable

import (
	"os"
	"path/filepath"
	"time"

	"felix/affinity/platform"
	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog/datadir"
)

// This file has the functions for tools that work on a data directory while no broker is running.

// A RebuildResult describes the catalog that RebuildCatalog has written, or would write.
type RebuildResult = datadir.RebuildResult

// RebuildCatalog reconstructs the catalog of a standalone broker from the log in dataDir, and keeps
// the previous catalog file under another name. It fails if a broker is using the directory or if
// the catalog is intact. If dryRun is true, it only reports the result.
func RebuildCatalog(dataDir string, dryRun bool, now func() time.Time) (*RebuildResult, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	return datadir.RebuildCatalog(dataDir, thisBuild.Versions, dryRun, now)
}

// CheckDataVersion returns an error if path belongs to a data directory that this build must not use. path may be the
// data directory, its lanes directory or one lane. A lane outside a data directory passes. Nothing is written.
func CheckDataVersion(path string) error {
	absolute, err := filepath.Abs(path)
	if err != nil {
		return err
	}
	// A symbolic link can lead into a data directory, or out of it to another disk.
	candidates := []string{absolute}
	if resolved, err := filepath.EvalSymlinks(absolute); err == nil {
		candidates = append(candidates, resolved)
	}
	for _, dir := range candidates {
		if err := datadir.CheckVersion(enclosingDataDir(dir), thisBuild.Versions); err != nil {
			return err
		}
	}
	return nil
}

// enclosingDataDir returns the data directory of a lane or of a lanes directory, and any other path unchanged.
func enclosingDataDir(path string) string {
	if _, err := os.Stat(filepath.Join(path, "meta")); err == nil {
		return path
	}
	for _, dir := range []string{path, filepath.Dir(path)} {
		if filepath.Base(dir) == "lanes" {
			return filepath.Dir(dir)
		}
	}
	return path
}

// LogShard decodes the number under which the write-ahead log stores a shard into the stream's ID
// and the shard's index. isState is true if the number refers to the shard's consumer group and
// key-value state rather than to its records.
func LogShard(number uint64) (stream uint64, index uint32, isState bool) {
	return datadir.DecodeLogShardID(number)
}

// LogShardIsCompacted reports whether the number refers to the records of a shard that have survived compaction
// by key. The offsets under such a number count chunks of many records, and are not the shard's offsets.
func LogShardIsCompacted(number uint64) bool { return number&model.CleanedLogIDBit != 0 }

// LogShardMove returns the number of the move that has created the copy of a shard which the log stores
// under the given number, or 0 for the original. While a shard moves, two lanes have a copy of it.
func LogShardMove(number uint64) uint32 {
	_, _, generation := model.ParseStorageID(number)
	return generation
}
