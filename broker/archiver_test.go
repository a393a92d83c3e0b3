package broker

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"felix/broker/internal/backup"
	"felix/broker/internal/backup/continuous"
	"felix/broker/internal/base/model"
	"felix/broker/internal/objstore"
	"felix/broker/internal/objstore/storetest"
	"felix/broker/internal/reclaim/compaction/compactiontest"
	"felix/broker/internal/shard"
	"felix/client"
	"felix/netio/memnet"
	"felix/wal"
)

// onlyOnRequest is a backup interval that no test reaches.
const onlyOnRequest = 10 * time.Minute

// An archivedCluster has a continuous backup, and the stream of publishRange.
type archivedCluster struct {
	*testCluster
	store    *storetest.Store
	objects  *writeOnceStore      // the backend of store
	archiver *continuous.Archiver // of broker a
}

// A writeOnceStore fails the test if a key gets two different contents.
type writeOnceStore struct {
	objstore.Store
	t    *testing.T
	sums sync.Map
}

func (s *writeOnceStore) Put(ctx context.Context, key string, data []byte) error {
	sum := crc32.ChecksumIEEE(data)
	if first, _ := s.sums.LoadOrStore(key, sum); first != sum {
		s.t.Errorf("%s is overwritten", key)
	}
	return s.Store.Put(ctx, key, data)
}

func newArchivedCluster(t *testing.T, interval time.Duration, cores int, names ...string) *archivedCluster {
	return newArchivedClusterWith(t, ObjectStoreConfig{BackupInterval: interval}, cores, names...)
}

func newArchivedClusterWith(t *testing.T, config ObjectStoreConfig, cores int, names ...string) *archivedCluster {
	objects := &writeOnceStore{Store: storetest.NewMemory(time.Now), t: t}
	store := storetest.Named(t, "archive", objects)
	f := &archivedCluster{testCluster: newTestCluster(t), store: store, objects: objects}
	config.URL = store.URL()
	for _, name := range names {
		f.config(name).Cores = cores
		f.config(name).ObjectStore = config
	}
	f.addNodes(names...)
	f.archiver = f.brokers["a"].objects.archiver
	f.publishRange(f.dial("a"), 0, 1)
	f.await("the first point is stored", func() bool { return f.archiver.Status().PointKey != "" })
	f.backUp()
	return f
}

// replaceArchiver continues the backup of a standalone broker with another configuration. The broker's own archiver
// stays idle, because its interval is onlyOnRequest.
func (f *archivedCluster) replaceArchiver(edit func(*continuous.Config)) (stop func()) {
	config := f.brokers["a"].archiverConfig()
	edit(&config)
	a := continuous.New(config)
	f.archiver = a
	ctx, cancel := context.WithCancel(f.ctx)
	var running sync.WaitGroup
	running.Go(func() { a.Run(ctx) })
	stop = func() {
		cancel()
		running.Wait()
	}
	f.t.Cleanup(stop)
	return stop
}

func (f *archivedCluster) backUp() *backup.Point {
	f.t.Helper()
	f.must(errorOf(f.archiver.BackUp(f.ctx, false)))
	return f.newestPoint()
}

func (f *archivedCluster) newestPoint() *backup.Point {
	f.t.Helper()
	point, err := backup.GetPoint(f.ctx, f.store.Backend(), f.archiver.Status().PointKey)
	f.must(err)
	return point
}

// restored returns a client of a broker that was restored from the newest point.
func (f *archivedCluster) restored() *client.Client {
	f.t.Helper()
	g, _ := f.startRestored(f.store.View(f.t).URL())
	return g.dial("a")
}

func firstRunID(p *backup.Point) uint64 { return p.Lanes[0].Chain.Runs[0].ID }

