package client_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/unstable"
	"felix/client"
	"felix/client/clienttest"
)

func TestCreateCompactedStream(t *testing.T) {
	b := clienttest.Run(t)
	type options = client.StreamOptions
	for i, step := range []struct {
		stream  string
		options options
		wantErr string
	}{
		{"a", options{Compact: true, InMemory: true}, "only durable streams"},
		{"a", options{Compact: true, MinCompactionLag: 2, MaxCompactionLag: 1}, "at least the minimum"},
		{"a", options{Compact: true, DeleteRetention: -1}, "delete retention"},
		{"a", options{Compact: true, MaxCompactionLag: time.Hour}, ""},
		{"a", options{Compact: true, DeleteRetention: 24 * time.Hour}, ""},
		{"a", options{Compact: true, MaxCompactionLag: time.Minute}, "maximum compaction lag 1h0m0s"},
		{"a", options{}, "policy compact, not delete"},
		{"b", options{Compact: true, MaxAge: time.Hour}, ""},
		{"b", options{Compact: true}, "policy compact,delete, not compact"},
	} {
		err := b.Client().CreateStream(t.Context(), step.stream, step.options)
		if (err == nil) != (step.wantErr == "") || !strings.Contains(fmt.Sprint(err), step.wantErr) {
			t.Errorf("step %d: got %v, want %q", i, err, step.wantErr)
		}
	}
}

// The broker rejects a whole frame, but only the publishes without a key may fail.
func TestMissingKeyFailsOnlyItsOwnPublish(t *testing.T) {
	b := clienttest.Run(t)
	for stream, option := range map[string]client.PublisherOption{
		"plain":         client.Ordered(),
		"stale-route":   client.Ordered(),
		"compressed":    client.Compression(client.Zstd),
		"at-least-once": client.AtLeastOnce(),
		"no-ack":        client.NoAck(),
	} {
		t.Run(stream, func(t *testing.T) {
			t.Parallel()
			must := func(_ any, err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			ctx, c := t.Context(), b.Client()
			must(nil, c.CreateStream(ctx, stream, client.StreamOptions{Compact: stream != "stale-route"}))
			must(c.Publish(ctx, stream, nil, client.Key("")))
			must(unstable.Catalog(b).Streams.Patch(ctx, "default", "default", stream,
				unstable.StreamPatch{Update: func(s *unstable.StreamSettings) error {
					s.Compaction.Policy = "compact"
					s.Compaction.MinLag = time.Hour
					return nil
				}}))
			p, err := c.Publisher(stream, option)
			must(p, err)
			isKeyless := func(i int) bool { return i%7 == 3 || i/50 == 2 }
			errs := make([]error, 400)
			var want, got []string
			for i := range errs {
				var options []client.SendOption
				if !isKeyless(i) {
					options = append(options, client.Key(fmt.Sprint(i)))
					want = append(want, fmt.Sprint(i))
				}
				p.PublishAsync(ctx, make([]byte, i*3), func(_ client.Ack, err error) { errs[i] = err }, options...)
			}
			must(nil, p.Close(ctx))
			for i, err := range errs {
				if !isKeyless(i) || stream == "no-ack" {
					must(nil, err)
				} else if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "has no key") {
					t.Fatalf("publish %d has no key and ends with %v", i, err)
				}
			}
			last, err := c.Publish(ctx, stream, nil, client.Key(""), client.NullValue())
			must(last, err)
			for next := client.Offset(1); next < last.Offset; {
				page, err := c.ReadPage(ctx, stream, 0, next, client.ReadOptions{To: last.Offset})
				must(page, err)
				for _, r := range page.Records {
					got = append(got, string(r.Key))
					next++
				}
			}
			if fmt.Sprint(got) != fmt.Sprint(want) {
				t.Errorf("the stream has the keys %v, want %v", got, want)
			}
		})
	}
}
