package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"syscall"
	"time"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// A clusterSetupFunc starts brokers and returns the target to load. Any proxies that it starts stop
// when ctx is cancelled.
type clusterSetupFunc func(ctx context.Context, k *load.Cluster) (load.Target, error)

// measureClusters prints each run in Go's benchmark format. -only is matched against
// "WORKLOAD/setup=NAME".
func measureClusters(sc *scenario.Run) {
	felixd := sc.Executable("felixd")
	setups := []struct {
		name string
		clusterSetupFunc
	}{
		{"standalone", setupStandalone}, {"three", setupThreeNodes}, {"forwarded", setupForwardingCluster},
		{"rejoined", setupClusterWithRejoinedNode}, {"distant", setupClusterWithPeerDelay},
	}
	for round := range opts.runs {
		for _, side := range scenario.Turns(round, len(setups)) {
			s := setups[side]
			if err := measureCluster(sc.Context(), felixd, s.name, s.clusterSetupFunc); err != nil {
				sc.Errorf("%s: %v", s.name, err)
			}
		}
	}
}

func measureCluster(ctx context.Context, felixd, name string, start clusterSetupFunc) (err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	k, err := load.NewCluster(load.ProcessConfig{Command: []string{felixd}}, 3)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, k.Close()) }()
	started := sync.OnceValues(func() (load.Target, error) { return start(ctx, k) })
	for _, shape := range [][4]int{
		{1, 1, 1, 256}, {64, 1, 1, 256}, {64, 1, 1, 1024}, {64, 64, 1, 256}, {64, 64, 1, 1024}, {32, 1, 64, 4096},
	} {
		c := load.DefaultConfig(load.ScenarioPublish)
		c.Publishers, c.InFlightBatches, c.BatchRecords, c.PayloadBytes = shape[0], shape[1], shape[2], shape[3]
		c.Durability, c.Shards, c.KeysPerPublisher = load.SyncOnCommit, 1, 0
		c.Runs, c.Duration, c.Warmup = 1, opts.runDuration, warmupDuration/2
		cell := fmt.Sprintf("%dx%dx%d-%dB/setup=%s", c.Publishers, c.InFlightBatches, c.BatchRecords, c.PayloadBytes, name)
		if !opts.workloadFilter.MatchString(cell) {
			continue
		}
		if k.Brokers[0] == nil {
			c.Warmup = 4 * warmupDuration // the logs are creating their first segments
		}
		target, err := started()
		if err != nil {
			return err
		}
		r, err := load.Run(ctx, clusterTarget{target, k}, c)
		if err != nil {
			return err
		}
		if r.Invalid || r.AckLatency == nil || r.BrokerCPUMicrosPerRecord == nil {
			fmt.Printf("%s is invalid at %.0f acks/s: %v\n", cell, r.AckedPerSec, r.Runs[0].InvalidReasons)
			continue
		}
		fmt.Printf("BenchmarkCluster/%s 1 %.0f acks/s %.0f p50-us %.0f p99-us %.2f cpu-us/ack\n", cell, r.AckedPerSec,
			r.AckLatency.P50, r.AckLatency.P99, *r.BrokerCPUMicrosPerRecord)
	}
	return nil
}

// A clusterTarget reports the CPU time of all brokers together. It reports no record counts, so
// records are counted by their acknowledgements.
type clusterTarget struct {
	load.Target
	cluster *load.Cluster
}

func (t clusterTarget) FetchCounters(ctx context.Context) (load.Counters, error) {
	all := load.Counters{}
	for _, b := range t.cluster.Brokers {
		if b != nil {
			one, err := b.FelixTarget().FetchCounters(ctx)
			if err != nil {
				return nil, err
			}
			all[load.CPUSeconds] += one[load.CPUSeconds]
		}
	}
	return all, nil
}

func setupStandalone(ctx context.Context, k *load.Cluster) (load.Target, error) {
	k.NodeConfigs[0].Env = nil
	if err := k.StartNode(ctx, 0); err != nil {
		return nil, err
	}
	return k.Brokers[0].FelixTarget(), nil
}

