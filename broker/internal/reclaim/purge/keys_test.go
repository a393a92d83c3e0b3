package purge

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"felix/broker/api"
	"felix/broker/internal/shard"
)

func TestFailedAndPausedShardsDoNotStopOtherPasses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const corrupt, paused, healthy = 7, 7, 8 // the first seven shards are corrupt
		var shards []*shard.Shard
		for range healthy + 1 {
			shards = append(shards, new(shard.Shard))
		}
		var compacted []int
		pauses := 10 * maxPassAttempts
		err := forcePasses(t.Context(), shards, func(_ context.Context, s *shard.Shard) error {
			i := slices.Index(shards, s)
			if i < corrupt {
				return fmt.Errorf("shard %d", i)
			}
			if i == paused && pauses > 0 {
				pauses--
				return shard.ErrHistoryPaused
			}
			compacted = append(compacted, i)
			return nil
		})
		const want = "shard 0; shard 1; shard 2; shard 3; shard 4; and 2 more"
		if fmt.Sprint(err) != want || !slices.Equal(compacted, []int{healthy, paused}) {
			t.Errorf("compacted %v with error %v", compacted, err)
		}
	})
}

func TestShardsThatNoBrokerServedAreReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, _ := newCluster(t)
		a.coverage = LaneCoverage{1: true, 2: false}
		b.coverage = LaneCoverage{1: false, 2: false}
		a.purge(t)
		a.wantState(t, api.PurgeIncomplete)
		if got := a.latestPurge().Brokers[0].Error; !strings.Contains(got, "lane 2") {
			t.Errorf("the error is %q", got)
		}
		b.coverage[2] = true
		a.purge(t)
		a.wantState(t, api.PurgeDone)
	})
}

func TestReplacementCoversTheStreamsOfTheRunningPurge(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a, b, _ := newCluster(t)
		b.gate = make(chan struct{})
		a.purgeStream(t, 7)
		a.purgeStream(t, 7)
		a.purgeStream(t, 8)
		close(b.gate)
		a.wantState(t, api.PurgeDone)
		a.purgeStream(t, 9)
		if want := []uint64{7, 7, AllStreams, 9}; !slices.Equal(b.keyCalls, want) {
			t.Errorf("compacted the streams %v, want %v", b.keyCalls, want)
		}
	})
}
