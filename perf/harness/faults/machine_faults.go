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

// This file is the faults of disks, machines and links.

// confine puts the broker into a cgroup of its own with a limit, given as "FILE VALUE" for both versions.
func (n *node) confine(controller, v1, v2 string) {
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
	n.mark()
}

func slowDisk(sc *scenario.Run) {
	a, b, _ := three(sc)
	device := b.run("truncate -s 1G image && mkfs.ext4 -q image && mount -o loop image data && mountpoint -d data")
	sc.Cleanup(func() { b.run("umount -l data") })
	a.startAll()
	defer a.load()()
	a.await("the usual sync is known", 10*time.Second, func() bool {
		return a.status("/v1/status").Brokers[1].Disk.BaselineSync > 0
	})
	device = strings.TrimSpace(device)
	b.confine("blkio", "blkio.throttle.write_iops_device "+device+" 20", "io.max "+device+" wiops=20")
	a.obey(a.expect(health.DiskSlow, "fx-2", 30*time.Second).Command)
	a.gone(health.DiskSlow, 0)
}

// pour publishes records of a size to a stream, 20 a second.
func (n *node) pour(stream string, size int) (stop func()) {
	c := n.dial("pouring")
	n.mark()
	return n.every(50*time.Millisecond, func(ctx context.Context) { c.Publish(ctx, stream, make([]byte, size)) })
}

func fillingDisk(sc *scenario.Run) {
	n := alone(sc)
	n.mountMemory(n.data(), "2g")
	n.start()
	defer n.load()()
	n.pour("logs", 16<<10)
	p := n.expect(health.DiskFilling, "fx-1", 30*time.Second)
	if n.obey(p.Command); !strings.Contains(p.Command, " logs ") {
		sc.Errorf("it names another stream")
	}
	n.gone(health.DiskFilling, 0)
}

func fullDisk(sc *scenario.Run) {
	n := alone(sc)
	n.mountMemory(n.data(), "160m")
	n.start()
	defer n.load()()
	n.allowed[health.DiskFilling] = "fx-1"
	stop := n.pour("logs", 2<<20)
	n.await("the disk is full", 0, func() bool { return n.status("/v1/status").Brokers[0].Disk.Full })
	n.mark()
	p := n.expect(health.DiskFull, "fx-1", 0)
	n.wantReady(http.StatusOK)
	stop()
	n.obey(p.Command)
	n.gone(health.DiskFull, 0)
	n.run("felix pub logs again")
}

// fullCopy fills the disk of one broker of three. The records that it cannot fetch are no damage.
func fullCopy(sc *scenario.Run) {
	a, _, c := three(sc)
	c.mountMemory(c.data(), "260m")
	a.startAll()
	defer a.load()()
	a.allowed[health.DiskFilling] = "fx-3"
	stop := a.pour("logs", 512<<10)
	a.await("the disk is full", 0, func() bool { return a.status("/v1/status").Brokers[2].Disk.Full })
	a.mark()
	a.expect(health.DiskFull, "fx-3", 0)
	stop()
	if p := a.expect(health.UnderReplicated, "fx-3", time.Minute); !strings.Contains(p.Advice, "Make room") {
		sc.Errorf("%v", p.Advice)
	}
	a.above(health.DiskFull, health.UnderReplicated)
	a.obey(a.problem(health.DiskFull).Command)
	a.gone(health.DiskFull, 0)
	a.gone(health.UnderReplicated, 0)
}

// rot changes a byte of the record "rotten" on the node's disk, and has it read.
func (n *node) rot() error {
	files, _ := filepath.Glob(filepath.Join(n.data(), "lanes", "*", "*.seg"))
	for _, file := range files {
		content, _ := os.ReadFile(file)
		if at := bytes.Index(content, []byte("rotten")); at >= 0 {
			n.run(fmt.Sprintf("printf R | dd of=%s bs=1 seek=%d conv=notrunc", file, at))
		}
	}
	n.mark()
	_, err := n.dial("reader").ReadPage(n.Context(), "old", 0, 0, client.ReadOptions{})
	return err
}

func damagedDisk(sc *scenario.Run) {
	n := alone(sc)
	n.start()
	defer n.load()()
	n.run("felix pub old rotten sound --acks each")
	if n.rot() == nil {
		sc.Fatalf("a rotten record is read")
	}
	p := n.expect(health.DiskCorrupt, "fx-1", 0)
	n.stop(syscall.SIGTERM)
	if out, _ := n.shell(p.Command).CombinedOutput(); !strings.Contains(string(out), "damage") {
		sc.Errorf("%s", out)
	}
	n.start()
	n.obey(quoted(n.problem(p.Code).Evidence[0]))
	n.gone(health.DiskCorrupt, 0)
}

