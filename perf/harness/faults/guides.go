package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"felix/perf/harness/internal/scenario"
)

// This file runs the commands of the guides that have a machine's name in their prompt, such as
// "fx-1$ ". The commands with the plain prompt "$ " are run by the tests of package docs.
//
// The lines after a command are its expected output. Each must match a line of the real output, in
// order. Runs of blanks are equal, and "..." matches any text. A command must exit with 0 unless it
// has a comment that starts with "# fails".

// statusRetryTime is how long a status command is repeated until its output matches, because the
// cluster needs a few seconds to notice a failure.
const statusRetryTime = 20 * time.Second

var (
	machinePrompt = regexp.MustCompile(`^([a-z0-9-]+)\$ (.*)`)
	statusCommand = regexp.MustCompile(`^felix (cluster (status|nodes|lanes)|doctor$|.*--dry-run)`)
)

// A guideCommand is a command of a guide with its expected output.
type guideCommand struct {
	position string // file and line
	machine  string
	line     string
	expected []string
}

func runClusterGuide(sc *scenario.Run) {
	newTestbed(sc).runGuide(
		"docs/operations/cluster/create.md",
		"docs/design/replication.md",
		"docs/operations/cluster/brokers.md",
		"docs/operations/cluster/recover.md",
	)
}

func runSecuredClusterGuide(sc *scenario.Run) {
	newTestbed(sc).runGuide("docs/operations/cluster/secured.md")
}

func runSecurityGuide(sc *scenario.Run) {
	newTestbed(sc).runGuide("docs/operations/security/secure-a-broker.md")
}

func runOperationsGuide(sc *scenario.Run) {
	t := newTestbed(sc)
	t.installCluster()
	verify := t.startPublisher("")
	t.runGuide(
		"docs/operations/routine/monitor.md",
		"docs/operations/routine/size.md",
		"docs/operations/routine/restart.md",
		"docs/operations/routine/replace.md",
	)
	verify()
}

func runBackupGuide(sc *scenario.Run) {
	t := newTestbed(sc)
	t.installCluster()
	first := t.machines["fx-1"]
	first.mustRun("felix cluster pause && felix cluster replication-factor 5")
	first.mustRun("seq 1000 | felix pub orders --key-file ann.key")
	t.runGuide("docs/operations/backup/restore.md", "docs/operations/backup/move-cluster.md")
	t.runCommands("the state after both restores", "```console"+`
fx-2$ felix cluster status -o yaml | sort
paused: true
replication_factor: 5
fx-1$ felix sub orders --until-end --key-file ann.key | wc -l
1001`)
}

// runBucketRestoreGuide kills all brokers, erases their disks, and follows the guide.
func runBucketRestoreGuide(sc *scenario.Run) {
	const (
		maxLostTime = 15 * time.Second
		quietTime   = time.Minute // after which a take-over needs no --force
	)
	t := newTestbed(sc)
	brokers := []*machine{t.machines["fx-1"], t.machines["fx-2"], t.machines["fx-3"]}
	shared := filepath.Join(t.dir, "shared")
	t.Must(os.Mkdir(shared, 0o755))
	for _, m := range brokers {
		m.mustRun("mount --bind " + shared + " /mnt && install -d -m 777 /mnt/felix")
	}
	t.installCluster("object_store: file:///mnt/felix", "tier_upload: {after: 1}")
	first := brokers[0]
	first.mustRun("felix stream create events --shards 1 --tiered --local-max-age 1s")
	first.mustRun("seq 100000 | felix pub events --key-file ann.key")
	first.mustRun("seq 1000 | felix pub orders --key-file ann.key")
	time.Sleep(maxLostTime)
	for _, m := range brokers {
		t.Must(m.brokers[""].Kill())
	}
	t.Logf("killed all brokers at %s", time.Now().UTC().Format(time.RFC3339Nano))
	for _, m := range brokers {
		<-m.brokers[""].exited
		m.mustRun("rm -r /var/lib/felix/data")
	}
	time.Sleep(quietTime)

	t.runGuide("docs/operations/backup/restore-from-object-store.md")
	t.runCommands("the state after the restore", "```console"+`
fx-1$ felix sub orders --until-end --key-file ann.key | wc -l
1001
fx-1$ felix sub events --until-end --key-file ann.key | cmp - <(seq 100000)
fx-2$ felix bucket check
fx-2$ felix restore file:///mnt/felix
The object store keeps ... tiered records, ...`)
}

