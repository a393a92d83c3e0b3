package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	shardsPerStream = 25
	// subscribersTimeout limits the wait for all subscriptions to start or resume.
	subscribersTimeout = 3 * time.Minute
)

// startCluster starts three brokers with the given number of cores each, and returns when they are stable.
func startCluster(r *scenario.Run, cores int) *load.Cluster {
	k := r.NewCluster(load.ClusterConfig{Size: 3, OwnHosts: true, Process: load.ProcessConfig{
		Command: []string{r.Executable("felixd")}, Env: []string{fmt.Sprint("GOMAXPROCS=", cores)},
	}})
	r.Must(k.Start(r.Context()))
	return k
}

// measureFormation reports how the time to form a cluster grows with its cores.
func measureFormation(r *scenario.Run) {
	for _, cores := range []int{2, 8, 32} {
		r.RunInSubscope(func(r *scenario.Run) {
			start := time.Now()
			k := startCluster(r, cores)
			elapsed := time.Since(start)
			var cpu time.Duration
			for _, n := range k.Nodes {
				cpu += r.CPUTime(n.PID)
			}
			report, err := k.Nodes[0].REST.Cluster(r.Context())
			r.Must(err)
			r.Report(fmt.Sprintf("Three brokers with %d cores each form a cluster", cores),
				"%.1f s, %.1f CPU s, %d lanes, %d catalog entries",
				elapsed.Seconds(), cpu.Seconds(), len(report.Lanes), report.Revision)
		})
	}
}

// A largeCluster is the state of the scenario size/cluster.
type largeCluster struct {
	*scenario.Run
	brokers                *load.Cluster
	client                 *client.Client
	streams, subscriptions int
	stopSubscribers        func() error
}

func measureLargeCluster(r *scenario.Run) {
	k := &largeCluster{Run: r, brokers: startCluster(r, 2), streams: max(*sizedStreams, 1)}
	r.Logf("profiles are at http://%s/debug/pprof/", k.brokers.Nodes[0].Admin)
	k.client = r.Dial(r.Context(), k.brokers.Nodes[0].Listen, k.brokers.Nodes[0].CAFile, patientOptions...)
	k.measure(fmt.Sprintf("Create %d streams with %d shards", k.streams, k.streams*shardsPerStream), func() {
		k.forEachStream(func(ctx context.Context, stream string) error {
			return k.client.CreateStream(ctx, stream, client.StreamOptions{Shards: shardsPerStream})
		})
	})
	k.measure("Publish a record to each shard", func() { k.publishToEachShard(0) })
	k.measure(fmt.Sprintf("Process all records in %d groups", k.streams), func() { k.processEachShard(0) })
	k.measureRequests()
	k.measureCrash("first-probe")
	k.measure("Connect the subscribers", func() { k.connectSubscribers(*sizedConnections) })
	k.measureRequests()
	k.measureCrash("second-probe")
	k.Must(k.stopSubscribers())
	k.measure("Publish another record to each shard", func() { k.publishToEachShard(1) })
	k.measure("Process those records", func() { k.processEachShard(1) })
	metrics, err := k.brokers.SumMetrics(k.Context())
	k.Must(err)
	for _, name := range []string{"felix_cluster_elections_won_total", "felix_unauthenticated_connections_evicted_total"} {
		k.Report("`"+name+"`", "%d", metrics[name])
	}
}

func (k *largeCluster) measureRequests() {
	k.Sleep(5 * time.Second)
	felix, admin := k.Executable("felix"), k.brokers.Nodes[0].Admin
	for _, command := range []string{"stream ls", "connection ls"} {
		cmd := k.CLICommand(felix, admin, nil, strings.Fields(command)...)
		k.measure("`felix "+command+"`", func() { k.Output(cmd) })
	}
	k.ReportIdleBroker(k.brokers.Nodes[0])
}

