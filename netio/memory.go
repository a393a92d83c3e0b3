package netio

import (
	"math"
	"sync/atomic"

	"felix/netio/flow"
)

// Memory tracks the memory that clients can make the broker hold, and compares it with a budget.
// It reads only atomic counters and is safe for concurrent use.
//
// Half of the budget is for event frames; replay rings stay within it by evicting their oldest
// records. A fixed amount is for publishes that are being processed. Receive windows and pending
// responses share the rest, except for a reserve of one eighth:
//
//	| event frames: 1/2 | publishes | windows, responses | reserve: 1/8 |
//	                                                     ^ no window grows beyond this point
//
// A window counts with its full size, because quic-go v0.65.0 cannot shrink a window and the client
// may fill it at any time.
//
// The total can still exceed the budget when subscribers that do not read hold frames that their
// rings have evicted. The Server then rejects new connections, and closes the connections with the
// most unread data or the largest windows.
type Memory struct {
	config                  MemoryConfig
	usage                   MemoryUsage
	windowAndResponseBudget atomic.Int64 // part of the budget for windows and pending responses

	encodedEventBytes atomic.Int64 // see AddEncodedEvents
	windowBytes       atomic.Int64 // sum of the granted receive windows

	windowGrowthDenied, connsClosed, connsRejected atomic.Uint64

	wakeEvictor chan struct{} // wakes the evictor; capacity 1
}

// MemoryConfig configures the memory budget.
type MemoryConfig struct {
	// BudgetBytes limits the sum of publishes, pending responses, event frames and receive windows.
	// Zero means no limit.
	BudgetBytes int64
	// FrameBytes returns the size of the event frames in subscriber queues and replay rings. It must
	// be safe for concurrent use. Nil means that there are none.
	FrameBytes func() int64
}

// MemoryUsage names the handler's budgets whose reserved bytes count towards the memory budget.
type MemoryUsage struct {
	Publishes *flow.Budget // buffers that publishes are read into
	Pages     *flow.Budget // pages of records that clients have not read yet
	Calls     *flow.Budget // request-reply payloads that clients have not read yet
}

// MemoryStats is a snapshot of a Memory. The int64 fields are in bytes.
type MemoryStats struct {
	Budget    int64 // 0 means no limit
	Publishes int64 // buffers that publishes are read into
	Pages     int64 // pending responses: pages of records and request-reply payloads
	Frames    int64 // event frames in subscriber queues, replay rings and writes
	Windows   int64 // granted receive windows, whether filled or not

	GrowthDenied        uint64 // times that a receive window was not allowed to grow
	ConnectionsClosed   uint64 // connections closed to free memory
	ConnectionsRejected uint64 // connections rejected while the budget was exceeded
}

// Held returns the number of bytes that count towards the budget.
func (m MemoryStats) Held() int64 { return m.Publishes + m.Pages + m.Frames + m.Windows }

const (
	// connWindowDivisor limits the receive window of one connection to 1/8 of the budget for all
	// windows and responses.
	connWindowDivisor = 8
	// windowReleasedSentinel is the value of connReservation.windowBytes after the window has been
	// released.
	windowReleasedSentinel = math.MinInt64
)

// NewMemory returns a Memory that sets publishBytes of the budget aside for publishes.
func NewMemory(config MemoryConfig, usage MemoryUsage, publishBytes int64) *Memory {
	m := &Memory{config: config, usage: usage, wakeEvictor: make(chan struct{}, 1)}
	m.SetPublishBytes(publishBytes)
	return m
}

// SetPublishBytes changes the part of the budget that is set aside for publishes.
func (m *Memory) SetPublishBytes(publishBytes int64) {
	budget := m.config.BudgetBytes
	m.windowAndResponseBudget.Store(max(budget-budget/2-budget/8-publishBytes, 0))
}

// AddEncodedEvents adjusts the size of the events that the handler has encoded for writes in
// progress. The handler adds the size before a write and subtracts it afterwards.
func (m *Memory) AddEncodedEvents(deltaBytes int64) { m.encodedEventBytes.Add(deltaBytes) }

// CheckBudget makes the Server close connections in the background if the budget is exceeded. It
// never blocks.
func (m *Memory) CheckBudget() {
	if !m.overBudget() {
		return
	}
	select {
	case m.wakeEvictor <- struct{}{}:
	default:
	}
}

// Stats returns the current usage and counters.
func (m *Memory) Stats() MemoryStats {
	return MemoryStats{
		Budget:              m.config.BudgetBytes,
		Publishes:           m.usage.Publishes.Held(),
		Pages:               m.responseBytes(),
		Frames:              m.frameBytes(),
		Windows:             m.windowBytes.Load(),
		GrowthDenied:        m.windowGrowthDenied.Load(),
		ConnectionsClosed:   m.connsClosed.Load(),
		ConnectionsRejected: m.connsRejected.Load(),
	}
}

func (m *Memory) responseBytes() int64 { return m.usage.Pages.Held() + m.usage.Calls.Held() }

func (m *Memory) frameBytes() int64 {
	if m.config.FrameBytes == nil {
		return m.encodedEventBytes.Load()
	}
	return m.config.FrameBytes() + m.encodedEventBytes.Load()
}

func (m *Memory) overBudget() bool {
	budget := m.config.BudgetBytes
	return budget > 0 && m.usage.Publishes.Held()+m.responseBytes()+m.windowBytes.Load()+m.frameBytes() > budget
}

// tryGrowWindow adds deltaBytes to the receive window of an authenticated connection if the budget
// allows it, and reports whether it did. It takes no locks, so a transport may call it with its own
// locks held.
func (m *Memory) tryGrowWindow(reservation *connReservation, deltaBytes uint64) bool {
	if !reservation.authenticated.Load() {
		return false
	}
	delta := int64(deltaBytes)
	if budget := m.config.BudgetBytes; budget > 0 {
		room := m.windowAndResponseBudget.Load()
		available := room - m.responseBytes() - max(m.frameBytes()-budget/2, 0)
		if m.windowBytes.Load()+delta > available || reservation.windowBytes.Load()+delta > room/connWindowDivisor {
			m.windowGrowthDenied.Add(1)
			return false
		}
	}
	return reservation.growWindow(delta)
}

// growWindow charges n more bytes of receive window to the connection. It returns false if the
// window has been released.
func (s *connReservation) growWindow(n int64) bool {
	for {
		old := s.windowBytes.Load()
		if old == windowReleasedSentinel {
			return false
		}
		if s.windowBytes.CompareAndSwap(old, old+n) {
			s.limiter.memory.windowBytes.Add(n)
			return true
		}
	}
}

// releaseWindow returns the connection's receive window to the budget. It is idempotent.
func (s *connReservation) releaseWindow() {
	n := s.windowBytes.Swap(windowReleasedSentinel)
	if n != windowReleasedSentinel {
		s.limiter.memory.windowBytes.Add(-n)
	}
}
