package broker

import (
	"context"
	"crypto/rand"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/objstore/storetest"
	"felix/client"
	"felix/netio/memnet"
)

// costWindow is the time for which requests are counted. It has 48 default backup intervals.
const costWindow = 384 * time.Second

// A storeCost holds the use of the object store during costWindow, by task.
type storeCost struct {
	confirmations, manifests, manifestReads, catalogs, uploads, listings, readBacks, sweepListings, probes int
	markListings, marks, scrubListings                                                                     int

	uploadedBytes, downloadedBytes int64
}

// measureCost calls during, which must take costWindow, and returns the use of the store meanwhile.
func (f *archivedCluster) measureCost(during func()) storeCost {
	var mu sync.Mutex
	var cost storeCost
	f.store.Intercept(func(_ context.Context, op storetest.Op, key string) error {
		mu.Lock()
		defer mu.Unlock()
		isLane, isPoint := strings.Contains(key, "/lanes/"), strings.Contains(key, "/points/")
		isCatalog := strings.Contains(key, "/catalogs/")
		switch {
		case op == storetest.Delete: // Each deletion follows one upload.
		case op == storetest.List && key == "claims/":
			cost.confirmations++
		case op == storetest.List && (isLane || isCatalog):
			cost.listings++
		case op == storetest.List && strings.Contains(key, "/corrupt/"):
			cost.markListings++
		case op == storetest.List && strings.Contains(key, "/scrub/"):
			cost.scrubListings++
		case op == storetest.List:
			cost.sweepListings++
		case op == storetest.Get && isPoint:
			cost.manifestReads++
		case op == storetest.Get:
			cost.readBacks++
		case strings.Contains(key, "/corrupt/"):
			cost.marks++
		case isPoint:
			cost.manifests++
		case isCatalog:
			cost.catalogs++
		case isLane:
			cost.uploads++
		default:
			cost.probes++
		}
		return nil
	})
	put, got := f.store.Bytes(storetest.Put), f.store.Bytes(storetest.Get)
	during()
	f.store.Intercept(nil)
	mu.Lock()
	defer mu.Unlock()
	cost.uploadedBytes = f.store.Bytes(storetest.Put) - put
	cost.downloadedBytes = f.store.Bytes(storetest.Get) - got
	return cost
}

// publishNoise publishes incompressible records of 16 KiB to all shards of the stream of publishRange.
func (f *archivedCluster) publishNoise(c *client.Client, bytes int) {
	payload := make([]byte, 16<<10)
	for i := range bytes / len(payload) {
		rand.Read(payload)
		f.must(errorOf(c.Publish(f.ctx, "orders", payload, client.ToShard(uint32(i%3)))))
	}
}

