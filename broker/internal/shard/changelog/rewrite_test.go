package changelog_test

import (
	"fmt"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/changelog"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// A liveTally is a tally whose first change stays live, so that a rewrite must copy it.
type liveTally struct {
	*tally
	changelog *changelog.Log
	attempts  int // the number of calls of RewriteIfLive
}

func (f *liveTally) OldestLiveOffset() record.Offset   { return f.changelog.CopiedUpTo() }
func (f *liveTally) OldestNeededOffset() record.Offset { return f.changelog.CopiedUpTo() }

func (f *liveTally) RewriteIfLive(_ record.Offset, change []byte) []byte {
	f.attempts++
	return change
}

// A rewrite does not repeat a step until the lane has space for its copy. Each step wakes the loop, so two rewrites
// that repeated their steps would keep the core busy.
func TestRewriteWaitsWhileLaneIsBusy(t *testing.T) {
	const changeBytes = 100
	const batchBytes = changeBytes + changelog.HeaderBytes + wal.MaxBatchOverheadBytes
	// A batch also needs space for the clock, so batchBytes is not enough.
	for _, freeBytes := range []int64{0, batchBytes} {
		t.Run(fmt.Sprint(freeBytes), func(t *testing.T) {
			var machine *liveTally
			setup := func(h *shard.Host) {
				h.RegisterOffCore(shard.KeyService, shard.Service{Attach: func(s *shard.Shard) shard.Attachment {
					machine = &liveTally{tally: newTally(), changelog: s.Changelog()}
					s.Changelog().Attach(changelog.KindCache, machine)
					return nil
				}})
				h.RegisterOffCore(shard.GroupService, shard.Service{})
			}
			d := shardtest.Durable{Dir: t.TempDir(), WAL: wal.Options{SegmentBytes: 256 << 10}}
			b := shardtest.Open(t, shardtest.Options{Setup: setup}, d)
			s := b.Stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
			done := make(chan model.Outcome, 1)
			b.On(s, func(l *core.Loop) {
				s.Changelog().Submit(l, &put{s.Changelog(), changeBytes, false, func(o model.Outcome) { done <- o }})
			})
			shardtest.Check(t, "outcome", <-done, model.Appended)
			b.On(s, func(*core.Loop) { s.Changelog().WriteFullCheckpoint() })
			b.Fill(s, 0, 1) // waits for the writes of the checkpoint
			log := s.Log().WAL()
			b.Eventually(s, "the lane has its next segment", func(*core.Loop) bool { return log.StatsOffCore().HasNextSegment })

			var heldBytes int64
			b.On(s, func(*core.Loop) {
				for log.Reserve(1, false) == nil {
					heldBytes++
				}
				log.Unreserve(freeBytes)
				heldBytes -= freeBytes
				s.Changelog().QueueRewrite()
			})
			b.Eventually(s, "the first step ends", func(*core.Loop) bool { return machine.attempts > 0 })
			for range 5 {
				b.On(s, func(l *core.Loop) {
					b.Hosts[0].Changelogs.Poll(l)
					shardtest.Check(t, "a step is running", s.Changelog().IsCopying(), false)
					shardtest.Check(t, "attempts", machine.attempts, 1)
				})
			}

			b.On(s, func(*core.Loop) { log.Unreserve(heldBytes) })
			b.Eventually(s, "the rewrite ends", func(*core.Loop) bool { return s.Changelog().Stats().CoreRewrites == 0 })
			b.On(s, func(*core.Loop) { shardtest.Check(t, "start of the log", s.Changelog().StartOffset(), 1) })
		})
	}
}
