package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// warmup is the time before the measured time of a run.
const warmup = 500 * time.Millisecond

// compareWithNATS runs the nats scenario.
func compareWithNATS(sc *scenario.Run) {
	o := opts
	if o.outDir == "" {
		o.outDir = sc.RepoRoot()
	}
	sc.Must(runSession(sc.Context(), sc.Executable("felixd"), o))
}

// runSession measures the pairs that o selects and writes the reports below o.outDir.
func runSession(ctx context.Context, felixd string, o options) error {
	root, err := scenario.RepoRoot()
	if err != nil {
		return err
	}
	s := &session{options: o, felixd: felixd, machine: load.ThisMachine()}
	commit, _ := exec.CommandContext(ctx, "git", "-C", root, "describe", "--always", "--dirty", "--abbrev=12").Output()
	s.commit = strings.TrimSpace(string(commit))
	for _, p := range pairs() {
		if o.only.MatchString(p.name) {
			s.pairs = append(s.pairs, &result{pair: p})
		}
	}
	if len(s.pairs) == 0 {
		return fmt.Errorf("no pair matches -only %q", o.only)
	}
	return s.measure(ctx)
}

// A session is everything that is measured in one go.
type session struct {
	options
	machine  load.Machine
	commit   string
	felixd   string
	pairs    []*result
	ceilings []ceilings
}

// A result is what there is of a pair so far.
type result struct {
	pair
	runs    [len(sides)][]load.Figures // those that count
	givenUp string                     // why no more are made
}

// sides are what a pair compares: felix over each transport, first the one that its client takes by itself, and NATS.
var sides = [...]struct {
	name string
	over client.Transport // of felix
}{{"felix-tcp", client.TCP}, {"felix-quic", client.QUIC}, {"nats", client.Auto}}

const peer = len(sides) - 1 // the side of NATS

// tries is how often a run is made that fails or is void, each time for twice as long.
const tries = 4

// measure makes round 0, which does not count, and then those that do, and writes the results after each.
func (s *session) measure(ctx context.Context) (err error) {
	begun := time.Now()
	for round := range s.runs + 1 {
		for i, r := range s.pairs {
			fmt.Fprintf(os.Stderr, "%v: round %d of %d, pair %d of %d: %s\n",
				time.Since(begun).Round(time.Second), round, s.runs, i+1, len(s.pairs), r.name)
			for turn := range sides {
				if r.givenUp != "" {
					break
				}
				if err := s.one(ctx, r, (turn+round)%len(sides), round > 0); err != nil {
					return err
				}
			}
		}
		if round == 0 {
			continue
		}
		c, err := measureCeilings(ctx, s.duration)
		if err != nil {
			return fmt.Errorf("ceilings: %w", err)
		}
		s.ceilings = append(s.ceilings, c)
		if err := s.write(); err != nil {
			return err
		}
	}
	for _, r := range s.pairs {
		if r.givenUp != "" {
			err = errors.Join(err, fmt.Errorf("pair %s was given up: %s", r.name, r.givenUp))
		}
	}
	return err
}

// one makes a run of a pair on a side. Only the end of ctx is an error: a pair that fails has no part in what follows.
func (s *session) one(ctx context.Context, r *result, side int, counts bool) error {
	c := r.config
	c.Duration, c.Warmup = s.duration, warmup
	if c.Unacked || c.Durability == load.OnCommit {
		c.Duration *= 3 // what is on its way is too much of a shorter one
	}
	broker := load.ProcessConfig{Command: []string{s.felixd}}
	way := func(p *load.Process) load.Target {
		f := p.Felix()
		f.Transport = sides[side].over
		if r.mode == requests {
			return asked{f, r.handlers}
		}
		return f
	}
	if side == peer {
		always := c.Durability == load.OnCommit && c.Scenario != load.Queue
		broker = serverProcess("serve-nats", fmt.Sprintf("--sync-always=%v", always))
		way = func(p *load.Process) load.Target { return target{p, r.mode} }
	}
	figures, err := load.Once(ctx, tries, broker, way, c)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case err != nil:
		r.givenUp = fmt.Sprintf("%s: %v", sides[side].name, err)
	case counts:
		r.runs[side] = append(r.runs[side], figures)
	}
	return nil
}
