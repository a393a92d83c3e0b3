package peer

import "time"

// TransferWindow is the shortest period over which an inbound connection is measured. The connection is slow if it has
// waited for the rest of incomplete frames during at least half of the period.
const TransferWindow = 200 * time.Millisecond

// A transferMeter calls onSlow at the end of each period in which an inbound connection was slow.
type transferMeter struct {
	now    func() time.Time
	onSlow func()

	periodStart time.Time
	waitStart   time.Time     // zero unless the receiver waits
	waited      time.Duration // in the current period
}

// beginWait records that the receiver needs more of the current frame. A repeated call has no effect.
func (m *transferMeter) beginWait() {
	if !m.waitStart.IsZero() {
		return
	}
	m.waitStart = m.now()
	if m.waitStart.Sub(m.periodStart) > 2*TransferWindow { // The connection has been idle.
		m.periodStart, m.waited = m.waitStart, 0
	}
}

// endWait records that data has arrived.
func (m *transferMeter) endWait() {
	end := m.now()
	m.waited += end.Sub(m.waitStart)
	m.waitStart = time.Time{}
	if period := end.Sub(m.periodStart); period >= TransferWindow {
		if m.waited >= period/2 {
			m.onSlow()
		}
		m.periodStart, m.waited = end, 0
	}
}
