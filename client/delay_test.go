package client_test

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"felix/client"
	"felix/client/clienttest"
	"felix/netio/memnet"
)

// The broker rejects a whole frame, but only the publishes with an invalid delay may fail.
func TestInvalidDelayFailsOnlyItsOwnPublish(t *testing.T) {
	ctx, c := t.Context(), clienttest.Run(t).Client()
	if err := c.CreateStream(ctx, "timers", client.StreamOptions{MaxAge: time.Hour}); err != nil {
		t.Fatal(err)
	}
	p, err := c.Publisher("timers", client.Delay(time.Minute))
	if err != nil {
		t.Fatal(err)
	}
	invalid := map[int]client.SendOption{
		17:  client.Delay(2 * time.Hour),
		200: client.DeliverAt(time.Now().AddDate(2, 0, 0)),
		201: client.Header("felix-deliver-at", "soon"),
	}
	acks, errs := make([]client.Ack, 500), make([]error, 500)
	for i := range acks {
		var options []client.SendOption
		if option, ok := invalid[i]; ok {
			options = append(options, option)
		}
		p.PublishAsync(ctx, fmt.Append(nil, i), func(ack client.Ack, err error) { acks[i], errs[i] = ack, err }, options...)
	}
	if err := p.Close(ctx); err != nil {
		t.Fatal(err)
	}
	for i, want := range map[int]string{17: "deletes records after 1h", 200: "366 days", 201: "Unix milliseconds"} {
		if !errors.Is(errs[i], client.ErrInvalid) || !strings.Contains(errs[i].Error(), want) {
			t.Errorf("publish %d ends with %v, want %q", i, errs[i], want)
		}
	}
	next := client.Offset(0)
	for i, ack := range acks {
		if _, isInvalid := invalid[i]; isInvalid {
			continue
		}
		if errs[i] != nil || ack.Offset != next {
			t.Fatalf("publish %d has offset %d and error %v, want offset %d", i, ack.Offset, errs[i], next)
		}
		next++
	}
	if _, err := c.Publish(ctx, "timers", nil, client.Delay(time.Minute), client.NoAck()); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("a delayed publish without an acknowledgement ends with %v", err)
	}
}

// A program that republishes a record copies its headers, before or after its own options.
func TestOptionsOverrideCopiedHeaders(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		b, ctx := clienttest.Run(t), within(t)
		durable(t, b, "jobs", 1)
		b.Stream("memory", 1)
		c := b.Client()
		sub, err := c.Subscribe(ctx, "jobs")
		check(t, err)
		defer sub.Close()
		type options = []client.RecordOption
		var next client.Offset
		publish := func(o options) error {
			_, err := c.Publish(ctx, "jobs", nil, o[0], o[1])
			return err
		}
		paths := map[string]func(options) error{
			"Publish": publish,
			"Publisher": func(o options) error {
				p, err := c.Publisher("jobs", o[0])
				check(t, err)
				_, err = p.Publish(ctx, nil, o[1])
				return errors.Join(err, p.Close(ctx))
			},
			"PublishIf": func(o options) error {
				_, _, err := c.PublishIf(ctx, "jobs", next, client.Records(nil), o[0], o[1])
				return err
			},
		}
		paths["Transact"] = func(o options) error {
			defer func() { next++ }() // for the marker
			return c.Transact(ctx, func(tx *client.Tx) error { return tx.Publish("jobs", nil, o[0], o[1]) })
		}
		wantHeader := func(description, name string, isWanted func(value string) bool) {
			m, err := sub.Next(ctx)
			check(t, err)
			next++
			var values []string
			for n, value := range m.Headers.All() {
				if n == name {
					values = append(values, value)
				}
			}
			if len(values) != 1 || !isWanted(values[0]) {
				t.Errorf("%s: the header %s has the values %q", description, name, values)
			}
		}
		due := time.Now().Add(time.Hour)
		isDue := func(value string) bool {
			millis, _ := strconv.ParseInt(value, 10, 64)
			return time.UnixMilli(millis).Sub(due).Abs() < time.Minute
		}
		copied := client.Header("felix-deliver-at", "1000")
		for path, send := range paths {
			for i, own := range (options{client.Delay(time.Hour), client.DeliverAt(due)}) {
				for j, o := range []options{{copied, own}, {own, copied}} {
					check(t, send(o))
					wantHeader(fmt.Sprint(path, i, j), "felix-deliver-at", isDue)
				}
			}
		}
		copiedID := client.Header("felix-id", "old")
		for id, o := range map[string][]client.PublishOption{
			"a": {copiedID, client.ID("a")}, "b": {client.ID("b"), copiedID},
		} {
			_, err := c.Publish(ctx, "jobs", nil, o...)
			check(t, err)
			wantHeader(id, "felix-id", func(value string) bool { return value == id })
		}
		if _, err := c.Publish(ctx, "memory", nil, copied); err != nil {
			t.Errorf("a past delivery time in an in-memory stream: %v", err)
		}
	})
}

