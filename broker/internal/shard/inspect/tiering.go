package inspect

import (
	"context"
	"math"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/wal/record"
)

var tieringCall = route.Method[struct{}, TieringProgress]{Name: "tiering_progress"}

func init() { shard.Handle(&tieringCall, serveTiering) }

// TieringProgress says which records of a durable shard are on the disks and which are in the object store. The sizes
// are estimates.
type TieringProgress struct {
	LocalStart  record.Offset `json:"local_start"`
	UploadedEnd record.Offset `json:"uploaded_end"` // at least LocalStart

	TieredBytes  int64 `json:"tiered_bytes"`  // in the store
	RemoteBytes  int64 `json:"remote_bytes"`  // only in the store
	PendingBytes int64 `json:"pending_bytes"` // only on the disks
	// DroppableBytes is the size of the local copies that a filling disk may drop.
	DroppableBytes int64 `json:"droppable_bytes"`
	// WasCompacted is set if the shard cannot be tiered, because it was compacted by key.
	WasCompacted bool `json:"was_compacted,omitempty"`
}

// Tiering returns the progress of a shard, as seen by its leader. It may block on the disk and on other nodes.
// It does not access the store.
func Tiering(ctx context.Context, s *shard.Shard) (TieringProgress, error) {
	return tieringCall.Call(ctx, s.Target(), struct{}{})
}

func serveTiering(_ context.Context, s *shard.Shard, _ struct{}) (TieringProgress, error) {
	if s.Log().History != nil {
		// The error is ignored so that the rest of the progress is still returned. Package tiering reports it.
		_, _, _ = s.Log().TierDirectory()
	}
	progress := LocalTiering(s)
	if !s.ServedLocally() {
		return TieringProgress{}, model.ErrNotLeader
	}
	return progress, nil
}

// RemoteBytes returns that field of LocalTiering. It costs next to nothing unless the stream is tiered.
func RemoteBytes(s *shard.Shard) int64 {
	if !s.Stream().Tiering().IsUsed() {
		return 0
	}
	return LocalTiering(s).RemoteBytes
}

// LocalTiering is like Tiering for the local replica, and does not block. TieredBytes and RemoteBytes may be missing on
// a follower, and during the first second of a leader.
func LocalTiering(s *shard.Shard) (p TieringProgress) {
	log := s.Log()
	if log.History == nil {
		return p
	}
	bounds := log.HistoryBounds()
	p.LocalStart = max(bounds.LiveStart, log.FirstOffset())
	p.UploadedEnd = max(bounds.End, p.LocalStart)
	p.WasCompacted = bounds.Revision > 0 && !bounds.IsTiered
	p.PendingBytes = log.WAL().EstimateBytesOffCore(log.ID, p.UploadedEnd, math.MaxUint64)
	if p.LocalStart < p.UploadedEnd && s.Stream().Tiering().IsEnabled {
		p.DroppableBytes = max(log.WAL().ContentsOffCore(log.ID).Bytes-p.PendingBytes, 0)
	}
	if d := log.PeekTierDirectory(); d != nil && bounds.Start < bounds.End {
		p.TieredBytes = d.SizeFrom(bounds.Start).StoredBytes
		p.RemoteBytes = p.TieredBytes - d.SizeFrom(p.LocalStart).StoredBytes
	}
	return p
}
