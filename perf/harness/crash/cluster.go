package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/anishathalye/porcupine"

	"felix/broker"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// A trio is three brokers under load.
type trio struct {
	*load.Cluster
	sc      *scenario.Run
	ctx     context.Context
	witness *load.Witness
	gaps    []time.Duration
}

func (k *trio) must(err error) { k.sc.Must(err) }

// onTrio runs a story, and balances the books. prepare may change the brokers before they start.
func onTrio(sc *scenario.Run, prepare, story func(*trio)) {
	felixd := sc.Executable("felixd")
	timeout := 3*time.Minute + *outage + time.Duration(*rounds)*10*time.Second + min(*mixed, mixedFaultsPerCluster)
	ctx, cancel := context.WithTimeout(sc.Context(), timeout)
	defer cancel()
	brokers, err := load.NewCluster(load.ProcessConfig{
		Command: []string{felixd}, Env: []string{"GOMAXPROCS=2", "FELIX_DURABLE_SEGMENT_BYTES=8MiB"},
	}, 3)
	k := &trio{Cluster: brokers, sc: sc, ctx: ctx}
	k.must(err)
	defer func() {
		for i, b := range k.Brokers {
			if b != nil && sc.Failed() {
				sc.Logf("%s said:\n%s", load.NodeName(i), b.Said())
			}
		}
		k.must(k.Close())
	}()
	if prepare != nil {
		prepare(k)
	}
	k.must(k.Start(ctx))
	k.witness, err = load.StartWitness(ctx, k.dial(0), "orders", 6)
	k.must(err)
	check := k.useCache()
	queue := k.startQueue()
	k.flow()

	story(k)

	k.must(k.Start(ctx))
	k.flow()
	calls := check()
	jobs := queue.check()
	acked, err := k.witness.Balance(ctx)
	k.must(err)
	sc.Logf("%d records acknowledged and read back, %d calls to a cache linearizable, %d queued records finished",
		acked, calls, jobs)
	if slices.Sort(k.gaps); len(k.gaps) > 0 {
		n := len(k.gaps)
		sc.Logf("longest wait for an ack, %d times: median %v, p90 %v, most %v", n, k.gaps[n/2], k.gaps[n*9/10], k.gaps[n-1])
	}
}

func (k *trio) dial(i int) *client.Client {
	c, err := client.Dial(k.ctx, k.Brokers[i].Listen, client.WithCAFile(k.Brokers[i].CAFile), client.WithTransport(transport),
		client.WithTuning(client.Tuning{Deadline: *outage + time.Minute, Attempts: 1000}))
	k.must(err)
	k.sc.Cleanup(func() { c.Close() })
	return c
}

// flow returns when every shard has taken some more records, with the longest wait for one.
func (k *trio) flow() time.Duration {
	gap, err := k.witness.Gap(k.ctx, 20)
	k.must(err)
	return gap
}

// strike does something to each broker in turn, notes how long that holds publishers up, and has it mended.
func (k *trio) strike(do func(round, broker int) (mend func())) {
	for round := range *rounds {
		k.flow()
		mend := do(round, round%3)
		if k.gaps = append(k.gaps, k.flow()); mend != nil {
			mend()
		}
		k.must(k.Start(k.ctx))
	}
}

func (k *trio) end(signal syscall.Signal) {
	k.strike(func(_, i int) func() {
		k.must(k.End(i, signal))
		return nil
	})
}

// A cacheCall puts a value, or without one gets it.
type cacheCall struct{ key, value string }

