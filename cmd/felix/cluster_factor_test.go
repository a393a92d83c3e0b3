package main

import (
	"path/filepath"
	"strings"
	"testing"

	"felix/broker"
)

func TestReplicationFactorCommand(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	node := func(name, token string) *fixture {
		c := broker.Config{DataDir: filepath.Join(dir, name), Cluster: broker.ClusterConfig{Name: name, Join: token}}
		c.Log.SegmentBytes = 1 << 20
		c.Cores = 1 // The cluster has one lane per core, and all five brokers share the CPUs of this machine.
		return newFixture(t, c)
	}
	a := node("a", "")
	expect := func(code int, command, want string) {
		t.Helper()
		got, stdout, stderr := runCommand(t.Context(), a.environ, "", strings.Fields(command)...)
		if got != code || !strings.Contains(stdout+stderr, want) {
			t.Fatalf("felix %s exited with %d, want %d and %q:\n%s%s", command, got, code, want, stdout, stderr)
		}
	}
	const waitStable = "cluster status --wait 2m"
	expect(0, "pub orders hello", "offset 0")
	expect(exitConflict, "cluster replication-factor 5", "felix cluster invite")
	for _, name := range []string{"b", "c", "d", "e"} {
		expect(0, "cluster invite --auto --no-wait "+dir+"/token", "felixd --join")
		node(name, dir+"/token")
	}
	expect(0, waitStable, "5 of 5 brokers up")
	expect(exitUsage, "cluster replication-factor many", "use 3 or 5")
	expect(exitConflict, "cluster replication-factor 4", "give 3")
	expect(0, "cluster replication-factor 5 --dry-run", "nothing was changed")
	expect(0, "stream ls -o json", `"replication_factor":3`)
	expect(0, "cluster replication-factor 5", "changes from 3 to 5")
	expect(0, waitStable, "the replication factor is 5")
	expect(0, "stream ls -o json", `"replication_factor":5`)
	expect(0, "cluster replication-factor 5", "no change is needed")
	expect(0, "cluster nodes rm e --dry-run", "three voters")
}