func setupThreeNodes(ctx context.Context, k *load.Cluster) (load.Target, error) {
	if err := k.Start(ctx); err != nil {
		return nil, err
	}
	return k.Brokers[0].FelixTarget(), nil
}

// setupForwardingCluster makes broker b lead every lane but advertise an unreachable address, so that
// broker a must forward all publishes.
func setupForwardingCluster(ctx context.Context, k *load.Cluster) (load.Target, error) {
	k.NodeConfigs[1].Args = []string{"--advertise", "127.0.0.9"}
	if err := k.Start(ctx); err != nil {
		return nil, err
	}
	r, err := k.Brokers[0].FetchClusterReport(ctx)
	for lane := 0; err == nil && lane < len(r.Lanes)-1; lane++ {
		move := map[string]any{"verb": "move", "lane": lane, "node": "b"}
		_, err = k.Brokers[0].FelixTarget().AdminRequest(ctx, http.MethodPost, "/v1/cluster/commands", move)
	}
	return k.Brokers[0].FelixTarget(), errors.Join(err, k.Start(ctx))
}

// setupClusterWithRejoinedNode kills a broker, publishes without it, and lets it catch up.
func setupClusterWithRejoinedNode(ctx context.Context, k *load.Cluster) (load.Target, error) {
	target, err := setupThreeNodes(ctx, k)
	err = errors.Join(err, k.StopNode(1, syscall.SIGKILL))
	if err != nil {
		return nil, err
	}
	c := load.DefaultConfig(load.ScenarioPublish)
	c.Durability, c.InFlightBatches, c.Runs, c.Duration, c.Warmup = load.SyncOnCommit, 1, 1, warmupDuration, 0
	_, err = load.Run(ctx, clusterTarget{target, k}, c)
	return target, errors.Join(err, k.Start(ctx))
}

// setupClusterWithPeerDelay delays all traffic between brokers by one millisecond.
func setupClusterWithPeerDelay(ctx context.Context, k *load.Cluster) (load.Target, error) {
	for i, addr := range k.PeerAddrs {
		l, err := load.ListenLowPort()
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { l.Close() })
		k.NodeConfigs[i].Args = []string{"--peer-advertise", l.Addr().String()}
		go func() {
			for front, err := l.Accept(); err == nil; front, err = l.Accept() {
				go forwardDelayed(front, addr)
			}
		}()
	}
	return setupThreeNodes(ctx, k)
}

// forwardDelayed proxies a connection to addr, and delays the data in that direction by one
// millisecond.
func forwardDelayed(front net.Conn, addr string) {
	back, err := net.DialTimeout("tcp", addr, 10*time.Second)
	if err != nil {
		front.Close()
		return
	}
	defer back.Close()
	go func() {
		io.Copy(front, back)
		front.Close()
	}()
	writes := make(chan func(), 1024)
	go func() {
		defer close(writes)
		for b, n := make([]byte, 64<<10), 0; err == nil; {
			n, err = front.Read(b)
			due, piece := time.Now().Add(time.Millisecond), string(b[:n])
			writes <- func() {
				// finer than Go's timers
				syscall.Nanosleep(new(syscall.NsecToTimespec(int64(time.Until(due)))), nil)
				io.WriteString(back, piece)
			}
		}
	}()
	for write := range writes {
		write()
	}
}

// startNATSCluster starts one NATS server, or three with TLS between them. The server that clients
// connect to leads the streams.
func startNATSCluster(ctx context.Context, k *load.Cluster, syncAlways bool) error {
	var starts sync.WaitGroup
	errs := make([]error, len(k.PeerAddrs))
	for i := range k.PeerAddrs {
		routes := strings.Join(append(k.PeerAddrs[i:len(k.PeerAddrs):len(k.PeerAddrs)], k.PeerAddrs[:i]...), ",")
		config := serverProcessConfig("serve-nats", fmt.Sprint("--sync-always=", syncAlways))
		if len(k.PeerAddrs) > 1 {
			config.Args = append(config.Args, "--routes", routes)
		}
		config.DataDir = k.NodeConfigs[i].DataDir
		k.NodeConfigs[i] = config
		starts.Go(func() { errs[i] = k.StartNode(ctx, i) })
	}
	starts.Wait()
	return errors.Join(errs...)
}
