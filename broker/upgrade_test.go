package broker

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/catalog/datadir"
	"felix/core/compat"
	"felix/netio/memnet"
	"felix/replicate/peer"
	"felix/replicate/placement"
)

// restartAs restarts brokers with another build, one at a time.
func (f *testCluster) restartAs(build catalog.Build, names ...string) {
	f.t.Helper()
	for _, name := range names {
		f.stop(name)
		f.config(name).build = &build
		f.must(f.start(name))
		f.awaitStable()
	}
}

// wantUntouchedBy checks that a build rejects the data directory of a stopped broker without changing it.
func (f *testCluster) wantUntouchedBy(build catalog.Build, name, remedy string) {
	f.t.Helper()
	config := *f.config(name)
	config.build = &build
	before := describeTree(f.t, config.DataDir)
	b, err := startInTestMode(f.ctx, config)
	if err == nil {
		b.Close()
	}
	f.wantError(err, config.DataDir, remedy)
	if !maps.Equal(describeTree(f.t, config.DataDir), before) {
		f.t.Errorf("a build for version %v has changed the data directory", build.Versions)
	}
}

func (f *testCluster) useTestFeature(name string) error {
	return f.brokers[name].CreateStream(f.ctx, StreamConfig{Name: catalog.TestFeaturePrefix + "s", Durable: true})
}

// distantBuild supports none of the versions of catalog.NextBuild.
var distantBuild = catalog.Build{Versions: compat.Range{Min: 100, Max: 101}}

func TestStandaloneBrokerCanRollBackUntilFinalization(t *testing.T) {
	memnet.Test(t, testStandaloneBrokerCanRollBackUntilFinalization)
}

func testStandaloneBrokerCanRollBackUntilFinalization(t *testing.T) {
	old, next := catalog.ThisBuild(), catalog.NextBuild()
	f := newTestCluster(t, "a")
	f.restartAs(next, "a")
	f.wantError(f.useTestFeature("a"), "felix cluster upgrade")
	f.restartAs(old, "a")
	f.wantError(f.brokers["a"].catalog.FinalizeStandalone(f.ctx, next.Versions.Max), "install the new release")
	f.restartAs(next, "a")
	f.must(f.brokers["a"].catalog.FinalizeStandalone(f.ctx, next.Versions.Max))
	f.must(f.useTestFeature("a"))
	f.stop("a")
	f.wantUntouchedBy(old, "a", "install a newer release")
	f.wantUntouchedBy(distantBuild, "a", "one release at a time")

	// The marker and the journal can each replace the other.
	dir := f.config("a").DataDir
	f.must(os.WriteFile(filepath.Join(dir, "meta", "version"), []byte("corrupt"), 0o600))
	f.config("a").build = &old
	f.wantError(f.start("a"), "install a newer release")
	f.config("a").build = &next
	f.must(f.start("a"))
	f.stop("a")
	f.must(os.Remove(filepath.Join(dir, "meta", datadir.JournalFile)))
	f.wantUntouchedBy(old, "a", "install a newer release")
	f.must(errorOf(datadir.RebuildCatalog(dir, next.Versions, false, time.Now)))
	f.must(f.start("a"))
	if got := f.brokers["a"].catalog.Version(); got != compat.Finalized(next.Versions.Max) {
		t.Errorf("the rebuilt catalog has the version %+v", got)
	}
}

func TestJoinDoesNotRaiseTheVersion(t *testing.T) { memnet.Test(t, testJoinDoesNotRaiseTheVersion) }

func testJoinDoesNotRaiseTheVersion(t *testing.T) {
	f := newTestCluster(t, "a")
	f.restartAs(catalog.NextBuild(), "a")
	// A package starts its broker once before the operator lets it join.
	f.config("b").build = new(catalog.NextBuild())
	f.must(f.start("b"))
	f.stop("b")
	f.wantUntouchedBy(catalog.ThisBuild(), "b", "install a newer release")
	f.addNodes("b", "c")
	f.wantError(f.useTestFeature("b"), "felix cluster upgrade")
	f.restartAs(catalog.ThisBuild(), "a", "b")
}

func TestIncompatibleBrokerDisplacesNoMember(t *testing.T) {
	memnet.Test(t, testIncompatibleBrokerDisplacesNoMember)
}

