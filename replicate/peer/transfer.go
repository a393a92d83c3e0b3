package peer

import (
	"time"

	"felix/netio/tcp"
)

// TransferWindow is the shortest period over which an inbound connection is measured. The connection is slow if it has
// waited for the rest of incomplete frames during at least half of the period.
const TransferWindow = 200 * time.Millisecond

// A transferMeter reads an inbound connection, and calls onSlow at the end of each period in which it was slow. A
// frame that arrives in one piece costs no reading of the clock.
type transferMeter struct {
	conn      *tcp.Conn
	now       func() time.Time
	onSlow    func()
	isInFrame bool // a part of the current frame has arrived

	periodStart time.Time
	waited      time.Duration // in the current period
}

func (m *transferMeter) Read(b []byte) (int, error) {
	if !m.isInFrame {
		return m.conn.Read(b)
	}
	start := m.now()
	if start.Sub(m.periodStart) > 2*TransferWindow { // The connection has been idle.
		m.periodStart, m.waited = start, 0
	}
	n, err := m.conn.Read(b)
	end := m.now()
	m.waited += end.Sub(start)
	if period := end.Sub(m.periodStart); period >= TransferWindow {
		if n > 0 && m.waited >= period/2 {
			m.onSlow()
		}
		m.periodStart, m.waited = end, 0
	}
	return n, err
}
