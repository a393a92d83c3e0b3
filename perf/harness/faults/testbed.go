package main

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"time"

	"felix/perf/harness/internal/scenario"
)

// machineNames are the hosts that the guides use. Their addresses are 10.0.0.1, 10.0.0.2 and so on.
var machineNames = []string{"fx-1", "fx-2", "fx-3", "app", "laptop"}

// serviceCommand starts a broker as the systemd unit of the package does. The tests of cmd/release
// run the real unit.
const serviceCommand = "env XDG_CONFIG_HOME=/run setpriv --reuid felix --regid felix --clear-groups " +
	"--pdeathsig KILL felixd --config /etc/felix/felix.yaml"

// installPackageScript creates the user and the files of the package, with the settings of a
// cluster member.
const installPackageScript = `set -e
grep -q ^felix: /etc/passwd || echo felix:x:64999:64999::/var/lib/felix:/bin/false >>/etc/passwd
grep -q ^felix: /etc/group || echo felix:x:64999: >>/etc/group
mkdir -p /etc/felix
install -d -o felix -g felix /var/lib/felix /run/felix /run/felix/contexts
cat >/etc/felix/felix.yaml <<END
data: /var/lib/felix/data
tls_cert_export: /run/felix/cert.pem
listen: 0.0.0.0:5000
advertise: $(hostname)
node_name: $(hostname)
END`

// setUpMachineScript runs in a machine's new namespaces. Its arguments are the testbed's directory,
// the machine's name and address, and the process that holds the network of the switch.
const setUpMachineScript = `set -e
cd "$1/$2"
hostname "$2"
mkdir lib run
cp -a /etc etc
cp --remove-destination ../hosts etc/hosts
mount --bind etc /etc
mount --bind lib /var/lib
mount --bind run /run
mount --bind ../bin /usr/local/bin
ip link set lo up
ip link add eth0 type veth peer name "$2" netns "$4"
ip address add "$3/24" dev eth0
ip link set eth0 up
nsenter --target "$4" --net ip link set "$2" master switch up`

// scpScript stands in for "scp FILE... HOST:". It is formatted with the testbed's directory.
const scpScript = `#!/bin/bash
host=${*: -1}
exec cp "${@:1:$#-1}" "%s/${host%%:}/home"
`

// A testbed is a set of emulated machines on one network. Each machine has its own network, host
// name and mount namespaces, so the guides' addresses, ports and paths work literally. The host's
// network and files are not changed.
type testbed struct {
	*scenario.Run
	dir      string
	machines map[string]*machine
}

// A machine is one host of a testbed.
type machine struct {
	*testbed
	name         string
	namespacePID string                    // process that holds the machine's namespaces
	brokers      map[string]*brokerProcess // by dataFlag; "" is the default data directory
}

// A brokerProcess is a felixd that a guide has started.
type brokerProcess struct {
	*os.Process
	exited chan struct{}
}

func newTestbed(sc *scenario.Run) *testbed {
	if os.Geteuid() != 0 {
		sc.Fatalf("this scenario needs root")
	}
	dir, err := os.MkdirTemp("", "guides-") // short, because Unix socket paths are limited
	sc.Must(err)
	sc.Cleanup(func() { os.RemoveAll(dir) })
	t := &testbed{Run: sc, dir: dir, machines: map[string]*machine{}}

	bin := filepath.Join(dir, "bin")
	t.Must(os.Mkdir(bin, 0o755))
	t.Exec("install", sc.Executable("felix"), sc.Executable("felixd"), bin)
	t.Must(os.WriteFile(filepath.Join(bin, "scp"), fmt.Appendf(nil, scpScript, dir), 0o755))

	address := func(i int) string { return fmt.Sprint("10.0.0.", i+1) }
	hosts := "127.0.0.1 localhost\n"
	for i, name := range machineNames {
		hosts += address(i) + " " + name + "\n"
	}
	t.Must(os.WriteFile(filepath.Join(dir, "hosts"), []byte(hosts), 0o644))

	switchPID := t.createNamespaces()
	t.Exec("nsenter", "--target", switchPID, "--net", "ip", "link", "add", "switch", "up", "type", "bridge")
	for i, name := range machineNames {
		m := &machine{testbed: t, name: name, namespacePID: t.createNamespaces(), brokers: map[string]*brokerProcess{}}
		t.Must(os.MkdirAll(m.homeDir(), 0o755))
		t.Exec("nsenter", "--target", m.namespacePID, "--net", "--uts", "--mount",
			"sh", "-c", setUpMachineScript, "sh", dir, name, address(i), switchPID)
		t.machines[name] = m
	}
	return t
}

