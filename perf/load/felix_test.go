package load

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/broker/unstable"
	"felix/client"
)

// bufferless is a Target that reports no buffers, so that short runs without acks are valid.
type bufferless struct{ Target }

func (b bufferless) Info() TargetInfo { return TargetInfo{} }

// TestScenariosAgainstRealBroker briefly runs every scenario against an embedded broker over real
// sockets.
func TestScenariosAgainstRealBroker(t *testing.T) {
	server, err := brokertest.Start(t.Context(), broker.Config{Admin: "127.0.0.1:0", AutoCreate: broker.Off})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := server.Close(); err != nil {
			t.Error(err)
		}
	}()
	target := Felix{Addr: server.Addr().String(), AdminAddr: server.AdminAddr().String(), CAFile: server.CAFile(), ListenerCount: len(server.Ports())}
	for name, change := range map[string]func(c *Config){
		"pub":         func(c *Config) { c.Subscribers = 0 },
		"one by one":  func(c *Config) { c.InFlightBatches, c.BatchRecords, c.KeysPerPublisher = 1, 1, 0 },
		"unacked":     func(c *Config) { c.NoAcks = true },
		"durable":     func(c *Config) { c.Durability, c.Subscribers, c.SlowSubscribers = SyncOnCommit, 3, 1 },
		"tenant open": func(c *Config) { c.RecordsPerSec = 2000 },
		"quic":        func(*Config) {},
	} {
		t.Run(name, func(t *testing.T) {
			c := DefaultConfig(ScenarioEndToEnd)
			c.Publishers, c.BatchRecords, c.Shards, c.Warmup, c.Duration = 3, 5, 6, 0, 100*time.Millisecond
			change(&c)
			target := target
			target.Transport = client.TCP
			if c.NoAcks {
				target.Transport = client.QUIC // The packet metrics cover UDP only.
			}
			target.Tenant, _, _ = strings.Cut(name, " ")
			if name == "quic" {
				target.Transport = client.QUIC
			}
			r := runUntilMeasured(t, bufferless{target}, c)
			if r.Invalid || r.AckedRecords == 0 || r.AckedRecords != r.OfferedRecords || r.DeliveredRecords != r.AckedRecords*int64(c.Subscribers-c.SlowSubscribers) || r.ThroughputCountedBy != "broker" {
				t.Errorf("void %q, notes %q, %+v", r.InvalidReasons, r.Warnings, r)
			}
			if (r.AckLatency == nil) != c.NoAcks || (r.EndToEndLatency == nil) != (c.Subscribers == 0) || r.BrokerCPUCores == nil || (r.MeanPacketBytes == nil) != (target.Transport == client.TCP) {
				t.Errorf("%+v", r.Metrics)
			}
		})
	}
	for name, tt := range map[string]struct {
		scenario Scenario
		change   func(c *Config)
		disturb  func(ctx context.Context, s *felixStream) error // runs before the final check
		void     string
	}{
		"queue": {scenario: ScenarioQueue},
		"queue, batched acks": {scenario: ScenarioQueue, change: func(c *Config) {
			c.WorkersPerConsumer, c.JobsPerAck = 2, 4
		}},
		"queue, a job too many": {scenario: ScenarioQueue, void: "jobs, but the group", disturb: func(ctx context.Context, s *felixStream) error {
			if _, err := s.publishClient.Publish(ctx, s.name, nil); err != nil {
				return err
			}
			got := make(chan error, len(s.consumerGroups)) // any consumer may have the job
			ctx, stop := context.WithCancel(ctx)
			defer stop()
			for _, g := range s.consumerGroups {
				go func() {
					for m, err := range g.Messages(ctx) {
						if err == nil {
							err = g.Ack(ctx, m)
						}
						got <- err
						return
					}
				}()
			}
			return <-got
		}},
		"puts": {scenario: ScenarioCache, change: func(c *Config) { c.Durability = SyncOnCommit }},
		"puts, another's value": {scenario: ScenarioCache, void: "1 of 144 keys do not hold the last value written", disturb: func(ctx context.Context, s *felixStream) error {
			if err := putUnwrittenKeys(ctx, s); err != nil {
				return err
			}
			return s.cacheClients[0].cache.Put(ctx, s.cacheClients[0].keys[3], nil, 0)
		}},
		"gets":     {scenario: ScenarioCache, change: func(c *Config) { c.CacheGets = true }},
		"watches":  {scenario: ScenarioWatch, change: func(c *Config) { c.Shards = 3 }},
		"counters": {scenario: ScenarioCounter},
		"counters, another add": {scenario: ScenarioCounter, void: "counters sum to", disturb: func(ctx context.Context, s *felixStream) error {
			_, err := s.cacheClients[0].cache.Add(ctx, counterName(0), 1, 0)
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			c := DefaultConfig(tt.scenario)
			c.Publishers, c.Subscribers, c.Warmup, c.Duration = 3, min(c.Subscribers, 3), 0, 100*time.Millisecond
			if c.Scenario == ScenarioQueue {
				c.InFlightBatches, c.BatchRecords = 3, 5
			}
			if tt.change != nil {
				tt.change(&c)
			}
			r := runUntilMeasured(t, disturbed{target, tt.disturb}, c)
			if r.Invalid != (tt.void != "") || tt.void != "" && !hasText(r.InvalidReasons, tt.void) || r.AckedRecords != r.OfferedRecords || r.ThroughputCountedBy != "broker" {
				t.Errorf("void %q, notes %q, %+v", r.InvalidReasons, r.Warnings, r)
			}
			if (r.JobAckLatency == nil) != (c.Scenario != ScenarioQueue) || r.DeliveredRecords != r.ExpectedDeliveries || c.Scenario == ScenarioWatch && r.DeliveredRecords != 3*r.AckedRecords {
				t.Errorf("%+v", r.Metrics)
			}
		})
	}
	if n := unstable.Catalog(server).Counts(); n.Streams+n.Caches != 0 {
		t.Errorf("%d streams and %d caches were left", n.Streams, n.Caches)
	}
	t.Run("existing stream", func(t *testing.T) {
		if err := server.CreateStream(t.Context(),
			broker.StreamConfig{Name: "orders", Shards: 4, OnSlow: broker.Block, InMemory: true}); err != nil {
			t.Fatal(err)
		}
		target := target
		target.AdminAddr = ""
		c := DefaultConfig(ScenarioEndToEnd)
		c.Stream, c.Warmup, c.Duration = "orders", 0, 100*time.Millisecond
		if r := runUntilMeasured(t, target, c); r.Invalid || r.ThroughputCountedBy != "generator" || !hasText(r.Warnings, "no broker metrics") {
			t.Errorf("%q %+v", r.InvalidReasons, r)
		}
		c.Stream = "nowhere"
		if _, err := Run(t.Context(), target, c); !errors.Is(err, ErrNoStream) || !strings.Contains(err.Error(), `"nowhere"`) {
			t.Error(err)
		}
		c.Stream = ""
		if _, err := Run(t.Context(), target, c); err == nil || !strings.Contains(err.Error(), "specify an existing stream") {
			t.Error(err)
		}
	})
	counters, err := target.FetchCounters(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for name, counter := range countersByMetricName {
		if _, ok := counters[counter]; !ok {
			t.Errorf("the broker does not export %s", name)
		}
	}
}

