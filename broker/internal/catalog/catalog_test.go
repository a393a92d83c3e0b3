package catalog

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

func TestStreamsAreCreatedOnce(t *testing.T) {
	ctx := context.Background()
	b := (&fixture{t: t, cores: 2}).start(Config{})
	c := b.Catalog
	cfg := model.StreamConfig{Tenant: "t1", Namespace: "default", Name: "updates", Shards: 4}
	if _, _, err := c.CreateStream(ctx, cfg); !errors.Is(err, ErrNotFound) {
		t.Fatalf("without its tenant: %v", err)
	}
	if _, _, err := c.CreateNamespace(ctx, "t1", "default", ""); !errors.Is(err, ErrNotFound) {
		t.Fatalf("namespace without its tenant: %v", err)
	}
	tn, created, err := c.CreateTenant(ctx, "t1", "One")
	if err != nil || !created || tn != (Tenant{"t1", "One", 1}) {
		t.Fatal(tn, created, err)
	}
	ns, created, err := c.CreateNamespace(ctx, "t1", "default", "")
	if err != nil || !created || ns != (Namespace{"t1", "default", "", 2}) {
		t.Fatal(ns, created, err)
	}
	s, created, err := c.CreateStream(ctx, cfg)
	if err != nil || !created {
		t.Fatal(created, err)
	}
	check(t, "generation", s.ID, 3)
	check(t, "shards", len(s.Shards()), 4)
	check(t, "replication factor", s.Config.ReplicationFactor, 1)
	for i, shard := range s.Shards() {
		check(t, "index", shard.Index(), uint32(i))
		check(t, "stream", shard.Stream(), s)
	}
	check(t, "resolved", c.Streams.Resolve([]byte("t1"), []byte("default"), []byte("updates")), s)
	for _, names := range [][3]string{{"t1", "default", "update"}, {"default", "t1", "updates"}, {"", "", ""}, {"t1default", "", "updates"}} {
		check(t, "resolved "+fmt.Sprint(names), c.Streams.Resolve([]byte(names[0]), []byte(names[1]), []byte(names[2])),
			nil)
	}

	// Repeating a create succeeds and does not use a revision.
	if _, created, err := c.CreateTenant(ctx, "t1", "One"); created || err != nil {
		t.Fatal(created, err)
	}
	if _, created, err := c.CreateTenant(ctx, "t1", ""); created || err != nil {
		t.Fatal(created, err)
	}
	if again, created, err := c.CreateStream(ctx, cfg); again != s || created || err != nil {
		t.Fatal(again, created, err)
	}
	var conflict *ConflictError
	if _, _, err := c.CreateTenant(ctx, "t1", "Two"); !errors.As(err, &conflict) {
		t.Fatal(err)
	}
	for field, change := range map[string]func(*model.StreamConfig){
		"shards":      func(c *model.StreamConfig) { c.Shards = 5 },
		"routing":     func(c *model.StreamConfig) { c.Routing = record.RoutingJumpHash },
		"kind":        func(c *model.StreamConfig) { c.Kind = model.KindQueue },
		"on_slow":     func(c *model.StreamConfig) { c.OnSlow = fanout.Block },
		"max age":     func(c *model.StreamConfig) { c.Retention.MaxAge = time.Hour },
		"max size":    func(c *model.StreamConfig) { c.Retention.MaxSizeBytes = 1 },
		"consistency": func(c *model.StreamConfig) { c.Consistency = model.ConsistencyQuorum },
		"delivery":    func(c *model.StreamConfig) { c.Delivery = model.AtMostOnce },
		"region":      func(c *model.StreamConfig) { c.Region = "eu" },
	} {
		other := cfg
		change(&other)
		conflict = nil
		if _, _, err := c.CreateStream(ctx, other); !errors.As(err, &conflict) || conflict.Field != field || !strings.Contains(err.Error(), "t1/default/updates") {
			t.Errorf("%s: %v", field, err)
		}
	}
	check(t, "revision", c.state.revision, 3)
	check(t, "counts", c.Counts(), Counts{Tenants: 1, Namespaces: 1, Streams: 1, Shards: 4})
}

