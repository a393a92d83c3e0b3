package compaction_test

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/reclaim/compaction"
	"felix/netio/kafkabatch"
)

func TestStorageLimitLowersTheDirtyRatio(t *testing.T) {
	tb := newTable(t, model.Compaction{Policy: model.CleanupCompact}, 1<<20)
	value := strings.Repeat("x", 1000)
	tb.put(kafkabatch.CodecNone, "a", value, "b", value, "c", value)
	tb.compact()
	tb.put(kafkabatch.CodecNone, "a", value)

	replacement := compaction.New(compaction.Config{
		Hosts:            tb.Hosts,
		MemoryBytes:      func() int64 { return 1 << 20 },
		BytesPerSec:      func() int64 { return 1 << 50 },
		Elapsed:          func() time.Duration { return time.Duration(tb.Clock.Load()) },
		IsAtStorageLimit: func(string) bool { return true },
	})
	var running sync.WaitGroup
	defer running.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	running.Go(func() { replacement.Run(ctx) })
	tb.awaitOffsets("[1 2 3]")
}
