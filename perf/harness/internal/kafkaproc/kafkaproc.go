// Package kafkaproc runs Apache Kafka brokers as child processes of a benchmark. It needs Java 17 or
// later and a directory with the broker's jars. Clients and replicas connect with TLS.
package kafkaproc

import (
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
	"strings"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/affinity/platform"
	"felix/perf/harness/internal/scenario"
)

// WriteCertificate writes a self-signed certificate and its key to one PEM file.
func WriteCertificate(r *scenario.Run) (file string, config *tls.Config) {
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

// settingsFormat configures a node with both KRaft roles. Socket buffers of -1 let the kernel tune them,
// which is faster than Kafka's defaults. Retention is checked every second, as in felix, and deleted
// segments free their disk space at once.
const settingsFormat = `process.roles=broker,controller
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

// startTimeout is how long the brokers may take to register with their controller.
const startTimeout = 3 * time.Minute

// A Cluster describes running Kafka brokers.
type Cluster struct {
	Addrs   []string
	PIDs    []int
	DataDir string      // has one subdirectory for each broker
	TLS     *tls.Config // for clients
}

// Start starts a cluster from the jars in libDir, and blocks until all brokers have joined it. The end of
// the scenario kills them. Start skips the scenario if libDir is empty.
func Start(r *scenario.Run, libDir string, brokers int) Cluster {
	if libDir == "" {
		r.Skipf("name the directory with Kafka's jars in -kafka-lib")
	}
	certificate, config := WriteCertificate(r)
	c := Cluster{DataDir: r.TempDir(), TLS: config}
	var addrs, voters []string
	for len(addrs) < 2*brokers {
		if addr := r.FreeAddr(); !slices.Contains(addrs, addr) {
			addrs = append(addrs, addr)
		}
	}
	c.Addrs = addrs[:brokers]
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
		r.Fatalf("start Kafka from %s: %v\n%s", libDir, cause, text)
	}
	java := func(options []string, args ...string) *exec.Cmd {
		classPath := []string{"-cp", filepath.Join(libDir, "*")}
		cmd := exec.CommandContext(r.Context(), "java", slices.Concat(options, classPath, args)...)
		cmd.Stdout, cmd.Stderr = output, output
		platform.SetParentDeathSignal(cmd, syscall.SIGKILL)
		return cmd
	}
	for id, addr := range c.Addrs {
		settings := filepath.Join(configDir, fmt.Sprint(id, ".properties"))
		text := fmt.Sprintf(settingsFormat, id, addr, controllers[id], strings.Join(voters, ","),
			certificate, filepath.Join(c.DataDir, fmt.Sprint(id)), brokers/2+1, brokers)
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
		c.PIDs = append(c.PIDs, server.Process.Pid)
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(c.Addrs...), kgo.DialTLSConfig(config), kgo.RequestRetries(0))
	r.Must(err)
	defer client.Close()
	_, ready := r.Poll(200*time.Millisecond, startTimeout, func() bool {
		response, err := kmsg.NewPtrMetadataRequest().RequestWith(r.Context(), client)
		return err == nil && len(response.Brokers) == brokers
	})
	if !ready {
		fail(fmt.Sprint("not ready after ", startTimeout))
	}
	return c
}
