package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/netio/sockets"
	"felix/perf/harness/internal/links"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	networkShards = 12
	// zoneRoundTrip is the round-trip time between all hosts, unless a case changes it.
	zoneRoundTrip = 2 * time.Millisecond
	// regionRoundTrip is the round-trip time of a long link.
	regionRoundTrip = 30 * time.Millisecond
)

var bothTransports = []client.Transport{client.TCP, client.QUIC}

func networkScenarios() []scenario.Scenario {
	const faultTime = 8 * time.Second
	return []scenario.Scenario{
		define("network/links", "the simulated links without a broker", 0, 2*time.Second, measureLinks),
		define("network/degraded", "one degraded broker of three", 0, faultTime, degradeFelix),
		define("network/recovery", "time until a broker leads again", 0, faultTime/2, measureReturnOfLeadership),
		define("network/controls", "conditions that must move no leader", 0, faultTime, measureControls),
		define("network/kafka", "one degraded broker of Apache Kafka", 0, faultTime, degradeKafka),
		define("network/nats", "one degraded server of NATS", 0, faultTime, degradeNATS),
		define("network/thin-peers", "slow links between brokers", 0, 20*time.Second, measureThinPeers),
		define("network/thin-client", "records of 5 MB at 1 Mbit/s", 0, 90*time.Second, measureThinClients),
		define("network/mtu", "QUIC with a small or falling MTU", 0, time.Minute, measureMTUs),
		define("network/loss", "QUIC against TCP with CUBIC and BBR", 0, 5*time.Second, measureLossyLink),
		define("network/round-trips", "round trips of new clients and transactions", 3, 0, measureRoundTrips),
		define("network/long-link", "throughput of one client at 30 ms", 0, 3*time.Second, measureLongLink),
		define("network/zones", "reads from the replica in the reader's zone", 0, faultTime, measureZones),
	}
}

// A testbed is a simulated network with hosts for brokers and clients. It lasts for one case.
type testbed struct {
	run
	deployment // set when the brokers start

	caseName         string
	network          *links.Network
	brokers, clients []*links.Host
	disks            []string // for each broker, the directory that contains its data directory
	caFile           string   // of felix
}

// networkCase calls measure with a new testbed, if -only selects the case.
func (r run) networkCase(name string, brokers, clients int, measure func(*testbed)) {
	if r.selects(name) {
		r.withTestbed(name, brokers, clients, measure)
	}
}

func (r run) withTestbed(name string, brokers, clients int, measure func(*testbed)) {
	r.Must(context.Cause(r.Context()))
	network, err := links.New(brokers + clients)
	if errors.Is(err, fs.ErrPermission) {
		r.Skipf("this scenario needs root: %v", err)
	}
	r.Must(err)
	// The forwarding thread occupies one of Go's processors while it waits.
	previous := runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 1)
	defer runtime.GOMAXPROCS(previous)
	r.inSubscope(func(r run) {
		r.Cleanup(func() { r.Must(network.Close()) })
		t := &testbed{
			run: r, caseName: name, network: network,
			brokers: network.Hosts[:brokers], clients: network.Hosts[brokers:],
		}
		for range brokers {
			t.disks = append(t.disks, r.TempDir())
		}
		t.setRoundTrip(network.Hosts, network.Hosts, zoneRoundTrip)
		measure(t)
	})
}

// changeBothWays edits the links between two sets of hosts.
func (t *testbed) changeBothWays(a, b []*links.Host, edit func(*links.Link)) {
	t.Must(t.network.Change(a, b, edit))
	t.Must(t.network.Change(b, a, edit))
}

func (t *testbed) setRoundTrip(a, b []*links.Host, roundTrip time.Duration) {
	t.changeBothWays(a, b, func(l *links.Link) { l.Delay = roundTrip / 2 })
}

// newBottleneck returns a rate limit whose queue holds the packets of 100 ms.
func newBottleneck(bitsPerSec int64) *links.Bottleneck {
	return &links.Bottleneck{BitsPerSec: bitsPerSec, QueueBytes: int(bitsPerSec / 8 / 10)}
}

func (t *testbed) dataDirOf(broker int) string { return filepath.Join(t.disks[broker], "data") }

