package broker

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"felix/broker/api"
)

func TestStreamsAreDurableUnlessMemoryIsRequested(t *testing.T) {
	t.Parallel()
	ctx := testContext(t)
	config := Config{DataDir: t.TempDir(), Admin: "127.0.0.1:0"}
	b := mustStart(t, config)
	admin := &api.Client{BaseURL: fmt.Sprint("http://", b.AdminAddr()), DisableKeepAlives: true}
	send := func(method, path, body string) error {
		_, err := admin.Do(ctx, method, httpNamespace+path, json.RawMessage(body), nil)
		return err
	}
	for _, err := range []error{
		send("POST", "/streams", `{"stream": "plain"}`),
		send("POST", "/streams", `{"stream": "null", "durable": null, "consistency": "Quorum"}`),
		send("POST", "/streams", `{"stream": "memory", "durable": false}`),
		send("POST", "/caches", `{"cache": "null", "durable": null}`),
		b.CreateStream(ctx, StreamConfig{Name: "embedded"}),
		b.CreateStream(ctx, StreamConfig{Name: "embedded", Kind: KindCache}),
	} {
		if err != nil {
			t.Fatal(err)
		}
	}
	for i, err := range []error{
		send("POST", "/streams", `{"stream": "s", "durable": false, "consistency": "Quorum"}`),
		send("POST", "/streams", `{"stream": "s", "durable": false, "replication_factor": 3}`),
		send("POST", "/caches", `{"cache": "s", "durable": false, "consistency": "Quorum"}`),
		send("PATCH", "/streams/memory", `{"consistency": "Quorum"}`),
		b.CreateStream(ctx, StreamConfig{Name: "s", Durable: true, InMemory: true}),
	} {
		if err == nil || !strings.Contains(err.Error(), "in memory") {
			t.Errorf("contradictory request %d: got %v, want an error about memory", i, err)
		}
	}

	const published = 100
	kept := []string{"plain", "null", "embedded"}
	c := mustDial(t, b)
	for _, stream := range kept {
		for i := range published {
			if _, err := c.Publish(ctx, stream, make([]byte, i*i)); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	b = mustStart(t, config)
	admin.BaseURL = fmt.Sprint("http://", b.AdminAddr())
	for _, stream := range kept {
		var got api.Stream
		_, err := admin.Do(ctx, "GET", httpNamespace+"/streams/"+stream, nil, &got)
		if err != nil || got.Contents.Records != published {
			t.Errorf("stream %s after a restart: %+v, %v", stream, got.Contents, err)
		}
	}
	for _, name := range []string{"null", "embedded"} {
		var got api.Cache
		if _, err := admin.Do(ctx, "GET", httpNamespace+"/caches/"+name, nil, &got); err != nil || !got.Durable {
			t.Errorf("cache %s: %+v, %v", name, got, err)
		}
	}
}
