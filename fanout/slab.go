package fanout

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"sync"
	"sync/atomic"
	"unsafe"

	"felix/core/intrusive"
	"felix/core/poison"
	"felix/netio/flow"
	"felix/netio/wire"
	"felix/wal/record"
)

// Slab size classes. Each class is four times as large as the previous class. A batch that fits no
// class gets a slab of exactly its size.
const (
	numSizeClasses = 6
	// maxGrowthSizeClass (256 KiB) is the largest size class to which the slabs of a busy ring
	// grow. A larger class is used only for a batch that needs it.
	maxGrowthSizeClass = 4
	// unpooledSizeClass marks a slab that was allocated for a single batch. It is never pooled.
	unpooledSizeClass = numSizeClasses
	// minSlabBytes is the size of the smallest slab, which is the only slab that a mostly idle
	// stream holds. Including its catalog entry, such a stream uses 2.4 KiB.
	minSlabBytes = 1 << 10

	// A slab's frame table has one entry per slabBytesPerFrame bytes, and at least minFramesPerSlab
	// entries. For comparison, a frame with one 256-byte record has 284 bytes.
	slabBytesPerFrame = 256
	minFramesPerSlab  = 4
)

// headerFlagsOffset is the position of the flags in a frame header.
const headerFlagsOffset = 6

// frameMarks are the bits of Frame.publisherPos that are not part of the position.
const frameMarks = hasCompressedCopy | hasRemovedCount

// frameStructBytes is the size of one entry of a slab's frame table.
const frameStructBytes = int64(unsafe.Sizeof(Frame{}))

// A Frame is an encoded FLX1 event frame that holds consecutive records of a shard. It is stored in
// a slab and shared by all subscribers, and is immutable once it is sealed. Each holder of a *Frame
// owns one reference to the slab and must release it exactly once.
type Frame struct {
	BaseOffset       record.Offset // offset of the first record
	RecordCount      uint32        // number of records
	bufStart, bufEnd uint32        // the frame is slab.buf[bufStart:bufEnd]
	publisherPos     uint32        // position in slab.buf of the length-prefixed name, or 0; see also frameMarks
	AppendMicros     int64         // append time of the first record, in Unix microseconds
	slab             *slab
}

// Bytes returns the encoded frame, including its header. The slice is valid until Release.
func (f *Frame) Bytes() []byte { return f.slab.buf[f.bufStart:f.bufEnd:f.bufEnd] }

// HasAttributes reports whether every record starts with its attributes (see record.SplitAttributes).
func (f *Frame) HasAttributes() bool { return f.flags()&wire.FlagEventAttributes != 0 }

func (f *Frame) flags() wire.Flags {
	return wire.Flags(binary.BigEndian.Uint16(f.slab.buf[f.bufStart+headerFlagsOffset:]))
}

// Records returns the frame without its header: RecordCount records, each a 32-bit length and a payload.
// The slice is valid until Release.
func (f *Frame) Records() []byte {
	return f.slab.buf[f.bufStart+f.headBytes() : f.bufEnd : f.bufEnd]
}

// Publisher returns the name of the records' publisher, or nil if it is unknown. The slice is valid
// until Release.
func (f *Frame) Publisher() []byte {
	pos := f.publisherPos &^ frameMarks
	if pos == 0 {
		return nil
	}
	text := f.slab.buf[pos:]
	return text[1 : 1+int(text[0])]
}

// Size returns len(Bytes()).
func (f *Frame) Size() int { return int(f.bufEnd - f.bufStart) }

// End returns the offset that follows the last record.
func (f *Frame) End() record.Offset { return f.BaseOffset + record.Offset(f.RecordCount) }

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

// AdjacentInMemory reports whether b directly follows a in memory, so that a single write can send both.
func AdjacentInMemory(a, b *Frame) bool { return a.slab == b.slab && a.bufEnd == b.bufStart }

