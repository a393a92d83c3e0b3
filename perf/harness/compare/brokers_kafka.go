package main

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/affinity/platform"
	"felix/netio/sockets"
	"felix/perf/harness/internal/scenario"
)

var kafkaLib = flag.String("kafka-lib", "", "kafka, network/kafka, sustained: `directory` with the jars of Apache Kafka")

// writeCertificate writes a self-signed certificate and its key to one PEM file.
func (r run) writeCertificate(ips ...net.IP) (file string, config *tls.Config) {
	certificatePEM, keyPEM, err := scenario.NewCertificate(365*24*time.Hour, ips...)
	r.Must(err)
	file = filepath.Join(r.TempDir(), "broker.pem")
	r.Must(os.WriteFile(file, slices.Concat(certificatePEM, keyPEM), 0o600))
	config = &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(certificatePEM)
	return file, config
}

// kafkaSettingsFormat configures a node with both KRaft roles. Socket buffers of -1 let the kernel tune them,
// which is faster than Kafka's defaults. Retention is checked every second, as in felix, and deleted
// segments free their disk space at once.
const kafkaSettingsFormat = `process.roles=broker,controller
node.id=%[1]d
listeners=SSL://%[2]s,CONTROLLER://%[3]s
controller.quorum.voters=%[4]s
controller.listener.names=CONTROLLER
inter.broker.listener.name=SSL
listener.security.protocol.map=SSL:SSL,CONTROLLER:PLAINTEXT
ssl.keystore.type=PEM
ssl.keystore.location=%[5]s
ssl.truststore.type=PEM
ssl.truststore.location=%[5]s
log.dirs=%[6]s
min.insync.replicas=%[7]d
transaction.state.log.min.isr=%[7]d
transaction.state.log.replication.factor=%[8]d
socket.send.buffer.bytes=-1
socket.receive.buffer.bytes=-1
replica.socket.receive.buffer.bytes=-1
log.segment.delete.delay.ms=0
log.initial.task.delay.ms=1000
log.retention.check.interval.ms=1000
`

// jvmOptions are the options of Kafka's start script, with a larger heap.
var jvmOptions = []string{
	"-server", "-Xms2g", "-Xmx2g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20", "-XX:InitiatingHeapOccupancyPercent=35",
	"-XX:+ExplicitGCInvokesConcurrent", "-XX:MaxInlineLevel=15",
}

// kafkaStartTimeout is how long the brokers may take to register with their controller.
const kafkaStartTimeout = 3 * time.Minute

// startKafka starts Apache Kafka with the installed Java, and blocks until all brokers have joined the cluster.
// Clients and replicas connect with TLS. Without -kafka-lib, it skips the current scope.
func (r run) startKafka(brokers int) deployment {
	r.requireKafka()
	var addrs []string
	for len(addrs) < 2*brokers {
		if addr := r.FreeAddr(); !slices.Contains(addrs, addr) {
			addrs = append(addrs, addr)
		}
	}
	dataDir := r.TempDir()
	var nodes []kafkaNode
	for id := range brokers {
		nodes = append(nodes, kafkaNode{
			addr: addrs[id], controllerAddr: addrs[brokers+id], dataDir: filepath.Join(dataDir, fmt.Sprint(id)),
			java: []string{"java"},
		})
	}
	d := r.startKafkaNodes(nodes, sockets.OS)
	d.dataDir = dataDir
	return d
}

func (r run) requireKafka() {
	if *kafkaLib == "" {
		r.Skipf("name the directory with Kafka's jars in -kafka-lib")
	}
}

// A kafkaNode describes where a broker of Apache Kafka runs.
type kafkaNode struct {
	addr, controllerAddr string
	dataDir              string
	java                 []string // the command that starts a JVM there
}

// startKafkaNodes is like startKafka for the given nodes, which clients reach from clientNetwork.
func (r run) startKafkaNodes(nodes []kafkaNode, clientNetwork sockets.Network) deployment {
	brokers := len(nodes)
	var addrs, voters []string
	var ips []net.IP
	for id, n := range nodes {
		addrs = append(addrs, n.addr)
		voters = append(voters, fmt.Sprintf("%d@%s", id, n.controllerAddr))
		ips = append(ips, netip.MustParseAddrPort(n.addr).Addr().AsSlice())
	}
	certificate, config := r.writeCertificate(ips...)
	d := deployment{kafka: kafkaEndpoint{addrs[0], config, clientNetwork}}
	configDir := r.TempDir()
	output, err := os.Create(filepath.Join(configDir, "output"))
	r.Must(err)
	defer output.Close()
	fail := func(cause any) {
		text, _ := os.ReadFile(output.Name())
		r.Fatalf("start Kafka from %s: %v\n%s", *kafkaLib, cause, text)
	}
	java := func(n kafkaNode, options []string, args ...string) *exec.Cmd {
		classPath := []string{"-cp", filepath.Join(*kafkaLib, "*")}
		cmd := exec.CommandContext(r.Context(), n.java[0], slices.Concat(n.java[1:], options, classPath, args)...)
		cmd.Stdout, cmd.Stderr = output, output
		platform.SetParentDeathSignal(cmd, syscall.SIGKILL)
		return cmd
	}
	for id, n := range nodes {
		settings := filepath.Join(configDir, fmt.Sprint(id, ".properties"))
		text := fmt.Sprintf(kafkaSettingsFormat, id, n.addr, n.controllerAddr, strings.Join(voters, ","),
			certificate, n.dataDir, brokers/2+1, brokers)
		r.Must(os.WriteFile(settings, []byte(text), 0o600))
		format := java(n, []string{"-XX:TieredStopAtLevel=1"}, "kafka.tools.StorageTool", "format",
			"--cluster-id", "ZmVsaXgtYmVuY2htYXJrcw", "--config", settings)
		if err := format.Run(); err != nil {
			fail(err)
		}
	}
	for id, n := range nodes {
		server := java(n, jvmOptions, "kafka.Kafka", filepath.Join(configDir, fmt.Sprint(id, ".properties")))
		d.pids = append(d.pids, r.Spawn(server).Pid)
	}
	client := d.kafka.newClient(kgo.SeedBrokers(addrs...), kgo.RequestRetries(0))
	defer client.Close()
	_, ready := r.Poll(200*time.Millisecond, kafkaStartTimeout, func() bool {
		response, err := kmsg.NewPtrMetadataRequest().RequestWith(r.Context(), client)
		return err == nil && len(response.Brokers) == brokers
	})
	if !ready {
		fail(fmt.Sprint("not ready after ", kafkaStartTimeout))
	}
	return d
}