func testIncompatibleBrokerDisplacesNoMember(t *testing.T) {
	old, next := catalog.ThisBuild(), catalog.NextBuild()
	f := newTestCluster(t, "a", "b", "c")
	f.restartAs(next, "a", "b", "c")
	finalize := func(v *placement.View, _ string) (*placement.Step, error) {
		return v.FinalizeUpgrade(next.Versions.Max)
	}
	f.must(f.runCommand(finalize, ""))
	f.await("the feature is enabled", func() bool { return f.useTestFeature("b") == nil })
	f.stop("c")
	f.wantUntouchedBy(old, "c", "install a newer release")
	f.await("c is unreachable", func() bool { return len(f.brokers["a"].membership.Node().View().UnreachableFor) == 1 })

	nodes, token := f.brokers["a"].catalog.Layout().Nodes, f.invite()
	joinEmpty := func(build catalog.Build) error {
		delete(f.configs, "c")
		f.config("c").build = &build
		return f.join("c", token)
	}
	f.wantError(joinEmpty(old), "install a newer release")
	f.wantError(joinEmpty(distantBuild), "one release at a time")
	if got := f.brokers["a"].catalog.Layout().Nodes; !reflect.DeepEqual(got, nodes) {
		t.Fatalf("the members have changed from %+v to %+v", nodes, got)
	}
	f.must(joinEmpty(next))
	f.stop("c")
	f.wantUntouchedBy(old, "c", "install a newer release")
}

func TestMemberFromBeforeTheBaselineIsRejected(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newTestCluster(t, "a", "b")
		layout := f.brokers["a"].catalog.Layout()
		b := layout.Nodes[1]
		hello := peer.Hello{ClusterID: layout.ClusterID, Node: b.ID, MaxVersion: compat.Baseline - 1}
		err := f.brokers["a"].membership.Node().Admit(hello, b.KeyFingerprint)
		f.wantError(err, "stop all brokers")
		if !errors.Is(err, peer.ErrOutdated) { // The other build then refuses to start a second cluster.
			t.Errorf("got %v, want ErrOutdated", err)
		}
	})
}

func TestOutdatedMemberCannotStartASecondCluster(t *testing.T) {
	memnet.Test(t, testOutdatedMemberCannotStartASecondCluster)
}

func testOutdatedMemberCannotStartASecondCluster(t *testing.T) {
	next := catalog.NextBuild()
	f := newTestCluster(t, "a", "b", "c")
	f.restartAs(next, "a", "b")
	f.stop("c")
	// Broker c was rolled back just after the finalization had checked it.
	f.must(f.runCommand(func(*placement.View, string) (*placement.Step, error) {
		return &placement.Step{Layout: placement.Layout{RequiredVersion: next.Versions.Max}}, nil
	}, ""))
	f.must(f.brokers["b"].catalog.CatchUp(f.ctx))
	f.must(f.start("c"))
	_, _, err := f.brokers["c"].membership.Node().Recover(f.ctx, []string{"a", "b"}, false)
	f.wantError(err, "install a newer release")
	for name, b := range f.brokers {
		advice := b.UpgradeStatus(f.ctx).NextStep
		if strings.Contains(advice, "install a newer release on") != (name == "c") {
			t.Errorf("%s advises: %s", name, advice)
		}
	}
	f.restartAs(next, "c")
	f.await("the feature is enabled", func() bool { return f.useTestFeature("c") == nil })
}

func TestOldestBuildBootstrapsANewCluster(t *testing.T) {
	memnet.Test(t, testOldestBuildBootstrapsANewCluster)
}

func testOldestBuildBootstrapsANewCluster(t *testing.T) {
	f := newTestCluster(t)
	secret := f.writeTempFile(strings.Repeat("s", 32))
	addrs := []string{"127.0.7.1:5100", "127.0.7.2:5100", "127.0.7.3:5100"}
	var starts sync.WaitGroup
	var mu sync.Mutex
	for i, name := range []string{"a", "b", "c"} {
		c := f.config(name)
		c.Cluster = ClusterConfig{Name: name, Listen: addrs[i], SecretFile: secret, Peers: strings.Join(addrs, ",")}
		if name != "c" {
			c.build = new(catalog.NextBuild())
		}
		starts.Go(func() {
			b, err := startInTestMode(f.ctx, *c)
			if err != nil {
				t.Error(err)
				return
			}
			mu.Lock()
			defer mu.Unlock()
			f.brokers[name] = b
		})
	}
	starts.Wait()
}