// Coalesce returns the bytes of the longest prefix of frames that is contiguous in memory, and the
// number n of frames in that prefix. It returns nil and 0 if frames is empty. The bytes are valid
// until any of the n frames is released.
func Coalesce(frames []*Frame) (bytes []byte, n int) {
	if len(frames) == 0 {
		return nil, 0
	}
	n = 1
	for n < len(frames) && AdjacentInMemory(frames[n-1], frames[n]) {
		n++
	}
	to := frames[n-1].bufEnd
	return frames[0].slab.buf[frames[0].bufStart:to:to], n
}

// A slab is a reference-counted buffer for consecutive frames of one shard. The shard's loop writes
// it, and any holder of a reference may read it. No lock is needed, because sealed frames never
// change and new frames use only unread bytes.
type slab struct {
	buf                []byte  // frames grow from the start, publisher names from the end
	frames             []Frame // fixed-size table; frames[:frameCount] are in use
	frameCount         int     // written only by the goroutine that fills the slab
	usedBytes          uint32  // bytes of buf used by frames and their compressed copies
	publisherNameBytes uint32  // bytes of buf used by publisher names

	isLogAppendTime bool // see Ring.SetLogAppendTime

	sizeClass uint8
	pool      *SlabPool
	home      *CoreState // the core whose ring has filled the slab, or nil
	// tenant is charged for the slab: as MemoryReplayRings while it is in a ring, and otherwise as
	// MemoryDeliveries.
	tenant *flow.Meter

	// refs counts one reference for the ring and one for each frame that is held elsewhere. The
	// slab is recycled when refs reaches 0.
	refs atomic.Int64

	// The following fields belong to the loop and are valid while the slab is in a ring.
	// createdMicros is in Unix microseconds.
	ring          *Ring
	createdMicros int64
	evictionList  *intrusive.List[slab]
	evictionLink  intrusive.Link[slab]

	maxTimestampMillis int64 // see Ring.IndexTimestamp
}

// freeBytes returns the unused space in buf.
func (s *slab) freeBytes() int { return len(s.buf) - int(s.usedBytes) - int(s.publisherNameBytes) }

// usedParts returns the parts of buf that hold frames and publisher names.
func (s *slab) usedParts() [2][]byte {
	return [2][]byte{s.buf[:s.usedBytes], s.buf[len(s.buf)-int(s.publisherNameBytes):]}
}

// poisonFrames overwrites the frames of a released slab. Their positions then lie outside buf, so
// that an access to their bytes panics.
func (s *slab) poisonFrames() {
	const invalid = poison.Pattern * 0x01010101
	for _, used := range s.usedParts() {
		poison.Fill(used)
	}
	for i := range s.frameCount {
		s.frames[i] = Frame{
			BaseOffset: invalid << 32, RecordCount: invalid,
			bufStart: invalid, bufEnd: invalid, publisherPos: invalid, slab: s,
		}
	}
}

// memoryBytes returns the bytes that the slab counts against the memory budget.
func (s *slab) memoryBytes() int64 { return int64(len(s.buf)) + int64(len(s.frames))*frameStructBytes }

// moveCharge changes the kind of memory as which the slab is charged.
func (s *slab) moveCharge(from, to flow.MemoryKind) {
	s.tenant.Add(from, -s.memoryBytes())
	s.tenant.Add(to, s.memoryBytes())
}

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
	// Limit is the memory limit of the process. Nil means that only Limits.BudgetBytes applies.
	Limit *flow.MemoryLimit
}

// A SlabPool allocates and recycles slabs and accounts for their memory. All cores share one pool,
// and each core also keeps one spare slab of 256 KiB. It is safe for concurrent use.
type SlabPool struct {
	inUseBytes atomic.Int64
	ringBytes  atomic.Int64 // the part of inUseBytes that is in rings
	// unused slabs by class; a slab is discarded if its channel is full
	free [numSizeClasses]chan *slab

	limit *flow.MemoryLimit
	cores atomic.Int32

	mu sync.Mutex
	// ringsByTenant lists, for each tenant, the cores on which its rings have slabs. It is guarded
	// by mu.
	ringsByTenant map[*flow.Meter][]*tenantSlabs
}

