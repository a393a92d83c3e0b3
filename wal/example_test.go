package wal_test

import (
	"fmt"
	"os"
	"time"

	"felix/wal"
	"felix/wal/record"
)

// sink receives completions on the owner's event loop.
type sink struct{ durable record.Offset }

func (s *sink) OnDurable(_ uint64, upTo record.Offset, _ uint64, err error) {
	if err == nil {
		s.durable = upTo
	}
}

// The owner appends, commits and drains. Here the example's goroutine acts as the event loop, and a
// channel wakes it.
func ExampleOpen() {
	dir, err := os.MkdirTemp("", "lane")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)
	wake := make(chan struct{}, 1)
	lane, _, err := wal.Open(dir, wal.Options{Lane: 1, Now: time.Now, SegmentBytes: 1 << 20, Notify: func() {
		select {
		case wake <- struct{}{}:
		default:
		}
	}})
	if err != nil {
		panic(err)
	}
	const shard, token = 42, 7
	records := record.Append(record.Append(nil, []byte("one")), []byte("two"))
	batch := wal.Batch{Kind: wal.KindRecords, Shard: shard, Base: 0, Count: 2,
		Time: time.Now().UnixMicro(), Records: records}
	if _, err := lane.Append(&batch, wal.OnCommit, token); err != nil {
		panic(err)
	}
	lane.Commit()
	var s sink
	for lane.Drain(&s) == 0 {
		<-wake
	}
	fmt.Println("durable up to", s.durable)

	reader := lane.NewReaderOffCore(shard, 0)
	batches, err := reader.Read(wal.ReadLimits{})
	if err != nil {
		panic(err)
	}
	for p := range record.All(batches[0].Records) {
		fmt.Println(string(p))
	}
	reader.Close()
	if err := lane.Close(); err != nil {
		panic(err)
	}
	// Output:
	// durable up to 2
	// one
	// two
}
