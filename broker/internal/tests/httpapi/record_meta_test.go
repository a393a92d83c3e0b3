package httpapi

import (
	"bytes"
	"testing"
)

func TestTimestampsAndNullsInRecordsAndDeadLetters(t *testing.T) {
	s := newTestBroker(t)
	s.create("orders", 1, true)
	const records = " " + streams + "orders/records"
	const fields = `"null_payload":true,"null_headers":["null"],"timestamp_ms":1234`
	s.want(201, "POST"+records, `{"headers":{"empty":""},`+fields+`}`)
	s.want(400, "POST"+records, `{"payload":"x","null_payload":true}`)
	s.want(400, "POST"+records, `{"payload":"x","timestamp_ms":-1}`)
	s.want(400, "POST"+records, `{"payload":"x","null_headers":["felix-id"]}`)

	g, err := s.Client().Group("orders", "mail")
	check(t, err)
	defer g.Close()
	for m, err := range g.Messages(t.Context()) {
		check(t, err)
		check(t, g.DeadLetter(t.Context(), m))
		break
	}
	for _, path := range []string{records, " " + streams + "orders/groups/mail/dead-letters"} {
		body := s.want(200, "GET"+path, "")
		for _, want := range []string{fields, `"headers":{"empty":""}`, `"payload":""`} {
			if !bytes.Contains(body, []byte(want)) {
				t.Errorf("GET%s lacks %s: %s", path, want, body)
			}
		}
	}
}