// createNamespaces starts a process in new network, host name and mount namespaces, and returns its
// ID. The process runs until the scenario ends.
func (t *testbed) createNamespaces() (pid string) {
	cmd := exec.Command("unshare", "--net", "--uts", "--mount", "sh", "-c", "echo; exec sleep infinity")
	stdout, err := cmd.StdoutPipe()
	t.Must(err)
	t.Spawn(cmd)
	// Before this line is printed, the process may still be in the host's namespaces.
	_, err = bufio.NewReader(stdout).ReadString('\n')
	t.Must(err)
	return strconv.Itoa(cmd.Process.Pid)
}

func (m *machine) homeDir() string { return filepath.Join(m.dir, m.name, "home") }

// command returns a command that runs a shell line on the machine, in root's home directory.
func (m *machine) command(line string) *exec.Cmd {
	cmd := exec.CommandContext(m.Context(), "nsenter", "--target", m.namespacePID, "--net", "--uts", "--mount",
		"bash", "-c", "cd || exit\n"+line)
	cmd.Env = []string{"HOME=" + m.homeDir(), "LANG=C.UTF-8", "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.WaitDelay = time.Second
	return cmd
}

func (m *machine) run(line string) (output string, err error) {
	text, err := m.command(line).CombinedOutput()
	return string(text), err
}

func (m *machine) mustRun(line string) (output string) { return m.Output(m.command(line)) }

// dataFlag identifies a broker among those of one machine.
var dataFlag = regexp.MustCompile(`--data \S+`)

// stopBroker gracefully stops the broker that uses the same data directory as the command line, if
// there is one.
func (m *machine) stopBroker(line string) {
	p := m.brokers[dataFlag.FindString(line)]
	if p != nil {
		p.Signal(syscall.SIGTERM)
		<-p.exited
	}
}

// startBroker stops the previous broker of the same data directory and starts a new broker. It
// returns the broker's output so far, once clients can connect.
func (m *machine) startBroker(line string) (output string, err error) {
	m.stopBroker(line)
	log, err := os.CreateTemp(m.dir, "log-")
	m.Must(err)
	defer log.Close()
	cmd := m.command("exec " + line)
	cmd.Stdout = log
	cmd.Stderr = log
	m.Must(cmd.Start())
	p := &brokerProcess{cmd.Process, make(chan struct{})}
	m.brokers[dataFlag.FindString(line)] = p
	go func() {
		cmd.Wait()
		close(p.exited)
	}()
	m.Cleanup(func() { <-p.exited }) // the end of the scenario's context kills it

	err = p.awaitBanner(log.Name())
	text, _ := os.ReadFile(log.Name())
	return string(text), err
}

// awaitBanner waits until the broker's output contains the banner, which felixd prints once clients
// can connect.
func (p *brokerProcess) awaitBanner(outputFile string) error {
	timeout := time.After(extraWaitTime)
	for {
		output, _ := os.ReadFile(outputFile) // an error ends in the timeout
		if strings.Contains(string(output), "\n  tokens ") {
			return nil
		}
		select {
		case <-p.exited:
			return errors.New("the broker has exited")
		case <-timeout:
			return errors.New("the broker has not become ready")
		case <-time.After(50 * time.Millisecond):
		}
	}
}
