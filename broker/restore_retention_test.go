package broker

import (
	"encoding/json"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/base/clocks"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard/shardtest"
	"felix/broker/internal/transaction/coordinator"
	"felix/broker/internal/transaction/participant"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/client"
	"felix/netio/memnet"
)

const (
	resumeRetentionRoute = "/v1/storage/resume-retention"
	// pausedLimit is longer than the time until the backup, and shorter than the time until the restore.
	pausedLimit = 30 * time.Second
)

// An automaticDeletion is a mechanism that removes the first record of a stream. The tests of the packages compaction
// and kafka cover streams that have gained shards, and the offsets of Kafka groups.
type automaticDeletion struct {
	config   StreamConfig
	isPaused bool
	// beforeBackup and afterRestore are optional. Both run after the stream has got its records.
	beforeBackup, afterRestore func(f restoreFixture, c *client.Client, stream string)
}

func automaticDeletions() map[string]automaticDeletion {
	byAge := Retention{MaxAge: pausedLimit}
	byKey := Compaction{Policy: "compact", MinLag: pausedLimit, MaxLag: pausedLimit}
	request := func(method, path, body string) func(restoreFixture, *client.Client, string) {
		return func(f restoreFixture, _ *client.Client, stream string) {
			f.must(f.call("a", "", method, restStreams+"/"+stream+path, json.RawMessage(body), nil))
		}
	}
	return map[string]automaticDeletion{
		"age":         {config: StreamConfig{Retention: byAge}, isPaused: true},
		"default-age": {isPaused: true}, // The restored broker has a default limit.
		"size": {
			config: StreamConfig{Retention: Retention{MaxAge: time.Hour, MaxSizeBytes: 1 << 10}}, isPaused: true,
			afterRestore: func(f restoreFixture, c *client.Client, stream string) {
				f.must(errorOf(c.Publish(f.ctx, stream, make([]byte, 2<<10))))
			},
		},
		"settled": {
			config: StreamConfig{Retention: Retention{MaxAge: time.Hour, SettledGroups: "workers"}}, isPaused: true,
			afterRestore: func(f restoreFixture, c *client.Client, stream string) {
				group, err := c.Group(stream, "workers")
				f.must(err)
				f.must(group.Create(f.ctx, client.FromOffsets(map[uint32]client.Offset{0: 3})))
			},
		},
		"tiered": {
			config: StreamConfig{Retention: byAge, Tiering: Tiering{Enabled: true, LocalMaxBytes: 1}}, isPaused: true,
			beforeBackup: func(f restoreFixture, _ *client.Client, stream string) {
				b := f.brokers["a"]
				f.must(errorOf(b.objects.bucket.Confirm(f.ctx)))
				f.must(b.objects.offloader.Flush(f.ctx, f.findStream(b, stream).Shards()[0]))
			},
		},
		"compaction": {config: StreamConfig{Compaction: byKey}, isPaused: true},
		"compaction-and-age": {
			config:   StreamConfig{Compaction: Compaction{Policy: "compact,delete", MinLag: time.Hour}, Retention: byAge},
			isPaused: true,
		},
		"tombstone": {
			config:   StreamConfig{Compaction: Compaction{Policy: "compact", MinLag: 1, DeleteRetention: pausedLimit}},
			isPaused: true,
			beforeBackup: func(f restoreFixture, _ *client.Client, stream string) {
				memnet.Advance(time.Millisecond)
				f.must(f.brokers["a"].cleaner.Compact(f.ctx, f.findStream(f.brokers["a"], stream).Shards()[0]))
			},
		},
		"shortened-age": {
			config: StreamConfig{Retention: Retention{MaxAge: time.Hour}}, isPaused: true,
			afterRestore: request("PATCH", "", `{"retention": {"max_age_seconds": 1}}`),
		},
		"trim": {config: StreamConfig{Retention: byAge}, afterRestore: request("POST", "/trim", `{"all": true}`)},
	}
}

// hasFirstRecord reports whether offset 0 of a stream is readable.
func (f *testCluster) hasFirstRecord(c *client.Client, stream string) bool {
	page, err := c.ReadPage(f.ctx, stream, 0, 0, client.ReadOptions{})
	return err == nil && len(page.Records) > 0 && page.Records[0].Offset == 0
}

func (f *testCluster) reportsPausedRetention(name string) bool {
	isPause := func(p health.Problem) bool { return p.Code == health.RetentionPaused }
	return slices.ContainsFunc(f.brokers[name].Problems(), isPause)
}

func TestRestorePausesAutomaticDeletions(t *testing.T) {
	t.Parallel()
	memnet.Run(t, "directory of an earlier version", func(t *testing.T) { testRestorePausesDeletions(t, true) })
	memnet.Run(t, "object store", func(t *testing.T) { testRestorePausesDeletions(t, false) })
}

