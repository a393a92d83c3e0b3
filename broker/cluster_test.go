package broker

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/internal/backup"
	"felix/broker/internal/membership"
	"felix/broker/rbac"
	"felix/client"
	"felix/core/await"
	"felix/netio/memnet"
	"felix/netio/sockets"
	"felix/replicate/placement"
)

// A testCluster is a set of named brokers in this process.
type testCluster struct {
	t       *testing.T
	ctx     context.Context
	configs map[string]*Config
	brokers map[string]*Broker // the running brokers
	// host is the cluster's own loopback address, so that no other test takes the ports of a stopped broker.
	host string

	mu  sync.Mutex
	log strings.Builder
}

// newTestCluster starts the first broker and joins the others to it.
func newTestCluster(t *testing.T, names ...string) *testCluster {
	ctx, cancel := context.WithTimeout(memnet.Context(t), 4*testTimeout)
	f := &testCluster{t: t, ctx: ctx, configs: map[string]*Config{}, brokers: map[string]*Broker{}}
	f.host = sockets.RandomLoopbackHost()
	// registered first, so the directories are removed after the brokers have stopped
	t.TempDir()
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(f.logText())
		}
		for name := range f.brokers {
			f.stop(name)
		}
		cancel()
	})
	f.addNodes(names...)
	return f
}

func (f *testCluster) Write(line []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.log.Write(line)
}

func (f *testCluster) logText() string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.log.String()
}

func (f *testCluster) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// wantError fails the test unless err contains all of words.
func (f *testCluster) wantError(err error, words ...string) {
	f.t.Helper()
	for _, word := range words {
		if err == nil || !strings.Contains(err.Error(), word) {
			f.t.Errorf("%q is missing in: %v", word, err)
		}
	}
}

func errorOf[T any](_ T, err error) error { return err }

func (f *testCluster) config(name string) *Config {
	if f.configs[name] == nil {
		c := &Config{DataDir: f.t.TempDir(), Cores: 1, Admin: "127.0.0.1:0", Cluster: ClusterConfig{Name: name}}
		c.Logger, c.Log.SegmentBytes = slog.New(slog.NewTextHandler(f, nil)).With("at", name), 1<<20
		c.Listen = f.host + ":0"
		c.Advertise = f.host
		f.configs[name] = c
	}
	return f.configs[name]
}

func (f *testCluster) start(name string) error {
	b, err := startInTestMode(f.ctx, *f.config(name))
	if err == nil {
		f.brokers[name] = b
	}
	return err
}

func (f *testCluster) stop(names ...string) {
	for _, name := range names {
		f.must(f.brokers[name].Close())
		delete(f.brokers, name)
	}
}

func (f *testCluster) writeTempFile(text string) string {
	file := filepath.Join(f.t.TempDir(), "file")
	f.must(os.WriteFile(file, []byte(text), 0o600))
	return file
}

// invite returns the path of a file with a join token from broker a.
func (f *testCluster) invite() string {
	token, err := f.brokers["a"].Invite()
	f.must(err)
	return f.writeTempFile(token)
}

func (f *testCluster) join(name, token string) error {
	f.config(name).Cluster.Join = token
	return f.start(name)
}

func (f *testCluster) addNodes(names ...string) {
	f.t.Helper()
	for _, name := range names {
		if len(f.brokers) == 0 {
			f.must(f.start(name))
		} else {
			f.must(f.join(name, f.invite()))
		}
	}
	f.awaitStable()
}

func (f *testCluster) await(what string, condition func() bool) {
	f.t.Helper()
	poller := await.Poller{Interval: 10 * time.Millisecond, Timeout: 2 * testTimeout}
	if !poller.Poll(condition) {
		for _, b := range f.brokers {
			f.t.Logf("%+v", b.ClusterReport())
		}
		f.t.Fatal("it has not happened that " + what)
	}
}

func (f *testCluster) awaitLog(words string) {
	f.t.Helper()
	f.await("a broker says "+words, func() bool { return strings.Contains(f.logText(), words) })
}

func (f *testCluster) awaitStable() {
	f.t.Helper()
	f.await("the cluster is at rest", func() bool {
		for _, b := range f.brokers {
			if r := b.ClusterReport(); r != nil && (!r.Stable || len(r.Nodes) != len(f.brokers) || !routesToAllLeaders(b)) {
				return false
			}
		}
		return true
	})
}

