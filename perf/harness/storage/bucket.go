package main

import (
	"encoding/json"
	"fmt"
	"os/exec"
	"runtime"
	"syscall"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/harness/internal/stores"
)

// use configures the broker and the command line for a store, from the broker's next start on.
func (n *node) use(store *stores.Store) {
	n.Config.Args = append(n.Config.Args, "--object-store", store.URL)
	n.Config.Env = append(n.Config.Env, store.Env...)
	n.store = store
}

// startNodeWith is like startNode for a broker with an object store, which may be nil.
func (r *run) startNodeWith(store *stores.Store, args ...string) *node {
	n := r.newNode(r.TempDir(), scaledSegmentBytes(defaultSegmentBytes))
	n.Config.Args = append(n.Config.Args, args...)
	if store != nil {
		n.use(store)
	}
	n.start()
	return n
}

// restoreFrom starts a new broker with the newest restore point of a store.
func (r *run) restoreFrom(store *stores.Store) (*node, broker.RestoreResult) {
	n := r.newNode(r.TempDir(), scaledSegmentBytes(defaultSegmentBytes))
	n.use(store)
	var result broker.RestoreResult
	r.Must(json.Unmarshal([]byte(n.cli("restore", store.URL, n.Config.DataDir, "-o", "json")), &result))
	n.start()
	return n, result
}

func (n *node) bucketStatus() api.Bucket { return n.Get[api.Bucket]("/v1/bucket") }

// createTieredStream keeps localBytes of each shard on the disk, or as much as fits if that is 0.
func (n *node) createTieredStream(name string, shards, recordBytes int, localBytes int64) *stream {
	options := client.StreamOptions{Shards: uint32(shards), Tiered: true, LocalMaxBytes: localBytes}
	n.Must(n.client.CreateStream(n.Context(), name, options))
	return newStream(name, shards, recordBytes)
}

// fill publishes about totalBytes to s.
func (n *node) fill(s *stream, totalBytes int64) {
	w := n.newWriter()
	for range totalBytes / int64(s.recordBytes) {
		w.write(s)
	}
	w.flush()
}

// publishAtRate publishes records in small steps, to each of the streams in turn. It takes longer than the duration if the
// broker is too slow.
func (n *node) publishAtRate(recordsPerSec int, duration time.Duration, streams ...*stream) {
	const step = 10 * time.Millisecond
	w := n.newWriter()
	start := time.Now()
	published := 0
	for elapsed := step; elapsed <= duration; elapsed += step {
		for ; float64(published) < elapsed.Seconds()*float64(recordsPerSec); published++ {
			w.write(streams[published%len(streams)])
		}
		n.Sleep(time.Until(start.Add(elapsed)))
	}
	w.flush()
}

// awaitTiered waits until a share of s is only in the object store, and returns the share that it has reached.
func (n *node) awaitTiered(s *stream, minimum float64) (share float64) {
	const limit = 3 * time.Minute
	_, ok := n.Poll(200*time.Millisecond, limit, func() bool {
		contents := n.contents(s)
		share = ratio(contents.TieredBytes, contents.TieredBytes+contents.Bytes)
		return share >= minimum
	})
	if !ok {
		n.Fatalf("only %.1f %% of stream %s is tiered after %v: %s",
			100*share, s.name, limit, n.Get[[]byte]("/v1/bucket"))
	}
	return share
}

func runContractTest(r *run) {
	for _, kind := range []stores.Kind{stores.SeaweedFS, stores.Azurite} {
		store := r.startObjectStore(kind)
		test := exec.CommandContext(r.Context(), "go", "test", "-C", r.RepoRoot(), "-count=1", "-tags=system",
			"./broker/internal/objstore/backends", "-run=TestServerKeepsTheContract", "-store="+store.URL)
		test.Env = append(test.Environ(), store.Env...)
		if output, err := test.CombinedOutput(); err != nil {
			r.Errorf("%s: %v\n%s", kind, err, output)
		}
	}
}

