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

// A setup starts brokers, which end with ctx at the latest, and returns the way to them.
type setup func(ctx context.Context, k *load.Cluster) (load.Target, error)

// measureClusters prints each run in Go's benchmark format. -only chooses among cell/setup.
func measureClusters(sc *scenario.Run) {
	felixd := sc.Executable("felixd")
	setups := []struct {
		name string
		setup
	}{{"alone", alone}, {"three", three}, {"forwarded", forwarded}, {"returned", returned}, {"far", far}, {"nats", natsR3}}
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
			c.Warmup = 4 * warmup // logs make their first segments
		}
		target, err := started()
		if err != nil {
			return err
		}
		r, err := load.Run(ctx, together{target, k}, c)
		if err != nil {
			return err
		}
		if r.Void || r.Ack == nil || r.BrokerCPUSecPerMillion == nil {
			fmt.Printf("%s is void at %.0f acks/s: %v\n", cell, r.AckedPerSec, r.Runs[0].VoidReasons)
			continue
		}
		fmt.Printf("BenchmarkCluster/%s 1 %.0f acks/s %.0f p50-us %.0f p99-us %.2f cpu-us/ack\n", cell, r.AckedPerSec,
			r.Ack.P50, r.Ack.P99, *r.BrokerCPUSecPerMillion)
	}
	return nil
}

// together counts the CPU of all brokers. Records are counted by their acks.
type together struct {
	load.Target
	k *load.Cluster
}

func (t together) Counters(ctx context.Context) (load.Counters, error) {
	all := load.Counters{}
	for _, b := range t.k.Brokers {
		if b != nil {
			one, err := b.Felix().Counters(ctx)
			if all[load.CPUSeconds] += one[load.CPUSeconds]; err != nil {
				return nil, err
			}
		}
	}
	return all, nil
}

func alone(ctx context.Context, k *load.Cluster) (load.Target, error) {
	k.Configs[0].Env = nil
	if err := k.StartOne(ctx, 0); err != nil {
		return nil, err
	}
	return k.Brokers[0].Felix(), nil
}

func three(ctx context.Context, k *load.Cluster) (load.Target, error) {
	if err := k.Start(ctx); err != nil {
		return nil, err
	}
	return k.Brokers[0].Felix(), nil
}

// forwarded has b lead every lane, and tell clients an address at which it is not.
func forwarded(ctx context.Context, k *load.Cluster) (load.Target, error) {
	k.Configs[1].Args = []string{"--advertise", "127.0.0.9"}
	if err := k.Start(ctx); err != nil {
		return nil, err
	}
	r, err := k.Brokers[0].Report(ctx)
	for lane := 0; err == nil && lane < len(r.Lanes)-1; lane++ {
		move := map[string]any{"verb": "move", "lane": lane, "node": "b"}
		_, err = k.Brokers[0].Felix().Ask(ctx, http.MethodPost, "/v1/cluster/commands", move)
	}
	return k.Brokers[0].Felix(), errors.Join(err, k.Start(ctx))
}

// returned has had a broker killed, which has missed records and caught up.
func returned(ctx context.Context, k *load.Cluster) (load.Target, error) {
	target, err := three(ctx, k)
	if err = errors.Join(err, k.End(1, syscall.SIGKILL)); err != nil {
		return nil, err
	}
	c := load.Defaults(load.Pub)
	c.Durability, c.InFlight, c.Runs, c.Duration, c.Warmup = load.OnCommit, 1, 1, warmup, 0
	_, err = load.Run(ctx, together{target, k}, c)
	return target, errors.Join(err, k.Start(ctx))
}

// far has frames between brokers take a millisecond.
func far(ctx context.Context, k *load.Cluster) (load.Target, error) {
	for i, addr := range k.Peers {
		l, err := load.ListenLow()
		if err != nil {
			return nil, err
		}
		context.AfterFunc(ctx, func() { l.Close() })
		k.Configs[i].Args = []string{"--peer-advertise", l.Addr().String()}
		go func() {
			for front, err := l.Accept(); err == nil; front, err = l.Accept() {
				go delay(front, addr)
			}
		}()
	}
	return three(ctx, k)
}

func delay(front net.Conn, addr string) {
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
				syscall.Nanosleep(new(syscall.NsecToTimespec(int64(time.Until(due)))), nil) // Go's timers are coarser
				io.WriteString(back, piece)
			}
		}
	}()
	for write := range writes {
		write()
	}
}

// natsR3 is three nats-servers with TLS between them, whose streams are led by the one that clients dial.
func natsR3(ctx context.Context, k *load.Cluster) (load.Target, error) {
	var starts sync.WaitGroup
	errs := make([]error, len(k.Peers))
	for i := range k.Peers {
		routes := strings.Join(append(k.Peers[i:len(k.Peers):len(k.Peers)], k.Peers[:i]...), ",")
		k.Configs[i] = serverProcess("serve-nats", "--sync-always", "--routes", routes)
		starts.Go(func() { errs[i] = k.StartOne(ctx, i) })
	}
	starts.Wait()
	return target{k.Brokers[0], replicated}, errors.Join(errs...)
}
