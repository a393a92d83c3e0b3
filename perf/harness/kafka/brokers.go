package main

import (
	"crypto/tls"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"golang.org/x/sys/unix"

	"felix/perf/harness/internal/kafkaproc"
	"felix/perf/load"
)

// A broker is a running felix or Kafka process, or a cluster of -brokers such processes.
type broker struct {
	run
	addr       string
	pids       []int
	tls        *tls.Config
	felix      *load.Process // the first process; nil for Kafka
	topicCount int
}

func (r run) startFelix() *broker { return r.startBuild(r.Executable("felixd")) }

// startBuild starts felix from the given executable.
func (r run) startBuild(felixd string) *broker {
	file, tlsConfig := kafkaproc.WriteCertificate(r.Run)
	config := load.ProcessConfig{
		Command: []string{felixd}, DataDir: r.TempDir(),
		Args: []string{"--kafka-listen", "127.0.0.1:0", "--tls-cert", file, "--tls-key", file},
	}
	var processes []*load.Process
	if *brokers == 1 {
		processes = append(processes, r.StartNode(config).Process())
	} else {
		cluster, err := load.NewCluster(config, *brokers)
		r.Must(err)
		r.Cleanup(func() { r.Must(cluster.Close()) })
		r.Must(cluster.Start(r.Context()))
		processes = cluster.Brokers
	}
	b := &broker{run: r, addr: processes[0].Kafka, tls: tlsConfig, felix: processes[0]}
	for _, process := range processes {
		b.pids = append(b.pids, process.PID)
	}
	r.Logf("felix has the admin listener %s", b.felix.Admin)
	return b
}

func (r run) startKafka() *broker {
	cluster := kafkaproc.Start(r.Run, *kafkaLib, *brokers)
	return &broker{run: r, addr: cluster.Addrs[0], pids: cluster.PIDs, tls: cluster.TLS}
}

// cpuTime returns the user and system time of all processes.
func (b *broker) cpuTime() (total time.Duration) {
	for _, pid := range b.pids {
		total += b.CPUTime(pid)
	}
	return total
}

func (b *broker) newClient(options ...kgo.Opt) *kgo.Client {
	common := []kgo.Opt{kgo.SeedBrokers(b.addr), kgo.DialTLSConfig(b.tls), kgo.MetadataMinAge(50 * time.Millisecond)}
	client, err := kgo.NewClient(append(common, options...)...)
	b.Must(err)
	return client
}

// durability returns felix's fsync mode for a topic with or without fsync.
func durability(fsync bool) load.Durability {
	if fsync {
		return load.SyncOnCommit
	}
	return load.NoSync
}

// createTopic creates a topic with a replica on each broker, writes a record to each partition, and returns
// its name.
func (b *broker) createTopic(partitions int, fsync bool) string {
	b.topicCount++
	name := fmt.Sprint("topic-", b.topicCount)
	client := b.newClient(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.UnknownTopicRetries(-1))
	defer client.Close()
	if b.felix != nil {
		config := load.DefaultConfig(load.ScenarioPublish)
		config.Shards, config.Durability = partitions, durability(fsync)
		b.Must(b.felix.FelixTarget().CreateStream(b.Context(), name, config))
	} else {
		topic := kmsg.CreateTopicsRequestTopic{
			Topic: name, NumPartitions: int32(partitions), ReplicationFactor: int16(*brokers),
		}
		if fsync {
			topic.Configs = []kmsg.CreateTopicsRequestTopicConfig{{Name: "flush.messages", Value: new("1")}}
		}
		request := kmsg.NewPtrCreateTopicsRequest()
		request.Topics = append(request.Topics, topic)
		response, err := request.RequestWith(b.Context(), client)
		b.Must(err)
		b.Must(kerr.ErrorForCode(response.Topics[0].ErrorCode))
	}
	var first []*kgo.Record
	for partition := range int32(partitions) {
		first = append(first, &kgo.Record{Topic: name, Partition: partition})
	}
	b.Must(client.ProduceSync(b.Context(), first...).FirstErr())
	return name
}

// deleteTopic deletes a topic, and waits until the broker and the disk are idle again.
func (b *broker) deleteTopic(name string) {
	client := b.newClient()
	defer client.Close()
	request := kmsg.NewPtrDeleteTopicsRequest()
	request.TopicNames = []string{name}
	request.Topics = []kmsg.DeleteTopicsRequestTopic{{Topic: &name}}
	response, err := request.RequestWith(b.Context(), client)
	b.Must(err)
	b.Must(kerr.ErrorForCode(response.Topics[0].ErrorCode))
	b.awaitIdle()
}

// awaitIdle flushes the page cache, and waits for up to 2 s until the broker uses less than 10 % of a CPU.
func (b *broker) awaitIdle() {
	const interval = 100 * time.Millisecond
	for range 20 {
		before := b.cpuTime()
		unix.Sync()
		<-time.After(interval)
		if b.cpuTime()-before < interval/10 {
			return
		}
	}
}
