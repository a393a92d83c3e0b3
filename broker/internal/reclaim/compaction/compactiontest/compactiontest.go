package compactiontest

import (
	"context"
	"sync"
	"time"

	"felix/broker/internal/reclaim/compaction"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/shardtest"
	"felix/wal/record"
)

// Start runs a cleaner with small chunks and steps until the end of the test. The broker's clock stands still, so the
// cleaner works only after Broker.Advance or in Cleaner.Compact.
func Start(b *shardtest.Broker, memoryBytes int64) *compaction.Cleaner {
	c := compaction.New(compaction.Config{
		Hosts: b.Hosts, ChunkBytes: 2 << 10, StepBytes: 8 << 10,
		MemoryBytes: func() int64 { return memoryBytes },
		BytesPerSec: func() int64 { return 1 << 50 },
		Elapsed:     func() time.Duration { return time.Duration(b.Clock.Load()) },
	})
	ctx, stop := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { c.Run(ctx) })
	b.T.Cleanup(running.Wait)
	b.T.Cleanup(stop)
	return c
}

// Updates returns a batch with a record for each pair of a key and a value. An empty value is a tombstone.
func Updates(keysAndValues ...string) *shard.Append {
	a := &shard.Append{HasAttributes: true, RecordCount: uint32(len(keysAndValues) / 2)}
	for i := 0; i < len(keysAndValues); i += 2 {
		key, value := keysAndValues[i], keysAndValues[i+1]
		a.Records = record.AppendWithMeta(a.Records, record.Meta{IsNull: value == ""}, key, true, nil, []byte(value))
	}
	return a
}
