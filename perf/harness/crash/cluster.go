package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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

	"felix/broker"
	"felix/broker/brokertest"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/harness/internal/swarm"
	"felix/perf/load"
	"felix/perf/txncheck"
)

// sharedStream is the stream that all applications of the swarm use.
const sharedStream = string(load.SyncOnCommit)

const pollInterval = 50 * time.Millisecond

// A cluster is the brokers of a scenario, and the workloads that use them.
type cluster struct {
	*scenario.Run
	*load.Cluster
	ctx             context.Context
	activePartition atomic.Pointer[networkPartition]

	// Each workload is nil unless the scenario has started it.
	applications  *swarm.Driver
	verifier      *load.DeliveryVerifier
	transactions  *txncheck.Workload
	publishStalls []time.Duration
}

func (k *cluster) kill(broker int) { k.Must(k.Nodes[broker].Stop(syscall.SIGKILL)) }

// freeze suspends a broker with SIGSTOP.
func (k *cluster) freeze(broker int) (resume func()) {
	k.Must(syscall.Kill(k.Nodes[broker].PID, syscall.SIGSTOP))
	return func() { k.Must(syscall.Kill(k.Nodes[broker].PID, syscall.SIGCONT)) }
}

// newCluster configures brokers that are killed when the scenario ends.
func newCluster(sc *scenario.Run, felixd string, size int, env ...string) *cluster {
	brokers := sc.NewCluster(load.ClusterConfig{Size: size, OwnHosts: true, Process: load.ProcessConfig{
		Command: []string{felixd}, Args: []string{"--kafka-tls=false"},
		// A member that cannot leave its group during an outage keeps its partitions until its session ends.
		Env: slices.Concat(brokertest.DaemonEnv(), []string{"FELIX_KAFKA_GROUPS=session_ms=10000"}, env),
	}})
	return &cluster{Run: sc, Cluster: brokers, ctx: sc.Context()}
}

// setEnv adds variables to the environment of every broker.
func (k *cluster) setEnv(entries ...string) {
	for _, n := range k.Nodes {
		n.Config.Env = slices.Concat(n.Config.Env, entries)
	}
}

// drive creates the swarm's streams, one for each fsync mode. From then on, a failure of its applications ends k.ctx.
func (k *cluster) drive(seed uint64, fsyncModes ...string) {
	k.applications = swarm.NewDriver(k.ctx, k.Run, swarm.DriverConfig{
		Brokers: k.Cluster, Seed: seed, Streams: fsyncModes, Transport: *transport, MaxOutage: *outageDuration,
	})
	k.ctx = k.applications.Context()
}

// runOnIdleCluster starts three brokers without workloads and calls run. If prepare is not nil, it is called before the
// brokers start and may change their configuration.
func runOnIdleCluster(sc *scenario.Run, felixd string, prepare, run func(*cluster)) {
	k := newCluster(sc, felixd, 3, "GOMAXPROCS=2", "FELIX_DURABLE_SEGMENT_BYTES=8MiB")
	timeout := 3*time.Minute + *outageDuration + time.Duration(*faultRounds)*2*time.Minute +
		min(*mixedFaultsDuration, mixedFaultTimePerCluster)
	var cancel context.CancelFunc
	k.ctx, cancel = context.WithTimeout(k.ctx, timeout)
	defer cancel()
	defer func() {
		for _, n := range k.Nodes {
			if p := n.Process(); p != nil && sc.Failed() && k.applications == nil {
				sc.Logf("log of broker %s:\n%s", n.Name, p.LogTail())
			}
		}
		k.Must(k.Stop(syscall.SIGKILL)) // Their disks and proxies are about to go.
	}()
	if prepare != nil {
		prepare(k)
	}
	k.Must(k.Start(k.ctx))
	run(k)
}

// runOnCluster starts a cluster and its workloads, calls inject, and then verifies the workloads. prepare is as for
// runOnIdleCluster.
func runOnCluster(sc *scenario.Run, prepare, inject func(*cluster)) {
	runOnIdleCluster(sc, sc.Executable("felixd"), prepare, func(k *cluster) { k.runUnderLoad(inject) })
}

func (k *cluster) runUnderLoad(inject func(*cluster)) {
	k.drive(chooseSeed(), sharedStream)
	defer k.applications.Close()
	k.applications.StartStreams()
	k.applications.StartQueuesAndCache()
	var err error
	k.verifier, err = load.StartDeliveryVerifier(k.ctx, k.dial(0), "orders", 6)
	k.Must(err)
	k.awaitProgress()

	inject(k)

	k.Must(k.Start(k.ctx))
	k.awaitProgress()
	if k.transactions != nil {
		k.finishTransactions()
	}
	_, err = k.verifier.Finish(k.ctx)
	k.Must(err)
	k.applications.Finish()
	if stalls := k.publishStalls; len(stalls) > 0 {
		k.Logf("longest wait for an ack in %d rounds: median %v, p90 %v, max %v",
			len(stalls), scenario.Median(stalls), scenario.Percentile(stalls, 90), slices.Max(stalls))
	}
}

