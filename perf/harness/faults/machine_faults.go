package main

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"felix/broker"
	"felix/broker/health"
	"felix/client"
	"felix/perf/harness/internal/scenario"
)

// This file contains the faults of disks, machines and networks.

func injectSlowDisk(sc *scenario.Run) {
	a, b, _ := newThreeNodes(sc)
	device := b.runShell("truncate -s 1G image && mkfs.ext4 -q image && mount -o loop image data && mountpoint -d data")
	sc.Cleanup(func() { b.runShell("umount -l data") })
	sc.Cleanup(func() { b.stop(syscall.SIGKILL) })
	a.startAll()
	defer a.startLoad()()
	a.await("the baseline sync latency is known", 10*time.Second, func() bool {
		return a.fetchStatus("/v1/status").Brokers[1].Disk.BaselineSyncLatency > 0
	})
	a.allowedProblems[health.NodeDegraded] = "fx-2"
	sc.ThrottleWrites(b.broker.PID, strings.TrimSpace(device), 20)
	b.startFaultTimer()
	a.runRemediation(a.expectProblem(health.DiskSlow, "fx-2", 30*time.Second).SuggestedCommand)
	a.expectResolved(health.DiskSlow, 0)
}

// publishAtFixedRate publishes 20 records of size bytes per second to a stream, until stop is called.
func (n *node) publishAtFixedRate(stream string, size int) (stop func()) {
	c := n.dial("steady")
	n.startFaultTimer()
	return n.Repeat(50*time.Millisecond, func(ctx context.Context) { c.Publish(ctx, stream, make([]byte, size)) })
}

func fillDiskGradually(sc *scenario.Run) {
	n := newStandalone(sc)
	n.MountTmpfs(n.dataDir(), 2<<30)
	n.start()
	defer n.startLoad()()
	n.publishAtFixedRate("logs", 16<<10)
	p := n.expectProblem(health.DiskFilling, "fx-1", 30*time.Second)
	n.runRemediation(p.SuggestedCommand)
	if !strings.Contains(p.SuggestedCommand, " logs ") {
		sc.Errorf("suggested command names the wrong stream: %s", p.SuggestedCommand)
	}
	n.expectResolved(health.DiskFilling, 0)
}

func fillStandaloneDisk(sc *scenario.Run) {
	n := newStandalone(sc)
	n.MountTmpfs(n.dataDir(), 160<<20)
	n.start()
	defer n.startLoad()()
	n.allowedProblems[health.DiskFilling] = "fx-1"
	stop := n.publishAtFixedRate("logs", 2<<20)
	n.await("the disk is full", 0, func() bool { return n.fetchStatus("/v1/status").Brokers[0].Disk.Full })
	n.startFaultTimer()
	p := n.expectProblem(health.DiskFull, "fx-1", 0)
	n.expectReadyStatus(http.StatusOK)
	stop()
	n.runRemediation(p.SuggestedCommand)
	n.expectResolved(health.DiskFull, 0)
	n.runShell("felix pub logs again")
}

// fillReplicaDisk fills the disk of one of three brokers. The records that this broker cannot
// replicate must not be reported as corruption.
func fillReplicaDisk(sc *scenario.Run) {
	a, _, c := newThreeNodes(sc)
	c.MountTmpfs(c.dataDir(), 260<<20)
	a.startAll()
	defer a.startLoad()()
	a.allowedProblems[health.DiskFilling] = "fx-3"
	stop := a.publishAtFixedRate("logs", 512<<10)
	a.await("the disk is full", 0, func() bool { return a.fetchStatus("/v1/status").Brokers[2].Disk.Full })
	a.startFaultTimer()
	a.expectProblem(health.DiskFull, "fx-3", 0)
	stop()
	if p := a.expectProblem(health.UnderReplicated, "fx-3", time.Minute); !strings.Contains(p.Advice, "Free disk space") {
		sc.Errorf("unexpected advice: %s", p.Advice)
	}
	a.expectProblemOrder(health.DiskFull, health.UnderReplicated)
	a.runRemediation(a.findProblem(health.DiskFull).SuggestedCommand)
	a.expectResolved(health.DiskFull, 0)
	a.expectResolved(health.UnderReplicated, 0)
}

