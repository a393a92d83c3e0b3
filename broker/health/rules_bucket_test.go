package health

import (
	"slices"
	"strings"
	"testing"
	"time"
)

func TestSeverityOfBucketProblems(t *testing.T) {
	for _, test := range []struct {
		code   Code
		bucket Bucket
		fullIn Seconds
		want   Severity // empty if there is no problem
	}{
		{BucketFailing, Bucket{FailingFor: 14, RequestError: "timeout"}, minute, ""},
		{BucketFailing, Bucket{FailingFor: hour, RequestError: "timeout"}, 2 * hour, SeveritySoon},
		{BucketFailing, Bucket{FailingFor: 15, RequestError: "timeout"}, minute, SeverityActNow},
		{BucketNotOwned, Bucket{NotOwned: "restored", IsPlanned: true}, 0, SeveritySoon},
		{BucketNotOwned, Bucket{NotOwned: "superseded"}, 0, SeverityActNow},
		{BackupStale, Bucket{BackupAge: hour, BackupInterval: hour}, 0, ""},
		{BackupStale, Bucket{BackupAge: 14 * minute, BackupInterval: 8}, 0, SeveritySoon},
		{BackupStale, Bucket{BackupAge: 15 * minute, BackupInterval: 8}, 0, SeverityActNow},
		{ObjectCorrupt, Bucket{TierCorruption: "missing"}, 0, SeverityActNow},
		{TieringStalled, Bucket{UploadError: "a single timeout"}, minute, ""},
	} {
		s := new(testEvaluator).run(10*time.Second, func(s *Status) {
			for i := range s.Brokers {
				s.Brokers[i].Bucket = test.bucket
			}
			s.Brokers[2].Disk.TimeUntilFull = test.fullIn
		})
		got := slices.DeleteFunc(s.Problems, func(p Problem) bool { return p.Code != test.code })
		if test.want == "" && len(got) > 0 || test.want != "" && (len(got) != 1 || got[0].Severity != test.want) {
			t.Errorf("%+v: got %#v", test, got)
		}
	}
}

func TestEndedTimelineIsReportedOnceBesideKeptDirectories(t *testing.T) {
	s := new(testEvaluator).run(10*time.Second, func(s *Status) {
		for i := range s.Brokers {
			s.Brokers[i].Faults = []Fault{{Code: DataKept, Text: DescribeEndedTimelines([]string{"first"})}}
		}
		s.Brokers[1].Faults = append(s.Brokers[1].Faults, Fault{Code: DataKept, Text: "kept-lane-0"})
	})
	var commands []string
	for _, p := range s.Problems {
		commands = append(commands, p.SuggestedCommand)
	}
	slices.Sort(commands)
	if !slices.Equal(commands, []string{"felix bucket release", "felix wal dump --help"}) {
		t.Errorf("got %#v", s.Problems)
	}
}

func TestFullDiskOfATieredStreamIsExplainedByTheOutage(t *testing.T) {
	for storeError, want := range map[string]string{"timeout": "felix bucket status", "": "felix stream trim"} {
		s := new(testEvaluator).run(0, func(s *Status) {
			s.Streams = []Stream{{StreamName: orders, IsTiered: true}}
			s.Brokers[1].Bucket.RequestError = storeError
			s.Brokers[0].Disk = Disk{
				Full: true, CapacityBytes: 100 << 30, LiveBytes: 90 << 30,
				LargestStreams: []StreamUsage{{StreamName: orders, Bytes: 90 << 30, OldestRecordAge: hour}},
			}
		})
		if p := s.Problems[0]; p.Code != DiskFull || !strings.HasPrefix(p.SuggestedCommand, want) {
			t.Errorf("with the error %q, got %#v", storeError, p)
		}
	}
}