// useCache has a caller at each broker put and get a few keys. check ends that, and judges what they saw.
func (k *trio) useCache() (check func() (calls int)) {
	ctx, stop := context.WithCancel(k.ctx)
	var callers sync.WaitGroup
	var histories [3][]porcupine.Operation
	began := time.Now()
	for i := range histories {
		cache := k.dial(i).Cache("prices")
		k.must(cache.Put(ctx, "first", nil, 0))
		callers.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				<-time.After(rand.N(10 * time.Millisecond))
				// Keys are left after a while, since the checker's time grows fast with the history of one.
				call := cacheCall{key: fmt.Sprint(time.Since(began).Truncate(20*time.Second), rand.N(4))}
				op := porcupine.Operation{ClientId: i, Call: int64(time.Since(began))}
				var got []byte
				var err error
				if rand.N(3) == 0 {
					call.value = fmt.Sprint(i, n)
					err = cache.Put(ctx, call.key, []byte(call.value), 0)
				} else if got, _, err = cache.Get(ctx, call.key); err != nil {
					continue
				}
				if op.Input, op.Output, op.Return = call, string(got), int64(time.Since(began)); err != nil {
					op.Return = math.MaxInt64
				}
				histories[i] = append(histories[i], op)
			}
		})
	}
	return func() (calls int) {
		stop()
		callers.Wait()
		byKey := map[string][]porcupine.Operation{}
		for _, op := range slices.Concat(histories[:]...) {
			key := op.Input.(cacheCall).key
			byKey[key] = append(byKey[key], op)
		}
		for key, history := range byKey {
			if calls += len(history); !porcupine.CheckOperations(register, history) {
				k.sc.Errorf("the %d calls for the key %q are not linearizable", len(history), key)
			}
		}
		return calls
	}
}

var register = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		if value := input.(cacheCall).value; value != "" {
			return true, value
		}
		return output == state, state
	},
}

// clusterScenarios returns the scenarios that run on three brokers.
func clusterScenarios() []scenario.Scenario {
	var proxy network
	define := func(name, summary string, prepare, inject func(*trio)) scenario.Scenario {
		run := func(sc *scenario.Run) { onTrio(sc, prepare, inject) }
		return scenario.Scenario{Name: "cluster/" + name, Summary: summary, Run: run}
	}
	return []scenario.Scenario{
		define("leader-killed", "kill each broker in turn", nil, func(k *trio) { k.end(syscall.SIGKILL) }),
		define("rolling-restart", "drain and restart each broker in turn", nil, func(k *trio) { k.end(syscall.SIGTERM) }),
		define("random-kills", "kill up to three brokers at random moments", nil, randomKills),
		define("freeze", "freeze each broker in turn with SIGSTOP", nil, silence),
		define("quorum-loss", "kill two brokers", nil, majorityGone),
		define("cpu-starvation", "saturate the CPUs and count elections", nil, burningCPUs),
		define("full-disk", "fill one broker's disk; skipped unless run as root", smallDisk, fullDisk),
		define("partition", "isolate each broker in one or both directions", proxy.interpose, proxy.partition),
		define("catalog-in-partition", "send catalog commands to an isolated broker", proxy.interpose,
			func(k *trio) { proxy.catalogInPartition(k, 0) }),
		define("recreated-stream", "recreate a stream while its subscribers' broker is frozen", nil,
			func(k *trio) { recreateWhileFrozen(k, 0) }),
		define("bit-flip-in-tail", "flip bits at the end of one broker's logs", nil,
			func(k *trio) { corruptTail(k, 1, 0, flipBits) }),
		define("zeroed-tail", "zero the end of one broker's logs", nil,
			func(k *trio) { corruptTail(k, 1, durableEndDelay, zeroGroups) }),
		{Name: "cluster/mixed", Summary: "inject random faults for the time given by -mixed", OnRequest: true,
			Run: func(sc *scenario.Run) {
				for left := *mixed; left > 0 && !sc.Failed(); left -= mixedFaultsPerCluster {
					sc.Scope(func(sc *scenario.Run) {
						onTrio(sc, proxy.interpose, func(k *trio) { proxy.mixedFaults(k, min(left, mixedFaultsPerCluster)) })
					})
				}
			}},
		{Name: "cluster/upgrade", Summary: "rolling upgrade from the revision given by -old", OnRequest: true,
			Run: func(sc *scenario.Run) { onTrio(sc, commitBefore, rollingUpgrade) }},
	}
}

