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
	"felix/broker/brokertest"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
	"felix/perf/txncheck"
)

// A cluster is three brokers under continuous load.
type cluster struct {
	*load.Cluster
	scenarioRun   *scenario.Run
	ctx           context.Context
	verifier      *load.DeliveryVerifier
	kafkaAddrs    []string
	kafka         *kafkaLoad
	transactions  *txncheck.Workload // nil unless the scenario starts it
	publishStalls []time.Duration
}

func (k *cluster) must(err error) { k.scenarioRun.Must(err) }

// runOnIdleCluster starts a cluster without workloads and calls run. If prepare is not nil, it is called before the
// brokers start and may change their configuration.
func runOnIdleCluster(sc *scenario.Run, felixd string, prepare, run func(*cluster)) {
	timeout := 3*time.Minute + *outageDuration + time.Duration(*faultRounds)*2*time.Minute +
		min(*mixedFaultsDuration, mixedFaultTimePerCluster)
	ctx, cancel := context.WithTimeout(sc.Context(), timeout)
	defer cancel()
	brokers, err := load.NewCluster(load.ProcessConfig{
		Command: []string{felixd},
		Env:     append(brokertest.DaemonEnv(), "GOMAXPROCS=2", "FELIX_DURABLE_SEGMENT_BYTES=8MiB"),
	}, 3)
	k := &cluster{Cluster: brokers, scenarioRun: sc, ctx: ctx}
	k.must(err)
	defer func() {
		for i, b := range k.Brokers {
			if b != nil && sc.Failed() {
				sc.Logf("log of broker %s:\n%s", load.NodeName(i), b.LogTail())
			}
		}
		k.must(k.Close())
	}()
	if prepare != nil {
		prepare(k)
	}
	k.kafkaAddrs, err = chooseKafkaAddrs(len(k.Brokers), k.PeerAddrs)
	k.must(err)
	for i, addr := range k.kafkaAddrs {
		k.NodeConfigs[i].Env = slices.Concat(k.NodeConfigs[i].Env, kafkaEnv(addr))
	}
	k.must(k.Start(ctx))
	run(k)
}

// runOnCluster starts a cluster and its workloads, calls inject, and then verifies the streams, the
// cache, the work queues and the Kafka topic. prepare is as for runOnIdleCluster.
func runOnCluster(sc *scenario.Run, prepare, inject func(*cluster)) {
	runOnIdleCluster(sc, sc.Executable("felixd"), prepare, func(k *cluster) { k.runUnderLoad(inject) })
}

func (k *cluster) runUnderLoad(inject func(*cluster)) {
	sc, ctx := k.scenarioRun, k.ctx
	var err error
	k.verifier, err = load.StartDeliveryVerifier(ctx, k.dial(0), "orders", 6)
	k.must(err)
	check := k.startCacheLoad()
	queue := k.startQueueLoad()
	ordered := k.startOrderedLoad()
	k.must(createKafkaTopic(ctx, k.kafkaAddrs[0]))
	k.kafka = startKafkaLoad(ctx, k.kafkaAddrs)
	defer k.kafka.close()
	k.awaitProgress()

	inject(k)

	k.must(k.Start(ctx))
	k.awaitProgress()
	if k.transactions != nil {
		k.finishTransactions()
	}
	calls := check()
	jobs := queue.check()
	ordered.check()
	kafkaSummary, err := k.kafka.check(ctx)
	k.must(err)
	sc.Logf("%s", kafkaSummary)
	acked, err := k.verifier.Finish(ctx)
	k.must(err)
	sc.Logf("%d records acknowledged and read back, %d calls to a cache linearizable, %d queued records finished",
		acked, calls, jobs)
	if stalls := k.publishStalls; len(stalls) > 0 {
		sc.Logf("longest wait for an ack in %d rounds: median %v, p90 %v, max %v",
			len(stalls), scenario.Median(stalls), scenario.Percentile(stalls, 90), slices.Max(stalls))
	}
}

// dial connects a client to broker i. The client retries for longer than any outage lasts.
func (k *cluster) dial(i int) *client.Client {
	c, err := k.dialer(i)()
	k.must(err)
	k.scenarioRun.Cleanup(func() { c.Close() })
	return c
}

