package admin

import (
	"strconv"
	"strings"
	"testing"

	"felix/broker/api"
	"felix/broker/internal/base/meter"
	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard"
)

func (f *fixture) wantText(method, path, body string, words ...string) {
	f.t.Helper()
	status, text := f.do(method, path, body)
	for _, word := range words {
		if !strings.Contains(text, word) {
			f.t.Errorf("%s %s: got %d %s, want %s", method, path, status, text, word)
		}
	}
}

func (f *fixture) doGroupRequest(sh *shard.Shard, r queue.Admin) {
	f.t.Helper()
	r.Group = "g"
	err := queuetest.Do(f.t.Context(), sh, &r)
	if err != nil || r.Outcome != model.Succeeded {
		f.t.Fatal(err, r.Outcome)
	}
}

func TestLagCountsShardsThatWereNeverPolled(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true,"shards":2}`)
	sh := f.publish("s", "a", "b", "c", "d")
	f.do("POST", streams+"/s/trim", `{"shard":0,"before_offset":1}`)
	f.doGroupRequest(sh.Stream().Shards()[1], queue.Admin{
		Op: queue.Configure, Config: queuestate.Config{MaxInFlight: 7},
	})
	f.wantText("GET", streams+"/s/groups", "", `"group":"g","lag":3,`, `"max_in_flight":7`)
	f.wantText("GET", streams+"/s/groups/g", "", `{"shard":0,"position":1,"tail":4,"lag":3,`)

	readings, err := queue.SampleTrafficOffCore(sh.Stream().Shards(), new(meter.LatencyHistogram))
	if err != nil {
		t.Fatal(err)
	}
	if groups := readings[0].Groups; len(groups) != 1 || groups[0].Tail-groups[0].NextOffset != 3 {
		t.Errorf("health monitoring sees %+v in shard 0, want a lag of 3", groups)
	}
}

func TestRequestsThatAreNotUTF8AreRejected(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	for _, text := range []string{"a\x80", `a\ud800`, `\udc00\ud800`} {
		body := `{"stream":"s","` + text + `":1}`
		f.wantError("POST", streams, body, 400, "invalid_request", "UTF-8")
	}
	f.wantText("POST", "/v1/tenants/t1/namespaces",
		`{"namespace":"n2","display_name":"\\ud800 \ud83d\ude00 \ufffd"}`, "\\\\ud800 😀 \ufffd")
	f.wantError("GET", streams+"/a%80", "", 400, "invalid_request", "UTF-8")
}

func TestRejectedGroupCreationCreatesNothing(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true,"shards":2}`)
	body := `{"group":"g","retry_delays":["soon"]}`
	f.wantError("POST", streams+"/s/groups", body, 400, "invalid_request", "retry_delays")
	f.want("GET", streams+"/s/groups", "", 200, `{"items":[]}`)
}

func TestPartlyAppliedSeekReportsProgress(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true,"shards":2}`)
	sh := f.publish("s", "a")
	// Shard 0 has no capacity for another group.
	for i := range queue.LimitsOf(sh).MaxPerShard {
		r := &queue.Admin{Group: "full" + strconv.Itoa(i), Op: queue.Seek}
		err := queuetest.Do(t.Context(), sh, r)
		if err != nil {
			t.Fatal(err)
		}
	}
	f.do("POST", streams+"/s/groups", `{"group":"g","shard":1}`)
	f.wantError("POST", streams+"/s/groups/g/reset", `{"start":"latest"}`,
		503, api.CodeIncomplete, "1 of 2", "shard 0")
}

func TestGroupListFollowsItsCursor(t *testing.T) {
	f := startFixture(t, true)
	f.createNamespace()
	f.do("POST", streams, `{"stream":"s","durable":true,"shards":2}`)
	for _, name := range []string{"c", "a", "b"} {
		f.do("POST", streams+"/s/groups", `{"group":"`+name+`"}`)
	}
	f.wantText("GET", streams+"/s/groups?limit=2", "", `{"items":[{"group":"a"`, `"group":"b"`, `"next_cursor":"b"`)
	f.wantText("GET", streams+"/s/groups?limit=2&cursor=b", "", `{"items":[{"group":"c"`)
}
