package cluster_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/core/compat"
	"felix/replicate/placement"
)

var thisVersion, nextVersion = catalog.ThisBuild().Versions.Max, catalog.NextBuild().Versions.Max

// install restarts machines with another build, one at a time.
func (w *world) install(build catalog.Build, machines ...*machine) {
	for _, m := range machines {
		start := w.plannedStop(m)
		m.build = build
		start()
		w.awaitStable()
	}
}

func (p *process) finalizeUpgrade() error { return p.node.FinalizeUpgrade(p.ctx, nextVersion) }

// expectVersion checks the version that a machine with the next build has after a while, and the gate of its feature.
func (w *world) expectVersion(m *machine, want compat.State) {
	w.t.Helper()
	sleep(3 * time.Second)
	p := m.process
	if got := p.catalog.Version(); got != want {
		w.t.Errorf("%s has the version %+v, want %+v", m.name, got, want)
	}
	existing := p.shard("short", 0).Stream().Config
	_, _, err := p.catalog.CreateStream(p.ctx, model.StreamConfig{
		Tenant: existing.Tenant, Namespace: existing.Namespace, Name: catalog.TestFeaturePrefix + "s", Shards: 1,
	})
	if want.Active == nextVersion {
		w.must(err)
	} else if !errors.As(err, new(*compat.FeatureError)) {
		w.t.Errorf("the use of a feature before its finalization returned %v", err)
	}
}

func (w *world) expectErrorText(err error, text string) {
	w.t.Helper()
	if !strings.Contains(fmt.Sprint(err), text) {
		w.t.Errorf("got %v, want an error with %q", err, text)
	}
}

func TestRollingUpgrade(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		b.startClients()
		first, last := w.machines[0], w.machines[2]
		w.install(catalog.NextBuild(), w.machines...)
		w.expectVersion(first, compat.Finalized(thisVersion))
		w.install(catalog.ThisBuild(), last)
		oldHello := last.process.node.Hello()
		w.expectErrorText(first.process.finalizeUpgrade(), "not supported by "+last.name)

		start := w.plannedStop(last)
		sleep(3 * time.Second)
		w.expectErrorText(first.process.finalizeUpgrade(), last.name+" cannot be reached")
		last.build = catalog.NextBuild()
		start()
		w.awaitStable()
		w.must(first.process.finalizeUpgrade())
		w.must(last.process.finalizeUpgrade())
		w.expectVersion(last, compat.Finalized(nextVersion))
		w.expectErrorText(first.process.node.Admit(oldHello, last.process.key), "install a newer release")
		b.stopClientsAndVerify()
	})
}

func TestRollbackDuringFinalizationEnablesNoFeature(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		first, last := w.machines[0], w.machines[2]
		w.install(catalog.NextBuild(), w.machines...)
		last.journalFails.Store(true)
		w.must(first.process.finalizeUpgrade())
		start := w.kill(last)
		last.journalFails.Store(false)
		last.build = catalog.ThisBuild()
		start()
		w.kill(first)()
		w.expectVersion(first, compat.State{Active: thisVersion, Required: nextVersion})

		// The old build also rejects the entry if a peer that lags behind has admitted it.
		old := last.process.catalog
		step := &placement.Step{Layout: placement.Layout{RequiredVersion: nextVersion}}
		w.expectErrorText(old.Apply(old.EncodeLayoutEntry(step, old.Revision()+1)), "install a newer release")

		w.install(catalog.NextBuild(), last)
		w.expectVersion(last, compat.Finalized(nextVersion))
	})
}

func TestFinalizationNoticesANodeThatHasJustFailed(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		first, last := w.machines[0], w.machines[2]
		w.install(catalog.NextBuild(), w.machines...)
		w.powerCut(last)
		w.expectErrorText(first.process.finalizeUpgrade(), last.name+" cannot be reached")
		w.expectVersion(first, compat.Finalized(thisVersion))
	})
}

// The rejection of a finalization advises the operator to remove a broker that will not return.
func TestFinalizationAfterRemovingALostNode(t *testing.T) {
	runScenario(t, 3, func(w *world, b *history) {
		first, lost := w.machines[0], w.machines[2]
		w.install(catalog.NextBuild(), w.machines[:2]...)
		w.kill(lost)
		sleep(5 * time.Second)
		p := first.process
		remove := func(v *placement.View) (*placement.Step, error) { return v.RemoveNode(lost.name) }
		_, err := p.node.ExecuteCommand(p.ctx, false, remove)
		w.must(err)
		w.eventually("the finalization is accepted", func() bool { return p.finalizeUpgrade() == nil })
		w.expectVersion(first, compat.Finalized(nextVersion))
	})
}

// An impatient operator keeps trying to finalize, while machines fail and change their builds in both directions.
func TestSimulationOfUpgrades(t *testing.T) {
	for seed := *firstSeed; seed < *firstSeed+max(*seeds/2, 1); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { simulate(t, seed, faultsDuringUpgrade) })
	}
}

func faultsDuringUpgrade(w *world, b *history) {
	b.publisher("short", 0)
	w.bootstrap(w.machines[0])
	w.join(w.newMachine("b"))
	w.join(w.newMachine("c"))
	w.awaitStable()
	b.runClient(func(p *process, _ *rand.Rand) (mayEnd bool) {
		_ = p.finalizeUpgrade() // most attempts are rejected
		return p.catalog.Version().Active == nextVersion
	})
	faults := []func(*machine) func(){w.powerCut, w.isolate, w.partitionRandomly, w.makeNetworkFlaky, w.stallCatalog}
	for round := range 7 {
		undo := faults[w.rng.IntN(len(faults))](w.pickMachine())
		m := w.machines[round%len(w.machines)]
		start := w.kill(m)
		m.build = catalog.NextBuild()
		if w.rng.IntN(3) == 0 && w.storedVersion(m).Required == thisVersion {
			m.build = catalog.ThisBuild()
		}
		start()
		w.waitUpTo(2 * time.Second)
		w.checkActiveVersionIsStored()
		undo()
	}
	for _, m := range w.machines {
		start := w.kill(m)
		m.build = catalog.NextBuild()
		start()
	}
	b.stopClients()
	w.expectVersion(w.pickMachine(), compat.Finalized(nextVersion))
	b.verifyShard("short", 0)
}

// storedVersion returns the cluster version in a machine's journal.
func (w *world) storedVersion(m *machine) compat.State {
	var journal [][]byte
	w.locked(func() { journal = m.journal })
	state, err := catalog.Replay(journal)
	w.must(err)
	return state.Version()
}

// checkActiveVersionIsStored fails if a version is in use while some machine could still start an older build.
func (w *world) checkActiveVersionIsStored() {
	for _, p := range w.running() {
		active := p.catalog.Version().Active
		for _, m := range w.machines {
			if required := w.storedVersion(m).Required; required < active {
				w.t.Errorf("%s uses version %d, but the disk of %s requires only %d", p.m.name, active, m.name, required)
			}
		}
	}
}
