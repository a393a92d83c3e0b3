package main

import (
	"context"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/broker/brokertest"
	"felix/core/await"
)

func TestClusterCommands(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	node := func(name, token string) *fixture {
		c := broker.Config{DataDir: filepath.Join(dir, name), Cluster: broker.ClusterConfig{Name: name, Join: token}}
		c.Log.SegmentBytes = 1 << 20
		c.Cores = 2 // With more cores, the stream would not be in lane 0.
		return newFixture(t, c)
	}
	a := node("a", "")
	expect := func(code int, command string, words ...string) {
		t.Helper()
		got, stdout, stderr := runCommand(t.Context(), a.environ, "", strings.Fields(command)...)
		for _, word := range words {
			if got != code || !strings.Contains(stdout+stderr, word) {
				t.Fatalf("felix %s exited with %d, want %d and %q:\n%s%s", command, got, code, word, stdout, stderr)
			}
		}
	}
	expect(0, "pub orders hello", "offset 0")
	expect(0, "cluster status", "is standalone")
	expect(exitUsage, "cluster invite", "--auto")
	clientPort := strconv.Itoa(int(a.broker.Addr().Port()))
	var others []*fixture
	for _, name := range []string{"b", "c"} {
		expect(0, "cluster invite --auto --no-wait "+dir+"/token", "felixd --join",
			"names the loopback address 127.0.0.1:", "--listen 0.0.0.0:"+clientPort+" --advertise HOST")
		others = append(others, node(name, dir+"/token"))
	}
	const waitStable = "cluster status --wait 2m"
	expect(0, waitStable, "3 of 3 brokers up", "healthy")
	expect(0, "cluster lanes ls", "catalog", "a, b, c")
	expect(0, "cluster invitations ls", "joined", "CREATOR")
	expect(exitNotFound, "cluster invitations rm NOSUCHID", "not found")
	expect(0, "cluster rotate-ca", "no longer trust the old CA")
	expect(0, "cluster ca", "valid until")
	expect(0, waitStable, "healthy")
	expect(0, "cluster drain b --dry-run", "has replicas of", "nothing was changed")
	expect(0, "cluster drain b", "b is draining")
	expect(0, "cluster nodes ls", "draining")
	expect(exitConflict, "cluster drain c", "one of the last 2")
	expect(exitConflict, "cluster move 0 b", "undrain b")
	expect(0, "cluster pause", "paused")
	expect(0, "cluster undrain b", "active again")
	expect(0, "cluster move 0 a", "")
	expect(0, "cluster move 0 b --dry-run", "orders", "nothing was changed")
	expect(0, "cluster move 0 b", "b becomes the preferred leader")
	expect(0, "cluster resume", "resumed")
	expect(0, "cluster nodes rm c --dry-run", "one voter")
	expect(0, waitStable, "3 of 3 brokers up")
	expect(0, "cluster lanes show 0", "led by b", "orders")
	expect(0, "backup "+dir+"/backup", "contains ")
	expect(0, "restore "+dir+"/backup", "is intact")
	expect(exitConflict, "cluster recover --lost b,c --yes", "b is not lost")

	expect(0, "cache put sessions alice erased-value", "")
	expect(0, "cache put sessions alice kept-value", "")
	expect(0, "pub gone erased-record", "")
	expect(0, "stream rm gone --yes", "")
	expect(0, "storage purge", "purged 3 of 3 brokers (a, b, c)")
	if names := filesContaining(t, dir, "erased-"); names != nil {
		t.Errorf("deleted data remains in %q", names)
	}

	for _, other := range others {
		other.broker.Close()
	}
	expect(0, "storage status", "b is not included", "c is not included")
	await.Poller{Interval: 100 * time.Millisecond, Timeout: testTimeout}.Until(t, "cluster status fails", func() bool {
		code, stdout, _ := runCommand(t.Context(), a.environ, "", "cluster", "status")
		return code == exitFailure && strings.Contains(stdout, "unreachable")
	})
	expect(0, "cluster recover --lost b,c --dry-run", "from offset 1 on may be missing")
	expect(0, "cluster recover --lost b,c --yes", "denylisted", "felix storage resume-retention")
	expect(0, waitStable, "1 of 1 broker up")
	expect(0, "pub orders again", "published 1 record")
	expect(0, "sub orders --from 1 --until-end", "again")
}

func TestInviteAdmitsABrokerOnlyAfterConfirmation(t *testing.T) {
	t.Parallel()
	config := func(name, token string) broker.Config {
		return broker.Config{
			DataDir: t.TempDir(), Cores: 1, Log: broker.LogConfig{SegmentBytes: 1 << 20},
			Cluster: broker.ClusterConfig{Name: name, Join: token},
		}
	}
	f := newFixture(t, config("a", ""))
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	for _, test := range []struct {
		input, want string
		code        int
	}{{"\n", "b was not admitted", exitFailure}, {"Y\n", "b has joined", exitOK}} {
		token := filepath.Join(t.TempDir(), "token")
		var joining sync.WaitGroup
		var joined *broker.Broker
		var joinErr error
		output := &watchedBuffer{trigger: "felixd --join", onMatch: func() {
			joining.Go(func() { joined, joinErr = brokertest.Start(ctx, config("b", token)) })
		}}
		code := run(ctx, processEnv{
			args: []string{"cluster", "invite", token}, environ: f.environ, interactive: true,
			stdin: strings.NewReader(test.input), stdout: output, stderr: output,
		})
		joining.Wait()
		if joined != nil {
			must(t, joined.Close())
		}
		if code != test.code || (joinErr == nil) != (code == exitOK) {
			t.Errorf("input %q: exit code %d, join error %v", test.input, code, joinErr)
		}
		wantAll(t, output.String(), "Admit it? [y/N]", test.want)
	}
}

func TestRecoveryPreviewListsTransactions(t *testing.T) {
	got := formatRecoveryResult(&api.CommandResult{
		Description: "recover 2 lanes", TransactionsNotice: "further transactions may be affected",
		Transactions: []api.TornTransactions{
			{Tenant: "t", Namespace: "n", ID: "pay", First: 41, Last: 42, Participants: []string{"x", "y: may be lost"}},
			{Tenant: "t", Namespace: "n", ID: "7f", Native: true, Principal: "ann", First: 3, Last: 3},
			{First: 1, Last: 9},
		},
	})
	const want = `transactions 41 to 42 of "pay" in t/n may be kept only in part
  x
  y: may be lost
transaction 3 of the Go client "7f" in t/n ("ann") may be kept only in part
transactions 1 to 9 of unknown producers may be kept only in part
further transactions may be affected
recover 2 lanes
`
	if got != want {
		t.Errorf("got:\n%s\nwant:\n%s", got, want)
	}
}