func TestArchiverKeepsUploadsFewAndReplacesOldChains(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("runs for minutes of simulated time")
	}
	memnet.Test(t, func(t *testing.T) {
		f := newArchivedCluster(t, onlyOnRequest, 1, "a")
		f.replaceArchiver(func(c *continuous.Config) {
			c.Settings.BackupInterval = 0
			c.Settings.BackupRetention = 80 * time.Second
			c.Settings.Grace = time.Minute
			c.Settings = c.Settings.WithDefaults()
		})
		first, c := f.backUp(), f.dial("a")
		before := f.archiver.Status().UploadedObjects
		for i := 1; i <= 12; i++ {
			f.publishRange(c, i, i+1)
			memnet.Advance(5 * time.Second)
			if s := f.archiver.Status(); s.Age > 13*time.Second {
				t.Errorf("the point is too old: %+v", s)
			}
		}
		if uploads := f.archiver.Status().UploadedObjects - before; uploads > 10 {
			t.Errorf("one lane has needed %d uploads in a minute", uploads)
		}
		last := f.backUp()
		if idle := f.backUp(); !slices.Equal(slices.Collect(idle.Keys()), slices.Collect(last.Keys())) {
			t.Errorf("an idle round has changed %+v into %+v", last, idle)
		}
		if firstRunID(last) != firstRunID(first) || last.Catalog != first.Catalog {
			t.Errorf("%+v does not continue %+v", last, first)
		}
		f.await("the chain is replaced", func() bool { return f.archiver.Status().Bases == 1 })
		if firstRunID(f.backUp()) == firstRunID(first) {
			t.Error("the new base was not adopted")
		}
		f.wantRecords(f.restored(), 13)
	})
}

func TestArchiverReplacesMissingAndCorruptObjects(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newArchivedCluster(t, onlyOnRequest, 1, "a")
		c := f.dial("a")
		faster := func(c *continuous.Config) { c.Settings.BackupInterval = 100 * time.Millisecond }
		stop := f.replaceArchiver(faster)
		remove := func(key string) { f.must(f.store.Backend().Delete(f.ctx, key)) }
		corrupt := func(key string) {
			f.objects.sums.Delete(key)
			f.store.CorruptObject(key)
		}
		const manifest, lastObject, catalogObject, firstObject = -2, -1, 0, 1
		tests := []struct {
			object               int
			spoil                func(key string)
			isRequested, restart bool
		}{
			{object: firstObject, spoil: remove, isRequested: true},
			{object: catalogObject, spoil: remove, isRequested: true},
			{object: firstObject, spoil: remove},
			{object: firstObject, spoil: corrupt},
			{object: catalogObject, spoil: corrupt},
			{object: lastObject, spoil: corrupt, restart: true, isRequested: true},
			{object: manifest, spoil: corrupt, restart: true, isRequested: true},
		}
		for i, test := range tests {
			f.publishRange(c, i+1, i+2)
			keys := slices.Collect(f.backUp().Keys())
			memnet.Advance(0) // An archiver that is about to stop must not find and replace the object.
			key := map[int]string{
				manifest: f.archiver.Status().PointKey, catalogObject: keys[0], firstObject: keys[1], lastObject: keys[len(keys)-1],
			}[test.object]
			test.spoil(key)
			if test.restart {
				stop()
				stop = f.replaceArchiver(faster)
			}
			isRepaired := func() bool {
				s := f.archiver.Status()
				return s.Corruption == "" && strings.Contains(s.RepairedCorruption, key)
			}
			if test.isRequested {
				f.backUp()
			} else {
				f.await(key+" is replaced", isRepaired)
			}
			if !isRepaired() {
				t.Fatalf("case %d: %s is not replaced: %+v", i, key, f.archiver.Status())
			}
			f.must(errorOf(Restore(f.ctx, f.store.URL(), "")))
		}

		before := f.archiver.Status().CorruptObjects
		f.store.Inject(storetest.Fault{Ops: storetest.Get, Key: "/lanes/", Effect: storetest.Corrupt, Times: 1})
		memnet.Advance(200 * time.Millisecond)
		f.store.Inject(storetest.Fault{Ops: storetest.Get | storetest.List, Key: "/lanes/", Effect: storetest.Fail})
		memnet.Advance(2 * time.Second)
		if s := f.archiver.Status(); s.CorruptObjects != before {
			t.Errorf("a faulty response counts as corruption: %+v", s)
		}
		f.wantRecords(f.restored(), len(tests)+1)
	})
}

