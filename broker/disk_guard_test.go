package broker

import (
	"context"
	"errors"
	"io/fs"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/broker/health"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/txn"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/shard/shardtest"
	"felix/broker/rbac"
	"felix/client"
	"felix/netio/memnet"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal"
)

const smallDiskBytes = 24 << 20

// A smallDisk is the real file system, with free space as if the data directory had a disk of smallDiskBytes.
type smallDisk struct {
	wal.OSFS
	root       string
	otherBytes atomic.Int64 // the files of another program
}

func (d *smallDisk) FreeBytes(string) (int64, error) {
	free := smallDiskBytes - d.otherBytes.Load()
	_ = fs.WalkDir(os.DirFS(d.root), "lanes", func(_ string, entry fs.DirEntry, err error) error {
		if err != nil {
			return nil // the lane has removed the file
		}
		if info, err := entry.Info(); err == nil {
			free -= info.Size()
		}
		return nil
	})
	return max(free, 0), nil
}

// startOnSmallDisks returns the disk of the first broker.
func startOnSmallDisks(t *testing.T, names ...string) (*testCluster, *smallDisk) {
	f := newTestCluster(t)
	for _, name := range names {
		c := f.config(name)
		c.laneFS = &smallDisk{root: c.DataDir}
		c.Kafka = KafkaConfig{Listen: f.host + ":0", Plaintext: true}
	}
	f.addNodes(names...)
	return f, f.config(names[0]).laneFS.(*smallDisk)
}

func TestDeadProducerCannotFillTheDisk(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		brokers      []string
		quotaBytes   int64
		offeredBytes int
	}{
		"standalone": {[]string{"a"}, 0, smallDiskBytes * 5 / 4},
		"cluster":    {[]string{"a", "b", "c"}, 0, smallDiskBytes},
		"quota":      {[]string{"a"}, 8 << 20, 10 << 20},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f, _ := startOnSmallDisks(t, test.brokers...)
			b, c := f.brokers["a"], f.dial("a", client.WithTuning(client.Tuning{Attempts: 1}))
			f.must(c.CreateStream(f.ctx, "x", client.StreamOptions{MaxBytes: 1 << 20}))
			f.must(c.CreateStream(f.ctx, "other", client.StreamOptions{}))
			change := rbac.Change{Quota: &rbac.Quota{StoredBytes: test.quotaBytes}}
			f.must(errorOf(b.catalog.Access.Change(f.ctx, rbac.Identity{Root: true}, DefaultName, change)))
			b.service.ReloadQuota(DefaultName)
			id := f.abandonTransaction("dead", "x")
			payload := make([]byte, 256<<10)
			for range test.offeredBytes / len(payload) {
				f.must(errorOf(c.Publish(f.ctx, "x", payload)))
				f.must(errorOf(c.Publish(f.ctx, "other", nil)))
				memnet.Advance(200 * time.Millisecond)
			}
			f.awaitLog("aborted an open transaction")
			key := txn.Key{Tenant: DefaultName, Namespace: DefaultName, Name: "dead"}
			_, err := b.transactions.Enlist(f.ctx, txn.Enlistment{Key: key, Producer: id.Producer})
			if !errors.Is(err, txn.ErrFenced) {
				t.Errorf("the producer gets the error %v, want ErrFenced", err)
			}
		})
	}
}

func TestLimitsFromDisksOfReplicas(t *testing.T) {
	const gib = 1 << 30
	layout := &placement.Layout{
		Nodes: []placement.Node{{ID: 1, Name: "a"}, {ID: 2, Name: "b"}, {ID: 3, Name: "c"}},
		Lanes: []placement.Lane{{ID: 7, Replicas: []placement.Replica{
			{ID: replicate.ReplicaID(1, 1)}, {ID: replicate.ReplicaID(1, 2)},
		}}},
	}
	for name, test := range map[string]struct {
		peer              health.Disk
		want, wantSegment int64
	}{
		"29 % free":   {health.Disk{CapacityBytes: 1000 * gib, FreeBytes: 290 * gib}, math.MaxInt64, 2 * gib},
		"4 % free":    {health.Disk{CapacityBytes: 1000 * gib, FreeBytes: 40 * gib}, math.MaxInt64, 0},
		"similar":     {health.Disk{CapacityBytes: 64 * gib, FreeBytes: 30 * gib}, math.MaxInt64, 30 * gib / 16},
		"smaller":     {health.Disk{CapacityBytes: 16 * gib, FreeBytes: 8 * gib}, 4 * gib, gib / 2},
		"full":        {health.Disk{CapacityBytes: 16 * gib}, gib, 0},
		"unreachable": {health.Disk{}, math.MaxInt64, 2 * gib},
	} {
		status := &health.Status{ReportingBroker: "a", Brokers: []health.Broker{
			{Name: "a", Disk: health.Disk{CapacityBytes: 64 * gib, FreeBytes: 32 * gib}},
			{Name: "b", Disk: test.peer},
			{Name: "c", Disk: health.Disk{CapacityBytes: gib}}, // has no replica
		}}
		shardtest.Check(t, name, peerHoldLimit(status, layout, 7), test.want)
		shardtest.Check(t, name+", active segment", activeSegmentLimit(status, layout, 7), test.wantSegment)
		shardtest.Check(t, name+", standalone", activeSegmentLimit(status, nil, 7), 2*gib)
	}
}

