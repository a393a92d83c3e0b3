package shard

import (
	"cmp"
	"context"
	"slices"
	"sort"
	"time"

	"felix/broker/internal/model"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// This file lets the broker's own goroutines write to shards and read in-memory shards. Its
// functions must not be called on an event loop.

// AppendOffCore submits a batch to the shard and returns a channel that receives the outcome. The
// caller must not access the Append until then. The only error is core.ErrClosed.
func (s *Shard) AppendOffCore(a *Append) (<-chan model.Outcome, error) {
	done := make(outcomeChan, 1)
	return done, s.host.loop.PostOffCore(core.Func(func(l *core.Loop) {
		a.Done = metricsCompleter{s, l.Now(), done}
		s.Append(l, a)
	}))
}

// An metricsCompleter adds a batch to its shard's traffic metrics and sends the outcome to a
// channel.
type metricsCompleter struct {
	shard       *Shard
	submittedAt time.Duration
	done        outcomeChan
}

func (o metricsCompleter) OnAppended(l *core.Loop, a *Append) {
	if a.Outcome == model.Appended {
		o.shard.RecordPublishMetrics(a, l.Now()-o.submittedAt)
	}
	o.done <- a.Outcome
}

// DoCacheOffCore submits r to the shard and waits for the response. If it returns an error,
// ctx.Err() or core.ErrClosed, the shard may still own r.
func (s *Shard) DoCacheOffCore(ctx context.Context, r *CacheRequest) error {
	done := make(outcomeChan, 1)
	r.Done = done
	if err := s.host.loop.PostOffCore(core.Func(func(l *core.Loop) { s.SubmitCache(l, r) })); err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// An outcomeChan receives one outcome. It must have capacity 1 so that a send never blocks the
// loop.
type outcomeChan chan model.Outcome

func (c outcomeChan) OnCacheResponse(_ *core.Loop, r *CacheRequest) { c <- r.Outcome }

// ContentsOffCore returns the offset range, size and timestamps of the shard's records, as seen by
// its leader.
func (s *Shard) ContentsOffCore(ctx context.Context) (wal.ShardContents, error) {
	resp, err := s.callLeader(ctx, RPCRequest{Method: rpcInspect})
	return resp.Contents, err
}

// readRing implements readLocal for an in-memory shard. It only retains the frames on the loop, and
// copies the records on the calling goroutine.
func (s *Shard) readRing(from, end record.Offset, maxRecords, maxBytes int) ([]model.Record, record.Offset, error) {
	var frames []*fanout.Frame
	var contents wal.ShardContents
	err := s.host.RunOffCore(func(*core.Loop) {
		contents = s.ringContents()
		frames = s.ring.ReadFrames(nil, from, maxRecords, maxBytes)
	})
	defer fanout.ReleaseAll(frames)
	switch {
	case err != nil:
		return nil, from, err
	case from < contents.Start:
		return nil, from, &fanout.CursorError{Reason: record.CursorTooOld, Requested: from, Available: contents.Start}
	case from > contents.End:
		return nil, from, &fanout.CursorError{Reason: record.CursorInFuture, Requested: from, Available: contents.End}
	}
	end = min(cmp.Or(end, contents.End), contents.End, from+record.Offset(maxRecords))
	var page []model.Record
	for _, f := range frames {
		r := model.Record{
			Offset: f.BaseOffset, HasAttributes: f.HasAttributes(),
			AppendMicros: f.AppendMicros, Publisher: string(f.Publisher()),
		}
		for rest := f.Records(); r.Offset < min(f.End(), end); r.Offset++ {
			r.Payload, rest = record.Next(rest)
			if r.Offset >= from {
				r.Payload = slices.Clone(r.Payload)
				page = append(page, r)
			}
		}
	}
	return page, from + record.Offset(len(page)), nil
}

// ringOffsetForTime implements OffsetForTimeOffCore for an in-memory shard.
func (s *Shard) ringOffsetForTime(micros int64) (offset record.Offset, ok bool, err error) {
	err = s.host.RunOffCore(func(*core.Loop) {
		contents := s.ringContents()
		offset = contents.Start + record.Offset(sort.Search(int(contents.RecordCount), func(i int) bool {
			frames := s.ring.ReadFrames(nil, contents.Start+record.Offset(i), 1, 0)
			defer fanout.ReleaseAll(frames)
			return len(frames) > 0 && frames[0].AppendMicros >= micros
		}))
		ok = offset < contents.End
	})
	return offset, ok, err
}
