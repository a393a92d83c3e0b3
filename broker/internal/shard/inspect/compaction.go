package inspect

import (
	"context"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
)

var compactionCall = route.Method[struct{}, CompactionProgress]{Name: "compaction_progress"}

func init() { shard.Handle(&compactionCall, serveCompaction) }

// CompactionProgress says how far a durable shard has been compacted by key.
type CompactionProgress struct {
	UncompactedBytes int64 `json:"uncompacted_bytes"` // the size of the live log
	PassMicros       int64 `json:"pass_us"`           // see history.Directory
}

// LastPass returns the time of the last complete pass, or the zero time.
func (p CompactionProgress) LastPass() time.Time {
	if p.PassMicros == 0 {
		return time.Time{}
	}
	return time.UnixMicro(p.PassMicros).UTC()
}

// Compaction returns the progress of a durable shard of a stream, as seen by its leader. It may block on the disk
// and on other nodes.
func Compaction(ctx context.Context, s *shard.Shard) (CompactionProgress, error) {
	return compactionCall.Call(ctx, s.Target(), struct{}{})
}

func serveCompaction(_ context.Context, s *shard.Shard, _ struct{}) (progress CompactionProgress, _ error) {
	if s.Log().History != nil {
		// The cleaner reports an unreadable directory, which must not hide the shard's size.
		_, _, _ = s.Log().Directory()
		progress = LocalCompaction(s)
	}
	if !s.ServedLocally() {
		return CompactionProgress{}, model.ErrNotLeader
	}
	return progress, nil
}

// LocalCompaction is like Compaction for a shard that this broker serves, and does not block. PassMicros may be
// missing or outdated during the first second of a leader.
func LocalCompaction(s *shard.Shard) CompactionProgress {
	log := s.Log()
	progress := CompactionProgress{UncompactedBytes: log.WAL().ContentsOffCore(log.ID).Bytes}
	if d := log.History.Peek(); d != nil {
		progress.PassMicros = d.PassMicros
	}
	return progress
}
