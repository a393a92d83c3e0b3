package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"syscall"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// A cell is a figure of queues and caches that is held against those of streams, measured in the same minutes.
type cell struct {
	name   string
	config load.Config
	figure figure
	of     string  // the bound is times the figure of this cell,
	times  float64 // 0 for one that others are held against,
	plus   string  // and that of this one
	way    func(*load.Process) load.Target
}

// loop is the cell of a record and its answer over TLS on TCP without a broker.
const loop = "loop"

// cells returns those that -only names, without loop.
func cells() (all []cell) {
	add := func(name string, f figure, of string, times float64, s load.Scenario, senders int, d load.Durability,
		change func(c *load.Config)) {
		c := load.Defaults(s)
		c.Publishers, c.InFlight, c.Batch, c.Durability = senders, 1, 1, d
		if change != nil {
			change(&c)
		}
		all = append(all, cell{name, c, f, of, times, "", load.FelixAt})
	}
	add("publish, lone, memory", ackP50, "", 0, load.Pub, 1, load.Memory, nil)
	add("publish, 64, memory", acked, "", 0, load.Pub, 64, load.Memory, nil)
	add("publish, lone, disk", ackP50, "", 0, load.Pub, 1, load.OnCommit, nil)
	add("publish, 64, disk", acked, "", 0, load.Pub, 64, load.OnCommit, nil)
	get := func(c *load.Config) { c.Get = true }
	add("get, lone, memory", ackP50, loop, 1.25, load.Cache, 1, load.Memory, get)
	add("get, 64, memory", acked, "publish, 64, memory", 0.8, load.Cache, 64, load.Memory, get)
	add("put, lone, disk", ackP50, "publish, lone, disk", 1.1, load.Cache, 1, load.OnCommit, nil)
	add("put, 64, disk", acked, "publish, 64, disk", 0.8, load.Cache, 64, load.OnCommit, nil)
	add("add, 64, disk", acked, "put, 64, disk", 0.7, load.Count, 64, load.OnCommit, nil)
	for _, n := range []int{1, 50, 500} {
		few := func(c *load.Config) {
			c.Subscribers, c.Shards, c.Keys, c.Rate = n, 1, 1, float64(min(200, 10_000/n)) // none waits for another
		}
		to := fmt.Sprintf("event to %d", n)
		add(to, endP50, "", 0, load.FanOut, 1, load.OnCommit, few)
		add(fmt.Sprintf("change to %d", n), endP50, to, 1.2, load.Watch, 1, load.OnCommit, few)
	}
	lone := func(c *load.Config) { c.Rate, c.Subscribers, c.Workers, c.Shards, c.Keys = 200, 1, 1, 1, 0 }
	add("job to a waiting worker", endP50, "event to 1", 1.2, load.Queue, 1, load.OnCommit, lone)
	add("ack of a lone worker", finishP50, "publish, lone, disk", 1, load.Queue, 1, load.OnCommit, lone)
	all[len(all)-1].plus = loop
	add("jobs, 128 acked together", delivered, "", 0, load.Queue, 4, load.OnCommit, func(c *load.Config) {
		c.InFlight, c.Batch, c.Workers, c.AckBatch = 32, 64, 4, 128
	})
	full := func(c *load.Config) { c.InFlight = 64 }
	unacked := func(c *load.Config) { c.InFlight, c.Unacked = 64, true }
	tokens := func(p *load.Process) load.Target { return withToken(p, "shop", 1000) }
	add("full, at most once", acked, "", 0, load.Pub, 64, load.Memory, full)
	all[len(all)-1].way = func(p *load.Process) load.Target {
		f := p.Felix()
		f.PublishOptions = []client.PublishOption{client.AtMostOnce()}
		return f
	}
	add("full", acked, "full, at most once", 0.95, load.Pub, 64, load.Memory, full)
	add("full, tokens", acked, "full", 0.99, load.Pub, 64, load.Memory, full)
	all[len(all)-1].way = tokens
	add("full, no acks", acked, "", 0, load.Pub, 64, load.Memory, unacked)
	add("full, no acks, tokens", acked, "full, no acks", 0.99, load.Pub, 64, load.Memory, unacked)
	all[len(all)-1].way = tokens
	return slices.DeleteFunc(all, func(c cell) bool { return !opts.only.MatchString(c.name) })
}

