package main

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"flag"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/VictoriaMetrics/metrics"
	"github.com/nats-io/nats-server/v2/server"

	"felix/broker"
	"felix/perf/load"
)

// serveNATSCommand is the first argument with which the program runs itself as a NATS server.
const serveNATSCommand = "serve-nats"

// runChildIfRequested runs this process as a NATS server and exits, if the first argument requests that.
func runChildIfRequested() {
	if len(os.Args) < 2 || os.Args[1] != serveNATSCommand {
		return
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := serveNATS(ctx, parseServerFlags(os.Args[2:]))
	stop()
	if err != nil {
		log.Fatalf("compare %s: %v", serveNATSCommand, err)
	}
	os.Exit(0)
}

// natsConfig returns the configuration that runs this executable as a NATS server.
func natsConfig(syncAlways bool) load.ProcessConfig {
	return load.ProcessConfig{
		Command: []string{must(os.Executable()), serveNATSCommand},
		Args:    []string{fmt.Sprint("--sync-always=", syncAlways)},
	}
}

// serverFlags holds the flags that load.StartProcess passes to every broker, and the additional
// flags of serveNATS.
type serverFlags struct {
	dataDir, readyFile string
	clusterRoutes      string
	syncAlways         bool
}

func parseServerFlags(args []string) (s serverFlags) {
	flags := flag.NewFlagSet("server", flag.ExitOnError)
	flags.String("listen", "", "ignored; the server uses a free port")
	flags.String("admin", "", "ignored, like -listen")
	flags.StringVar(&s.dataDir, "data", "", "data directory")
	flags.StringVar(&s.readyFile, "ready-file", "", "file to write when clients can connect")
	flags.BoolVar(&s.syncAlways, "sync-always", false, "JetStream syncs before each acknowledgement")
	flags.StringVar(&s.clusterRoutes, "routes", "", "addresses of a cluster, this server's first")
	flags.Parse(args)
	return s
}

func (s serverFlags) caFile() string { return filepath.Join(s.dataDir, "cert.pem") }

// writeReadyFile tells the parent process that clients can connect.
func (s serverFlags) writeReadyFile(listen, admin string) error {
	return broker.ReadyInfo{Listen: listen, Admin: admin, CAFile: s.caFile(), PID: os.Getpid()}.WriteFile(s.readyFile)
}

// writeTestCertificate returns the loopback certificate of net/http/httptest, and writes it to
// caFile for the clients.
func (s serverFlags) writeTestCertificate() (tls.Certificate, error) {
	web := httptest.NewTLSServer(nil)
	defer web.Close()
	c := web.TLS.Certificates[0]
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Certificate[0]})
	return c, errors.Join(os.MkdirAll(s.dataDir, 0o700), os.WriteFile(s.caFile(), text, 0o600))
}

// serveNATS runs a NATS server with TLS and JetStream until ctx is cancelled. It exports its
// counters under felix's metric names, so that the same code reads both brokers.
func serveNATS(ctx context.Context, s serverFlags) error {
	certificate, err := s.writeTestCertificate()
	if err != nil {
		return err
	}
	options := &server.Options{
		ServerName: "peer", Host: "127.0.0.1", Port: server.RANDOM_PORT, NoSigs: true,
		TLS: true, TLSConfig: &tls.Config{Certificates: []tls.Certificate{certificate}, MinVersion: tls.VersionTLS13},
		JetStream: true, StoreDir: filepath.Join(s.dataDir, "store"), SyncAlways: s.syncAlways,
		JetStreamMaxMemory: 8 << 30, JetStreamMaxStore: 64 << 30,
		// The defaults would drop records or reject batches when all publishers share one stream.
		StreamMaxBufferedMsgs: 1 << 20, StreamMaxBufferedSize: 1 << 30,
		JetStreamLimits: server.JSLimitOpts{MaxBatchInflightPerStream: 1000},
	}
	if own, _, _ := strings.Cut(s.clusterRoutes, ","); own != "" {
		addr := netip.MustParseAddrPort(own)
		port := int(addr.Port())
		options.Host = addr.Addr().String()
		options.ServerName = fmt.Sprint("peer", port)
		options.Routes = server.RoutesFromStr("nats://" + strings.ReplaceAll(s.clusterRoutes, ",", ",nats://"))
		options.Cluster = server.ClusterOpts{
			Name: "three", Host: options.Host, Port: port, TLSConfig: options.TLSConfig.Clone(),
		}
		options.Cluster.TLSConfig.InsecureSkipVerify = true
	}
	ns, err := server.NewServer(options)
	if err != nil {
		return err
	}
	ns.Start()
	if !ns.ReadyForConnections(time.Minute) {
		return errors.New("nats-server is not ready after a minute")
	}
	for s.clusterRoutes != "" && ctx.Err() == nil &&
		(!ns.JetStreamIsCurrent() || ns.JetStreamIsLeader() && len(ns.JetStreamClusterPeers()) < 3) {
		<-time.After(10 * time.Millisecond)
	}
	admin := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		metrics.WriteProcessMetrics(w)
		if n, err := countRecords(ns); err == nil {
			fmt.Fprintf(w, "felix_publish_records_total %d\n", n)
		}
	}))
	defer admin.Close()
	if err := s.writeReadyFile(ns.Addr().String(), admin.URL); err != nil {
		return err
	}
	<-ctx.Done()
	ns.Shutdown()
	ns.WaitForShutdown()
	return nil
}

// countRecords returns the number of records in the server's JetStream streams or, if it has none,
// the number of messages that it has received.
func countRecords(ns *server.Server) (n uint64, err error) {
	js, err := ns.Jsz(&server.JSzOptions{Accounts: true, Streams: true, Limit: 1024})
	if err != nil {
		return 0, err
	}
	if js.Streams == 0 {
		v, err := ns.Varz(nil)
		if err != nil {
			return 0, err
		}
		return uint64(v.InMsgs), nil
	}
	for _, account := range js.AccountDetails {
		for _, stream := range account.Streams {
			n += stream.State.LastSeq // sequences start at 1 and are contiguous
		}
	}
	return n, nil
}
