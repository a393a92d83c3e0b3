package fanout

import (
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"unsafe"

	"felix/netio/wire"
	"felix/wal/record"
)

// Slab size classes. Each class is four times as large as the previous class. A batch that fits no
// class gets a slab of exactly its size.
const (
	slabClasses = 6
	// busyClass (256 KiB) is the class up to which a ring's slabs grow. Only large batches use a
	// larger class.
	busyClass = 4
	// oversizeClass marks a slab that was allocated for a single batch. It is never pooled.
	oversizeClass = slabClasses
	// minSlabBytes is all that a mostly idle stream holds. With its catalog entry, such a stream
	// uses 2.4 KiB.
	minSlabBytes = 1 << 10
	maxSlabBytes = minSlabBytes << (2 * (slabClasses - 1)) // 1 MiB

	// A slab's frame table has one entry per bytesPerFrameEntry bytes, and at least minFrames
	// entries. For comparison, a frame with one 256-byte record has 284 bytes.
	bytesPerFrameEntry = 256
	minFrames          = 4
)

// flagsOffset is the position of the flags in a frame header.
const flagsOffset = 6

// frameEntryBytes is the size of one entry of a slab's frame table.
const frameEntryBytes = int64(unsafe.Sizeof(Frame{}))

// A Frame is an FLX1 event frame, in the shared layout with offsets, that is stored in a slab. It
// is immutable once it is sealed. Each holder of a *Frame owns one reference to the slab and must
// release it exactly once.
type Frame struct {
	Base         record.Offset // offset of the first record
	Count        uint32        // number of records
	from, to     uint32        // the frame is slab.buf[frameFrom:to]
	publisher    uint32        // position in slab.buf of the length-prefixed name, or 0
	AppendMicros int64         // append time of the first record, in Unix microseconds
	slab         *slab
}

// Bytes returns the encoded frame, including its header. The slice is valid until Release.
func (f *Frame) Bytes() []byte { return f.slab.buf[f.from:f.to:f.to] }

// Attributed reports whether every record starts with its attributes (see record.Split).
func (f *Frame) Attributed() bool { return f.flags()&wire.FlagEventAttributes != 0 }

func (f *Frame) flags() wire.Flags {
	return wire.Flags(binary.BigEndian.Uint16(f.slab.buf[f.from+flagsOffset:]))
}

// Records returns the frame without its header: Count records, each a 32-bit length and a payload.
// The slice is valid until Release.
func (f *Frame) Records() []byte { return f.slab.buf[f.from+wire.EventsHeadBytes : f.to : f.to] }

// Publisher returns the name of the records' publisher, or nil if it is unknown. The slice is valid
// until Release.
func (f *Frame) Publisher() []byte {
	if f.publisher == 0 {
		return nil
	}
	text := f.slab.buf[f.publisher:]
	return text[1 : 1+int(text[0])]
}

// Size returns len(Bytes()).
func (f *Frame) Size() int { return int(f.to - f.from) }

// End returns the offset that follows the last record.
func (f *Frame) End() record.Offset { return f.Base + record.Offset(f.Count) }

// Retain adds n references. The caller must already hold a reference.
func (f *Frame) Retain(n int32) { f.slab.retain(n) }

// Release releases one reference, after which the caller must not use the frame. It may be called
// from any goroutine. Releasing the last reference recycles the slab.
func (f *Frame) Release() { f.slab.release(1) }

// ReleaseAll releases the frames and sets the elements to nil. It needs one atomic operation per
// run of frames in the same slab.
func ReleaseAll(frames []*Frame) {
	for i := 0; i < len(frames); {
		s, n := frames[i].slab, int32(0)
		for ; i < len(frames) && frames[i].slab == s; i++ {
			frames[i] = nil
			n++
		}
		s.release(n)
	}
}

// Adjacent reports whether b directly follows a in memory, so that a single write can send both.
func Adjacent(a, b *Frame) bool { return a.slab == b.slab && a.to == b.from }

// Coalesce returns the bytes of the longest prefix of frames that is contiguous in memory, and the
// number n of frames in that prefix. It returns nil and 0 if frames is empty. The bytes are valid
// until any of the n frames is released.
func Coalesce(frames []*Frame) (bytes []byte, n int) {
	if len(frames) == 0 {
		return nil, 0
	}
	n = 1
	for n < len(frames) && Adjacent(frames[n-1], frames[n]) {
		n++
	}
	to := frames[n-1].to
	return frames[0].slab.buf[frames[0].from:to:to], n
}

