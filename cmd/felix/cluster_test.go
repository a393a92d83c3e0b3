package main

import (
	"path/filepath"
	"strings"
	"testing"

	"felix/broker"
)

func TestClusterCommands(t *testing.T) {
	dir := t.TempDir()
	node := func(name, token string) *fixture {
		c := broker.Config{DataDir: filepath.Join(dir, name), Cluster: broker.ClusterConfig{Name: name, Join: token}}
		c.Log.SegmentBytes = 1 << 20
		return newFixture(t, c)
	}
	a := node("a", "")
	says := func(code int, command string, words ...string) {
		t.Helper()
		got, stdout, stderr := call(t.Context(), a.environ, "", strings.Fields(command)...)
		for _, word := range words {
			if got != code || !strings.Contains(stdout+stderr, word) {
				t.Fatalf("felix %s exited with %d, want %d and %q:\n%s%s", command, got, code, word, stdout, stderr)
			}
		}
	}
	says(0, "pub orders hello", "offset 0")
	says(0, "cluster status", "is standalone")
	says(exitUsage, "cluster invite", "--auto")
	var others []*fixture
	for _, name := range []string{"b", "c"} {
		says(0, "cluster invite --auto --no-wait "+dir+"/token", "felixd --join")
		others = append(others, node(name, dir+"/token"))
	}
	const rest = "cluster status --wait 1m"
	says(0, rest, "3 of 3 brokers up", "healthy")
	says(0, "cluster lanes", "catalog", "a, b, c")
	says(0, "cluster drain b", "b is draining")
	says(0, "cluster nodes", "draining")
	says(exitConflict, "cluster drain c", "one of the last 2")
	says(exitConflict, "cluster move 0 b", "undrain b")
	says(0, "cluster pause", "paused")
	says(0, "cluster undrain b", "active again")
	says(0, "cluster move 0 a", "")
	says(0, "cluster move 0 b --dry-run", "orders", "nothing was changed")
	says(0, "cluster move 0 b", "b becomes the preferred leader")
	says(0, "cluster resume", "resumed")
	says(0, "cluster remove c --dry-run", "one voter")
	says(0, rest, "3 of 3 brokers up")
	says(0, "cluster lanes 0", "led by b", "orders")
	says(0, "backup "+dir+"/backup", "contains ")
	says(0, "restore "+dir+"/backup", "is intact")
	says(exitConflict, "cluster recover --lost b,c --yes", "b is not lost")

	for _, other := range others {
		other.broker.Close()
	}
	says(0, "cluster recover --lost b,c --dry-run", "from offset 1 on may be missing")
	says(0, "cluster recover --lost b,c --yes", "denylisted")
	says(0, rest, "1 of 1 broker up")
	says(0, "pub orders again", "offset 1")
}
