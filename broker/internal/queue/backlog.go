package queue

import (
	"felix/broker/internal/shard"
	"felix/wal/record"
)

// A Backlog is the work that a consumer group or a named subscription has left in one shard.
type Backlog struct {
	Unfinished  uint64        `json:"unfinished,omitzero"` // unsettled records below the requested offset
	DeadLetters uint64        `json:"dead_letters,omitzero"`
	Position    record.Offset `json:"position,omitzero"` // see Info
}

// Backlogs returns the backlog of each group that has a position in s, by name. Redriven dead letters have copies of
// their records, and count only if includeCopied is set. It runs on the loop of s.
func Backlogs(s *shard.Shard, below record.Offset, includeCopied bool) map[string]Backlog {
	gs := groupsOf(s)
	if gs == nil {
		return nil
	}
	backlogs := make(map[string]Backlog)
	for name, g := range gs.store.Groups() {
		deadLetters, _ := g.DeadLetterTotals()
		backlogs[name] = Backlog{g.CountLost(0, below, includeCopied), uint64(deadLetters), g.Position()}
	}
	return backlogs
}
