package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"felix/client"
	"felix/perf/harness/internal/results"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// warmupDuration is the unmeasured time at the start of a run in the other scenarios.
const warmupDuration = 500 * time.Millisecond

// compareWithNATS chooses the NATS variants in a warm-up round and then runs the measured rounds. It writes
// the reports after each measured round.
func compareWithNATS(r run) {
	s := &benchmarkSession{run: r, machine: load.ThisMachine(), gitCommit: results.Commit()}
	for _, c := range allComparisons() {
		if r.selects(c.name) {
			s.pairs = append(s.pairs, &comparisonResult{comparison: c})
		}
	}
	if len(s.pairs) == 0 {
		return
	}
	r.Logf("warm-up round: choosing the fastest NATS mode for each workload")
	for _, pair := range s.pairs {
		s.chooseNATSVariant(pair)
	}
	for round := range r.runs {
		r.Logf("round %d of %d", round+1, r.runs)
		for _, planned := range s.planRound(round) {
			s.runOnce(planned.result, planned.brokerIndex)
		}
		s.completedRounds++
		r.Must(writeFiles(cmp.Or(*outDir, r.RepoRoot()), map[string]string{
			"perf/results/session.txt": s.formatBenchmarkLines(),
			"perf/results/session.md":  s.renderMarkdown(),
			"docs/nats.svg":            s.renderSVGChart(),
		}))
	}
}

// A benchmarkSession holds all measurements of one execution of the nats scenario.
type benchmarkSession struct {
	run
	machine         load.Machine
	gitCommit       string
	pairs           []*comparisonResult
	completedRounds int

	// cluster holds the running brokers of felix or NATS, if any. Consecutive three-broker runs share
	// them, because a cluster takes longer to start than a run takes.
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

// A plannedRun is one workload on one of comparedBrokers.
type plannedRun struct {
	result      *comparisonResult
	brokerIndex int
}

// planRound returns the runs of a round. The order of the brokers changes with each round. The
// three-broker runs come last and are grouped by product, so that each cluster starts once.
func (s *benchmarkSession) planRound(round int) []plannedRun {
	var standalone, felixCluster, natsCluster []plannedRun
	for _, r := range s.pairs {
		for _, side := range scenario.Turns(round, len(comparedBrokers)) {
			planned := plannedRun{r, side}
			switch {
			case r.mode != modeReplicatedStream:
				standalone = append(standalone, planned)
			case side == natsBrokerIndex:
				natsCluster = append(natsCluster, planned)
			default:
				felixCluster = append(felixCluster, planned)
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

// runOnce runs a comparison's workload on one broker and records the result. If every attempt fails, it
// records the failure, and the scenario fails but continues.
func (s *benchmarkSession) runOnce(r *comparisonResult, brokerIndex int) {
	name := r.name + " on " + comparedBrokers[brokerIndex].name
	measure := func(config load.Config) (load.Metrics, error) { return s.measure(r, brokerIndex, config) }
	metrics, err := scenario.RetryLonger(s.Context(), name, s.timedConfig(r.comparison), measure)
	s.Must(context.Cause(s.Context()))
	if err != nil {
		s.Errorf("%v", err)
		r.failures = append(r.failures, err)
		return
	}
	r.runsByBroker[brokerIndex] = append(r.runsByBroker[brokerIndex], metrics)
	s.Logf("%s: %s", name, r.formatCell(metrics))
}

// measure runs config once on a new broker process or on the shared cluster.
func (s *benchmarkSession) measure(r *comparisonResult, brokerIndex int, config load.Config) (load.Metrics, error) {
	isNATS := brokerIndex == natsBrokerIndex
	if isNATS && r.variant.smallWindow {
		config.InFlightBatches /= 4
	}
	if r.mode != modeReplicatedStream {
		s.replaceBrokers(1, isNATS, config.Durability == load.SyncOnCommit && r.mode != modeWorkQueue)
		metrics, err := r.runValidated(s.Context(), r.newTarget(s.cluster.Nodes[0].Process(), brokerIndex), config)
		return metrics, errors.Join(err, s.stopBrokers())
	}
	isNew := s.cluster == nil || s.clusterIsNATS != isNATS
	if isNew {
		s.replaceBrokers(3, isNATS, true)
	}
	target := clusterTarget{r.newTarget(s.cluster.Nodes[0].Process(), brokerIndex), s.cluster}
	metrics, err := r.runValidated(s.Context(), target, config)
	if isNew && err == nil {
		// Discard the first run, during which the logs have created their first files.
		metrics, err = r.runValidated(s.Context(), target, config)
	}
	if err != nil {
		err = errors.Join(err, s.stopBrokers())
	}
	return metrics, err
}

// replaceBrokers stops the running brokers, if any, and starts new ones. syncAlways applies only to NATS.
func (s *benchmarkSession) replaceBrokers(count int, isNATS, syncAlways bool) {
	s.Must(s.stopBrokers())
	s.clusterIsNATS = isNATS
	if isNATS {
		s.cluster = s.startNATS(count, syncAlways).cluster
	} else {
		s.cluster = s.startFelix(s.newFelixd(), count).cluster
	}
}

func (s *benchmarkSession) stopBrokers() error {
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
	report, err := scenario.RunLoad(ctx, target, config)
	if err != nil {
		return load.Metrics{}, err
	}
	if report.RejectedRecords+report.UnknownOutcomeRecords > 0 {
		return load.Metrics{}, fmt.Errorf("some publishes failed: %q", report.Warnings)
	}
	if value := c.metric.extractValue(&report.Metrics); value == nil || !(*value > 0) {
		return load.Metrics{}, errors.New("the run was too short to measure")
	}
	return report.Metrics, nil
}
