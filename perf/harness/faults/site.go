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

	"golang.org/x/sys/unix"

	"felix/broker"
	"felix/broker/health"
	"felix/client"
	"felix/perf/harness/internal/scenario"
)

// patience is what a busy machine is given, besides the time that something takes.
const patience = time.Minute

// A site is brokers on this machine, with a load on them.
type site struct {
	*scenario.Run
	programsDir string // directory of felix and felixd
	dir         string
	nodes       []*node
	key         string // of an operator, once there are identities

	since   time.Time              // of the last fault or cure
	allowed map[health.Code]string // problems that may be told, with a name that they must have

	background sync.WaitGroup
}

// A node is a machine with a broker.
type node struct {
	*site
	name, home string
	port       int // for clients; the next two are for operators and for peers
	settings   map[string]string
	command    []string // that starts it
	process    *exec.Cmd
	ready      broker.Ready
}

// newSite prepares brokers with these names. With -night their disk is memory, which nobody else slows down or fills.
func newSite(sc *scenario.Run, names ...string) *site {
	injectsFault := strings.HasPrefix(sc.Name(), faultGroup)
	if injectsFault && os.Geteuid() != 0 {
		sc.Fatalf("this scenario needs root")
	}
	programsDir := filepath.Dir(sc.Executable("felix"))
	dir, err := os.MkdirTemp("", "faults-") // short, for the sockets in it
	s := &site{Run: sc, programsDir: programsDir, dir: dir, allowed: map[health.Code]string{}}
	s.Must(err)
	sc.Cleanup(func() { os.RemoveAll(dir) })
	if injectsFault {
		s.mountMemory(dir, "1t")
	}
	sc.Cleanup(s.end)
	for _, name := range names {
		n := &node{site: s, name: name, home: filepath.Join(dir, name), port: freePorts()}
		n.command = []string{sc.Executable("felixd")}
		n.settings = map[string]string{
			"node_name": name, "data": n.data(), "listeners": "1", "segment_bytes": "4MiB",
			"listen": n.addr(0), "admin": n.addr(1), "peer_listen": n.addr(2),
		}
		s.Must(os.MkdirAll(n.data(), 0o700))
		s.nodes = append(s.nodes, n)
	}
	return s
}

var lastPort atomic.Int32

// freePorts returns the first of three. They are below those that the kernel deals out, so a restart finds them free.
func freePorts() int {
	lastPort.CompareAndSwap(0, 10000+3*mathrand.Int32N(6000))
	port := int(lastPort.Add(3))
	for i := range 3 {
		l, err := net.Listen("tcp", fmt.Sprint("127.0.0.1:", port+i))
		if err != nil {
			return freePorts()
		}
		l.Close()
	}
	return port
}

func (n *node) addr(i int) string       { return fmt.Sprint("127.0.0.1:", n.port+i) }
func (n *node) file(name string) string { return filepath.Join(n.home, name) }
func (n *node) data() string            { return n.file("data") }

func (s *site) mountMemory(at, size string) {
	s.Must(unix.Mount("tmpfs", at, "tmpfs", 0, "mode=700,size="+size))
	s.Cleanup(func() { unix.Unmount(at, unix.MNT_DETACH) })
}

// await waits for something that takes a known time, or none.
func (s *site) await(what string, takes time.Duration, done func() bool) {
	for deadline := time.Now().Add(takes + patience); !done(); <-time.After(200 * time.Millisecond) {
		s.Must(context.Cause(s.Context()))
		if time.Now().After(deadline) {
			s.Fatalf("%s: not within %v", what, takes+patience)
		}
	}
}

// every does something again and again, until stop is called or the test ends.
func (s *site) every(pause time.Duration, do func(context.Context)) (stop func()) {
	ctx, cancel := context.WithCancel(s.Context())
	done := make(chan struct{})
	s.background.Go(func() {
		defer close(done)
		for ctx.Err() == nil {
			if do(ctx); pause > 0 {
				<-time.After(pause)
			}
		}
	})
	return func() { cancel(); <-done }
}

// shell returns a command line on the node's machine.
func (n *node) shell(line string, args ...string) *exec.Cmd {
	cmd := exec.Command("sh", append([]string{"-c", line, "sh"}, args...)...)
	cmd.Dir, cmd.SysProcAttr = n.home, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Env = []string{"HOME=" + n.home, "LANG=C.UTF-8", "PATH=" + n.home + ":" + n.programsDir + ":" + os.Getenv("PATH")}
	return cmd
}

// run types a line, which has to succeed, and returns what it prints.
func (n *node) run(line string) string {
	out, err := n.shell(line).CombinedOutput()
	if err != nil {
		n.Fatalf("%s$ %s\n%s%v", n.name, line, out, err)
	}
	return string(out)
}

// spawn starts a program that runs until the test ends.
func (n *node) spawn(line string) *os.Process {
	cmd := n.shell("exec " + line)
	n.Must(cmd.Start())
	n.Cleanup(func() { cmd.Process.Kill(); cmd.Wait() })
	return cmd.Process
}

