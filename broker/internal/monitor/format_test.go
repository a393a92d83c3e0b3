package monitor

import (
	"encoding/json"
	"os"
	"reflect"
	"slices"
	"testing"
	"time"
)

func TestMethodNamesNeverChange(t *testing.T) {
	got := []string{summaryMethod.Name, subscriptionsMethod.Name, membersMethod.Name, kafkaGroupsMethod.Name}
	if want := []string{"summary", "subscriptions", "members_of", "kafka_groups"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

// The golden file pins the envelopes of the monitor's peer messages. Packages health and flx define
// the reports and subscriptions inside them.
func TestPeerMessagesMatchGoldenFile(t *testing.T) {
	type messages struct {
		Query  map[string]bool  `json:"query"`
		Report peerReport       `json:"report"`
		Page   subscriptionPage `json:"page"`
	}
	want := messages{
		map[string]bool{fullReportMethod.Name: true},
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
