package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// warmupDuration is the unmeasured time at the start of a run in the other scenarios.
const warmupDuration = 500 * time.Millisecond

// compareWithNATS runs the nats scenario.
func compareWithNATS(r run) {
	r.outDir = cmp.Or(r.outDir, r.RepoRoot())
	r.Must(runSession(r.Context(), r.newFelixd(), r.options))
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
		if o.only.MatchString(p.name) {
			s.results = append(s.results, &comparisonResult{comparison: p})
		}
	}
	if len(s.results) == 0 {
		return fmt.Errorf("no pair matches -only %q", o.only)
	}
	return s.runRounds(ctx)
}

// A benchmarkSession holds all measurements of one execution of the nats scenario.
type benchmarkSession struct {
	options
	machine         load.Machine
	gitCommit       string
	felixdPath      string
	results         []*comparisonResult
	completedRounds int

	// cluster is the running cluster of felix or NATS, if any. Consecutive three-broker runs share
	// it, because a cluster takes longer to start than a run takes.
	cluster       *load.Cluster
	clusterIsNATS bool
}

// A comparisonResult holds the metrics of the runs that a comparison has completed so far.
type comparisonResult struct {
	comparison
	runsByBroker [len(comparedBrokers)][]load.Metrics
	variant      natsVariant // chosen in the warm-up round
	trials       []natsTrial
	failures     []error // one for each run that failed in every attempt
}

// comparedBrokers lists the brokers on which each workload runs: felix over TCP (the client's
// default), felix over QUIC, and NATS.
var comparedBrokers = [...]struct {
	name string
	over client.Transport // unused for NATS
}{{"felix-tcp", client.TCP}, {"felix-quic", client.QUIC}, {"nats", client.Auto}}

const natsBrokerIndex = len(comparedBrokers) - 1 // index in comparedBrokers

// runRounds chooses the NATS variants in a warm-up round and then runs the measured rounds. It writes
// the reports after each measured round.
func (s *benchmarkSession) runRounds(ctx context.Context) (err error) {
	defer func() { err = errors.Join(err, s.stopCluster()) }()
	begun := time.Now()
	fmt.Fprintln(os.Stderr, "warm-up round: choosing the fastest NATS mode for each workload")
	for _, r := range s.results {
		s.chooseNATSVariant(ctx, r)
	}
	for round := range s.runs {
		fmt.Fprintf(os.Stderr, "%v: round %d of %d\n", time.Since(begun).Round(time.Second), round+1, s.runs)
		for _, run := range s.planRound(round) {
			s.runOnce(ctx, run.result, run.brokerIndex)
			if ctx.Err() != nil {
				return ctx.Err()
			}
		}
		s.completedRounds++
		if err := s.writeReports(); err != nil {
			return err
		}
	}
	fmt.Fprintf(os.Stderr, "%v: finished\n", time.Since(begun).Round(time.Second))
	for _, r := range s.results {
		err = errors.Join(err, errors.Join(r.failures...))
	}
	return err
}

// A plannedRun is one workload on one of comparedBrokers.
type plannedRun struct {
	result      *comparisonResult
	brokerIndex int
}

// planRound returns the runs of a round. The order of the brokers changes with each round. The
// three-broker runs come last and are grouped by product, so that each cluster starts once.
func (s *benchmarkSession) planRound(round int) []plannedRun {
	var standalone, felixCluster, natsCluster []plannedRun
	for _, r := range s.results {
		for _, side := range scenario.Turns(round, len(comparedBrokers)) {
			run := plannedRun{r, side}
			switch {
			case r.mode != modeReplicatedStream:
				standalone = append(standalone, run)
			case run.brokerIndex == natsBrokerIndex:
				natsCluster = append(natsCluster, run)
			default:
				felixCluster = append(felixCluster, run)
			}
		}
	}
	if round%2 == 0 {
		return slices.Concat(standalone, felixCluster, natsCluster)
	}
	return slices.Concat(standalone, natsCluster, felixCluster)
}

// timedConfig returns the workload of c with its durations. Workloads that settle quickly get a
// fraction of -duration, which keeps a whole session under 15 minutes. Throughput on disk is measured
// from the first publish, because its acks arrive in bursts that a warm-up would cut in two.
func (s *benchmarkSession) timedConfig(c comparison) load.Config {
	config := c.config
	config.Duration = s.duration
	config.Warmup = 0
	config.MeasureTotals = !c.metric.lowerIsBetter
	switch {
	case c.metric.lowerIsBetter:
		config.Duration = s.duration * 4 / 10
		config.Warmup = s.duration * 2 / 10
	case config.Durability == load.InMemory:
		config.Duration = s.duration * 5 / 10
		config.Warmup = s.duration * 4 / 10 // the brokers are still allocating their memory
	}
	return config
}

