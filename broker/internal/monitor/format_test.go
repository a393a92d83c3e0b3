package monitor

import (
	"encoding/json"
	"os"
	"reflect"
	"testing"
	"time"
)

// The golden file pins the envelopes of the monitor's peer messages. Packages health and flx define
// the reports and subscriptions inside them.
func TestPeerMessagesMatchGoldenFile(t *testing.T) {
	type messages struct {
		Query  peerQuery        `json:"query"`
		Report peerReport       `json:"report"`
		Page   subscriptionPage `json:"page"`
	}
	want := messages{
		peerQuery{FullReport: true},
		peerReport{SystemTime: time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC), NodesWithDataLoss: []string{"b"}},
		subscriptionPage{HasMore: true},
	}
	golden, err := os.ReadFile("testdata/peer_messages.json")
	if err != nil {
		t.Fatal(err)
	}
	if encoded, err := json.Marshal(want); err != nil || string(encoded)+"\n" != string(golden) {
		t.Errorf("encoded %s (%v), want %s", encoded, err, golden)
	}
	var got messages
	if err := json.Unmarshal(golden, &got); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("decoded %+v (%v), want %+v", got, err, want)
	}
}
