package catalog

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/await"
	"felix/fanout"
	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// dumpCatalog returns the catalog's contents as text, for comparisons.
func dumpCatalog(c *Catalog) string {
	var b bytes.Buffer
	tenants, _, _ := c.Tenants(Page{})
	for _, t := range tenants {
		fmt.Fprintln(&b, t)
		namespaces, _, _ := c.Namespaces(t.Name, Page{})
		for _, n := range namespaces {
			fmt.Fprintln(&b, " ", n)
			streams, _, _ := c.Streams.List(t.Name, n.Name, Page{})
			caches, _, _ := c.Caches.List(t.Name, n.Name, Page{})
			for _, s := range append(streams, caches...) {
				s := c.state.streams[s.ID]
				fmt.Fprintf(&b, "    %d %+v %v\n", s.ID, s.currentConfig(), s.shardLaneIDs)
			}
		}
	}
	return b.String()
}

func TestCatalogSurvivesRestart(t *testing.T) {
	ctx := t.Context()
	f := &fixture{t: t, dir: t.TempDir(), lanes: 3, cores: 2, journal: &memoryJournal{}}
	cfg := Config{AutoCreate: true, DefaultFsync: wal.Periodic, MaxAutoCreatedStreams: 5}
	f.start(cfg)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	_, _, err := f.CreateTenant(ctx, "a", "The A")
	must(err)
	s := f.createStreamIn(model.StreamConfig{Tenant: "a", Namespace: "x", Name: "one", Durable: true, Shards: 12,
		Routing: record.RoutingJumpHash, Kind: model.KindQueue, Delivery: model.AtMostOnce, Consistency: model.ConsistencyQuorum,
		Region: "eu", ReplicationFactor: 3, Retention: model.Retention{MaxAge: time.Hour, MaxSizeBytes: 5}})
	check(t, "fsync mode", s.Settings().FsyncMode, wal.Periodic)
	check(t, "shards by lane", fmt.Sprint(f.state.shardCountByLane), "map[0:2 1:2 2:2 3:2 4:2 5:2]")
	s = f.createStreamIn(model.StreamConfig{Tenant: "a", Namespace: "x", Name: "two", Durable: true, HasFsyncMode: true, HasOnSlow: true})
	check(t, "settings", fmt.Sprint(s.Settings().OnSlow, s.Settings().FsyncMode), "drop_new on_commit")
	memory := f.createStreamIn(model.StreamConfig{Tenant: "a", Namespace: "x", Name: "three", OnSlow: fanout.Block})
	for _, p := range []Patch{
		setFsyncMode(wal.OnCommit),
		change(func(s *model.Settings) {
			s.OnSlow, s.FsyncMode, s.Retention = fanout.CatchUp, wal.None, model.Retention{MaxAge: time.Minute}
		}),
		change(func(s *model.Settings) {
			s.Consistency, s.Delivery = model.ConsistencyQuorum.String(), model.AtMostOnce.String()
		}),
	} {
		_, err = f.Streams.Patch(ctx, "a", "x", "two", p)
		must(err)
	}
	_, err = f.Streams.Patch(ctx, "a", "x", "three", setOnSlow(fanout.DropOld))
	must(err)
	for name, p := range map[string]Patch{
		"three": change(func(s *model.Settings) { s.FsyncMode, s.OnSlow = wal.None, fanout.CatchUp }),
		"two":   setFsyncMode(7),
	} {
		if _, err := f.Streams.Patch(ctx, "a", "x", name, p); !errors.Is(err, ErrInvalid) {
			t.Fatal(err)
		}
	}
	for _, namespace := range []string{"y", "z"} {
		f.createStreamIn(model.StreamConfig{Tenant: "b", Namespace: namespace, Name: "gone", Durable: true})
	}
	f.createStreamIn(model.StreamConfig{Tenant: "b", Namespace: "z", Name: "kept"})
	f.createStreamIn(model.StreamConfig{Tenant: "c", Namespace: "z", Name: "gone", Durable: true})
	must(f.DeleteNamespace(ctx, "b", "y"))
	must(f.Streams.Delete(ctx, "b", "z", "gone"))
	must(f.DeleteTenant(ctx, "c"))
	want := dumpCatalog(f.Catalog)
	maps.DeleteFunc(f.state.shardCountByLane, func(_ uint64, n int) bool { return n == 0 })
	loads := fmt.Sprint(f.state.shardCountByLane)

	// Auto-created in-memory streams must not survive the restart.
	for _, name := range []string{"e1", "e2"} {
		_, err = f.Streams.Ensure(ctx, "auto", "auto", name)
		must(err)
		_, err = f.Streams.Ensure(ctx, "a", "x", name)
		must(err)
	}
	f.stop()

	entries := f.journal.entries
	for round := range 3 {
		if round == 1 { // Replaying a journal twice yields the same state.
			f.journal.entries = append(entries[:len(entries):len(entries)], entries...)
		}
		f.start(cfg)
		if got := dumpCatalog(f.Catalog); got != want {
			t.Fatalf("round %d:\n%s\nwant\n%s", round, got, want)
		}
		if f.state.revision < memory.ID {
			t.Fatalf("revision %d", f.state.revision)
		}
		for _, names := range [][3]string{{"b", "y", "gone"}, {"b", "z", "gone"}, {"c", "z", "gone"}} {
			if _, err := f.Streams.Ensure(ctx, names[0], names[1], names[2]); !errors.Is(err, ErrNotFound) {
				t.Fatalf("round %d: %v: %v", round, names, err)
			}
		}
		check(t, "orphans", len(f.OrphanShards), 0)
		check(t, "shards by lane", fmt.Sprint(f.state.shardCountByLane), loads)
		f.journal.entries = [][]byte{f.Snapshot()}
		check(t, "newlines in a snapshot", bytes.Count(f.journal.entries[0], []byte("\n")), 0)
		f.stop()
	}
	f.start(cfg)
	if id := f.createStream(model.StreamConfig{Name: "fresh", Durable: true}).ID; id <= memory.ID || id <= s.ID {
		t.Fatalf("id %d is used again", id)
	}
	f.stop()
	// Every prefix of the journal is a valid catalog.
	for n := range entries {
		if _, err := Replay(entries[:n]); err != nil {
			t.Fatal(err)
		}
	}
}

