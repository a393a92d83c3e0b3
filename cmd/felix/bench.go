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

	"felix/broker/api"
	"felix/perf/load"
)

// benchOptions are the flags of bench.
type benchOptions struct {
	load.Config
	acks, data, profile string
}

func (a *app) benchCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure a broker: rates, latencies, what both sides spend, every count checked",
		Long: "Bench drives a broker and reports what it did. Without --server and --stream it starts one in a process of its own, on free\n" +
			"ports, with the settings of the environment, and ends it afterwards. A stream is made for each run and removed.\n\n" +
			"Without --rate each publisher sends as fast as its window allows: a closed loop, which saturates, and whose latencies are\n" +
			"those under saturation. With --rate batches are due at times that are fixed beforehand, and latencies are given from\n" +
			"then (corrected for coordinated omission) and from when a batch was really sent.\n\n" +
			"A run whose counts do not agree is void: it says why, and the command ends with 1.",
		Example:     "  felix bench pub --batch 64\n  felix bench queue --rate 5000\n  felix bench cache --get --clients 1\n  felix bench e2e --rate 20000 --durability on_commit\n  felix bench fanout --subscribers 50 --slow 10 --durability on_commit -o json",
		Annotations: map[string]string{outputs: "table json yaml"},
		Args:        unknownCommand,
		RunE:        func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	for _, s := range []struct {
		scenario    load.Scenario
		short, long string
	}{
		{load.Pub, "Measure publishing", "Pub publishes and waits for the answers: 64 publishers with 64 batches in flight each, unless told otherwise."},
		{load.E2E, "Measure from publisher to subscriber", "E2e publishes, subscribes to every shard, and measures how long each record takes: 8 publishers with 8 batches in flight each\nand one subscriber, unless told otherwise. A payload of 16 bytes or more holds the times."},
		{load.FanOut, "Measure delivery to many subscribers", "Fanout delivers every record to many subscribers: one publisher with 16 batches of 64 records in flight, one shard and 10\nsubscribers, unless told otherwise."},
		{load.Queue, "Measure a work queue", "Queue publishes jobs, and consumers of one group work them off: 8 consumers with 64 workers each, which ack every job and wait\nfor the answer, unless told otherwise. A publisher has no more than its window of jobs that are not finished. In the end every job\nis finished, a dead letter, or left."},
		{load.Cache, "Measure puts or gets of a cache", "Cache has clients that put values, or get them with --get, each one after the other: 64 clients with 48 keys each, unless told\notherwise. In the end every key has the value that was put last."},
		{load.Watch, "Measure watches of a cache", "Watch has clients that put values, and measures how long each takes to the watchers of the whole cache: one client and 50\nwatchers, unless told otherwise. Every watcher gets every change. A value of 16 bytes or more holds the times."},
		{load.Count, "Measure counters", "Counter has clients that add to counters, each one after the other: 64 clients and 1,000 counters, unless told otherwise. In the\nend the sum of all counters is the number of adds that were answered."},
	} {
		cmd.AddCommand(a.benchScenario(s.scenario, s.short, s.long))
	}
	return cmd
}

