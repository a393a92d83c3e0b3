package flow

// A MemoryKind is a use of memory that a Meter counts separately.
type MemoryKind uint8

// The kinds of memory. They form three classes, which differ in how the memory can be reclaimed.
const (
	// Closing a connection frees these kinds.

	MemoryConnections MemoryKind = iota // fixed costs of connections, client streams and subscriptions
	MemoryCredentials                   // verified tokens and the permissions of sessions
	MemoryWindows                       // granted receive windows, whether filled or not
	MemoryRequests                      // buffers that requests are read into
	MemoryResponses                     // responses that clients have not read yet
	MemoryDeliveries                    // event frames that only subscriptions still hold

	// The broker can evict these kinds.

	MemoryReplayRings // recent records of shards
	MemoryCacheValues // values of caches

	// MemoryCompressors is the pooled encoders for streams with a compression setting. It belongs to no class and to
	// no tenant, and the size of the pool limits it.
	MemoryCompressors
	// MemoryCleaner is the key tables and buffers of compaction by key. It likewise belongs to no class or tenant.
	MemoryCleaner

	// These kinds are state, which only its tenant can delete.

	MemoryShards // fixed costs of shards, and the state of idempotent producers
	MemoryGroups // consumer groups and their unsettled records
	MemoryKeys   // keys of caches, counters and keyed state

	// MemoryKinds is the number of kinds.
	MemoryKinds
)

var memoryKindNames = [MemoryKinds]string{
	"connections", "credentials", "windows", "requests", "responses", "deliveries",
	"replay_rings", "cache_values", "compressors", "cleaner", "shards", "groups", "keys",
}

// String returns the name of the kind in metrics and logs.
func (k MemoryKind) String() string { return memoryKindNames[k] }

// A Meter counts the bytes of memory that one holder has made the broker allocate. Meters form a
// tree: the meter of a connection is a child of its tenant's meter, which is a child of the
// process's meter. A Meter only counts and enforces no limit.
//
// The zero value is a root. A nil *Meter counts nothing. All methods are safe for concurrent use
// and never block.
type Meter struct {
	parent         *Meter
	core           Core  // the core on whose behalf Add charges the ancestors
	maxCreditBytes int64 // for each kind; see Counter.Add
	bytes          [MemoryKinds]Counter
}

// NewMeter returns a root. In it and in each meter that NewChild derives from it, the cores together
// may keep maxCreditBytes of credit for each kind. The methods of Meter do not report that credit.
func NewMeter(maxCreditBytes int64) *Meter { return &Meter{maxCreditBytes: maxCreditBytes} }

// NewChild returns a meter whose bytes also count in m and its ancestors.
func (m *Meter) NewChild() *Meter {
	if m == nil {
		return new(Meter)
	}
	return &Meter{parent: m, maxCreditBytes: m.maxCreditBytes}
}

// NewChildOnCore is like NewChild for a holder that belongs to one core, such as a connection. The
// child charges its ancestors through the credit of that core.
func (m *Meter) NewChildOnCore(core Core) *Meter { return &Meter{parent: m, core: core} }

// Add adds deltaBytes, which is negative for freed memory, to m and its ancestors. Unless m comes from
// NewChildOnCore, it writes to memory that all cores share, so callers charge whole buffers and not
// single records.
func (m *Meter) Add(kind MemoryKind, deltaBytes int64) {
	if m != nil && m.core.Count > 0 {
		m.bytes[kind].pool.Add(deltaBytes) // no other core uses m
		m.parent.AddOnCore(m.core, kind, deltaBytes)
		return
	}
	m.AddOnCore(Core{}, kind, deltaBytes)
}

// AddOnCore is like Add, but uses the credit of the given core.
func (m *Meter) AddOnCore(core Core, kind MemoryKind, deltaBytes int64) {
	for ; m != nil; m = m.parent {
		m.bytes[kind].Add(core, deltaBytes, m.maxCreditBytes)
	}
}

// SharedWrites returns the sum of Counter.SharedWrites for all kinds.
func (m *Meter) SharedWrites() (total uint64) {
	if m == nil {
		return 0
	}
	for kind := range m.bytes {
		total += m.bytes[kind].SharedWrites()
	}
	return total
}

// Bytes returns the bytes of one kind.
func (m *Meter) Bytes(kind MemoryKind) int64 { return m.sum(kind, kind) }

// TotalBytes returns the bytes of all kinds.
func (m *Meter) TotalBytes() int64 { return m.sum(0, MemoryKinds-1) }

// ConnectionBytes returns the bytes that closing the holder's connections would free.
func (m *Meter) ConnectionBytes() int64 { return m.sum(MemoryConnections, MemoryDeliveries) }

// StateBytes returns the bytes of shards, consumer groups and keys.
func (m *Meter) StateBytes() int64 { return m.sum(MemoryShards, MemoryKeys) }

// MaxStateBytes returns an upper bound of StateBytes without reading the cache lines of other cores.
func (m *Meter) MaxStateBytes() int64 { return m.upperBound(MemoryShards, MemoryKeys) }

// upperBound is like sum, but includes the credit of the cores.
func (m *Meter) upperBound(first, last MemoryKind) (total int64) {
	if m == nil {
		return 0
	}
	for kind := first; kind <= last; kind++ {
		total += m.bytes[kind].UpperBound()
	}
	return total
}

// sum returns the bytes of the kinds from first to last, inclusive.
func (m *Meter) sum(first, last MemoryKind) (total int64) {
	if m == nil {
		return 0
	}
	for kind := first; kind <= last; kind++ {
		total += m.bytes[kind].Load()
	}
	return total
}