// dialer returns a function that connects to broker i. Any goroutine may call it, even while brokers restart.
func (k *cluster) dialer(i int) func() (*client.Client, error) {
	address, caFile := k.Brokers[i].Listen, k.Brokers[i].CAFile
	return func() (*client.Client, error) {
		return client.Dial(k.ctx, address, client.WithCAFile(caFile), client.WithTransport(transport),
			client.WithTuning(client.Tuning{RetryTimeout: *outageDuration + time.Minute, Attempts: 1000}))
	}
}

// awaitProgress blocks until every shard has acknowledged 20 more records and the Kafka groups have
// committed new records. It returns the native client's longest wait for an acknowledgement.
func (k *cluster) awaitProgress() time.Duration {
	gap, err := k.verifier.MeasureMaxAckWait(k.ctx, 20)
	k.must(err)
	k.must(k.kafka.awaitProgress(k.ctx))
	if k.transactions != nil {
		k.must(k.transactions.AwaitProgress())
	}
	return gap
}

// injectIntoEachBroker injects a fault into each broker in turn, -rounds times in total, and
// records how long publishers stall. After each round it calls the repair function, if inject
// returned one, and restarts the brokers that are down.
func (k *cluster) injectIntoEachBroker(inject func(round, broker int) (repair func())) {
	for round := range *faultRounds {
		k.awaitProgress()
		repair := inject(round, round%3)
		k.publishStalls = append(k.publishStalls, k.awaitProgress())
		if repair != nil {
			repair()
		}
		k.must(k.Start(k.ctx))
	}
}

// restartEachBroker sends the signal to each broker in turn and restarts it.
func (k *cluster) restartEachBroker(signal syscall.Signal) {
	k.injectIntoEachBroker(func(_, i int) func() {
		k.must(k.StopNode(i, signal))
		return nil
	})
}

// A cacheOperation is the input of a cache operation: a put, or a get if value is empty.
type cacheOperation struct{ key, value string }

// startCacheLoad starts one client per broker that puts and gets a few keys. The returned function
// stops the clients, checks that their history is linearizable, and returns the number of calls.
func (k *cluster) startCacheLoad() (check func() (calls int)) {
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
				// Switch to new keys every 20 s, because the cost of the check grows quickly with
				// the length of a key's history.
				call := cacheOperation{key: fmt.Sprint(time.Since(began).Truncate(20*time.Second), rand.N(4))}
				op := porcupine.Operation{ClientId: i, Call: int64(time.Since(began))}
				var got []byte
				var err error
				if rand.N(3) == 0 {
					call.value = fmt.Sprint(i, n)
					err = cache.Put(ctx, call.key, []byte(call.value), 0)
				} else {
					got, _, err = cache.Get(ctx, call.key)
					if err != nil {
						continue // a failed get has no effect
					}
				}
				op.Input = call
				op.Output = string(got)
				op.Return = int64(time.Since(began))
				if err != nil {
					op.Return = math.MaxInt64 // a failed put may take effect at any later time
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
			key := op.Input.(cacheOperation).key
			byKey[key] = append(byKey[key], op)
		}
		for key, history := range byKey {
			calls += len(history)
			if !porcupine.CheckOperations(linearizableRegisterModel, history) {
				k.scenarioRun.Errorf("the %d calls for the key %q are not linearizable", len(history), key)
			}
		}
		return calls
	}
}

// linearizableRegisterModel is the sequential specification of one cache key.
var linearizableRegisterModel = porcupine.Model{
	Init: func() any { return "" },
	Step: func(state, input, output any) (bool, any) {
		if value := input.(cacheOperation).value; value != "" {
			return true, value
		}
		return output == state, state
	},
}

