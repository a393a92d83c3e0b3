package main

import (
	"flag"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// This file has the scenarios that involve other builds.

// gatedStream can be created only in the cluster version that the build tag nextversion adds.
const gatedStream = "next-version-stream"

// An upgradePath holds the paths of the brokers that precede environment.felixd in an upgrade.
type upgradePath struct{ old, current string }

func runUpgrades(r *scenario.Run) {
	env := newEnvironment(r, releases.Next(r, "cmd/felixd"), releases.Next(r, "cmd/felix"))
	env.upgrade = &upgradePath{old: releases.Old(r, "cmd/felixd"), current: r.Executable("felixd")}
	env.missingFeatures = slices.Concat(storeFeatures, []string{shareFeature}) // The old build rejects them.
	runTrials(r, env)
}

func runOldBrokers(r *scenario.Run) {
	env := newEnvironment(r, releases.Old(r, "cmd/felixd"), r.Executable("felix"))
	env.hasOldBrokers = true
	env.missingFeatures = slices.Concat(transactionFeatures, storeFeatures, []string{shareFeature})
	runTrials(r, env)
}

// oldCLIScript runs the old CLI, except for the commands that read a broker's files, which need the broker's release.
const oldCLIScript = `#!/bin/sh
case $1 in wal | backup | restore) exec "$0-new" "$@" ;; esac
exec "$0-old" "$@"
`

// runOldClients runs the swarm program of the old release, and passes on the flags that select its trials.
func runOldClients(r *scenario.Run) {
	dir := r.TempDir()
	r.Must(os.Symlink(r.Executable("felixd"), filepath.Join(dir, "felixd")))
	r.Must(os.Symlink(r.Executable("felix"), filepath.Join(dir, "felix-new")))
	r.Must(os.Symlink(releases.Old(r, "cmd/felix"), filepath.Join(dir, "felix-old")))
	r.Must(os.WriteFile(filepath.Join(dir, "felix"), []byte(oldCLIScript), 0o755))
	command := exec.CommandContext(r.Context(), releases.Old(r, "perf/harness/swarm"), "-programs", dir)
	flag.Visit(func(f *flag.Flag) {
		if f.Name != "old" && !strings.HasSuffix(f.Name, "programs") {
			command.Args = append(command.Args, fmt.Sprintf("-%s=%v", f.Name, f.Value))
		}
	})
	command.Cancel = func() error { return command.Process.Signal(syscall.SIGTERM) }
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	r.Must(command.Run())
}

// hasUpgrade reports whether the brokers change their build. That needs the feature restarts, which allows its errors.
func (t *trial) hasUpgrade() bool { return t.env.upgrade != nil && t.has("restarts") }

// budgetPeriod returns the time in which the publishers use up their budget. They keep that rate if the activity lasts
// longer, so the long upgrade of a cluster gets a lower rate.
func (t *trial) budgetPeriod() time.Duration {
	if t.hasUpgrade() && t.has("cluster") {
		return 5 * *activityTime
	}
	return *activityTime
}

// upgradeBrokers takes the brokers from the old build to the finalized next version.
func upgradeBrokers(a *app) {
	defer close(a.upgraded)
	old, current, next := a.env.upgrade.old, a.env.upgrade.current, a.env.felixd
	nodes := slices.Clone(a.brokers.nodes)
	a.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	rolledBack := nodes[:a.between(1, len(nodes))]
	a.install(current, rolledBack)
	a.install(old, rolledBack)
	a.install(current, nodes)
	a.finalize()
	a.isFinalized.Store(true)

	a.install(next, nodes[:1])
	if len(nodes) > 1 {
		a.expectRejection("finalize too early", "is not supported by",
			func() error { return a.requestNextVersion(nodes[0]) })
	}
	a.install(next, nodes[1:])
	create := api.StreamRequest{Stream: gatedStream, Durable: new(true)}
	useFeature := func() error { return a.request(http.MethodPost, namespacePath+"/streams", create, nil) }
	a.expectRejection("use the gated feature too early", "felix cluster upgrade", useFeature)
	a.install(current, nodes[:1]) // The rejected requests must not have excluded this build.
	a.install(next, nodes[:1])

	a.finalize()
	a.retry("use the gated feature", useFeature)
	a.checkDowngradeIsRejected(a.anyNode(), current)
	a.awaitResource(namespacePath + "/streams/" + gatedStream)
}

// install restarts the brokers in turn with a program. With the feature kills, it also kills random brokers in between.
func (a *app) install(felixd string, nodes []*node) {
	for _, n := range nodes {
		scenario.Sleep(a.ctx, *activityTime/2+a.upTo(*activityTime/2)) // The applications must get to use each build.
		a.logVerbosely("broker %s gets %s", n.name, felixd)
		signal := syscall.SIGTERM
		if a.has("kills") && a.chance(0.5) {
			signal = syscall.SIGKILL // The other build must recover the log.
		}
		n.Config.Command = []string{felixd}
		n.restart(a, signal)
		if a.has("kills") && a.chance(0.5) {
			a.anyNode().restart(a, syscall.SIGKILL)
		}
	}
}

// finalize activates the newest version that the brokers support, if it is not active yet.
func (a *app) finalize() {
	a.retry("finalize", func() error {
		return a.runCLI("cluster", "upgrade", "--finalize", "--yes", "--token", a.brokers.adminKey)
	})
	a.madeProgress()
}

// requestNextVersion asks a broker to finalize the version that follows the active version.
func (a *app) requestNextVersion(n *node) error {
	const path = "/v1/cluster/upgrade"
	var status struct {
		Active int `json:"active_version"`
	}
	_, err := n.admin.Do(a.ctx, http.MethodGet, path, nil, &status)
	if err == nil {
		_, err = n.admin.Do(a.ctx, http.MethodPost, path, map[string]int{"version": status.Active + 1}, nil)
	}
	return err
}

// expectRejection fails the trial unless try returns an error that contains text. It retries temporary errors.
func (a *app) expectRejection(operation, text string, try func() error) {
	a.retry(operation, func() error {
		err := try()
		switch {
		case err == nil:
			return fmt.Errorf("got no error, want %q", text)
		case strings.Contains(err.Error(), text):
			return nil
		}
		return err
	})
}

// checkDowngradeIsRejected stops a broker, and checks that an outdated program exits without changing its directory. It
// then starts the broker again.
func (a *app) checkDowngradeIsRejected(n *node, felixd string) {
	a.checkScrubbers()
	if a.ctx.Err() != nil || !a.must("stop broker "+n.name, n.Stop(syscall.SIGTERM)) {
		return
	}
	config := n.Config
	config.Command = []string{felixd}
	before := a.describeFiles(config.DataDir)
	a.expectRejection("start an outdated build", "install a newer release", func() error {
		process, err := load.StartProcess(a.ctx, config)
		if err != nil {
			return err
		}
		return process.StopWithSignal(syscall.SIGKILL)
	})
	if after := a.describeFiles(config.DataDir); after != before {
		a.failf("an outdated build has changed the data directory from\n%s\nto\n%s", before, after)
	}
	if n.start(a) {
		a.madeProgress()
		a.brokers.awaitStability(a)
	}
}

// describeFiles lists the path, mode, modification time and checksum of everything in a directory.
func (a *app) describeFiles(dir string) string {
	var list strings.Builder
	a.must("read "+dir, filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		var checksum uint32
		if err == nil && info.Mode().IsRegular() {
			checksum, err = checksumFile(path)
			a.madeProgress()
		}
		if err == nil {
			fmt.Fprintf(&list, "%s %v %d %x\n", path, info.Mode(), info.ModTime().UnixNano(), checksum)
		}
		return err
	}))
	return list.String()
}

func checksumFile(path string) (uint32, error) {
	file, err := os.Open(path)
	if err != nil {
		return 0, err
	}
	defer file.Close()
	hash := crc32.NewIEEE()
	_, err = io.Copy(hash, file)
	return hash.Sum32(), err
}
