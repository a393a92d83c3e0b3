package cluster_test

import (
	"bytes"
	"fmt"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/cluster"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/replicate"
	"felix/wal/record"
)

// withScrubber makes all lanes scrub themselves several times during each fault.
func withScrubber(w *world) { w.scrubInterval = 5 * time.Second }

// flipText changes the last byte of every occurrence of text in the segments of a lane, and returns the
// number of occurrences.
func (m *machine) flipText(lane uint64, text []byte) (count int) {
	for _, name := range m.disk.FileNames() {
		isSegment := path.Ext(name) == ".seg" || path.Ext(name) == ".compacted"
		if !isSegment || path.Dir(name) != cluster.LaneDir("lanes", lane) {
			continue
		}
		content := m.disk.ReadFile(name)
		for _, rest, ok := bytes.Cut(content, text); ok; _, rest, ok = bytes.Cut(rest, text) {
			m.disk.FlipBit(name, int64(len(content)-len(rest)-1), 7)
			count++
		}
	}
	return count
}

func (m *machine) storesText(text []byte) bool {
	return slices.ContainsFunc(m.disk.FileNames(), func(name string) bool {
		return bytes.Contains(m.disk.ReadFile(name), text)
	})
}

// awaitIntact waits until three machines store text, and no machine stores the result of flipText. It looks
// only at the disks, because a read through a broker would start the repair.
func (w *world) awaitIntact(text []byte) {
	w.t.Helper()
	flipped := slices.Clone(text)
	flipped[len(flipped)-1] ^= 1 << 7
	w.eventually("every replica is intact", func() bool {
		sleep(time.Second)
		intact := 0
		for _, m := range w.machines {
			if m.storesText(flipped) {
				return false
			}
			if m.storesText(text) {
				intact++
			}
		}
		return intact >= 3
	})
}

// corruptOldRecord changes the same old record on two of its three replicas.
func (w *world) corruptOldRecord(b *history, m *machine) {
	at := position{"long", w.rng.IntN(simShards), record.Offset(w.rng.IntN(4))}
	var payload string
	b.locked(func() { payload = b.records[at] })
	if payload == "" || w.scrubInterval == 0 {
		return
	}
	text := record.Append(nil, []byte(payload))
	if !slices.ContainsFunc(w.machines, func(m *machine) bool { return m.storesText(text) }) {
		return // the record is compressed; verifyShard would notice its loss
	}
	w.awaitIntact(text)
	lane := m.process.shard(at.stream, at.shard).LaneID()
	victims := 0
	for _, i := range w.rng.Perm(len(w.machines)) {
		if victims < 2 && w.machines[i].flipText(lane, text) > 0 {
			w.logf("%v is silently corrupted on %s", at, w.machines[i].name)
			victims++
		}
	}
	w.awaitIntact(text)
}

func TestScrubberRepairsReplicasWithoutReads(t *testing.T) {
	const stream = "unread-stream"
	for name, test := range map[string]struct {
		text            string
		shards          int
		inCatalog       bool
		includingLeader bool
	}{
		"both followers":                {text: "unread record", shards: 1},
		"leader and follower":           {text: "unread record", shards: 1, includingLeader: true},
		"more ranges than a lane lists": {text: "unread record", shards: 1000},
		"catalog":                       {text: stream, shards: 1, inCatalog: true},
		"leader of the catalog":         {text: stream, shards: 1, inCatalog: true, includingLeader: true},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, *firstSeed, func(w *world, _ *history) {
				w.bootstrap(w.machines[0])
				w.join(w.newMachine("b"))
				w.join(w.newMachine("c"))
				w.awaitStable()
				w.create(stream, uint32(test.shards))
				p := w.machines[0].process
				lane := p.shard(stream, 0).LaneID()
				for i := range test.shards {
					if s := p.shard(stream, i); s.LaneID() == lane {
						p.publish(s, singleRecord(fmt.Sprint("unread record ", i)))
					}
				}
				for range 30 {
					w.expectPublish(p.m, stream, singleRecord(strings.Repeat(".", 20<<10)), model.Appended)
				}
				sleep(3 * simPurgeAfter) // defragmentation, which would also find the corruption, has ended
				if test.inCatalog {
					lane = replicate.CatalogLane
				}
				leader, first, second := w.laneRoles(lane)
				if test.includingLeader {
					second = leader
				}
				text := []byte(test.text)
				if first.flipText(lane, text) == 0 || second.flipText(lane, text) == 0 {
					w.t.Fatal("a replica does not store the text")
				}
				w.awaitIntact(text)
				w.awaitStable()
				if len(first.process.node.Faults()) == 0 {
					w.t.Error("the repair is not reported")
				}
			}, withScrubber)
		})
	}
}

func TestLaneWithUnrecoverableRecordReplacesReplica(t *testing.T) {
	for name, lose := range map[string]func(w *world, m *machine, lane uint64){
		"lost disk": func(w *world, m *machine, _ uint64) { w.emptyDisk(nil, m) },
		"lost lane": func(w *world, m *machine, lane uint64) {
			w.kill(m)
			deleteLaneFiles(m, lane)
			w.boot(m)
		},
	} {
		t.Run(name, func(t *testing.T) {
			runScrubbedScenario(t, func(w *world, b *history) {
				w.expectPublish(w.machines[0], "long", singleRecord("unrecoverable"), model.Appended)
				b.fill(backlogRecords)
				w.restartOthers(nil)
				w.awaitStable()
				lane := w.machines[0].process.shard("long", 0).LaneID()
				for _, m := range w.machines {
					if m.flipText(lane, []byte("unrecoverable")) == 0 {
						w.t.Fatal("a replica does not store the record")
					}
				}
				sleep(30 * time.Second)
				w.awaitStable()
				_, follower, _ := w.laneRoles(lane)
				lose(w, follower, lane)
				sleep(10 * time.Second)
				w.awaitStable()
			})
		})
	}
}

// runScrubbedScenario is like runScenario with three nodes and withScrubber.
func runScrubbedScenario(t *testing.T, scenario func(*world, *history)) {
	simulate(t, *firstSeed, func(w *world, b *history) {
		w.bootstrap(w.machines[0])
		w.join(w.newMachine("b"))
		w.join(w.newMachine("c"))
		w.awaitStable()
		scenario(w, b)
	}, withScrubber)
}

func TestRecoveryPreviewReportsLostGroupState(t *testing.T) {
	runScrubbedScenario(t, func(w *world, b *history) {
		b.fill(3)
		p := w.machines[0].process
		s := p.shard("long", 0)
		create := &queue.Admin{Group: "old-group", Op: queue.Configure,
			Config: queuestate.Config{MaxInFlight: 1}}
		w.must(queuetest.Do(p.ctx, s, create))
		sleep(5 * time.Second)
		w.killTogether(w.machines[1:]...)
		expectLoss := func(want bool) {
			sleep(15 * time.Second)
			step, _, err := p.node.Recover(p.ctx, []string{"b", "c"}, true)
			w.must(err)
			intact, err := p.node.IntactOffsets(p.ctx, step)
			w.must(err)
			if _, isLost := intact[s.ID()|model.ChangelogIDBit]; isLost != want || intact[s.ID()] != 3 {
				w.t.Errorf("the preview has %d records and lost groups %v, want 3 and %v", intact[s.ID()], isLost, want)
			}
		}
		expectLoss(false)
		if p.m.flipText(s.LaneID(), []byte("old-group")) == 0 {
			w.t.Fatal("the survivor does not store the group")
		}
		expectLoss(true)
	})
}
