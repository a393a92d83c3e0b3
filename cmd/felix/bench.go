package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity"
	"felix/broker/api"
	"felix/perf/load"
)

// benchOptions holds the flags of `felix bench`.
type benchOptions struct {
	load.Config
	ackMode, dataDir, profileDir string
	placement                    benchPlacement
}

func (a *app) benchCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure a broker's throughput, latency and CPU use",
		Long: `Generate load on a broker and report the results. Without --server and --stream, bench starts a
temporary broker in a separate process, on free ports and with the FELIX_* settings from the
environment. Each run creates its own stream and removes it afterwards.

Without --rate, each publisher sends as fast as its in-flight limit allows (a closed loop), so the
latencies are measured at saturation. With --rate, batches follow a fixed schedule (an open loop).
Latencies are then reported both from the scheduled time, which corrects for coordinated omission,
and from the actual send time.

If the record counts do not match, the run is invalid: bench prints the reason and exits with 1.`,
		Example: `  felix bench pub --batch 64
  felix bench queue --rate 5000
  felix bench cache --get --clients 1
  felix bench e2e --rate 20000 --durability on_commit
  felix bench fanout --subscribers 500 --broker-cpus 0-1 --publisher-cpus 2 --subscriber-cpus 3
  felix bench fanout --subscribers 50 --slow 10 --durability on_commit -o json`,
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		Args:        rejectUnknownSubcommand,
		RunE:        func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	for _, s := range []struct {
		scenario    load.Scenario
		short, long string
	}{
		{load.ScenarioPublish, "Measure publishing",
			"Publish records and wait for their acks.\n" +
				"The default is 64 publishers with 64 batches in flight each."},
		{load.ScenarioEndToEnd, "Measure end-to-end latency from publisher to subscriber",
			"Publish records, subscribe to every shard, and measure the latency of each record.\n" +
				"The default is 8 publishers with 8 batches in flight each, and one subscriber.\n" +
				"Timestamps are carried in the payload, which requires a --size of at least 16 bytes."},
		{load.ScenarioFanOut, "Measure delivery to many subscribers",
			"Deliver every record to many subscribers. The default is one publisher with 16 batches of\n" +
				"64 records in flight, one shard and 10 subscribers."},
		{load.ScenarioQueue, "Measure a work queue",
			"Publish jobs and process them in one consumer group. The default is 8 consumers with 64\n" +
				"workers each. A worker acks every job and waits for the response. --in-flight limits each\n" +
				"publisher's unfinished jobs. At the end, every job must be acked, dead-lettered or still queued."},
		{load.ScenarioCache, "Measure cache puts or gets",
			"Put values, or get them with --get. Each client has one request in flight. The default is\n" +
				"64 clients with 48 keys each. At the end, every key must hold the last value written to it."},
		{load.ScenarioWatch, "Measure cache watches",
			"Put values and measure how long each change takes to reach the watchers of the cache.\n" +
				"The default is one client and 50 watchers. Every watcher must receive every change.\n" +
				"Timestamps are carried in the value, which requires a --size of at least 16 bytes."},
		{load.ScenarioCounter, "Measure counters",
			"Increment counters. Each client has one request in flight. The default is 64 clients and\n" +
				"1,000 counters. At the end, the counters must add up to the number of acknowledged adds."},
	} {
		cmd.AddCommand(a.benchScenarioCommand(s.scenario, s.short, s.long))
	}
	return cmd
}