func testRestorePausesDeletions(t *testing.T, isDirectory bool) {
	f, cases := newRestoreFixture(t, storetest.Memory(t)), automaticDeletions()
	ctx := memnet.Context(t)
	f.ctx = ctx
	f.addNodes("a")
	c := f.dial("a")
	cases["extended-age"] = automaticDeletion{config: cases["age"].config, isPaused: true}
	for name, d := range cases {
		d.config.Name, d.config.Durable, d.config.Shards = name, true, 1
		f.must(f.brokers["a"].CreateStream(ctx, d.config))
		if name == "tombstone" {
			f.must(errorOf(c.Publish(ctx, name, nil, client.Key("deleted"), client.NullValue())))
		}
		for _, key := range []string{"k", "k", "last"} {
			f.must(errorOf(c.Publish(ctx, name, []byte("value"), client.Key(key))))
		}
		if d.beforeBackup != nil {
			d.beforeBackup(f, c, name)
		}
	}
	f.must(c.Cache("sessions").Put(ctx, "ann", []byte("1"), pausedLimit))
	f.takePoint()
	source := f.store.URL()
	if isDirectory {
		source = f.saveBackupOf("a")
	}
	f.stop("a")
	memnet.Advance(time.Minute + pausedLimit)

	g := newRestoreFixture(t, f.store)
	g.ctx = ctx
	for _, config := range g.configs {
		config.Log.Retention.MaxAge = pausedLimit
	}
	result, err := Restore(ctx, source, g.config("a").DataDir)
	g.must(err)
	if !result.RetentionPaused {
		t.Error("the result does not report the pause")
	}
	g.addNodes("a")
	c = g.dial("a")
	for name, d := range cases {
		if d.afterRestore != nil {
			d.afterRestore(g, c, name)
		}
	}
	wantPaused := func(when, broker string) {
		t.Helper()
		memnet.Advance(20 * time.Second)
		c := g.dial(broker)
		for name, d := range cases {
			if has := g.hasFirstRecord(c, name); has != d.isPaused {
				t.Errorf("%s, the first record of %s exists: %v", when, name, has)
			}
		}
		if !g.reportsPausedRetention(broker) {
			t.Errorf("%s, doctor does not report the pause", when)
		}
	}
	g.wantError(g.call("a", "", http.MethodPost, "/v1/storage/purge?stream=compaction", nil, nil), "resume-retention")
	g.must(g.call("a", "", http.MethodPost, "/v1/storage/purge", nil, nil))
	wantPaused("after the start", "a")
	if value, _, _ := c.Cache("sessions").Get(ctx, "ann"); len(value) > 0 {
		t.Error("a cache value has outlived its TTL")
	}
	g.stop("a")
	g.restart("a")
	wantPaused("after a restart", "a")
	g.addNodes("b", "c")
	g.moveLeadersTo("b")
	wantPaused("in a cluster", "b")

	extension := map[string]any{"retention": map[string]any{"max_age_seconds": 3600}}
	g.must(g.call("b", "", http.MethodPatch, restStreams+"/extended-age", extension, nil))
	var report api.StorageReport
	g.must(g.call("c", "", http.MethodPost, resumeRetentionRoute, nil, &report))
	memnet.Advance(time.Minute)
	c = g.dial("b")
	for name := range cases {
		if has := g.hasFirstRecord(c, name); has != (name == "extended-age") {
			t.Errorf("after the pause, the first record of %s exists: %v", name, has)
		}
	}
	if report.RetentionPaused || g.reportsPausedRetention("a") {
		t.Error("the pause is still reported")
	}
}

// The TTLs of caches are not tested here, because TestRestorePausesAutomaticDeletions covers them.
func TestKeysLeasesAndTransactionsExpireDuringThePause(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f, g := newTestCluster(t), newTestCluster(t)
		rootKey := strings.Repeat("0123456789abcdef", 4)
		for _, c := range []*testCluster{f, g} {
			c.config("a").Auth = AuthTokens
			c.config("a").AdminKeyFile = c.writeTempFile(rootKey)
		}
		f.addNodes("a")
		f.publishRange(f.dial("a", client.WithToken(f.newAdminKey(rootKey, "ann", 0))), 0, 1)
		key := f.newAdminKey(rootKey, "bob", pausedLimit)
		g.must(errorOf(Restore(g.ctx, f.saveBackupOf("a"), g.config("a").DataDir)))
		f.stop("a")
		g.addNodes("a")
		b := g.brokers["a"]
		shards := g.findStream(b, "orders").Shards()

		useKey := func() error { return g.call("a", key, http.MethodGet, restStreams, nil, nil) }
		g.must(useKey())
		claim := func() int {
			poll := &queue.Poll{Group: "workers", MaxRecords: 1, Lease: pausedLimit}
			g.must(queuetest.Do(g.ctx, shards[0], poll))
			return len(poll.Claims)
		}
		shardtest.Check(t, "first claims", claim(), 1)
		shardtest.Check(t, "claims during the lease", claim(), 0)
		e := txn.Enlistment{Key: txn.Key{Tenant: DefaultName, Namespace: DefaultName, Name: "dead"}, MayAdd: true}
		g.await("the coordinator has initialized the producer", func() bool {
			var err error
			e.Producer, err = b.transactions.Init(g.ctx, coordinator.InitRequest{Key: e.Key, Timeout: pausedLimit})
			return err == nil
		})
		_, errs := participant.Join(g.ctx, b.transactions, e, shards)
		g.must(errors.Join(errs...))

		memnet.Advance(pausedLimit + 10*time.Second)
		shardtest.Check(t, "retention is paused", b.catalog.IsRetentionPaused(), true)
		g.wantError(useKey(), "expired")
		shardtest.Check(t, "claims after the lease", claim(), 1)
		g.awaitLog("a transaction has exceeded its timeout")
	})
}

