package main

import (
	"flag"
	"slices"
	"strings"
	"time"

	"felix/perf/load"
)

var (
	oldRevision = flag.String("old", "HEAD", "git `revision` of the old broker")
	oldPrebuilt = flag.String("old-felixd", "", "absolute `path` of a prebuilt old broker, instead of building -old")
)

// oldFelixd returns the path of the old broker, which it builds if necessary.
func (r run) oldFelixd() string {
	if *oldPrebuilt != "" {
		return *oldPrebuilt
	}
	return r.BuildRevision(*oldRevision, "cmd/felixd")
}

// A deployment is a set of running brokers of one product. The end of the scope that has started them
// kills them.
type deployment struct {
	pids    []int
	dataDir string          // contains the data directory of each broker
	cluster *load.Cluster   // nil for Apache Kafka
	felix   []*load.Process // nil for other products
	kafka   kafkaEndpoint   // zero without a Kafka listener
}

// deploy configures the given number of processes, and calls start to start them.
func (r run) deploy(config load.ProcessConfig, brokers int, start func(run, *load.Cluster)) deployment {
	config.DataDir = r.TempDir()
	d := deployment{dataDir: config.DataDir, cluster: r.NewCluster(load.ClusterConfig{Process: config, Size: brokers})}
	start(r, d.cluster)
	for _, broker := range d.cluster.Processes() {
		d.pids = append(d.pids, broker.PID)
	}
	return d
}

// startFelix starts a standalone broker or a cluster, with a Kafka listener that uses TLS.
func (r run) startFelix(brokers int, args ...string) deployment {
	file, config := r.writeCertificate()
	args = append([]string{"--kafka-listen", "127.0.0.1:0", "--tls-cert", file, "--tls-key", file}, args...)
	process := load.ProcessConfig{Command: []string{r.Executable("felixd")}, Args: args}
	d := r.deploy(process, brokers, func(r run, k *load.Cluster) { r.Must(k.Start(r.Context())) })
	d.felix = d.cluster.Processes()
	d.kafka = kafkaEndpoint{addr: d.felix[0].Kafka, tls: config}
	r.Logf("felix has the admin listener %s", d.felix[0].Admin)
	return d
}

// startNATS starts one NATS server, or a cluster with TLS between its servers.
func (r run) startNATS(brokers int, syncAlways bool) deployment {
	return r.deploy(natsConfig(syncAlways), brokers, startNATSServers)
}

func startNATSServers(r run, k *load.Cluster) {
	for i, n := range k.Nodes {
		var routes []string
		for _, peer := range slices.Concat(k.Nodes[i:], k.Nodes[:i]) {
			routes = append(routes, peer.PeerAddr)
		}
		n.Config.Args = append(slices.Clip(n.Config.Args), "--routes="+strings.Join(routes, ","))
	}
	r.Must(k.ForEach(func(n *load.Node) error { return n.Start(r.Context()) }))
}

// cpuTime returns the user and system time of all brokers.
func (d deployment) cpuTime(r run) (total time.Duration) {
	for _, pid := range d.pids {
		total += r.CPUTime(pid)
	}
	return total
}
