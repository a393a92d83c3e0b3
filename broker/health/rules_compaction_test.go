package health

import (
	"math"
	"strings"
	"testing"
	"time"
)

func TestStallOfAnIdleStreamReachesOtherBrokers(t *testing.T) {
	report := func(stall CompactionStall) *Report {
		return &Report{Streams: []Stream{{StreamName: orders, Shards: make([]Shard, 4), CompactionStall: stall}}}
	}
	for cause, want := range map[string]string{
		StallFailing: "bad checksum", StallPaused: "felix shard moves ls", StallSlow: "cleaner_memory_bytes on b",
	} {
		merged := Merge(report(CompactionStall{ShardCount: 1, Broker: "a", DueFor: minute}),
			report(CompactionStall{ShardCount: 2, Broker: "b", DueFor: hour, Cause: cause,
				Error: "bad checksum"}).Summary())
		p := new(testEvaluator).run(time.Minute, func(s *Status) { s.Streams = merged.Streams }).Problems[0]
		text := strings.Join(p.Evidence, "\n") + p.Advice + p.SuggestedCommand
		if !strings.Contains(text, want) || !strings.Contains(text, "3 of 4") {
			t.Errorf("%s: %#v", cause, p)
		}
	}
}

func TestDiskAdviceKeepsTheValuesOfCompactedStreams(t *testing.T) {
	for _, isFull := range []bool{false, true} {
		s := new(testEvaluator).run(time.Minute, func(s *Status) {
			d := &s.Brokers[0].Disk
			d.Full, d.FreeBytes = isFull, 1<<30
			d.LargestStreams = []StreamUsage{{
				StreamName: orders, IsCompacted: true, Bytes: 90 << 30, OldestRecordAge: hour,
				GrowthBytesPerSec: 1 << 20, RetentionHeadroomBytes: math.Inf(1),
			}}
			d.ForecastUsage(d.LargestStreams, 0)
		})
		p := s.Problems[0]
		if p.SuggestedCommand != "felix storage purge orders" || strings.Contains(p.Advice, "retention") {
			t.Errorf("%#v", p)
		}
	}
}