// Handwritten entries decode to the expected values, including the enum numbers.
func TestJournalFormat(t *testing.T) {
	st, err := Replay([][]byte{
		[]byte(`{"revision":1,"op":"set_lanes","lane_set":[{"id":0,"log_id":18446744073709551615,"lost_log_ids":[7,8]}]}`),
		[]byte(`{"revision":2,"op":"create_tenant","tenant":"t","display_name":"T"}`),
		[]byte(`{"revision":3,"op":"create_namespace","tenant":"t","namespace":"n"}`),
		[]byte(`{"revision":4,"op":"create_stream","config":{"tenant":"t","namespace":"n","name":"s","shards":2,"routing":1,"kind":1,"durable":true,` +
			`"on_slow":3,"has_on_slow":true,"fsync_mode":1,"has_fsync_mode":true,"retention":{"max_age_ns":1000000000,"max_size_bytes":5},"replication_factor":3,` +
			`"consistency":1,"delivery":1,"region":"eu"},"auto_created":true,"shard_lanes":[0,0]}`),
		[]byte(`{"revision":5,"op":"patch_stream","stream_id":4,"settings":{"on_slow":2,"fsync_mode":2,"retention":{"max_age_ns":0,"max_size_bytes":7}}}`),
		[]byte(`{"revision":6,"op":"snapshot","entries":[{"revision":0,"op":"delete_stream","stream_id":3},{"revision":0,"op":"deleted_names","deleted_names":["t/n/x"]}]}`),
		[]byte(`{"revision":7,"op":"delete_stream","stream_id":9}`),
		[]byte(`{"revision":8,"op":"delete_namespace","tenant":"t","namespace":"m"}`),
		[]byte(`{"revision":9,"op":"delete_tenant","tenant":"u"}`),
	})
	if err != nil {
		t.Fatal(err)
	}
	s := st.streams[4]
	check(t, "config", fmt.Sprintf("%+v", s.Config), "{Tenant:t Namespace:n Name:s Shards:2 Routing:jump_hash Kind:Queue Durable:true InitialShards:0 OnSlow:catch_up HasOnSlow:true "+
		"FsyncMode:periodic HasFsyncMode:true Retention:{MaxAge:1s MaxSizeBytes:5 SettledGroups:} MaxLag:0s DedupWindow:0s ReplicationFactor:3 Consistency:Quorum Delivery:AtMostOnce Region:eu DisplayName: MaxMessageBytes:0 TopicConfig: LogAppendTime:false Compression: Compaction:{Policy: MinLag:0s MaxLag:0s DeleteRetention:0s MinDirtyRatio:0} Tiering:{IsEnabled:false LocalMaxAge:0s LocalMaxBytes:0 WasEnabled:false}}")
	check(t, "settings", fmt.Sprintf("%+v", s.Settings()), "{OnSlow:block FsyncMode:none Retention:{MaxAge:0s MaxSizeBytes:7 SettledGroups:} MaxLag:0s DedupWindow:0s Compression: DisplayName: Consistency: Delivery: MaxMessageBytes:0 TopicConfig: LogAppendTime:false Compaction:{Policy: MinLag:0s MaxLag:0s DeleteRetention:0s MinDirtyRatio:0} Tiering:{IsEnabled:false LocalMaxAge:0s LocalMaxBytes:0 WasEnabled:false}}")
	check(t, "consistency", s.currentConfig().Consistency, model.ConsistencyQuorum)
	check(t, "lanes", fmt.Sprint(st.Lanes()), "[{0 18446744073709551615 [7 8] 0 false}]")
	check(t, "deleted", len(st.deletedStreams), 2)
	check(t, "deleted name", st.tombstones.has("t/n/x"), true)
}