// measureCells measures every cell in turn, as often as -runs says, and prints the medians with their bounds.
func measureCells(sc *scenario.Run) {
	ctx, felixd := sc.Context(), sc.Executable("felixd")
	runs := map[string][]float64{}
	for range opts.runs {
		p, err := load.StartProcess(ctx, serverProcess("serve-ceiling"))
		sc.Must(err)
		micros, err := echo(ctx, p, client.TCP)
		sc.Must(errors.Join(err, p.Stop()))
		runs[loop] = append(runs[loop], micros)
		for _, c := range cells() {
			c.config.Duration, c.config.Warmup = opts.duration, opts.duration/4
			if c.config.Unacked {
				c.config.Duration *= 2
			}
			broker := load.ProcessConfig{Command: []string{felixd}}
			figures, err := load.Once(ctx, tries, broker, c.way, c.config)
			if v := c.figure.of(&figures); err == nil && v != nil {
				runs[c.name] = append(runs[c.name], *v)
			} else {
				sc.Fatalf("%s: %v", c.name, err)
			}
		}
	}
	median := func(name string) float64 {
		if len(runs[name]) == 0 {
			return 0
		}
		return middle(runs[name])
	}
	fmt.Printf("%-24s %s us\n", loop, number(median(loop)))
	for _, c := range cells() {
		v := median(c.name)
		fmt.Printf("%-24s %s (%s to %s)", c.name, c.figure.text(v), number(slices.Min(runs[c.name])),
			number(slices.Max(runs[c.name])))
		if bound := c.times*median(c.of) + median(c.plus); c.times > 0 {
			fmt.Printf(", bound %s: %.2f of it", number(bound), v/bound)
		}
		fmt.Println()
	}
}

// measureWatchStart measures how soon a watch has all values of a cache: the first of a client, which finds a stream open,
// and the next one, which opens one.
func measureWatchStart(sc *scenario.Run) {
	ctx := sc.Context()
	p, err := load.StartProcess(ctx, load.ProcessConfig{Command: []string{sc.Executable("felixd")}})
	sc.Must(err)
	defer func() { _ = p.End(syscall.SIGKILL) }()
	for _, keys := range []int{100, 1000, 10_000} {
		var took [2][]time.Duration
		for run := range 21 {
			c, err := p.Felix().Dial(ctx)
			sc.Must(err)
			k := c.Cache(fmt.Sprintf("small-%d", keys))
			if fill(sc, k, 1, 256); run == 0 {
				fill(sc, k, keys, 256)
			}
			for i := range took {
				begun, n := time.Now(), 0
				for change, err := range k.Watch(ctx, client.WatchOptions{Retained: true}) {
					if err != nil || change.Synced {
						took[i] = append(took[i], time.Since(begun))
						break
					}
					n++
				}
				if n != keys {
					sc.Fatalf("%d of %d keys came", n, keys)
				}
			}
			c.Close()
		}
		fmt.Printf("a watch has all %d values after %v, the next one after %v\n", keys, middle(took[0]), middle(took[1]))
	}
}