// clusterScenarios returns the scenarios that run on three brokers.
func clusterScenarios() []scenario.Scenario {
	var proxy peerProxy
	define := func(name, summary string, prepare, inject func(*cluster)) scenario.Scenario {
		run := func(sc *scenario.Run) { runOnCluster(sc, prepare, inject) }
		return scenario.Scenario{Name: "cluster/" + name, Summary: summary, Run: run}
	}
	return []scenario.Scenario{
		define("leader-killed", "kill each broker in turn", nil,
			func(k *cluster) { k.restartEachBroker(syscall.SIGKILL) }),
		define("rolling-restart", "drain and restart each broker in turn", nil,
			func(k *cluster) { k.restartEachBroker(syscall.SIGTERM) }),
		define("random-kills", "kill up to three brokers at random moments", nil, killRandomBrokers),
		define("freeze", "freeze each broker in turn with SIGSTOP", nil, freezeEachBroker),
		define("quorum-loss", "kill two brokers", nil, killQuorum),
		define("cpu-starvation", "saturate the CPUs and count elections", nil, starveCPUs),
		define("full-disk", "fill one broker's disk; skipped unless run as root", mountSmallDisk, fillDisk),
		define("partition", "isolate each broker in one or both directions",
			proxy.start, proxy.partitionEachBroker),
		define("connection-resets", "break the TCP connections of clients and between brokers",
			proxy.start, resetConnections),
		define("catalog-in-partition", "send catalog commands to an isolated broker", proxy.start,
			func(k *cluster) { proxy.checkCatalogDuringPartition(k, 0) }),
		define("recreated-stream", "recreate a stream while its subscribers' broker is frozen", nil,
			func(k *cluster) { recreateStreamWhileBrokerFrozen(k, 0) }),
		define("bit-flip-in-tail", "flip bits at the end of one broker's logs", nil,
			func(k *cluster) { corruptLogTail(k, 1, 0, flipCommitGroupHeaderBits) }),
		define("zeroed-tail", "zero the end of one broker's logs", nil,
			func(k *cluster) { corruptLogTail(k, 1, durableEndPersistWait, zeroLastCommitGroups) }),
		define("move-pause", "move shards without faults and measure the wait for acks", prepareForMoves, measureMovePause),
		define("move-killed", "kill the source and the destination at each step of a move", prepareForMoves, killAtEachStep),
		define("move-deleted", "delete a stream while its shard moves", slowDownMoves, deleteMovingStream),
		define("move-partition", "isolate the source and the destination of a move",
			func(k *cluster) {
				slowDownMoves(k)
				proxy.start(k)
			}, proxy.partitionDuringMove),
		define("move-full-disk", "fill the disks during a move; skipped unless run as root",
			mountSmallDisks, fillDisksDuringMove),
		{Name: "cluster/transactions", Summary: "run transactions through kills, freezes, partitions, moves and growth",
			Run: func(sc *scenario.Run) {
				runOnIdleCluster(sc, sc.Executable("felixd"), proxy.start, proxy.disturbTransactions)
			}},
		{Name: "cluster/mixed", Summary: "inject random faults for the time given by -mixed", OnlyIfNamed: true,
			Run: func(sc *scenario.Run) {
				for left := *mixedFaultsDuration; left > 0 && !sc.Failed(); left -= mixedFaultTimePerCluster {
					sc.RunInSubscope(func(sc *scenario.Run) {
						runOnCluster(sc, proxy.start,
							func(k *cluster) { proxy.injectMixedFaults(k, min(left, mixedFaultTimePerCluster)) })
					})
				}
			}},
		{Name: "cluster/upgrade", Summary: "measure the pauses of an upgrade to the next version and a rollback",
			OnlyIfNamed: true, Run: upgradeToNextVersion},
		{Name: "cluster/upgrade-from-old", Summary: "the same for an upgrade from -old to the working tree",
			OnlyIfNamed: true, Run: upgradeFromOldRelease},
	}
}

// killRandomBrokers kills one to three brokers at a time, usually without waiting for the cluster to
// recover. Brokers therefore die during catch-up, leadership transfers and elections.
func killRandomBrokers(k *cluster) {
	for kills := 0; kills < *faultRounds; {
		victims := rand.Perm(3)[:max(1, rand.N(10)-6)]
		for _, i := range victims {
			<-time.After(rand.N(200 * time.Millisecond))
			k.must(k.StopNode(i, syscall.SIGKILL))
			kills++
		}
		for _, i := range victims {
			k.must(k.StartNode(k.ctx, i))
		}
		if rand.N(3) == 0 {
			k.awaitProgress()
		}
	}
}

