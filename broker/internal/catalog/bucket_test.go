package catalog

import (
	"testing"

	"felix/broker/internal/objstore/bucket"
)

func TestBucketRecordSurvivesSnapshotsButNotRestores(t *testing.T) {
	timeline := func(number uint32) bucket.Timeline { return bucket.Timeline{Number: number, Random: 0xabc} }
	want := bucket.Record{
		Timeline: timeline(3), Location: "s3://b/p", Pending: true, RestoredFrom: timeline(2), Released: timeline(1),
	}
	e := entry{Revision: 1, Op: opSetBucket, Bucket: want}
	st, err := Replay(checkEntries(t, "bucket.jsonl", [][]byte{e.encode()}))
	if err != nil {
		t.Fatal(err)
	}
	check(t, "replayed record", st.Bucket(), want)
	st, err = RestoreStandalone(st.snapshot().encode(), Entropy{}, nil)
	if err != nil {
		t.Fatal(err)
	}
	check(t, "restored record", st.Bucket(), bucket.Record{Location: "s3://b/p", RestoredFrom: timeline(3), Released: timeline(1)})
}