func TestInvalidConfigsAreRejected(t *testing.T) {
	ctx := context.Background()
	b := (&fixture{t: t}).start(Config{})
	b.createStream(model.StreamConfig{Name: "ok"})
	for want, cfg := range map[string]model.StreamConfig{
		"no write-ahead log":        {Name: "s", Durable: true},
		"use 1 to 10000":            {Name: "s", Shards: 10001},
		"requires a durable stream": {Name: "s", OnSlow: fanout.CatchUp},
		"on_slow is 9":              {Name: "s", OnSlow: 9},
		"routing is 7":              {Name: "s", Routing: 7},
		"kind is 7":                 {Name: "s", Kind: 7},
		"consistency is 7":          {Name: "s", Consistency: 7},
		"delivery is 7":             {Name: "s", Delivery: 7},
		"use at least 1s":           {Name: "s", Retention: model.Retention{MaxAge: time.Millisecond}},
		"max size is -1 bytes":      {Name: "s", Retention: model.Retention{MaxSizeBytes: -1}},
		"has no consumer groups":    {Name: "s", Retention: model.Retention{SettledGroups: "a"}},
		"lists 17 consumer groups":  {Name: "s", Retention: model.Retention{SettledGroups: "a" + strings.Repeat(",a", 16)}},
		"group name: it is empty":   {Name: "s", Retention: model.Retention{SettledGroups: "a,"}},
		"does not apply to caches":  {Name: "s", Kind: model.KindCache, Retention: model.Retention{MaxAge: time.Hour}},
		"cache keys map to shards":  {Name: "s", Kind: model.KindCache, Routing: record.RoutingJumpHash},
		"it is empty":               {Name: ""},
	} {
		cfg.Tenant, cfg.Namespace = "t", "n"
		_, _, err := b.CreateStream(ctx, cfg)
		if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v", want, err)
		}
	}
	_, _, err := b.CreateStream(ctx, model.StreamConfig{Tenant: "t", Namespace: "n", Name: "..", Durable: true, Shards: 50000})
	for _, want := range []string{"use another name", "log", "5000"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("error does not list every problem: %v", err)
		}
	}
	for _, shards := range []uint32{1, 1024} {
		s := b.createStream(model.StreamConfig{Name: fmt.Sprint("s", shards), Shards: shards})
		check(t, "shards", len(s.Shards()), int(shards))
	}
	check(t, "streams", b.Counts().Streams, 3)
}

func TestInvalidNamesAreRejected(t *testing.T) {
	for name, ok := range map[string]bool{
		"a": true, "9": true, "a-_.": true, "A.b": true, "-a": true, "_a": true, "...": true, strings.Repeat("a", 249): true,
		"": false, ".": false, "..": false, "a/b": false, "a b": false, "a\x00": false, "\x00": false,
		"ä": false, "aä": false, "a\xff": false, strings.Repeat("a", 250): false, strings.Repeat("a", 300): false,
	} {
		err := checkName("stream", name)
		if (err == nil) != ok || err != nil && (!errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), "stream name")) {
			t.Errorf("%q: %v", name, err)
		}
	}
}

