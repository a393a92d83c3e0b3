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

// warmupDuration is the unmeasured time at the start of a run.
const warmupDuration = 500 * time.Millisecond

// compareWithNATS runs the nats scenario.
func compareWithNATS(sc *scenario.Run) {
	o := opts
	if o.outDir == "" {
		o.outDir = sc.RepoRoot()
	}
	sc.Must(runSession(sc.Context(), sc.Executable("felixd"), o))
}

// runSession runs the comparisons that o selects and writes the reports below o.outDir.
func runSession(ctx context.Context, felixd string, o options) error {
	root, err := scenario.RepoRoot()
	if err != nil {
		return err
	}
	s := &benchmarkSession{options: o, felixdPath: felixd, machine: load.ThisMachine()}
	commit, _ := exec.CommandContext(ctx, "git", "-C", root, "describe", "--always", "--dirty", "--abbrev=12").Output()
	s.gitCommit = strings.TrimSpace(string(commit))
	for _, p := range allComparisons() {
		if o.workloadFilter.MatchString(p.name) {
			s.results = append(s.results, &comparisonResult{comparison: p})
		}
	}
	if len(s.results) == 0 {
		return fmt.Errorf("no pair matches -only %q", o.workloadFilter)
	}
	return s.runRounds(ctx)
}

// A benchmarkSession holds all measurements of one execution of the nats scenario.
type benchmarkSession struct {
	options
	machine              load.Machine
	gitCommit            string
	felixdPath           string
	results              []*comparisonResult
	machineLimitsByRound []machineLimits
}

// A comparisonResult holds the metrics of the runs that a comparison has completed so far.
type comparisonResult struct {
	comparison
	runsByBroker  [len(comparedBrokers)][]load.Metrics // without the warm-up round
	failureReason string                               // the error that ended the comparison, if any
}

// comparedBrokers lists the brokers on which each workload runs: felix over TCP (the client's
// default), felix over QUIC, and NATS.
var comparedBrokers = [...]struct {
	name string
	over client.Transport // unused for NATS
}{{"felix-tcp", client.TCP}, {"felix-quic", client.QUIC}, {"nats", client.Auto}}

const natsBrokerIndex = len(comparedBrokers) - 1 // index in comparedBrokers

// maxRunAttempts limits how often a failed or invalid run is attempted. Each attempt is twice as long
// as the previous one.
const maxRunAttempts = 4

// runRounds runs a warm-up round and then the measured rounds, and writes the reports after each
// measured round.
func (s *benchmarkSession) runRounds(ctx context.Context) (err error) {
	begun := time.Now()
	for round := range s.runs + 1 {
		for i, r := range s.results {
			fmt.Fprintf(os.Stderr, "%v: round %d of %d, pair %d of %d: %s\n",
				time.Since(begun).Round(time.Second), round, s.runs, i+1, len(s.results), r.name)
			for turn := range comparedBrokers {
				if r.failureReason != "" {
					break
				}
				if err := s.runOnce(ctx, r, (turn+round)%len(comparedBrokers), round > 0); err != nil {
					return err
				}
			}
		}
		if round == 0 {
			continue
		}
		c, err := measureMachineLimits(ctx, s.runDuration)
		if err != nil {
			return fmt.Errorf("ceilings: %w", err)
		}
		s.machineLimitsByRound = append(s.machineLimitsByRound, c)
		if err := s.writeReports(); err != nil {
			return err
		}
	}
	for _, r := range s.results {
		if r.failureReason != "" {
			err = errors.Join(err, fmt.Errorf("pair %s was abandoned: %s", r.name, r.failureReason))
		}
	}
	return err
}

// runOnce runs a comparison's workload once on one broker. It returns an error only if ctx is
// cancelled. If the run fails, the comparison is excluded from later rounds.
func (s *benchmarkSession) runOnce(ctx context.Context, r *comparisonResult, brokerIndex int, keepResult bool) error {
	c := r.config
	c.Duration, c.Warmup = s.runDuration, warmupDuration
	if c.NoAcks || c.Durability == load.SyncOnCommit {
		c.Duration *= 3 // records in flight would distort a shorter run
	}
	broker := load.ProcessConfig{Command: []string{s.felixdPath}}
	newTarget := func(p *load.Process) load.Target {
		f := p.FelixTarget()
		f.Transport = comparedBrokers[brokerIndex].over
		if r.mode == modeRequestReply {
			return requestTarget{f, r.requestHandlerCount}
		}
		return f
	}
	if brokerIndex == natsBrokerIndex {
		always := c.Durability == load.SyncOnCommit && c.Scenario != load.ScenarioQueue
		broker = serverProcessConfig("serve-nats", fmt.Sprintf("--sync-always=%v", always))
		newTarget = func(p *load.Process) load.Target { return natsTarget{p, r.mode} }
	}
	figures, err := load.RunIsolated(ctx, maxRunAttempts, broker, newTarget, c)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case err != nil:
		r.failureReason = fmt.Sprintf("%s: %v", comparedBrokers[brokerIndex].name, err)
	case keepResult:
		r.runsByBroker[brokerIndex] = append(r.runsByBroker[brokerIndex], figures)
	}
	return nil
}
