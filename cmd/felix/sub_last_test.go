package main

import (
	"strings"
	"testing"
	"time"

	"felix/broker"
	"felix/client"
	"felix/core/await"
)

func TestSubReadsACompactedStream(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "users", "--shards", "1", "--compact", "--max-compaction-lag", "1ms",
		"--delete-retention", "1ms")
	for _, key := range []string{"a", "b", "c", "d"} {
		f.mustRun("", "pub", "users", "--key", key, key)
		if key != "b" {
			f.mustRun(strings.Repeat("old\n", 1000), "pub", "users", "--key", "deleted")
		}
	}
	f.mustRun("", "pub", "users", "--key", "deleted", "--tombstone")
	poller := await.Poller{Interval: 50 * time.Millisecond, Timeout: testTimeout}
	poller.Until(t, "the tombstone to be removed", func() bool {
		return f.mustRun("", "sub", "users", "--until-end") == "a\nb\nc\nd\n" || t.Failed()
	})
	for flag, want := range map[string]string{
		"--last=1": "d\n", "--last=2": "c\nd\n", "--last=3": "b\nc\nd\n", "--last=9": "a\nb\nc\nd\n",
		"--from=1": "b\nc\nd\n", "--from=3000": "", "--name=report": "a\nb\nc\nd\n",
	} {
		wantNotice := "felix: missed 1 record of shard 0, offsets 3004 to 3004\n" // the tombstone
		if strings.HasPrefix(want, "a") {
			wantNotice = "" // The reader has the whole table.
		}
		code, got, notice := runCommand(t.Context(), f.environ, "", "sub", "users", "--until-end", flag)
		if code != exitOK || got != want || notice != wantNotice {
			t.Errorf("%s exited with %d and printed %q and %q, want %q and %q", flag, code, got, notice, want,
				wantNotice)
		}
	}
}

func TestSubEndsOnAMarker(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "orders", "--shards", "1")
	c, err := client.Dial(t.Context(), f.broker.Addr().String(), client.WithCAFile(f.broker.CAFile()))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for _, value := range []string{"a", "b", "c"} {
		err := c.Transact(t.Context(), func(tx *client.Tx) error { return tx.Publish("orders", []byte(value)) })
		if err != nil {
			t.Fatal(err)
		}
	}
	await.Poller{Interval: 50 * time.Millisecond, Timeout: testTimeout}.Until(t, "the last marker", func() bool {
		return f.mustRun("", "sub", "orders", "--until-end") == "a\nb\nc\n" || t.Failed()
	})
	for flag, want := range map[string]string{"--last=1": "c\n", "--last=2": "b\nc\n", "--from=5": ""} {
		if got := f.mustRun("", "sub", "orders", "--until-end", flag); got != want {
			t.Errorf("%s printed %q, want %q", flag, got, want)
		}
	}
}
