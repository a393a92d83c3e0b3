package main

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"felix/broker"
	"felix/broker/health"
	"felix/client"
	"felix/perf/harness/internal/scenario"
)

func alone(sc *scenario.Run) *node { return newSite(sc, "fx-1").nodes[0] }

func three(sc *scenario.Run) (a, b, c *node) {
	nodes := newSite(sc, "fx-1", "fx-2", "fx-3").nodes
	return nodes[0], nodes[1], nodes[2]
}

// nextVersion builds a felixd that differs in its version.
func (s *site) nextVersion() []string {
	program, version := filepath.Join(s.dir, "felixd"), reflect.TypeFor[broker.Config]().PkgPath()+".release=99.0.0"
	build := exec.Command("go", "build", "-C", s.RepoRoot(), "-o", program, "-ldflags", "-X "+version, "./cmd/felixd")
	out, err := build.CombinedOutput()
	if err != nil {
		s.Fatalf("%v: %s", err, out)
	}
	return []string{program}
}

func (n *node) restart() {
	n.stop(syscall.SIGTERM)
	n.start()
	n.rest()
}

func partialUpgrade(sc *scenario.Run) {
	a, b, c := three(sc)
	a.command = a.nextVersion()
	a.startAll()
	a.run("felix pub orders before")
	b.command = a.command
	b.restart()
	a.mark()
	a.obey(a.expect(health.UpgradeIncomplete, "fx-3 runs", time.Hour).Command)
	c.command = a.command
	c.restart()
	a.gone(health.UpgradeIncomplete, 0)
	if got := a.run("felix sub orders --until-end"); !strings.Contains(got, "before") {
		sc.Errorf("the stream has %q", got)
	}
}

// noFalseAlarms gives three brokers all that they take, restarts them 20 times and upgrades them. The site fails it for
// any problem.
func noFalseAlarms(sc *scenario.Run) {
	a, _, _ := three(sc)
	next := a.nextVersion()
	for _, n := range a.nodes {
		delete(n.settings, "segment_bytes")
	}
	a.startAll()
	a.run("felix stream create flood --shards 12 --retention-bytes 128MiB")
	a.run("felix pub flood idle --count 2000 --acks each") // what is usual is learned of a quiet disk, too
	c := a.dial("flood")
	sub, err := c.Subscribe(sc.Context(), "flood")
	a.Must(err)
	var sent, read atomic.Int64
	unread := make(chan struct{}, 100_000) // the subscriber shares the CPUs, and must not really fall behind
	a.every(0, func(ctx context.Context) {
		if _, err := sub.Next(ctx); err == nil {
			read.Add(1)
			<-unread
		} else if ctx.Err() == nil {
			sc.Errorf("the subscriber: %v", err)
			<-ctx.Done()
		}
	})
	p, err := c.Publisher("flood")
	a.Must(err)
	record := make([]byte, 256)
	a.every(0, func(ctx context.Context) {
		select {
		case unread <- struct{}{}:
			p.PublishAsync(ctx, record, func(client.Ack, error) {}, client.ToShard(uint32(sent.Add(1)%12)))
		case <-ctx.Done():
		}
	})
	const restarts = 20
	turn := time.NewTicker(*quietDuration / (restarts + 4))
	for i := range restarts + 3 {
		n, before := a.nodes[i%3], read.Load()
		if <-turn.C; i >= restarts {
			n.command = next
		}
		if n.restart(); read.Load() == before {
			sc.Fatalf("the load has stopped")
		}
	}
	<-turn.C
	sc.Logf("%d records published, %d read", sent.Load(), read.Load())
}

// operationsGuide types every command of docs/operations.md, on the broker that its prompt names.
func operationsGuide(sc *scenario.Run) {
	a, _, _ := three(sc)
	for _, k := range health.Kinds {
		a.allowed[k.Code] = "" // it shares its machine with all other tests
	}
	a.startAll()
	defer a.load()()
	page, err := os.ReadFile(filepath.Join(sc.RepoRoot(), "docs", "operations.md"))
	a.Must(err)
	for _, line := range regexp.MustCompile(`(?m)^    \S.*`).FindAllString(string(page), -1) {
		var number int
		if _, err := fmt.Sscanf(line, " fx-%d$", &number); err != nil {
			sc.Fatalf("%q has no prompt", line)
		}
		_, line, _ = strings.Cut(line, "$ ")
		line, _, _ = strings.Cut(line, "  #")
		// There is no systemd here, and all machines are one. The test of the package has the real ones.
		switch n := a.nodes[number-1]; strings.TrimSpace(line) {
		case "systemctl restart felixd":
			n.stop(syscall.SIGTERM)
			n.start()
		case "systemctl stop felixd":
			n.stop(syscall.SIGTERM)
			a.await(n.name+" is missed", 0, func() bool { return a.status("/v1/status").Metrics["brokers"] == 2 })
			n.run("rm -r data") // the new machine, on which the package has started a broker
			n.start("--listen", "127.0.0.1:0", "--admin", "off")
			n.settings["join"] = a.file("felix.join")
		default:
			n.run(line)
		}
	}
}