func TestRetryDelaysMustFitIntoRetention(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		ctx, c := within(t), clienttest.Run(t).Client()
		check(t, c.CreateStream(ctx, "jobs", client.StreamOptions{MaxAge: time.Hour}))
		g := group(t, c)
		wantRejection := func(description any, err error, isRejected bool) {
			t.Helper()
			if isRejected != (err != nil) || isRejected &&
				(!errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), "deletes records after 1h")) {
				t.Errorf("%v: got the error %v", description, err)
			}
		}
		for _, test := range []struct {
			minutes    []time.Duration
			attempts   int
			isRejected bool
		}{
			{[]time.Duration{120}, 0, true},
			{[]time.Duration{1, 20}, 0, true}, // four delays separate the default five attempts
			{[]time.Duration{1}, 100, true},
			{[]time.Duration{1, 120}, 2, false}, // the second delay is never used
			{[]time.Duration{1, 19}, 0, false},
		} {
			settings := client.GroupSettings{MaxAttempts: test.attempts}
			for _, minutes := range test.minutes {
				settings.RetryDelays = append(settings.RetryDelays, minutes*time.Minute)
			}
			wantRejection(test, g.Configure(ctx, settings), test.isRejected)
		}
		_, err := c.PublishBatch(ctx, "jobs", make([]client.BatchRecord, 3))
		check(t, err)
		claims := claim(t, ctx, g, 3)
		wantRejection("a long nack", g.Nack(ctx, claims[0], time.Hour), true)
		wantRejection("a short nack", g.Nack(ctx, claims[1], time.Minute), false)
		wantRejection("an extension", g.Extend(ctx, claims[2], time.Hour), false)
	})
}

// The retention is 20 s in all cases.
func TestRetryThatOutlastsRetentionBecomesDeadLetter(t *testing.T) {
	for name, test := range map[string]struct {
		settings     client.GroupSettings
		publishDelay time.Duration
		nackDelays   []time.Duration // one for each attempt; 0 selects the group's schedule
	}{
		"two nacks":        {nackDelays: []time.Duration{14 * time.Second, 14 * time.Second}},
		"delayed record":   {publishDelay: 15 * time.Second, nackDelays: []time.Duration{15 * time.Second}},
		"default backoff":  {settings: client.GroupSettings{MaxAttempts: 100}, nackDelays: make([]time.Duration, 5)},
		"prefetched retry": {nackDelays: []time.Duration{time.Second}},
	} {
		t.Run(name, func(t *testing.T) {
			memnet.Test(t, func(t *testing.T) {
				ctx, c := t.Context(), clienttest.Run(t).Client()
				check(t, c.CreateStream(ctx, "jobs", client.StreamOptions{MaxAge: 20 * time.Second}))
				g := group(t, c)
				check(t, g.Configure(ctx, test.settings))
				_, err := c.Publish(ctx, "jobs", nil, client.Delay(test.publishDelay))
				check(t, err)
				for _, delay := range test.nackDelays {
					check(t, g.Nack(ctx, claim(t, ctx, g, 1)[0], delay))
				}
				memnet.Advance(time.Minute)
				shards, err := g.Describe(ctx)
				if err != nil || shards[0].LostRecords != 0 || shards[0].DeadLetters != 1 {
					t.Errorf("got %+v and the error %v, want one dead letter", shards, err)
				}
			})
		})
	}
}

func TestDelayedCopyIsNoDuplicateOfItsOriginal(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		b, ctx := clienttest.Run(t), within(t)
		durable(t, b, "jobs", 1)
		durable(t, b, "relayed", 1)
		c := b.Client()
		sub, err := c.Subscribe(ctx, "jobs")
		check(t, err)
		defer sub.Close()
		// copyTwice imitates a program that crashes before it has acknowledged the original.
		copyTwice := func(stream string, m client.Msg, options ...client.PublishOption) {
			t.Helper()
			for name, value := range m.Headers.All() {
				options = append(options, client.Header(name, value))
			}
			for _, want := range []bool{false, true} {
				if ack, err := c.Publish(ctx, stream, m.Data, options...); err != nil || ack.Duplicate != want {
					t.Fatalf("copy of offset %d in %s: got %+v and the error %v, want Duplicate=%t",
						m.Offset, stream, ack, err, want)
				}
			}
		}
		id := strings.Repeat("x", 256)
		_, err = c.PublishBatch(ctx, "jobs", client.Records([]byte("a"), []byte("b")), client.ID(id))
		check(t, err)
		for i := range 6 { // Both jobs of the batch are retried three times.
			m, err := sub.Next(ctx)
			check(t, err)
			copyTwice("jobs", m, client.Delay(time.Minute))
			copyTwice("relayed", m, client.DeliverAt(time.Now()))
			if i == 0 {
				copyTwice("relayed", m)
			}
		}
		for stream, options := range map[string][]client.PublishOption{
			"jobs": {client.ID(id), client.Delay(time.Minute)}, "relayed": {client.ID(id)},
		} {
			if ack, err := c.Publish(ctx, stream, nil, options...); err != nil || !ack.Duplicate {
				t.Errorf("the original ID in %s: got %+v and the error %v, want a duplicate", stream, ack, err)
			}
		}
	})
}