// awaitSubscriptions waits until the running brokers have all subscriptions again. After subscribersTimeout, it
// reports an error and stops the subscribers, so that the scenario can still verify the shards.
func (k *largeCluster) awaitSubscriptions() {
	start := time.Now()
	for k.subscriptions > 0 {
		metrics, err := k.brokers.SumMetrics(k.Context())
		count := metrics["felix_subscriptions"]
		if count >= int64(k.subscriptions) {
			return
		}
		if err != nil {
			k.Logf("read the metrics: %v", err)
		}
		if time.Since(start) > subscribersTimeout {
			k.Errorf("the brokers have only %d of %d subscriptions after %v; the scenario continues without subscribers",
				count, k.subscriptions, subscribersTimeout)
			k.Must(k.stopSubscribers())
			k.subscriptions = 0
		}
		k.Sleep(2 * time.Second)
	}
}

func (k *largeCluster) measure(subject string, operation func()) {
	start := time.Now()
	operation()
	k.Report(subject, "%.2f s", time.Since(start).Seconds())
}

// forEachStream calls f concurrently, and ends the scenario after an error.
func (k *largeCluster) forEachStream(f func(ctx context.Context, stream string) error) {
	calls, ctx := errgroup.WithContext(k.Context())
	calls.SetLimit(16)
	for i := range k.streams {
		calls.Go(func() error { return f(ctx, streamName(i)) })
	}
	k.Must(calls.Wait())
}

func streamName(number int) string { return fmt.Sprint("stream-", number) }

func (k *largeCluster) publishToEachShard(offset uint64) {
	k.forEachStream(func(ctx context.Context, stream string) error {
		var publishes errgroup.Group
		for shard := range uint32(shardsPerStream) {
			publishes.Go(func() error {
				ack, err := k.client.Publish(ctx, stream, scenario.NumberedRecord(offset, 100), client.ToShard(shard))
				if err == nil && uint64(ack.Offset) != offset {
					err = fmt.Errorf("shard %d of %s has stored record %d at offset %d", shard, stream, offset, ack.Offset)
				}
				return err
			})
		}
		return publishes.Wait()
	})
}

// processEachShard receives and acknowledges the job at an offset of each shard.
func (k *largeCluster) processEachShard(offset client.Offset) {
	k.forEachStream(func(ctx context.Context, stream string) error {
		g, err := k.client.Group(stream, "workers")
		if err != nil {
			return err
		}
		defer g.Close()
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		var mu sync.Mutex
		processed := map[uint32]bool{} // by shard
		err = g.Run(ctx, func(_ context.Context, job client.Claim) error {
			mu.Lock()
			defer mu.Unlock()
			if job.Offset == offset {
				processed[job.Shard] = true
			}
			if len(processed) == shardsPerStream {
				cancel()
			}
			return nil
		}, client.Workers(shardsPerStream), client.OnError(func(error) {})) // A change of leaders ends leases.
		if len(processed) < shardsPerStream {
			return fmt.Errorf("only %d shards of %s have delivered offset %d; the workers have ended with %v",
				len(processed), stream, offset, err)
		}
		return nil
	})
}

// measureCrash kills a broker while a client publishes to every lane, and starts it again.
func (k *largeCluster) measureCrash(stream string) {
	ctx, victim := k.Context(), k.brokers.Nodes[2]
	verifier, err := load.StartDeliveryVerifier(ctx, k.client, stream, 12)
	k.Must(err)
	reportPause := func(subject string) {
		pause, err := verifier.MeasureMaxAckWait(ctx, 20)
		k.Must(err)
		k.Report(subject, "%.2f s", pause.Seconds())
	}
	reportPause("Longest publish without a fault")
	k.Must(victim.Stop(syscall.SIGKILL))
	if k.subscriptions > 0 {
		k.measure("All subscriptions have resumed after kill -9", k.awaitSubscriptions)
	}
	reportPause("Longest publish during the failover after kill -9")
	k.EvictPageCache(victim.Config.DataDir)
	k.measure("Start of the killed broker, until it accepts clients", func() { k.Must(victim.Start(ctx)) })
	k.measure("Further time until the cluster is stable", func() {
		k.Must(k.brokers.Start(ctx))
		k.awaitSubscriptions()
	})
	reportPause("Longest publish during the broker's return")
	_, err = verifier.Finish(ctx)
	k.Must(err)
}