// runSmallDisk sets no local retention, so only the filling disk removes local records.
func runSmallDisk(r *run) {
	const bytesPerSec = 50e6
	diskBytes := scaled(giB)
	dir := r.TempDir()
	r.MountTmpfs(dir, diskBytes)
	store := r.startObjectStore(stores.SeaweedFS)
	n := r.newNode(dir, scaledSegmentBytes(defaultSegmentBytes))
	n.use(store)
	n.start()
	large := n.createTieredStream("large", 1, 70_000, 0)
	small := n.createTieredStream("small", 1, 300, 0)
	streams := []*stream{large, small}
	start := time.Now()
	rejected := 0
	c := n.Dial(client.Tuning{Attempts: 1})
	for payloadBytes(streams...) < scaled(5e9) {
		if !n.tryPublish(c, large, 8) || !n.tryPublish(c, small, 100) {
			rejected++
			n.Sleep(100 * time.Millisecond)
		}
		due := time.Duration(float64(payloadBytes(streams...)) / bytesPerSec * float64(time.Second))
		n.Sleep(time.Until(start.Add(due)))
	}
	rate := float64(payloadBytes(streams...)) / time.Since(start).Seconds()
	n.Stop(syscall.SIGKILL)
	n.start()
	n.verify(streams...)
	r.report(fmt.Sprintf("%s through a disk of %s, with %s", formatBytes(payloadBytes(streams...)), formatBytes(diskBytes), store.Kind),
		fmt.Sprintf("verified after kill -9; written at %.0f MB/s, with %d rejected publishes", rate/1e6, rejected),
		"all of it is read back", true)
}

func runRemoteRead(r *run) {
	store := r.startObjectStore(stores.InMemory)
	n := r.startNodeWith(store, "--tier-upload", "after=2")
	s := n.createTieredStream("history", 1, defaultRecordBytes, 1)
	n.fill(s, scaled(1e9))
	n.awaitTiered(s, 0.99)
	n.cli("bucket", "backup")
	n.restartCold()
	store.DelayNanos.Store(int64(50 * time.Millisecond))
	store.FetchedTieredBytes.Store(0)
	start := time.Now()
	n.verify(s)
	rate := float64(payloadBytes(s)) / time.Since(start).Seconds()
	amplification := ratio(store.FetchedTieredBytes.Load(), payloadBytes(s))
	r.report(fmt.Sprintf("One reader of %s in %s, with 50 ms per request", formatBytes(payloadBytes(s)), store.Kind),
		fmt.Sprintf("%.0f MB/s; %.2f bytes fetched per byte", rate/1e6, amplification),
		"at least 100 MB/s; at most 1.5", rate >= 100e6 && amplification <= 1.5)
}

// runUploadCount counts all uploads, including the manifests. More lanes would share these, and lower the result.
func runUploadCount(r *run) {
	const lanes, streamCount = 2, 10
	store := r.startObjectStore(stores.SeaweedFS)
	n := r.startNodeWith(store, "--core-shards", fmt.Sprint(lanes))
	shards := int(scaled(1000))
	var streams []*stream
	for i := range streamCount {
		streams = append(streams, n.createStream(fmt.Sprint("wide-", i), shards, 100))
	}
	n.cli("bucket", "backup")
	store.Uploads.Store(0)
	start := time.Now()
	n.publishAtRate(streamCount*shards, 64*time.Second, streams...)
	rate := float64(store.Uploads.Load()) / lanes / time.Since(start).Minutes()
	age := time.Since(n.bucketStatus().Backup.Time)

	n.Stop(syscall.SIGTERM) // A planned shutdown uploads the rest.
	restored, _ := r.restoreFrom(store)
	for _, s := range streams {
		restored.verify(s)
	}
	r.report(fmt.Sprintf("Continuous backup of %d shards in %d lanes, with one record per second each", streamCount*shards, lanes),
		fmt.Sprintf("%.1f uploads per lane and minute; the backup was %.1f s old", rate, age.Seconds()),
		"at most 10", rate <= 10 && age <= maxLostTime)
}

