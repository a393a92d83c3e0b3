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

// warmup is the unmeasured time at the start of a run.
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

// A session holds all measurements of one execution of the nats scenario.
type session struct {
	options
	machine  load.Machine
	commit   string
	felixd   string
	pairs    []*result
	ceilings []ceilings
}

// A result holds the runs of a pair so far.
type result struct {
	pair
	runs    [len(sides)][]load.Metrics // by side, without the warm-up round
	failure string                     // the error that ended this pair's runs, if any
}

// sides lists the brokers that a pair compares: felix over TCP, which its client prefers, felix
// over QUIC, and NATS.
var sides = [...]struct {
	name string
	over client.Transport // unused for NATS
}{{"felix-tcp", client.TCP}, {"felix-quic", client.QUIC}, {"nats", client.Auto}}

const natsSide = len(sides) - 1 // index of NATS in sides

// maxAttempts limits how often a failed or invalid run is attempted. Each attempt is twice as long
// as the previous one.
const maxAttempts = 4

// measure runs a warm-up round and then the measured rounds, and writes the reports after each
// measured round.
func (s *session) measure(ctx context.Context) (err error) {
	begun := time.Now()
	for round := range s.runs + 1 {
		for i, r := range s.pairs {
			fmt.Fprintf(os.Stderr, "%v: round %d of %d, pair %d of %d: %s\n",
				time.Since(begun).Round(time.Second), round, s.runs, i+1, len(s.pairs), r.name)
			for turn := range sides {
				if r.failure != "" {
					break
				}
				if err := s.runOnce(ctx, r, (turn+round)%len(sides), round > 0); err != nil {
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
		if err := s.writeReports(); err != nil {
			return err
		}
	}
	for _, r := range s.pairs {
		if r.failure != "" {
			err = errors.Join(err, fmt.Errorf("pair %s was abandoned: %s", r.name, r.failure))
		}
	}
	return err
}

// runOnce runs a pair once on one side. It returns an error only if ctx is cancelled; a pair that
// fails is excluded from later rounds.
func (s *session) runOnce(ctx context.Context, r *result, side int, counts bool) error {
	c := r.config
	c.Duration, c.Warmup = s.duration, warmup
	if c.Unacked || c.Durability == load.OnCommit {
		c.Duration *= 3 // records in flight would distort a shorter run
	}
	broker := load.ProcessConfig{Command: []string{s.felixd}}
	newTarget := func(p *load.Process) load.Target {
		f := p.Felix()
		f.Transport = sides[side].over
		if r.mode == requests {
			return requestTarget{f, r.handlers}
		}
		return f
	}
	if side == natsSide {
		always := c.Durability == load.OnCommit && c.Scenario != load.Queue
		broker = serverProcess("serve-nats", fmt.Sprintf("--sync-always=%v", always))
		newTarget = func(p *load.Process) load.Target { return natsTarget{p, r.mode} }
	}
	figures, err := load.RunIsolated(ctx, maxAttempts, broker, newTarget, c)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case err != nil:
		r.failure = fmt.Sprintf("%s: %v", sides[side].name, err)
	case counts:
		r.runs[side] = append(r.runs[side], figures)
	}
	return nil
}
