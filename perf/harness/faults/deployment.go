package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker/health"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// extraWaitTime is added to the expected duration of every wait, to allow for a busy machine.
const extraWaitTime = time.Minute

// A deployment is a set of brokers on this machine, with the state of the scenario that uses them.
type deployment struct {
	*scenario.Run
	programsDir    string // directory of felix and felixd
	dir            string
	nodes          []*node
	operatorAPIKey string // API key of an operator; empty until the scenario creates one

	faultTimerStart time.Time // start of the latest fault or remediation
	// allowedProblems maps the code of each expected problem to a string that the problem's log
	// message must contain.
	allowedProblems map[health.Code]string
}

// A node emulates a machine that runs one broker. It has its own home directory and ports.
type node struct {
	*deployment
	name, homeDir string
	basePort      int // client port; the next two are the admin and peer ports
	settings      map[string]string
	brokerCommand []string // starts the broker
	broker        load.Node
}

// newDeployment prepares brokers with the given names, without starting them. In fault scenarios
// their data is on a tmpfs, which other processes cannot slow down or fill.
func newDeployment(sc *scenario.Run, names ...string) *deployment {
	injectsFault := strings.HasPrefix(sc.Name(), faultScenarioPrefix)
	if injectsFault && os.Geteuid() != 0 {
		sc.Fatalf("this scenario needs root")
	}
	programsDir := filepath.Dir(sc.Executable("felix"))
	dir, err := os.MkdirTemp("", "faults-") // short, because Unix socket paths are limited
	s := &deployment{Run: sc, programsDir: programsDir, dir: dir, allowedProblems: map[health.Code]string{}}
	s.Must(err)
	sc.Cleanup(func() { os.RemoveAll(dir) })
	if injectsFault {
		s.MountTmpfs(dir, 1<<40)
	}
	sc.Cleanup(s.close)
	for _, name := range names {
		n := &node{deployment: s, name: name, homeDir: filepath.Join(dir, name), basePort: allocatePortRange()}
		n.brokerCommand = []string{sc.Executable("felixd")}
		n.settings = map[string]string{
			"node_name": name, "data": n.dataDir(), "listeners": "1", "segment_bytes": "4MiB",
			"listen": n.listenAddr(0), "admin": n.listenAddr(1), "peer_listen": n.listenAddr(2),
		}
		s.Must(os.MkdirAll(n.dataDir(), 0o700))
		s.nodes = append(s.nodes, n)
	}
	return s
}

var lastAllocatedPort atomic.Int32

// allocatePortRange returns the first of three consecutive free ports. They are below the kernel's
// ephemeral range, so they are still free when a broker restarts.
func allocatePortRange() int {
	lastAllocatedPort.CompareAndSwap(0, 10000+3*mathrand.Int32N(6000))
	port := int(lastAllocatedPort.Add(3))
	for i := range 3 {
		l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port+i))
		if err != nil {
			return allocatePortRange()
		}
		l.Close()
	}
	return port
}

func (n *node) listenAddr(portOffset int) string {
	return fmt.Sprint("127.0.0.1:", n.basePort+portOffset)
}
func (n *node) homePath(name string) string { return filepath.Join(n.homeDir, name) }
func (n *node) dataDir() string             { return n.homePath("data") }

// await polls done and fails the scenario if it is not true within the expected time plus
// extraWaitTime.
func (s *deployment) await(condition string, expected time.Duration, done func() bool) {
	s.Await(condition, expected+extraWaitTime, done)
}

func (n *node) environ() []string {
	path := n.homeDir + ":" + n.programsDir + ":" + os.Getenv("PATH")
	return []string{"HOME=" + n.homeDir, "LANG=C.UTF-8", "PATH=" + path}
}

// shellCommand returns a command that runs a shell line in the node's home directory and environment.
func (n *node) shellCommand(line string) *exec.Cmd {
	cmd := exec.Command("sh", "-c", line)
	cmd.Dir, cmd.SysProcAttr = n.homeDir, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Env = scenario.MinimalEnviron(n.environ()...)
	return cmd
}

// runShell runs a shell line and returns its output. It fails the scenario if the command fails.
func (n *node) runShell(line string) string { return n.Output(n.shellCommand(line)) }

// spawn starts a program that runs until the scenario ends.
func (n *node) spawn(line string) *os.Process { return n.Spawn(n.shellCommand("exec " + line)) }

// writeConfig writes the configuration file.
func (n *node) writeConfig() {
	text, _ := json.Marshal(n.settings) // JSON is YAML
	n.Must(os.WriteFile(n.homePath("felix.yaml"), text, 0o600))
}

// start starts the broker in the node's home directory, with its configuration file. All starts append to one log.
func (n *node) start(args ...string) {
	n.writeConfig()
	shell := []string{"sh", "-c", `cd && unset XDG_CONFIG_HOME && exec "$@" 2>>log`, "sh"}
	flags := []string{"--config", "felix.yaml", "--listen", n.listenAddr(0), "--admin", n.listenAddr(1)}
	n.broker.Config = load.ProcessConfig{
		Command: append(shell, n.brokerCommand...), Args: append(flags, args...), Env: n.environ(), DataDir: n.dataDir(),
	}
	n.Must(n.broker.Start(n.Context()))
}

