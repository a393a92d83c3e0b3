package broker

import (
	"strings"
	"testing"
	"time"

	"felix/netio/memnet"
	"felix/replicate/placement"
)

// wantRedundancyProblem lets 40 s pass, and checks the problem low-redundancy on every broker. An empty
// text means that the problem must not be open.
func (f *testCluster) wantRedundancyProblem(text string) {
	f.t.Helper()
	memnet.Advance(40 * time.Second)
	for name, b := range f.brokers {
		got := ""
		for _, p := range b.Problems() {
			if p.Code == "low-redundancy" {
				got += p.Description
			}
		}
		if !strings.Contains(got, text) || text == "" && got != "" {
			f.t.Errorf("%s reports %q, want %q", name, got, text)
		}
	}
}

func TestLowRedundancyIsReported(t *testing.T) {
	t.Parallel()
	memnet.Run(t, "two brokers", func(t *testing.T) {
		f := newTestCluster(t, "a")
		f.ctx = memnet.Context(t)
		token := f.invite()
		f.wantRedundancyProblem("")
		f.must(f.join("b", token))
		f.wantRedundancyProblem("on one disk")
		f.addNodes("c")
		f.wantRedundancyProblem("")
	})
	memnet.Run(t, "too few brokers for the factor", func(t *testing.T) {
		f := newTestCluster(t, "a", "b", "c")
		f.ctx = memnet.Context(t)
		f.wantRedundancyProblem("")
		if strings.Contains(f.logText(), "low-redundancy") {
			t.Error("the problem was reported while the cluster was being formed")
		}
		f.must(f.runCommand(func(v *placement.View, _ string) (*placement.Step, error) {
			return v.SetReplicationFactor(5)
		}, ""))
		f.wantRedundancyProblem("on 2 disks instead of 3")
	})
	memnet.Run(t, "one survivor", func(t *testing.T) {
		f := newTestCluster(t, "a", "b", "c")
		f.ctx = memnet.Context(t)
		f.stop("b", "c")
		f.recover("a", "b", "c")
		f.wantRedundancyProblem("on one disk")
	})
	memnet.Run(t, "two zones", func(t *testing.T) {
		f := newTestCluster(t)
		f.ctx = memnet.Context(t)
		for name, zone := range map[string]string{"a": "east", "b": "east", "c": "west"} {
			f.config(name).Cluster.Zone = zone
		}
		f.addNodes("a", "b", "c")
		f.wantRedundancyProblem("within zone east")
	})
}
