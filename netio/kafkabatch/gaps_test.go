package kafkabatch

import (
	"encoding/binary"
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// describeOffsets returns the first offset, the last offset and the offsets of the records of each batch.
func describeOffsets(t *testing.T, batches []byte) string {
	var texts []string
	for len(batches) > 0 {
		var b kmsg.RecordBatch
		if err := b.ReadFrom(batches); err != nil {
			t.Fatal(err)
		}
		batches = batches[leaderEpochAt+b.Length:]
		var offsets []int64
		for range b.NumRecords {
			size, n := binary.Varint(b.Records)
			var r kmsg.Record
			if err := r.ReadFrom(b.Records[:n+int(size)]); err != nil {
				t.Fatal(err)
			}
			b.Records = b.Records[n+int(size):]
			offsets = append(offsets, b.FirstOffset+int64(r.OffsetDelta))
		}
		texts = append(texts, fmt.Sprintf("%x-%x%x", b.FirstOffset, b.FirstOffset+int64(b.LastOffsetDelta), offsets))
	}
	return strings.Join(texts, " ")
}

func TestEncoderLeavesGapsInOffsets(t *testing.T) {
	for _, test := range []struct {
		offsets []int64
		want    string
	}{
		{[]int64{3, 4, 0x900}, "3-900[3 4 900]"},
		{[]int64{1, 0x7fffffff, 0x80000000}, "1-7fffffff[1 7fffffff] 80000000-80000000[80000000]"},
		{[]int64{1 << 32}, "100000000-100000000[100000000]"},
	} {
		var e Encoder
		e.Begin(nil, 1, -1)
		bound := e.Len()
		for _, offset := range test.offsets {
			e.SkipTo(offset)
			bound = e.Len() + maxRecordOverheadBytes
			e.Add(nil, false, 0)
		}
		e.SkipTo(1 << 40) // a record that is not added must not move the consumer
		batches := e.Finish()
		if len(batches) > bound {
			t.Errorf("%s: the size is %d after a bound of %d", test.want, len(batches), bound)
		}
		if got := describeOffsets(t, batches); got != test.want {
			t.Errorf("got %s, want %s", got, test.want)
		}
	}
}