func TestEnsureStreamAutoCreates(t *testing.T) {
	ctx := context.Background()
	t.Run("off", func(t *testing.T) {
		c := (&fixture{t: t}).start(Config{})
		_, err := c.Streams.Ensure(ctx, "t1", "default", "s")
		if !errors.Is(err, ErrNotFound) || !strings.Contains(err.Error(), "stream not found") {
			t.Fatal(err)
		}
		check(t, "counts", c.Counts(), Counts{})
		check(t, "revision", c.state.revision, 0)
	})
	t.Run("on", func(t *testing.T) {
		c := (&fixture{t: t}).start(Config{AutoCreate: true, AutoCreateShards: 3, MaxAutoCreatedStreams: 2})
		s, err := c.Streams.Ensure(ctx, "t1", "default", "s")
		if err != nil {
			t.Fatal(err)
		}
		check(t, "shards", s.Config.Shards, 3)
		again, err := c.Streams.Ensure(ctx, "t1", "default", "s")
		if again != s || err != nil {
			t.Fatal(err)
		}
		check(t, "counts", c.Counts(), Counts{1, 1, 1, 0, 1, 3})
		for _, reject := range [][3]string{{"", "n", "s"}, {"t", "..", "s"}, {"t", "n", "a/b"}} {
			if _, err := c.Streams.Ensure(ctx, reject[0], reject[1], reject[2]); !errors.Is(err, ErrInvalid) {
				t.Errorf("%q: %v", reject, err)
			}
		}
		if _, err := c.Streams.Ensure(ctx, "t2", "default", "s"); err != nil {
			t.Fatal(err)
		}
		revision := c.state.revision
		var limit *LimitError
		if _, err := c.Streams.Ensure(ctx, "t3", "default", "s"); !errors.As(err, &limit) || limit.Limit != 2 {
			t.Fatal(err)
		}
		check(t, "revision after a rejection", c.state.revision, revision)
		if _, created, err := c.CreateStream(ctx, model.StreamConfig{Tenant: "t1", Namespace: "default", Name: "explicit"}); !created || err != nil {
			t.Fatal(err)
		}
		if err := c.Streams.Delete(ctx, "t1", "default", "s"); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Streams.Ensure(ctx, "t1", "default", "s"); !errors.Is(err, ErrNotFound) ||
			!strings.Contains(err.Error(), "deleted") {
			t.Fatal(err)
		}
		if _, err := c.Streams.Ensure(ctx, "t1", "default", "another"); err != nil {
			t.Fatal(err)
		}
		back, created, err := c.CreateStream(ctx, model.StreamConfig{Tenant: "t1", Namespace: "default", Name: "s"})
		if err != nil || !created || back == s || back.ID == s.ID || back.ID <= s.ID {
			t.Fatal(back, created, err)
		}
		if got, err := c.Streams.Ensure(ctx, "t1", "default", "s"); got != back || err != nil {
			t.Fatal(err)
		}
		check(t, "auto", c.Counts().AutoCreatedStreams, 2)
	})
	t.Run("a deleted tenant and its contents are not auto-created again", func(t *testing.T) {
		c := (&fixture{t: t}).start(Config{AutoCreate: true})
		if _, err := c.Streams.Ensure(ctx, "t1", "default", "s"); err != nil {
			t.Fatal(err)
		}
		if err := c.DeleteTenant(ctx, "t1"); err != nil {
			t.Fatal(err)
		}
		check(t, "counts", c.Counts(), Counts{})
		if _, err := c.Streams.Ensure(ctx, "t1", "other", "s"); !errors.Is(err, ErrNotFound) {
			t.Fatal(err)
		}
		if _, _, err := c.CreateTenant(ctx, "t1", ""); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Streams.Ensure(ctx, "t1", "default", "s"); !errors.Is(err, ErrNotFound) {
			t.Fatal(err)
		}
		if _, err := c.Streams.Ensure(ctx, "t1", "other", "s"); err != nil {
			t.Fatal(err)
		}
		if _, _, err := c.CreateNamespace(ctx, "t1", "default", ""); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Streams.Ensure(ctx, "t1", "default", "new"); err != nil {
			t.Fatal(err)
		}
		if err := c.DeleteNamespace(ctx, "t1", "default"); err != nil {
			t.Fatal(err)
		}
		if _, err := c.Streams.Ensure(ctx, "t1", "default", "new"); !errors.Is(err, ErrNotFound) {
			t.Fatal(err)
		}
		if _, err := c.Streams.Ensure(ctx, "t1", "default", "another"); !errors.Is(err, ErrNotFound) {
			t.Fatal(err)
		}
		check(t, "counts", c.Counts(), Counts{1, 1, 1, 0, 1, 1})
	})
}

