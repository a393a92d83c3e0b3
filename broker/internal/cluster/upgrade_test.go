package cluster_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/model"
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

func (p *process) finalizeUpgrade() error {
	_, err := p.node.ExecuteCommand(p.ctx, false, func(v *placement.View) (*placement.Step, error) {
		return v.FinalizeUpgrade(nextVersion)
	})
	return err
}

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
		w.expectErrorText(old.Apply(catalog.EncodeLayoutEntry(step, old.Revision()+1)), "install a newer release")

		w.install(catalog.NextBuild(), last)
		w.expectVersion(last, compat.Finalized(nextVersion))
	})
}
