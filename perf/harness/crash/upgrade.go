package main

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	// maxUpgradePause is the longest time that a publish may take during an upgrade.
	maxUpgradePause = time.Second
	// redirectWait exceeds the time after which a former leader sends Kafka producers to its successor.
	redirectWait = 7 * time.Second

	probeShards = 6
	// probeKeys is the number of a probe's concurrent publishers, each of which has its own key.
	probeKeys = 24

	// These are the names of the probes, of their streams and of their speed targets.
	nativeProbe = "go-client"
	kafkaProbe  = "franz-go"
)

// upgradeToNextVersion upgrades a cluster, rolls it back, upgrades it again and finalizes the upgrade.
func upgradeToNextVersion(sc *scenario.Run) {
	felix, oldFelixd, newFelixd := sc.Executable("felix"), sc.Executable("felixd"), releases.Next(sc, "cmd/felixd")
	runOnCluster(sc, nil, func(k *cluster) {
		k.storeBacklog()
		probes := []*probe{k.startNativeProbe(), k.startKafkaProbe()}
		endStep := func(step string) {
			for _, p := range probes {
				p.reportPause(step)
			}
		}
		endStep("before the upgrade")
		for _, round := range []struct{ name, felixd string }{
			{"upgrade", newFelixd}, {"rollback", oldFelixd}, {"second upgrade", newFelixd},
		} {
			for i := range k.Nodes {
				k.Must(k.Nodes[i].Stop(syscall.SIGTERM))
				k.Nodes[i].Config.Command = []string{round.felixd}
				k.Must(k.Start(k.ctx))
				endStep(round.name + " of " + load.NodeName(i))
			}
		}
		k.runCLI(felix, "cluster", "upgrade", "--finalize", "--yes")
		sc.Sleep(redirectWait)
		endStep("finalization")
		for _, p := range probes {
			p.finish()
		}
	})
}

// tryCLI runs a command of the program felix, which uses the first broker. It logs and returns the output.
func (k *cluster) tryCLI(felix string, args ...string) (string, error) {
	output, err := k.CLICommand(felix, k.Nodes[0].Admin, nil, args...).CombinedOutput()
	k.Logf("%s", output)
	return string(output), err
}

// runCLI is like tryCLI for a command that must succeed.
func (k *cluster) runCLI(felix string, args ...string) {
	_, err := k.tryCLI(felix, args...)
	k.Must(err)
}

// storeBacklog publishes the records that -backlog asks for, so that the brokers restart with many segments.
func (k *cluster) storeBacklog() {
	c := k.dial(0)
	k.Must(c.CreateStream(k.ctx, "backlog", client.StreamOptions{Shards: probeShards}))
	for number, left := uint64(0), *backlogMiB<<20; left > 0; {
		var batch [][]byte
		for range 100 {
			value := probeValue(0, number)
			batch = append(batch, value)
			left -= len(value)
			number++
		}
		_, err := c.PublishBatch(k.ctx, "backlog", client.Records(batch...), client.ToShard(rand.Uint32N(probeShards)))
		k.Must(err)
	}
}

// probeValue returns the value with the given number of a key. Most values are small, and a few have up to 900 kB.
func probeValue(key int, number uint64) []byte {
	var seed [32]byte
	name := fmt.Appendf(nil, "%d %d ", key, number)
	copy(seed[:], name)
	source := rand.NewChaCha8(seed)
	random := rand.New(source)
	maxBytes := 600
	switch draw := random.IntN(200); {
	case draw == 0:
		maxBytes = 900_000
	case draw < 10:
		maxBytes = 100_000
	}
	padding := make([]byte, random.IntN(maxBytes))
	source.Read(padding[:len(padding)/2]) // The other half can be compressed.
	return append(name, padding...)
}

// A probe publishes to its own stream with one client, and measures how long each publish takes.
type probe struct {
	cluster    *cluster
	name       string
	stop       context.CancelFunc
	publishers sync.WaitGroup
	acked      [probeKeys]atomic.Uint64 // records, by key

	mu           sync.Mutex
	longestPause time.Duration // since the latest reportPause
	// metadataFailures counts the Metadata requests of a Kafka client that have failed since the latest reportPause.
	metadataFailures int
}