// routesToAllLeaders reports whether the event loops know a leader for each lane. They learn of it after ClusterReport does.
func routesToAllLeaders(b *Broker) bool {
	return !slices.ContainsFunc(b.catalog.Layout().DataLanes(), func(lane placement.Lane) bool {
		return b.catalog.Lane(&lane).Link().Leader().Node == 0
	})
}

func (f *testCluster) dial(name string, options ...client.Option) *client.Client {
	f.t.Helper()
	return mustDial(f.t, f.brokers[name], options...)
}

// runCommand executes a placement command for a node on broker a.
func (f *testCluster) runCommand(command func(*placement.View, string) (*placement.Step, error), node string) error {
	return errorOf(f.brokers["a"].membership.Node().ExecuteCommand(f.ctx, false, func(v *placement.View) (*placement.Step, error) {
		return command(v, node)
	}))
}

// moveLeadersTo makes the named node the leader of every lane.
func (f *testCluster) moveLeadersTo(name string) {
	for _, lane := range f.brokers["a"].catalog.Layout().DataLanes() {
		f.must(f.runCommand(func(v *placement.View, to string) (*placement.Step, error) { return v.PinLeader(lane.ID, to) }, name))
	}
	f.awaitStable()
}

// publishRange publishes the records with offsets in [from, to) to each of the three shards of
// stream "orders".
func (f *testCluster) publishRange(c *client.Client, from, to int) {
	f.t.Helper()
	if from == 0 {
		f.must(c.CreateStream(f.ctx, "orders", client.StreamOptions{Shards: 3}))
	}
	for i := 3 * from; i < 3*to; i++ {
		ack, err := c.Publish(f.ctx, "orders", fmt.Append(nil, "order ", i), client.ToShard(uint32(i%3)))
		if f.must(err); int(ack.Offset) != i/3 && f.recordsBefore("orders", ack) != i/3 {
			f.t.Fatalf("record %d is at offset %d", i, ack.Offset)
		}
	}
}

// recordsBefore returns the offset that an acknowledged record would have if no restore or recovery had skipped any.
func (f *testCluster) recordsBefore(stream string, ack client.Ack) int {
	var skipped uint64
	for _, b := range f.brokers {
		if s := f.findStream(b, stream).Shards()[ack.Shard]; s.Stream().Origin().MinOffset > 0 {
			skipped = max(skipped, s.Transactions().CountHidden(0, ack.Offset))
		}
	}
	return int(uint64(ack.Offset) - skipped)
}

// wantRecords checks the records before offset end that publishRange has published.
func (f *testCluster) wantRecords(c *client.Client, end int) {
	f.t.Helper()
	sub, err := c.Subscribe(f.ctx, "orders", client.FromEarliest())
	f.must(err)
	defer sub.Close()
	var next [3]int
	for range 3 * end {
		m, err := sub.Next(f.ctx)
		if f.must(err); string(m.Data) != fmt.Sprint("order ", 3*next[m.Shard]+int(m.Shard)) {
			f.t.Fatalf("shard %d has %q as record %d", m.Shard, m.Data, next[m.Shard])
		}
		next[m.Shard]++
	}
}

func TestClusterGrowsAndShrinksWhileItServes(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	c := f.dial("a") // trusts only the certificate that a had while it was standalone
	f.publishRange(c, 0, 50)
	f.config("c").Cores = 3 // peers of different sizes
	for i, name := range []string{"b", "c", "d"} {
		f.must(f.join(name, f.invite()))
		f.publishRange(c, 50*(i+1), 50*(i+2))
	}
	f.awaitStable()
	f.must(f.runCommand((*placement.View).RemoveNode, "a"))
	f.publishRange(c, 200, 250)
	f.await("a is removed", func() bool { return len(f.brokers["b"].ClusterReport().Nodes) == 3 })
	f.stop("a")
	f.awaitStable()
	f.stop("b")
	f.publishRange(c, 250, 300)
	f.wantRecords(f.dial("d"), 300)
}