// benchScenarioCommand returns the subcommand of `felix bench` that runs scenario.
func (a *app) benchScenarioCommand(scenario load.Scenario, short, long string) *cobra.Command {
	o := benchOptions{Config: load.DefaultConfig(scenario), ackMode: "batch"}
	cmd := &cobra.Command{
		Use:         string(scenario),
		Short:       short,
		Long:        long,
		Args:        requireArgCount(0, 0, "no arguments"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		RunE:        func(cmd *cobra.Command, _ []string) error { return a.runBench(cmd, &o) },
	}
	f := cmd.Flags()
	f.SortFlags = false
	inFlight := "unacknowledged"
	keys := "number of keys per publisher; 0 sends all records to shard 0 without a key"
	switch scenario {
	case load.ScenarioQueue:
		inFlight = "unprocessed"
	case load.ScenarioCache, load.ScenarioWatch:
		keys = "number of keys per client"
	case load.ScenarioCounter:
		keys = "number of counters, shared by all clients"
	}
	f.Float64Var(&o.RecordsPerSec, "rate", o.RecordsPerSec,
		benchOperationNoun(o.Config)+" per second across all "+scenario.SenderNoun()+"; 0 runs a closed loop")
	f.IntVar(&o.Publishers, scenario.SenderNoun(), o.Publishers, "number of "+scenario.SenderNoun())
	f.BoolVar(&o.ConnectionPerPublisher, "connection-per-publisher", false,
		"give each of the "+scenario.SenderNoun()+" its own connections instead of shared connections")
	f.IntVar(&o.KeysPerPublisher, "keys", o.KeysPerPublisher, keys)
	if scenario != load.ScenarioCounter {
		f.IntVar(&o.PayloadBytes, "size", o.PayloadBytes, "payload size in bytes")
	}
	if scenario == load.ScenarioCache {
		f.BoolVar(&o.CacheGets, "get", false, "get values instead of putting them")
	}
	if o.Subscribers > 0 {
		f.IntVar(&o.Subscribers, scenario.ReceiverNoun(), o.Subscribers, "number of "+scenario.ReceiverNoun())
	}
	kind := "cache"
	switch scenario {
	case load.ScenarioQueue:
		f.IntVar(&o.WorkersPerConsumer, "workers", o.WorkersPerConsumer,
			"number of workers per consumer; each waits for the response to its ack")
		f.IntVar(&o.JobsPerAck, "ack-batch", o.JobsPerAck, "number of jobs that a worker receives and acks together")
		f.IntVar(&o.BacklogJobs, "backlog", 0,
			"number of jobs to publish in advance; only their consumption is measured")
		fallthrough
	case load.ScenarioPublish, load.ScenarioEndToEnd, load.ScenarioFanOut:
		kind = "stream"
		f.IntVar(&o.InFlightBatches, "in-flight", o.InFlightBatches, "maximum number of "+inFlight+" batches per publisher")
		f.IntVar(&o.BatchRecords, "batch", o.BatchRecords, "number of records per batch")
		f.BoolVar(&o.MessageIDs, "ids", false, "give each batch a unique message ID, which the broker deduplicates")
	}
	f.IntVar(&o.Shards, "shards", o.Shards, "number of shards in the benchmark "+kind)
	f.StringVar((*string)(&o.Durability), "durability", string(o.Durability),
		"durability of the benchmark "+kind+": memory, on_commit, periodic or none")
	switch scenario {
	case load.ScenarioEndToEnd, load.ScenarioFanOut:
		f.IntVar(&o.SlowSubscribers, "slow", 0, "number of subscribers that never read")
		fallthrough
	case load.ScenarioPublish:
		f.StringVar(&o.ackMode, "acks", o.ackMode, "acknowledgement mode, as in felix pub: none, each or batch")
		f.StringVar(&o.Stream, "stream", "", "use this existing stream instead of creating a stream")
		complete := func(cmd *cobra.Command, _ []string, toComplete string) ([]string, cobra.ShellCompDirective) {
			return a.completeStreamName(cmd, nil, toComplete)
		}
		_ = cmd.RegisterFlagCompletionFunc("stream", complete)
	}
	f.DurationVar(&o.Duration, "duration", o.Duration, "duration of the measurement")
	f.DurationVar(&o.Warmup, "warmup", o.Warmup, "duration of the warm-up before the measurement")
	f.IntVar(&o.Runs, "runs", o.Runs, "number of runs; if above 1, an extra first run is discarded and medians are reported")
	f.StringVar(&o.dataDir, "data", "", "data directory of the temporary broker (default: a temporary directory)")
	f.StringVar(&o.profileDir, "profile", "", "write the broker's CPU, allocation, mutex and block profiles to this directory")
	o.placement.addFlags(cmd, o.Config)
	return cmd
}

// validate rejects conflicting flags and applies --acks to the load configuration.
func (o *benchOptions) validate(cmd *cobra.Command) error {
	// rejectFlags returns a usage error if any of the named flags was set.
	rejectFlags := func(why string, names ...string) error {
		for _, name := range names {
			if f := cmd.Flags().Lookup(name); f.Changed {
				return usageError(cmd, fmt.Sprintf("--%s %s cannot be used here, because %s", name, f.Value, why))
			}
		}
		return nil
	}
	var err error
	switch o.ackMode {
	case "batch":
	case "none":
		o.NoAcks = true
		err = rejectFlags("--acks none does not wait for acks", "in-flight")
	case "each":
		err = rejectFlags("--acks each sends one record at a time", "in-flight", "batch")
		if err == nil {
			o.InFlightBatches, o.BatchRecords = 1, 1
		}
	default:
		err = usageError(cmd, fmt.Sprintf("invalid --acks %q; use none, each or batch", o.ackMode))
	}
	if err == nil && o.Stream != "" {
		err = rejectFlags(fmt.Sprintf("the existing stream %q is not modified", o.Stream), "shards", "durability")
	}
	if err != nil {
		return err
	}
	if err := o.Validate(load.Felix{}); err != nil {
		return usageError(cmd, strings.ReplaceAll(err.Error(), "\n", "; "))
	}
	return nil
}

// runBench runs the load and prints the report.
func (a *app) runBench(cmd *cobra.Command, o *benchOptions) (err error) {
	ctx := cmd.Context()
	if err := o.validate(cmd); err != nil {
		return err
	}
	if err := o.placement.configure(cmd, &o.Config); err != nil {
		return err
	}
	broker, err := a.openBenchBroker(cmd, o)
	if err != nil {
		return err
	}
	defer func() {
		// The failure of the temporary broker is the likely cause of any other error.
		if stopErr := broker.stop(); stopErr != nil {
			err = brokerExitError(stopErr)
		}
	}()
	// The broker has started by now, so it does not inherit the publishers' CPUs.
	if cpus := o.placement.publisherCPUs; cpus != nil {
		if err := affinity.RestrictProcess(cpus); err != nil {
			return err
		}
	}
	c := o.Config
	view := newBenchView(a, c, broker)
	if err := view.printHeader(ctx, o.placement.describe(c)); err != nil {
		return err
	}
	var profiling sync.WaitGroup
	var profileErr error
	profiled := false
	c.OnProgress = func(p load.Progress) {
		if o.profileDir != "" && p.Measuring && p.RunNumber == 1 && !profiled {
			profiled = true
			took := min(p.PhaseDuration-p.PhaseElapsed, time.Minute)
			profiling.Go(func() { profileErr = broker.loadTarget.CollectProfiles(ctx, o.profileDir, took) })
		}
		view.showProgress(p)
	}
	report, err := load.Run(ctx, broker.loadTarget, c)
	profiling.Wait()
	view.clearProgress()
	if err != nil {
		return explainBenchError(cmd, err, o.Stream)
	}
	if a.isStructuredOutput() {
		err = a.printStructured(report)
	} else {
		err = printBenchReport(a.stdout, report)
	}
	if err != nil {
		return err
	}
	if profileErr != nil && ctx.Err() == nil {
		return &userError{
			exitFailure, "cannot profile the broker", strings.ReplaceAll(profileErr.Error(), "\n", "; "),
			"retry with a broker that has an admin listener",
		}
	}
	return benchRunError(ctx, report)
}

// benchRunError returns an error if the benchmark was interrupted or its report is invalid, and nil
// otherwise.
func benchRunError(ctx context.Context, report *load.Report) error {
	var reasons []string
	for _, r := range report.Runs {
		reasons = append(reasons, r.InvalidReasons...)
	}
	switch {
	case ctx.Err() != nil:
		return &userError{
			exitFailure, "interrupted", "a signal stopped the measurement early, so the results are partial",
			"run the command again to start over",
		}
	case report.Invalid:
		return &userError{
			exitFailure, "the run is invalid", strings.Join(reasons, "; "),
			"retry on a broker without other clients, and lower --rate if records were missing",
		}
	}
	return nil
}

// explainBenchError converts an error that prevented a run from starting to a *userError, if the
// cause is known.
func explainBenchError(cmd *cobra.Command, err error, stream string) error {
	switch {
	case errors.Is(err, load.ErrInvalidConfig):
		return usageError(cmd, strings.ReplaceAll(err.Error(), "\n", "; "))
	case errors.Is(err, load.ErrNoStream):
		return &userError{
			exitNotFound, fmt.Sprintf("stream %q does not exist", stream), err.Error(),
			"check `felix stream ls`, or omit --stream to use a temporary stream",
		}
	}
	return err
}

// brokerExitError reports that the temporary broker did not shut down cleanly.
func brokerExitError(err error) error {
	return &userError{
		exitFailure, "the temporary broker did not shut down cleanly",
		strings.ReplaceAll(err.Error(), "\n", "; "), hintReportBug,
	}
}

// A benchBroker is the broker that `felix bench` measures: either a broker that was already running
// or a temporary child process.
type benchBroker struct {
	loadTarget  load.Felix
	description string        // shown in the report header
	process     *load.Process // nil if the broker was already running
	dataDir     string        // data directory, or "" if unknown
}

func (b *benchBroker) stop() error {
	if b.process == nil {
		return nil
	}
	return b.process.Stop()
}

// openBenchBroker returns the running broker that the flags select, or starts a temporary broker.
func (a *app) openBenchBroker(cmd *cobra.Command, o *benchOptions) (*benchBroker, error) {
	if a.serverAddrList == "" && o.Stream == "" {
		return a.startBenchBroker(cmd.Context(), o)
	}
	if o.dataDir != "" {
		return nil, usageError(cmd, "--data applies only to a temporary broker and cannot be combined with --server or --stream")
	}
	if o.placement.brokerCPUs != nil {
		return nil, usageError(cmd, "--broker-cpus applies only to a temporary broker and cannot be combined with --server or --stream")
	}
	token, err := a.tokenFor(cmd.Context(), api.AudienceBroker)
	if err != nil {
		return nil, err
	}
	c := load.Felix{
		Addr: a.serverAddrList, AdminAddr: a.adminAddr, CAFile: a.caFile, Tenant: a.tenant, Namespace: a.namespace,
		Token: token, Transport: a.clientTransport,
	}
	ready, ok, err := a.findLocalBroker(writeAccess)
	if err != nil {
		return nil, err
	}
	if ok {
		c.Addr, c.ListenerCount = ready.Listen, len(ready.Ports)
		c.CAFile, c.AdminAddr = cmp.Or(c.CAFile, ready.CAFile), cmp.Or(c.AdminAddr, ready.Admin)
	}
	if c.AdminAddr != "" {
		admin := a.newAdminClient(cmd, writeAccess)
		if admin.resolveErr != nil {
			return nil, admin.resolveErr
		}
		c.AdminAddr, c.AdminTransport, c.AdminToken = admin.client.BaseURL, admin.client.Transport, admin.client.Token
		c.AllowInsecureHTTP = a.allowInsecureHTTP
	} else if o.Stream == "" {
		return nil, &userError{
			exitUsage, "creating the benchmark stream needs the broker's admin address",
			"none of --admin, FELIX_ADMIN and --stream is set",
			"add `--admin HOST:PORT` (felixd prints HOST:PORT at startup), or select an existing stream with --stream",
		}
	}
	if o.profileDir != "" && c.AdminAddr == "" {
		return nil, usageError(cmd, "--profile needs the broker's admin address; set --admin")
	}
	// Connect once before the run, so that a connection failure is reported with a helpful message.
	probe, err := a.dial(cmd.Context())
	if err != nil {
		return nil, err
	}
	description := fmt.Sprintf("%s, already running, over %v", c.Addr, probe.Stats()[0].Transport)
	return &benchBroker{loadTarget: c, description: description}, probe.Close()
}

// startBenchBroker starts a temporary broker by running this executable as a child process.
func (a *app) startBenchBroker(ctx context.Context, o *benchOptions) (*benchBroker, error) {
	program, err := os.Executable()
	if err != nil {
		return nil, err
	}
	c := load.ProcessConfig{Command: []string{program, benchBrokerCommandName}, DataDir: o.dataDir, CPUs: o.placement.brokerCPUs}
	if o.profileDir != "" {
		c.Args = append(c.Args, "--profile-rates")
	}
	for _, entry := range a.environ {
		if strings.HasPrefix(entry, "FELIX_") {
			c.Env = append(c.Env, entry)
		}
	}
	process, err := load.StartProcess(ctx, c)
	if err != nil {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		return nil, &userError{
			exitFailure, "the temporary broker did not start", strings.ReplaceAll(err.Error(), "\n", "; "),
			"fix the cause and retry, or select a running broker with --server and --admin",
		}
	}
	b := &benchBroker{loadTarget: process.FelixTarget(), process: process, dataDir: cmp.Or(o.dataDir, os.TempDir())}
	b.loadTarget.Tenant, b.loadTarget.Namespace = a.tenant, a.namespace
	b.loadTarget.Token = a.token
	b.loadTarget.Transport = a.clientTransport
	probe, err := b.loadTarget.Dial(ctx)
	if err != nil {
		return nil, errors.Join(err, b.stop())
	}
	b.description = fmt.Sprintf("temporary, process %d, over %v", process.PID, probe.Stats()[0].Transport)
	if err := probe.Close(); err != nil {
		return nil, errors.Join(err, b.stop())
	}
	return b, nil
}