// configure writes the configuration file.
func (n *node) configure() {
	text, _ := json.Marshal(n.settings) // JSON is YAML
	n.Must(os.WriteFile(n.file("felix.yaml"), text, 0o600))
}

func (n *node) start(args ...string) {
	n.configure()
	os.Remove(n.file("ready"))
	n.process = n.shell(`exec "$@" --config felix.yaml --ready-file ready 2>>log`, append(n.command, args...)...)
	n.Must(n.process.Start())
	n.await(n.name+" starts", 0, func() bool {
		text, _ := os.ReadFile(n.file("ready"))
		return json.Unmarshal(text, &n.ready) == nil
	})
}

func (n *node) signal(sig syscall.Signal) { n.process.Process.Signal(sig) }

func (n *node) stop(sig syscall.Signal) {
	if n.process != nil {
		n.signal(sig)
		n.process.Wait()
		n.process = nil
	}
}

// invite returns the file with which n can join.
func (n *node) invite() string {
	n.nodes[0].run("felix cluster invite --auto --no-wait " + n.file("felix.join"))
	return n.file("felix.join")
}

// startAll starts the first broker, and lets the others join.
func (s *site) startAll() {
	if s.nodes[0].start(); len(s.nodes) == 1 {
		return
	}
	for _, n := range s.nodes[1:] {
		n.start("--join", n.invite())
	}
	s.rest()
	s.await("all are measured", 0, func() bool { return len(s.nodes[0].status("/v1/status").Brokers) == len(s.nodes) })
}

func (s *site) rest() {
	s.nodes[0].run(fmt.Sprint("felix cluster status --wait 2m --brokers ", len(s.nodes)))
}

func (n *node) dial(name string, opts ...client.Option) *client.Client {
	return n.dialAt(n.addr(0), name, opts...)
}

func (n *node) dialAt(addr, name string, opts ...client.Option) *client.Client {
	usual := []client.Option{client.WithName(name), client.WithCAFile(n.ready.CAFile), client.WithToken(n.key)}
	c, err := client.Dial(n.Context(), addr, append(usual, opts...)...)
	n.Must(err)
	n.Cleanup(func() { c.Close() })
	return c
}

// load publishes to a stream that a healthy subscriber reads. What it returns checks that every acknowledged record is
// at its offset.
func (s *site) load() (balance func()) {
	const shards = 6
	n := s.nodes[0]
	n.run(fmt.Sprint("felix stream create orders --retention-bytes 2MiB --shards ", shards))
	c := n.dial("innocent")
	sub, err := c.Subscribe(s.Context(), "orders")
	s.Must(err)
	s.every(20*time.Millisecond, func(ctx context.Context) { sub.NextBatch(ctx) })
	acked := map[[2]uint64]string{}
	stop := s.every(25*time.Millisecond, func(ctx context.Context) {
		text, shard := rand.Text(), mathrand.Uint32N(shards)
		if ack, err := c.Publish(ctx, "orders", []byte(text), client.ToShard(shard)); err == nil {
			acked[[2]uint64{uint64(shard), uint64(ack.Offset)}] = text
		}
	})
	return func() {
		if stop(); s.Failed() {
			return
		}
		all := len(acked)
		for line := range strings.Lines(n.run("felix sub orders --until-end -o json 2>/dev/null --token='" + s.key + "'")) {
			var r struct {
				Shard, Offset uint64
				Payload       string
			}
			if s.Must(json.Unmarshal([]byte(line), &r)); acked[[2]uint64{r.Shard, r.Offset}] == r.Payload {
				delete(acked, [2]uint64{r.Shard, r.Offset})
			}
		}
		if all == 0 || len(acked) > 0 {
			s.Errorf("%d of %d acknowledged records are missing", len(acked), all)
		}
	}
}

// end stops the brokers, and reads in their logs whom they have accused.
func (s *site) end() {
	s.background.Wait()
	for _, n := range s.nodes {
		n.stop(syscall.SIGKILL)
	}
	for _, n := range s.nodes {
		for _, l := range n.logged("problem begins") {
			if strings.Contains(l.Msg, "other guests of its host") {
				s.Logf("%s, of this machine itself: %s", n.name, l.Msg)
			} else if name, ok := s.allowed[l.Code]; !ok || !strings.Contains(l.Msg, name) {
				s.Errorf("false alarm of %s at %s: %s", n.name, l.Time, l.Msg)
			}
		}
		if log, _ := os.ReadFile(n.file("log")); s.Failed() {
			s.Logf("the log of %s ends with\n%s", n.name, log[max(len(log)-1500, 0):])
		}
	}
}

type logLine struct {
	Time time.Time
	Msg  string
	Code health.Code
}

func (n *node) logged(prefix string) (lines []logLine) {
	log, _ := os.ReadFile(n.file("log"))
	for text := range strings.Lines(string(log)) {
		if l := (logLine{}); json.Unmarshal([]byte(text), &l) == nil && strings.HasPrefix(l.Msg, prefix) {
			lines = append(lines, l)
		}
	}
	return lines
}
