package admin

import (
	"encoding/json"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/wal/record"
)

type appended chan struct{}

func (c appended) OnAppended(*core.Loop, *shard.Append) { c <- struct{}{} }

// publish appends records to shard 0 of a stream.
func (f *fixture) publish(stream string, payloads ...string) *shard.Shard {
	f.t.Helper()
	s, err := f.catalog.Streams.Get("t1", "n1", stream)
	if err != nil {
		f.t.Fatal(err)
	}
	a := &shard.Append{Shard: s.Shards()[0], RecordCount: uint32(len(payloads)), Done: make(appended, 1)}
	for _, payload := range payloads {
		a.Records = record.Append(a.Records, []byte(payload))
	}
	if err := f.group.Loop(a.Shard.Owner()).PostOffCore(core.Func(func(l *core.Loop) { a.Shard.Append(l, a) })); err != nil {
		f.t.Fatal(err)
	}
	<-a.Done.(appended)
	return a.Shard
}

func TestGroups(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true,"shards":2}`)
	f.do("POST", streams, `{"stream":"m","durable":false}`)
	const path = streams + "/s/groups"
	f.wantError("GET", streams+"/m/groups", "", 400, "invalid_request", "in memory")
	f.wantError("GET", streams+"/x/groups", "", 404, "not_found", "stream not found")
	f.wantError("POST", path, `{"group":"g","start":""}`, 400, "invalid_request", "give earliest or latest")
	f.want("GET", path, "", 200, `{"items":[]}`)
	sh := f.publish("s", "a", "b", "\xff", "d")

	// stableJSON sends a request and returns the response with sorted keys, and without timestamps
	// and zero values.
	stableJSON := func(method, path, body string, status int) string {
		t.Helper()
		got, text := f.do(method, path, body)
		if got != status {
			t.Fatalf("%s %s: %d %s", method, path, got, text)
		}
		var responseBody any
		if err := json.Unmarshal([]byte(text), &responseBody); err != nil {
			t.Fatal(err)
		}
		var strip func(any)
		strip = func(v any) {
			switch v := v.(type) {
			case map[string]any:
				for _, name := range []string{"oldest_time", "time", "appended"} {
					// the fixture's clock starts at the Unix epoch
					if at, ok := v[name]; ok && !strings.HasPrefix(at.(string), "1970-01-01T00:00:") {
						t.Errorf("%s is %v", name, at)
					}
					delete(v, name)
				}
				for name, inner := range v {
					if inner == 0.0 {
						delete(v, name)
					}
					strip(inner)
				}
			case []any:
				for _, inner := range v {
					strip(inner)
				}
			}
		}
		strip(responseBody)
		out, _ := json.Marshal(responseBody)
		return string(out)
	}
	check := func(what, got, want string) {
		t.Helper()
		if got != want {
			t.Errorf("%s:\n got %s\nwant %s", what, got, want)
		}
	}
	check("created", stableJSON("POST", path, `{"group":"g","retry_delays":["10s","1m","2h"]}`, 201),
		`{"group":"g","lag":4,"retry_delays":["10s","1m","2h"],"shards":[{"lag":4,"tail":4},{"shard":1}]}`)
	check("configured", stableJSON("POST", path, `{"group":"g","max_in_flight":9,"retry_delays":["1s"]}`, 200),
		`{"group":"g","lag":4,"max_in_flight":9,"retry_delays":["1s"],"shards":[{"lag":4,"tail":4},{"shard":1}]}`)
	check("listed", stableJSON("GET", path, "", 200), `{"items":[{"group":"g","lag":4,"max_in_flight":9,"retry_delays":["1s"]}]}`)

	send := func(requests ...queue.Request) {
		t.Helper()
		for _, r := range requests {
			r.Head().Group = "g"
			if err := queuetest.Do(t.Context(), sh, r); err != nil || r.Head().Outcome != model.Succeeded {
				t.Fatal(err, r.Head().Outcome)
			}
		}
	}
	send(&queue.Poll{MaxRecords: 3}, &queue.Settle{Op: queue.Ack, Offset: 0},
		&queue.Settle{Op: queue.DeadLetter, Offset: 1}, &queue.Settle{Op: queue.DeadLetter, Offset: 2})
	check("described", stableJSON("GET", path+"/g", "", 200),
		`{"dead_letter_bytes":8192,"dead_letters":2,"group":"g","lag":1,"max_in_flight":9,"retry_delays":["1s"],"shards":[`+
			`{"dead_letter_bytes":8192,"dead_letters":2,"lag":1,"position":3,"tail":4},{"shard":1}]}`)
	f.wantError("GET", path+"/x/dead-letters", "", 404, "not_found", "group not found")
	check("dead letters", stableJSON("GET", path+"/g/dead-letters", "", 200),
		`{"items":[{"attempts":1,"offset":1,"payload":"b","reason":"consumer"},{"attempts":1,"offset":2,"payload_base64":"/w==","reason":"consumer"}]}`)
	check("after a cursor", stableJSON("GET", path+"/g/dead-letters?cursor=0/1", "", 200),
		`{"items":[{"attempts":1,"offset":2,"payload_base64":"/w==","reason":"consumer"}]}`)
	f.server.config.Service.SetQuotas(service.QuotaConfig{Burst: time.Millisecond})
	f.do("PUT", "/v1/tenants/t1/quota", `{"delivered_bytes_per_sec":1}`)
	f.server.config.Service.ReloadQuota("t1")
	f.do("GET", path+"/g/dead-letters", "")
	f.wantError("GET", path+"/g/dead-letters", "", 429, "quota_reached", "delivery quota")
	f.do("DELETE", "/v1/tenants/t1/quota", "")
	f.server.config.Service.ReloadQuota("t1")
	f.want("POST", path+"/g/dead-letters/redrive", `{"shard":0,"offset":1}`, 200, `{"changed":1}`)
	f.wantError("POST", path+"/g/dead-letters/redrive", `{"offset":1}`, 400, "invalid_request", "not a dead letter")
	f.wantError("POST", path+"/g/dead-letters/discard", `{"offset":1}`, 400, "invalid_request", "no dead letter")
	f.want("POST", path+"/g/dead-letters/discard", `{"all":true,"shard":1}`, 200, `{"changed":0}`)
	f.wantError("POST", path+"/x/dead-letters/redrive", `{"all":true}`, 404, "not_found", "group not found")
	f.want("POST", path+"/g/dead-letters/discard", `{"all":true}`, 200, `{"changed":1}`)
	f.want("POST", path+"/g/dead-letters/discard", `{"all":true}`, 200, `{"changed":0}`)
	check("moved", stableJSON("POST", path+"/g/reset", `{"offset":2,"shard":0}`, 200),
		`{"group":"g","lag":2,"max_in_flight":9,"retry_delays":["1s"],"shards":[{"lag":2,"position":2,"tail":4},{"shard":1}]}`)
	check("moved to a time", stableJSON("POST", path+"/g/reset", `{"time":"1970-01-01T00:00:00Z"}`, 200),
		`{"group":"g","lag":4,"max_in_flight":9,"retry_delays":["1s"],"shards":[{"lag":4,"tail":4},{"shard":1}]}`)

	for _, rejected := range []struct{ path, body, word string }{
		{"", `{"group":"a/b"}`, "group name"},
		{"", `{"group":"g","retry_delays":["soon"]}`, "retry_delays"},
		{"/g/reset", `{}`, "earliest or latest"},
		{"/g/reset", `{"start":"latest","shards":[{}]}`, "cannot be combined"},
		{"/g/reset", `{"shard":0,"shards":[{}]}`, "cannot be combined"},
		{"/g/reset", `{"offset":1}`, "specify the shard"},
		{"/g/reset", `{"offset":5,"shard":0}`, "offset 5"},
		{"/g/reset", `{"start":"earliest","time":"2030-01-01T00:00:00Z"}`, "exactly one of"},
		{"/g/reset", `{"start":"latest","shard":2}`, "from 0 to 1"},
		{"/g/dead-letters/discard", `{}`, "all: true"},
		{"/g/dead-letters/discard", `{"all":true,"offset":1}`, "all: true"},
	} {
		f.wantError("POST", path+rejected.path, rejected.body, 400, "invalid_request", rejected.word)
	}
	f.wantError("GET", path+"/g/dead-letters?cursor=x", "", 400, "invalid_request", "next_cursor")
	f.wantError("GET", path+"/x", "", 404, "not_found", "group not found")
	f.want("DELETE", path+"/g", "", 204, "")
	f.wantError("DELETE", path+"/g", "", 404, "not_found", "group not found")
}

func TestInterruptedGroupRequestReportsPossibleChanges(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true,"shards":2}`)
	f.do("POST", streams+"/s/groups", `{"group":"g"}`)
	resume := make(chan struct{})
	defer close(resume)
	for _, loop := range f.group.Loops() {
		if err := loop.PostOffCore(core.Func(func(*core.Loop) { <-resume })); err != nil {
			t.Fatal(err)
		}
	}
	for method, want := range map[string]string{
		"GET":    "the request did not complete",
		"DELETE": "0 of 2 shards have deleted the group, and possibly 1 more; then: ",
	} {
		conn, err := net.Dial("tcp", f.server.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(testTimeout))
		fmt.Fprintf(conn, "%s %s/s/groups/g HTTP/1.1\r\nHost: %s\r\n\r\n", method, streams, f.server.Addr())
		conn.(*net.TCPConn).CloseWrite() // This ends the request's context, as its timeout would.
		response, err := io.ReadAll(conn)
		if text := string(response); !strings.HasPrefix(text, "HTTP/1.1 503") || !strings.Contains(text, want) {
			t.Errorf("%s: got %q and error %v, want status 503 and %q", method, text, err, want)
		}
	}
}