func TestReplayRejectsInvalidEntries(t *testing.T) {
	for entry, want := range map[string]string{
		`{"revision":1,"op":"fly"}`: `unknown op "fly"`,
		`{`:                         "unexpected EOF",
		`{"revision":1,"op":"set_lanes","Wings":2}`:                                                              "Wings",
		`{"revision":1,"op":"create_stream","config":{"durable":true,"shards":1},"shard_lanes":[77]}`:            "lane 77",
		`{"revision":1,"op":"snapshot","entries":[{"op":"create_stream","config":{"durable":true,"shards":2}}]}`: "2 shards and 0 lanes",
	} {
		_, err := Replay([][]byte{[]byte(entry)})
		if err == nil || !strings.Contains(err.Error(), want) || !strings.Contains(err.Error(), "backup") {
			t.Errorf("%s: %v", entry, err)
		}
	}
}

func TestAutoCreatedStreamsAfterRestart(t *testing.T) {
	ctx := t.Context()
	f := &fixture{t: t, dir: t.TempDir(), journal: &memoryJournal{}}
	cfg := Config{AutoCreate: true, AutoCreateDurable: true, InMemoryOverflowPolicy: fanout.DropOld, AutoCreateShards: 2}
	f.start(cfg)
	s, err := f.Streams.Ensure(ctx, "t", "n", "s")
	if err != nil {
		t.Fatal(err)
	}
	check(t, "durable", s.Config.Durable, true)
	check(t, "on_slow", s.Settings().OnSlow, fanout.CatchUp)
	f.publish(s.Shards()[1], 3)
	f.stop()
	f.start(cfg)
	again := f.Streams.Resolve([]byte("t"), []byte("n"), []byte("s"))
	check(t, "id", again.ID, s.ID)
	check(t, "counts", f.Counts(), Counts{Tenants: 1, Namespaces: 1, Streams: 1, AutoCreatedStreams: 1, Shards: 2})
	check(t, "end", f.endOffset(again.Shards()[1]), 3)
	f.stop()

	// An auto-created in-memory stream survives a restart once it is created explicitly.
	cfg.AutoCreateDurable = false
	f.start(cfg)
	if _, err := f.Streams.Ensure(ctx, "u", "n", "s"); err != nil {
		t.Fatal(err)
	}
	before := len(f.journal.entries)
	for range 2 {
		_, created1, err1 := f.CreateTenant(ctx, "u", "")
		_, created2, err2 := f.CreateNamespace(ctx, "u", "n", "")
		_, created3, err3 := f.CreateStream(ctx, model.StreamConfig{Tenant: "u", Namespace: "n", Name: "s", Shards: 2, OnSlow: fanout.DropOld})
		if err := errors.Join(err1, err2, err3); err != nil || created1 || created2 || created3 {
			t.Fatal(created1, created2, created3, err)
		}
		check(t, "entries", len(f.journal.entries)-before, 3)
	}
	check(t, "counts", f.Counts().AutoCreatedStreams, 1)
	f.stop()
	f.start(cfg)
	if f.Streams.Resolve([]byte("u"), []byte("n"), []byte("s")) == nil {
		t.Fatal("the stream did not survive the restart")
	}
}