// A cache and a stream with the same name are independent, also after a restart.
func TestCacheAndStreamMayShareAName(t *testing.T) {
	ctx := t.Context()
	f := &fixture{t: t, dir: t.TempDir(), journal: &memoryJournal{}}
	cfg := Config{AutoCreate: true, AutoCreateDurable: true}
	f.start(cfg)
	stream := f.createStream(model.StreamConfig{Name: "x"})
	named := f.createStream(model.StreamConfig{Name: "x", Kind: model.KindCache, Shards: 3, Durable: true, DisplayName: "X"})
	used, err := f.Caches.Ensure(ctx, "t", "n", "used")
	if err != nil {
		t.Fatal(err)
	}
	check(t, "kind", used.Config.Kind, model.KindCache)
	if _, err := f.Caches.Patch(ctx, "t", "n", "x", setDisplayName("Y")); err != nil {
		t.Fatal(err)
	}
	if _, _, err := f.CreateStream(ctx, model.StreamConfig{Tenant: "t", Namespace: "n", Name: "x", Kind: model.KindCache,
		Durable: true, Shards: 2}); err == nil || !strings.Contains(err.Error(), `cache "t/n/x" exists with shards 3, not 2`) {
		t.Fatal(err)
	}
	for _, when := range []string{"before", "after", "from a snapshot"} {
		names := func(c *Directory) (text string) {
			list, _, err := c.List("t", "n", Page{})
			if err != nil {
				t.Fatal(err)
			}
			c.Each(func(s *shard.Stream) bool {
				check(t, "listed "+when, slices.Contains(list, s), true)
				return true
			})
			for _, s := range list {
				text += fmt.Sprintf("%d %s %d %s;", s.ID, s.Config.Name, len(s.Shards()), s.Settings().DisplayName)
			}
			return text
		}
		check(t, "streams "+when, names(&f.Streams), fmt.Sprintf("%d x 1 ;", stream.ID))
		check(t, "caches "+when, names(&f.Caches), fmt.Sprintf("%d used 1 ;%d x 3 Y;", used.ID, named.ID))
		check(t, "stream "+when, f.Streams.Resolve([]byte("t"), []byte("n"), []byte("x")).ID, stream.ID)
		check(t, "cache "+when, f.Caches.Resolve([]byte("t"), []byte("n"), []byte("x")).ID, named.ID)
		check(t, "counts "+when, f.Counts(), Counts{Tenants: 1, Namespaces: 1, Streams: 1, Caches: 2, AutoCreatedStreams: 1, Shards: 5})
		if when == "after" {
			f.journal.entries = [][]byte{f.Snapshot()}
		}
		f.stop()
		f.start(cfg)
	}
	if err := f.Caches.Delete(ctx, "t", "n", "x"); err != nil {
		t.Fatal(err)
	}
	if _, err := f.Caches.Ensure(ctx, "t", "n", "x"); !errors.Is(err, ErrNotFound) ||
		!strings.Contains(err.Error(), "cache not found") {
		t.Fatal(err)
	}
	check(t, "the stream", f.Streams.Resolve([]byte("t"), []byte("n"), []byte("x")).ID, stream.ID)
	if err := f.DeleteNamespace(ctx, "t", "n"); err != nil {
		t.Fatal(err)
	}
	check(t, "counts", f.Counts(), Counts{Tenants: 1})
}

func TestTombstonesAreBounded(t *testing.T) {
	var g tombstones
	g.add("kept")
	for i := range maxTombstones - 1 {
		g.add(fmt.Sprint(i))
	}
	check(t, "has the oldest", g.has("kept"), true)
	g.add("one more")
	check(t, "has the oldest", g.has("kept"), false)
	check(t, "has the newest", g.has("one more"), true)
	check(t, "names", len(g.names()), maxTombstones)
}

