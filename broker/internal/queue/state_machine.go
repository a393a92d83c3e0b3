package queue

import (
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard/changelog"
	"felix/wal/record"
)

// A stateMachine is the changelog.StateMachine of a shard's groups. queuestate.State provides the methods that apply,
// undo and save changes.
type stateMachine struct {
	*queuestate.State
	changelog   *changelog.Log
	shrinkParts func() // frees the unused capacity of the state that is not persisted
}

// MarkPartitionStale implements changelog.StateMachine. It does nothing, because the only effect of lost deliveries and
// acks is that records are delivered again.
func (m *stateMachine) MarkPartitionStale(int, record.Offset) {}

// OldestNeededOffset implements changelog.StateMachine. A rewrite skips a corrupt copy, which must not keep
// the changelog from being trimmed.
func (m *stateMachine) OldestNeededOffset() record.Offset {
	return max(m.State.OldestNeededOffset(), m.changelog.CopiedUpTo())
}

// RewriteIfLive returns a change that writes a dead letter again, or nil if the change stored at the
// given offset is not a dead letter that a group still refers to.
func (m *stateMachine) RewriteIfLive(at record.Offset, stored []byte) []byte {
	name, dead, err := queuestate.ParseDeadRecord(stored)
	if err != nil {
		return nil // another kind of change
	}
	g := m.Group(name)
	if g == nil {
		return nil
	}
	letter, _ := g.DeadLetter(dead.Offset)
	redriven, _ := g.Claim(dead.Offset)
	if letter.ChangelogCopyOffset != at && redriven.ChangelogCopyOffset != at {
		return nil
	}
	return g.AppendRelocateDeadLetter(nil, dead)
}

// OldestLiveOffset implements changelog.StateMachine.
func (m *stateMachine) OldestLiveOffset() record.Offset { return m.OldestNeededOffset() }

// LiveSize implements changelog.StateMachine.
func (m *stateMachine) LiveSize() (logBytes int64, entries int) {
	for _, g := range m.Groups() {
		_, deadLetterBytes := g.DeadLetterTotals()
		counts := g.Counts()
		logBytes += deadLetterBytes
		entries += 1 + g.InFlight() + counts.Delayed + counts.KeyBlocked
	}
	return logBytes, entries
}

// CheckChange implements changelog.StateMachine.
func (m *stateMachine) CheckChange(change []byte) error { return queuestate.CheckChange(change) }

// HasDeadlines implements changelog.StateMachine.
func (m *stateMachine) HasDeadlines() bool { return true }

// Shrink implements changelog.StateMachine.
func (m *stateMachine) Shrink() {
	m.State.Shrink()
	m.shrinkParts()
}