// dial connects a client to broker i. The client retries for longer than any outage lasts.
func (k *cluster) dial(i int) *client.Client {
	return k.Dial(k.ctx, k.Nodes[i].Listen, k.Nodes[i].CAFile, client.WithTransport(*transport),
		client.WithTuning(client.Tuning{RetryTimeout: *outageDuration + time.Minute, Attempts: 1000}))
}

// awaitProgress blocks until every shard has acknowledged 20 more records and the Kafka groups have
// committed new records. It returns the native client's longest wait for an acknowledgement.
func (k *cluster) awaitProgress() time.Duration {
	gap, err := k.verifier.MeasureMaxAckWait(k.ctx, 20)
	k.Must(err)
	k.applications.AwaitProgress()
	if k.transactions != nil {
		k.Must(k.transactions.AwaitProgress())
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
		k.Must(k.Start(k.ctx))
	}
}

// restartEachBroker sends the signal to each broker in turn and restarts it.
func (k *cluster) restartEachBroker(signal syscall.Signal) {
	k.injectIntoEachBroker(func(_, i int) func() {
		k.Must(k.Nodes[i].Stop(signal))
		return nil
	})
}

// clusterScenarios returns the scenarios that run on three brokers.
func clusterScenarios() []scenario.Scenario {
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
		define("quorum-loss", "kill two brokers", nil, func(k *cluster) { loseQuorum(k, 2) }),
		define("cpu-starvation", "saturate the CPUs and count elections", nil, starveCPUs),
		define("full-disk", "fill one broker's disk; skipped unless run as root", mountSmallDisk, fillDisk),
		define("partition", "isolate each broker in one or both directions",
			startProxies, partitionEachBroker),
		define("connection-resets", "break the TCP connections of clients and between brokers",
			startProxies, resetConnections),
		define("catalog-in-partition", "send catalog commands to an isolated broker", startProxies,
			func(k *cluster) { checkCatalogDuringPartition(k, 0) }),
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
				startProxies(k)
			}, partitionDuringMove),
		define("move-full-disk", "fill the disks during a move; skipped unless run as root",
			mountSmallDisks, fillDisksDuringMove),
		{Name: "cluster/transactions", Summary: "run transactions through kills, freezes, partitions, moves and growth",
			Run: func(sc *scenario.Run) {
				runOnIdleCluster(sc, sc.Executable("felixd"), startProxies, disturbTransactions)
			}},
		{Name: "cluster/mixed", Summary: "inject random faults for the time given by -mixed", OnlyIfNamed: true,
			Run: func(sc *scenario.Run) {
				for left := *mixedFaultsDuration; left > 0 && !sc.Failed(); left -= mixedFaultTimePerCluster {
					sc.RunInSubscope(func(sc *scenario.Run) {
						runOnCluster(sc, startProxies,
							func(k *cluster) { injectMixedFaults(k, min(left, mixedFaultTimePerCluster)) })
					})
				}
			}},
		{Name: "cluster/upgrade", Summary: "measure the pauses of an upgrade to the next version and a rollback",
			OnlyIfNamed: true, Run: upgradeToNextVersion},
	}
}

