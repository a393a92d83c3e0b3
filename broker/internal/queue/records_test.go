package queue

import (
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/disktest"
	"felix/broker/internal/shard/logread"
	"felix/broker/internal/shard/shardtest"
	"felix/core"
	"felix/wal/record"
)

// pointReadOverheadBytes is how much a read of one record may read in addition to its batch.
const pointReadOverheadBytes = 16 << 10

func TestPointReadsReadOnlyTheirBatch(t *testing.T) {
	const jobs, jobBytes = 1200, 4 << 10
	disk := disktest.NewSlowDisk()
	b := &broker{shardtest.OpenSlow(t, disk, nil, withLimits(Limits{}).Setup)}
	s := b.Stream(model.StreamConfig{Name: "jobs", Durable: true}).Shards()[0]
	for range 20 {
		b.PublishPipelined(jobs/20, func(int) *shard.Append {
			a := shardtest.Payloads(strings.Repeat("j", jobBytes))
			a.Shard = s
			return a
		})
	}
	must(b.T, s, &Admin{Op: Seek, Start: record.Start{Kind: record.StartEarliest}})
	claimed := must(b.T, s, &Poll{MaxRecords: 100})
	claimed.Release()
	must(b.T, s, &Settle{Op: DeadLetter, Offset: 50})
	must(b.T, s, &Settle{Op: Nack, Offset: 10})
	must(b.T, s, &Member{Op: ReturnClaims, Claims: []queuestate.RecordRange{{From: 20, To: 21, Attempts: 1}},
		DeliveryID: claimed.DeliveryID})
	b.Close()
	b = &broker{shardtest.OpenSlow(t, disk, b.Catalog, withLimits(Limits{}).Setup)}
	s = b.Stream(model.StreamConfig{Name: "jobs"}).Shards()[0]

	poll := func(offset record.Offset, attempts uint16) {
		r := must(b.T, s, &Poll{MaxRecords: 1})
		defer r.Release()
		list, err := r.RecordsOffCore(nil, logread.MaxPageBytes, 0)
		if len(list) != 1 || list[0].Offset != offset || list[0].Attempts != attempts {
			t.Fatalf("poll for offset %d: claims %v, %v", offset, r.Claims, err)
		}
	}
	for _, c := range []struct {
		name       string
		batchBytes int64
		read       func()
	}{
		{"retried job", jobBytes, func() { poll(10, 2) }},
		{"returned job", jobBytes, func() { poll(20, 1) }},
		{"new dead letter", jobBytes, func() { must(b.T, s, &Settle{Op: DeadLetter, Offset: 30}) }},
		{"redriven job", jobBytes, func() {
			must(b.T, s, &Admin{Op: Redrive, Offset: 50})
			poll(50, 1)
		}},
	} {
		if read := disk.BytesReadBy(c.read); read < c.batchBytes || read > c.batchBytes+pointReadOverheadBytes {
			t.Errorf("%s: read %d bytes for a batch of %d", c.name, read, c.batchBytes)
		}
	}
}

func TestGroupThatKeepsUpReadsFromMemory(t *testing.T) {
	b := openBroker(t, withLimits(Limits{}), shardtest.Durable{Dir: t.TempDir()})
	s := b.Stream(model.StreamConfig{Name: "jobs", Durable: true}).Shards()[0]
	checkInMemory := func(what string, r *Poll) {
		t.Helper()
		shardtest.Check(t, what+": claims", len(r.Claims), 1)
		shardtest.Check(t, what+": needs the disk", r.NeedsDiskRead, false)
		r.Release()
	}
	for next := record.Offset(0); next < 6; next += 2 {
		waiting := submitGroup(t, s, &Poll{MaxRecords: 1, Wait: true})
		b.Eventually(s, "a waiting poll", func(*core.Loop) bool { return len(groupsOf(s).waiting.byGroup) > 0 })
		b.advanceGroups(s, 10*time.Second)
		b.Eventually(s, "an empty ring", func(*core.Loop) bool { return s.Ring().MemoryBytes() == 0 })
		b.Publish(s, shardtest.Payloads("small"))
		checkInMemory("after a long wait", waitGroup(t, waiting))
		b.advanceGroups(s, 10*time.Second)
		b.Publish(s, shardtest.Payloads(strings.Repeat("x", 300<<10)))
		b.advanceGroups(s, 10*time.Second)
		must(t, s, &Settle{Op: Nack, Offset: next})
		checkInMemory("redelivery", must(t, s, &Poll{MaxRecords: 1}))
		checkInMemory("after a slow job", must(t, s, &Poll{MaxRecords: 1}))
		must(t, s, &Settle{Op: Ack, Offset: next})
		must(t, s, &Settle{Op: Ack, Offset: next + 1})
	}
}