// benchScenario is one of the commands below bench.
func (a *app) benchScenario(scenario load.Scenario, short, long string) *cobra.Command {
	o := benchOptions{Config: load.Defaults(scenario), acks: "batch"}
	cmd := &cobra.Command{
		Use:         string(scenario),
		Short:       short,
		Long:        long,
		Args:        withArgs(0, 0, "no arguments"),
		Annotations: map[string]string{outputs: "table json yaml"},
		RunE:        func(cmd *cobra.Command, _ []string) error { return a.bench(cmd, &o) },
	}
	f := cmd.Flags()
	f.SortFlags = false
	inFlight, keys := "not answered", "keys that a publisher uses in turn; 0: none, and all records on shard 0"
	switch scenario {
	case load.Queue:
		inFlight = "not worked off"
	case load.Cache, load.Watch:
		keys = "keys that each client has"
	case load.Count:
		keys = "counters, which all clients share"
	}
	f.Float64Var(&o.Rate, "rate", o.Rate, benchNoun(o.Config)+" due per second, all "+scenario.SenderNoun()+" together; 0: a closed loop")
	f.IntVar(&o.Publishers, scenario.SenderNoun(), o.Publishers, scenario.SenderNoun())
	f.IntVar(&o.Keys, "keys", o.Keys, keys)
	if scenario != load.Count {
		f.IntVar(&o.Size, "size", o.Size, "bytes of a payload")
	}
	if scenario == load.Cache {
		f.BoolVar(&o.Get, "get", false, "get values instead of putting them")
	}
	if o.Subscribers > 0 {
		f.IntVar(&o.Subscribers, scenario.ReceiverNoun(), o.Subscribers, scenario.ReceiverNoun())
	}
	made := "cache"
	switch scenario {
	case load.Queue:
		f.IntVar(&o.Workers, "workers", o.Workers,
			"workers of a consumer, each of which acks its job and waits for the answer")
		f.IntVar(&o.AckBatch, "ack-batch", o.AckBatch, "jobs that a worker takes, and acks together")
		f.IntVar(&o.Backlog, "backlog", 0,
			"jobs that are published before the consumers begin; then only working them off is measured")
		fallthrough
	case load.Pub, load.E2E, load.FanOut:
		made = "stream"
		f.IntVar(&o.InFlight, "in-flight", o.InFlight, "batches of a publisher that are "+inFlight)
		f.IntVar(&o.Batch, "batch", o.Batch, "records that are published together")
	}
	f.IntVar(&o.Shards, "shards", o.Shards, "shards of the "+made+" that is made")
	f.StringVar((*string)(&o.Durability), "durability", string(o.Durability), "promise of the "+made+" that is made: memory, on_commit, periodic or none")
	switch scenario {
	case load.E2E, load.FanOut:
		f.IntVar(&o.Slow, "slow", 0, "how many of the subscribers do not read")
		fallthrough
	case load.Pub:
		f.StringVar(&o.acks, "acks", o.acks, "what publishers wait for, as in felix pub: none, each or batch")
		f.StringVar(&o.Stream, "stream", "", "an existing stream to use, as it is")
		_ = cmd.RegisterFlagCompletionFunc("stream", func(cmd *cobra.Command, _ []string, toComplete string) ([]string, cobra.ShellCompDirective) {
			return a.completeStream(cmd, nil, toComplete)
		})
	}
	f.DurationVar(&o.Duration, "duration", o.Duration, "measured time")
	f.DurationVar(&o.Warmup, "warmup", o.Warmup, "time before it that is not measured")
	f.IntVar(&o.Runs, "runs", o.Runs, "runs that count, with their medians; of several, one more comes first and does not")
	f.StringVar(&o.data, "data", "", "directory for the data of the broker that is started (default a temporary one)")
	f.StringVar(&o.profile, "profile", "", "directory that gets CPU, allocation, mutex and block profiles of the broker")
	return cmd
}

// check finds what the flags ask for and cannot have, and says what acks mean for the load.
func (o *benchOptions) check(cmd *cobra.Command) error {
	// without reports a flag that was given and has no meaning beside another.
	without := func(why string, names ...string) error {
		for _, name := range names {
			if f := cmd.Flags().Lookup(name); f.Changed {
				return usage(cmd, fmt.Sprintf("%s, and %s is %s; leave one of them out", why, name, f.Value))
			}
		}
		return nil
	}
	var err error
	switch o.acks {
	case "batch":
	case "none":
		o.Unacked = true
		err = without("acks none has no answers to wait for", "in-flight")
	case "each":
		if err = without("acks each answers every record before the next is sent", "in-flight", "batch"); err == nil {
			o.InFlight, o.Batch = 1, 1
		}
	default:
		err = usage(cmd, fmt.Sprintf("acks %q is not one of none, each, batch", o.acks))
	}
	if err == nil && o.Stream != "" {
		err = without(fmt.Sprintf("stream %q is used as it is", o.Stream), "shards", "durability")
	}
	if err != nil {
		return err
	}
	if err := o.Validate(load.Felix{}); err != nil {
		return usage(cmd, strings.ReplaceAll(err.Error(), "\n", "; "))
	}
	return nil
}

// bench runs the load and prints the report.
func (a *app) bench(cmd *cobra.Command, o *benchOptions) (err error) {
	ctx := cmd.Context()
	if err := o.check(cmd); err != nil {
		return err
	}
	broker, err := a.benchBroker(cmd, o)
	if err != nil {
		return err
	}
	defer func() {
		if stopErr := broker.stop(); err == nil && stopErr != nil {
			err = brokerEnded(stopErr)
		}
	}()
	c := o.Config
	view := newBenchView(a, c, broker)
	if err := view.header(ctx); err != nil {
		return err
	}
	var profiling sync.WaitGroup
	var profileErr error
	profiled := false
	c.Progress = func(p load.Progress) {
		if o.profile != "" && p.Measuring && p.Run == 1 && !profiled {
			profiled = true
			took := min(p.Total-p.Elapsed, time.Minute)
			profiling.Go(func() { profileErr = broker.felix.Profile(ctx, o.profile, took) })
		}
		view.live(p)
	}
	report, err := load.Run(ctx, broker.felix, c)
	profiling.Wait()
	view.clear()
	if err != nil {
		return explainBench(cmd, err, o.Stream)
	}
	if a.asData() {
		err = a.printData(report)
	} else {
		err = printBench(a.stdout, report)
	}
	if err != nil {
		return err
	}
	if profileErr != nil && ctx.Err() == nil {
		return &problem{exitFailure, "the broker was not profiled", strings.ReplaceAll(profileErr.Error(), "\n", "; "), "the same command again, with a broker that has an admin listener"}
	}
	return verdictOf(ctx, report)
}

