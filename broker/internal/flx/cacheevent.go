package flx

import (
	"felix/broker/internal/cache"
	"felix/netio/wire"
)

// cacheEventEncoder encodes watch events as FLX1 cache_event frames.
type cacheEventEncoder struct {
	useBinaryFrames bool // use the binary frame instead of the JSON message
}

// AppendEvent implements cache.EventEncoder.
func (enc cacheEventEncoder) AppendEvent(dst []byte, event cache.Event) []byte {
	e := wire.CacheEvent{
		Key: string(event.Key), Value: event.Value, HasValue: event.HasValue,
		Offset: event.Version, ExpiresAtMillis: event.ExpiresAtMillis,
	}
	if enc.useBinaryFrames {
		return e.AppendFrame(dst)
	}
	return wire.AppendMessage(dst, &e)
}