// putUnwrittenKeys makes every client put a value under those of its keys that have none. On a busy
// machine, a short run ends before it reaches every key.
func putUnwrittenKeys(ctx context.Context, s *felixStream) error {
	for _, c := range s.cacheClients {
		for key, prefix := range c.lastPutPrefixes {
			if prefix != nil {
				continue
			}
			if err := c.put(ctx, key, []byte("written after the run")); err != nil {
				return err
			}
		}
	}
	return nil
}

// A disturbed target modifies the broker's state just before the final check, as another client
// might.
type disturbed struct {
	Felix
	disturb func(ctx context.Context, s *felixStream) error
}

type disturbedStream struct {
	*felixStream
	disturbed
}

func (d disturbed) Open(ctx context.Context, c Config) (Stream, error) {
	s, err := d.Felix.Open(ctx, c)
	if err != nil {
		return nil, err
	}
	return disturbedStream{s.(*felixStream), d}, nil
}

func (s disturbedStream) Close(ctx context.Context) error { return s.felixStream.Close(ctx) }

func (s disturbedStream) CheckFinalState(ctx context.Context, b *FinalCounts) error {
	if s.disturb != nil {
		if err := s.disturb(ctx, s.felixStream); err != nil {
			return err
		}
	}
	return s.felixStream.CheckFinalState(ctx, b)
}

