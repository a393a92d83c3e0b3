package inspect

import (
	"context"
	"errors"
	"fmt"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/route"
	"felix/fanout"
	"felix/wal/record"
)

var (
	endOffsetCall     = route.Method[struct{}, record.Offset]{Name: "end"}
	readCall          = route.Method[readRequest, readResult]{Name: "read"}
	offsetForTimeCall = route.Method[int64, foundOffset]{Name: "offset_for_time"}
	newestRangeCall   = route.Method[readRequest, offsetRange]{Name: "newest_range"}
	countCall         = route.Method[countRequest, []uint64]{Name: "count"}
	countLostCall     = route.Method[countRequest, []uint64]{Name: "count_lost"}
	contentsCall      = route.Method[contentsRequest, contentsResult]{Name: "contents"}
)

func init() {
	shard.Handle(&endOffsetCall, func(ctx context.Context, s *shard.Shard, _ struct{}) (record.Offset, error) {
		return s.LinearizableEndOffCore(ctx)
	})
	shard.Handle(&readCall, serveRead)
	shard.Handle(&offsetForTimeCall, func(_ context.Context, s *shard.Shard, micros int64) (r foundOffset, err error) {
		r.Offset, r.Found, err = s.Log().OffsetForTime(micros)
		return r, err
	})
	shard.Handle(&contentsCall, serveContents)
	shard.Handle(&newestRangeCall, func(_ context.Context, s *shard.Shard, q readRequest) (r offsetRange, err error) {
		r.From, r.To, err = s.Log().NewestRange(q.From, q.To, q.MaxRecords)
		return r, err
	})
	shard.Handle(&countCall, func(_ context.Context, s *shard.Shard, q countRequest) (counts []uint64, _ error) {
		for _, from := range q.Starts {
			counts = append(counts, s.Log().RecordsBetween(from, q.End))
		}
		return counts, nil
	})
	shard.Handle(&countLostCall, func(_ context.Context, s *shard.Shard, q countRequest) (counts []uint64, _ error) {
		for _, from := range q.Starts {
			counts = append(counts, s.Log().LostRecordsBetween(from, q.End))
		}
		return counts, nil
	})
}

// A readRequest holds the arguments of Read.
type readRequest struct {
	From       record.Offset `json:"from,omitzero"`
	To         record.Offset `json:"to,omitzero"`
	MaxRecords int           `json:"max_records,omitzero"`
	MaxBytes   int           `json:"max_bytes,omitzero"`
	TimesOnly  bool          `json:"times_only,omitzero"` // return only offsets and append times
}

type readResult struct {
	Page []model.Record `json:"page,omitzero"`
	Next record.Offset  `json:"next,omitzero"`
}

// Read runs logread.Log.Read on the shard's leader. It blocks on the disk or the leader, and must not be
// called on an event loop. ctx limits the waits for the leader and the object store.
func Read(
	ctx context.Context, s *shard.Shard, from, end record.Offset, maxRecords, maxBytes int,
) (page []model.Record, next record.Offset, err error) {
	q := readRequest{From: from, To: end, MaxRecords: maxRecords, MaxBytes: maxBytes}
	if s.ServedLocally() {
		r, err := serveRead(ctx, s, q)
		if !errors.Is(err, model.ErrNotLeader) {
			return r.Page, r.Next, err
		}
	}
	resp, err := readCall.Call(ctx, s.Target(), q)
	return resp.Page, resp.Next, err
}

func serveRead(ctx context.Context, s *shard.Shard, q readRequest) (r readResult, err error) {
	if q.TimesOnly {
		return readTimes(s.Log(), q)
	}
	err = logread.AwaitTier(ctx, func() error {
		r.Page, r.Next, err = s.Log().TryRead(q.From, q.To, q.MaxRecords, q.MaxBytes)
		return err
	})
	return r, err
}

// readTimes serves a request with TimesOnly. For tiered records it estimates the first time, so that listings do not
// depend on the object store.
func readTimes(log logread.Log, q readRequest) (r readResult, err error) {
	if q.From < log.RemoteEnd() {
		if micros := log.AppendMicros(q.From); micros != 0 {
			r.Page = []model.Record{{Offset: q.From, AppendMicros: micros}}
		}
		r.Next = q.From + record.Offset(len(r.Page))
		return r, nil
	}
	r.Page, r.Next, err = log.TryRead(q.From, q.To, q.MaxRecords, q.MaxBytes)
	for i, found := range r.Page {
		r.Page[i] = model.Record{Offset: found.Offset, AppendMicros: found.AppendMicros}
	}
	return r, err
}

type offsetRange struct {
	From record.Offset `json:"from,omitzero"`
	To   record.Offset `json:"to,omitzero"`
}

