package inspect

import (
	"cmp"
	"context"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// A contentsRequest can also ask for the shards of a durable stream that follow its target, up to the index Below.
type contentsRequest struct {
	Below int `json:"below,omitzero"`
}

type contentsResult struct {
	wal.ShardContents
	// Following has those of the requested shards that the same node serves, by index.
	Following map[int]wal.ShardContents `json:"following,omitempty"`
}

// Contents returns the offset range, size and timestamps of the shard's records, as seen by
// its leader.
func Contents(ctx context.Context, s *shard.Shard) (wal.ShardContents, error) {
	result, err := contentsCall.Call(ctx, s.Target(), contentsRequest{})
	return result.ShardContents, err
}

// StreamContents returns the offset range, size and timestamps of each shard, in shard order. It may
// block on the disk and on other nodes, and must not be called on an event loop. It returns
// ctx.Err() if ctx ends first.
func StreamContents(ctx context.Context, s *shard.Stream) ([]wal.ShardContents, error) {
	current := s.Shards()
	all := make([]wal.ShardContents, len(current))
	if !s.Config.Durable {
		results, err := Shards(ctx, current, &contentsCall, ringResultOf, contentsRequest{})
		for i, r := range results {
			all[i] = r.ShardContents
		}
		return all, err
	}
	isKnown := make([]bool, len(current))
	err := forEachShard(len(current), func(i int) error {
		if !isKnown[i] {
			all[i], isKnown[i] = servedContentsOf(current[i])
		}
		if isKnown[i] {
			return nil
		}
		endOfSequence := min((i/shardsPerSequence+1)*shardsPerSequence, len(current))
		result, err := inspectAtLeader(ctx, current[i], &contentsCall, contentsRequest{Below: endOfSequence})
		all[i] = result.ShardContents
		for j, contents := range result.Following {
			if i < j && j < endOfSequence {
				all[j], isKnown[j] = contents, true
			}
		}
		return err
	})
	return all, err
}

// servedContentsOf returns the contents of a durable shard, and reports whether they are those of its leader.
func servedContentsOf(s *shard.Shard) (contents wal.ShardContents, isServed bool) {
	if !s.ServedLocally() {
		return contents, false
	}
	contents = s.Durable().ContentsOffCore()
	return contents, s.ServedLocally() // A move may have deleted the log meanwhile.
}

func ringResultOf(s *shard.Shard, _ contentsRequest) contentsResult {
	return contentsResult{ShardContents: ringContents(s)}
}

func serveContents(ctx context.Context, s *shard.Shard, q contentsRequest) (contentsResult, error) {
	if !s.Stream().Config.Durable {
		return OnLoop(ringResultOf)(ctx, s, q)
	}
	contents, isServed := servedContentsOf(s)
	if !isServed {
		return contentsResult{}, model.ErrNotLeader
	}
	result := contentsResult{contents, map[int]wal.ShardContents{}}
	shards := s.Stream().Shards()
	for i := int(s.Index()) + 1; i < min(q.Below, len(shards)); i++ {
		if contents, isServed := servedContentsOf(shards[i]); isServed {
			result.Following[i] = contents
		}
	}
	return result, nil
}

// ringContents summarizes the records in the shard's ring.
func ringContents(s *shard.Shard) (c wal.ShardContents) {
	c.Bytes, c.FirstTimeMicros, c.LastTimeMicros = s.Ring().SizeAndTimeRange()
	c.Start, c.End = s.Bounds()
	c.RecordCount = uint64(c.End - c.Start)
	return c
}

// StoredBytes returns the approximate size of the shard on disk. It returns 0 for an
// in-memory shard and for a shard that another node serves. It does not block.
func StoredBytes(s *shard.Shard) int64 {
	if !s.Stream().Config.Durable || !s.ServedLocally() {
		return 0
	}
	return s.Log().Contents().Bytes
}

// LogErr returns the error that stopped the shard's log. It returns nil for a healthy log and for
// an in-memory shard. Any goroutine may call it.
func LogErr(s *shard.Shard) error {
	if !s.Stream().Config.Durable {
		return nil
	}
	return s.Lane().Log().Err()
}

// RingAppendMicros returns the append time of the record at o, or 0 if the record is not in the
// ring. For a trimmed record of an in-memory shard, it returns the time of the oldest remaining
// record. It runs on the shard's loop.
func RingAppendMicros(s *shard.Shard, o record.Offset) (micros int64) {
	if !s.Stream().Config.Durable {
		o = max(o, s.Ring().Start())
	}
	var buf [1]*fanout.Frame
	frames := s.Ring().ReadFrames(buf[:0], o, 1, 1)
	if len(frames) > 0 {
		micros = frames[0].AppendMicros
	}
	fanout.ReleaseAll(frames)
	return micros
}

// AppendMicros returns the append time, in Unix microseconds, of the first record at or
// after o in the local log. It returns 0 if no such record can be read. It blocks on the disk.
func AppendMicros(s *shard.Shard, o record.Offset) int64 {
	if !s.Stream().Config.Durable {
		return 0
	}
	return s.Log().AppendMicros(o)
}

// OldestAppendMicros returns the append time, in Unix microseconds, of the stream's oldest record
// in the local logs, or 0 if there is none. It may block on the disk.
func OldestAppendMicros(s *shard.Stream) (micros int64) {
	if !s.Config.Durable {
		return 0
	}
	for _, shard := range s.Shards() {
		if first := shard.Durable().ContentsOffCore().FirstTimeMicros; first != 0 {
			micros = min(cmp.Or(micros, first), first)
		}
	}
	return micros
}