// Every client operation works through any broker, and continues after all lanes have changed their
// leader.
func TestAllOperationsWorkThroughAnyBroker(t *testing.T) {
	t.Parallel()
	for _, transport := range []client.Transport{client.TCP, client.QUIC} {
		t.Run(transport.String(), func(t *testing.T) {
			f := newTestCluster(t, "a", "b", "c")
			c := f.dial("a", client.WithTransport(transport))
			f.must(c.CreateStream(f.ctx, "jobs", client.StreamOptions{Shards: 3}))
			f.must(c.CreateStream(f.ctx, "calls", client.StreamOptions{InMemory: true}))
			f.must(c.Cache("prices").Put(f.ctx, "first", []byte("0"), 0))
			got := f.listen(f.dial("c", client.WithTransport(transport)))
			for round, leader := range []string{"b", "c", "a", "b"} {
				f.moveLeadersTo(leader)
				f.useEverything(c, round)
				for _, who := range []string{"subscriber", "worker", "watcher"} {
					f.await(fmt.Sprint("the ", who, " gets ", round), func() bool {
						_, ok := got.Load(fmt.Sprint(who, round))
						return ok
					})
				}
			}
		})
	}
}

// listen runs a subscription, a consumer, a watch and a service until the test ends, and records
// the messages that they receive.
func (f *testCluster) listen(c *client.Client) (got *sync.Map) {
	ctx, cancel := context.WithCancel(f.ctx)
	var tasks sync.WaitGroup
	f.t.Cleanup(func() { cancel(); tasks.Wait() })
	got = new(sync.Map)
	note := func(who string, data []byte, err error) {
		if got.Store(who+string(data), true); err != nil && ctx.Err() == nil {
			f.t.Errorf("the %s: %v", who, err)
		}
	}
	sub, err := c.Subscribe(ctx, "jobs")
	f.must(err)
	group, err := c.Group("jobs", "workers")
	f.must(errors.Join(err, group.Create(ctx, client.FromEarliest())))
	tasks.Go(func() {
		for m, err := range sub.All(ctx) {
			note("subscriber", m.Data, err)
		}
	})
	tasks.Go(func() {
		for m, err := range group.Messages(ctx) {
			if err == nil {
				err = group.Ack(ctx, m)
			}
			note("worker", m.Data, err)
		}
	})
	tasks.Go(func() {
		for change, err := range c.Cache("prices").Watch(ctx, client.WatchOptions{Prefix: "t", Retained: true}) {
			note("watcher", change.Value, err)
		}
	})
	tasks.Go(func() {
		echo := func(_ context.Context, e client.Envelope) (client.Envelope, error) { return e, nil }
		note("server", nil, c.Serve(ctx, "calls", echo))
	})
	return got
}

func (f *testCluster) useEverything(c *client.Client, round int) {
	data, cache := fmt.Append(nil, round), c.Cache("prices")
	same := func(what string, got []byte, err error) {
		if err != nil || !bytes.Equal(got, data) {
			f.t.Fatalf("round %d: %s is %q, %v", round, what, got, err)
		}
	}
	ack, err := c.PublishEvent(f.ctx, "jobs", client.Event{
		Entity: "entity", Data: data, Changes: []client.StateChange{{Key: "state", Value: data}},
	})
	f.must(err)
	state, err := c.StateGet(f.ctx, "jobs", "entity", "state")
	same("the state", state.Value, err)
	page, err := c.ReadPage(f.ctx, "jobs", ack.Shard, ack.Offset, client.ReadOptions{})
	f.must(err)
	same("the page", page.Records[0].Data, nil)
	f.must(cache.Put(f.ctx, "tea", data, 0))
	sum, err := cache.Add(f.ctx, "rounds", 1, 0)
	same("the counter", fmt.Append(nil, sum-1), err)
	request := client.Envelope{Data: data}
	f.must(request.AddHeader("round", string(data)))
	f.await("a call gets a reply", func() bool {
		reply, _ := c.Request(f.ctx, "calls", request)
		return bytes.Equal(reply.Data, data) && reply.Headers.Get("round") == string(data)
	})
	for name, b := range f.brokers {
		value, _, err := f.dial(name).Cache("prices").Get(f.ctx, "tea")
		same("the value", value, err)
		for _, path := range []string{"streams/jobs", "streams/jobs/groups", "streams/jobs/groups/workers", "caches/prices"} {
			if status, body := get(f.t, b, "/v1/tenants/default/namespaces/default/"+path); status != 200 {
				f.t.Errorf("%s at %s: %d %s", path, name, status, body)
			}
		}
	}
}

