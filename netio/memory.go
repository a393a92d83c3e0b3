package netio

import (
	"sync"
	"sync/atomic"

	"felix/netio/flow"
)

// Memory charges connections and their receive windows to a tree of meters, and holds the state of
// the evictor. flow.MemoryLimit has the rules for sharing the budget. Memory is safe for concurrent
// use.
//
// A window counts with its full size, because quic-go v0.65.0 cannot shrink a window and the client
// may fill it at any time. The windows of TCP connections are socket buffers, which are not part of
// the resident memory but count in a cgroup.
type Memory struct {
	config          MemoryConfig
	unauthenticated *flow.Meter // takes the place of a tenant for connections that have none yet

	// exhausted is true if the evictor's last pass left the budget exceeded.
	exhausted atomic.Bool

	windowGrowthDenied, connsClosed atomic.Uint64
}

// MemoryConfig configures a Memory. The zero value counts nothing and has no limit.
type MemoryConfig struct {
	// Process is the root of the meters.
	Process *flow.Meter
	// Limit is the limit of Process. Nil means no limit.
	Limit *flow.MemoryLimit
	// WeighDeliveries calls add with an estimate of the event frames that each subscription holds.
	// Subscriptions share frames, so frames are charged to their tenant only, and the evictor divides
	// them among the connections in proportion to these estimates. It may be nil.
	WeighDeliveries func(add func(c *Conn, tenant *flow.Meter, bytes int64))
	// OnEvict is called before a connection is closed because of its tenant's memory, and returns
	// the tenant's name for the log. It may be nil.
	OnEvict func(tenant *flow.Meter) string
}

// MemoryStats is a snapshot of a Memory.
type MemoryStats struct {
	Budget int64                   // in bytes; 0 means no limit
	Bytes  [flow.MemoryKinds]int64 // indexed by flow.MemoryKind

	GrowthDenied      uint64 // times that a receive window was not allowed to grow
	ConnectionsClosed uint64 // connections closed to free memory
}

// Held returns the number of bytes that count towards the budget.
func (m MemoryStats) Held() (total int64) {
	for _, bytes := range m.Bytes {
		total += bytes
	}
	return total
}

const (
	// connWindowDivisor limits the growth of one connection's receive window to 1/64 of the budget,
	// which is 1/8 of the memory for all windows.
	connWindowDivisor = 64
	// unauthenticatedDivisor gives the memory of unauthenticated connections as a fraction of the budget.
	unauthenticatedDivisor = 4

	// unauthenticatedConnBytes is charged for a new connection, and connBytes plus the initial
	// receive window once it has authenticated. They cover the state of TLS and QUIC, the buffers
	// for TLS records, and the stacks of the connection's goroutines.
	unauthenticatedConnBytes = 32 << 10
	connBytes                = 48 << 10
)

// NewMemory returns a Memory without connections.
func NewMemory(config MemoryConfig) *Memory {
	return &Memory{config: config, unauthenticated: config.Process.NewChild()}
}

// CheckBudget makes the Server close connections in the background if the budget is exceeded. It
// never blocks.
func (m *Memory) CheckBudget() {
	if m.config.Limit.IsOverBudget() {
		m.config.Limit.Signal()
	}
}

// IsExhausted reports whether the budget is exceeded and closing connections cannot change that.
// Tenants that already have a few connections then cannot open further streams. It never blocks.
func (m *Memory) IsExhausted() bool {
	m.CheckBudget()
	return m.exhausted.Load() && m.config.Limit.FreeBytes() < 0
}

// Stats returns the current usage and counters.
func (m *Memory) Stats() MemoryStats {
	stats := MemoryStats{
		Budget:            m.config.Limit.BudgetBytes(),
		GrowthDenied:      m.windowGrowthDenied.Load(),
		ConnectionsClosed: m.connsClosed.Load(),
	}
	for kind := range flow.MemoryKinds {
		stats.Bytes[kind] = m.config.Process.Bytes(kind)
	}
	return stats
}

// unauthenticatedLimitBytes returns the memory of unauthenticated connections above which the
// evictor closes the largest of them.
func (m *Memory) unauthenticatedLimitBytes() int64 {
	return m.config.Limit.BudgetBytes() / unauthenticatedDivisor
}

