package broker

import (
	"bytes"
	"testing"
	"time"

	"felix/broker/internal/kafka/groups"
	"felix/client"
	"felix/netio/memnet"
)

// restoreInPlace replaces the cluster by a standalone broker a, which is restored from a backup.
func (f *testCluster) restoreInPlace(skew time.Duration, running ...string) {
	var backup bytes.Buffer
	f.must(f.brokers["a"].Backup(f.ctx, &backup))
	dir := f.t.TempDir()
	f.must(errorOf(SaveBackup(dir, &backup)))
	f.stop(running...)
	f.config("a").DataDir = f.t.TempDir()
	f.config("a").Now = func() time.Time { return time.Now().Add(skew) }
	f.must(errorOf(Restore(f.ctx, dir, f.config("a").DataDir)))
	f.addNodes("a")
}

func kafkaCaller(group string) groups.Caller {
	key := groups.Key{Tenant: DefaultName, Namespace: DefaultName, Name: group}
	return groups.Caller{Key: key, MayUse: func(string) bool { return true }}
}

// commitKafkaOffset commits an offset of the stream "orders" at broker a, which must lead all lanes.
func (f *testCluster) commitKafkaOffset(group string, offset int64) {
	b, commits := f.brokers["a"], make([]groups.Commit, 1)
	commits[0].Stream, commits[0].Offset = f.findStream(b, "orders"), offset
	f.await("the offset is committed", func() bool {
		_, err := b.kafkaGroups.Locate(f.ctx, kafkaCaller(group).Key)
		sender := groups.Sender{Generation: -1}
		return err == nil && b.kafkaGroups.Commit(f.ctx, kafkaCaller(group), sender, commits) == nil
	})
	f.must(commits[0].Err)
}

func (f *testCluster) wantKafkaOffsets(when string, want map[string]int64) {
	f.t.Helper()
	for group, offset := range want {
		var got []groups.PartitionOffset
		f.await("the offset is fetched", func() bool {
			var err error
			got, err = f.brokers["a"].kafkaGroups.Fetch(f.ctx, kafkaCaller(group), groups.Sender{Generation: -1}, nil)
			return err == nil
		})
		if len(got) != 1 || got[0].Offset != offset {
			f.t.Errorf("%s: group %s has %+v, want offset %d", when, group, got, offset)
		}
	}
}

// Broker b appends the records, and broker a coordinates the groups. The group "ahead" has committed records that the
// rollback loses, so its offset is among those that the stream skips.
func TestKafkaOffsetsAfterRollbackIgnoreClocks(t *testing.T) {
	t.Parallel()
	restore := func(skew time.Duration) func(*testCluster) {
		return func(f *testCluster) { f.restoreInPlace(skew, "a", "b", "c") }
	}
	recoverFromA := func(f *testCluster) {
		f.stop("b", "c")
		f.recover("a", "b", "c")
	}
	for _, tt := range []struct {
		name       string
		leaderSkew time.Duration
		rollBack   func(*testCluster)
	}{
		{"restore, leader ahead", 9 * time.Second, restore(0)},
		{"restore on a machine that is behind", 0, restore(-time.Hour)},
		{"recovery, leader ahead", 9 * time.Second, recoverFromA},
	} {
		memnet.Run(t, tt.name, func(t *testing.T) {
			f := newTestCluster(t, "a")
			f.config("b").Now = func() time.Time { return time.Now().Add(tt.leaderSkew) }
			f.addNodes("b", "c")
			f.moveLeadersTo("b")
			f.publishRange(f.dial("b"), 0, 10)
			f.moveLeadersTo("a")
			f.commitKafkaOffset("slow", 4)
			f.commitKafkaOffset("done", 10)
			f.commitKafkaOffset("ahead", 25)

			tt.rollBack(f)
			want := map[string]int64{"slow": 4, "done": 10, "ahead": 25}
			f.wantKafkaOffsets("after the rollback", want)
			f.publishRange(f.dial("a"), 10, 20)
			f.wantKafkaOffsets("after new records", want)

			f.restoreInPlace(0, "a")
			f.publishRange(f.dial("a"), 20, 30)
			f.stop("a")
			f.addNodes("a")
			f.wantKafkaOffsets("after a second rollback and a restart", want)
			page, err := f.dial("a").ReadPage(f.ctx, "orders", 0, 25, client.ReadOptions{})
			if f.must(err); len(page.Records) != 20 {
				t.Errorf("%d records follow the offset of the group that is ahead, want 20", len(page.Records))
			}
		})
	}
}
