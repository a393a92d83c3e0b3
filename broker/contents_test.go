package broker

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/netio/memnet"
)

// readStream gets a stream from the REST API.
func readStream(t *testing.T, b *Broker, name string) (s api.Stream) {
	t.Helper()
	status, body := get(t, b, "/v1/tenants/default/namespaces/default/streams/"+name)
	if err := json.Unmarshal([]byte(body), &s); status != 200 || err != nil || s.Contents == nil || len(s.ShardContents) != int(s.Shards) {
		t.Fatalf("%d %s: %v", status, body, err)
	}
	return s
}

// The REST API and the metrics report the contents of durable and in-memory streams.
func TestContents(t *testing.T) {
	b := mustStart(t, Config{Cores: 2, Admin: "127.0.0.1:0"})
	ctx, c := testContext(t), mustDial(t, b)
	for _, durable := range []bool{true, false} {
		name := fmt.Sprintf("durable-%v", durable)
		if err := b.CreateStream(ctx, StreamConfig{Name: name, Shards: 2, InMemory: !durable}); err != nil {
			t.Fatal(err)
		}
		start := time.Now().Truncate(time.Microsecond)
		for i := range 3 {
			if _, err := c.Publish(ctx, name, make([]byte, 100), client.ToShard(1)); err != nil {
				t.Fatalf("record %d: %v", i, err)
			}
		}
		s := readStream(t, b, name)
		for _, h := range []api.StreamContents{*s.Contents, s.ShardContents[1]} {
			if h.Records != 3 || h.Bytes < 300 || h.Bytes > 1000 || h.FirstOffset != 0 || h.NextOffset != 3 ||
				h.FirstTime.Before(start) || h.LastTime.Before(h.FirstTime) || h.LastTime.After(time.Now()) {
				t.Errorf("%s: %+v", name, h)
			}
		}
		if s.ShardContents[0] != (api.StreamContents{}) {
			t.Errorf("%s: the empty shard: %+v", name, s.ShardContents[0])
		}
		_, text := get(t, b, "/metrics")
		for _, want := range []string{"records{%s} 3", "next_offset{%s} 3", "first_offset{%s} 0", "first_timestamp_seconds{%s} 1"} {
			want = "\nfelix_stream_" + fmt.Sprintf(want, fmt.Sprintf(`tenant="default",namespace="default",stream=%q,shard="1"`, name))
			if !strings.Contains(text, want) {
				t.Errorf("the metrics lack %s", want)
			}
		}
		// Trimmed records can no longer be read, and offsets continue.
		trim := func(body string, first uint64) {
			t.Helper()
			url := fmt.Sprintf("http://%s/v1/tenants/default/namespaces/default/streams/%s/trim", b.AdminAddr(), name)
			response, err := http.Post(url, "application/json", strings.NewReader(body))
			if err != nil {
				t.Fatal(err)
			}
			response.Body.Close()
			h := readStream(t, b, name).ShardContents[1]
			if response.StatusCode != 200 || h.FirstOffset != first || h.NextOffset != 3 || h.Records != 3-first || h.FirstTime.IsZero() != (first == 3) {
				t.Errorf("%s after %s: %d, %+v", name, body, response.StatusCode, h)
			}
		}
		trim(`{"all":true,"shard":0}`, 0)
		trim(fmt.Sprintf(`{"before_time":%q}`, start.Format(time.RFC3339Nano)), 0)
		trim(`{"before_offset":2,"shard":1}`, 2)
		trim(`{"all":true}`, 3)
		if ack, err := c.Publish(ctx, name, []byte("x"), client.ToShard(1)); err != nil || ack.Offset != 3 {
			t.Errorf("%s: %+v, %v", name, ack, err)
		}
	}
}

func TestTrimRejectsAnOffsetBeyondTheEnd(t *testing.T) {
	t.Parallel()
	for name, durable := range map[string]bool{"durable": true, "in memory": false} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newTestCluster(t, "a")
			f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "jobs", Shards: 2, InMemory: !durable}))
			c := f.dial("a")
			for _, shard := range []uint32{0, 0, 1} {
				f.must(errorOf(c.Publish(f.ctx, "jobs", []byte("x"), client.ToShard(shard))))
			}
			for _, step := range []struct {
				body      map[string]any
				rejected  bool
				remaining uint64
			}{
				{map[string]any{"before_offset": 3, "shard": 0}, true, 3},
				{map[string]any{"before_offset": 2}, true, 3},
				{map[string]any{"before_offset": 2, "shard": 0}, false, 1},
			} {
				err := f.call("a", "", "POST", restStreams+"/jobs/trim", step.body, nil)
				var s api.Stream
				f.must(f.call("a", "", "GET", restStreams+"/jobs", nil, &s))
				if (err != nil) != step.rejected || s.Contents.Records != step.remaining {
					t.Errorf("%v: %d records remain, error %v", step.body, s.Contents.Records, err)
				}
			}
		})
	}
}
