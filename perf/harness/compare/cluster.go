package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"syscall"
	"time"

	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// A clusterSetup is a number of brokers and a way to start them. Clients connect to the first broker.
type clusterSetup struct {
	name    string
	brokers int
	start   func(run, *load.Cluster)
}

var clusterSetups = []clusterSetup{
	{"standalone", 1, startAll}, {"three", 3, startAll}, {"forwarded", 3, startForwarding},
	{"rejoined", 3, startWithRejoinedNode}, {"distant", 3, startWithPeerDelay},
}

// measureClusters prints each run in Go's benchmark format. -only is matched against "WORKLOAD/setup=NAME".
func measureClusters(r run) {
	for round := range r.runs {
		for _, side := range scenario.Turns(round, len(clusterSetups)) {
			r.inSubscope(clusterSetups[side].measure)
		}
	}
}

func (s clusterSetup) measure(r run) {
	var k *load.Cluster
	for _, shape := range [][4]int{
		{1, 1, 1, 256}, {64, 1, 1, 256}, {64, 1, 1, 1024}, {64, 64, 1, 256}, {64, 64, 1, 1024}, {32, 1, 64, 4096},
	} {
		c := load.DefaultConfig(load.ScenarioPublish)
		c.Publishers, c.InFlightBatches, c.BatchRecords, c.PayloadBytes = shape[0], shape[1], shape[2], shape[3]
		c.Durability, c.Shards, c.KeysPerPublisher = load.SyncOnCommit, 1, 0
		c.Runs, c.Duration, c.Warmup = 1, r.duration, warmupDuration/2
		name := fmt.Sprintf("%dx%dx%d-%dB/setup=%s", c.Publishers, c.InFlightBatches, c.BatchRecords, c.PayloadBytes, s.name)
		if !r.selects(name) {
			continue
		}
		if k == nil {
			k = r.deploy(load.ProcessConfig{Command: []string{r.newFelixd()}}, s.brokers, s.start).cluster
			c.Warmup = 4 * warmupDuration // the logs are creating their first segments
		}
		m := must(load.Run(r.Context(), clusterTarget{k.Nodes[0].Process().FelixTarget(), k}, c))
		if m.Invalid || m.AckLatency == nil || m.BrokerCPUMicrosPerRecord == nil {
			fmt.Printf("%s is invalid at %.0f acks/s: %v\n", name, m.AckedPerSec, m.Runs[0].InvalidReasons)
			continue
		}
		fmt.Printf("BenchmarkCluster/%s 1 %.0f acks/s %.0f p50-us %.0f p99-us %.2f cpu-us/ack\n", name, m.AckedPerSec,
			m.AckLatency.P50, m.AckLatency.P99, *m.BrokerCPUMicrosPerRecord)
	}
}

// A clusterTarget reports the CPU time of all brokers together. It reports no record counts, so
// records are counted by their acknowledgements.
type clusterTarget struct {
	load.Target
	cluster *load.Cluster
}

func (t clusterTarget) FetchCounters(ctx context.Context) (load.Counters, error) {
	all := load.Counters{}
	for _, p := range t.cluster.Processes() {
		one, err := p.FelixTarget().FetchCounters(ctx)
		if err != nil {
			return nil, err
		}
		all[load.CPUSeconds] += one[load.CPUSeconds]
	}
	return all, nil
}

// startForwarding makes broker b lead every lane but advertise an unreachable address, so that
// broker a must forward all publishes.
func startForwarding(r run, k *load.Cluster) {
	k.Nodes[1].Config.Args = []string{"--advertise", "127.0.0.9"}
	startAll(r, k)
	for lane := range len(must(k.Nodes[0].REST.Cluster(r.Context())).Lanes) - 1 {
		r.Must(scenario.MoveLane(r.Context(), k.Nodes[0].REST, uint64(lane), "b"))
	}
	startAll(r, k)
}

// startWithRejoinedNode kills a broker, publishes without it, and lets it catch up.
func startWithRejoinedNode(r run, k *load.Cluster) {
	startAll(r, k)
	r.Must(k.Nodes[1].Stop(syscall.SIGKILL))
	c := load.DefaultConfig(load.ScenarioPublish)
	c.Durability, c.InFlightBatches, c.Runs, c.Duration, c.Warmup = load.SyncOnCommit, 1, 1, warmupDuration, 0
	must(load.Run(r.Context(), clusterTarget{k.Nodes[0].Process().FelixTarget(), k}, c))
	startAll(r, k)
}

// startWithPeerDelay delays all traffic between brokers by one millisecond.
func startWithPeerDelay(r run, k *load.Cluster) {
	for _, n := range k.Nodes {
		n.Config.Args = []string{"--peer-advertise", r.StartProxy(n.PeerAddr, copyDelayed)}
	}
	startAll(r, k)
}

// copyDelayed copies the data of a connection with a delay of one millisecond.
func copyDelayed(back, front net.Conn) {
	var err error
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