// A slab is a reference-counted buffer for consecutive frames of one shard. The shard's loop writes
// it, and any holder of a reference may read it. No lock is needed, because sealed frames never
// change and new frames use only unread bytes.
type slab struct {
	buf       []byte  // frames grow from the start, publisher names from the end
	frames    []Frame // fixed-size table; frames[:n] are in use
	n         int     // written by the owner only
	used      uint32  // bytes of buf used by frames; equals frames[n-1].to
	nameBytes uint32  // bytes of buf used by publisher names

	class uint8
	pool  *SlabPool

	// refs counts one reference for the ring and one for each frame that is held elsewhere. The
	// slab is recycled when refs reaches 0.
	refs atomic.Int64

	// The following fields belong to the loop and are valid while the slab is in a ring.
	// createdMicros is in Unix microseconds.
	ring          *Ring
	createdMicros int64
	list          *slabList
	prev, next    *slab
}

// freeBytes returns the unused space in buf.
func (s *slab) freeBytes() int { return len(s.buf) - int(s.used) - int(s.nameBytes) }

// memory returns the bytes that the slab counts against the memory budget.
func (s *slab) memory() int64 { return int64(len(s.buf)) + int64(len(s.frames))*frameEntryBytes }

func (s *slab) retain(n int32) {
	if refs := s.refs.Add(int64(n)); refs <= int64(n) {
		panic(fmt.Sprintf("BUG: fanout: retained a released slab (%d references)", refs-int64(n)))
	}
}

func (s *slab) release(n int32) {
	refs := s.refs.Add(-int64(n))
	if refs > 0 {
		return
	}
	if refs < 0 {
		panic(fmt.Sprintf("BUG: fanout: slab released %d times too often", -refs))
	}
	s.pool.put(s)
}

// SlabPoolConfig configures a SlabPool.
type SlabPoolConfig struct {
	// PoolBytes limits the memory of unused slabs that are kept for reuse. It is divided evenly
	// among the size classes, and further slabs are left to the garbage collector. Zero means 32
	// MiB, and a negative value disables pooling.
	PoolBytes int64
}

// A SlabPool allocates and recycles slabs and accounts for their memory. All cores share one pool.
// It is safe for concurrent use.
type SlabPool struct {
	held    atomic.Int64
	rings   atomic.Int64 // the part of held that is in rings
	charged atomic.Int64 // see Charge
	// unused slabs by class; a slab is discarded if its channel is full
	free [slabClasses]chan *slab

	mu     sync.Mutex
	locals atomic.Pointer[[]*Local] // replaced under mu
}

// NewSlabPool returns an empty pool.
func NewSlabPool(cfg SlabPoolConfig) *SlabPool {
	if cfg.PoolBytes == 0 {
		cfg.PoolBytes = 32 << 20
	}
	p := &SlabPool{}
	p.locals.Store(new([]*Local))
	for c := range p.free {
		n := max(0, cfg.PoolBytes/slabClasses/classMemory(c))
		p.free[c] = make(chan *slab, min(n, 1024))
	}
	return p
}

// register adds a core's Local to the pool. Cores register at startup and never leave.
func (p *SlabPool) register(c *Local) {
	p.mu.Lock()
	defer p.mu.Unlock()
	list := append(slices.Clone(*p.locals.Load()), c)
	p.locals.Store(&list)
}

// oldest returns the Local that has the oldest eviction candidate, or nil if there is no candidate.
func (p *SlabPool) oldest() (found *Local) {
	oldestMicros := int64(noSlab)
	for _, c := range *p.locals.Load() {
		if at := c.oldest.Load(); at < oldestMicros {
			oldestMicros, found = at, c
		}
	}
	return found
}

// Charge counts memory other than slabs, such as cache values, against the budget, which makes the
// rings shrink. A negative value releases memory.
func (p *SlabPool) Charge(bytes int64) { p.charged.Add(bytes) }

// Charged returns the sum of all calls to Charge, in bytes.
func (p *SlabPool) Charged() int64 { return p.charged.Load() }

// Budgeted returns the bytes that count against Limits.BudgetBytes.
func (p *SlabPool) Budgeted() int64 { return p.held.Load() + p.charged.Load() }

// Cores returns the number of cores that share the pool.
func (p *SlabPool) Cores() int { return len(*p.locals.Load()) }

// Held returns the bytes of all slabs that rings, queues or writers reference. Each slab counts
// once, and unused slabs in the pool do not count.
func (p *SlabPool) Held() int64 { return p.held.Load() }

// InRings returns the part of Held that is in rings.
func (p *SlabPool) InRings() int64 { return p.rings.Load() }

