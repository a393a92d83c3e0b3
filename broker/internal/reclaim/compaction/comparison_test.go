package compaction

import (
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/wal/record"
)

// The key has moved from shard 0 to shard 1. Shard 0 has marked the growth at offset 10.
func TestClockOfNewShardCannotSupersedeLateUpdate(t *testing.T) {
	const skew, hash = 20 * time.Second, 1
	history := model.KeyHistory{Routing: record.RoutingModulo, Growths: []model.Growth{{FromShards: 1, ToShards: 2}}}
	oldShard := routing{KeyHistory: history, shard: 0, starts: []record.Offset{10}, skew: skew}
	newShard := routing{KeyHistory: history, shard: 1, starts: []record.Offset{0}, skew: skew}
	for _, tt := range []struct {
		name         string
		offset       record.Offset // in the old shard
		newerBy      time.Duration // the record of the new shard, according to the two clocks
		isSuperseded bool
	}{
		{"before the growth", 9, time.Millisecond, true},
		{"late, within the skew", 10, skew - time.Second, false},
		{"late, beyond the skew", 10, skew + time.Second, true},
	} {
		old := oldShard.versionOf(hash, tt.offset, record.Meta{}, 0)
		moved := newShard.versionOf(hash, 0, record.Meta{}, tt.newerBy.Microseconds())
		if got := moved.supersedes(old); got != tt.isSuperseded {
			t.Errorf("%s: %+v supersedes %+v: %t", tt.name, moved, old, got)
		}
	}
}