// NewSlabPool returns an empty pool.
func NewSlabPool(cfg SlabPoolConfig) *SlabPool {
	cfg.PoolBytes = cmp.Or(cfg.PoolBytes, 32<<20)
	p := &SlabPool{limit: cfg.Limit, ringsByTenant: make(map[*flow.Meter][]*tenantSlabs)}
	for c := range p.free {
		n := max(0, cfg.PoolBytes/numSizeClasses/sizeClassTotalBytes(c))
		p.free[c] = make(chan *slab, min(n, 1024))
	}
	return p
}

// Cores returns the number of cores that share the pool.
func (p *SlabPool) Cores() int { return int(p.cores.Load()) }

// InUseBytes returns the bytes of all slabs that rings, queues or writers reference. Each slab counts
// once, and unused slabs in the pool do not count.
func (p *SlabPool) InUseBytes() int64 { return p.inUseBytes.Load() }

// RingBytes returns the total size of the slabs that are in rings. It is included in InUseBytes.
func (p *SlabPool) RingBytes() int64 { return p.ringBytes.Load() }

// EmitMetrics calls emit with the exported name and the value of each memory metric.
func (p *SlabPool) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_event_bytes_held", float64(p.InUseBytes()))
	emit("felix_replay_ring_bytes", float64(p.RingBytes()))
}

func sizeClassBufferBytes(class int) int { return minSlabBytes << (2 * class) }

func sizeClassMaxFrames(class int) int {
	return max(minFramesPerSlab, sizeClassBufferBytes(class)/slabBytesPerFrame)
}

func sizeClassTotalBytes(class int) int64 {
	return int64(sizeClassBufferBytes(class)) + int64(sizeClassMaxFrames(class))*frameStructBytes
}

// get returns an empty slab with one reference. The slab has the given class, or a larger class if
// needBytes requires it. It is charged to tenant as MemoryDeliveries.
func (p *SlabPool) get(class, needBytes int, tenant *flow.Meter) *slab {
	return p.getFor(nil, class, needBytes, tenant)
}

// getFor is like get, but prefers the spare slab of a core, and returns the slab there afterwards. home
// may be nil.
func (p *SlabPool) getFor(home *CoreState, class, needBytes int, tenant *flow.Meter) *slab {
	for class < numSizeClasses && sizeClassBufferBytes(class) < needBytes {
		class++
	}
	var s *slab
	if home != nil && class == maxGrowthSizeClass {
		s = home.spareSlab.Swap(nil)
	}
	switch {
	case s != nil:
	case class < numSizeClasses:
		select {
		case s = <-p.free[class]:
		default:
			s = &slab{
				buf:       make([]byte, sizeClassBufferBytes(class)),
				frames:    make([]Frame, sizeClassMaxFrames(class)),
				sizeClass: uint8(class),
				pool:      p,
			}
		}
	default:
		s = &slab{buf: make([]byte, needBytes), frames: make([]Frame, 1), sizeClass: unpooledSizeClass, pool: p}
	}
	for _, used := range s.usedParts() {
		poison.CheckFilled(used, "a slab")
	}
	s.frameCount, s.usedBytes, s.publisherNameBytes = 0, 0, 0
	s.refs.Store(1)
	s.tenant, s.home = tenant, home
	p.inUseBytes.Add(s.memoryBytes())
	tenant.Add(flow.MemoryDeliveries, s.memoryBytes())
	return s
}

