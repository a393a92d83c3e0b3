package main

import (
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
)

func TestJSONOutputShowsTimestampsAndNulls(t *testing.T) {
	f := newFixture(t, broker.Config{})
	c, err := client.Dial(t.Context(), f.broker.Addr().String(), client.WithCAFile(f.broker.CAFile()))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	_, err = c.Publish(t.Context(), "orders", nil,
		client.NullValue(), client.NullHeader("h"), client.Timestamp(time.UnixMilli(1234)))
	if err != nil {
		t.Fatal(err)
	}
	const want = `"payload":"","null_payload":true,"null_headers":["h"],"timestamp_ms":1234}`
	if got := f.mustRun("", "sub", "orders", "--until-end", "-o", "json"); !strings.Contains(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}
