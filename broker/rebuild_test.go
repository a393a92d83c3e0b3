package broker

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/unstable"
	"felix/client"
)

// The catalog is lost in several ways and rebuilt from the lanes. Streams, settings and records are
// recovered, deleted streams stay deleted, and no ID is reused.
func TestRebuildCatalog(t *testing.T) {
	dir := t.TempDir()
	ctx := longContext(t)
	config := Config{DataDir: dir, Cores: 2}
	b := mustStart(t, config)
	for _, s := range []StreamConfig{{Name: "orders", Tenant: "shop", Shards: 3, Durable: true}, {Name: "empty", Durable: true},
		{Name: "empty", Kind: KindCache, Shards: 2, Durable: true}, {Name: "deleted", Durable: true}} {
		if err := b.CreateStream(ctx, s); err != nil {
			t.Fatal(err)
		}
	}
	retention := model.Retention{MaxAge: time.Hour}
	patch := catalog.Patch{Update: func(s *model.Settings) error {
		s.Retention = retention
		return nil
	}}
	_, err := b.catalog.Streams.Patch(ctx, "shop", DefaultName, "orders", patch)
	if err != nil {
		t.Fatal(err)
	}
	c := mustDial(t, b)
	for _, name := range []string{"first-use", "deleted"} {
		if _, err := c.Publish(ctx, name, []byte("of "+name)); err != nil {
			t.Fatal(err)
		}
	}
	// creates a changelog, which is deleted with the stream
	if _, err := c.PublishEvent(ctx, "deleted", client.Event{
		Entity: "e", Changes: []client.StateChange{{Key: "k"}},
	}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.PublishEvent(ctx, "committed", client.Event{
		Entity: "e", Changes: []client.StateChange{{Key: "k", Value: []byte("v")}},
	}); err != nil {
		t.Fatal(err)
	}
	jobs := mustGroup(t, c, "first-use")
	for m, err := range jobs.Messages(ctx) {
		if err == nil {
			err = jobs.DeadLetter(ctx, m)
		}
		if err != nil {
			t.Fatal(err)
		}
		break
	}
	if err := c.Cache("empty").Put(ctx, "k", []byte("cached"), 0); err != nil {
		t.Fatal(err)
	}
	gone, err := b.catalog.Streams.Get(DefaultName, DefaultName, "deleted")
	if err != nil {
		t.Fatal(err)
	}
	if err := b.catalog.Streams.Delete(ctx, DefaultName, DefaultName, "deleted"); err != nil {
		t.Fatal(err)
	}
	c.Close()
	if _, err := unstable.RebuildCatalog(dir, true, time.Now); err == nil ||
		!strings.Contains(err.Error(), "in use by another broker") {
		t.Errorf("beside a broker: %v", err)
	}
	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := unstable.RebuildCatalog(dir, false, time.Now); err == nil ||
		!strings.Contains(err.Error(), "is intact") {
		t.Errorf("a whole catalog: %v", err)
	}

	path := filepath.Join(dir, "meta", "catalog.journal")
	newest := gone.ID
	for round, lose := range []func(content []byte) []byte{
		func([]byte) []byte { return nil },
		func(c []byte) []byte { c[60] ^= 1; return append(c, c[len(journalHeader):]...) },
		func([]byte) []byte { return []byte(journalHeader) },
	} {
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		lost := lose(content)
		if err := os.WriteFile(path, lost, 0o600); err != nil {
			t.Fatal(err)
		}
		if b, err := startInTestMode(ctx, config); err == nil {
			b.Close()
			t.Fatalf("round %d: a broker started", round)
		} else if want := fmt.Sprintf("felix wal catalog rebuild '%s' --dry-run", dir); !strings.Contains(err.Error(), want) {
			t.Errorf("round %d: %q lacks %q", round, err, want)
		}
		for _, dryRun := range []bool{true, false} {
			r, err := unstable.RebuildCatalog(dir, dryRun, time.Now)
			if err != nil {
				t.Fatalf("round %d: %v", round, err)
			}
			var names []string
			for _, s := range r.Streams {
				name := fmt.Sprintf("%s %d/%d", s.Path, s.ShardCount, s.RecordCount)
				if s.IsCache {
					// the number of changes is an internal detail of the cache
					name = "cache " + name[:strings.Index(name, "/")+1]
				}
				names = append(names, name)
			}
			want := fmt.Sprintf("shop/default/orders 3/0, default/default/empty 1/0, cache default/, default/default/first-use 1/%d, default/default/committed 1/1", round+1)
			if got := strings.Join(names, ", "); !strings.HasPrefix(got, want) || len(names) != 5+round || r.UnnamedStreams != nil {
				t.Errorf("round %d: %s, want %s; %+v", round, got, want, r.UnnamedStreams)
			}
			if now, _ := os.ReadFile(path); dryRun != (string(now) == string(lost)) {
				t.Errorf("round %d: with dryRun %v the journal is %d bytes, was %d", round, dryRun, len(now), len(lost))
			}
			if old, _ := os.ReadFile(r.OldJournalPath); !dryRun && string(old) != string(lost) {
				t.Errorf("round %d: %q has not what was there", round, r.OldJournalPath)
			}
		}

		b := mustStart(t, config)
		s, err := b.catalog.Streams.Get("shop", DefaultName, "orders")
		if err != nil || s.Settings().Retention != retention || len(s.Shards()) != 3 {
			t.Fatalf("round %d: %+v, %v", round, s, err)
		}
		if _, err := b.catalog.Streams.Get(DefaultName, DefaultName, "deleted"); err == nil {
			t.Errorf("round %d: the deleted stream is back", round)
		}
		c := mustDial(t, b)
		if _, err := b.catalog.Caches.Get(DefaultName, DefaultName, "empty"); err != nil {
			t.Errorf("round %d: %v", round, err)
		}
		if state, err := c.StateGet(ctx, "committed", "e", "k"); err != nil || string(state.Value) != "v" {
			t.Errorf("round %d: %+v, %v", round, state, err)
		}
		if letters, err := mustGroup(t, c, "first-use").DeadLetters(ctx); err != nil || len(letters) != 1 {
			t.Errorf("round %d: the group has the dead letters %v, %v", round, letters, err)
		}
		if value, _, err := c.Cache("empty").Get(ctx, "k"); err != nil || string(value) != "cached" {
			t.Errorf("round %d: %q is in the cache, %v", round, value, err)
		}
		if ack, err := c.Publish(ctx, "first-use", []byte("x")); err != nil || ack.Offset != client.Offset(round+1) {
			t.Errorf("round %d: %+v, %v", round, ack, err)
		}
		name := fmt.Sprintf("made-in-round-%d", round)
		if err := b.CreateStream(ctx, StreamConfig{Name: name, Durable: true}); err != nil {
			t.Fatal(err)
		}
		made, err := b.catalog.Streams.Get(DefaultName, DefaultName, name)
		if err != nil || made.ID <= newest {
			t.Errorf("round %d: id %d after %d, %v", round, made.ID, newest, err)
		}
		newest = made.ID
		if len(b.catalog.OrphanShards) > 0 {
			t.Errorf("round %d: %+v", round, b.catalog.OrphanShards)
		}
		c.Close()
		if err := b.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

func mustGroup(t *testing.T, c *client.Client, stream string) *client.Group {
	t.Helper()
	g, err := c.Group(stream, "workers", client.Prefetch(1))
	if err != nil {
		t.Fatal(err)
	}
	return g
}