func TestArchiverOutlastsFailuresOfTheStore(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newArchivedCluster(t, 0, 2, "a")
		c, end := f.dial("a"), 1
		publish := func() {
			f.publishRange(c, end, end+1)
			end++
		}
		for _, fault := range []storetest.Fault{
			{Ops: storetest.Put, Key: "/lanes/", Effect: storetest.LateSuccess},
			{Ops: storetest.Put, Key: "/points/", Effect: storetest.LateSuccess},
			{Ops: storetest.Put, Effect: storetest.Fail},
		} {
			known := f.archiver.Status().PointKey
			remove := f.store.Inject(fault)
			publish()
			if s, err := f.archiver.BackUp(f.ctx, false); err == nil || s.LastError == "" || s.PointKey != known {
				t.Errorf("%+v: got %+v and the error %v", fault, s, err)
			}
			publish()
			remove()
			f.backUp()
		}

		f.store.Inject(storetest.Fault{Effect: storetest.Hang})
		publish()
		f.wantError(f.brokers["a"].Drain(f.ctx), "the final backup failed", "the writes after")
		if s := f.archiver.Status(); !s.IsActive || s.Age < 20*time.Second {
			t.Errorf("the status hides the outage: %+v", s)
		}
		f.stop("a")
		f.store.Clear()
		f.must(f.start("a"))
		c = f.dial("a")
		publish()
		f.must(f.brokers["a"].Drain(f.ctx))
		if s := f.brokers["a"].objects.archiver.Status(); s.Bases != 0 {
			t.Errorf("a restart has caused a base: %+v", s)
		}
		f.wantRecords(f.restored(), end)
	})
}

func TestArchiverUploadsBacklogsAndBasesInSteps(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("restores several megabytes twice")
	}
	memnet.Test(t, func(t *testing.T) {
		const records, trimmed = 24, 2
		f := newArchivedCluster(t, onlyOnRequest, 1, "a")
		c := f.dial("a")
		payload := func(i int) []byte { return bytes.Repeat([]byte{byte(i)}, 10+i%3*150_000) }
		f.must(c.CreateStream(f.ctx, "large", client.StreamOptions{Shards: 1}))
		for i := range records {
			f.must(errorOf(c.Publish(f.ctx, "large", payload(i))))
		}
		oneFramePerStep := func(c *continuous.Config) {
			var readings atomic.Int64
			c.Elapsed = func() time.Duration { return time.Duration(readings.Add(1)) * 100 * time.Millisecond }
			c.Settings.Grace = 800 * time.Millisecond
			c.ObjectBytes = 1
		}
		wantAllRecords := func(from int) {
			t.Helper()
			reader := f.restored()
			for at := from; at < records; {
				page, err := reader.ReadPage(f.ctx, "large", 0, client.Offset(at), client.ReadOptions{})
				if err != nil || len(page.Records) == 0 {
					t.Fatalf("offset %d is missing: %v", at, err)
				}
				for _, r := range page.Records {
					if !bytes.Equal(r.Data, payload(at)) {
						t.Fatalf("offset %d has the wrong data", at)
					}
					at++
				}
			}
		}
		known := f.newestPoint()
		f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/lanes/", Latency: 20 * time.Millisecond})
		stop := f.replaceArchiver(oneFramePerStep)
		f.await("a step is incomplete", func() bool { return strings.Contains(f.archiver.Status().LastError, "backlog") })
		if p := f.newestPoint(); p.Sequence != known.Sequence {
			t.Errorf("an incomplete round has stored %+v", p)
		}
		f.backUp()
		wantAllRecords(0)

		// The base is interrupted after its first step, and the next controller resumes it.
		ctx, cancel := context.WithTimeout(f.ctx, 60*time.Millisecond)
		defer cancel()
		if s, err := f.archiver.BackUp(ctx, true); !errors.Is(err, context.DeadlineExceeded) || s.BasesInProgress != 1 {
			t.Fatalf("got %+v and the error %v", s, err)
		}
		pending := f.backUp().Lanes[0].Pending
		stop()
		f.must(f.findStream(f.brokers["a"], "large").Shards()[0].TrimOffCore(f.ctx, trimmed, shard.AnyTime))
		f.replaceArchiver(oneFramePerStep)
		s, err := f.archiver.BackUp(f.ctx, true)
		f.must(err)
		if p := f.newestPoint(); len(pending.Runs) == 0 || firstRunID(p) != pending.Runs[0].ID || s.BasesInProgress != 0 {
			t.Errorf("%+v does not continue the base %+v; the status is %+v", p, pending, s)
		}
		wantAllRecords(trimmed)

		f.store.Clear()
		f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/lanes/", Effect: storetest.Fail})
		f.wantError(errorOf(f.archiver.BackUp(f.ctx, true)), "back up lane 0")
	})
}

