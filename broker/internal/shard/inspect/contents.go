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

// Contents returns the offset range, size and timestamps of the shard's records, as seen by
// its leader.
func Contents(ctx context.Context, s *shard.Shard) (wal.ShardContents, error) {
	return contentsCall.Call(ctx, s.Target(), struct{}{})
}

// StreamContents returns the offset range, size and timestamps of each shard, in shard order. It may
// block on the disk and on other nodes, and must not be called on an event loop. It returns
// ctx.Err() if ctx ends first.
func StreamContents(ctx context.Context, s *shard.Stream) ([]wal.ShardContents, error) {
	current := s.Shards()
	if !s.Config.Durable {
		all, err := Shards(ctx, current, &contentsCall, ringContentsOf, struct{}{})
		if all == nil {
			all = make([]wal.ShardContents, len(current))
		}
		return all, err
	}
	all := make([]wal.ShardContents, len(current))
	err := forEachShard(len(current), func(i int) (err error) {
		shard := current[i]
		wasServed := shard.ServedLocally()
		all[i] = shard.Durable().ContentsOffCore()
		if !wasServed || !shard.ServedLocally() {
			all[i], err = inspectAtLeader(ctx, shard, &contentsCall, struct{}{})
		}
		return err
	})
	return all, err
}

func serveContents(ctx context.Context, s *shard.Shard, q struct{}) (wal.ShardContents, error) {
	contents, err := OnLoop(ringContentsOf)(ctx, s, q)
	if !s.Stream().Config.Durable || err != nil {
		return contents, err
	}
	contents = s.Durable().ContentsOffCore()
	if !s.ServedLocally() { // A move may have deleted the log meanwhile.
		return wal.ShardContents{}, model.ErrNotLeader
	}
	return contents, nil
}

// ringContents summarizes the records in the shard's ring.
func ringContents(s *shard.Shard) (c wal.ShardContents) {
	c.Bytes, c.FirstTimeMicros, c.LastTimeMicros = s.Ring().SizeAndTimeRange()
	c.Start, c.End = s.Bounds()
	c.RecordCount = uint64(c.End - c.Start)
	return c
}

func ringContentsOf(s *shard.Shard, _ struct{}) wal.ShardContents { return ringContents(s) }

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
