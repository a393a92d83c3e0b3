// Compare measures the broker of another commit and that of this tree in turn, and has benchstat judge them.
//
//	go run ./perf/compare -old HEAD~1                          the commit before against this tree, about 12 minutes
//	go run ./perf/compare -old v0.1.0 -only lone -runs 20
//
// Both brokers are driven by the same generator, the one of this tree. Each run has a fresh felixd with empty data. The
// runs go A B, B A, A B ... through all loads, so that each median is over all phases of a machine that changes its
// speed; the first of each side does not count. A side that is void three times in a row ends the command: one that
// loses records is neither slower nor faster. The files old.txt and new.txt are in Go's benchmark format and written
// after each round, so that a session that is cut short is of use.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"felix/perf/load"
)

// benchstat judges. It is fetched from the module proxy the first time.
const benchstat = "golang.org/x/perf/cmd/benchstat@v0.0.0-20260908200009-22c9c6c9d4da"

// A workload is a named load: what felix bench does unless told otherwise, with a change.
type workload struct {
	name      string
	scenario  load.Scenario
	configure func(c *load.Config)
}

var workloads = []workload{
	{"Pub", load.Pub, func(*load.Config) {}},
	{"Pub/batch=64", load.Pub, func(c *load.Config) { c.Batch = 64 }},
	{"Pub/on_commit", load.Pub, func(c *load.Config) { c.Durability = load.OnCommit }},
	{"E2E", load.E2E, func(*load.Config) {}},
	{"FanOut", load.FanOut, func(*load.Config) {}},
	{"Lone/memory", load.Pub, func(c *load.Config) { c.Publishers, c.InFlight = 1, 1 }},
	{"Lone/on_commit", load.Pub, func(c *load.Config) { c.Publishers, c.InFlight, c.Durability = 1, 1, load.OnCommit }},
}

func main() {
	old := flag.String("old", "HEAD", "revision whose broker this tree's is compared with")
	only := flag.String("only", "", "loads to run, a regular expression on their names; empty means all")
	runs := flag.Int("runs", 10, "runs of each side and load that count; fewer than six show nothing")
	duration := flag.Duration("duration", 3*time.Second, "measured time of a run")
	dir := flag.String("o", "perf-out", "directory that gets old.txt and new.txt")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	if err := compare(ctx, *old, *only, *runs, *duration, *dir); err != nil {
		fmt.Fprintln(os.Stderr, "compare:", err)
		stop()
		os.Exit(1)
	}
}

func compare(ctx context.Context, old, only string, runs int, duration time.Duration, dir string) (err error) {
	pattern, err := regexp.Compile(only)
	if err != nil {
		return err
	}
	work, err := os.MkdirTemp("", "felix-compare-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(work)) }()
	tree := filepath.Join(work, "tree")
	if err := runCommand(ctx, "git", "worktree", "add", "--detach", tree, old); err != nil {
		return err
	}
	defer func() {
		err = errors.Join(err, runCommand(context.WithoutCancel(ctx), "git", "worktree", "remove", "--force", tree))
	}()
	sides := [2]string{filepath.Join(work, "old"), filepath.Join(work, "new")}
	for i, root := range []string{tree, ""} {
		if err := load.Build(ctx, root, sides[i], "./cmd/felixd"); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	files := [2]string{filepath.Join(dir, "old.txt"), filepath.Join(dir, "new.txt")}
	text := [2]string{load.BenchmarkUnits, load.BenchmarkUnits}
	for round := range runs + 1 {
		fmt.Fprintf(os.Stderr, "round %d of %d\n", round, runs)
		for _, cell := range workloads {
			for turn := range sides {
				side := (turn + round) % 2
				if !pattern.MatchString(cell.name) {
					continue
				}
				c := load.Defaults(cell.scenario)
				c.Duration, c.Warmup = duration, time.Second
				cell.configure(&c)
				r, err := load.RunIsolated(ctx, 3, load.ProcessConfig{Command: []string{sides[side]}}, load.FelixTarget, c)
				if err != nil {
					return fmt.Errorf("%s, %s: %w", cell.name, filepath.Base(sides[side]), err)
				}
				if round > 0 {
					text[side] += r.Benchmark(cell.name)
				}
			}
		}
		for side := range files {
			if err := os.WriteFile(files[side], []byte(text[side]), 0o644); err != nil {
				return err
			}
		}
	}
	return runCommand(ctx, "go", "run", benchstat, files[0], files[1])
}

// runCommand runs a program whose output is for people.
func runCommand(ctx context.Context, name string, args ...string) error {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("%s %s: %w", name, strings.Join(args, " "), err)
	}
	return nil
}