// A connMemory holds the meters of one connection, and the charges for the connection itself. These
// charges go to the first tenant that authenticates on it. It is safe for concurrent use, and never
// calls a transport while it holds its lock.
type connMemory struct {
	memory *Memory

	mu          sync.Mutex
	meters      map[*flow.Meter]*flow.Meter // keyed by the meter of the tenant
	owner       *flow.Meter                 // the key of the meter that has fixedBytes and windowBytes
	fixedBytes  int64
	windowBytes int64 // growth of the receive window beyond its initial size
	released    bool
}

// init charges a new connection.
func (c *connMemory) init(memory *Memory) {
	c.memory, c.owner = memory, memory.unauthenticated
	c.meters = map[*flow.Meter]*flow.Meter{c.owner: c.owner.NewChild()}
	c.addFixed(unauthenticatedConnBytes)
}

// addFixed changes the fixed costs of the connection.
func (c *connMemory) addFixed(deltaBytes int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.released {
		return
	}
	c.fixedBytes += deltaBytes
	c.meters[c.owner].Add(flow.MemoryConnections, deltaBytes)
	m := c.memory
	if deltaBytes <= 0 || m.config.Limit == nil {
		return
	}
	if m.unauthenticated.ConnectionBytes() > m.unauthenticatedLimitBytes() {
		m.config.Limit.Signal()
	}
	m.config.Limit.Check(c.owner)
}

// meterFor returns the connection's meter for a tenant. The first tenant takes over the charges for
// the connection, which then include its initial window.
func (c *connMemory) meterFor(core flow.Core, tenant *flow.Meter, initialWindowBytes int64) *flow.Meter {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.meters[tenant] == nil {
		c.meters[tenant] = tenant.NewChildOnCore(core)
	}
	if c.owner == c.memory.unauthenticated && !c.released {
		c.meters[c.owner].Add(flow.MemoryConnections, -c.fixedBytes)
		delete(c.meters, c.owner)
		c.owner = tenant
		c.fixedBytes += connBytes - unauthenticatedConnBytes + initialWindowBytes
		c.meters[tenant].Add(flow.MemoryConnections, c.fixedBytes)
	}
	return c.meters[tenant]
}

// tryGrowWindow adds deltaBytes to the receive window of an authenticated connection if the budget
// allows it, and reports whether it did. A transport may call it with its own locks held.
func (c *connMemory) tryGrowWindow(deltaBytes int64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.released || c.owner == c.memory.unauthenticated {
		return false
	}
	limit := c.memory.config.Limit
	tooLarge := limit != nil && c.windowBytes+deltaBytes > limit.BudgetBytes()/connWindowDivisor
	if tooLarge || !limit.AllowsWindow(c.owner, deltaBytes) {
		c.memory.windowGrowthDenied.Add(1)
		return false
	}
	c.windowBytes += deltaBytes
	c.meters[c.owner].Add(flow.MemoryWindows, deltaBytes)
	return true
}

// release removes the charges for the connection itself. It is called once.
func (c *connMemory) release() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.released = true
	c.meters[c.owner].Add(flow.MemoryConnections, -c.fixedBytes)
	c.meters[c.owner].Add(flow.MemoryWindows, -c.windowBytes)
}

// eachMeter calls visit for each tenant of the connection. visit must not block.
func (c *connMemory) eachMeter(visit func(tenant, meter *flow.Meter)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for tenant, meter := range c.meters {
		visit(tenant, meter)
	}
}

// Meter returns the meter for the memory that the connection holds on behalf of one tenant, whose
// meter is the argument. The streams of a QUIC connection can belong to different tenants. The first
// tenant is also charged for the connection itself, and only then can its receive window grow.
func (c *Conn) Meter(tenant *flow.Meter) *flow.Meter {
	return c.reservation.memory.meterFor(c.FlowCore(), tenant, int64(c.server.limits.Load().InitialConnWindowBytes))
}

// FlowCore returns the connection's core in the form that package flow uses.
func (c *Conn) FlowCore() flow.Core {
	return flow.Core{Index: int(c.Core()), Count: len(c.server.config.Group.Loops())}
}

// AddFixedBytes charges memory that belongs to no particular tenant, such as a stream that has not
// authenticated, to the connection itself. deltaBytes is negative for freed memory.
func (c *Conn) AddFixedBytes(deltaBytes int64) { c.reservation.memory.addFixed(deltaBytes) }
