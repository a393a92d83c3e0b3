package scenario

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"felix/broker"
	"felix/broker/api"
	"felix/client"
	"felix/perf/load"
)

// maxStartAttempts limits the retries when another process takes a port between two brokers.
const maxStartAttempts = 20

// A Broker runs successive processes with the same configuration. Any goroutine may call Process
// and Stop.
type Broker struct {
	Config    load.ProcessConfig
	KeepPorts bool // the first start adds its client ports to Config, so that clients can reconnect

	broker.ReadyInfo // of the latest start
	process          atomic.Pointer[load.Process]
}

// Start starts a process and blocks until clients can connect.
func (b *Broker) Start(ctx context.Context) error {
	reusesPorts := b.KeepPorts && b.Listen != ""
	p, err := load.StartProcess(ctx, b.Config)
	for attempt := 1; err != nil; attempt++ {
		if !reusesPorts || !strings.Contains(err.Error(), "in use") || attempt == maxStartAttempts {
			return err
		}
		p, err = load.StartProcess(ctx, b.Config)
	}
	if b.KeepPorts && !reusesPorts {
		b.Config.Args = slices.Concat(b.Config.Args, []string{"--listen", p.Listen})
		var ports []string
		for _, port := range p.Ports {
			ports = append(ports, fmt.Sprint(port))
		}
		if len(ports) > 0 {
			b.Config.Args = append(b.Config.Args, "--listener-ports", strings.Join(ports, ","))
		}
	}
	b.ReadyInfo = p.ReadyInfo
	b.process.Store(p)
	return nil
}

// Process returns the current process, or nil while the broker is not supposed to run.
func (b *Broker) Process() *load.Process { return b.process.Load() }

// Stop ends the current process, if there is one, with [load.Process.StopWithSignal].
func (b *Broker) Stop(signal syscall.Signal) error {
	if p := b.process.Swap(nil); p != nil {
		return p.StopWithSignal(signal)
	}
	return nil
}

// A Node is a Broker that belongs to a scenario. An error in its methods ends the scenario, and
// the end of the scenario kills the broker. It is not safe for concurrent use.
type Node struct {
	Broker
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
	n := &Node{Broker: Broker{Config: config}, run: r}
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
func (n *Node) Start() { n.run.Must(n.Broker.Start(n.run.ctx)) }

// Stop closes the node's clients, sends the signal to the broker and waits for its exit.
func (n *Node) Stop(signal syscall.Signal) {
	for _, c := range n.clients {
		c.Close()
	}
	n.clients = nil
	n.run.Must(n.Broker.Stop(signal))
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
func (n *Node) Metrics() map[string]int64 { return n.run.SumMetrics(n.Get("/metrics")) }

// SumMetrics parses metrics in the Prometheus text format, and sums them by name.
func (r *Run) SumMetrics(text string) map[string]int64 {
	sums := map[string]int64{}
	for line := range strings.SplitSeq(text, "\n") {
		if line == "" || line[0] == '#' {
			continue
		}
		value, err := strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
		r.Must(err)
		sums[line[:strings.IndexAny(line, "{ ")]] += int64(value)
	}
	return sums
}

// ForEachFile calls visit for each regular file of the data directory. It ignores files that the
// broker removes in the meantime.
func (n *Node) ForEachFile(visit func(path string) error) { n.run.ForEachFile(n.Config.DataDir, visit) }

// ForEachFile is like [Node.ForEachFile] for any directory.
func (r *Run) ForEachFile(dir string, visit func(path string) error) {
	r.Must(filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			err = visit(path)
		}
		if errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		return err
	}))
}

// EvictPageCache removes the broker's files from the page cache. It syncs them first, because the
// kernel does not evict dirty pages.
func (n *Node) EvictPageCache() { n.run.EvictPageCache(n.Config.DataDir) }

// EvictPageCache is like [Node.EvictPageCache] for any directory.
func (r *Run) EvictPageCache(dir string) {
	r.ForEachFile(dir, func(path string) error {
		file, err := os.Open(path)
		if err != nil {
			return err
		}
		defer file.Close()
		return errors.Join(file.Sync(), unix.Fadvise(int(file.Fd()), 0, 0, unix.FADV_DONTNEED))
	})
}

// ProcessCPUTime returns the user and system time of all threads of a process.
func ProcessCPUTime(pid int) (time.Duration, error) {
	clock := int32(^pid<<3 | 2) // the ID that clock_getcpuclockid(3) returns on Linux
	var used unix.Timespec
	if err := unix.ClockGettime(clock, &used); err != nil {
		return 0, fmt.Errorf("read the CPU time of process %d: %w", pid, err)
	}
	return time.Duration(used.Nano()), nil
}

// CPUTime is like ProcessCPUTime, but an error ends the scenario.
func (r *Run) CPUTime(pid int) time.Duration {
	used, err := ProcessCPUTime(pid)
	r.Must(err)
	return used
}

// FreeAddr returns a free loopback address whose port is below the kernel's ephemeral range.
func (r *Run) FreeAddr() string {
	listener, err := load.ListenLowPort()
	r.Must(err)
	defer listener.Close()
	return listener.Addr().String()
}