// killRandomBrokers kills one to three brokers at a time, usually without waiting for the cluster to
// recover. Brokers therefore die during catch-up, leadership transfers and elections.
func killRandomBrokers(k *cluster) {
	for kills := 0; kills < *faultRounds; {
		victims := rand.Perm(3)[:max(1, rand.N(10)-6)]
		for _, i := range victims {
			<-time.After(rand.N(200 * time.Millisecond))
			k.kill(i)
			kills++
		}
		for _, i := range victims {
			k.Must(k.Nodes[i].Start(k.ctx))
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
	k.Must(k.dial(1).CreateStream(k.ctx, "news", client.StreamOptions{Shards: 3}))
	sub, err := k.dial(1).Subscribe(k.ctx, "news")
	k.Must(err)
	checkSubscriber := sync.OnceFunc(func() {
		defer func(began time.Time) {
			k.Logf("the subscriber needed another %v to catch up", time.Since(began))
		}(time.Now())
		c := k.dial(1)
		for shard := range uint32(3) {
			_, err := c.Publish(k.ctx, "news", nil, client.ToShard(shard))
			k.Must(err)
			_, err = sub.Next(k.ctx)
			k.Must(err)
		}
	})
	k.injectIntoEachBroker(func(_, i int) func() {
		resume := k.freeze(i)
		return func() {
			checkSubscriber()
			resume()
		}
	})
}

// loseQuorum kills every broker except survivor, and checks that no publish is acknowledged during the outage.
func loseQuorum(k *cluster, survivor int) {
	k.kill((survivor + 1) % 3)
	k.kill((survivor + 2) % 3)
	ctx, cancel := context.WithTimeout(k.ctx, *outageDuration)
	defer cancel()
	if _, err := k.verifier.MeasureMaxAckWait(ctx, 3); !errors.Is(err, context.DeadlineExceeded) {
		k.Errorf("publishing without a quorum: got %v, want a timeout", err)
	}
}

// starveCPUs runs four busy loops during the outage and logs the number of elections.
func starveCPUs(k *cluster) {
	terms := func() (sum int) {
		k.Must(k.Start(k.ctx))
		r, err := k.Nodes[0].REST.Cluster(k.ctx)
		k.Must(err)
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
	k.Logf("%d elections in %v", terms()-before, *outageDuration)
}

// mountSmallDisk puts the data of the third broker on a small tmpfs. It skips the scenario if
// mounting is not permitted.
func mountSmallDisk(k *cluster) { mountSmallDiskFor(k, 2) }

func mountSmallDiskFor(k *cluster, broker int) {
	dir := k.TempDir()
	k.MountTmpfs(dir, 600<<20)
	k.Nodes[broker].Config.DataDir = filepath.Join(dir, "data")
}

// fillDisk fills the third broker's disk, checks that publishing continues, and frees the space.
func fillDisk(k *cluster) {
	ballast, err := os.Create(filepath.Join(k.Nodes[2].Config.DataDir, "../ballast"))
	k.Must(err)
	defer ballast.Close()
	megabyte := make([]byte, 1<<20)
	for err == nil {
		_, err = ballast.Write(megabyte)
	}
	c := k.dial(2)
	k.Must(c.CreateStream(k.ctx, "films", client.StreamOptions{Shards: 3}))
	k.Must(k.AwaitStatus(k.ctx, func(r *broker.ClusterReport) bool {
		for shard := range uint32(3) {
			_, err := c.Publish(k.ctx, "films", megabyte, client.ToShard(shard))
			k.Must(err)
		}
		return strings.Count(strings.Join(r.Faults, "\n"), "c full") >= 3
	}))
	k.publishStalls = append(k.publishStalls, k.awaitProgress())
	k.Must(ballast.Truncate(0))
}

// A networkPartition isolates one broker's inbound connections, its outbound connections, or both. It blocks
// traffic silently, without closing connections.
type networkPartition struct {
	broker                      *load.Node
	pid                         int
	blockInbound, blockOutbound bool
	ended                       chan struct{}
}

// isolate starts a partition of one broker from its peers. It needs startProxies.
func (k *cluster) isolate(broker int, inbound, outbound bool) (reconnect func()) {
	partition := &networkPartition{k.Nodes[broker], k.Nodes[broker].PID, inbound, outbound, make(chan struct{})}
	k.activePartition.Store(partition)
	return func() { close(partition.ended) }
}

// startProxies starts a proxy for each peer port, and configures the brokers to reach each other through them.
func startProxies(k *cluster) { k.ProxyPeers(k.Cluster, k.forward) }

// forward copies data from an accepted connection to the target broker. It pauses while a partition
// affects the connection.
func (k *cluster) forward(back, clientConn net.Conn, target *load.Node) {
	var err error
	var checked *networkPartition
	for b := make([]byte, 64<<10); err == nil; {
		read, readErr := clientConn.Read(b)
		if c := k.activePartition.Load(); c != checked && c != nil {
			checked = c
			if c.blockInbound && c.broker == target || c.blockOutbound && isDialledBy(c.pid, clientConn) {
				select {
				case <-c.ended:
				case <-k.Context().Done():
				}
			}
		}
		_, err = back.Write(b[:read])
		err = cmp.Or(readErr, err)
	}
}

// isDialledBy reports whether a process owns the other end of an accepted connection. It compares both ports, because
// connections to different addresses can share a local port.
func isDialledBy(pid int, accepted net.Conn) bool {
	from, to := accepted.RemoteAddr().(*net.TCPAddr).Port, accepted.LocalAddr().(*net.TCPAddr).Port
	pattern := regexp.MustCompile(fmt.Sprintf(`: \w+:%04X \w+:%04X(?: +\S+){6} +(\d+)`, from, to))
	// The table can omit a socket if it changes while it is read. A socket that is always missing has been closed.
	for range 3 {
		table, _ := os.ReadFile("/proc/net/tcp")
		if socket := pattern.FindSubmatch(table); socket != nil {
			files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
			return slices.ContainsFunc(files, func(file string) bool {
				target, _ := os.Readlink(file)
				return target == "socket:["+string(socket[1])+"]"
			})
		}
	}
	return false
}

// partitionEachBroker isolates each broker from its peers, in one or both directions, while clients
// can still reach it. The isolated broker must lose the leadership of all lanes that have shards.
func partitionEachBroker(k *cluster) {
	k.injectIntoEachBroker(func(round, i int) func() {
		direction := (round + round/3) % 3
		reconnect := k.isolate(i, direction != 1, direction != 0)
		return func() {
			r, err := k.Nodes[(i+1)%3].REST.Cluster(k.ctx)
			k.Must(err)
			for _, lane := range r.Lanes {
				if lane.Shards > 0 && lane.Leader == load.NodeName(i) {
					k.Errorf("isolated broker %s still leads lane %d", lane.Leader, lane.ID)
				}
			}
			reconnect()
		}
	})
}