// upgradeToNextVersion follows the guide with a cluster, and with a rollback on the way.
func upgradeToNextVersion(sc *scenario.Run) {
	current := []string{sc.Executable("felix"), sc.Executable("felixd")}
	next := []string{releases.Next(sc, "cmd/felix"), releases.Next(sc, "cmd/felixd")}
	page, err := os.ReadFile(filepath.Join(sc.RepoRoot(), "docs/operations/upgrades/upgrade.md"))
	sc.Must(err)
	t := newTestbed(sc)
	install := func(programs []string) {
		for _, program := range programs { // The publisher must never find a partial program.
			installed := filepath.Join(t.dir, "bin", filepath.Base(program))
			t.Exec("install", program, installed+".new")
			t.Must(os.Rename(installed+".new", installed))
		}
	}
	install(current)
	t.installCluster()
	verify := t.startPublisher("--server fx-1:5000,fx-2:5000,fx-3:5000 --ca /var/lib/felix/data/tls/cert.pem")
	runSection := func(heading string, programs []string) {
		install(programs)
		_, section, _ := strings.Cut(string(page), "\n## "+heading+"\n")
		section, _, _ = strings.Cut(section, "\n## ")
		t.runCommands(heading, section)
	}
	const useFeature = "```console\nfx-1$ felix stream create next-version-stream"
	runSection("Before you begin", current)
	runSection("Upgrade a standalone broker", next) // These commands also work on a member.
	runSection("Upgrade a cluster", next)
	t.runCommands("the closed gate", useFeature+" # fails\n...felix cluster upgrade --finalize...")
	runSection("Roll back", current)
	runSection("Upgrade a cluster", next)
	runSection("Finalize", next)
	t.runCommands("the open gate", useFeature)
	verify()
}

// checkLoopbackRemedy invites a broker while the first broker listens on loopback, and then follows
// the advice of the warning.
func checkLoopbackRemedy(sc *scenario.Run) {
	newTestbed(sc).runCommands("the loopback remedy", "```console"+`
fx-1$ felixd
fx-1$ felix pub orders hello
fx-1$ felix cluster invite --auto --no-wait
--listen 0.0.0.0:5000 --advertise HOST
fx-1$ felixd --listen 0.0.0.0:5000 --advertise 10.0.0.1
fx-1$ felix cluster invite --auto --no-wait && scp felix.join fx-2:
fx-2$ felixd --join felix.join --listen 0.0.0.0:5000 --advertise 10.0.0.2
fx-1$ felix cluster invite --auto --no-wait && scp felix.join fx-3:
fx-3$ felixd --join felix.join --listen 0.0.0.0:5000 --advertise 10.0.0.3
fx-3$ felix cluster status --brokers 3 --wait 2m
fx-3$ felix key create ann --role admin --out ann.key && scp ann.key felix-data/tls/cert.pem app:
app$ felix sub orders --until-end --server 10.0.0.1:5000 --ca cert.pem --key-file ann.key
hello`)
}