func (t *testbed) brokerAddrs(port int) (addrs []string) {
	for _, host := range t.brokers {
		addrs = append(addrs, host.Addr(port))
	}
	return addrs
}

// deployFelix starts felix on the brokers' hosts. Each broker is in a zone that has the broker's name. The admin
// clients use Unix sockets, which no link affects.
func (t *testbed) deployFelix() {
	var ips []net.IP
	for _, host := range t.brokers {
		ips = append(ips, host.IP.AsSlice())
	}
	file, config := t.writeCertificate(ips...)
	t.caFile = file
	t.deployment = t.deploy(load.ProcessConfig{}, len(t.brokers), func(r run, k *load.Cluster) {
		for i, n := range k.Nodes {
			socket := filepath.Join(k.Dir, n.Name+".sock")
			n.Host = t.brokers[i].IP.String()
			n.REST = api.NewSocketClient(socket)
			n.Config.Command = t.brokers[i].Command(r.Executable("felixd"))
			n.Config.DataDir = t.dataDirOf(i)
			n.Config.Args = []string{
				"--listen", n.Addr(load.ClientPort), "--kafka-listen", n.Addr(load.KafkaPort), "--advertise", n.Host,
				"--admin-socket", socket, "--tls-cert", file, "--tls-key", file, "--auth", "any", "--insecure-open",
			}
			if len(k.Nodes) > 1 {
				n.Config.Args = append(n.Config.Args, "--zone", n.Name, "--peer-listen", n.Addr(load.PeerPort),
					"--cluster-peers", strings.Join(t.brokerAddrs(load.PeerPort), ","))
			}
		}
		r.Must(k.Start(r.Context()))
	})
	t.felix = t.cluster.Processes()
	t.kafka = kafkaEndpoint{t.felix[0].Kafka, config, t.clients[0]}
	t.Cleanup(func() {
		if t.Failed() || *printBrokerLogs {
			for i, broker := range t.felix {
				t.Logf("%s: log of broker %s:\n%s", t.caseName, load.NodeName(i), broker.LogTail())
			}
		}
	})
}

func (t *testbed) deployKafka() {
	var nodes []kafkaNode
	for i, host := range t.brokers {
		nodes = append(nodes,
			kafkaNode{host.Addr(load.KafkaPort), host.Addr(load.PeerPort), t.dataDirOf(i), host.Command("java")})
	}
	t.deployment = t.startKafkaNodes(nodes, t.clients[0])
}

func (t *testbed) deployNATS(syncAlways bool) {
	config := natsConfig(syncAlways)
	t.deployment = t.deploy(config, len(t.brokers), func(r run, k *load.Cluster) {
		for i, n := range k.Nodes {
			n.PeerAddr = t.brokers[i].Addr(load.PeerPort + i) // A server derives its name from the port.
			n.Config.Command = t.brokers[i].Command(config.Command...)
			n.Config.DataDir = t.dataDirOf(i)
		}
		startNATSServers(r, k)
	})
}

// dialFrom returns a Go client that knows the addresses of all brokers. The end of the case closes it.
func (t *testbed) dialFrom(host *links.Host, options ...client.Option) (*client.Client, error) {
	c, err := client.Dial(sockets.NewContext(t.Context(), host), strings.Join(t.brokerAddrs(load.ClientPort), ","),
		append(slices.Clip(options), client.WithCAFile(t.caFile))...)
	if err == nil {
		t.Cleanup(func() { c.Close() })
	}
	return c, err
}

// dial is like dialFrom for the first of the clients' hosts.
func (t *testbed) dial(options ...client.Option) *client.Client {
	return must(t.dialFrom(t.clients[0], options...))
}

// newStream creates a durable stream and returns its name.
func (t *testbed) newStream(c *client.Client, shards uint32) string {
	name := shortID()
	t.Must(c.CreateStream(t.Context(), name, client.StreamOptions{Shards: shards}))
	return name
}

func randomBytes(size int) []byte {
	data := make([]byte, size)
	rand.Read(data)
	return data
}

func formatWait(d time.Duration) string {
	if d >= time.Second {
		return fmt.Sprintf("%.2f s", d.Seconds())
	}
	return fmt.Sprintf("%.1f ms", d.Seconds()*1e3)
}