func TestInvalidJoinsAreRejected(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	creator := membership.InvitationCreator{Expires: time.Now().Add(-time.Second)}
	expired, err := f.brokers["a"].membership.Invite(true, creator)
	f.must(err)
	f.wantError(f.runCommand((*placement.View).RemoveNode, "a"), "a holds the last replica", "add a node first")
	f.wantError(f.join("b", f.writeTempFile(expired.Token)), "has expired", "felix cluster invite")
	token := f.invite()
	f.must(f.join("b", token))
	f.awaitStable()
	f.wantError(f.join("x", token), "used already, by b", "felix cluster invite")
	f.wantError(f.join("x", f.writeTempFile("fxj_e30")), "holds no token")
	f.wantError(f.runCommand((*placement.View).DrainNode, "b"), "b is one of the last 2", "add or undrain another node")
	f.wantError(f.runCommand((*placement.View).DrainNode, "z"), `"z"`, "the nodes are a, b")

	hidden := f.rejectionOfJoin("a", placement.Node{Name: "far", Addr: "127.0.0.1:5100", Cores: 1}, "192.0.2.7:40000")
	f.wantError(errors.New(hidden), "127.0.0.1:5100", "--listen")
	f.config("twin").Cluster.Name = "b"
	f.wantError(f.join("twin", f.invite()), "node b is already running at", "--node-name")
	f.config("late").Now = func() time.Time { return time.Now().AddDate(11, 0, 0) }
	f.wantError(f.join("late", f.invite()), "certificate is valid from", "correct the wrong clock")
	f.must(f.start("used"))
	roundTrip(t, f.brokers["used"], "own", "record")
	f.stop("used")
	f.wantError(f.join("used", f.invite()), "already contains streams or identities", "empty data directory")

	other := newTestCluster(t)
	other.config("a").Cluster.Advertise = f.brokers["a"].membership.PeerAddr()
	other.addNodes("a")
	f.wantError(f.join("x", other.invite()), "does not belong to the cluster that issued the token")
	other.stop("a")
	f.configs["foreign"] = other.config("a")
	f.wantError(f.join("foreign", f.invite()), "belongs to node a of cluster", "empty data directory")

	_, err = client.Dial(f.ctx, f.brokers["b"].membership.PeerAddr(), client.WithTransport(client.TCP))
	f.wantError(err, f.brokers["b"].membership.PeerAddr())
	f.awaitLog("this port is only for brokers")
	f.awaitStable() // only a and b are members
}

func TestJoinWaitsForOperatorApproval(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a")
	m := f.brokers["a"].membership
	for _, decision := range []api.InvitationState{api.InvitationDeclined, api.InvitationAccepted} {
		v, err := m.Invite(false, membership.InvitationCreator{})
		f.must(err)
		joined, token, dir := make(chan error), f.writeTempFile(v.Token), f.config("b").DataDir
		go func() { joined <- f.join("b", token) }()
		f.await("b asks", func() bool {
			v, _ = m.GetOrDecideInvitation(f.ctx, v.ID, "")
			return v.State == api.InvitationPending && strings.Contains(f.logText(), v.JoinerKeyFingerprint)
		})
		if _, err := os.Stat(dir + "/meta/cluster"); err == nil || len(m.Node().Report().Nodes) > 1 {
			t.Error("b joined without approval")
		}
		f.must(errorOf(m.GetOrDecideInvitation(f.ctx, v.ID, decision)))
		if err := <-joined; (err == nil) != (decision == api.InvitationAccepted) {
			t.Errorf("%s: %v", decision, err)
		}
	}
}