// NewestRange runs logread.Log.NewestRange on the shard's leader. It blocks like Read.
func NewestRange(
	ctx context.Context, s *shard.Shard, from, end record.Offset, maxRecords int,
) (start, stop record.Offset, err error) {
	resp, err := newestRangeCall.Call(ctx, s.Target(), readRequest{From: from, To: end, MaxRecords: maxRecords})
	return resp.From, resp.To, err
}

// CountRecords runs logread.Log.RecordsBetween on the shard's leader. ctx limits the wait for the leader.
func CountRecords(ctx context.Context, s *shard.Shard, from, end record.Offset) (uint64, error) {
	counts, err := CountRecordsFrom(ctx, s, []record.Offset{from}, end)
	if err != nil {
		return 0, err
	}
	return counts[0], nil
}

// A countRequest holds the arguments of CountRecordsFrom.
type countRequest struct {
	Starts []record.Offset `json:"starts,omitzero"`
	End    record.Offset   `json:"end,omitzero"`
}

// CountRecordsFrom is like CountRecords for each of the starts, but sends only one request.
func CountRecordsFrom(ctx context.Context, s *shard.Shard, starts []record.Offset, end record.Offset) ([]uint64,
	error) {
	return count(ctx, &countCall, s, starts, end)
}

// CountLostFrom is like CountRecordsFrom for logread.Log.LostRecordsBetween.
func CountLostFrom(ctx context.Context, s *shard.Shard, starts []record.Offset, end record.Offset) ([]uint64, error) {
	return count(ctx, &countLostCall, s, starts, end)
}

func count(
	ctx context.Context, method *route.Method[countRequest, []uint64], s *shard.Shard,
	starts []record.Offset, end record.Offset,
) ([]uint64, error) {
	counts, err := method.Call(ctx, s.Target(), countRequest{starts, end})
	if err == nil && len(counts) != len(starts) {
		err = fmt.Errorf("count records of %s: got %d results for %d ranges", s.Log().Name(), len(counts), len(starts))
	}
	return counts, err
}

// FirstAppendTime returns the append time of the first retained record in [from, end), in UTC. It returns the
// zero time if the range is empty or cannot be read. It blocks like Read, but a remote leader
// does not send the record, which may be large.
func FirstAppendTime(ctx context.Context, s *shard.Shard, from, end record.Offset) time.Time {
	if from >= end {
		return time.Time{}
	}
	q := readRequest{From: from, To: end, MaxRecords: 1, MaxBytes: 1, TimesOnly: true}
	resp, err := readCall.Call(ctx, s.Target(), q)
	if trimmed, ok := errors.AsType[*fanout.CursorError](err); ok && trimmed.Available > from {
		return FirstAppendTime(ctx, s, trimmed.Available, end)
	}
	if err != nil || len(resp.Page) == 0 {
		return time.Time{}
	}
	return time.UnixMicro(resp.Page[0].AppendMicros).UTC()
}

type foundOffset struct {
	Offset record.Offset `json:"offset,omitzero"`
	Found  bool          `json:"found,omitzero"`
}

// OffsetForTime returns the offset of the first committed record appended at or after
// micros, a Unix time in microseconds. ok is false if there is no such record yet. It blocks on the
// disk or the shard's leader, and must not be called on an event loop. ctx limits the wait for the leader.
func OffsetForTime(ctx context.Context, s *shard.Shard, micros int64) (offset record.Offset, ok bool, err error) {
	if s.ServedLocally() {
		offset, ok, err = s.Log().OffsetForTime(micros)
		if !errors.Is(err, model.ErrNotLeader) {
			return offset, ok, err
		}
	}
	resp, err := offsetForTimeCall.Call(ctx, s.Target(), micros)
	return resp.Offset, resp.Found, err
}

// End returns the shard's end offset as confirmed by its leader. Every record that any node
// acknowledged before the call is below that offset.
func End(ctx context.Context, s *shard.Shard) (record.Offset, error) {
	return endOffsetCall.Call(ctx, s.Target(), struct{}{})
}

// ConfirmLeader is like End without the result. It costs nothing if the shard is not replicated.
func ConfirmLeader(ctx context.Context, s *shard.Shard) (err error) {
	if _, isReplicated := s.Route(); isReplicated {
		_, err = End(ctx, s)
	}
	return err
}

// StableEnd lowers a positive high watermark of a durable shard to the last stable offset. Unlike End, it needs no
// quorum if the last offset has a readable record.
func StableEnd(ctx context.Context, s *shard.Shard, highWatermark record.Offset) (record.Offset, error) {
	count, err := CountRecords(ctx, s, highWatermark-1, highWatermark)
	if err != nil || count > 0 {
		return highWatermark, err
	}
	end, err := End(ctx, s)
	return min(end, highWatermark), err
}
