package flx

import (
	"fmt"
	"strings"
	"testing"

	"felix/netio/wire"
)

// TestCommitRequests sends every kind of commit request, valid and invalid, on one stream that
// stays open.
func TestCommitRequests(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("s", 1)
	f.createStream("m", 1, 0)
	k := f.connect().openAuthenticated()
	scope := func(stream string) string {
		return `"tenant_id":"t1","namespace":"default","stream":"` + stream + `"`
	}
	large := strings.Repeat("QUFB", 2000)
	for i, step := range []struct{ ask, want string }{
		{`"state_get",%s,"entity_key":"ZQ==","key":"k","request_id":1`, `{"type":"state_value","value":null,"request_id":1}`},
		{`"commit",%s,"entity_key":"ZQ==","event":"YQ==","changes":[{"op":"put","key":"k","value":"Yg=="}],"request_id":2`, `{"type":"commit_ok","request_id":2,"offset":0}`},
		{`"state_get",%s,"entity_key":"ZQ==","key":"k","request_id":3`, `{"type":"state_value","value":"Yg==","version":0,"as_of":0,"request_id":3}`},
		// a different entity
		{`"state_get",%s,"entity_key":"","key":"k","request_id":3`, `{"type":"state_value","value":null,"as_of":0,"request_id":3}`},
		{`"commit",%s,"entity_key":"ZQ==","event":"","changes":[],"request_id":4,"expected_offset":0`, `{"type":"publish_refused","request_id":4,"reason":{"offset_mismatch":{"tail":1}}`},
		{`"commit",%s,"entity_key":"ZQ==","event":"","changes":[{"op":"put","key":"l","value":"` + large + `"},{"op":"delete","key":"k"}],"request_id":5,"expected_offset":1`, `{"type":"commit_ok","request_id":5,"offset":1}`},
		{`"state_get",%s,"entity_key":"ZQ==","key":"k","request_id":6`, `{"type":"state_value","value":null,"as_of":1,"request_id":6}`},
		{`"state_get",%s,"entity_key":"ZQ==","key":"l","request_id":7`, `{"type":"state_value","value":"` + large + `","version":1,"as_of":1,"request_id":7}`},
		{`"publish_if",%s,"payloads":["YQ==","Yg=="],"expected_offset":2,"request_id":8`, `{"type":"publish_ok","request_id":8,"offset":2}`},
		{`"publish_if",%s,"payloads":["YQ==","Yg=="],"expected_offset":2,"request_id":9`, `{"type":"publish_refused","request_id":9,"reason":{"offset_mismatch":{"tail":4}}`},
		{`"publish_if",%s,"payloads":[],"expected_offset":4,"request_id":10`, `publish error 4: a conditional publish needs at least one record`},
		{`"publish_if",%m,"payloads":["YQ=="],"expected_offset":0,"request_id":11`, `publish error 4: commits, keyed state and conditional publishes require a durable stream`},
		{`"commit",%m,"entity_key":"ZQ==","event":"YQ==","changes":[],"request_id":12`, `error 4: commits, keyed state`},
		{`"state_get",%m,"entity_key":"ZQ==","key":"k","request_id":13`, `error 4: commits, keyed state`},
		{`"commit",%s,"entity_key":"ZQ==","event":"YQ==","changes":[{"op":"put","key":"` + strings.Repeat("k", 40000) + `","value":""}],"request_id":14`, `error 4: key 0 of the commit and its entity_key have 40002 bytes; the limit is 32768`},
		{`"commit",%s,"entity_key":"ZQ==","event":"YQ==","changes":[{"op":"add","key":"k"}],"request_id":15`, `error 4: `},
		{`"commit",%s,"entity_key":"ZQ==","event":"YQ==","changes":[],"shard":3,"request_id":16`, `error 4: shard 3 is out of range`},
		{`"commit",%s,"entity_key":"ZQ==","changes":[],"request_id":16`, `error 4: wire: malformed message "commit": field "event" is missing`},
		{`"commit",%s,"entity_key":"ZQ==","event":"YQ==","event":"Yg==","changes":[],"request_id":16`, `error 4: wire: malformed message "commit": field "event" appears more than once`},
		{`"commit",%s,"entity_key":"ZQ==","event":["YQ==","Yg=="],"changes":[],"request_id":16`, `error 4: wire: malformed message "commit": field "event" must be a string`},
		{`"state_get",%s,"entity_key":"ZQ==","key":"k","request_id":17`, `{"type":"state_value","value":null,"as_of":3,"request_id":17}`},
	} {
		body := strings.ReplaceAll(strings.ReplaceAll(`{"type":`+step.ask+`}`, "%s", scope("s")), "%m", scope("m"))
		k.writeRaw(append(wire.AppendHeader(nil, wire.Header{Length: uint32(len(body))}), body...))
		response := k.readMessage()
		got := messageJSON(response)
		switch e := response.(type) {
		case *wire.Error:
			got = fmt.Sprintf("error %d: %s", e.Code, e.Message)
		case *wire.PublishError:
			got = fmt.Sprintf("publish error %d: %s", e.Code, e.Message)
		}
		if !strings.HasPrefix(got, step.want) {
			t.Errorf("step %d:\ngot  %.300s\nwant %.300s", i, got, step.want)
		}
	}
}