func TestArchiverAbandonsTheChainOfALogThatLostEntries(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("starts four brokers")
	}
	memnet.Test(t, func(t *testing.T) {
		f := newArchivedCluster(t, onlyOnRequest, 1, "a")
		older := t.TempDir()
		f.stop("a")
		f.must(os.CopyFS(older, os.DirFS(f.config("a").DataDir)))
		f.must(f.start("a"))
		f.must(errorOf(f.dial("a").Publish(f.ctx, "orders", []byte("lost"), client.ToShard(0))))
		f.must(f.brokers["a"].Drain(f.ctx))
		f.stop("a")

		// The older directory reuses the term and the offset before it can reach the store.
		f.config("a").DataDir = older
		f.store.Inject(storetest.Fault{Key: "/points/", Effect: storetest.Fail})
		f.must(f.start("a"))
		f.publishRange(f.dial("a"), 1, 5)
		f.store.Clear()
		f.must(f.brokers["a"].Drain(f.ctx))
		f.awaitLog("no longer continues its backup")
		f.wantRecords(f.restored(), 5)
	})
}

func TestArchiverContinuesAfterFailoverAndDrainsAWholeCluster(t *testing.T) {
	t.Parallel()
	memnet.Test(t, func(t *testing.T) {
		f := newArchivedCluster(t, onlyOnRequest, 1, "a", "b", "c")
		c := f.dial("a")
		f.must(c.CreateStream(f.ctx, "ledger", client.StreamOptions{Shards: transactShards}))
		f.must(f.transactOnEveryShard(c))
		f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/lanes/", Latency: 3 * time.Second}) // needs a second poll
		f.must(errorOf(f.brokers["b"].objects.archiver.BackUp(f.ctx, false)))
		f.store.Clear()
		old := f.newestPoint()
		want, err := f.brokers["c"].objects.archiver.BackUp(f.ctx, true)
		f.must(err)
		first, controller := f.newestPoint(), ""
		for name, b := range f.brokers {
			s := b.objects.archiver.Status()
			if s.PointTime.Before(want.PointTime) || s.BasesInProgress != 0 || firstRunID(first) == firstRunID(old) {
				t.Errorf("broker %s does not know the new base: %+v", name, s)
			}
			if s.IsController {
				controller = name
			}
		}

		f.publishRange(c, 1, 2)
		f.stop(controller)
		for _, b := range f.brokers {
			f.archiver = b.objects.archiver
		}
		if p := f.backUp(); firstRunID(p) != firstRunID(first) || p.Sequence <= first.Sequence {
			t.Errorf("%+v does not continue %+v", p, first)
		}
		f.must(f.start(controller))
		f.awaitStable()
		c = f.dial("a")
		f.publishRange(c, 2, 3)
		f.must(f.transactOnEveryShard(c))

		// Broker c is the last to finish, and still needs the others for a quorum.
		f.brokers["c"].objects.archiver.BeginDrain()
		var draining sync.WaitGroup
		for name, b := range f.brokers {
			draining.Go(func() {
				if name == "c" {
					<-time.After(time.Second)
				}
				if err := errors.Join(b.Drain(f.ctx), b.Close()); err != nil {
					t.Errorf("broker %s: %v", name, err)
				}
			})
		}
		draining.Wait()
		reader := f.restored()
		f.wantRecords(reader, 3)
		f.wantLedgerEntries(reader, 2)
	})
}