// Two of three brokers that have lost their disks do not bootstrap a new cluster. They wait for the
// broker that has the data.
func TestEmptyNodesDoNotBootstrapASecondCluster(t *testing.T) {
	f := newTestCluster(t)
	secret, port := f.writeTempFile(strings.Repeat("s", 32)), 10000+rand.N(10000)
	addr := func(name string) string { return fmt.Sprintf("127.0.7.%d:%d", name[0], port) }
	form := func(names ...string) (waitReason func()) {
		started, errs := make([]*Broker, len(names)), make([]error, len(names))
		var starts sync.WaitGroup
		for i, name := range names {
			delete(f.configs, name)
			c := f.config(name)
			c.Cluster = ClusterConfig{Name: name, Listen: addr(name), SecretFile: secret}
			c.Cluster.Peers = addr("a") + "," + addr("b") + "," + addr("c")
			starts.Go(func() { started[i], errs[i] = startInTestMode(f.ctx, *c) })
		}
		return func() {
			starts.Wait()
			for i, name := range names {
				f.must(errs[i])
				f.brokers[name] = started[i]
			}
			f.awaitStable()
		}
	}
	form("a", "b", "c")()
	f.moveLeadersTo("a")
	f.publishRange(f.dial("a"), 0, 20)
	f.stop("b", "c", "a")
	formed := form("b", "c")
	f.awaitLog("a new cluster needs all peers")
	f.must(f.start("a"))
	if status, r := readReady(t, f.brokers["a"]); status == 200 {
		t.Errorf("a is ready without a majority: %+v", r)
	}
	_, _, err := f.brokers["a"].membership.Node().Recover(f.ctx, []string{"b", "c"}, false)
	f.must(err)
	formed()
	f.moveLeadersTo("c")
	f.wantRecords(f.dial("c"), 20)
}

// With must_join, a broker neither runs standalone nor bootstraps a cluster, but it joins an
// existing cluster.
func TestMustJoin(t *testing.T) {
	f := newTestCluster(t, "a")
	c := f.config("b")
	c.Cluster.MustJoin = true
	f.wantError(f.start("b"), "does not belong to a cluster", "must_join")

	founder, addr := *c, fmt.Sprintf("127.0.8.1:%d", 10000+rand.N(10000))
	founder.Cluster = ClusterConfig{MustJoin: true, Listen: addr, Peers: addr, SecretFile: f.writeTempFile(strings.Repeat("s", 32))}
	ctx, giveUp := context.WithCancel(f.ctx)
	ended := make(chan error, 1)
	go func() { ended <- errorOf(Start(ctx, founder)) }()
	f.awaitLog("no broker in cluster_peers belongs to a cluster")
	giveUp()
	f.wantError(<-ended, "has not joined")

	f.must(f.join("b", f.invite()))
	f.stop("b")
	f.restart("b")
}

func (f *testCluster) restart(names ...string) {
	for _, name := range names {
		f.must(f.start(name))
	}
}

func (f *testCluster) recover(at string, lost ...string) {
	f.t.Helper()
	var err error
	// Recover rejects the request until the node's failure detector has noticed every stop and every start.
	isTooEarly := regexp.MustCompile("is not lost, it is running|is also unreachable").MatchString
	f.await("the node knows which nodes are running", func() bool {
		_, _, err = f.brokers[at].membership.Node().Recover(f.ctx, lost, false)
		return err == nil || !isTooEarly(err.Error())
	})
	f.must(err)
	f.awaitStable()
}

func TestBrokersRemovedByRecoveryStop(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	f.stop("b", "c")
	f.recover("a", "b", "c")
	f.restart("b", "c")
	for _, name := range []string{"b", "c"} {
		f.await(name+" knows", func() bool {
			select {
			case <-f.brokers[name].Removed():
				return true
			default:
				return false
			}
		})
		if status, r := readReady(t, f.brokers[name]); status == 200 {
			t.Errorf("%s is ready: %+v", name, r)
		}
	}
	f.stop("a", "b")
	f.wantError(f.start("b"), "node b was removed", "empty data directory")
}