// runUntilMeasured repeats a run with twice the duration until it yields measurements. On a busy
// machine, a short run may measure nothing.
func runUntilMeasured(t *testing.T, target Target, c Config) RunReport {
	t.Helper()
	for ; ; c.Duration *= 2 {
		report, err := Run(t.Context(), target, c)
		if err != nil {
			t.Fatal(err)
		}
		r := report.Runs[0]
		if r.AckedPerSec > 0 && (c.Subscribers == 0 || r.EndToEndLatency != nil && (c.Scenario != ScenarioQueue || r.JobAckLatency != nil)) || c.Duration > 20*time.Second {
			return r
		}
	}
}

func TestParseMetrics(t *testing.T) {
	c := parseMetrics([]byte("# HELP x\nfelix_publish_records_total 12\nfelix_storage_groups_total{lane=\"0\"} 3\nfelix_storage_groups_total{lane=\"1\"} 4\n" +
		"felix_udp_packets_received_total 5\nfelix_udp_packets_sent_total 6\nprocess_cpu_seconds_total 1.25\nfelix_unknown 1\nnonsense\n\n"))
	if len(c) != 4 || c[AppendedRecords] != 12 || c[CommitGroups] != 7 || c[Packets] != 11 || c[CPUSeconds] != 1.25 {
		t.Errorf("%v", c)
	}
}

// shellBroker returns a ProcessConfig that runs a shell script in place of a broker. The script
// receives the broker's flags as its arguments.
func shellBroker(script string) ProcessConfig {
	return ProcessConfig{Command: []string{"/bin/sh", "-c", script, "broker"}}
}

// readyScript writes the contents of the ready file to "$8.new". The 8th argument is the file's
// path, and the caller renames the file to signal readiness.
const readyScript = `echo '{"listen":"127.0.0.1:5","ports":[6,7],"admin":"127.0.0.1:8","ca_file":"ca.pem"}' > "$8.new"; `

func TestProcessStartAndStop(t *testing.T) {
	temporary := t.TempDir()
	t.Setenv("TMPDIR", temporary)
	t.Setenv("FELIX_LISTEN", "1.2.3.4:5") // must not be inherited
	c := shellBroker(readyScript + `test "$FELIX_LISTEN $MINE $9" = " yes --more" || exit 3; trap 'exit 0' TERM; mv "$8.new" "$8"; while :; do sleep 0.01; done`)
	c.Env, c.Args = []string{"MINE=yes"}, []string{"--more"}
	p, err := StartProcess(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	if f := p.FelixTarget(); f.Addr != "127.0.0.1:5" || f.AdminAddr != "127.0.0.1:8" || f.CAFile != "ca.pem" || f.ListenerCount != 2 {
		t.Errorf("%+v", f)
	}
	if err := p.Stop(); err != nil {
		t.Error(err)
	}
	if _, err := StartProcess(t.Context(), shellBroker("echo the disk is bad >&2; exit 3")); err == nil || !strings.Contains(err.Error(), "exited unexpectedly: exit status 3: the disk is bad") {
		t.Errorf("ends at once: %v", err)
	}
	if _, err := StartProcess(t.Context(), ProcessConfig{Command: []string{"/nowhere/felixd"}}); err == nil {
		t.Error("starting a missing program succeeded")
	}
	for signal, want := range map[syscall.Signal]string{syscall.SIGKILL: "", syscall.SIGTERM: `exited with signal: terminated after signal "terminated"`} {
		if p, err = StartProcess(t.Context(), shellBroker(readyScript+`mv "$8.new" "$8"; exec sleep 60`)); err != nil {
			t.Fatal(err)
		}
		if err := p.StopWithSignal(signal); (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%v: %v", signal, err)
		}
	}
	if left, _ := filepath.Glob(filepath.Join(temporary, "*")); len(left) > 0 {
		t.Errorf("left behind: %q", left)
	}
}