// measureIdleConnections measures the broker's memory for a client that has authenticated and does nothing.
func measureIdleConnections(sc *scenario.Run) {
	const clients = 2000
	broker := load.ProcessConfig{Command: []string{sc.Executable("felixd")}, Env: []string{"FELIX_MAX_CONNECTIONS_PER_IP=0"}}
	for _, over := range []client.Transport{client.TCP, client.QUIC} {
		sc.Scope(func(sc *scenario.Run) {
			p := must(load.StartProcess(sc.Context(), broker))
			defer p.Stop()
			f := p.Felix()
			f.Transport = over
			before := must(f.Counters(sc.Context()))[load.RSSBytes]
			for range clients {
				defer must(f.Dial(sc.Context())).Close()
			}
			fmt.Printf("an idle client over %v: %.0f KiB\n", over, (must(f.Counters(sc.Context()))[load.RSSBytes]-before)/clients/1024)
		})
	}
}

// middle returns the median.
func middle[T cmp.Ordered](all []T) T { return slices.Sorted(slices.Values(all))[len(all)/2] }

// measureRecovery measures how soon a broker is there that was killed with a million
// values of 4 KiB and 100,000 jobs that nobody has finished.
func measureRecovery(sc *scenario.Run) {
	ctx, felixd, dir := sc.Context(), sc.Executable("felixd"), sc.TempDir()
	broker := load.ProcessConfig{
		Command: []string{felixd}, DataDir: dir, Env: []string{"FELIX_GROUP_MAX_IN_FLIGHT=100000", "FELIX_FSYNC_MODE=none"},
	}
	p, err := load.StartProcess(ctx, broker)
	sc.Must(err)
	defer func() { _ = p.End(syscall.SIGKILL) }()
	c, err := p.Felix().Dial(ctx)
	sc.Must(err)
	const values, jobs = 1_000_000, 100_000
	before, err := p.Felix().Counters(ctx)
	sc.Must(err)
	fill(sc, c.Cache("large"), values, 4096)
	hold(sc, c, jobs)
	after, err := p.Felix().Counters(ctx)
	sc.Must(err)
	fmt.Printf("%d values of 4 KiB and %d jobs in hand: %.0f MB more\n", values, jobs,
		(after[load.RSSBytes]-before[load.RSSBytes])/1e6)
	_ = c.Close()
	sc.Must(p.End(syscall.SIGKILL))
	begun := time.Now()
	if p, err = load.StartProcess(ctx, broker); err != nil {
		sc.Fatalf("%v", err)
	}
	ready := time.Since(begun)
	if c, err = p.Felix().Dial(ctx); err != nil {
		sc.Fatalf("%v", err)
	}
	defer c.Close()
	value, _, err := c.Cache("large").Get(ctx, fmt.Sprint(values-1))
	if err != nil || len(value) != 4096 {
		sc.Errorf("%d bytes: %v", len(value), err)
	}
	fmt.Printf("after a crash the broker is ready in %v, and has answered a get in %v\n", ready, time.Since(begun))
}

// fill puts so many values.
func fill(sc *scenario.Run, k *client.Cache, keys, size int) {
	value := bytes.Repeat([]byte("x"), size)
	const writers = 128
	var writing sync.WaitGroup
	for w := range writers {
		writing.Go(func() {
			for i := w; i < keys; i += writers {
				if err := k.Put(sc.Context(), fmt.Sprint(i), value, 0); err != nil {
					sc.Errorf("%v", err)
					return
				}
			}
		})
	}
	writing.Wait()
}

// hold publishes jobs, and has consumers take and not finish them.
func hold(sc *scenario.Run, c *client.Client, jobs int) {
	batch := make([][]byte, 1000)
	for range jobs / len(batch) {
		if _, err := c.PublishBatch(sc.Context(), "jobs", batch); err != nil {
			sc.Fatalf("%v", err)
		}
	}
	ctx, stop := context.WithCancel(sc.Context())
	defer stop()
	var taking sync.WaitGroup
	for range jobs / 10_000 {
		g, err := c.Group("jobs", "workers", client.Prefetch(10_000), client.Visibility(time.Hour))
		sc.Must(err)
		taking.Go(func() {
			n := 0
			for _, err := range g.Messages(ctx) {
				if n++; err != nil || n == 10_000 {
					return
				}
			}
		})
	}
	taking.Wait()
}