func TestOneTenantCannotPushOutOtherTombstones(t *testing.T) {
	var g tombstones
	g.add("good/n/s")
	for i := range maxTombstones {
		g.add(tombstoneKey(model.KindCache, fmt.Sprint("greedy/n/", i)))
	}
	check(t, "has the other tenant's name", g.has("good/n/s"), true)
	check(t, "names", len(g.names()), maxTombstones/2)
}

func TestCatalogLimits(t *testing.T) {
	ctx := context.Background()
	c := (&fixture{t: t}).start(Config{MaxTenants: 2, MaxNamespaces: 3, MaxStreams: 4, MaxTotalShards: 10})
	limit := func(what string, err error) {
		t.Helper()
		var l *LimitError
		if !errors.As(err, &l) || l.Resource != what || l.Error() == "" {
			t.Fatalf("want the limit of %s, got %v", what, err)
		}
	}
	for i := range 2 {
		_, _, err := c.CreateTenant(ctx, fmt.Sprint("t", i), "")
		if err != nil {
			t.Fatal(err)
		}
	}
	_, _, err := c.CreateTenant(ctx, "t9", "")
	limit("tenants", err)
	c.Quotas.Table().SetShared(false) // fair shares would apply before the limits
	for i := range 3 {
		if _, _, err := c.CreateNamespace(ctx, fmt.Sprint("t", i%2), fmt.Sprint("n", i), ""); err != nil {
			t.Fatal(err)
		}
	}
	_, _, err = c.CreateNamespace(ctx, "t0", "n9", "")
	limit("namespaces", err)
	_, _, err = c.CreateStream(ctx, model.StreamConfig{Tenant: "t0", Namespace: "n0", Name: "wide", Shards: 11})
	limit("shards of all streams", err)
	for i := range 4 {
		if _, _, err := c.CreateStream(ctx, model.StreamConfig{Tenant: "t0", Namespace: "n0", Name: fmt.Sprint("s", i)}); err != nil {
			t.Fatal(err)
		}
	}
	_, _, err = c.CreateStream(ctx, model.StreamConfig{Tenant: "t0", Namespace: "n0", Name: "s9"})
	limit("streams", err)
	if err := c.DeleteTenant(ctx, "t0"); err != nil {
		t.Fatal(err)
	}
	check(t, "counts", c.Counts(), Counts{Tenants: 1, Namespaces: 1})
}

func TestListsAreSortedAndPaged(t *testing.T) {
	ctx := context.Background()
	b := (&fixture{t: t}).start(Config{})
	var want []string
	for i := range 25 {
		name := fmt.Sprintf("s%02d", i*7%25)
		b.createStream(model.StreamConfig{Name: name})
		want = append(want, name)
	}
	slices.Sort(want)
	var got []string
	pages, after := 0, ""
	for {
		list, next, err := b.Streams.List("t", "n", Page{Limit: 10, After: after})
		if err != nil {
			t.Fatal(err)
		}
		for _, s := range list {
			got = append(got, s.Config.Name)
		}
		pages++
		if next == "" {
			break
		}
		// The cursor stays valid after its stream is deleted.
		if err := b.Streams.Delete(ctx, "t", "n", next); err != nil {
			t.Fatal(err)
		}
		after = next
	}
	check(t, "pages", pages, 3)
	check(t, "names", strings.Join(got, " "), strings.Join(want, " "))
	if _, _, err := b.Streams.List("t", "x", Page{}); !errors.Is(err, ErrNotFound) {
		t.Fatal(err)
	}
	tenants, next, err := b.Tenants(Page{})
	if err != nil || len(tenants) != 1 || next != "" {
		t.Fatal(tenants, next, err)
	}
	namespaces, next, err := b.Namespaces("t", Page{Limit: 1 << 30})
	if err != nil || len(namespaces) != 1 || next != "" {
		t.Fatal(namespaces, next, err)
	}
	if _, _, err := b.Namespaces("x", Page{}); !errors.Is(err, ErrNotFound) {
		t.Fatal(err)
	}
	seen := 0
	b.Streams.Each(func(*shard.Stream) bool { seen++; return seen < 20 })
	check(t, "streams seen", seen, 20)
}

