package swarm

import (
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/core/pace"
	"felix/perf/load"
)

// This file has the upgrade of the brokers during a trial.

// gatedStream can be created only in the cluster version that the build tag nextversion adds.
const gatedStream = "next-version-stream"

// hasUpgrade reports whether the brokers change their build. That needs the feature restarts, which allows its errors.
func (t *trial) hasUpgrade() bool { return t.env.upgradeFrom != "" && t.has("restarts") }

// isUpgradeBlocked reports whether an upgrade has waited unusually long for a stable cluster. The activity lasts as long
// as the upgrade, so a fault that prevents stability would otherwise never end.
func (t *trial) isUpgradeBlocked() bool {
	const usualWait = 10 * time.Second
	since := t.unstableSince.Load()
	return t.hasUpgrade() && since != nil && time.Since(*since) > usualWait
}

// onlyAwaitsProbation reports whether a healthy cluster has yet to return lanes to a degraded broker. An upgrade
// continues in that state, because the broker's probation can last for minutes after each restart; see package probe.
func onlyAwaitsProbation(report *api.ClusterReport) bool {
	i := slices.IndexFunc(report.Nodes, isDegraded)
	if i < 0 || len(report.Faults) > 0 || report.NextPlacementChange != "" {
		return false
	}
	for _, lane := range report.Lanes {
		if lane.Health != api.LaneHealthy || lane.PreferredLeader != "" && lane.PreferredLeader != report.Nodes[i].Name {
			return false
		}
	}
	return true
}

// budgetPeriod returns the time in which the publishers use up their budget. They keep that rate if the activity lasts
// longer, so the long upgrade of a cluster gets a lower rate.
func (t *trial) budgetPeriod() time.Duration {
	if t.hasUpgrade() && t.has("cluster") {
		return 5 * t.env.Activity
	}
	return t.env.Activity
}

// upgradeBrokers takes the brokers from the working tree to the finalized next version.
func upgradeBrokers(a *app) {
	defer close(a.upgraded)
	current, next := a.env.upgradeFrom, a.env.felixd
	nodes := slices.Clone(a.brokers.Nodes)
	a.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	rolledBack := nodes[:a.between(1, len(nodes))]
	a.install(next, rolledBack)
	a.install(current, rolledBack)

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
func (a *app) install(felixd string, nodes []*load.Node) {
	for _, n := range nodes {
		pace.Sleep(a.ctx, a.env.Activity/2+a.upTo(a.env.Activity/2)) // The applications must get to use each build.
		a.logVerbosely("broker %s gets %s", n.Name, felixd)
		signal := syscall.SIGTERM
		if a.has("kills") && a.chance(0.5) {
			signal = syscall.SIGKILL // The other build must recover the log.
		}
		n.Config.Command = []string{felixd}
		a.restart(n, signal)
		if a.has("kills") && a.chance(0.5) {
			a.restart(a.anyNode(), syscall.SIGKILL)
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
func (a *app) requestNextVersion(n *load.Node) error {
	const path = "/v1/cluster/upgrade"
	var status struct {
		Active int `json:"active_version"`
	}
	_, err := n.REST.Do(a.ctx, http.MethodGet, path, nil, &status)
	if err == nil {
		_, err = n.REST.Do(a.ctx, http.MethodPost, path, map[string]int{"version": status.Active + 1}, nil)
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
func (a *app) checkDowngradeIsRejected(n *load.Node, felixd string) {
	a.checkScrubbers()
	if a.ctx.Err() != nil || !a.must("stop broker "+n.Name, n.Stop(syscall.SIGTERM)) {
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
	if a.start(n) {
		a.madeProgress()
		a.awaitStability()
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