// parseGuide returns the commands with a machine prompt in the console blocks of a page.
func parseGuide(name, page string) (commands []*guideCommand) {
	var current *guideCommand
	inConsoleBlock := false
	for i, line := range strings.Split(page, "\n") {
		prompt := machinePrompt.FindStringSubmatch(line)
		switch {
		case strings.HasPrefix(line, "```"):
			inConsoleBlock = line == "```console"
			current = nil
		case !inConsoleBlock:
		case prompt != nil:
			position := fmt.Sprintf("%s:%d", name, i+1)
			current = &guideCommand{position: position, machine: prompt[1], line: prompt[2]}
			commands = append(commands, current)
		case current == nil:
		case strings.HasSuffix(current.line, `\`):
			current.line = strings.TrimSuffix(current.line, `\`) + line
		case strings.TrimSpace(line) != "":
			current.expected = append(current.expected, line)
		}
	}
	return commands
}

// checkOutput returns an error that names the first expected line that output lacks.
func (c *guideCommand) checkOutput(output string) error {
	normalize := func(line string) string { return strings.Join(strings.Fields(line), " ") }
	lines := strings.Split(output, "\n")
	for _, want := range c.expected {
		pattern := strings.ReplaceAll(regexp.QuoteMeta(normalize(want)), `\.\.\.`, ".*")
		matcher := regexp.MustCompile("^" + pattern + "$")
		i := slices.IndexFunc(lines, func(line string) bool { return matcher.MatchString(normalize(line)) })
		if i < 0 {
			return fmt.Errorf("the output lacks the line %q", want)
		}
		lines = lines[i+1:]
	}
	return nil
}

// runGuide runs the commands of the given pages in order. The paths are relative to the repository's root.
func (t *testbed) runGuide(paths ...string) {
	for _, path := range paths {
		page, err := os.ReadFile(filepath.Join(t.RepoRoot(), path))
		t.Must(err)
		t.runCommands(path, string(page))
	}
}

// runCommands runs the commands of a page. A wrong output fails the scenario, and a wrong exit
// status also ends it.
func (t *testbed) runCommands(name, page string) {
	commands := parseGuide(name, page)
	if len(commands) == 0 {
		t.Fatalf("%s has no command with a machine prompt", name)
	}
	for _, c := range commands {
		output, err := t.runGuideCommand(c)
		mustFail := strings.Contains(c.line, "# fails")
		deadline := time.Now().Add(statusRetryTime)
		for statusCommand.MatchString(c.line) && time.Now().Before(deadline) {
			if mustFail == (err != nil) && c.checkOutput(output) == nil {
				break
			}
			time.Sleep(200 * time.Millisecond)
			output, err = t.runGuideCommand(c)
		}
		transcript := fmt.Sprintf("%s: %s$ %s\n%s", c.position, c.machine, c.line, output)
		if mustFail != (err != nil) {
			t.Fatalf("%sunexpected exit status: %v", transcript, err)
		}
		if err := c.checkOutput(output); err != nil {
			t.Errorf("%s%v", transcript, err)
		} else if *printTranscript {
			t.Logf("%s", transcript)
		}
	}
	t.Logf("%s: ran %d commands", name, len(commands))
}

// runGuideCommand runs one command and returns its output. A broker keeps running, as it would in a
// terminal of its own.
func (t *testbed) runGuideCommand(c *guideCommand) (output string, err error) {
	m := t.machines[c.machine]
	line, _, _ := strings.Cut(c.line, "#")
	line = strings.TrimSpace(line)
	switch {
	case m == nil:
		return "", fmt.Errorf("unknown machine %q", c.machine)
	case line == "felixd" || strings.HasPrefix(line, "felixd --"):
		return m.startBroker(line)
	case line == "systemctl stop felixd":
		m.stopBroker(serviceCommand)
		return "", nil
	case line == "systemctl start felixd" || line == "systemctl restart felixd":
		_, err := m.startBroker(serviceCommand)
		return "", err
	}
	return m.run(line)
}

// installCluster sets up the cluster that the operations guides assume: three brokers that
// were installed from the package, an administrator's key, and the stream orders with one record.
// Each setting is a further line of the configuration files.
func (t *testbed) installCluster(settings ...string) {
	first := t.machines["fx-1"]
	for _, name := range []string{"fx-1", "fx-2", "fx-3"} {
		m := t.machines[name]
		m.mustRun(installPackageScript)
		for _, setting := range settings {
			m.mustRun("echo '" + setting + "' >>/etc/felix/felix.yaml")
		}
		if m != first {
			first.mustRun("felix cluster invite --auto --no-wait && scp felix.join " + name + ":")
			m.mustRun("install -o felix -m 600 felix.join /etc/felix/felix.join")
			m.mustRun("echo 'join: /etc/felix/felix.join' >>/etc/felix/felix.yaml")
		}
		output, err := m.startBroker(serviceCommand)
		if err != nil {
			t.Fatalf("start %s: %v\n%s", name, err, output)
		}
	}
	first.mustRun("felix cluster status --brokers 3 --wait 2m")
	first.mustRun("felix key create ann --role admin --out ann.key")
	first.mustRun("felix stream create orders --shards 6")
	first.mustRun("felix pub orders hello --key-file ann.key")
}

// startPublisher publishes to orders in the background. The returned function stops it, and checks
// that no publish failed and that every record is stored. Without flags, it needs the broker of fx-1.
func (t *testbed) startPublisher(flags string) (verify func()) {
	m := t.machines["fx-1"]
	var acked []string
	stop := t.Repeat(100*time.Millisecond, func(ctx context.Context) {
		record := "record-" + rand.Text()
		output, err := m.run("felix pub orders --key-file ann.key " + record + " --key " + record + " " + flags)
		if err == nil {
			acked = append(acked, record)
		} else if ctx.Err() == nil {
			t.Errorf("publish %s: %v\n%s", record, err, output)
		}
	})
	return func() {
		stop()
		stored := strings.Fields(m.mustRun("felix sub orders --until-end --key-file ann.key"))
		for _, record := range acked {
			if !slices.Contains(stored, record) {
				t.Errorf("the acknowledged record %s is missing", record)
			}
		}
	}
}