func damagedCopy(sc *scenario.Run) {
	a, _, _ := three(sc)
	a.startAll()
	defer a.load()()
	a.run("felix pub old rotten sound --acks each")
	var leader *node
	a.await("the leader is known", 0, func() bool {
		for _, n := range a.nodes {
			if s := a.status("/v1/status?stream=old").Streams; len(s) > 0 && s[0].Shards[0].Broker == n.name {
				leader = n
			}
		}
		return leader != nil
	})
	leader.rot()
	a.obey(a.expect(health.DiskCorrupt, leader.name, 0).Command)
	a.gone(health.DiskCorrupt, 30*time.Second)
	if got := a.run("felix sub old --until-end"); !strings.Contains(got, "rotten") {
		sc.Errorf("the stream has %q", got)
	}
}

// lostDisk brings a broker back empty, with its old token and then without one.
func lostDisk(sc *scenario.Run) {
	a, _, c := three(sc)
	a.startAll()
	defer a.load()()
	a.allowed[health.NodeDown] = "fx-3"
	for _, comeBack := range []func(){
		func() { c.shell("felixd --config felix.yaml --join felix.join").Run() }, func() { c.start() },
	} {
		c.stop(syscall.SIGKILL)
		c.run("rm -r data")
		a.mark()
		comeBack()
		p := a.expect(health.DiskLost, "fx-3", 0)
		c.stop(syscall.SIGTERM)
		a.obey(p.Command)
		c.run("rm -r data && mv " + a.file("felix.join") + " .")
		c.start("--join", "felix.join")
		a.gone(health.DiskLost, 0)
		a.rest()
	}
}

func brokersGone(sc *scenario.Run) {
	a, b, c := three(sc)
	a.startAll()
	defer a.load()()
	a.allowed[health.NodeDown], a.allowed[health.LeaderFlapping] = "", "" // in the end each has lost its lanes
	c.signal(syscall.SIGSTOP)
	a.mark()
	a.expect(health.NodeDown, "fx-3", 5*time.Second)
	b.expect(health.UnderReplicated, "fx-3", time.Minute)
	b.above(health.NodeDown, health.UnderReplicated)
	a.wantReady(http.StatusOK)

	b.stop(syscall.SIGKILL)
	a.mark()
	p := a.expect(health.NoQuorum, "no leader", 3*time.Second)
	a.above(health.NodeDown, health.NoQuorum)
	a.wantReady(http.StatusServiceUnavailable)
	if !strings.Contains(p.Advice, "Bring back fx-2 or fx-3") {
		sc.Errorf("%v", p.Advice)
	}
	b.start()
	c.signal(syscall.SIGCONT)
	a.obey(p.Command)
	for _, code := range []health.Code{health.NodeDown, health.NoQuorum, health.UnderReplicated} {
		a.gone(code, 0)
	}
}

func flappingLeader(sc *scenario.Run) {
	a, _, c := three(sc)
	a.startAll()
	defer a.load()()
	a.allowed[health.NodeDown], a.allowed[health.LeaderFlapping] = "fx-3", "fx-3"
	for i := range 3 {
		c.signal(syscall.SIGSTOP)
		a.mark()
		a.await("others lead", 0, func() bool {
			b := a.status("/v1/status").Brokers[2]
			return b.Failovers > i && b.UnreachableFor > 3
		})
		c.signal(syscall.SIGCONT)
		a.rest()
	}
	p := a.expect(health.LeaderFlapping, "fx-3", 0)
	a.await("it names the cause", 0, func() bool { return strings.Contains(a.problem(p.Code).Text, "no CPU") })
	a.obey(p.Command)
	a.gone(health.LeaderFlapping, 0)
}

func wrongClock(sc *scenario.Run) {
	a, b, c := three(sc)
	a.start()
	b.start("--join", b.invite())
	broker, err := broker.Start(sc.Context(), broker.Config{
		DataDir: c.data(), Log: broker.Log{SegmentBytes: 4 << 20}, Cluster: broker.Cluster{Name: c.name, Join: c.invite()},
		Now: func() time.Time {
			if _, err := os.Stat(c.file("ahead")); err == nil {
				return time.Now().Add(time.Hour)
			}
			return time.Now()
		},
	})
	a.Must(err)
	defer broker.Close()
	a.rest()
	defer a.load()()
	c.run(`printf '#!/bin/sh\n[ "$1" = makestep ] && rm ahead' > chronyc && chmod +x chronyc && touch ahead`)
	a.mark()
	c.obey(a.expect(health.ClockSkew, "fx-3", 0).Command)
	a.gone(health.ClockSkew, 0)
}

