package broker

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/client"
)

// markersOnDisk returns the markers that occur in any file of the running brokers' data directories.
func (f *testCluster) markersOnDisk(markers []string) (found []string) {
	f.t.Helper()
	search := func(path string, entry fs.DirEntry, err error) error {
		var content []byte
		if err == nil && entry.Type().IsRegular() {
			content, err = os.ReadFile(path)
		}
		for _, marker := range markers {
			if !slices.Contains(found, marker) && bytes.Contains(content, []byte(marker)) {
				found = append(found, marker)
			}
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil // defragmentation has removed the file
		}
		return err
	}
	for _, b := range f.brokers {
		f.must(filepath.WalkDir(b.DataDir(), search))
	}
	return found
}

// A deletionCase stores its marker and returns a function that deletes it.
type deletionCase struct {
	marker string
	store  func(marker string) (remove func())
}

// deletionCases returns a case for each way of deleting data through broker a.
func (f *testCluster) deletionCases(c *client.Client) []deletionCase {
	ctx, cache := f.ctx, c.Cache("kept")
	publish := func(stream, payload string) { f.must(errorOf(c.Publish(ctx, stream, []byte(payload)))) }
	rest := func(method, path, body string) {
		status, response, err := requestOverSocket(f.brokers["a"], method, "/v1/tenants/"+path, body)
		if err != nil || status >= 300 {
			f.t.Fatalf("%s %s: %d %s, %v", method, path, status, response, err)
		}
	}
	const streams = "default/namespaces/default/streams/"
	create := func(config model.StreamConfig) {
		config.Namespace, config.Shards, config.Durable = DefaultName, 1, true
		f.must(f.brokers["a"].catalog.CreateStreamWithParents(ctx, config))
	}
	claim := func(stream string) (*client.Group, client.Claim) {
		g, err := c.Group(stream, "workers")
		f.must(err)
		f.t.Cleanup(func() { g.Close() })
		for m, err := range g.Messages(ctx) {
			f.must(err)
			return g, m
		}
		panic("unreachable")
	}
	// deadLetter leaves the payload only in a dead letter.
	deadLetter := func(stream, payload string) *client.Group {
		publish(stream, payload)
		g, m := claim(stream)
		f.must(g.DeadLetter(ctx, m))
		rest("POST", streams+stream+"/trim", `{"all":true}`)
		return g
	}
	commit := func(change client.StateChange) {
		f.must(errorOf(c.PublishEvent(ctx, "entities", client.Event{
			Entity: "e", Data: []byte("event"), Changes: []client.StateChange{change},
		})))
	}
	return []deletionCase{
		{"<deleted stream>", func(marker string) func() {
			publish("deleted", marker)
			return func() { f.must(c.DeleteStream(ctx, "deleted")) }
		}},
		{"<deleted cache>", func(marker string) func() {
			f.must(c.Cache("deleted").Put(ctx, marker, []byte(marker), 0))
			return func() { rest("DELETE", "default/namespaces/default/caches/deleted", `{"cache": "deleted"}`) }
		}},
		{"<deleted tenant>", func(marker string) func() {
			create(model.StreamConfig{Tenant: "other", Name: "s"})
			f.must(errorOf(f.dial("a", client.WithTenant("other")).Publish(ctx, "s", []byte(marker))))
			return func() { rest("DELETE", "other", "") }
		}},
		{"<trimmed>", func(marker string) func() {
			publish("trimmed", marker)
			return func() { rest("POST", streams+"trimmed/trim", `{"all":true}`) }
		}},
		{"<trimmed within a batch>", func(marker string) func() {
			f.must(errorOf(c.PublishBatch(ctx, "split", client.Records([]byte(marker), []byte("<kept in a batch>")))))
			return func() { rest("POST", streams+"split/trim", `{"shard":0,"before_offset":1}`) }
		}},
		{"<too old>", func(marker string) func() {
			publish("aging", marker)
			return func() { rest("PATCH", streams+"aging", `{"retention":{"max_age_seconds":1}}`) }
		}},
		{"<settled>", func(marker string) func() {
			create(model.StreamConfig{Tenant: DefaultName, Name: "jobs", Retention: model.Retention{SettledGroups: "workers"}})
			publish("jobs", marker)
			g, m := claim("jobs")
			return func() { f.must(g.Ack(ctx, m)) }
		}},
		{"<discarded dead letter>", func(marker string) func() {
			g := deadLetter("discarded", marker)
			letters, err := g.DeadLetters(ctx)
			f.must(err)
			return func() { f.must(g.Discard(ctx, letters...)) }
		}},
		{"<dead letter of a deleted group>", func(marker string) func() {
			g := deadLetter("abandoned", marker)
			return func() { f.must(g.Delete(ctx)) }
		}},
		{"<overwritten value>", func(marker string) func() {
			f.must(cache.Put(ctx, "k", []byte(marker), 0))
			return func() { f.must(cache.Put(ctx, "k", []byte("<kept value>"), 0)) }
		}},
		{"<deleted key>", func(marker string) func() {
			f.must(cache.Put(ctx, marker, []byte(marker), 0))
			return func() { f.must(errorOf(cache.Delete(ctx, marker))) }
		}},
		{"<expired key>", func(marker string) func() {
			f.must(cache.Put(ctx, marker, []byte(marker), 0))
			return func() { f.must(cache.Put(ctx, marker, []byte(marker), time.Second)) }
		}},
		{"<overwritten state>", func(marker string) func() {
			commit(client.StateChange{Key: "k", Value: []byte(marker)})
			return func() { commit(client.StateChange{Key: "k", Value: []byte("<kept state>")}) }
		}},
		{"<deleted state>", func(marker string) func() {
			commit(client.StateChange{Key: marker, Value: []byte(marker)})
			return func() { commit(client.StateChange{Key: marker, Delete: true}) }
		}},
	}
}