func TestArchiverDrainsTheLastBrokers(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("starts three clusters")
	}
	for _, order := range []string{"at once", "one after another", "after two crashes"} {
		memnet.Run(t, order, func(t *testing.T) {
			f := newArchivedCluster(t, onlyOnRequest, 1, "a", "b", "c")
			f.moveLeadersTo("c")
			f.publishRange(f.dial("a"), 1, 2)
			if order == "after two crashes" {
				f.stop("a", "b")
				f.wantError(f.brokers["c"].Drain(f.ctx), "the final backup failed")
				return
			}
			var draining sync.WaitGroup
			for _, name := range []string{"a", "b", "c"} {
				b := f.brokers[name]
				draining.Go(func() {
					if err := errors.Join(b.Drain(f.ctx), b.Close()); err != nil {
						t.Errorf("broker %s: %v", name, err)
					}
				})
				if order == "one after another" {
					draining.Wait()
				}
			}
			draining.Wait()
			f.wantRecords(f.restored(), 2)
		})
	}
}

func TestArchiverFollowsGrowthAndRecoveryOfTheCluster(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("forms and recovers a cluster")
	}
	memnet.Test(t, func(t *testing.T) {
		f := newArchivedCluster(t, time.Second, 1, "a")
		standalone := f.newestPoint()
		f.config("b").ObjectStore = f.config("a").ObjectStore
		f.config("c").ObjectStore = f.config("a").ObjectStore
		f.addNodes("b", "c")
		if p := f.backUp(); firstRunID(p) != firstRunID(standalone) || len(p.Lanes) <= len(standalone.Lanes) {
			t.Errorf("%+v does not extend %+v", p, standalone)
		}
		f.moveLeadersTo("a")
		f.stop("c")
		f.must(errorOf(f.dial("a").Publish(f.ctx, "orders", []byte("lost"), client.ToShard(0))))
		f.backUp()
		f.stop("a", "b")
		f.must(f.start("c"))
		f.recover("c", "a", "b")
		f.archiver = f.brokers["c"].objects.archiver
		f.await("the recovered broker stores a point", func() bool { return errorOf(f.archiver.BackUp(f.ctx, false)) == nil })
		if s := f.brokers["c"].objects.status(); len(s.EndedTimelines()) != 1 {
			t.Errorf("the recovery has not ended the timeline: %+v", s)
		}
		f.publishRange(f.dial("c"), 1, 3)
		f.backUp()
		f.wantRecords(f.restored(), 3)
	})
}