// rollingUpgrade restarts each broker in turn with the current build.
func rollingUpgrade(k *trio) {
	k.strike(func(_, i int) func() {
		k.must(k.End(i, syscall.SIGTERM))
		k.Configs[i].Command = []string{k.sc.Executable("felixd")}
		return nil
	})
}

// randomKills waits for nothing: brokers die while they catch up, hand over and elect, and some times all of them.
func randomKills(k *trio) {
	for kills := 0; kills < *rounds; {
		victims := rand.Perm(3)[:max(1, rand.N(10)-6)]
		for _, i := range victims {
			<-time.After(rand.N(200 * time.Millisecond))
			k.must(k.End(i, syscall.SIGKILL))
			kills++
		}
		for _, i := range victims {
			k.must(k.StartOne(k.ctx, i))
		}
		if rand.N(3) == 0 {
			k.flow()
		}
	}
}

// silence also has a client that only listens, and knows another broker than the first to fall silent.
func silence(k *trio) {
	k.must(k.dial(1).CreateStream(k.ctx, "news", client.StreamOptions{Shards: 3}))
	sub, err := k.dial(1).Subscribe(k.ctx, "news")
	k.must(err)
	listen := sync.OnceFunc(func() {
		defer func(began time.Time) { k.sc.Logf("the listener took %v more", time.Since(began)) }(time.Now())
		c := k.dial(1)
		for shard := range uint32(3) {
			_, err := c.Publish(k.ctx, "news", nil, client.ToShard(shard))
			k.must(err)
			_, err = sub.Next(k.ctx)
			k.must(err)
		}
	})
	k.strike(func(_, i int) func() {
		k.must(syscall.Kill(k.Brokers[i].PID, syscall.SIGSTOP))
		return func() {
			listen()
			k.must(syscall.Kill(k.Brokers[i].PID, syscall.SIGCONT))
		}
	})
}

func majorityGone(k *trio) {
	k.must(errors.Join(k.End(0, syscall.SIGKILL), k.End(1, syscall.SIGKILL)))
	ctx, cancel := context.WithTimeout(k.ctx, *outage)
	defer cancel()
	if _, err := k.witness.Gap(ctx, 3); !errors.Is(err, context.DeadlineExceeded) {
		k.sc.Errorf("publishers did not wait for the majority: %v", err)
	}
}

// burningCPUs says how many elections there are while four processes take all they can.
func burningCPUs(k *trio) {
	terms := func() (sum int) {
		k.must(k.Start(k.ctx))
		r, err := k.Brokers[0].Report(k.ctx)
		k.must(err)
		for _, lane := range r.Lanes {
			sum += int(lane.Term)
		}
		return sum
	}
	before := terms()
	ctx, cancel := context.WithTimeout(k.ctx, *outage)
	defer cancel()
	var burners sync.WaitGroup
	for range 4 {
		burners.Go(func() { exec.CommandContext(ctx, "sh", "-c", "while :; do :; done").Run() })
	}
	burners.Wait()
	k.gaps = append(k.gaps, k.flow())
	k.sc.Logf("%d elections in %v", terms()-before, *outage)
}

func smallDisk(k *trio) {
	dir := k.sc.TempDir()
	if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=600m"); err != nil {
		k.sc.Skipf("no tmpfs can be mounted here: %v", err)
	}
	k.sc.Cleanup(func() { syscall.Unmount(dir, syscall.MNT_DETACH) })
	k.Configs[2].DataDir = filepath.Join(dir, "data")
}

func fullDisk(k *trio) {
	ballast, err := os.Create(filepath.Join(k.Configs[2].DataDir, "../ballast"))
	k.must(err)
	defer ballast.Close()
	megabyte := make([]byte, 1<<20)
	for err == nil {
		_, err = ballast.Write(megabyte)
	}
	c := k.dial(2)
	k.must(c.CreateStream(k.ctx, "films", client.StreamOptions{Shards: 3}))
	k.must(k.Await(k.ctx, func(r *broker.ClusterReport) bool {
		for shard := range uint32(3) {
			_, err := c.Publish(k.ctx, "films", megabyte, client.ToShard(shard))
			k.must(err)
		}
		return strings.Count(strings.Join(r.Faults, "\n"), "c full") >= 3
	}))
	k.gaps = append(k.gaps, k.flow())
	k.must(ballast.Truncate(0))
}

