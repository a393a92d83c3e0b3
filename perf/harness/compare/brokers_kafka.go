package main

import (
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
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
	"felix/perf/harness/internal/scenario"
)

var kafkaLib = flag.String("kafka-lib", "", "kafka, sustained: `directory` with the jars of Apache Kafka")

// writeCertificate writes a self-signed certificate and its key to one PEM file.
func (r run) writeCertificate() (file string, config *tls.Config) {
	certificatePEM, keyPEM, err := scenario.NewCertificate(365 * 24 * time.Hour)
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

// startKafka starts Apache Kafka with Java 17 or later, and blocks until all brokers have joined the cluster.
// Clients and replicas connect with TLS. Without -kafka-lib, it skips the current scope.
func (r run) startKafka(brokers int) deployment {
	if *kafkaLib == "" {
		r.Skipf("name the directory with Kafka's jars in -kafka-lib")
	}
	certificate, config := r.writeCertificate()
	var addrs, voters []string
	for len(addrs) < 2*brokers {
		if addr := r.FreeAddr(); !slices.Contains(addrs, addr) {
			addrs = append(addrs, addr)
		}
	}
	d := deployment{dataDir: r.TempDir(), kafka: kafkaEndpoint{addrs[0], config}}
	controllers := addrs[brokers:]
	for id, addr := range controllers {
		voters = append(voters, fmt.Sprintf("%d@%s", id, addr))
	}
	configDir := r.TempDir()
	output, err := os.Create(filepath.Join(configDir, "output"))
	r.Must(err)
	defer output.Close()
	fail := func(cause any) {
		text, _ := os.ReadFile(output.Name())
		r.Fatalf("start Kafka from %s: %v\n%s", *kafkaLib, cause, text)
	}
	java := func(options []string, args ...string) *exec.Cmd {
		classPath := []string{"-cp", filepath.Join(*kafkaLib, "*")}
		cmd := exec.CommandContext(r.Context(), "java", slices.Concat(options, classPath, args)...)
		cmd.Stdout, cmd.Stderr = output, output
		platform.SetParentDeathSignal(cmd, syscall.SIGKILL)
		return cmd
	}
	for id, addr := range addrs[:brokers] {
		settings := filepath.Join(configDir, fmt.Sprint(id, ".properties"))
		text := fmt.Sprintf(kafkaSettingsFormat, id, addr, controllers[id], strings.Join(voters, ","),
			certificate, filepath.Join(d.dataDir, fmt.Sprint(id)), brokers/2+1, brokers)
		r.Must(os.WriteFile(settings, []byte(text), 0o600))
		format := java([]string{"-XX:TieredStopAtLevel=1"}, "kafka.tools.StorageTool", "format",
			"--cluster-id", "ZmVsaXgtYmVuY2htYXJrcw", "--config", settings)
		if err := format.Run(); err != nil {
			fail(err)
		}
	}
	for id := range brokers {
		server := java(jvmOptions, "kafka.Kafka", filepath.Join(configDir, fmt.Sprint(id, ".properties")))
		r.Must(server.Start())
		r.Cleanup(func() { server.Wait() }) // the end of the scenario's context has killed it
		d.pids = append(d.pids, server.Process.Pid)
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(addrs[:brokers]...), kgo.DialTLSConfig(config), kgo.RequestRetries(0))
	r.Must(err)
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
