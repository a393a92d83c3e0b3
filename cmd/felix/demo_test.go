package main

import (
	"encoding/json"
	"strings"
	"testing"
	"time"
)

func TestDemo(t *testing.T) {
	f := &fixture{t: t}
	text := f.mustRun("", "demo", "--records", "8000")
	for _, want := range []string{
		"A durable stream (on_commit: an ack means on disk), ",
		"\nOne at a time: 1,000 records of 256 B\n  ack ",
		"\nUnder load: 8,000 records of 256 B from 64 publishers with 64 in flight each\n  rate  ",
		"\n  acknowledged  9,000\n", "\n  delivered     9,000\n", "\n  lost          0\n",
		"\n  duplicated    0\n", "\n  out of order  0\n",
		"\nA work queue: 2,000 jobs, one worker killed on its job number 501\n",
		"\n  acked by other workers      1,500, in ", "\n  lost                        0\n", " pub orders hello\n",
	} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is missing in:\n%s", want, text)
		}
	}
	var r demoResult
	if err := json.Unmarshal([]byte(f.mustRun("", "demo", "--records", "4032", "--memory", "-o", "json")), &r); err != nil {
		t.Fatal(err)
	}
	if r.StorageKind != "memory" || r.FsyncMode != "" || r.LoadPhaseRecords != 4032 || r.AckedRecords != 5032 || r.DeliveredRecords != 5032 || r.failureCount() != 0 || r.RecordsPerSecond <= 0 || r.SerialAckLatency.P50Micros <= 0 || r.SerialEndToEndLatency.MaxMicros < r.SerialEndToEndLatency.P50Micros || r.QueueDemo == nil || r.QueueDemo.AckedByKilledWorker != demoJobsBeforeKill || r.QueueDemo.RedeliveredJobs == 0 {
		t.Errorf("%+v", r)
	}
}

// TestDemoDetectsFaults feeds each kind of faulty record to the demo's checks.
func TestDemoDetectsFaults(t *testing.T) {
	const perPublisher = 4 * demoKeysPerPublisher
	type got struct {
		number int
		shard  uint32
		offset uint64
	}
	// correctRun returns a run without faults, with all records on shard 0.
	correctRun := func() (d *demoRun, records []got) {
		d = newDemoRun(nil, perPublisher)
		d.startTime = time.Now()
		for n := range d.ackedPositions {
			d.ackedPositions[n] = recordPosition{true, 0, uint64(n)}
			records = append(records, got{n, 0, uint64(n)})
		}
		return d, records
	}
	feed := func(d *demoRun, records []got) *demoResult {
		payload := make([]byte, demoPayloadBytes)
		for _, r := range records {
			d.fillPayload(payload, r.number, d.startTime)
			d.checkRecord(r.shard, r.offset, payload)
		}
		d.compareAckedWithReceived()
		return &d.result
	}
	check := func(name string, r *demoResult, want demoResult) {
		t.Helper()
		if r.LostRecords != want.LostRecords || r.DuplicatedRecords != want.DuplicatedRecords || r.OutOfOrderRecords != want.OutOfOrderRecords || r.RejectedRecords != want.RejectedRecords || r.CorruptRecords != want.CorruptRecords {
			t.Errorf("%s: lost %d, duplicated %d, out of order %d, rejected %d, corrupt %d", name, r.LostRecords, r.DuplicatedRecords, r.OutOfOrderRecords, r.RejectedRecords, r.CorruptRecords)
		}
	}
	d, records := correctRun()
	check("all right", feed(d, records), demoResult{})
	d, records = correctRun()
	check("one lost", feed(d, records[1:]), demoResult{LostRecords: 1})
	d, records = correctRun()
	check("one twice", feed(d, append(records, records[7])), demoResult{DuplicatedRecords: 1})
	d, records = correctRun()
	records[3], records[3+demoKeysPerPublisher] = records[3+demoKeysPerPublisher], records[3]
	check("two of a key swapped", feed(d, records), demoResult{OutOfOrderRecords: 1})
	d, records = correctRun()
	records[3], records[4] = records[4], records[3]
	check("two of different keys swapped", feed(d, records), demoResult{})
	d, records = correctRun()
	d.ackedPositions[5] = recordPosition{}
	check("one rejected", feed(d, append(records[:5:5], records[6:]...)), demoResult{RejectedRecords: 1})
	d, records = correctRun()
	records[9].offset++
	check("one elsewhere", feed(d, records), demoResult{CorruptRecords: 1})
	d, records = correctRun()
	d.checkRecord(0, 0, []byte("nonsense"))
	check("one unreadable", feed(d, records), demoResult{CorruptRecords: 1})

	payload := make([]byte, demoPayloadBytes)
	fillDemoPayload(payload, 12, 3, 45)
	if number, sequence, at, ok := readDemoPayload(payload); !ok || number != 12 || sequence != 3 || at != 45 {
		t.Errorf("read back %d, %d, %d, %v", number, sequence, at, ok)
	}
	for i := range payload {
		payload[i] ^= 1
		if _, _, _, ok := readDemoPayload(payload); ok {
			t.Errorf("a flipped bit in byte %d is not seen", i)
		}
		payload[i] ^= 1
	}
}
