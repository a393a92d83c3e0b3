package flx

import (
	"fmt"
	"strings"
	"testing"

	"felix/broker/internal/base/model"
	"felix/netio/wire"
)

// The published clients send one routing key per batch, which becomes the key of each record.
func TestCompactedStreamRequiresKeys(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	f.createDurable("s", 1).SetSettings(model.Settings{Compaction: model.Compaction{Policy: model.CleanupCompact}})
	k := f.connect().openAuthenticated()
	for i, step := range []struct{ request, want string }{
		{`"publish_batch","ack":"per_batch","payloads":["","AQ=="]`, "has no key"},
		{`"publish_batch","ack":"per_batch","payloads":["","AQ=="],"key":""`, "publish_ok"},
		{`"publish_idempotent","producer_id":7,"sequence":0,"payloads":["AQ=="]`, "has no key"},
		{`"publish_idempotent","producer_id":7,"sequence":0,"payloads":["Ag=="],"key":"aw=="`, "publish_ok"},
		{`"publish_if","expected_offset":3,"payloads":["AQ=="]`, "has no key"},
		{`"publish_if","expected_offset":3,"payloads":["AQ=="],"key":"aw=="`, "publish_ok"},
		{`"commit","entity_key":"ZQ==","event":"YQ==","changes":[]`, "commit_ok"},
	} {
		body := fmt.Sprintf(`{"type":%s,"tenant_id":"t1","namespace":"default","stream":"s","request_id":%d}`,
			step.request, i+1)
		k.writeRaw(append(wire.AppendHeader(nil, wire.Header{Length: uint32(len(body))}), body...))
		if got := messageJSON(k.readMessage()); !strings.Contains(got, step.want) {
			t.Errorf("%s: got %s, want %q", step.request, got, step.want)
		}
	}
}