// certify gives the node a certificate that lasts so long.
func (n *node) certify(lasts time.Duration) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	n.Must(err)
	leaf := &x509.Certificate{
		DNSNames: []string{"localhost"}, IPAddresses: []net.IP{{127, 0, 0, 1}}, NotAfter: time.Now().Add(lasts),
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

func oldCertificate(sc *scenario.Run) {
	n := alone(sc)
	n.certify(10 * 24 * time.Hour)
	n.mark()
	n.start()
	defer n.load()()
	if p := n.expect(health.CertExpiring, "localhost", 0); p.Severity != health.Soon {
		sc.Errorf("%v", p.Severity)
	}
	n.certify(10 * time.Second)
	n.run("felixd reload")
	n.await("it expires", 0, func() bool { return strings.Contains(n.problem(health.CertExpiring).Text, "expired") })
	n.allowed[health.ConfigNotApplied] = "has expired"
	n.mark()
	p := n.expect(health.CertExpiring, "expired", 0)
	n.wantReady(http.StatusServiceUnavailable)
	if n.shell("felix doctor").Run() == nil || !strings.Contains(p.Advice, n.file("tls_cert")) {
		sc.Errorf("doctor ends with 0, or the file is not named: %s", p.Advice)
	}
	n.certify(90 * 24 * time.Hour)
	n.obey(p.Command)
	n.gone(health.CertExpiring, 0)
}

func throttledCPU(sc *scenario.Run) {
	n := alone(sc)
	n.start()
	defer n.load()()
	n.run("felix stream create logs --memory")
	n.pour("logs", 4<<20)
	n.confine("cpu", "cpu.cfs_quota_us 3000", "cpu.max 3000")
	n.obey(n.expect(health.CPUStarved, "fx-1 is throttled", 0).Command)
	n.gone(health.CPUStarved, 0)
}

func droppedDatagrams(sc *scenario.Run) {
	n := alone(sc)
	before := n.run("sysctl -n net.core.rmem_max")
	defer n.run("sysctl -w net.core.rmem_max=" + before)
	n.run("sysctl -w net.core.rmem_max=212992") // as distributions have it
	n.command = append([]string{"setpriv", "--bounding-set", "-net_admin"}, n.command...)
	n.start()
	defer n.load()()
	c, err := net.Dial("udp", n.addr(0))
	n.Must(err)
	defer c.Close()
	n.mark()
	defer n.every(500*time.Millisecond, func(context.Context) { // a burst while the broker has no CPU
		n.signal(syscall.SIGSTOP)
		defer n.signal(syscall.SIGCONT)
		for range 1000 {
			c.Write(make([]byte, 1200))
		}
	})()
	n.obey(n.expect(health.UDPDrops, "fx-1", 0).Command)
	n.gone(health.UDPDrops, 0)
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
	n := alone(sc)
	n.run("ip link set lo up")
	n.start()
	defer n.load()()
	n.run("nft 'table inet filter { chain input { type filter hook input priority 0; " +
		"ip protocol udp udp sport != " + fmt.Sprint(n.port) + " drop; }; }'")
	n.obey("felix doctor")
	p := n.expect(health.UDPBlocked, "fx-1", 0)
	n.obey(p.Command)
	n.run(quoted(p.Advice))
	n.gone(health.UDPBlocked, 0)
}

func brokenConfiguration(sc *scenario.Run) {
	n := alone(sc)
	n.start()
	defer n.load()()
	n.settings["log_levle"] = "info"
	n.configure()
	n.mark()
	n.signal(syscall.SIGHUP)
	n.signal(syscall.SIGHUP)
	p := n.expect(health.ConfigNotApplied, "fx-1", 0)
	if out, err := n.shell(p.Command).CombinedOutput(); err == nil || !strings.Contains(string(out), "mean log_level") {
		sc.Errorf("%v: %s", err, out)
	}
	delete(n.settings, "log_levle")
	n.configure()
	n.obey(quoted(p.Advice))
	n.gone(health.ConfigNotApplied, 0)

	n.settings["dev_shards"] = "2"
	n.configure()
	n.obey("felixd reload")
	if p := n.expect(health.ConfigNotApplied, "dev_shards", 0); p.Command != "systemctl restart felixd" {
		sc.Errorf("%v", p.Command)
	}
	n.stop(syscall.SIGTERM)
	n.start()
	n.gone(health.ConfigNotApplied, 0)
}