// runUploadLatency probes one stream while another gets 10 MB/s, which the broker both backs up and tiers.
func runUploadLatency(r *run) {
	const rounds = 7 // The p99 of one side varies by a factor of two between rounds.
	// The store's goroutines must not keep the probe from a processor.
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(runtime.NumCPU() + stores.IdleThreadCount))
	sides := []string{"without a store", "while uploading", "while the store hangs"}
	p99s := make([][]time.Duration, len(sides))
	for round := range rounds {
		for _, side := range scenario.Turns(round, len(sides)) {
			r.RunInSubscope(func(sc *scenario.Run) {
				p99s[side] = append(p99s[side], (&run{sc}).measurePublishP99(side > 0, side == 2))
			})
		}
	}
	if r.Failed() {
		return
	}
	for side := 1; side < len(sides); side++ {
		factor := ratio(int64(scenario.Median(p99s[side])), int64(scenario.Median(p99s[0])))
		report := r.report
		if side == 1 {
			report = r.reportLatency // Only this side is a known miss.
		}
		report("Publish p99 "+sides[side], fmt.Sprintf("%.2f times: %v, and %v %s", factor, p99s[side], p99s[0], sides[0]),
			"at most 1.5 times", factor <= 1.5)
	}
}

func (r *run) measurePublishP99(hasStore, hangs bool) time.Duration {
	const duration = 17 * time.Second // includes two rounds of the backup
	var store *stores.Store
	options := client.StreamOptions{MaxBytes: 64 * miB}
	if hasStore {
		store = r.startObjectStore(stores.InMemory)
		options = client.StreamOptions{Tiered: true, LocalMaxBytes: options.MaxBytes}
	}
	n := r.startNodeWith(store)
	s := newStream("bulk", 1, defaultRecordBytes)
	r.Must(n.client.CreateStream(r.Context(), s.name, options))
	if hasStore {
		n.cli("bucket", "backup")
		store.Requests.Store(0)
	}
	if hangs {
		store.DelayNanos.Store(int64(time.Hour))
	}
	syscall.Sync() // Otherwise the kernel writes the files of earlier work during the measurement.
	probe := n.startProbe()
	n.publishAtRate(10*miB/defaultRecordBytes, duration, s)
	r.Must(probe.finish())
	latencies := probe.latencies(period{end: time.Now()})
	if hasStore && store.Requests.Load() == 0 {
		r.Fatalf("the broker sent no request to the store")
	}
	p99 := scenario.Percentile(latencies, 99).Round(10 * time.Microsecond)
	r.Logf("store %v, hangs %v: p50 %v, p99 %v, broker CPU %v", hasStore, hangs, scenario.Percentile(latencies, 50), p99, n.usage().cpu)
	return p99
}

// startClusterWith returns three brokers. The first has a client that knows the whole cluster.
func (r *run) startClusterWith(store *stores.Store) []*node {
	first := r.startNodeWith(store, r.memberArgs("a")...)
	nodes := []*node{first, first.addMember("b"), first.addMember("c")}
	first.cli("cluster", "status", "--brokers", "3", "--wait", "2m")
	first.client = first.Dial(client.Tuning{PublishStreams: 1})
	return nodes
}

func runReplaceTiered(r *run) {
	totalBytes := scaled(800e6)
	nodes := r.startClusterWith(r.startObjectStore(stores.SeaweedFS))
	n := nodes[0]
	s := n.createTieredStream("history", 1, defaultRecordBytes, totalBytes/20)
	n.fill(s, totalBytes)
	share := n.awaitTiered(s, 0.945)
	n.cli("bucket", "backup")
	nodes[2].Stop(syscall.SIGKILL)
	replacement := n.addMember("c")
	n.cli("cluster", "status", "--brokers", "3", "--wait", "2m")
	copied := replacement.Metrics()["felix_storage_log_bytes_total"]
	read := replacement.usage().readBytes
	n.verify(s)
	r.report(fmt.Sprintf("Replace a broker with %s, of which %.1f %% is tiered", formatBytes(totalBytes), 100*share),
		fmt.Sprintf("it wrote %.1f %% to its logs, and read %.1f %%", 100*ratio(copied, totalBytes), 100*ratio(read, totalBytes)),
		"copies at most 10 %", copied > totalBytes/25 && copied <= totalBytes/10)
}