// commitBefore has the brokers begin as those of the commit before this one.
func commitBefore(k *trio) {
	dir := k.sc.TempDir()
	unpack := exec.Command("sh", "-c", `git -C "$0" archive "$1" | tar -xC "$2"`, k.sc.RepoRoot(), *oldRev, dir)
	if out, err := unpack.CombinedOutput(); err != nil {
		k.sc.Fatalf("check out revision %s: %v: %s", *oldRev, err, out)
	}
	k.must(load.Build(k.ctx, dir, "felixd", "./cmd/felixd"))
	for i := range k.Configs {
		k.Configs[i].Command = []string{filepath.Join(dir, "felixd")}
	}
}

// A network is a proxy in front of each peer port. Over a way that is cut nothing arrives, and nobody is told.
type network struct {
	cut atomic.Pointer[cut]
}

type cut struct {
	broker, pid int
	in, out     bool
	mended      chan struct{}
}

func (n *network) interpose(k *trio) {
	var addrs []string
	var tasks sync.WaitGroup
	k.sc.Cleanup(tasks.Wait)
	for to := range k.Peers {
		l, err := load.ListenLow()
		k.must(err)
		context.AfterFunc(k.ctx, func() { l.Close() })
		addrs = append(addrs, l.Addr().String())
		tasks.Go(func() {
			for front, err := l.Accept(); err == nil; front, err = l.Accept() {
				tasks.Go(func() { n.carry(k, front, to) })
			}
		})
	}
	for i, addr := range addrs {
		k.Configs[i].Args = []string{"--peer-advertise", addr, "--cluster-peers", strings.Join(addrs, ",")}
	}
}

func (n *network) carry(k *trio, front net.Conn, to int) {
	defer front.Close()
	back, err := net.Dial("tcp", k.Peers[to])
	if err != nil {
		return
	}
	defer back.Close()
	go func() {
		io.Copy(front, back)
		front.Close()
	}()
	var judged *cut
	for b := make([]byte, 64<<10); err == nil; {
		read, readErr := front.Read(b)
		if c := n.cut.Load(); c != judged && c != nil {
			if judged = c; c.in && c.broker == to || c.out && hasPort(c.pid, front.RemoteAddr().(*net.TCPAddr).Port) {
				select {
				case <-c.mended:
				case <-k.ctx.Done():
				}
			}
		}
		_, err = back.Write(b[:read])
		err = cmp.Or(readErr, err)
	}
}

// hasPort says whether a process has a connection from a port.
func hasPort(pid, port int) bool {
	table, _ := os.ReadFile("/proc/net/tcp")
	sockets := regexp.MustCompile(fmt.Sprintf(`: \w+:%04X(?: +\S+){7} +(\d+)`, port)).FindAllSubmatch(table, -1)
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	return slices.ContainsFunc(files, func(file string) bool {
		target, _ := os.Readlink(file)
		return slices.ContainsFunc(sockets, func(s [][]byte) bool { return target == "socket:["+string(s[1])+"]" })
	})
}

// partition cuts off a broker that clients still reach: what it hears, what it says, and both.
func (n *network) partition(k *trio) {
	k.strike(func(round, i int) func() {
		way := (round + round/3) % 3
		c := &cut{i, k.Brokers[i].PID, way != 1, way != 0, make(chan struct{})}
		n.cut.Store(c)
		return func() {
			r, err := k.Brokers[(i+1)%3].Report(k.ctx)
			k.must(err)
			for _, lane := range r.Lanes {
				if lane.Shards > 0 && lane.Leader == load.NodeName(i) {
					k.sc.Errorf("%s is cut off, and leads lane %d", lane.Leader, lane.ID)
				}
			}
			close(c.mended)
		}
	})
}