// corruptAndReadRecord changes one byte of the record "victim" on the node's disk, reads the
// record, and returns the read error.
func (n *node) corruptAndReadRecord() error {
	files, _ := filepath.Glob(filepath.Join(n.dataDir(), "lanes", "*", "*.seg"))
	for _, file := range files {
		content, _ := os.ReadFile(file)
		if at := bytes.Index(content, []byte("victim")); at >= 0 {
			n.runShell(fmt.Sprintf("printf V | dd of=%s bs=1 seek=%d conv=notrunc", file, at))
		}
	}
	n.startFaultTimer()
	_, err := n.dial("reader").ReadPage(n.Context(), "old", 0, 0, client.ReadOptions{})
	return err
}

func corruptStandaloneDisk(sc *scenario.Run) {
	n := newStandalone(sc)
	n.start()
	defer n.startLoad()()
	n.runShell("felix pub old victim intact --acks each")
	if n.corruptAndReadRecord() == nil {
		sc.Fatalf("reading a corrupt record succeeded")
	}
	p := n.expectProblem(health.DiskCorrupt, "fx-1", 0)
	n.stop(syscall.SIGTERM)
	if out, _ := n.shellCommand(p.SuggestedCommand).CombinedOutput(); !strings.Contains(string(out), "corrupt region") {
		sc.Errorf("suggested command does not report the corruption: %s", out)
	}
	n.start()
	n.runRemediation(lastBackquotedText(n.findProblem(p.Code).Evidence[0]))
	n.expectResolved(health.DiskCorrupt, 0)
}

func corruptReplica(sc *scenario.Run) {
	a, _, _ := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	a.runShell("felix pub old victim intact --acks each")
	var leader *node
	a.await("the leader is known", 0, func() bool {
		for _, n := range a.nodes {
			if s := a.fetchStatus("/v1/status?stream=old").Streams; len(s) > 0 && s[0].Shards[0].Broker == n.name {
				leader = n
			}
		}
		return leader != nil
	})
	leader.corruptAndReadRecord()
	a.runRemediation(a.expectProblem(health.DiskCorrupt, leader.name, 0).SuggestedCommand)
	a.expectResolved(health.DiskCorrupt, 30*time.Second)
	if got := a.runShell("felix sub old --until-end"); !strings.Contains(got, "victim") {
		sc.Errorf("record was not repaired: the stream contains %q", got)
	}
}

// restartWithEmptyDisk restarts a broker with an empty data directory, first with its old join
// token and then without a token.
func restartWithEmptyDisk(sc *scenario.Run) {
	a, _, c := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	a.allowedProblems[health.NodeDown] = "fx-3"
	for _, comeBack := range []func(){
		func() { c.shellCommand("felixd --config felix.yaml --join felix.join").Run() }, func() { c.start() },
	} {
		c.stop(syscall.SIGKILL)
		c.runShell("rm -r data")
		a.startFaultTimer()
		comeBack()
		p := a.expectProblem(health.DiskLost, "fx-3", 0)
		c.stop(syscall.SIGTERM)
		a.runRemediation(p.SuggestedCommand)
		c.runShell("rm -r data && mv " + a.homePath("felix.join") + " .")
		c.start("--join", "felix.join")
		a.expectResolved(health.DiskLost, 0)
		a.awaitStable()
	}
}

func stopBrokersUntilQuorumLoss(sc *scenario.Run) {
	a, b, c := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	// every broker loses its lanes eventually
	a.allowedProblems[health.NodeDown], a.allowedProblems[health.LeaderFlapping] = "", ""
	a.allowedProblems[health.NodeDegraded] = "fx-3"
	c.signal(syscall.SIGSTOP)
	a.startFaultTimer()
	a.expectProblem(health.NodeDown, "fx-3", 5*time.Second)
	b.expectProblem(health.UnderReplicated, "fx-3", time.Minute)
	b.expectProblemOrder(health.NodeDown, health.UnderReplicated)
	a.expectReadyStatus(http.StatusOK)

	b.stop(syscall.SIGKILL)
	a.startFaultTimer()
	p := a.expectProblem(health.NoQuorum, "no leader", 3*time.Second)
	a.expectProblemOrder(health.NodeDown, health.NoQuorum)
	a.expectReadyStatus(http.StatusServiceUnavailable)
	if !strings.Contains(p.Advice, "Bring back fx-2 or fx-3") {
		sc.Errorf("unexpected advice: %s", p.Advice)
	}
	b.start()
	c.signal(syscall.SIGCONT)
	a.runRemediation(p.SuggestedCommand)
	for _, code := range []health.Code{health.NodeDown, health.NoQuorum, health.UnderReplicated} {
		a.expectResolved(code, 0)
	}
}

