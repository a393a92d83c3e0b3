package flx

import (
	"sync"

	"felix/fanout"
	"felix/netio/wire"
)

// This file limits the memory of event frames that are re-encoded for clients whose frame layout
// differs from the stored layout. A subscriber that does not read holds its re-encoded frame
// indefinitely, so a private copy of a 16 MiB frame for each of 4,096 subscriptions would exhaust
// memory.

// maxPrivateEncodingBytes is the largest amount of stored frames that a subscription re-encodes
// into its own buffer for one write. A larger frame is re-encoded once and shared between
// subscriptions.
const maxPrivateEncodingBytes = 32 << 10

// sharedEncodings holds the encodings of large frames while subscriptions write them. It is safe for
// concurrent use.
type sharedEncodings struct {
	mu    sync.Mutex
	byKey map[encodingKey]*sharedEncoding
}

// An encodingKey identifies a stored frame and the layout into which it is re-encoded. The frame
// pointer is a stable key, because every user of the encoding holds a reference to the frame.
type encodingKey struct {
	frame          *fanout.Frame
	layout         wire.Flags
	withAttributes bool
}

type sharedEncoding struct {
	key      encodingKey
	refCount int // guarded by sharedEncodings.mu
	once     sync.Once
	bytes    []byte
}

// acquire returns the shared encoding for key, and creates an empty one if none exists. The first
// caller fills in its bytes. Every caller must call release.
func (s *sharedEncodings) acquire(key encodingKey) *sharedEncoding {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.byKey[key]
	if e == nil {
		if s.byKey == nil {
			s.byKey = make(map[encodingKey]*sharedEncoding)
		}
		e = &sharedEncoding{key: key}
		s.byKey[key] = e
	}
	e.refCount++
	return e
}

// release drops one reference to e. It must be called before the stored frame is released.
func (s *sharedEncodings) release(e *sharedEncoding) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e.refCount--
	if e.refCount == 0 {
		delete(s.byKey, e.key)
	}
}

// reencode encodes a prefix of frames in the client's layout, and returns the bytes and the number
// of frames encoded. If the returned sharedEncoding is not nil, it owns the bytes, and the caller
// must release it after the write.
func (sub *subscription) reencode(frames []*fanout.Frame) (b []byte, n int, shared *sharedEncoding) {
	for size := 0; n < len(frames) && size+frames[n].Size() <= maxPrivateEncodingBytes; n++ {
		size += frames[n].Size()
	}
	if n > 0 {
		sub.reencodeBuffer = sub.encode(sub.reencodeBuffer[:0], frames[:n])
		return sub.reencodeBuffer, n, nil
	}
	shared = sub.conn.server.sharedEncodings.acquire(encodingKey{frames[0], sub.frameLayout, sub.supportsAttributes})
	shared.once.Do(func() { shared.bytes = sub.encode(nil, frames[:1]) })
	return shared.bytes, 1, shared
}
