package client_test

import (
	"errors"
	"fmt"
	"iter"
	"strings"
	"testing"
	"time"

	"felix/client"
	"felix/client/clienttest"
)

func formatMeta(timestamp time.Time, isNull bool, headers client.Headers, data []byte) string {
	text := fmt.Sprintf("%q null=%v", data, isNull)
	if !timestamp.IsZero() {
		text += fmt.Sprintf(" at=%d", timestamp.UnixMilli())
	}
	if value, ok := headers.Lookup("h"); ok {
		text += fmt.Sprintf(" nullHeader=%v", value == nil)
	}
	return text
}

// Timestamps and nulls reach subscriptions, pages, groups and dead letters, and survive a redrive.
func TestTimestampsAndNulls(t *testing.T) {
	c, ctx := clienttest.Run(t).Client(), within(t)
	at := client.Timestamp(time.UnixMilli(1234))
	_, _, err := c.PublishIf(ctx, "orders", 0, client.Records(nil), at, client.NullValue())
	check(t, err)
	want := []string{`"" null=true at=1234`}
	publish := func(text, data string, opts ...client.PublishOption) {
		_, err := c.Publish(ctx, "orders", []byte(data), opts...)
		check(t, err)
		want = append(want, text)
	}
	publish(`"" null=true`, "", client.NullValue())
	publish(`"a" null=false at=0`, "a", client.Timestamp(time.UnixMilli(0)))
	publish(`"" null=false nullHeader=false`, "", at, client.Timestamp(time.Time{}), client.Header("h", ""))
	// The broker finds its own headers after a timestamp and a null header.
	withID := []client.PublishOption{at, client.Key("k"), client.NullHeader("h"), client.Delay(0), client.ID("id")}
	publish(`"b" null=false at=1234 nullHeader=true`, "b", withID...)
	if ack, err := c.Publish(ctx, "orders", []byte("b"), withID...); !ack.Duplicate {
		t.Errorf("the repeated ID got %+v and %v", ack, err)
	}
	seen := 0
	compare := func(reader string, offset client.Offset, got string) {
		t.Helper()
		seen++
		if got != want[offset] {
			t.Errorf("%s: record %d is %s, want %s", reader, offset, got, want[offset])
		}
	}

	sub, err := c.Subscribe(ctx, "orders", client.FromEarliest())
	check(t, err)
	for range want {
		m, err := sub.Next(ctx)
		check(t, err)
		compare("subscription", m.Offset, formatMeta(m.Timestamp, m.IsNull, m.Headers, m.Data))
	}
	page, err := c.ReadPage(ctx, "orders", 0, 0, client.ReadOptions{})
	check(t, err)
	for _, r := range page.Records {
		compare("page", r.Offset, formatMeta(r.Timestamp, r.IsNull, r.Headers, r.Data))
	}
	g, err := c.Group("orders", "mail")
	check(t, err)
	defer g.Close()
	pull, stop := iter.Pull2(g.Messages(ctx))
	defer stop()
	for range want {
		m, err, _ := pull()
		check(t, err)
		compare("group", m.Offset, formatMeta(m.Timestamp, m.IsNull, m.Headers, m.Data))
		check(t, g.DeadLetter(ctx, m))
	}
	for r, err := range g.ReadDeadLetters(ctx) {
		check(t, err)
		compare("dead letter", r.Offset, formatMeta(r.Timestamp, r.IsNull, r.Headers, r.Data))
		check(t, g.Redrive(ctx, r.DeadLetter))
	}
	for range want {
		m, err, _ := pull()
		check(t, err)
		compare("redrive", m.Offset, formatMeta(m.Timestamp, m.IsNull, m.Headers, m.Data))
	}
	if seen != 5*len(want) {
		t.Errorf("five readers saw %d records of %d", seen, len(want))
	}

	for text, option := range map[string]client.RecordOption{
		"NullValue needs empty data": client.NullValue(),
		"before 1970":                client.Timestamp(time.UnixMilli(-1)),
		"felix-id needs a value":     client.NullHeader("felix-id"),
	} {
		_, publishErr := c.Publish(ctx, "orders", []byte("data"), option)
		_, _, conditionalErr := c.PublishIf(ctx, "orders", 0, client.Records([]byte("data")), option)
		for _, err := range []error{publishErr, conditionalErr} {
			if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), text) {
				t.Errorf("got %v, want %s", err, text)
			}
		}
	}
}
