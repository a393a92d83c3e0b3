package main

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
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

// limitWithCgroup moves the broker into a new cgroup and sets a limit. v1 and v2 give that limit as
// "FILE VALUE" for cgroup v1 and v2.
func (n *node) limitWithCgroup(controller, v1, v2 string) {
	root, limit := "/sys/fs/cgroup/"+controller, v1
	if _, err := os.Stat(root); err != nil {
		root, limit = "/sys/fs/cgroup", v2
		n.run("echo +cpu +io > /sys/fs/cgroup/cgroup.subtree_control")
	}
	dir := filepath.Join(root, filepath.Base(n.dir))
	n.Must(os.Mkdir(dir, 0o755))
	n.Cleanup(func() { n.stop(syscall.SIGKILL); os.Remove(dir) })
	file, value, _ := strings.Cut(limit, " ")
	n.run(fmt.Sprintf("cd %s && echo %s > %s && echo %d > cgroup.procs", dir, value, file, n.ready.PID))
	n.startTimer()
}

func slowDisk(sc *scenario.Run) {
	a, b, _ := newThreeNodes(sc)
	device := b.run("truncate -s 1G image && mkfs.ext4 -q image && mount -o loop image data && mountpoint -d data")
	sc.Cleanup(func() { b.run("umount -l data") })
	a.startAll()
	defer a.startLoad()()
	a.await("the baseline sync latency is known", 10*time.Second, func() bool {
		return a.status("/v1/status").Brokers[1].Disk.BaselineSyncLatency > 0
	})
	device = strings.TrimSpace(device)
	b.limitWithCgroup("blkio", "blkio.throttle.write_iops_device "+device+" 20", "io.max "+device+" wiops=20")
	a.remediate(a.expectProblem(health.DiskSlow, "fx-2", 30*time.Second).SuggestedCommand)
	a.expectResolved(health.DiskSlow, 0)
}

// publishSteadily publishes 20 records of size bytes per second to a stream, until stop is called.
func (n *node) publishSteadily(stream string, size int) (stop func()) {
	c := n.dial("steady")
	n.startTimer()
	return n.every(50*time.Millisecond, func(ctx context.Context) { c.Publish(ctx, stream, make([]byte, size)) })
}

func fillingDisk(sc *scenario.Run) {
	n := newStandalone(sc)
	n.mountTmpfs(n.dataDir(), "2g")
	n.start()
	defer n.startLoad()()
	n.publishSteadily("logs", 16<<10)
	p := n.expectProblem(health.DiskFilling, "fx-1", 30*time.Second)
	n.remediate(p.SuggestedCommand)
	if !strings.Contains(p.SuggestedCommand, " logs ") {
		sc.Errorf("suggested command names the wrong stream: %s", p.SuggestedCommand)
	}
	n.expectResolved(health.DiskFilling, 0)
}

func fullDisk(sc *scenario.Run) {
	n := newStandalone(sc)
	n.mountTmpfs(n.dataDir(), "160m")
	n.start()
	defer n.startLoad()()
	n.allowed[health.DiskFilling] = "fx-1"
	stop := n.publishSteadily("logs", 2<<20)
	n.await("the disk is full", 0, func() bool { return n.status("/v1/status").Brokers[0].Disk.Full })
	n.startTimer()
	p := n.expectProblem(health.DiskFull, "fx-1", 0)
	n.expectReadyStatus(http.StatusOK)
	stop()
	n.remediate(p.SuggestedCommand)
	n.expectResolved(health.DiskFull, 0)
	n.run("felix pub logs again")
}

// fullReplica fills the disk of one of three brokers. The records that this broker cannot replicate
// must not be reported as corruption.
func fullReplica(sc *scenario.Run) {
	a, _, c := newThreeNodes(sc)
	c.mountTmpfs(c.dataDir(), "260m")
	a.startAll()
	defer a.startLoad()()
	a.allowed[health.DiskFilling] = "fx-3"
	stop := a.publishSteadily("logs", 512<<10)
	a.await("the disk is full", 0, func() bool { return a.status("/v1/status").Brokers[2].Disk.Full })
	a.startTimer()
	a.expectProblem(health.DiskFull, "fx-3", 0)
	stop()
	if p := a.expectProblem(health.UnderReplicated, "fx-3", time.Minute); !strings.Contains(p.Advice, "Free disk space") {
		sc.Errorf("unexpected advice: %s", p.Advice)
	}
	a.expectOrder(health.DiskFull, health.UnderReplicated)
	a.remediate(a.problem(health.DiskFull).SuggestedCommand)
	a.expectResolved(health.DiskFull, 0)
	a.expectResolved(health.UnderReplicated, 0)
}