func TestFailedJournalChangesNothing(t *testing.T) {
	ctx := t.Context()
	f := &fixture{t: t, dir: t.TempDir(), journal: &memoryJournal{}}
	f.start(Config{AutoCreate: true, AutoCreateDurable: true})
	f.createStream(model.StreamConfig{Name: "s", Durable: true})
	before, counts, revision := dumpCatalog(f.Catalog), f.Counts(), f.state.revision
	f.journal.fail = errors.New("no disk")
	_, _, err1 := f.CreateTenant(ctx, "x", "")
	_, _, err2 := f.CreateNamespace(ctx, "t", "x", "")
	_, _, err3 := f.CreateStream(ctx, model.StreamConfig{Tenant: "t", Namespace: "n", Name: "x", Durable: true})
	_, err4 := f.Streams.Patch(ctx, "t", "n", "s", setFsyncMode(wal.None))
	err5 := f.Streams.Delete(ctx, "t", "n", "s")
	err6 := f.DeleteNamespace(ctx, "t", "n")
	err7 := f.DeleteTenant(ctx, "t")
	_, err8 := f.Streams.Ensure(ctx, "y", "n", "s")
	_, err9 := f.Streams.Ensure(ctx, "t", "y", "s")
	for i, err := range []error{err1, err2, err3, err4, err5, err6, err7, err8, err9} {
		if !errors.Is(err, ErrJournalWrite) || !errors.Is(err, f.journal.fail) {
			t.Errorf("%d: %v", i+1, err)
		}
	}
	check(t, "catalog", dumpCatalog(f.Catalog), before)
	check(t, "revision", f.state.revision, revision+9) // Each failed write uses up a revision.
	check(t, "counts", f.Counts(), counts)
	f.journal.fail = nil
	// Simulate an entry that reached the journal although its command failed. A later stream with
	// the same name must replace it.
	kept := entry{Revision: f.state.revision, Op: opCreateStream, Config: &model.StreamConfig{Tenant: "t", Namespace: "n", Name: "x", Shards: 1}}
	f.journal.entries = append(f.journal.entries, kept.encode())
	x := f.createStream(model.StreamConfig{Name: "x", Durable: true})
	f.publish(x.Shards()[0], 1)
	f.stop()
	f.start(Config{})
	check(t, "id", f.createStream(model.StreamConfig{Name: "x", Durable: true}).ID, x.ID)
	check(t, "orphans", len(f.OrphanShards), 0)
}

// Shards of a stream that the journal does not contain are kept and reported, and the stream's ID
// is not reused.
func TestOrphansAreReported(t *testing.T) {
	f := &fixture{t: t, dir: t.TempDir(), journal: &memoryJournal{}}
	f.start(Config{})
	s := f.createStream(model.StreamConfig{Name: "s", Durable: true, Shards: 2})
	for _, shard := range s.Shards() {
		f.publish(shard, 3)
	}
	f.stop()
	f.journal.entries = f.journal.entries[:1] // as if restored from an old backup
	for range 2 {
		f.start(Config{})
		check(t, "orphans", fmt.Sprint(f.OrphanShards), fmt.Sprint([]shard.OrphanShard{{Stream: s.ID, End: 3}, {Stream: s.ID, ShardIndex: 1, End: 3}}))
		if fresh := f.createStream(model.StreamConfig{Name: "s", Durable: true}); fresh.ID <= s.ID {
			t.Fatalf("id %d again", fresh.ID)
		}
		f.stop()
	}
}

// A deletion that reached the journal but not the lane is completed at startup, also from a
// snapshot.
func TestInterruptedDeletionCompletesAtStartup(t *testing.T) {
	disk := faultfs.New(64 << 20)
	f := &fixture{t: t, dir: "d", fs: disk, journal: &memoryJournal{}}
	f.start(Config{})
	s := f.createStream(model.StreamConfig{Name: "s", Durable: true})
	f.publish(s.Shards()[0], 3)
	before := disk.CrashProcess()
	if err := f.Streams.Delete(t.Context(), "t", "n", "s"); err != nil {
		t.Fatal(err)
	}
	f.stop()
	for _, snapshot := range []bool{false, true} {
		if snapshot {
			st, err := Replay(f.journal.entries)
			if err != nil {
				t.Fatal(err)
			}
			f.journal.entries = [][]byte{st.snapshot().encode()}
		}
		f.fs = before.CrashProcess()
		f.start(Config{})
		check(t, "orphans", len(f.OrphanShards), 0)
		other := f.createStream(model.StreamConfig{Name: fmt.Sprint("other", snapshot), Durable: true}).Shards()[0]
		await.Poller{Timeout: 30 * time.Second}.Until(t, "the lane deletes the shard", func() bool {
			f.runOnLoop(other, func(*core.Loop) {})
			return !strings.Contains(string(f.Snapshot()), opDeleteStream)
		})
		f.stop()
	}
}

// A deleted namespace is not auto-created again, even after a restart with a journal that never
// recorded its creation.
func TestDeletedNamespaceIsNotAutoCreatedAgain(t *testing.T) {
	f := (&fixture{t: t, journal: &memoryJournal{}}).start(Config{AutoCreate: true})
	if _, err := f.Streams.Ensure(t.Context(), "t", "n", "s"); err != nil {
		t.Fatal(err)
	}
	if err := f.DeleteNamespace(t.Context(), "t", "n"); err != nil {
		t.Fatal(err)
	}
	for _, when := range []string{"before", "after"} {
		if _, err := f.Streams.Ensure(t.Context(), "t", "n", "s"); !errors.Is(err, ErrNotFound) {
			t.Errorf("%s the restart: %v", when, err)
		}
		f.stop()
		f.start(Config{AutoCreate: true})
	}
}