// freezeEachBroker suspends each broker in turn with SIGSTOP. While the first broker is suspended,
// it also checks that a subscribe-only client, which was dialed to another broker, keeps receiving
// records.
func freezeEachBroker(k *cluster) {
	k.must(k.dial(1).CreateStream(k.ctx, "news", client.StreamOptions{Shards: 3}))
	sub, err := k.dial(1).Subscribe(k.ctx, "news")
	k.must(err)
	checkSubscriber := sync.OnceFunc(func() {
		defer func(began time.Time) {
			k.scenarioRun.Logf("the subscriber needed another %v to catch up", time.Since(began))
		}(time.Now())
		c := k.dial(1)
		for shard := range uint32(3) {
			_, err := c.Publish(k.ctx, "news", nil, client.ToShard(shard))
			k.must(err)
			_, err = sub.Next(k.ctx)
			k.must(err)
		}
	})
	k.injectIntoEachBroker(func(_, i int) func() {
		k.must(syscall.Kill(k.Brokers[i].PID, syscall.SIGSTOP))
		return func() {
			checkSubscriber()
			k.must(syscall.Kill(k.Brokers[i].PID, syscall.SIGCONT))
		}
	})
}

// killQuorum kills two brokers and checks that no publish is acknowledged during the outage.
func killQuorum(k *cluster) {
	k.must(errors.Join(k.StopNode(0, syscall.SIGKILL), k.StopNode(1, syscall.SIGKILL)))
	ctx, cancel := context.WithTimeout(k.ctx, *outageDuration)
	defer cancel()
	if _, err := k.verifier.MeasureMaxAckWait(ctx, 3); !errors.Is(err, context.DeadlineExceeded) {
		k.scenarioRun.Errorf("publishing without a quorum: got %v, want a timeout", err)
	}
}

// starveCPUs runs four busy loops during the outage and logs the number of elections.
func starveCPUs(k *cluster) {
	terms := func() (sum int) {
		k.must(k.Start(k.ctx))
		r, err := k.Brokers[0].FetchClusterReport(k.ctx)
		k.must(err)
		for _, lane := range r.Lanes {
			sum += int(lane.Term)
		}
		return sum
	}
	before := terms()
	ctx, cancel := context.WithTimeout(k.ctx, *outageDuration)
	defer cancel()
	var burners sync.WaitGroup
	for range 4 {
		burners.Go(func() { exec.CommandContext(ctx, "sh", "-c", "while :; do :; done").Run() })
	}
	burners.Wait()
	k.publishStalls = append(k.publishStalls, k.awaitProgress())
	k.scenarioRun.Logf("%d elections in %v", terms()-before, *outageDuration)
}

// mountSmallDisk puts the data of the third broker on a small tmpfs. It skips the scenario if
// mounting is not permitted.
func mountSmallDisk(k *cluster) { mountSmallDiskFor(k, 2) }

func mountSmallDiskFor(k *cluster, broker int) {
	dir := k.scenarioRun.TempDir()
	if err := syscall.Mount("tmpfs", dir, "tmpfs", 0, "size=600m"); err != nil {
		k.scenarioRun.Skipf("mount tmpfs: %v", err)
	}
	k.scenarioRun.Cleanup(func() { syscall.Unmount(dir, syscall.MNT_DETACH) })
	k.NodeConfigs[broker].DataDir = filepath.Join(dir, "data")
}

// fillDisk fills the third broker's disk, checks that publishing continues, and frees the space.
func fillDisk(k *cluster) {
	ballast, err := os.Create(filepath.Join(k.NodeConfigs[2].DataDir, "../ballast"))
	k.must(err)
	defer ballast.Close()
	megabyte := make([]byte, 1<<20)
	for err == nil {
		_, err = ballast.Write(megabyte)
	}
	c := k.dial(2)
	k.must(c.CreateStream(k.ctx, "films", client.StreamOptions{Shards: 3}))
	k.must(k.AwaitStatus(k.ctx, func(r *broker.ClusterReport) bool {
		for shard := range uint32(3) {
			_, err := c.Publish(k.ctx, "films", megabyte, client.ToShard(shard))
			k.must(err)
		}
		return strings.Count(strings.Join(r.Faults, "\n"), "c full") >= 3
	}))
	k.publishStalls = append(k.publishStalls, k.awaitProgress())
	k.must(ballast.Truncate(0))
}

