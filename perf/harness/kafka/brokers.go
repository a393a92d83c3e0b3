package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"golang.org/x/sys/unix"

	"felix/perf/load"
)

// A broker is a running felix or Kafka process.
type broker struct {
	run
	addr       string
	pid        int
	tls        *tls.Config
	felix      *load.Process // nil for Kafka
	topicCount int
}

// writeCertificate writes a self-signed certificate and its key to one PEM file.
func (r run) writeCertificate() (file string, config *tls.Config) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	r.Must(err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), DNSNames: []string{"localhost"}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(1, 0, 0),
	}
	template.Subject.CommonName = "localhost"
	certificateDER, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	r.Must(err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	r.Must(err)
	certificatePEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificateDER})
	keyPEM := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER})
	file = filepath.Join(r.TempDir(), "broker.pem")
	r.Must(os.WriteFile(file, slices.Concat(certificatePEM, keyPEM), 0o600))
	config = &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(certificatePEM)
	return file, config
}

func (r run) startFelix() *broker {
	file, config := r.writeCertificate()
	args := []string{"--kafka-listen", "127.0.0.1:0", "--tls-cert", file, "--tls-key", file}
	process := r.StartNode(load.ProcessConfig{Args: args}).Process()
	r.Logf("felix has the admin listener %s", process.Admin)
	return &broker{run: r, addr: process.Kafka, pid: process.PID, tls: config, felix: process}
}

// kafkaSettings configures one node with both KRaft roles. Socket buffers of -1 let the kernel tune them,
// which is faster than Kafka's default of 100 KiB. Deleted topics free their disk space at once.
const kafkaSettings = `process.roles=broker,controller
node.id=1
listeners=SSL://%[1]s,CONTROLLER://%[2]s
controller.quorum.voters=1@%[2]s
controller.listener.names=CONTROLLER
inter.broker.listener.name=SSL
listener.security.protocol.map=SSL:SSL,CONTROLLER:PLAINTEXT
ssl.keystore.type=PEM
ssl.keystore.location=%[3]s
ssl.truststore.type=PEM
ssl.truststore.location=%[3]s
log.dirs=%[4]s
socket.send.buffer.bytes=-1
socket.receive.buffer.bytes=-1
log.segment.delete.delay.ms=0
`

// kafkaJVMOptions are the options of Kafka's start script, with a larger heap.
var kafkaJVMOptions = []string{
	"-server", "-Xms2g", "-Xmx2g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35",
	"-XX:+ExplicitGCInvokesConcurrent", "-XX:MaxInlineLevel=15",
}

func (r run) startKafka() *broker {
	if *kafkaLib == "" {
		r.Skipf("name the directory with Kafka's jars in -kafka-lib")
	}
	file, config := r.writeCertificate()
	b := &broker{run: r, addr: r.FreeAddr(), tls: config}
	dir := r.TempDir()
	settings := filepath.Join(dir, "server.properties")
	text := fmt.Sprintf(kafkaSettings, b.addr, r.FreeAddr(), file, filepath.Join(dir, "data"))
	r.Must(os.WriteFile(settings, []byte(text), 0o600))
	java := func(args ...string) *exec.Cmd {
		classPath := []string{"-cp", filepath.Join(*kafkaLib, "*")}
		return exec.CommandContext(r.Context(), "java", slices.Concat(kafkaJVMOptions, classPath, args)...)
	}
	format := java("kafka.tools.StorageTool", "format", "--cluster-id", "ZmVsaXgtYmVuY2htYXJrcw", "--config", settings)
	if output, err := format.CombinedOutput(); err != nil {
		r.Fatalf("format Kafka's directory: %v\n%s", err, output)
	}
	server := java("kafka.Kafka", settings)
	r.Must(server.Start())
	r.Cleanup(func() { server.Wait() }) // the end of the scenario's context has killed it
	b.pid = server.Process.Pid
	ctx, cancel := context.WithTimeout(r.Context(), 2*time.Minute)
	defer cancel()
	client := b.newClient()
	defer client.Close()
	for client.Ping(ctx) != nil {
		if ctx.Err() != nil {
			r.Fatalf("Kafka did not start with these settings:\n%s", text)
		}
		<-time.After(200 * time.Millisecond)
	}
	return b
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

// createTopic creates a topic with -partitions partitions, writes a record to each, and returns its name.
func (b *broker) createTopic(fsync bool) string {
	b.topicCount++
	name := fmt.Sprint("topic-", b.topicCount)
	client := b.newClient(kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.UnknownTopicRetries(-1))
	defer client.Close()
	if b.felix != nil {
		config := load.DefaultConfig(load.ScenarioPublish)
		config.Shards, config.Durability = *partitions, durability(fsync)
		b.Must(b.felix.FelixTarget().CreateStream(b.Context(), name, config))
	} else {
		topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: int32(*partitions), ReplicationFactor: 1}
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
	for partition := range int32(*partitions) {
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
		before := b.CPUTime(b.pid)
		unix.Sync()
		<-time.After(interval)
		if b.CPUTime(b.pid)-before < interval/10 {
			return
		}
	}
}