// put recycles a slab that has no references.
func (p *SlabPool) put(s *slab) {
	p.inUseBytes.Add(-s.memoryBytes())
	s.tenant.Add(flow.MemoryDeliveries, -s.memoryBytes())
	s.tenant = nil
	if poison.Enabled() {
		s.poisonFrames()
	}
	keepsSpare := s.home != nil && s.sizeClass == maxGrowthSizeClass && cap(p.free[s.sizeClass]) > 0
	if keepsSpare && s.home.spareSlab.CompareAndSwap(nil, s) {
		return
	}
	if s.sizeClass != unpooledSizeClass {
		select {
		case p.free[s.sizeClass] <- s:
			return
		default:
		}
	}
	// Stale queue slots may still point to frames of this slab, and they must not keep the buffer
	// alive.
	s.buf = nil
}

// copyFrameSuffix returns a new frame with the records of f that are at or after the given offset.
// It is used when a subscription starts in the middle of f. The caller owns the new frame's only
// reference.
func (p *SlabPool) copyFrameSuffix(f *Frame, from record.Offset) *Frame {
	skip := from - f.BaseOffset
	if skip == 0 || skip >= record.Offset(f.RecordCount) {
		panic(fmt.Sprintf("BUG: fanout: frame [%d, %d) cut at %d", f.BaseOffset, f.End(), from))
	}
	records := f.Records()
	for range skip {
		_, records = record.Next(records)
	}
	publisher := string(f.Publisher())
	s := p.get(0, frameSize(len(records), publisher), f.slab.tenant)
	p.limit.Check(s.tenant)
	c := s.beginFrame(from, f.AppendMicros, publisher, f.HasAttributes())
	s.extendFrame(c, records, f.RecordCount-uint32(skip))
	c.seal()
	return c
}

// frameSize returns the maximum slab space for a frame with recordBytes of records and the given
// publisher name.
func frameSize(recordBytes int, publisher string) int {
	size := wire.EventsHeadBytes + recordBytes
	if publisher != "" {
		size += 1 + len(publisher)
	}
	return size
}

// beginFrame opens a new frame. It reserves the header and writes only its flags; seal writes the rest.
// The caller has checked that the slab has space.
func (s *slab) beginFrame(base record.Offset, micros int64, publisher string, attributed bool) *Frame {
	f := &s.frames[s.frameCount]
	*f = Frame{BaseOffset: base, bufStart: s.usedBytes, bufEnd: s.usedBytes + wire.EventsHeadBytes, AppendMicros: micros, slab: s}
	flags := wire.EventsHeadFlags
	if attributed {
		flags |= wire.FlagEventAttributes
	}
	binary.BigEndian.PutUint16(s.buf[f.bufStart+headerFlagsOffset:], uint16(flags))
	switch {
	case publisher == "":
	case s.frameCount > 0 && string(s.frames[s.frameCount-1].Publisher()) == publisher:
		f.publisherPos = s.frames[s.frameCount-1].publisherPos &^ frameMarks
	default:
		s.publisherNameBytes += 1 + uint32(len(publisher))
		f.publisherPos = uint32(len(s.buf)) - s.publisherNameBytes
		s.buf[f.publisherPos] = byte(len(publisher))
		copy(s.buf[f.publisherPos+1:], publisher)
	}
	s.frameCount++
	s.usedBytes = f.bufEnd
	return f
}

// extendFrame copies count records to the end of the open frame f.
func (s *slab) extendFrame(f *Frame, records []byte, count uint32) {
	f.bufEnd += uint32(copy(s.buf[f.bufEnd:], records))
	f.RecordCount += count
	s.usedBytes = f.bufEnd
}

// seal writes the frame's header. The frame is immutable afterwards.
func (f *Frame) seal() {
	if f.publisherPos&hasRemovedCount != 0 {
		f.sealWithRemovedCount()
		return
	}
	wire.PutEventsHead(f.slab.buf[f.bufStart:f.bufEnd], f.flags(), f.BaseOffset, f.RecordCount, f.Size()-wire.EventsHeadBytes)
}
