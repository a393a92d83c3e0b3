package service

import (
	"encoding/json"
	"testing"
	"time"

	"felix/core/golden"
	"felix/fanout"
)

// peerMessages holds a value of each type that brokers exchange as JSON.
type peerMessages struct {
	Usage Usage             `json:"usage"`
	Query SubscriptionQuery `json:"query"`
	Info  SubscriptionInfo  `json:"info"`
}

func TestPeerMessagesMatchTheGoldenFile(t *testing.T) {
	const path = "testdata/peer_messages.json"
	cursor := SubscriptionCursor{"t1", "ns", "orders", 2, 7}
	want := peerMessages{
		Usage: Usage{1, 2, 3, 4, 5, 8},
		Query: SubscriptionQuery{SubscriptionFilter{"t1", "ns", "orders", 2, true, "ann", true}, cursor, true, 100},
		Info: SubscriptionInfo{
			cursor, 1, 2, "worker", "192.0.2.1:4000", "ann", fanout.CatchUp, "live",
			3, 4, 5, 6, 7, 8, 9, 10, time.Second, 11, time.Minute,
		},
	}
	encoded, err := json.MarshalIndent(want, "", "  ")
	must(t, err)
	encoded = append(encoded, '\n')
	stored := golden.Check(t, path, encoded)
	var got peerMessages
	must(t, json.Unmarshal(stored, &got))
	if got != want {
		t.Errorf("decoded %+v, want %+v", got, want)
	}
}