// corruptAndRead changes one byte of the record "victim" on the node's disk, reads the record, and
// returns the read error.
func (n *node) corruptAndRead() error {
	files, _ := filepath.Glob(filepath.Join(n.dataDir(), "lanes", "*", "*.seg"))
	for _, file := range files {
		content, _ := os.ReadFile(file)
		if at := bytes.Index(content, []byte("victim")); at >= 0 {
			n.run(fmt.Sprintf("printf V | dd of=%s bs=1 seek=%d conv=notrunc", file, at))
		}
	}
	n.startTimer()
	_, err := n.dial("reader").ReadPage(n.Context(), "old", 0, 0, client.ReadOptions{})
	return err
}

func corruptDisk(sc *scenario.Run) {
	n := newStandalone(sc)
	n.start()
	defer n.startLoad()()
	n.run("felix pub old victim intact --acks each")
	if n.corruptAndRead() == nil {
		sc.Fatalf("reading a corrupt record succeeded")
	}
	p := n.expectProblem(health.DiskCorrupt, "fx-1", 0)
	n.stop(syscall.SIGTERM)
	if out, _ := n.shell(p.SuggestedCommand).CombinedOutput(); !strings.Contains(string(out), "corrupt region") {
		sc.Errorf("suggested command does not report the corruption: %s", out)
	}
	n.start()
	n.remediate(lastQuoted(n.problem(p.Code).Evidence[0]))
	n.expectResolved(health.DiskCorrupt, 0)
}

func corruptReplica(sc *scenario.Run) {
	a, _, _ := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	a.run("felix pub old victim intact --acks each")
	var leader *node
	a.await("the leader is known", 0, func() bool {
		for _, n := range a.nodes {
			if s := a.status("/v1/status?stream=old").Streams; len(s) > 0 && s[0].Shards[0].Broker == n.name {
				leader = n
			}
		}
		return leader != nil
	})
	leader.corruptAndRead()
	a.remediate(a.expectProblem(health.DiskCorrupt, leader.name, 0).SuggestedCommand)
	a.expectResolved(health.DiskCorrupt, 30*time.Second)
	if got := a.run("felix sub old --until-end"); !strings.Contains(got, "victim") {
		sc.Errorf("record was not repaired: the stream contains %q", got)
	}
}

// lostDisk restarts a broker with an empty data directory, first with its old join token and then
// without a token.
func lostDisk(sc *scenario.Run) {
	a, _, c := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	a.allowed[health.NodeDown] = "fx-3"
	for _, comeBack := range []func(){
		func() { c.shell("felixd --config felix.yaml --join felix.join").Run() }, func() { c.start() },
	} {
		c.stop(syscall.SIGKILL)
		c.run("rm -r data")
		a.startTimer()
		comeBack()
		p := a.expectProblem(health.DiskLost, "fx-3", 0)
		c.stop(syscall.SIGTERM)
		a.remediate(p.SuggestedCommand)
		c.run("rm -r data && mv " + a.file("felix.join") + " .")
		c.start("--join", "felix.join")
		a.expectResolved(health.DiskLost, 0)
		a.awaitStable()
	}
}