func TestArchiverContinuesAfterLocalDataIsLost(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("restarts and restores a broker for each kind of loss")
	}
	for _, loss := range []string{"nothing", "new record", "uploaded record", "tail", "lane"} {
		memnet.Run(t, loss, func(t *testing.T) {
			f := newArchivedCluster(t, onlyOnRequest, 1, "a")
			f.stop("a")
			f.config("a").Log.FsyncMode = Periodic
			lane, older := filepath.Join(f.config("a").DataDir, "lanes", "lane-0"), map[string][]byte{}
			editSegments := func(edit func(path string, data []byte) []byte) {
				paths, err := filepath.Glob(filepath.Join(lane, "*.seg"))
				f.must(err)
				for _, path := range paths {
					data, err := os.ReadFile(path)
					f.must(err)
					if changed := edit(path, data); !bytes.Equal(changed, data) {
						f.must(os.WriteFile(path, changed, 0o600))
					}
				}
			}
			var c *client.Client
			start := func() {
				f.must(f.start("a"))
				f.archiver, c = f.brokers["a"].objects.archiver, f.dial("a")
				f.backUp()
				memnet.Advance(0)
			}
			offsets := map[string]client.Offset{}
			publish := func(text string) {
				ack, err := c.Publish(f.ctx, "periodic", []byte(text))
				f.must(err)
				offsets[text] = ack.Offset
			}
			start()
			f.must(c.CreateStream(f.ctx, "periodic", client.StreamOptions{Shards: 1}))
			publish("first")
			memnet.Advance(time.Second)
			editSegments(func(path string, data []byte) []byte {
				older[path] = data
				return data
			})
			publish("the victim")
			if loss != "new record" {
				f.backUp()
			}
			memnet.Advance(time.Second)

			switch loss {
			case "new record", "uploaded record":
				editSegments(func(_ string, data []byte) []byte { return bytes.ReplaceAll(data, []byte("victim"), []byte("VICTIM")) })
			case "tail":
				f.stop("a")
				editSegments(func(path string, _ []byte) []byte { return older[path] })
				start()
			case "lane":
				f.stop("a")
				f.must(os.RemoveAll(lane))
				advice := regexp.MustCompile(`--accept-lost-lane ([0-9a-f:]+)`).FindStringSubmatch(fmt.Sprint(f.start("a")))
				f.config("a").Log.AcceptLostLane = advice[1]
				start()
				clear(offsets)
			}
			publish("later")
			if loss == "tail" && offsets["later"] < wal.LostOffsets {
				t.Fatalf("no offsets were skipped: %v", offsets)
			}
			if _, err := f.archiver.BackUp(f.ctx, true); loss == "uploaded record" {
				f.wantError(err, "only intact copy")
			} else {
				f.must(err)
			}
			publish("not synced")
			f.must(f.archiver.FinishDrain(f.ctx))

			// The points of the earlier timeline have the only copy of the lost entries.
			hasLostEntries := loss == "tail" || loss == "lane"
			if status := f.brokers["a"].objects.bucket.Status(); (len(status.Inherited) == 1) != hasLostEntries {
				t.Errorf("the bucket has the status %+v", status)
			}

			g, notes := f.startRestored(f.store.URL())
			hasHole := loss == "new record" || loss == "tail"
			if strings.Contains(notes, "corrupt or lost") != hasHole {
				t.Errorf("the notes are %q", notes)
			}
			if result, err := Restore(f.ctx, f.store.URL(), ""); err != nil || (result.MissingRecords > 0) != hasHole {
				t.Errorf("the verification has the result %+v and the error %v", result, err)
			}
			reader := g.dial("a")
			for text, offset := range offsets {
				page, err := reader.ReadPage(f.ctx, "periodic", 0, offset, client.ReadOptions{MaxRecords: 1})
				if hasHole && text == "the victim" {
					if err == nil {
						t.Errorf("a lost record was skipped silently: %+v", page)
					}
				} else if err != nil || len(page.Records) == 0 || string(page.Records[0].Data) != text {
					t.Errorf("read %q at %d: got %+v and the error %v", text, offset, page, err)
				}
			}
		})
	}
}

// BenchmarkArchiverRound measures a round in which each of 10,000 shards has eight new records of 100 bytes.
func BenchmarkArchiverRound(b *testing.B) {
	must := func(err error) {
		if err != nil {
			b.Fatal(err)
		}
	}
	ctx := b.Context()
	settings := ObjectStoreConfig{URL: storetest.Dir(b).URL(), BackupInterval: onlyOnRequest}
	server, err := Start(ctx, Config{DataDir: b.TempDir(), Cores: 1, Listen: "127.0.0.1:0", ObjectStore: settings})
	must(err)
	defer server.Close()
	var shards []*shard.Shard
	for i := range 40 {
		config := model.StreamConfig{Tenant: "t", Namespace: "n", Name: fmt.Sprint("s", i), Durable: true, Shards: 250}
		must(server.catalog.CreateStreamWithParents(ctx, config))
		shards = append(shards,
			server.catalog.Streams.Resolve([]byte("t"), []byte("n"), []byte(config.Name)).Shards()...)
	}
	before, err := server.objects.archiver.BackUp(ctx, false)
	must(err)
	for b.Loop() {
		b.StopTimer()
		for group := range slices.Chunk(slices.Repeat(shards, 8), 100) {
			var outcomes []<-chan model.Outcome
			for _, s := range group {
				outcome, err := s.AppendOffCore(compactiontest.Updates("k", strings.Repeat("v", 100)))
				must(err)
				outcomes = append(outcomes, outcome)
			}
			for _, outcome := range outcomes {
				<-outcome
			}
		}
		b.StartTimer()
		must(errorOf(server.objects.archiver.BackUp(ctx, false)))
	}
	b.ReportMetric(float64(server.objects.archiver.Status().UploadedObjects-before.UploadedObjects)/float64(b.N),
		"uploads/op")
}
