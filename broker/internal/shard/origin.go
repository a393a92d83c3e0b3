package shard

import (
	"cmp"

	"felix/broker/internal/base/model"
	"felix/wal/record"
)

// Origin returns the origin that SetOrigin stored. Any goroutine may call it.
func (s *Stream) Origin() model.Origin {
	return model.Origin{
		Incarnation: record.Incarnation(s.incarnation.Load()),
		BaseOffset:  record.Offset(s.baseOffset.Load()),
		Epoch:       s.epoch.Load(),
		MinOffset:   record.Offset(s.minOffset.Load()),
	}
}

// SetOrigin stores the origin. The BaseOffset of a stream must not change once its shards are open.
// A cache shard adopts a new BaseOffset when it is next opened or gets a new leader.
func (s *Stream) SetOrigin(o model.Origin) {
	s.incarnation.Store(uint64(o.Incarnation))
	s.baseOffset.Store(uint64(o.BaseOffset))
	s.epoch.Store(o.Epoch)
	s.minOffset.Store(uint64(o.MinOffset))
}

// Incarnation returns the current incarnation, which is never 0 for a stream that clients can
// reach. If no incarnation was stored, it returns the stream's ID. Any goroutine may call it.
func (s *Stream) Incarnation() record.Incarnation {
	return record.Incarnation(cmp.Or(s.incarnation.Load(), s.ID))
}

// FirstOffset returns the offset at which the log of each shard began. Any goroutine may call it.
func (s *Stream) FirstOffset() record.Offset {
	if s.Config.Kind == model.KindCache {
		return 0
	}
	return record.Offset(s.baseOffset.Load())
}

// versionBase returns the difference between the version of a cache entry and its offset.
func (s *Stream) versionBase() record.Offset {
	if s.Config.Kind != model.KindCache {
		return 0
	}
	return record.Offset(s.baseOffset.Load())
}
