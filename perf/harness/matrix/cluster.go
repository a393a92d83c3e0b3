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

// A setup starts brokers and returns the target to load. Any proxies that it starts stop when ctx
// is cancelled.
type setup func(ctx context.Context, k *load.Cluster) (load.Target, error)

// measureClusters prints each run in Go's benchmark format. -only is matched against
// "WORKLOAD/setup=NAME".
func measureClusters(sc *scenario.Run) {
	felixd := sc.Executable("felixd")
	setups := []struct {
		name string
		setup
	}{
		{"standalone", setupStandalone}, {"three", setupThree}, {"forwarded", setupForwarded},
		{"rejoined", setupRejoined}, {"distant", setupDistant}, {"nats", setupNATS},
	}
	for round := range opts.runs {
		for turn := range setups {
			s := setups[(turn+round)%len(setups)]
			if err := measureCluster(sc.Context(), felixd, s.name, s.setup); err != nil {
				sc.Errorf("%s: %v", s.name, err)
			}
		}
	}
}

func measureCluster(ctx context.Context, felixd, name string, start setup) (err error) {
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
		c := load.Defaults(load.Pub)
		c.Publishers, c.InFlight, c.Batch, c.Size = shape[0], shape[1], shape[2], shape[3]
		c.Durability, c.Shards, c.Keys, c.Runs, c.Duration, c.Warmup = load.OnCommit, 1, 0, 1, opts.duration, warmup/2
		cell := fmt.Sprintf("%dx%dx%d-%dB/setup=%s", c.Publishers, c.InFlight, c.Batch, c.Size, name)
		if !opts.only.MatchString(cell) {
			continue
		}
		if k.Brokers[0] == nil {
			c.Warmup = 4 * warmup // the logs are creating their first segments
		}
		target, err := started()
		if err != nil {
			return err
		}
		r, err := load.Run(ctx, clusterTarget{target, k}, c)
		if err != nil {
			return err
		}
		if r.Void || r.Ack == nil || r.BrokerCPUSecPerMillion == nil {
			fmt.Printf("%s is invalid at %.0f acks/s: %v\n", cell, r.AckedPerSec, r.Runs[0].VoidReasons)
			continue
		}
		fmt.Printf("BenchmarkCluster/%s 1 %.0f acks/s %.0f p50-us %.0f p99-us %.2f cpu-us/ack\n", cell, r.AckedPerSec,
			r.Ack.P50, r.Ack.P99, *r.BrokerCPUSecPerMillion)
	}
	return nil
}

// A clusterTarget reports the CPU time of all brokers together. It reports no record counts, so
// records are counted by their acknowledgements.
type clusterTarget struct {
	load.Target
	k *load.Cluster
}

func (t clusterTarget) Counters(ctx context.Context) (load.Counters, error) {
	all := load.Counters{}
	for _, b := range t.k.Brokers {
		if b != nil {
			one, err := b.Felix().Counters(ctx)
			if err != nil {
				return nil, err
			}
			all[load.CPUSeconds] += one[load.CPUSeconds]
		}
	}
	return all, nil
}

func setupStandalone(ctx context.Context, k *load.Cluster) (load.Target, error) {
	k.Configs[0].Env = nil
	if err := k.StartNode(ctx, 0); err != nil {
		return nil, err
	}
	return k.Brokers[0].Felix(), nil
}

func setupThree(ctx context.Context, k *load.Cluster) (load.Target, error) {
	if err := k.Start(ctx); err != nil {
		return nil, err
	}
	return k.Brokers[0].Felix(), nil
}

// setupForwarded makes broker b lead every lane but advertise an unreachable address, so that
// broker a must forward all publishes.
func setupForwarded(ctx context.Context, k *load.Cluster) (load.Target, error) {
	k.Configs[1].Args = []string{"--advertise", "127.0.0.9"}
	if err := k.Start(ctx); err != nil {
		return nil, err
	}
	r, err := k.Brokers[0].Report(ctx)
	for lane := 0; err == nil && lane < len(r.Lanes)-1; lane++ {
		move := map[string]any{"verb": "move", "lane": lane, "node": "b"}
		_, err = k.Brokers[0].Felix().AdminRequest(ctx, http.MethodPost, "/v1/cluster/commands", move)
	}
	return k.Brokers[0].Felix(), errors.Join(err, k.Start(ctx))
}

// setupRejoined kills a broker, publishes without it, and lets it catch up.
func setupRejoined(ctx context.Context, k *load.Cluster) (load.Target, error) {
	target, err := setupThree(ctx, k)
	err = errors.Join(err, k.StopNode(1, syscall.SIGKILL))
	if err != nil {
		return nil, err
	}
	c := load.Defaults(load.Pub)
	c.Durability, c.InFlight, c.Runs, c.Duration, c.Warmup = load.OnCommit, 1, 1, warmup, 0
	_, err = load.Run(ctx, clusterTarget{target, k}, c)
	return target, errors.Join(err, k.Start(ctx))
}

// setupDistant delays all traffic between brokers by one millisecond.
func setupDistant(ctx context.Context, k *load.Cluster) (load.Target, error) {
	for i, addr := range k.Peers {
		l, err := load.ListenLowPort()
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { l.Close() })
		k.Configs[i].Args = []string{"--peer-advertise", l.Addr().String()}
		go func() {
			for front, err := l.Accept(); err == nil; front, err = l.Accept() {
				go forwardDelayed(front, addr)
			}
		}()
	}
	return setupThree(ctx, k)
}

// forwardDelayed proxies a connection to addr, and delays the data in that direction by one
// millisecond.
func forwardDelayed(front net.Conn, addr string) {
	back, err := net.Dial("tcp", addr)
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

// setupNATS starts three NATS servers with TLS between them. The server that clients connect to
// leads the streams.
func setupNATS(ctx context.Context, k *load.Cluster) (load.Target, error) {
	var starts sync.WaitGroup
	errs := make([]error, len(k.Peers))
	for i := range k.Peers {
		routes := strings.Join(append(k.Peers[i:len(k.Peers):len(k.Peers)], k.Peers[:i]...), ",")
		k.Configs[i] = serverProcess("serve-nats", "--sync-always", "--routes", routes)
		starts.Go(func() { errs[i] = k.StartNode(ctx, i) })
	}
	starts.Wait()
	return natsTarget{k.Brokers[0], replicated}, errors.Join(errs...)
}