// After the deletions, the brokers restart or change their leader, and receive no more writes.
func TestDeletedDataLeavesTheDataDirectory(t *testing.T) {
	if testing.Short() {
		t.Skip("waits for the shortest purge time")
	}
	t.Parallel()
	for name, nodes := range map[string][]string{"standalone": {"a"}, "cluster": {"a", "b", "c"}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newTestCluster(t)
			for _, node := range nodes {
				f.config(node).Log.PurgeAfter = 5 * time.Second
			}
			f.addNodes(nodes...)
			c := f.dial("a")
			var markers []string
			var removals []func()
			for _, deletion := range f.deletionCases(c) {
				markers = append(markers, deletion.marker)
				removals = append(removals, deletion.store(deletion.marker))
			}
			// A search can miss data that defragmentation is moving.
			f.await("the disk has all markers", func() bool { return len(f.markersOnDisk(markers)) == len(markers) })
			for _, remove := range removals {
				remove()
			}
			if len(nodes) == 1 {
				f.stop("a")
				f.must(f.start("a"))
			} else {
				f.moveLeadersTo("b")
			}

			ticker := time.NewTicker(time.Second)
			defer ticker.Stop()
			deadline := time.Now().Add(testTimeout)
			// A search can miss data that defragmentation is moving, so two searches must agree.
			for emptySearches := 0; emptySearches < 2; {
				if len(f.markersOnDisk(markers)) == 0 {
					emptySearches++
					continue
				}
				emptySearches = 0
				if time.Now().After(deadline) {
					t.Fatalf("the disk still has %q", f.markersOnDisk(markers))
				}
				<-ticker.C
			}
			c = f.dial("a")
			value, _, err := c.Cache("kept").Get(f.ctx, "k")
			f.must(err)
			state, err := c.StateGet(f.ctx, "entities", "e", "k")
			f.must(err)
			page, err := c.ReadPage(f.ctx, "split", 0, 1, client.ReadOptions{})
			f.must(err)
			got := string(value) + string(state.Value) + string(page.Records[0].Data)
			if want := "<kept value><kept state><kept in a batch>"; got != want {
				t.Errorf("the remaining data is %q, want %q", got, want)
			}
		})
	}
}