// OnBrokerE2E implements kgo.HookBrokerE2E.
func (p *probe) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, request kgo.BrokerE2E) {
	if key == kmsg.Metadata.Int16() && request.Err() != nil {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.metadataFailures++
	}
}

func (k *cluster) startNativeProbe() *probe {
	c := k.Dial(k.ctx, k.Nodes[0].Listen, k.Nodes[0].CAFile, client.WithTransport(*transport))
	p := &probe{cluster: k, name: nativeProbe}
	p.start(func(key, value []byte) error {
		_, err := c.Publish(k.ctx, nativeProbe, value, client.Key(key))
		return err
	})
	return p
}

func (k *cluster) startKafkaProbe() *probe {
	p := &probe{cluster: k, name: kafkaProbe}
	options := []kgo.Opt{kgo.SeedBrokers(k.Addrs(load.KafkaPort)...), kgo.WithHooks(p)}
	if *logKafkaClients {
		prefix := func() string { return time.Now().Format("15:04:05.000 ") }
		options = append(options, kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelInfo, prefix)))
	}
	c, err := kgo.NewClient(options...)
	k.Must(err)
	context.AfterFunc(k.ctx, c.Close)
	p.start(func(key, value []byte) error {
		return c.ProduceSync(k.ctx, &kgo.Record{Topic: kafkaProbe, Key: key, Value: value}).FirstErr()
	})
	return p
}

func (p *probe) start(publish func(key, value []byte) error) {
	k := p.cluster
	k.Must(k.dial(0).CreateStream(k.ctx, p.name, client.StreamOptions{Shards: probeShards}))
	ctx, stop := context.WithCancel(k.ctx)
	p.stop = stop
	for key := range probeKeys {
		p.publishers.Go(func() {
			for pace.Sleep(ctx, rand.N(100*time.Millisecond)) {
				value := probeValue(key, p.acked[key].Load())
				start := time.Now()
				if err := publish([]byte(strconv.Itoa(key)), value); err != nil && k.ctx.Err() == nil {
					k.Errorf("%s: publish: %v", p.name, err)
				}
				p.mu.Lock()
				p.longestPause = max(p.longestPause, time.Since(start))
				p.mu.Unlock()
				p.acked[key].Add(1)
			}
		})
	}
}

// reportPause waits for the publishes in flight, and reports the longest publish since its previous call.
func (p *probe) reportPause(step string) {
	sc := p.cluster.Run
	var before [probeKeys]uint64
	for key := range before {
		before[key] = p.acked[key].Load()
	}
	for key := range before {
		for p.acked[key].Load() == before[key] && pace.Sleep(p.cluster.ctx, pollInterval) {
		}
	}
	sc.Must(p.cluster.ctx.Err())
	p.mu.Lock()
	pause := p.longestPause.Round(time.Millisecond)
	p.longestPause = 0
	failures := p.metadataFailures
	p.metadataFailures = 0
	p.mu.Unlock()
	sc.ReportTarget(p.name+", "+step, pause.String(), "at most "+maxUpgradePause.String(), pause <= maxUpgradePause)
	if pause > maxUpgradePause {
		sc.MissTarget(p.name, "%s, %s: a publish took %v, with %d failed Metadata requests", p.name, step, pause, failures)
	}
}

// finish stops the publishers, and checks that the stream has the records of each key once and in order.
func (p *probe) finish() {
	k := p.cluster
	p.stop()
	p.publishers.Wait()
	var total uint64
	for key := range probeKeys {
		total += p.acked[key].Load()
	}
	sub, err := k.dial(0).Subscribe(k.ctx, p.name, client.FromEarliest())
	k.Must(err)
	defer sub.Close()
	var next [probeKeys]uint64
	for range total {
		m, err := sub.Next(k.ctx)
		k.Must(err)
		keyText, _, _ := bytes.Cut(m.Data, []byte(" "))
		key, err := strconv.Atoi(string(keyText))
		k.Must(err)
		if !bytes.Equal(m.Data, probeValue(key, next[key])) {
			k.Fatalf("%s: offset %d of shard %d has %.20q instead of record %d of key %d",
				p.name, m.Offset, m.Shard, m.Data, next[key], key)
		}
		next[key]++
	}
	k.Logf("%s: %d records acknowledged and read back", p.name, total)
}