func brokersDown(sc *scenario.Run) {
	a, b, c := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	// every broker loses its lanes eventually
	a.allowed[health.NodeDown], a.allowed[health.LeaderFlapping] = "", ""
	c.signal(syscall.SIGSTOP)
	a.startTimer()
	a.expectProblem(health.NodeDown, "fx-3", 5*time.Second)
	b.expectProblem(health.UnderReplicated, "fx-3", time.Minute)
	b.expectOrder(health.NodeDown, health.UnderReplicated)
	a.expectReadyStatus(http.StatusOK)

	b.stop(syscall.SIGKILL)
	a.startTimer()
	p := a.expectProblem(health.NoQuorum, "no leader", 3*time.Second)
	a.expectOrder(health.NodeDown, health.NoQuorum)
	a.expectReadyStatus(http.StatusServiceUnavailable)
	if !strings.Contains(p.Advice, "Bring back fx-2 or fx-3") {
		sc.Errorf("unexpected advice: %s", p.Advice)
	}
	b.start()
	c.signal(syscall.SIGCONT)
	a.remediate(p.SuggestedCommand)
	for _, code := range []health.Code{health.NodeDown, health.NoQuorum, health.UnderReplicated} {
		a.expectResolved(code, 0)
	}
}

func flappingLeader(sc *scenario.Run) {
	a, _, c := newThreeNodes(sc)
	a.startAll()
	defer a.startLoad()()
	a.allowed[health.NodeDown], a.allowed[health.LeaderFlapping] = "fx-3", "fx-3"
	for i := range 3 {
		c.signal(syscall.SIGSTOP)
		a.startTimer()
		a.await("other brokers take over", 0, func() bool {
			b := a.status("/v1/status").Brokers[2]
			return b.RecentFailoverCount > i && b.UnreachableFor > 3
		})
		c.signal(syscall.SIGCONT)
		a.awaitStable()
	}
	p := a.expectProblem(health.LeaderFlapping, "fx-3", 0)
	a.await("the problem names its cause", 0, func() bool { return strings.Contains(a.problem(p.Code).Description, "no CPU") })
	a.remediate(p.SuggestedCommand)
	a.expectResolved(health.LeaderFlapping, 0)
}

func clockSkew(sc *scenario.Run) {
	a, b, c := newThreeNodes(sc)
	a.start()
	b.start("--join", b.invite())
	broker, err := broker.Start(sc.Context(), broker.Config{
		DataDir: c.dataDir(), Log: broker.LogConfig{SegmentBytes: 4 << 20}, Cluster: broker.ClusterConfig{Name: c.name, Join: c.invite()},
		Now: func() time.Time {
			if _, err := os.Stat(c.file("ahead")); err == nil {
				return time.Now().Add(time.Hour)
			}
			return time.Now()
		},
	})
	a.Must(err)
	defer broker.Close()
	a.awaitStable()
	defer a.startLoad()()
	c.run(`printf '#!/bin/sh\n[ "$1" = makestep ] && rm ahead' > chronyc && chmod +x chronyc && touch ahead`)
	a.startTimer()
	c.remediate(a.expectProblem(health.ClockSkew, "fx-3", 0).SuggestedCommand)
	a.expectResolved(health.ClockSkew, 0)
}

// writeCertificate gives the node a self-signed certificate with the given lifetime.
func (n *node) writeCertificate(lifetime time.Duration) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	n.Must(err)
	leaf := &x509.Certificate{
		DNSNames: []string{"localhost"}, IPAddresses: []net.IP{{127, 0, 0, 1}}, NotAfter: time.Now().Add(lifetime),
	}
	cert, err := x509.CreateCertificate(rand.Reader, leaf, leaf, key.Public(), key)
	n.Must(err)
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	n.Must(err)
	for setting, block := range map[string]*pem.Block{
		"tls_cert": {Type: "CERTIFICATE", Bytes: cert}, "tls_key": {Type: "PRIVATE KEY", Bytes: secret},
	} {
		n.settings[setting] = n.file(setting)
		n.Must(os.WriteFile(n.file(setting), pem.EncodeToMemory(block), 0o600))
	}
}

