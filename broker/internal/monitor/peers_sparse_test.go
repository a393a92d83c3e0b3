package monitor

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"felix/broker/health"
)

func TestSparseReportDecodesAsAFullReport(t *testing.T) {
	stream := health.Stream{
		StreamName: health.StreamName{Stream: "orders"},
		Shards:     []health.Shard{{Broker: "a", Lane: 3}, {}, {}, {Traffic: health.Traffic{InRecordsPerSec: 1}}},
	}
	want := peerReport{
		Report:            &health.Report{Broker: health.Broker{Name: "a"}, Streams: []health.Stream{stream}},
		NodesWithDataLoss: []string{"b"},
	}
	text, err := json.Marshal(fullReport(want))
	if err != nil || !strings.Contains(string(text), "},null,null,{") {
		t.Fatalf("got %s and %v, want null for two shards", text, err)
	}
	var got peerReport
	if err := json.Unmarshal(text, &got); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("decoded %+v and %v, want %+v", got.Report, err, want.Report)
	}
}