// verdictOf is the error that a void or interrupted report ends the command with.
func verdictOf(ctx context.Context, report *load.Report) error {
	var reasons []string
	for _, r := range report.Runs {
		reasons = append(reasons, r.VoidReasons...)
	}
	switch {
	case ctx.Err() != nil:
		return &problem{exitFailure, "interrupted", "a signal ended the measurement before its time; what is printed is what there was", "the same command again, to start over"}
	case report.Void:
		return &problem{exitFailure, "the run is void", strings.Join(reasons, "; "), "the same command again, with a broker that nobody else uses and, if records were missing, a lower --rate"}
	}
	return nil
}

// explainBench makes three lines of what kept a run from starting.
func explainBench(cmd *cobra.Command, err error, stream string) error {
	switch {
	case errors.Is(err, load.ErrInvalid):
		return usage(cmd, strings.ReplaceAll(err.Error(), "\n", "; "))
	case errors.Is(err, load.ErrNoStream):
		return &problem{exitNotFound, fmt.Sprintf("there is no stream %q to measure", stream), err.Error(), "`felix stream ls`, or the same command without --stream, which makes one"}
	}
	return err
}

// brokerEnded is the problem of a broker that was started for a run and did not end well.
func brokerEnded(err error) error {
	return &problem{exitFailure, "the broker that was started for this run did not end well", strings.ReplaceAll(err.Error(), "\n", "; "), again}
}

// benchBroker is the broker of a run.
type benchBroker struct {
	felix   load.Felix
	what    string        // for the header
	process *load.Process // nil when it was there before
	dir     string        // where its data is; "" when that is not known
}

func (b *benchBroker) stop() error {
	if b.process == nil {
		return nil
	}
	return b.process.Stop()
}

// benchBroker finds the broker that the flags name, or starts one.
func (a *app) benchBroker(cmd *cobra.Command, o *benchOptions) (*benchBroker, error) {
	if a.server == "" && o.Stream == "" {
		return a.startBenchBroker(cmd.Context(), o)
	}
	if o.data != "" {
		return nil, usage(cmd, "--data is for a broker that is started, and --server or --stream names one that runs; leave one of them out")
	}
	token, err := a.tokenFor(cmd.Context(), api.AudienceBroker)
	if err != nil {
		return nil, err
	}
	c := load.Felix{
		Addr: a.server, Admin: a.admin, CAFile: a.ca, Tenant: a.tenant, Namespace: a.namespace,
		Token: token, Transport: a.over,
	}
	note, ok, err := a.development(writes)
	if err != nil {
		return nil, err
	}
	if ok {
		c.Addr, c.Cores = note.Listen, len(note.Ports)
		c.CAFile, c.Admin = cmp.Or(c.CAFile, note.CAFile), cmp.Or(c.Admin, note.Admin)
	}
	if c.Admin != "" {
		admin := a.adminClient(cmd, writes)
		if admin.err != nil {
			return nil, admin.err
		}
		c.Admin, c.AdminTransport, c.AdminToken = admin.client.BaseURL, admin.client.Transport, admin.client.Token
	} else if o.Stream == "" {
		return nil, &problem{
			exitUsage, "a stream is to be made for the run, which the admin listener does", "--admin is not given, FELIX_ADMIN is not set, and --stream names none that exists",
			"the same command with `--admin HOST:PORT`, which felixd prints as HOST:PORT when it starts, or with the --stream to use",
		}
	}
	if o.profile != "" && c.Admin == "" {
		return nil, usage(cmd, "--profile asks the admin listener, and there is none; give --admin")
	}
	// One connection in front makes three lines of what keeps others from being made.
	probe, err := a.dial(cmd.Context())
	if err != nil {
		return nil, err
	}
	what := fmt.Sprintf("%s, which was running, over %v", c.Addr, probe.Stats()[0].Transport)
	return &benchBroker{felix: c, what: what}, probe.Close()
}

// startBenchBroker starts this program again, as a broker.
func (a *app) startBenchBroker(ctx context.Context, o *benchOptions) (*benchBroker, error) {
	program, err := os.Executable()
	if err != nil {
		return nil, err
	}
	c := load.ProcessConfig{Command: []string{program, benchBrokerName}, DataDir: o.data}
	if o.profile != "" {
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
		return nil, &problem{exitFailure, "the broker for this run did not start", strings.ReplaceAll(err.Error(), "\n", "; "), "the same command once that is mended, or with the --server and --admin of a broker that runs"}
	}
	b := &benchBroker{felix: process.Felix(), process: process, dir: cmp.Or(o.data, os.TempDir())}
	b.felix.Tenant, b.felix.Namespace, b.felix.Token, b.felix.Transport = a.tenant, a.namespace, a.token, a.over
	probe, err := b.felix.Dial(ctx)
	if err != nil {
		return nil, errors.Join(err, b.stop())
	}
	b.what = fmt.Sprintf("started for this run, process %d, over %v", process.PID, probe.Stats()[0].Transport)
	if err := probe.Close(); err != nil {
		return nil, errors.Join(err, b.stop())
	}
	return b, nil
}
