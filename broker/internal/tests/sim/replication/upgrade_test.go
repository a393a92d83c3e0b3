package replication

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/tests/sim"
	"felix/core/compat"
	"felix/replicate/placement"
)

// install restarts machines with another build, one at a time.
func install(w *sim.World, build catalog.Build, machines ...*sim.Machine) {
	for _, m := range machines {
		start := w.PlannedStop(m)
		m.Build = build
		start()
		w.AwaitStable()
	}
}

func finalizeUpgrade(p *sim.Process) error { return p.Node.FinalizeUpgrade(p.Ctx, sim.NextVersion) }

// expectVersion checks the version that a machine with the next build has after a while, and the gate of its feature.
func expectVersion(w *sim.World, m *sim.Machine, want compat.State) {
	w.T.Helper()
	sim.Sleep(3 * time.Second)
	p := m.Process
	if got := p.Catalog.Version(); got != want {
		w.T.Errorf("%s has the version %+v, want %+v", m.Name, got, want)
	}
	existing := p.Shard("short", 0).Stream().Config
	_, _, err := p.Catalog.CreateStream(p.Ctx, model.StreamConfig{
		Tenant: existing.Tenant, Namespace: existing.Namespace, Name: catalog.TestFeaturePrefix + "s", Shards: 1,
	})
	if want.Active == sim.NextVersion {
		w.Must(err)
	} else if !errors.As(err, new(*compat.FeatureError)) {
		w.T.Errorf("the use of a feature before its finalization returned %v", err)
	}
}

func expectErrorText(w *sim.World, err error, text string) {
	w.T.Helper()
	if !strings.Contains(fmt.Sprint(err), text) {
		w.T.Errorf("got %v, want an error with %q", err, text)
	}
}

func TestRollingUpgrade(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		b.StartClients()
		first, last := w.Machines[0], w.Machines[2]
		install(w, catalog.NextBuild(), w.Machines...)
		expectVersion(w, first, compat.Finalized(sim.ThisVersion))
		install(w, catalog.ThisBuild(), last)
		oldHello := last.Process.Node.Hello()
		expectErrorText(w, finalizeUpgrade(first.Process), "not supported by "+last.Name)

		start := w.PlannedStop(last)
		sim.Sleep(3 * time.Second)
		expectErrorText(w, finalizeUpgrade(first.Process), last.Name+" cannot be reached")
		last.Build = catalog.NextBuild()
		start()
		w.AwaitStable()
		w.Must(finalizeUpgrade(first.Process))
		w.Must(finalizeUpgrade(last.Process))
		expectVersion(w, last, compat.Finalized(sim.NextVersion))
		expectErrorText(w, first.Process.Node.Admit(oldHello, last.Process.Key), "install a newer release")
		b.StopClientsAndVerify()
	})
}

func TestRollbackDuringFinalizationEnablesNoFeature(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		first, last := w.Machines[0], w.Machines[2]
		install(w, catalog.NextBuild(), w.Machines...)
		last.JournalFails.Store(true)
		w.Must(finalizeUpgrade(first.Process))
		start := w.Kill(last)
		last.JournalFails.Store(false)
		last.Build = catalog.ThisBuild()
		start()
		w.Kill(first)()
		expectVersion(w, first, compat.State{Active: sim.ThisVersion, Required: sim.NextVersion})

		// The old build also rejects the entry if a peer that lags behind has admitted it.
		old := last.Process.Catalog
		step := &placement.Step{Layout: placement.Layout{RequiredVersion: sim.NextVersion}}
		expectErrorText(w, old.Apply(old.EncodeLayoutEntry(step, old.Revision()+1)), "install a newer release")

		install(w, catalog.NextBuild(), last)
		expectVersion(w, last, compat.Finalized(sim.NextVersion))
	})
}

func TestFinalizationNoticesANodeThatHasJustFailed(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		first, last := w.Machines[0], w.Machines[2]
		install(w, catalog.NextBuild(), w.Machines...)
		w.PowerCut(last)
		expectErrorText(w, finalizeUpgrade(first.Process), last.Name+" cannot be reached")
		expectVersion(w, first, compat.Finalized(sim.ThisVersion))
	})
}

// The rejection of a finalization advises the operator to remove a broker that will not return.
func TestFinalizationAfterRemovingALostNode(t *testing.T) {
	sim.RunOnCluster(t, 3, func(w *sim.World, b *sim.History) {
		first, lost := w.Machines[0], w.Machines[2]
		install(w, catalog.NextBuild(), w.Machines[:2]...)
		w.Kill(lost)
		sim.Sleep(5 * time.Second)
		p := first.Process
		remove := func(v *placement.View) (*placement.Step, error) { return v.RemoveNode(lost.Name) }
		_, err := p.Node.ExecuteCommand(p.Ctx, false, remove)
		w.Must(err)
		w.Eventually("the finalization is accepted", func() bool { return finalizeUpgrade(p) == nil })
		expectVersion(w, first, compat.Finalized(sim.NextVersion))
	})
}

// An impatient operator keeps trying to finalize, while machines fail and change their builds in both directions.
func TestSimulationOfUpgrades(t *testing.T) {
	for seed := *sim.FirstSeed; seed < *sim.FirstSeed+max(*sim.Seeds/2, 1); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { sim.Run(t, seed, faultsDuringUpgrade) })
	}
}

func faultsDuringUpgrade(w *sim.World, b *sim.History) {
	b.Publisher("short", 0)
	w.Bootstrap(w.Machines[0])
	w.Join(w.NewMachine("b"))
	w.Join(w.NewMachine("c"))
	w.AwaitStable()
	b.RunClient(func(p *sim.Process, _ *rand.Rand) (mayEnd bool) {
		_ = finalizeUpgrade(p) // most attempts are rejected
		return p.Catalog.Version().Active == sim.NextVersion
	})
	faults := []func(*sim.Machine) func(){
		w.PowerCut, w.Isolate, w.PartitionRandomly, w.MakeNetworkFlaky, w.StallCatalog,
	}
	for round := range 7 {
		undo := faults[w.Rand.IntN(len(faults))](w.PickMachine())
		m := w.Machines[round%len(w.Machines)]
		start := w.Kill(m)
		m.Build = catalog.NextBuild()
		if w.Rand.IntN(3) == 0 && storedVersion(w, m).Required == sim.ThisVersion {
			m.Build = catalog.ThisBuild()
		}
		start()
		w.WaitUpTo(2 * time.Second)
		checkActiveVersionIsStored(w)
		undo()
	}
	for _, m := range w.Machines {
		start := w.Kill(m)
		m.Build = catalog.NextBuild()
		start()
	}
	b.StopClients()
	expectVersion(w, w.PickMachine(), compat.Finalized(sim.NextVersion))
	b.VerifyShard("short", 0)
}

// storedVersion returns the cluster version in a machine's journal.
func storedVersion(w *sim.World, m *sim.Machine) compat.State {
	var journal [][]byte
	w.Locked(func() { journal = m.Journal })
	state, err := catalog.Replay(journal)
	w.Must(err)
	return state.Version()
}

// checkActiveVersionIsStored fails if a version is in use while some machine could still start an older build.
func checkActiveVersionIsStored(w *sim.World) {
	for _, p := range w.Running() {
		active := p.Catalog.Version().Active
		for _, m := range w.Machines {
			if required := storedVersion(w, m).Required; required < active {
				w.T.Errorf("%s uses version %d, but the disk of %s requires only %d",
					p.Machine.Name, active, m.Name, required)
			}
		}
	}
}