// A worker passes each finished job and each error to report, until ctx ends.
type worker func(ctx context.Context, f *testCluster, report func(error))

func goWorker(settings client.GroupSettings) worker {
	return func(ctx context.Context, f *testCluster, report func(error)) {
		g, err := f.dial("a").Group("jobs", "workers")
		f.must(err)
		f.must(g.Configure(ctx, settings))
		onError := client.OnError(func(err error) {
			// A worker that holds no job has no failed acknowledgement to report.
			e, _ := errors.AsType[*client.Error](err)
			if errors.Is(err, client.ErrOverloaded) && e.Op == "group consume" {
				report(err)
			}
		})
		f.must(g.Run(ctx, func(context.Context, client.Claim) error {
			report(nil)
			return nil
		}, onError))
	}
}

func shareWorker(ctx context.Context, f *testCluster, report func(error)) {
	g, err := f.dial("a").Group("jobs", "workers")
	f.must(err)
	defer g.Close()
	f.must(g.Configure(ctx, client.GroupSettings{}))
	c, err := kgo.NewClient(kgo.SeedBrokers(f.brokers["a"].KafkaAddr().String()), kgo.ShareGroup("workers"),
		kgo.ConsumeTopics("jobs"), kgo.Dialer(memnet.For(f.t).DialContext), kgo.KeepRetryableFetchErrors())
	f.must(err)
	defer c.Close()
	for ctx.Err() == nil {
		fetches := c.PollFetches(ctx)
		if err := fetches.Err(); errors.Is(err, kerr.KafkaStorageError) {
			report(errors.New("disk is full"))
		}
		fetches.EachRecord(func(r *kgo.Record) {
			r.Ack(kgo.AckAccept)
			report(nil)
		})
	}
}

// longPollWorker makes the requests to which the polls of the published clients are translated.
func longPollWorker(ctx context.Context, f *testCluster, report func(error)) {
	s, header := f.findStream(f.brokers["a"], "jobs").Shards()[0], queue.Header{Group: "workers"}
	for {
		poll := &queue.Poll{Header: header, MaxRecords: 1, Wait: true, Lease: time.Hour}
		switch err := queuetest.Do(ctx, s, poll); {
		case err != nil:
			return
		case poll.Outcome == model.DiskFull:
			report(errors.New("disk is full"))
			<-time.After(time.Second)
		case len(poll.Claims) > 0:
			report(nil)
		}
	}
}

// The workers are waiting for a delayed job when another program takes all free space, including the headroom.
func TestWorkersReportAFullDiskAndResume(t *testing.T) {
	t.Parallel()
	for name, work := range map[string]worker{
		"Go":             goWorker(client.GroupSettings{}),
		"Go, key order":  goWorker(client.GroupSettings{Ordering: client.OrderByKey}),
		"long poll":      longPollWorker,
		"share consumer": shareWorker,
	} {
		memnet.Run(t, name, func(t *testing.T) {
			f, disk := startOnSmallDisks(t, "a")
			c := f.dial("a", client.WithTuning(client.Tuning{Attempts: 1}))
			f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{}))
			f.must(c.CreateStream(f.ctx, "other", client.StreamOptions{}))
			var jobs, notices atomic.Int64
			ctx, stop := context.WithCancel(f.ctx)
			var running sync.WaitGroup
			defer running.Wait()
			defer stop()
			running.Go(func() {
				work(ctx, f, func(err error) {
					if err == nil {
						jobs.Add(1)
					} else if strings.Contains(err.Error(), "disk is full") {
						notices.Add(1)
					}
				})
			})
			memnet.Advance(time.Second)
			f.must(errorOf(c.Publish(f.ctx, "jobs", []byte("now"))))
			f.await("the first job is finished", func() bool { return jobs.Load() == 1 })
			f.must(errorOf(c.Publish(f.ctx, "jobs", []byte("later"), client.Delay(20*time.Second))))

			disk.otherBytes.Store(smallDiskBytes)
			for errorOf(c.Publish(f.ctx, "other", make([]byte, 100<<10))) == nil {
			}
			f.useUpLastSegment("other")
			f.await("the worker reports the full disk", func() bool { return notices.Load() > 0 })
			f.awaitLog("headroom for a full disk is used up")
			f.await("doctor reports the stopped groups", func() bool {
				return slices.ContainsFunc(f.brokers["a"].monitor.LatestStatus().Problems, func(p health.Problem) bool {
					return p.Code == health.DiskFull && strings.Contains(p.Impact, "Consumer groups")
				})
			})
			memnet.Advance(time.Minute)
			shardtest.Check(t, "jobs on the full disk", jobs.Load(), 1)
			disk.otherBytes.Store(0)
			f.await("the worker continues", func() bool { return jobs.Load() == 2 })
		})
	}
}

// useUpLastSegment lets a group of a stream write until its lane has no space at all.
func (f *testCluster) useUpLastSegment(stream string) {
	s := f.findStream(f.brokers["a"], stream).Shards()[0]
	for {
		seek := &queue.Admin{Group: "g", Op: queue.Seek}
		f.must(queuetest.Do(f.ctx, s, seek))
		if seek.Outcome == model.DiskFull {
			return
		}
	}
}