// The disk of a is restored from an older image. Either a is the only voter, or all disks are
// restored from images.
func TestRecoveryKeepsTheLongestLog(t *testing.T) {
	t.Parallel()
	for _, names := range [][]string{{"a", "b"}, {"a", "b", "c"}} {
		f, image := newTestCluster(t, names...), t.TempDir()
		f.publishRange(f.dial("a"), 0, 20)
		f.stop("a")
		f.must(exec.Command("cp", "-a", f.config("a").DataDir+"/.", image).Run())
		f.restart("a")
		f.publishRange(f.dial("a"), 20, 30)
		f.await("b has it all", func() bool {
			v := f.brokers["b"].membership.Node().View()
			return v.NodeStatuses[2].Replicas[0].AppliedIndex >= f.brokers["a"].catalog.Lane(v.Lane(0)).Log().CommitIndexOffCore()
		})
		f.stop(names...)
		f.config("a").DataDir = image
		for _, name := range names {
			f.config(name).Cluster.Rejoin = len(names) == 3
		}
		f.restart(names...)
		f.awaitLog("replica lost acknowledged log entries")
		f.await("b knows that the replica of a is not running", func() bool {
			v := f.brokers["b"].membership.Node().View()
			status := v.ReplicaStatus(v.Lane(0), v.Lane(0).ReplicaOn(1).ID)
			return status.Opening || status.Failure != ""
		})
		f.recover("b")
		f.publishRange(f.dial("a"), 30, 31)
		f.wantRecords(f.dial("a"), 31)
	}
}

type writerFunc func([]byte) (int, error)

func (w writerFunc) Write(b []byte) (int, error) { return w(b) }

func TestBackupOfACacheThatIsRewrittenMeanwhile(t *testing.T) {
	t.Parallel()
	if testing.Short() {
		t.Skip("it writes 90 MiB")
	}
	f := newTestCluster(t, "a")
	cache, writes := f.dial("a").Cache("pages"), 0
	rewrite := func(times int) {
		for i := range 30 * times {
			f.must(cache.Put(f.ctx, fmt.Sprint(i%30), make([]byte, 100<<10), 0))
		}
	}
	rewrite(1)
	f.must(f.brokers["a"].Backup(f.ctx, writerFunc(func(b []byte) (int, error) {
		if string(b) == "lane-0" {
			writes = 0
		} else if writes++; writes == 2 {
			rewrite(30)
		}
		return len(b), nil
	})))
}

func TestCorruptionIsRepaired(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	f.moveLeadersTo("c")
	f.publishRange(f.dial("a"), 0, 50)
	f.stop("c")
	for _, want := range []string{`health="under_replicated"} 1`, `stream="orders"`,
		`felix_cluster_node_up{node="c"} 0`} {
		f.await("the metrics say "+want, func() bool {
			_, body := get(t, f.brokers["a"], "/metrics")
			return strings.Contains(body, want)
		})
	}
	f.await("/ready warns", func() bool {
		status, body := get(t, f.brokers["a"], "/ready")
		return status == 200 && strings.Contains(body, "node-down")
	})
	segments, _ := filepath.Glob(f.config("c").DataDir + "/lanes/lane-*/*.seg")
	for _, file := range segments {
		content, err := os.ReadFile(file)
		f.must(errors.Join(err, os.WriteFile(file, bytes.ReplaceAll(content, []byte("order 4"), []byte("ORDER 4")), 0o600)))
	}
	f.must(f.start("c"))
	f.awaitStable()
	f.wantRecords(f.dial("c"), 50)
	f.await("the corruption is counted", func() bool {
		_, body := get(t, f.brokers["c"], "/metrics")
		return !strings.Contains(body, "felix_cluster_corruptions_total 0")
	})
	f.awaitLog("log: corrupt records")
}

func TestClusterWithClockSkew(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	f.stop("c")
	f.config("c").Now = func() time.Time { return time.Now().Add(time.Hour) }
	f.must(f.start("c"))
	f.awaitLog("the clock: differs by 1h0m0s from the clock of")
	f.publishRange(f.dial("c"), 0, 5)
	if c := f.brokers["c"].ClusterReport().Nodes[2]; c.LeaderCount > 0 {
		t.Errorf("%+v", c)
	}
	f.stop("c")
	f.config("c").Now = func() time.Time { return time.Now().AddDate(-11, 0, 0) }
	f.must(f.start("c"))
	f.awaitLog("certificate is valid from")
}

func TestAccessInACluster(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testAccessInACluster)
}

