package shard

import (
	"errors"
	"strings"
	"syscall"
	"testing"

	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/broker/internal/shard/disktest"
	"felix/core"
	"felix/wal/faultfs"
)

// holdReads keeps the small disk reads of s waiting until release is called.
func holdReads(s *Shard) (release func()) {
	var turns []func()
	for range logread.Small.Limits().SlotsPerOwner {
		turns = append(turns, s.Log().Acquire(logread.Small))
	}
	return func() {
		for _, endTurn := range turns {
			endTurn()
		}
	}
}

// openColdCache returns a cache with the keys a, b and c, whose values are only on the disk.
func openColdCache(t *testing.T) (*broker, *Shard, *faultfs.Disk) {
	d := onSimulatedDisk()
	config := model.StreamConfig{Name: "c", Kind: model.KindCache, Durable: true}
	b := openBroker(t, options{cores: 2}, d)
	s := b.stream(config).Shards()[0]
	for _, key := range []string{"a", "b", "c"} {
		b.put(s, key, "value of "+key, 0)
	}
	b.on(s, func(*core.Loop) { s.changelog.WriteFullCheckpoint() }) // a checkpoint has no values
	b.close()
	b = openBroker(t, options{cores: 2}, d)
	return b, b.stream(config).Shards()[0], d.wal.FS.(*faultfs.Disk)
}

func TestCacheGetDistinguishesReadErrorsFromCorruption(t *testing.T) {
	b, s, disk := openColdCache(t)
	disk.InjectFaults(disktest.FailReads)
	check(t, "outcome of a failed read", b.get(s, "a").Outcome, model.StorageFailed)
	disk.InjectFaults(nil)
	disktest.CorruptText(t, disk, "value of b")
	check(t, "outcome of a corrupt value", b.get(s, "b").Outcome, model.PossiblyStale)
	check(t, "value after the failed read", string(b.get(s, "a").Result), "value of a")
}

func TestCacheGetThatWaitsForTheDiskOutlivesItsLog(t *testing.T) {
	for name, want := range map[string]model.Outcome{"moved": model.Succeeded, "deleted": model.StreamDeleted} {
		t.Run(name, func(t *testing.T) {
			b, s, _ := openColdCache(t)
			release := holdReads(s)
			done := make(cacheResponses, 1)
			b.on(s, func(l *core.Loop) { s.SubmitCache(l, &CacheRequest{Op: GetValue, Key: []byte("a"), Done: done}) })
			if want == model.Succeeded {
				b.moveToOtherCore(s)
			} else {
				b.delete("c")
				b.awaitLogRemoval(s)
			}
			release()
			b.eventually(s, "the response", func(*core.Loop) bool { return len(done) > 0 })
			r := <-done
			check(t, "outcome", r.Outcome, want)
			if want == model.Succeeded {
				check(t, "value", string(r.Result), "value of a")
			}
		})
	}
}

func TestExclusiveCacheScanSkipsOnlyLostValues(t *testing.T) {
	_, s, disk := openColdCache(t)
	disk.InjectFaults(disktest.FailReads)
	if _, err := openExclusive(t, s).Scan(t.Context(), func(_, _ []byte) {}); !errors.Is(err, syscall.ENOMEM) {
		t.Errorf("a scan with a failed read returned %v", err)
	}
	disk.InjectFaults(nil)
	disktest.CorruptText(t, disk, "value of b")
	var values []string
	possiblyStale, err := openExclusive(t, s).Scan(t.Context(), func(_, value []byte) {
		values = append(values, string(value))
	})
	check(t, "error", err, nil)
	check(t, "possibly stale", possiblyStale, true)
	check(t, "values", strings.Join(values, ", "), "value of a, value of c")
}

func TestCopyOfCorruptShardFailsUntilItIsTrimmed(t *testing.T) {
	d := onSimulatedDisk()
	b := openBroker(t, options{cores: 2}, d)
	s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
	for _, payload := range []string{"first record", "second record", "third record"} {
		b.publish(s, payloads(payload))
	}
	disktest.CorruptText(t, d.wal.FS.(*faultfs.Disk), "second record")
	c := NewCopy(s, FindLane(b.hosts, 1-s.LaneID()), 1)
	for _, isPermanent := range []bool{false, true} {
		_, err := c.CatchUp(t.Context(), func(int) error { return nil })
		if err == nil || !strings.Contains(err.Error(), "offset 1 is unreadable") {
			t.Fatalf("the copy returned %v", err)
		}
		check(t, "the error is permanent", errors.Is(err, ErrCannotCopy), isPermanent)
	}
	b.trim(s, 2)
	b.publish(s, payloads("fourth record")) // commits the trim
	b.moveToOtherCore(s)
}