// Metrics calls emit with the exported name and the value of each memory metric.
func (p *SlabPool) Metrics(emit func(name string, value float64)) {
	held, rings := float64(p.Held()), float64(p.InRings())
	emit("felix_event_bytes_held", held)
	emit("felix_replay_ring_bytes", rings)
	emit(`felix_memory_bytes{part="rings"}`, rings)
	emit(`felix_memory_bytes{part="caches"}`, float64(p.Charged()))
	emit(`felix_memory_bytes{part="queued_frames"}`, max(held-rings, 0))
}

func classBytes(class int) int { return minSlabBytes << (2 * class) }

func classFrames(class int) int { return max(minFrames, classBytes(class)/bytesPerFrameEntry) }

func classMemory(class int) int64 {
	return int64(classBytes(class)) + int64(classFrames(class))*frameEntryBytes
}

// get returns an empty slab with one reference. The slab has the given class, or a larger class if
// needBytes requires it.
func (p *SlabPool) get(class, needBytes int) *slab {
	for class < slabClasses && classBytes(class) < needBytes {
		class++
	}
	var s *slab
	if class < slabClasses {
		select {
		case s = <-p.free[class]:
		default:
			s = &slab{
				buf:    make([]byte, classBytes(class)),
				frames: make([]Frame, classFrames(class)),
				class:  uint8(class),
				pool:   p,
			}
		}
	} else {
		s = &slab{buf: make([]byte, needBytes), frames: make([]Frame, 1), class: oversizeClass, pool: p}
	}
	s.n, s.used, s.nameBytes = 0, 0, 0
	s.refs.Store(1)
	p.held.Add(s.memory())
	return s
}

// put recycles a slab that has no references.
func (p *SlabPool) put(s *slab) {
	p.held.Add(-s.memory())
	if s.class != oversizeClass {
		select {
		case p.free[s.class] <- s:
			return
		default:
		}
	}
	// Stale queue slots may still point to frames of this slab, and they must not keep the buffer
	// alive.
	s.buf = nil
}

// copySuffix returns a new frame with the records of f from the offset from onward. It is used when
// a subscription starts in the middle of f. The caller owns the new frame's only reference.
func (p *SlabPool) copySuffix(f *Frame, from record.Offset) *Frame {
	skip := from - f.Base
	if skip == 0 || skip >= record.Offset(f.Count) {
		panic(fmt.Sprintf("BUG: fanout: frame [%d, %d) cut at %d", f.Base, f.End(), from))
	}
	records := f.Records()
	for range skip {
		_, records = record.Next(records)
	}
	publisher := string(f.Publisher())
	s := p.get(0, frameSize(len(records), publisher))
	c := s.begin(from, f.AppendMicros, publisher, f.Attributed())
	s.extend(c, records, f.Count-uint32(skip))
	c.seal()
	return c
}

// frameSize returns the most bytes that a frame with recordBytes of records and the given publisher
// needs in a slab.
func frameSize(recordBytes int, publisher string) int {
	size := wire.EventsHeadBytes + recordBytes
	if publisher != "" {
		size += 1 + len(publisher)
	}
	return size
}

// begin opens a new frame. It reserves the header and writes only its flags; seal writes the rest.
// The caller has checked that the slab has space.
func (s *slab) begin(base record.Offset, micros int64, publisher string, attributed bool) *Frame {
	f := &s.frames[s.n]
	*f = Frame{Base: base, from: s.used, to: s.used + wire.EventsHeadBytes, AppendMicros: micros, slab: s}
	flags := wire.EventsHeadFlags
	if attributed {
		flags |= wire.FlagEventAttributes
	}
	binary.BigEndian.PutUint16(s.buf[f.from+flagsOffset:], uint16(flags))
	switch {
	case publisher == "":
	case s.n > 0 && string(s.frames[s.n-1].Publisher()) == publisher:
		f.publisher = s.frames[s.n-1].publisher
	default:
		s.nameBytes += 1 + uint32(len(publisher))
		f.publisher = uint32(len(s.buf)) - s.nameBytes
		s.buf[f.publisher] = byte(len(publisher))
		copy(s.buf[f.publisher+1:], publisher)
	}
	s.n++
	s.used = f.to
	return f
}

// extend copies count records to the end of the open frame f.
func (s *slab) extend(f *Frame, records []byte, count uint32) {
	f.to += uint32(copy(s.buf[f.to:], records))
	f.Count += count
	s.used = f.to
}

// seal writes the frame's header. The frame is immutable afterwards.
func (f *Frame) seal() {
	wire.PutEventsHead(f.slab.buf[f.from:f.to], f.flags(), f.Base, f.Count, f.Size()-wire.EventsHeadBytes)
}
