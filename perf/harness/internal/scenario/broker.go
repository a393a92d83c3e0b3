package scenario

import (
	"fmt"
	"io"
	"net/http"
	"slices"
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
	c, err := client.Dial(n.run.ctx, n.Listen, client.WithCAFile(n.CAFile), client.WithTuning(tuning))
	n.run.Must(err)
	n.clients = append(n.clients, c)
	return c
}

// Get returns the body of a response of the admin socket, which grants every permission.
func (n *Node) Get(path string) string {
	body, err := api.NewSocketClient(n.AdminSocket).Open(n.run.ctx, path)
	n.run.Must(err)
	defer body.Close()
	content, err := io.ReadAll(body)
	n.run.Must(err)
	return string(content)
}

// Metrics returns the broker's metrics by name, summed over their labels.
func (n *Node) Metrics() map[string]int64 {
	sums, err := load.SumMetrics(n.run.ctx, api.NewSocketClient(n.AdminSocket))
	n.run.Must(err)
	return sums
}

// EvictPageCache removes the broker's files from the page cache.
func (n *Node) EvictPageCache() { n.run.EvictPageCache(n.Config.DataDir) }

// ReportIdleBroker measures the CPU time and the memory of a broker for 10 s, and then the requests of Prometheus and
// the console. It passes each result to report.
func (r *Run) ReportIdleBroker(n *load.Node, report func(subject, measured string)) {
	const period = 10 * time.Second
	before := r.CPUTime(n.PID)
	r.Sleep(period)
	share := float64(r.CPUTime(n.PID)-before) / float64(period)
	metrics, err := load.SumMetrics(r.ctx, n.REST)
	r.Must(err)
	report("One idle broker", fmt.Sprintf("%.1f %% of a CPU, %d MiB resident, %d goroutines, %d descriptors",
		100*share, metrics["process_resident_memory_bytes"]>>20, metrics["go_goroutines"], metrics["process_open_fds"]))
	for _, path := range []string{"/metrics", "/v1/status?limit=50", "/v1/storage"} {
		var durations []time.Duration
		var response []byte
		for range 3 {
			start := time.Now()
			_, err := n.REST.Do(r.ctx, http.MethodGet, path, nil, &response)
			r.Must(err)
			durations = append(durations, time.Since(start))
		}
		report("Slowest of three `GET "+path+"`",
			fmt.Sprintf("%d ms for %d kB", slices.Max(durations).Milliseconds(), len(response)/1000))
	}
}