// newAdminKey returns the secret of a new API key that has the role admin. A lifetime of 0 means forever.
func (f *testCluster) newAdminKey(rootKey, name string, lifetime time.Duration) string {
	var key api.Key
	tenant := api.TenantPath(DefaultName)
	request := api.KeyRequest{Name: name, ExpiresInSeconds: new(int64(lifetime.Seconds()))}
	f.must(f.call("a", rootKey, http.MethodPost, tenant+"/keys", request, &key))
	binding := rbac.RoleBinding{User: key.Principal, Role: "role:admin"}
	f.must(f.call("a", rootKey, http.MethodPost, tenant+"/rbac/groupings", binding, nil))
	return key.Key
}

func TestPauseSurvivesARebuildAndItsEndIsAudited(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	f.publishRange(f.dial("a"), 0, 1)
	g, _ := f.startRestored(f.saveBackupOf("a"))
	g.publishRange(g.dial("a"), 1, 2)
	g.stop("a")
	g.must(os.Remove(filepath.Join(g.config("a").DataDir, "meta", "catalog.journal")))
	g.must(errorOf(unstable.RebuildCatalog(g.config("a").DataDir, false, time.Now)))
	g.config("a").AdminSocket = filepath.Join(g.config("a").DataDir, "admin.sock")
	g.addNodes("a")
	if !g.brokers["a"].catalog.IsRetentionPaused() {
		t.Fatal("the rebuilt catalog has lost the pause")
	}
	request := func(method, path, body string) string {
		status, response, err := requestOverSocket(g.brokers["a"], method, path, body)
		if err != nil || status >= 300 {
			t.Fatalf("%s %s: %d %s, %v", method, path, status, response, err)
		}
		return string(response)
	}
	request("POST", "/v1/tenants/default/keys", `{"name": "ann"}`) // enables the audit log
	request("POST", resumeRetentionRoute, "")
	request("POST", resumeRetentionRoute, "")
	g.stop("a")
	g.restart("a")
	if events := request("GET", "/v1/audit", ""); strings.Count(events, `"resume_retention"`) != 1 {
		t.Errorf("the audit log has %s", events)
	}
	if g.brokers["a"].catalog.IsRetentionPaused() {
		t.Error("the restart has paused retention again")
	}
}

// The stored times of a restored broker come from the clocks of other machines, also after the pause has ended.
func TestRestoredBrokerAllowsForTheSkewOfEarlierLeaders(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	allowance := func(c *testCluster) time.Duration { return c.brokers["a"].cores.hosts[0].SkewAllowance(time.Hour, 0) }
	if got := allowance(f); got != 0 {
		t.Errorf("the original broker allows for %v", got)
	}
	g, _ := f.startRestored(f.saveBackupOf("a"))
	g.must(g.brokers["a"].catalog.ResumeRetention(g.ctx))
	g.stop("a")
	g.restart("a")
	if got := allowance(g); got != clocks.MaxSkew {
		t.Errorf("the restored broker allows for %v, want %v", got, clocks.MaxSkew)
	}
}

// The clock of the restored broker is ahead of the clock that has started the periods.
func TestRestoredBrokerEndsNoPeriodEarly(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		const period, skew = time.Minute, 15 * time.Second
		f := newTestCluster(t, "a")
		f.ctx = memnet.Context(t)
		c := f.dial("a")
		f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "jobs", Durable: true, Shards: 1}))
		f.must(errorOf(c.Publish(f.ctx, "jobs", []byte("job"))))
		group, err := c.Group("jobs", "workers")
		f.must(err)
		start := time.Now()
		f.must(c.Cache("sessions").Put(f.ctx, "ann", []byte("1"), period))
		for job, err := range group.Messages(f.ctx) {
			f.must(err)
			f.must(group.Nack(f.ctx, job, period))
			break
		}
		group.Close()
		f.restoreInPlace(skew, "a")

		c = f.dial("a")
		group, err = c.Group("jobs", "workers")
		f.must(err)
		defer group.Close()
		wantRunning := func(at time.Duration, want bool) {
			memnet.Advance(at - time.Since(start))
			value, _, err := c.Cache("sessions").Get(f.ctx, "ann")
			f.must(err)
			infos, err := group.Describe(f.ctx)
			f.must(err)
			hasValue, isDelayed := len(value) > 0, infos[0].Delayed == 1
			if hasValue != want || isDelayed != want {
				t.Errorf("after %v, the value exists: %v; the retry is delayed: %v", at, hasValue, isDelayed)
			}
		}
		wantRunning(period-time.Second, true)
		wantRunning(period+clocks.MaxSkew, false)
	})
}