func expiringCertificate(sc *scenario.Run) {
	n := newStandalone(sc)
	n.writeCertificate(10 * 24 * time.Hour)
	n.startTimer()
	n.start()
	defer n.startLoad()()
	if p := n.expectProblem(health.CertExpiring, "localhost", 0); p.Severity != health.SeveritySoon {
		sc.Errorf("unexpected severity: %v", p.Severity)
	}
	n.writeCertificate(10 * time.Second)
	n.run("felixd reload")
	n.await("the certificate expires", 0, func() bool { return strings.Contains(n.problem(health.CertExpiring).Description, "expired") })
	n.allowed[health.ConfigNotApplied] = "has expired"
	n.startTimer()
	p := n.expectProblem(health.CertExpiring, "expired", 0)
	n.expectReadyStatus(http.StatusServiceUnavailable)
	if n.shell("felix doctor").Run() == nil || !strings.Contains(p.Advice, n.file("tls_cert")) {
		sc.Errorf("doctor succeeded, or the advice does not name the certificate file: %s", p.Advice)
	}
	n.writeCertificate(90 * 24 * time.Hour)
	n.remediate(p.SuggestedCommand)
	n.expectResolved(health.CertExpiring, 0)
}

func throttledCPU(sc *scenario.Run) {
	n := newStandalone(sc)
	n.start()
	defer n.startLoad()()
	n.run("felix stream create logs --memory")
	n.publishSteadily("logs", 4<<20)
	n.limitWithCgroup("cpu", "cpu.cfs_quota_us 3000", "cpu.max 3000")
	n.remediate(n.expectProblem(health.CPUStarved, "fx-1 is throttled", 0).SuggestedCommand)
	n.expectResolved(health.CPUStarved, 0)
}

func droppedDatagrams(sc *scenario.Run) {
	n := newStandalone(sc)
	before := n.run("sysctl -n net.core.rmem_max")
	defer n.run("sysctl -w net.core.rmem_max=" + before)
	n.run("sysctl -w net.core.rmem_max=212992") // the default of most distributions
	n.command = append([]string{"setpriv", "--bounding-set", "-net_admin"}, n.command...)
	n.start()
	defer n.startLoad()()
	c, err := net.Dial("udp", n.addr(0))
	n.Must(err)
	defer c.Close()
	n.startTimer()
	// send a burst while the broker is frozen
	defer n.every(500*time.Millisecond, func(context.Context) {
		n.signal(syscall.SIGSTOP)
		defer n.signal(syscall.SIGCONT)
		for range 1000 {
			c.Write(make([]byte, 1200))
		}
	})()
	n.remediate(n.expectProblem(health.UDPDrops, "fx-1", 0).SuggestedCommand)
	n.expectResolved(health.UDPDrops, 0)
}

func blockedDatagrams(sc *scenario.Run) {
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
	n.run("ip link set lo up")
	n.start()
	defer n.startLoad()()
	n.run("nft 'table inet filter { chain input { type filter hook input priority 0; " +
		"ip protocol udp udp sport != " + fmt.Sprint(n.port) + " drop; }; }'")
	n.remediate("felix doctor")
	p := n.expectProblem(health.UDPBlocked, "fx-1", 0)
	n.remediate(p.SuggestedCommand)
	n.run(lastQuoted(p.Advice))
	n.expectResolved(health.UDPBlocked, 0)
}

func brokenConfiguration(sc *scenario.Run) {
	n := newStandalone(sc)
	n.start()
	defer n.startLoad()()
	n.settings["log_levle"] = "info"
	n.writeConfig()
	n.startTimer()
	n.signal(syscall.SIGHUP)
	n.signal(syscall.SIGHUP)
	p := n.expectProblem(health.ConfigNotApplied, "fx-1", 0)
	if out, err := n.shell(p.SuggestedCommand).CombinedOutput(); err == nil || !strings.Contains(string(out), "mean log_level") {
		sc.Errorf("%v: %s", err, out)
	}
	delete(n.settings, "log_levle")
	n.writeConfig()
	n.remediate(lastQuoted(p.Advice))
	n.expectResolved(health.ConfigNotApplied, 0)

	n.settings["dev_shards"] = "2"
	n.writeConfig()
	n.remediate("felixd reload")
	if p := n.expectProblem(health.ConfigNotApplied, "dev_shards", 0); p.SuggestedCommand != "systemctl restart felixd" {
		sc.Errorf("unexpected command: %s", p.SuggestedCommand)
	}
	n.stop(syscall.SIGTERM)
	n.start()
	n.expectResolved(health.ConfigNotApplied, 0)
}