func injectLeaderFlapping(sc *scenario.Run) {
	a, _, c := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	a.allowedProblems[health.NodeDown], a.allowedProblems[health.LeaderFlapping] = "fx-3", "fx-3"
	a.allowedProblems[health.NodeDegraded] = "fx-3"
	for i := range 3 {
		c.signal(syscall.SIGSTOP)
		a.startFaultTimer()
		a.await("other brokers take over", 0, func() bool {
			b := a.fetchStatus("/v1/status").Brokers[2]
			return b.RecentFailoverCount > i && b.UnreachableFor > 3
		})
		c.signal(syscall.SIGCONT)
		a.awaitStable()
	}
	p := a.expectProblem(health.LeaderFlapping, "fx-3", 0)
	a.await("the problem names its cause", 0,
		func() bool { return strings.Contains(a.findProblem(p.Code).Description, "no CPU") })
	a.runRemediation(p.SuggestedCommand)
	a.expectResolved(health.LeaderFlapping, 0)
}

func injectClockSkew(sc *scenario.Run) {
	a, b, c := newThreeNodes(sc)
	a.start()
	b.start("--join", b.createJoinToken())
	broker, err := broker.Start(sc.Context(), broker.Config{
		DataDir: c.dataDir(), Log: broker.LogConfig{SegmentBytes: 4 << 20},
		Cluster: broker.ClusterConfig{Name: c.name, Join: c.createJoinToken()},
		Now: func() time.Time {
			if _, err := os.Stat(c.homePath("ahead")); err == nil {
				return time.Now().Add(time.Hour)
			}
			return time.Now()
		},
	})
	a.Must(err)
	defer broker.Close()
	a.awaitStable()
	defer a.startLoad()()
	c.runShell(`printf '#!/bin/sh\n[ "$1" = makestep ] && rm ahead' > chronyc && chmod +x chronyc && touch ahead`)
	a.startFaultTimer()
	c.runRemediation(a.expectProblem(health.ClockSkew, "fx-3", 0).SuggestedCommand)
	a.expectResolved(health.ClockSkew, 0)
}

// writeCertificate gives the node a self-signed certificate with the given lifetime.
func (n *node) writeCertificate(lifetime time.Duration) {
	certificate, key, err := scenario.NewCertificate(lifetime)
	n.Must(err)
	for setting, text := range map[string][]byte{"tls_cert": certificate, "tls_key": key} {
		n.settings[setting] = n.homePath(setting)
		n.Must(os.WriteFile(n.homePath(setting), text, 0o600))
	}
}

func expireCertificate(sc *scenario.Run) {
	n := newStandalone(sc)
	n.writeCertificate(10 * 24 * time.Hour)
	n.startFaultTimer()
	n.start()
	defer n.startLoad()()
	if p := n.expectProblem(health.CertExpiring, "localhost", 0); p.Severity != health.SeveritySoon {
		sc.Errorf("unexpected severity: %v", p.Severity)
	}
	n.writeCertificate(10 * time.Second)
	n.runShell("felixd reload")
	n.await("the certificate expires", 0,
		func() bool { return strings.Contains(n.findProblem(health.CertExpiring).Description, "expired") })
	n.allowedProblems[health.ConfigNotApplied] = "has expired"
	n.startFaultTimer()
	p := n.expectProblem(health.CertExpiring, "expired", 0)
	n.expectReadyStatus(http.StatusServiceUnavailable)
	if n.shellCommand("felix doctor").Run() == nil || !strings.Contains(p.Advice, n.homePath("tls_cert")) {
		sc.Errorf("doctor succeeded, or the advice does not name the certificate file: %s", p.Advice)
	}
	n.writeCertificate(90 * 24 * time.Hour)
	n.runRemediation(p.SuggestedCommand)
	n.expectResolved(health.CertExpiring, 0)
}

