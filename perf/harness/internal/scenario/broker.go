package scenario

import (
	"context"
	"encoding/binary"
	"net"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/perf/load"
)

// A Node is a load.Node that belongs to a scenario. An error in its methods ends the scenario, and
// the end of the scenario kills the broker. It is not safe for concurrent use.
type Node struct {
	*load.Node
	run     *Run
	clients []*client.Client
}

// NewNode returns a node that is not running yet. The command defaults to felixd, and the data
// directory to a temporary directory that lasts as long as the scenario.
func (r *Run) NewNode(config load.ProcessConfig) *Node {
	if config.Command == nil {
		config.Command = []string{r.Executable("felixd")}
	}
	if config.DataDir == "" {
		config.DataDir = r.TempDir()
	}
	n := &Node{Node: &load.Node{Config: config}, run: r}
	r.Cleanup(func() { n.Stop(syscall.SIGKILL) })
	return n
}

// StartNode is like NewNode, and also starts the node.
func (r *Run) StartNode(config load.ProcessConfig) *Node {
	n := r.NewNode(config)
	n.Start()
	return n
}

// Start starts the broker and blocks until clients can connect.
func (n *Node) Start() { n.run.Must(n.Node.Start(n.run.ctx)) }

// Stop closes the node's clients, sends the signal to the broker and waits for its exit.
func (n *Node) Stop(signal syscall.Signal) {
	for _, c := range n.clients {
		c.Close()
	}
	n.clients = nil
	n.run.Must(n.Node.Stop(signal))
}

// Dial returns a new client, which Stop closes.
func (n *Node) Dial(tuning client.Tuning) *client.Client {
	c := n.run.Dial(n.run.ctx, n.Listen, n.CAFile, client.WithTuning(tuning))
	n.clients = append(n.clients, c)
	return c
}

// Get returns a JSON response of the admin socket, which grants every permission.
func (n *Node) Get[T any](path string) (response T) {
	_, err := api.NewSocketClient(n.AdminSocket).Do(n.run.ctx, http.MethodGet, path, nil, &response)
	n.run.Must(err)
	return response
}

// Metrics returns the broker's metrics by name, summed over their labels.
func (n *Node) Metrics() map[string]int64 {
	sums, err := load.SumMetrics(n.run.ctx, api.NewSocketClient(n.AdminSocket))
	n.run.Must(err)
	return sums
}

// EvictPageCache removes the broker's files from the page cache.
func (n *Node) EvictPageCache() { n.run.EvictPageCache(n.Config.DataDir) }

// NewCluster configures brokers without starting them. The end of the scenario kills them.
func (r *Run) NewCluster(config load.ClusterConfig) *load.Cluster {
	k, err := load.NewCluster(config)
	r.Must(err)
	r.Cleanup(func() { r.Must(k.Close()) })
	return k
}

// ProxyPeers makes the brokers reach each other through proxies, from their next start on. forward copies the data
// that a peer sends to the node target; see [Run.StartProxy].
func (r *Run) ProxyPeers(k *load.Cluster, forward func(to, from net.Conn, target *load.Node)) {
	var addrs []string
	for _, n := range k.Nodes {
		addrs = append(addrs, r.StartProxy(n.PeerAddr, func(to, from net.Conn) { forward(to, from, n) }))
	}
	peers := strings.Join(addrs, ",")
	for i, n := range k.Nodes {
		n.Config.Args = append(slices.Clip(n.Config.Args), "--peer-advertise", addrs[i], "--cluster-peers", peers)
	}
}

// Dial returns a new client, which the end of the scenario closes.
func (r *Run) Dial(ctx context.Context, addr, caFile string, options ...client.Option) *client.Client {
	c, err := client.Dial(ctx, addr, append(slices.Clip(options), client.WithCAFile(caFile))...)
	r.Must(err)
	r.Cleanup(func() { c.Close() })
	return c
}

// CLICommand returns a command that runs the program felix in a new home directory. admin is the address or the socket
// of an admin listener, and env has further variables.
func (r *Run) CLICommand(felix, admin string, env []string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(r.ctx, felix, args...)
	cmd.Env = append(MinimalEnviron("HOME="+r.TempDir(), "FELIX_ADMIN="+admin), env...)
	return cmd
}

// SaveProfile writes a profile of a broker, such as "heap?gc=1", to a file.
func SaveProfile(ctx context.Context, broker *api.Client, profile, file string) error {
	var content []byte
	if _, err := broker.Do(ctx, http.MethodGet, "/debug/pprof/"+profile, nil, &content); err != nil {
		return err
	}
	return os.WriteFile(file, content, 0o644)
}

// NumberedRecord returns a payload of size bytes that starts with a number, in 8 bytes and big-endian order.
func NumberedRecord[N ~int | ~uint64](number N, size int) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, 0, size), uint64(number))[:size]
}

// ReportIdleBroker reports the CPU time and the memory of a broker for 10 s, and then the requests of Prometheus and
// the console.
func (r *Run) ReportIdleBroker(n *load.Node) {
	const period = 10 * time.Second
	before := r.CPUTime(n.PID)
	r.Sleep(period)
	share := float64(r.CPUTime(n.PID)-before) / float64(period)
	metrics, err := load.SumMetrics(r.ctx, n.REST)
	r.Must(err)
	r.Report("One idle broker", "%.1f %% of a CPU, %d MiB resident, %d goroutines, %d descriptors",
		100*share, metrics["process_resident_memory_bytes"]>>20, metrics["go_goroutines"], metrics["process_open_fds"])
	for _, path := range []string{"/metrics", "/v1/status?limit=50", "/v1/storage"} {
		var durations []time.Duration
		var response []byte
		for range 3 {
			start := time.Now()
			_, err := n.REST.Do(r.ctx, http.MethodGet, path, nil, &response)
			r.Must(err)
			durations = append(durations, time.Since(start))
		}
		r.Report("Slowest of three `GET "+path+"`",
			"%d ms for %d kB", slices.Max(durations).Milliseconds(), len(response)/1000)
	}
}