func TestPatchStreamChangesSettings(t *testing.T) {
	ctx := context.Background()
	b := (&fixture{t: t}).start(Config{})
	s := b.createStream(model.StreamConfig{Name: "s"})
	block, catchUp := fanout.Block, fanout.CatchUp
	revision := b.state.revision
	got, err := b.Streams.Patch(ctx, "t", "n", "s", setOnSlow(block))
	if err != nil || got != s {
		t.Fatal(err)
	}
	check(t, "settings", s.Settings(), model.Settings{OnSlow: fanout.Block})
	if _, err := b.Streams.Patch(ctx, "t", "n", "s", setOnSlow(block)); err != nil {
		t.Fatal(err)
	}
	check(t, "revision after no change", b.state.revision, revision+1)
	for _, p := range []Patch{setOnSlow(catchUp), change(func(s *model.Settings) { s.Retention.MaxAge = 1 })} {
		if _, err := b.Streams.Patch(ctx, "t", "n", "s", p); !errors.Is(err, ErrInvalid) {
			t.Fatal(err)
		}
	}
	if _, err := b.Streams.Patch(ctx, "t", "n", "x", Patch{}); !errors.Is(err, ErrNotFound) {
		t.Fatal(err)
	}
	// A repeated create is compared with the patched settings.
	cfg := model.StreamConfig{Tenant: "t", Namespace: "n", Name: "s", OnSlow: fanout.Block}
	if _, created, err := b.CreateStream(ctx, cfg); created || err != nil {
		t.Fatal(created, err)
	}
	if _, err := b.Streams.Get("t", "n", "s"); err != nil {
		t.Fatal(err)
	}
	for _, err := range []error{b.Streams.Delete(ctx, "t", "n", "x"), b.DeleteNamespace(ctx, "t", "x"),
		b.DeleteTenant(ctx, "x")} {
		if !errors.Is(err, ErrNotFound) {
			t.Fatal(err)
		}
	}
}

// Both the shards of one large stream and many single-shard streams are spread evenly over the
// cores.
func TestShardsAreAssignedEvenly(t *testing.T) {
	for _, cores := range []int{1, 2, 3, 4} {
		b := (&fixture{t: t, cores: cores}).start(Config{})
		wide := b.createStream(model.StreamConfig{Name: "wide", Shards: 48})
		owned := make([]int, cores)
		for _, s := range wide.Shards() {
			owned[s.Owner()]++
		}
		for _, n := range owned {
			check(t, "shards of a core", n, 48/cores)
		}
		clear(owned)
		const streams = 400
		for i := range streams {
			owned[b.createStream(model.StreamConfig{Name: fmt.Sprint("s", i)}).Shards()[0].Owner()]++
		}
		for _, n := range owned {
			if n < streams/cores*3/4 || n > streams/cores*5/4 {
				t.Errorf("%v streams per core", owned)
			}
		}
	}
}

// A deletion stops waiting for the event loops when its context ends, and still completes.
func TestDeleteReturnsWhenContextIsCanceled(t *testing.T) {
	b := (&fixture{t: t}).start(Config{})
	s := b.createStream(model.StreamConfig{Name: "s"}).Shards()[0]
	b.publish(s, 1)
	release, busy := make(chan struct{}), make(chan struct{})
	if err := b.group.Loop(s.Owner()).PostOffCore(core.Func(func(*core.Loop) { close(busy); <-release })); err != nil {
		t.Fatal(err)
	}
	<-busy
	ctx, cancel := context.WithCancel(t.Context())
	failed := make(chan error)
	go func() { failed <- b.Streams.Delete(ctx, "t", "n", "s") }()
	for b.Streams.Resolve([]byte("t"), []byte("n"), []byte("s")) != nil {
		runtime.Gosched()
	}
	cancel()
	if err := <-failed; !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	close(release)
	b.runOnLoop(s, func(*core.Loop) {})
	check(t, "outcome", b.publish(s, 1), model.StreamDeleted)
	if err := b.DeleteTenant(ctx, "t"); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}
	check(t, "tenants", b.Counts().Tenants, 1)
}

