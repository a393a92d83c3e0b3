package health

import (
	"slices"
	"testing"
	"time"
)

func TestAdviceForSpaceNamesThePauseOfRetention(t *testing.T) {
	large := []StreamUsage{{StreamName: StreamName{Stream: "orders"}, Bytes: 90, GrowthBytesPerSec: 1, IsCompacted: true}}
	for code, change := range map[Code]func(*Broker){
		DiskFull:      func(b *Broker) { b.Disk = Disk{Full: true, CapacityBytes: 100, LargestStreams: large} },
		DiskFilling:   func(b *Broker) { b.Disk.TimeUntilFull, b.Disk.FastestGrowingStreams = hour, large },
		QuotaExceeded: func(b *Broker) { b.ThrottledTenants = []ThrottledTenant{{Tenant: "t", Quota: "stored_bytes"}} },
	} {
		var c testEvaluator
		problems := c.run(10*time.Minute, func(s *Status) {
			s.Brokers[1].Faults = []Fault{{Code: RetentionPaused}}
			change(&s.Brokers[1])
		}).Problems
		namesPause := func(p Problem) bool { return p.Code == code && p.SuggestedCommand == resumeRetentionCommand }
		if !slices.ContainsFunc(problems, namesPause) {
			t.Errorf("%s: the problems are %+v", code, problems)
		}
	}
}
