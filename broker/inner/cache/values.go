package cache

// Values is memory for the values of a core's stores. It keeps what was put or read last within a budget, in blocks
// without pointers, the oldest of which makes room:
//
//	u32 store, u32 tag of the key, u32 bytes, u32 1 once it was read again; the value; up to 3 bytes
//
// A value that was read since it came into its block goes on to the newest one, as long as half of that stays free.
type Values struct {
	budget int64
	bytes  int64
	blocks []valueBlock
	free   []uint32 // numbers of blocks that are gone
	order  []uint32 // numbers of blocks, the oldest first
	last   uint32   // the block that is being filled
	spare  []byte   // memory of the last block that was emptied
	stores []*Store // by number; nil for those that have left
	left   []uint32 // their numbers
}

type valueBlock struct {
	buf  []byte
	pins int // changes that are not committed, whose values lie here: the block stays
}

const (
	valueHead = 16
	// largeValue is the size from which a value has a block of its own.
	largeValue = blockBytes / 4
	// MaxValuesBytes is the largest budget: so many blocks have numbers.
	MaxValuesBytes = blockBytes << 16
)

// NewValues returns memory that grows up to a budget, which only values exceed that are not committed.
func NewValues(budgetBytes int64) *Values {
	return &Values{budget: min(budgetBytes, MaxValuesBytes-1<<30)}
}

// Bytes returns the memory in use.
func (v *Values) Bytes() int64 { return v.bytes }

// join gives a store its number.
func (v *Values) join(s *Store) {
	if n := len(v.left); n > 0 {
		s.number, v.left = v.left[n-1], v.left[:n-1]
		v.stores[s.number] = s
		return
	}
	s.number = uint32(len(v.stores))
	v.stores = append(v.stores, s)
}

func (v *Values) leave(s *Store) {
	v.stores[s.number] = nil
	v.left = append(v.left, s.number)
}

func (v *Values) at(held uint32) []byte { return v.blocks[held>>16].buf[held&0xFFFF<<2:] }

// get returns a value, and notes that it was read.
func (v *Values) get(held uint32) []byte {
	head := v.at(held)
	head[12] = 1
	return head[valueHead : valueHead+int(le.Uint32(head[8:]))]
}

// add copies a value and returns where it is. The caller tells the key's entry.
func (v *Values) add(store, tag uint32, value []byte) (held uint32) {
	n := (valueHead + len(value) + 3) &^ 3
	number := v.last
	if n > largeValue {
		number = v.open(blockStart + n)
		v.trim(number)
	} else if !v.fits(n, 1) {
		number = v.open(blockBytes)
		v.last = number
		v.trim(number)
	}
	b := &v.blocks[number]
	from := len(b.buf)
	b.buf = b.buf[:from+n]
	head := b.buf[from:]
	le.PutUint32(head, store)
	le.PutUint32(head[4:], tag)
	le.PutUint32(head[8:], uint32(len(value)))
	le.PutUint32(head[12:], 0)
	copy(head[valueHead:], value)
	return number<<16 | uint32(from>>2)
}

func (v *Values) open(size int) (number uint32) {
	if n := len(v.free); n > 0 {
		number, v.free = v.free[n-1], v.free[:n-1]
	} else {
		number = uint32(len(v.blocks))
		v.blocks = append(v.blocks, valueBlock{})
	}
	buf := v.spare
	if size != blockBytes || buf == nil {
		buf = make([]byte, size)
	} else {
		v.spare = nil
	}
	v.blocks[number] = valueBlock{buf: buf[:blockStart]}
	v.bytes += int64(size)
	v.order = append(v.order, number)
	return number
}

// trim gives up the oldest blocks beyond the budget, but for the newest and for those with values that are not
// committed.
func (v *Values) trim(newest uint32) {
	for v.bytes > v.budget {
		number := v.order[0]
		b := v.blocks[number]
		if number == newest || b.pins > 0 {
			return
		}
		v.order = v.order[1:]
		if number == v.last { // it is older than a large value, and still being filled
			v.order = append(v.order, number)
			continue
		}
		for at := blockStart; at < len(b.buf); {
			head := b.buf[at:]
			size := int(le.Uint32(head[8:]))
			if s := v.stores[le.Uint32(head)]; s != nil {
				s.evict(le.Uint32(head[4:]), number<<16|uint32(at>>2), head[valueHead:valueHead+size], head[12] != 0)
			}
			at += (valueHead + size + 3) &^ 3
		}
		v.bytes -= int64(cap(b.buf))
		if cap(b.buf) == blockBytes {
			v.spare = b.buf[:blockBytes]
		}
		v.blocks[number] = valueBlock{}
		v.free = append(v.free, number)
	}
}

// fits reports that n bytes fit into the first one of so many parts of the block that is being filled.
func (v *Values) fits(n, parts int) bool {
	if len(v.blocks) == 0 || n > largeValue {
		return false
	}
	b := v.blocks[v.last].buf
	return len(b)+n <= cap(b)/parts
}