// A peerProxy is a TCP proxy in front of each broker's peer port. A partition blocks traffic
// silently, without closing connections.
type peerProxy struct {
	activePartition atomic.Pointer[networkPartition]
}

// A networkPartition isolates one broker's inbound connections, its outbound connections, or both.
type networkPartition struct {
	brokerIndex, pid            int
	blockInbound, blockOutbound bool
	healed                      chan struct{}
}

// start starts the proxies and configures the brokers to reach each other through them.
func (n *peerProxy) start(k *cluster) {
	var addrs []string
	var tasks sync.WaitGroup
	k.scenarioRun.Cleanup(tasks.Wait)
	for to := range k.PeerAddrs {
		l, err := load.ListenLowPort()
		k.must(err)
		context.AfterFunc(k.ctx, func() { l.Close() })
		addrs = append(addrs, l.Addr().String())
		tasks.Go(func() {
			for front, err := l.Accept(); err == nil; front, err = l.Accept() {
				tasks.Go(func() { n.forward(k, front, to) })
			}
		})
	}
	for i, addr := range addrs {
		k.NodeConfigs[i].Args = []string{"--peer-advertise", addr, "--cluster-peers", strings.Join(addrs, ",")}
	}
}

// forward copies data from an accepted connection to the target broker. It pauses while a partition
// affects the connection.
func (n *peerProxy) forward(k *cluster, clientConn net.Conn, targetBroker int) {
	defer clientConn.Close()
	// A dial can block forever if a fault resets its socket while it connects.
	back, err := net.DialTimeout("tcp", k.PeerAddrs[targetBroker], 10*time.Second)
	if err != nil {
		return
	}
	defer back.Close()
	go func() {
		io.Copy(clientConn, back)
		clientConn.Close()
	}()
	var checked *networkPartition
	for b := make([]byte, 64<<10); err == nil; {
		read, readErr := clientConn.Read(b)
		if c := n.activePartition.Load(); c != checked && c != nil {
			checked = c
			if c.blockInbound && c.brokerIndex == targetBroker ||
				c.blockOutbound && processOwnsPort(c.pid, clientConn.RemoteAddr().(*net.TCPAddr).Port) {
				select {
				case <-c.healed:
				case <-k.ctx.Done():
				}
			}
		}
		_, err = back.Write(b[:read])
		err = cmp.Or(readErr, err)
	}
}

// processOwnsPort reports whether the process owns a TCP socket with the given local port.
func processOwnsPort(pid, port int) bool {
	table, _ := os.ReadFile("/proc/net/tcp")
	sockets := regexp.MustCompile(fmt.Sprintf(`: \w+:%04X(?: +\S+){7} +(\d+)`, port)).FindAllSubmatch(table, -1)
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	return slices.ContainsFunc(files, func(file string) bool {
		target, _ := os.Readlink(file)
		return slices.ContainsFunc(sockets, func(s [][]byte) bool { return target == "socket:["+string(s[1])+"]" })
	})
}

// partitionEachBroker isolates each broker from its peers, in one or both directions, while clients
// can still reach it. The isolated broker must lose the leadership of all lanes that have shards.
func (n *peerProxy) partitionEachBroker(k *cluster) {
	k.injectIntoEachBroker(func(round, i int) func() {
		direction := (round + round/3) % 3
		c := &networkPartition{i, k.Brokers[i].PID, direction != 1, direction != 0, make(chan struct{})}
		n.activePartition.Store(c)
		return func() {
			r, err := k.Brokers[(i+1)%3].FetchClusterReport(k.ctx)
			k.must(err)
			for _, lane := range r.Lanes {
				if lane.Shards > 0 && lane.Leader == load.NodeName(i) {
					k.scenarioRun.Errorf("isolated broker %s still leads lane %d", lane.Leader, lane.ID)
				}
			}
			close(c.healed)
		}
	})
}