func TestDeleteAfterEventLoopsHaveStopped(t *testing.T) {
	b := (&fixture{t: t}).start(Config{})
	b.createStream(model.StreamConfig{Name: "s"})
	b.stop()
	if err := b.DeleteTenant(t.Context(), "t"); err != nil {
		t.Fatal(err)
	}
}

// While a stream is created and deleted, Resolve returns either the complete stream or nil. It
// never returns a stream after its deletion has returned.
func TestResolveDuringChanges(t *testing.T) {
	ctx := context.Background()
	b := (&fixture{t: t, cores: 2}).start(Config{AutoCreate: true})
	var wg sync.WaitGroup
	stop := make(chan struct{})
	for range 2 {
		wg.Go(func() {
			for {
				select {
				case <-stop:
					return
				default:
				}
				if s := b.Streams.Resolve([]byte("t"), []byte("n"), []byte("s")); s != nil && len(s.Shards()) != 2 {
					t.Error("Resolve returned a partially opened stream")
					return
				}
			}
		})
	}
	for range 200 {
		s := b.createStream(model.StreamConfig{Name: "s", Shards: 2})
		check(t, "resolved", b.Streams.Resolve([]byte("t"), []byte("n"), []byte("s")), s)
		if err := b.Streams.Delete(ctx, "t", "n", "s"); err != nil {
			t.Fatal(err)
		}
		check(t, "resolved", b.Streams.Resolve([]byte("t"), []byte("n"), []byte("s")), nil)
	}
	close(stop)
	wg.Wait()
}

func TestResolveAllocatesNothing(t *testing.T) {
	f := (&fixture{t: t}).start(Config{})
	s := f.createStream(model.StreamConfig{Name: "s"})
	tenant, namespace, name := []byte("t"), []byte("n"), []byte("s")
	if n := testing.AllocsPerRun(1000, func() {
		if f.Streams.Resolve(tenant, namespace, name) != s || f.Streams.Resolve(tenant, namespace, namespace) != nil {
			t.Fatal("Resolve returned the wrong stream")
		}
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

// BenchmarkResolve measures the lookup that a session makes for each run of publishes to one
// stream.
func BenchmarkResolve(b *testing.B) {
	for _, streams := range []int{1, 10_000} {
		b.Run(fmt.Sprintf("streams=%d", streams), func(b *testing.B) {
			f := (&fixture{t: b}).start(Config{AutoCreate: true, MaxAutoCreatedStreams: streams})
			for i := range streams {
				if _, err := f.Streams.Ensure(b.Context(), "default", "default", fmt.Sprint("stream-", i)); err != nil {
					b.Fatal(err)
				}
			}
			tenant, namespace, name := []byte("default"), []byte("default"), []byte("stream-0")
			b.ReportAllocs()
			for b.Loop() {
				runtime.KeepAlive(f.Streams.Resolve(tenant, namespace, name))
			}
		})
	}
}

// change returns a patch that calls set.
func change(set func(*model.Settings)) Patch {
	return Patch{Update: func(s *model.Settings) error {
		set(s)
		return nil
	}}
}

func setOnSlow(policy fanout.Policy) Patch {
	return change(func(s *model.Settings) { s.OnSlow = policy })
}

func setFsyncMode(mode wal.Mode) Patch { return change(func(s *model.Settings) { s.FsyncMode = mode }) }

func setDisplayName(name string) Patch {
	return change(func(s *model.Settings) { s.DisplayName = name })
}