func testAccessInACluster(t *testing.T) {
	f := newTestCluster(t)
	f.config("c").Cluster.MaxStaleness = 20 * time.Second // Each login waits up to 3 s for the missing quorum.
	f.addNodes("a")
	key := client.WithToken(newKey(t, f.brokers["a"]))
	f.addNodes("b", "c")
	if !requiresAuth(t, f.brokers["c"]) {
		t.Error("c does not require authentication")
	}
	letsIn := func(name string) bool {
		b := f.brokers[name]
		c, err := client.Dial(f.ctx, b.Addr().String(), client.WithCAFile(b.CAFile()), key)
		return err == nil && c.Close() == nil
	}
	change := func(c rbac.Change) error {
		return errorOf(f.brokers["c"].catalog.Access.Change(f.ctx, root, DefaultName, c))
	}

	f.must(change(rbac.Change{Quota: &rbac.Quota{Connections: 2}}))
	held := []*client.Client{f.dial("a", key), f.dial("b", key)}
	f.await("the quota counts the connections to a and b", func() bool { return !letsIn("c") })
	f.must(errors.Join(held[0].Close(), held[1].Close()))
	f.await("it does no longer", func() bool { return letsIn("c") })
	f.must(change(rbac.Change{Quota: &rbac.Quota{}}))
	f.awaitStable()
	f.publishRange(f.dial("c", key), 0, 5)
	f.must(change(rbac.Change{Key: &rbac.APIKey{Name: "eve", Hash: make([]byte, 32)}}))
	f.must(change(rbac.Change{RoleBinding: &rbac.RoleBinding{User: "key:eve", Role: "role:admin"}}))
	f.must(change(rbac.Change{DenySubject: "key:ann"}))
	f.await("the bar holds at b", func() bool { return !letsIn("b") })
	f.must(change(rbac.Change{DenySubject: "key:ann", Remove: true}))

	f.stop("a", "b")
	for _, denied := range []bool{true, false} {
		f.must(f.brokers["c"].membership.SetDenied(DefaultName, "key:ann", denied))
		if letsIn("c") == denied {
			t.Errorf("denied = %v, but c behaves differently", denied)
		}
	}
	f.wantError(change(rbac.Change{DenySubject: "key:bob"}), "quorum")
	f.await("c has gone stale", func() bool { return !letsIn("c") })
	f.must(f.start("a"))
	f.await("c is current again", func() bool { return letsIn("c") })
}

func TestBackupAndRestore(t *testing.T) {
	t.Parallel()
	for _, names := range [][]string{{"a"}, {"a", "b", "c"}} {
		f := newTestCluster(t, names...)
		c, dir := f.dial("a"), t.TempDir()
		f.publishRange(c, 0, 30)
		f.must(c.Cache("prices").Put(f.ctx, "tea", []byte("3"), 0))
		group, err := c.Group("orders", "workers")
		f.must(errors.Join(err, group.Create(f.ctx, client.FromOffsets(map[uint32]client.Offset{0: 30, 1: 29, 2: 30}))))
		var sent bytes.Buffer
		f.must(f.brokers["a"].Backup(f.ctx, &sent))
		f.wantError(errorOf(SaveBackup(dir, bytes.NewReader(sent.Bytes()[:sent.Len()-1]))), "EOF")
		m, err := SaveBackup(dir, &sent)
		f.must(err)
		f.publishRange(c, 30, 31)
		f.wantError(errorOf(Restore(f.ctx, dir, f.config("a").DataDir)), "is not empty")

		g := newTestCluster(t)
		g.must(errorOf(Restore(g.ctx, dir, g.config("a").DataDir)))
		g.addNodes("a", "b", "c")
		g.stop("a")
		c = g.dial("b")
		if value, _, err := c.Cache("prices").Get(f.ctx, "tea"); string(value) != "3" {
			t.Errorf("the value is %q, %v", value, err)
		}
		group, _ = c.Group("orders", "workers")
		for job, err := range group.Messages(f.ctx) {
			if string(job.Data) != "order 88" {
				t.Errorf("the group goes on with %q, %v", job.Data, err)
			}
			break
		}
		g.publishRange(c, 30, 40)
		g.wantRecords(c, 40)

		f.must(os.Truncate(filepath.Join(dir, m.Files[0].Name), m.Files[0].Bytes-1))
		f.wantError(errorOf(Restore(f.ctx, dir, "")), m.Files[0].Name, "does not match the manifest")
		m.Files = slices.Delete(m.Files, 0, 1)
		text, _ := json.Marshal(m)
		f.must(os.WriteFile(filepath.Join(dir, backup.ManifestFile), text, 0o600))
		f.wantError(errorOf(Restore(f.ctx, dir, t.TempDir())), "lacks lane-0")
	}
}
