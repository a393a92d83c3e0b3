package flx

import (
	"sync"

	"felix/fanout"
	"felix/netio/wire"
)

// This file limits the memory of event frames that are encoded again, for clients that read another
// layout than the stored one. A subscriber holds the result for as long as it does not read, so a
// private copy of a 16 MiB frame for each of 4,096 subscriptions would exhaust the memory.

// privateEncodingBytes limits the stored frames that a subscription encodes for itself in one write.
// The encoding of a larger frame is shared.
const privateEncodingBytes = 32 << 10

// sharedEncodings holds the encodings of large frames while subscriptions write them. It is safe for
// concurrent use.
type sharedEncodings struct {
	mu  sync.Mutex
	all map[encodingKey]*sharedEncoding
}

// An encodingKey names a frame in a layout. The frame cannot be reused while its encoding exists,
// because every user of the encoding holds a reference to the frame.
type encodingKey struct {
	frame      *fanout.Frame
	layout     wire.Flags
	attributes bool
}

type sharedEncoding struct {
	key   encodingKey
	users int // guarded by sharedEncodings.mu
	once  sync.Once
	bytes []byte
}

// acquire returns the encoding of a key, which the first user fills in.
func (s *sharedEncodings) acquire(key encodingKey) *sharedEncoding {
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.all[key]
	if e == nil {
		if s.all == nil {
			s.all = make(map[encodingKey]*sharedEncoding)
		}
		e = &sharedEncoding{key: key}
		s.all[key] = e
	}
	e.users++
	return e
}

// release ends a use of e. It must be called before the frame is released.
func (s *sharedEncodings) release(e *sharedEncoding) {
	s.mu.Lock()
	defer s.mu.Unlock()
	e.users--
	if e.users == 0 {
		delete(s.all, e.key)
	}
}

// reencode encodes the first n frames in the client's layout. If shared is not nil, it owns b, and
// the caller releases it after the write.
func (sub *subscription) reencode(frames []*fanout.Frame) (b []byte, n int, shared *sharedEncoding) {
	for size := 0; n < len(frames) && size+frames[n].Size() <= privateEncodingBytes; n++ {
		size += frames[n].Size()
	}
	if n > 0 {
		sub.buffer = sub.encode(sub.buffer[:0], frames[:n])
		return sub.buffer, n, nil
	}
	shared = sub.conn.server.encodings.acquire(encodingKey{frames[0], sub.layout, sub.readsAttributes})
	shared.once.Do(func() { shared.bytes = sub.encode(nil, frames[:1]) })
	return shared.bytes, 1, shared
}
