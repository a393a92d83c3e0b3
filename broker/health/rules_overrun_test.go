package health

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestFullDiskHasTheRightCauseAndAWorkingCommand(t *testing.T) {
	const gib = 1 << 30
	open := OpenTransaction{ID: "dead", Number: 3, Age: 20, ProtectedBytes: 90 * gib}
	held := Overrun{Bytes: 89 * gib, Cause: holdTransaction, RejectsPublishes: true}
	for name, test := range map[string]struct {
		change      func(*Stream, *Disk)
		wantOrder   string // each problem with its cause
		wantCommand string // of disk-full
	}{
		"no limit": {func(*Stream, *Disk) {}, "disk-full<", "stream trim"},
		"transaction that holds back retention": {func(s *Stream, _ *Disk) {
			s.OpenTransaction, s.Overrun = open, held
		}, "transaction-open< disk-full<transaction-open", "transaction abort dead --number 3"},
		"transaction without a coordinator": {func(s *Stream, _ *Disk) {
			s.OpenTransaction, s.Overrun = open, held
			s.OpenTransaction.IsCoordinatorDown = true
		}, "transaction-open< disk-full<transaction-open", "cluster status"},
		"transaction that protects a stream without limits": {func(s *Stream, _ *Disk) {
			s.OpenTransaction = open
			s.OpenTransaction.Age = hour
		}, "disk-full< transaction-open<", "transaction abort dead --number 3"},
		"transaction after the suggested trim": {func(s *Stream, _ *Disk) {
			s.OpenTransaction = OpenTransaction{ID: "short", Age: 2, ProtectedBytes: 1 << 20}
		}, "disk-full<", "stream trim"},
		"marker that waits for space": {func(s *Stream, _ *Disk) {
			s.OpenTransaction = OpenTransaction{ID: "decided", Age: minute, IsDecided: true}
		}, "disk-full< transaction-open<disk-full", "stream trim"},
		"unsettled record": {func(s *Stream, _ *Disk) {
			s.Overrun = Overrun{Bytes: 80 * gib, Cause: holdUnsettled, RejectsPublishes: true}
		}, "retention-pinned< disk-full<retention-pinned", "group ls"},
		"another program": {func(_ *Stream, d *Disk) {
			d.LiveBytes = 20 * gib
			d.LargestStreams[0].Bytes = 20 * gib
		}, "disk-full<", "du -xah"},
	} {
		t.Run(name, func(t *testing.T) {
			var c testEvaluator
			status := c.run(time.Minute, func(s *Status) {
				d := &s.Brokers[0].Disk
				d.Full, d.FreeBytes, d.LiveBytes = true, gib, 99*gib
				d.LargestStreams = []StreamUsage{{StreamName: orders, Bytes: 99 * gib, OldestRecordAge: hour}}
				test.change(&s.Streams[0], d)
			})
			var order []string
			for _, p := range status.Problems {
				order = append(order, fmt.Sprint(p.Code, "<", p.Cause))
				if p.Code == DiskFull && !strings.Contains(p.SuggestedCommand, test.wantCommand) {
					t.Errorf("the command is %q, want %q", p.SuggestedCommand, test.wantCommand)
				}
			}
			if got := strings.Join(order, " "); got != test.wantOrder {
				t.Errorf("the problems are %q, want %q", got, test.wantOrder)
			}
		})
	}
}