func (n *node) signal(sig syscall.Signal) { syscall.Kill(n.broker.PID, sig) }

func (n *node) stop(sig syscall.Signal) { n.Must(n.broker.Stop(sig)) }

// createJoinToken creates a join token for n and returns the path of its file.
func (n *node) createJoinToken() string {
	n.nodes[0].runShell("felix cluster invite --auto --no-wait " + n.homePath("felix.join"))
	return n.homePath("felix.join")
}

// startMu lets parallel scenarios start their brokers in turn. Clusters that form at the same time take all
// CPUs of a small machine, and then correctly report their busiest broker as degraded.
var startMu sync.Mutex

// startAll starts the first broker and joins the others to it.
func (s *deployment) startAll() {
	startMu.Lock()
	defer startMu.Unlock()
	s.nodes[0].start()
	if len(s.nodes) == 1 {
		return
	}
	for _, n := range s.nodes[1:] {
		n.start("--join", n.createJoinToken())
	}
	s.awaitStable()
	s.await("all brokers report their status", 0, func() bool {
		return len(s.nodes[0].fetchStatus("/v1/status").Brokers) == len(s.nodes)
	})
}

// awaitStable waits until all brokers have joined and the cluster is healthy.
func (s *deployment) awaitStable() {
	s.nodes[0].runShell(fmt.Sprint("felix cluster status --wait 2m --brokers ", len(s.nodes)))
}

func (n *node) dial(name string, opts ...client.Option) *client.Client {
	return n.dialAt(n.listenAddr(0), name, opts...)
}

func (n *node) dialAt(addr, name string, opts ...client.Option) *client.Client {
	usual := []client.Option{client.WithName(name), client.WithToken(n.operatorAPIKey)}
	return n.Dial(n.Context(), addr, n.broker.CAFile, append(usual, opts...)...)
}

// startLoad starts a publisher and a healthy subscriber in the background. The returned function
// stops the publisher and checks that every acknowledged record is stored at its offset.
func (s *deployment) startLoad() (verify func()) {
	const shards = 6
	n := s.nodes[0]
	n.runShell(fmt.Sprint("felix stream create orders --retention-bytes 2MiB --shards ", shards))
	c := n.dial("background")
	sub, err := c.Subscribe(s.Context(), "orders")
	s.Must(err)
	s.Repeat(20*time.Millisecond, func(ctx context.Context) { sub.NextBatch(ctx) })
	acked := map[[2]uint64]string{}
	stop := s.Repeat(25*time.Millisecond, func(ctx context.Context) {
		text, shard := rand.Text(), mathrand.Uint32N(shards)
		if ack, err := c.Publish(ctx, "orders", []byte(text), client.ToShard(shard)); err == nil {
			acked[[2]uint64{uint64(shard), uint64(ack.Offset)}] = text
		}
	})
	return func() {
		stop()
		if s.Failed() {
			return
		}
		all := len(acked)
		stored := n.runShell("felix sub orders --until-end -o json 2>/dev/null --token='" + s.operatorAPIKey + "'")
		for line := range strings.Lines(stored) {
			var r struct {
				Shard, Offset uint64
				Payload       string
			}
			s.Must(json.Unmarshal([]byte(line), &r))
			if acked[[2]uint64{r.Shard, r.Offset}] == r.Payload {
				delete(acked, [2]uint64{r.Shard, r.Offset})
			}
		}
		if all == 0 || len(acked) > 0 {
			s.Errorf("%d of %d acknowledged records are missing", len(acked), all)
		}
	}
}

// close kills the brokers and fails the scenario if their logs report an unexpected problem.
func (s *deployment) close() {
	for _, n := range s.nodes {
		if err := n.broker.Stop(syscall.SIGKILL); err != nil {
			s.Errorf("%s: %v", n.name, err)
		}
	}
	for _, n := range s.nodes {
		for _, l := range n.logLines("problem begins") {
			if strings.Contains(l.Msg, "other virtual machines steal") {
				s.Logf("%s reported a problem caused by the host: %s", n.name, l.Msg)
			} else if name, ok := s.allowedProblems[l.Code]; !ok || !strings.Contains(l.Msg, name) {
				s.Errorf("false alarm from %s at %s: %s", n.name, l.Time, l.Msg)
			}
		}
		if log, _ := os.ReadFile(n.homePath("log")); s.Failed() {
			s.Logf("the log of %s ends with\n%s", n.name, log[max(len(log)-16<<10, 0):])
		}
	}
}

type logLine struct {
	Time time.Time
	Msg  string
	Code health.Code
}

// logLines returns the lines of the broker's log whose message starts with prefix.
func (n *node) logLines(prefix string) (lines []logLine) {
	log, _ := os.ReadFile(n.homePath("log"))
	for text := range strings.Lines(string(log)) {
		if l := (logLine{}); json.Unmarshal([]byte(text), &l) == nil && strings.HasPrefix(l.Msg, prefix) {
			lines = append(lines, l)
		}
	}
	return lines
}