// The limits are those of docs/operations/object-storage/costs.md, for costWindow instead of a day.
func TestBackgroundTasksUseTheStoreInProportion(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("runs for minutes of simulated time")
	}
	const (
		kib, mib = 1 << 10, 1 << 20
		// objectBytes is the size in which the data is uploaded, and overheadBytes allows for the headers of its
		// records.
		objectBytes, overheadBytes = 256 * kib, 8 * kib
		// dailyReads allows for the objects whose daily read falls into the window. Each has a chance below 1 %.
		dailyReads = 4
	)
	idle := func(*archivedCluster) { memnet.Advance(costWindow) }
	// with returns the limits of an idle broker with up to four lanes, after a change.
	with := func(change func(*storeCost)) storeCost {
		limit := storeCost{
			confirmations: 20, manifests: 49, listings: 2 * 4, readBacks: dailyReads, markListings: 7,
			uploadedBytes: 49 * kib, downloadedBytes: dailyReads * (objectBytes + overheadBytes),
		}
		change(&limit)
		return limit
	}
	for _, test := range []struct {
		name      string
		lanes     int
		bytes     int
		retention time.Duration
		before    func(*archivedCluster)
		during    func(*archivedCluster)
		limit     storeCost
	}{
		{name: "idle and almost empty", lanes: 4, during: idle, limit: with(func(*storeCost) {})},
		{name: "idle with data, restarted", lanes: 1, bytes: 4 * mib,
			during: func(f *archivedCluster) {
				f.stop("a")
				f.must(f.start("a"))
				memnet.Advance(costWindow)
			},
			limit: with(func(c *storeCost) { // The new process reads the end of the chain, and each distinct manifest.
				c.confirmations, c.catalogs, c.uploads, c.sweepListings, c.manifestReads = 24, 1, 1, 6, 24
				c.markListings++
				c.scrubListings = 1 // The scrubber looks for its position.
				c.listings += 3     // The sweep checks the catalog and both runs of the newest point.
				c.readBacks += 3
				c.downloadedBytes += 32 * kib
			})},
		{name: "idle for longer than the retention", lanes: 1, bytes: objectBytes, retention: 90 * time.Second,
			during: idle,
			limit:  with(func(*storeCost) {})},
		{name: "busy", lanes: 1, bytes: mib,
			during: func(f *archivedCluster) {
				c := f.dial("a")
				for range 32 {
					f.publishNoise(c, 64*kib)
					memnet.Advance(costWindow / 32)
				}
			},
			limit: with(func(c *storeCost) {
				c.uploads, c.readBacks = 32, 32+dailyReads
				c.uploadedBytes += 2*mib + 32*kib
				c.downloadedBytes += 2*mib + 32*kib
			})},
		{name: "the store rejects uploads", lanes: 1, during: idle,
			before: func(f *archivedCluster) {
				f.store.Inject(storetest.Fault{Ops: storetest.Put, Effect: storetest.Fail})
				f.publishNoise(f.dial("a"), mib)
				memnet.Advance(90 * time.Second)
			},
			limit: with(func(c *storeCost) { c.probes = 3 * 32 })},
		{name: "the store corrupts every upload", lanes: 1, during: idle,
			before: func(f *archivedCluster) {
				f.store.Inject(storetest.Fault{Ops: storetest.Put, Key: "/lanes/", Effect: storetest.Corrupt})
				f.publishNoise(f.dial("a"), objectBytes)
				memnet.Advance(costWindow)
			},
			limit: with(func(c *storeCost) { // The pauses between the bases double.
				c.uploads, c.readBacks = 2, 2*2+dailyReads
				c.marks = 2
				c.listings += 2 * 2
				c.uploadedBytes += 2 * (objectBytes + 4*overheadBytes)
				c.downloadedBytes += 4 * (objectBytes + 4*overheadBytes)
			})},
	} {
		memnet.Run(t, test.name, func(t *testing.T) {
			config := ObjectStoreConfig{BackupRetention: test.retention, Grace: test.retention}
			f := newArchivedClusterWith(t, config, test.lanes, "a")
			f.ctx = memnet.Context(t) // has no deadline
			c := f.dial("a")
			for range test.bytes / objectBytes {
				f.publishNoise(c, objectBytes)
				f.backUp()
			}
			f.publishNoise(c, 16*kib) // keeps the last object small
			c.Close()
			if test.before != nil {
				test.before(f)
			} else {
				memnet.Advance(270 * time.Second) // The new objects are read once, and count as read after a restart.
			}
			got := f.measureCost(func() { test.during(f) })
			t.Logf("%+v", got)
			if limit := test.limit; got.exceeds(limit) {
				t.Errorf("the cost exceeds the limit:\n got  %+v\nlimit %+v", got, limit)
			}
		})
	}
}

func (c storeCost) exceeds(limit storeCost) bool {
	return c.confirmations > limit.confirmations || c.manifests > limit.manifests || c.catalogs > limit.catalogs ||
		c.manifestReads > limit.manifestReads || c.uploads > limit.uploads || c.listings > limit.listings ||
		c.readBacks > limit.readBacks || c.sweepListings > limit.sweepListings || c.probes > limit.probes ||
		c.markListings > limit.markListings || c.marks > limit.marks || c.scrubListings > limit.scrubListings ||
		c.uploadedBytes > limit.uploadedBytes || c.downloadedBytes > limit.downloadedBytes
}