// runOnce runs a comparison's workload on one broker and records the result or the failure.
func (s *benchmarkSession) runOnce(ctx context.Context, r *comparisonResult, brokerIndex int) {
	config := s.timedConfig(r.comparison)
	name := r.name + " on " + comparedBrokers[brokerIndex].name
	begun := time.Now()
	metrics, err := scenario.RetryLonger(ctx, name, config, func(config load.Config) (load.Metrics, error) {
		return s.measure(ctx, r, brokerIndex, config)
	})
	if err != nil {
		r.failures = append(r.failures, err)
		return
	}
	r.runsByBroker[brokerIndex] = append(r.runsByBroker[brokerIndex], metrics)
	fmt.Fprintf(os.Stderr, "  %s: %s (took %.1f s)\n", name, r.formatCell(metrics), time.Since(begun).Seconds())
}

// measure runs config once on a new broker process or on the shared cluster.
func (s *benchmarkSession) measure(
	ctx context.Context, r *comparisonResult, brokerIndex int, config load.Config,
) (metrics load.Metrics, err error) {
	if brokerIndex == natsBrokerIndex && r.variant.smallWindow {
		config.InFlightBatches /= 4
	}
	if r.mode == modeReplicatedStream {
		metrics, err = s.measureOnCluster(ctx, r, brokerIndex, config)
		if err != nil {
			err = errors.Join(err, s.stopCluster())
		}
		return metrics, err
	}
	if err := s.stopCluster(); err != nil {
		return metrics, err
	}
	broker := load.ProcessConfig{Command: []string{s.felixdPath}}
	if brokerIndex == natsBrokerIndex {
		always := config.Durability == load.SyncOnCommit && r.mode != modeWorkQueue
		broker = childConfig("serve-nats", fmt.Sprintf("--sync-always=%v", always))
	}
	p, err := load.StartProcess(ctx, broker)
	if err != nil {
		return metrics, err
	}
	metrics, err = r.runValidated(ctx, r.newTarget(p, brokerIndex), config)
	return metrics, errors.Join(err, p.StopWithSignal(syscall.SIGKILL)) // the data is not needed
}

func (s *benchmarkSession) measureOnCluster(
	ctx context.Context, r *comparisonResult, brokerIndex int, config load.Config,
) (metrics load.Metrics, err error) {
	isNATS := brokerIndex == natsBrokerIndex
	isNew := s.cluster == nil || s.clusterIsNATS != isNATS
	if isNew {
		if err := s.startCluster(ctx, isNATS); err != nil {
			return metrics, err
		}
	}
	target := clusterTarget{r.newTarget(s.cluster.Brokers[0], brokerIndex), s.cluster}
	if isNew {
		// Discard a first run, during which the logs create their first files.
		if _, err := r.runValidated(ctx, target, config); err != nil {
			return metrics, err
		}
	}
	return r.runValidated(ctx, target, config)
}

// startCluster replaces the running cluster, if any, with three new brokers.
func (s *benchmarkSession) startCluster(ctx context.Context, isNATS bool) (err error) {
	if err := s.stopCluster(); err != nil {
		return err
	}
	s.cluster, err = load.NewCluster(load.ProcessConfig{Command: []string{s.felixdPath}}, 3)
	if err != nil {
		return err
	}
	s.clusterIsNATS = isNATS
	if isNATS {
		return startNATSCluster(ctx, s.cluster, true)
	}
	return s.cluster.Start(ctx)
}

func (s *benchmarkSession) stopCluster() error {
	if s.cluster == nil {
		return nil
	}
	err := s.cluster.Close()
	s.cluster = nil
	return err
}

// newTarget returns the target that drives the broker process p.
func (r *comparisonResult) newTarget(p *load.Process, brokerIndex int) load.Target {
	if brokerIndex == natsBrokerIndex {
		return natsTarget{p, r.mode, r.variant}
	}
	f := p.FelixTarget()
	f.Transport = comparedBrokers[brokerIndex].over
	if r.mode == modeRequestReply {
		return requestTarget{f, r.requestHandlerCount}
	}
	return shortRunTarget{f}
}

// A shortRunTarget waives the minimum amount of data for a run without acks, as natsTarget does.
// Records that are still in buffers cannot inflate a session's rates, because a run's time ends only
// when the broker and the subscribers have received every record.
type shortRunTarget struct{ load.Felix }

func (shortRunTarget) Info() load.TargetInfo { return load.TargetInfo{BrokerName: "felix"} }

// runValidated runs config once. It returns an error unless the record counts agree, no publish
// failed and the comparison's metric was measured.
func (c comparison) runValidated(ctx context.Context, target load.Target, config load.Config) (load.Metrics, error) {
	run, err := scenario.RunLoad(ctx, target, config)
	if err != nil {
		return load.Metrics{}, err
	}
	if run.RejectedRecords+run.UnknownOutcomeRecords > 0 {
		return load.Metrics{}, fmt.Errorf("some publishes failed: %q", run.Warnings)
	}
	if value := c.metric.extractValue(&run.Metrics); value == nil || !(*value > 0) {
		return load.Metrics{}, errors.New("the run was too short to measure")
	}
	return run.Metrics, nil
}