func throttleCPU(sc *scenario.Run) {
	n := newStandalone(sc)
	n.start()
	defer n.startLoad()()
	n.runShell("felix stream create logs --memory")
	n.publishAtFixedRate("logs", 4<<20)
	sc.ThrottleCPU(n.broker.PID, 3)
	n.startFaultTimer()
	n.runRemediation(n.expectProblem(health.CPUStarved, "fx-1 is throttled", 0).SuggestedCommand)
	n.expectResolved(health.CPUStarved, 0)
}

func overflowUDPBuffer(sc *scenario.Run) {
	n := newStandalone(sc)
	before := n.runShell("sysctl -n net.core.rmem_max")
	defer n.runShell("sysctl -w net.core.rmem_max=" + before)
	n.runShell("sysctl -w net.core.rmem_max=212992") // the default of most distributions
	n.brokerCommand = append([]string{"setpriv", "--bounding-set", "-net_admin"}, n.brokerCommand...)
	n.start()
	defer n.startLoad()()
	c, err := net.Dial("udp", n.listenAddr(0))
	n.Must(err)
	defer c.Close()
	n.startFaultTimer()
	// send a burst while the broker is frozen
	defer n.Repeat(500*time.Millisecond, func(context.Context) {
		n.signal(syscall.SIGSTOP)
		defer n.signal(syscall.SIGCONT)
		for range 1000 {
			c.Write(make([]byte, 1200))
		}
	})()
	n.runRemediation(n.expectProblem(health.UDPDrops, "fx-1", 0).SuggestedCommand)
	n.expectResolved(health.UDPDrops, 0)
}

func blockUDP(sc *scenario.Run) {
	const inside = "FELIX_FAULTS_IN_NAMESPACE"
	if os.Getenv(inside) == "" {
		sc.Executable("felix") // the child process needs both programs
		cmd := exec.Command("/proc/self/exe", "-programs", filepath.Dir(sc.Executable("felixd")), sc.Name())
		cmd.Env, cmd.SysProcAttr = append(os.Environ(), inside+"=1"), &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
		out, err := cmd.CombinedOutput()
		sc.Logf("output from the network namespace:\n%s", out)
		if err != nil {
			sc.Errorf("%v", err)
		}
		return
	}
	n := newStandalone(sc)
	n.runShell("ip link set lo up")
	n.start()
	defer n.startLoad()()
	n.runShell("nft 'table inet filter { chain input { type filter hook input priority 0; " +
		"ip protocol udp udp sport != " + fmt.Sprint(n.basePort) + " drop; }; }'")
	n.runRemediation("! felix doctor")
	p := n.expectProblem(health.UDPBlocked, "fx-1", 0)
	n.runRemediation(p.SuggestedCommand)
	n.runShell(lastBackquotedText(p.Advice))
	n.expectResolved(health.UDPBlocked, 0)
}

func reloadInvalidConfig(sc *scenario.Run) {
	n := newStandalone(sc)
	n.start()
	defer n.startLoad()()
	n.settings["log_levle"] = "info"
	n.writeConfig()
	n.startFaultTimer()
	n.signal(syscall.SIGHUP)
	n.signal(syscall.SIGHUP)
	p := n.expectProblem(health.ConfigNotApplied, "fx-1", 0)
	if out, err := n.shellCommand(p.SuggestedCommand).CombinedOutput(); err == nil ||
		!strings.Contains(string(out), "mean log_level") {
		sc.Errorf("%v: %s", err, out)
	}
	delete(n.settings, "log_levle")
	n.writeConfig()
	n.runRemediation(lastBackquotedText(p.Advice))
	n.expectResolved(health.ConfigNotApplied, 0)

	n.settings["dev_shards"] = "2"
	n.writeConfig()
	n.runRemediation("felixd reload")
	if p := n.expectProblem(health.ConfigNotApplied, "dev_shards", 0); p.SuggestedCommand != "systemctl restart felixd" {
		sc.Errorf("unexpected command: %s", p.SuggestedCommand)
	}
	n.stop(syscall.SIGTERM)
	n.start()
	n.expectResolved(health.ConfigNotApplied, 0)
}
