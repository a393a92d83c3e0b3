package main

import (
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestKafkaOracleDetectsViolations(t *testing.T) {
	const group = "g"
	at := func(number int32, offset int64) *kgo.Record {
		r := kafkaRecordID{producer: 1, number: number}.record()
		r.Offset = offset
		return r
	}
	readBack := func(more ...*kgo.Record) func(*kafkaOracle) {
		return func(o *kafkaOracle) { o.checkLog(0, append([]*kgo.Record{at(0, 0), at(1, 1)}, more...)) }
	}
	fetch := func(offsets ...int64) func(*kafkaOracle) {
		return func(o *kafkaOracle) {
			for _, offset := range offsets {
				floors := o.committedOffsets(group)
				fetched := floors
				fetched[0] = offset
				o.onOffsetsFetched(group, floors, fetched)
			}
		}
	}
	consume := func(r *kgo.Record, floor int64) func(*kafkaOracle) {
		return func(o *kafkaOracle) { o.onConsumed(group, r, floor) }
	}
	poll := func(err error) func(*kafkaOracle) {
		return func(o *kafkaOracle) { o.onError("poll", fmt.Errorf("wrapped: %w", err)) }
	}
	withoutHeaders := at(3, 3)
	withoutHeaders.Headers = nil

	// Each case starts with three acknowledged records, of which the group has consumed two and committed one.
	for _, test := range []struct {
		name string
		act  func(*kafkaOracle)
		want string // part of the violation, or "" for none
	}{
		{"complete log", readBack(at(2, 2)), ""},
		{"lost record", readBack(), "is lost"},
		{"replaced record", readBack(at(3, 2)), "used twice"},
		{"duplicate", readBack(at(2, 2), at(2, 3)), "stored twice"},
		{"reordered records", readBack(at(2, 2), at(4, 3), at(3, 4)), "out of order"},
		{"gap in the log", readBack(at(2, 2), at(3, 4)), "has a gap"},
		{"changed content", readBack(at(2, 2), withoutHeaders), "never sent"},
		{"failed record", func(o *kafkaOracle) { o.onProduced(at(3, 0), kerr.OutOfOrderSequenceNumber) }, "produce"},
		{"redelivery of an uncommitted record", consume(at(1, 1), 1), ""},
		{"redelivery of a committed record", consume(at(0, 0), 1), "has returned"},
		{"skipped record", consume(at(3, 3), 1), "has skipped"},
		{"commit whose response was lost", fetch(1, 2), ""},
		{"offset below an acknowledged commit", fetch(0), "went back"},
		{"offset below a fetched offset", fetch(2, 1), "went back"},
		{"missing offset", fetch(noOffset), "went back"},
		{"invented offset", fetch(3), "no member has reached"},
		{"rebalance", poll(kerr.RebalanceInProgress), ""},
		{"offset reset", poll(kerr.OffsetOutOfRange), "OFFSET_OUT_OF_RANGE"},
		{"data loss", poll(&kgo.ErrDataLoss{}), "poll"},
	} {
		t.Run(test.name, func(t *testing.T) {
			o := newKafkaOracle(group)
			for i := range int32(3) {
				o.onProduced(at(i, int64(i)), nil)
			}
			o.onConsumed(group, at(0, 0), noOffset)
			o.onConsumed(group, at(1, 1), noOffset)
			o.onCommitted(group, []*kgo.Record{at(0, 0)})
			if lag := o.describeLag(o.ackedOffsets()); !strings.Contains(lag, "committed 1 of 3") {
				t.Errorf("the lag is %q", lag)
			}
			test.act(o)
			err := o.err()
			if (err == nil) != (test.want == "") || err != nil && !strings.Contains(err.Error(), test.want) {
				t.Errorf("got the violation %v, want %q", err, test.want)
			}
		})
	}
}
