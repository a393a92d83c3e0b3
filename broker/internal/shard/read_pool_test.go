package shard

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard/disktest"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

// openSlow starts a broker on the disk. Its rings are small, so nearly all records are read from the log.
func openSlow(t *testing.T, d *disktest.SlowDisk, streams *fakeCatalog) *broker {
	o := options{skipOwnerChecks: true, host: HostConfig{NowMicros: func() int64 { return time.Now().UnixMicro() }}}
	o.host.Limits = fanout.Limits{RingRecords: 1, MinRecords: 1, RingBytes: 4096}
	b := openBroker(t, o, durable{dir: "data", wal: wal.Options{FS: d.Disk}, streams: streams})
	t.Cleanup(d.ReleaseAll)
	return b
}

func TestBlockedBacklogReadDoesNotBlockOtherGroups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := disktest.NewSlowDisk()
		b := openSlow(t, disk, nil)
		s := b.stream(model.StreamConfig{Name: "s", Durable: true}).Shards()[0]
		b.fill(s, 0, 3000)
		var polls sync.WaitGroup
		for from := range record.Offset(3) {
			held := disk.Hold(func() {
				polls.Go(func() {
					if page, _, err := s.log.ReadAhead().Read(s.Log(), from, from+1); len(page) != 1 ||
						page[0].Offset != from {
						t.Errorf("read offset %d: %v, %v", from, page, err)
					}
				})
			})
			check(t, "reads for neighbouring claims", held, 1)
		}
		if page, _, err := s.log.ReadAhead().Read(s.Log(), 1000, 1001); len(page) != 1 {
			t.Fatal(err)
		}
		disk.ReleaseAll()
		polls.Wait()
	})
}
