package swarm

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/client"
	"felix/core/pace"
	"felix/perf/load"
)

// This file has the operations that administrators run while the applications are active.

// trimStreams deletes a random part of the known records of a shard.
func trimStreams(a *app) {
	a.repeat(time.Second, func() {
		s := a.durableStream()
		shard := uint32(a.IntN(s.shardCount()))
		below := a.Uint64N(s.history.ends()[shard] + 1)
		s.mu.Lock()
		s.trimmedBelow[shard] = max(s.trimmedBelow[shard], below)
		s.mu.Unlock()
		request := api.TrimRequest{Shard: &shard, BeforeOffset: &below}
		path := s.path() + "/trim"
		var impact api.Impact
		if a.IntN(2) == 0 && a.request(http.MethodPost, path+"?dry_run=true", request, &impact) == nil {
			path += "?confirm=" + impact.ConfirmAny
		}
		// An acknowledged record can follow an open transaction, and can be trimmed only once that has ended.
		a.await(func() error {
			err := a.request(http.MethodPost, path, request, nil)
			if err != nil && s.history.hasTransactions && strings.Contains(err.Error(), "oldest open transaction") {
				return err
			}
			a.check(a.ctx, "trim", err)
			return nil
		})
	})
}

// growStreams adds shards. The applications use them by number only after every broker knows them.
func growStreams(a *app) {
	const maxShards = 24
	a.repeat(a.env.Activity, func() {
		s := a.anyStream()
		shards := uint32(pick(a.random, s.shardCount()+1, 2*s.shardCount()))
		if s.name == a.unusedName(entityStream) || a.isCompacted(s.name) || shards > maxShards {
			return
		}
		a.mustRequest(http.MethodPatch, s.path(), api.StreamRequest{Shards: &shards}, nil)
		for _, n := range a.brokers.Nodes {
			a.await(func() error {
				var current api.Stream
				_, err := n.REST.Do(a.ctx, http.MethodGet, s.path(), nil, &current)
				if err == nil && current.Shards != shards {
					err = fmt.Errorf("stream %s has %d instead of %d shards on %s", s.name, current.Shards, shards, n.Name)
				}
				return err
			})
		}
		s.shards.Store(int32(shards))
	})
}

var compressionSettings = []string{"producer", "uncompressed", "zstd", "lz4", "snappy", "gzip"}

// changeCompression gives random streams a random compression setting, so that their shards mix all forms of batches.
func changeCompression(a *app) {
	a.repeat(300*time.Millisecond, func() {
		request := api.StreamRequest{Compression: new(pick(a.random, compressionSettings...))}
		a.mustRequest(http.MethodPatch, a.durableStream().path(), request, nil)
	})
}

// dataLanes returns the IDs of the lanes that hold shards.
func (a *app) dataLanes() (lanes []uint64) {
	var report api.StorageReport
	a.mustRequest(http.MethodGet, "/v1/storage", nil, &report)
	for _, broker := range report.Brokers {
		for _, lane := range broker.Lanes {
			lanes = append(lanes, lane.ID)
		}
	}
	slices.Sort(lanes)
	return slices.Compact(lanes)
}

// moveShards moves random shards of the streams and the cache to random lanes, and waits until all moves have ended.
func moveShards(a *app) {
	const path = "/v1/shard-moves"
	lanes := a.dataLanes()
	a.repeat(pick(a.random, 100*time.Millisecond, time.Second), func() {
		s := a.anyStream()
		request := api.MoveRequest{
			TenantID: "default", Namespace: "default", Stream: s.name, Shard: uint32(a.IntN(s.shardCount())),
			Lane: new(pick(a.random, lanes...)),
		}
		if a.has("cache") && a.chance(0.3) {
			request.Kind, request.Stream, request.Shard = "cache", cacheName, 0
		}
		// The shard may be moving already, and the cache may not exist yet.
		err := a.request(http.MethodPost, path, request, nil)
		if !hasCode(err, api.CodeConflict) && !(request.Kind == "cache" && hasCode(err, api.CodeNotFound)) {
			a.check(a.ctx, "move a shard", err)
		}
	})
	a.await(func() error {
		var moves api.List[api.ShardMove]
		err := a.request(http.MethodGet, path, nil, &moves)
		for _, move := range moves.Items {
			if move.State != api.MoveDone && move.State != api.MoveRolledBack {
				return fmt.Errorf("a move has not ended: %+v", move)
			}
		}
		return err
	})
}

// moveLeaders makes random brokers the leaders of random lanes.
func moveLeaders(a *app) {
	if !a.has("cluster") {
		return
	}
	lanes := a.dataLanes()
	a.repeat(time.Second, func() { a.moveLeader(pick(a.random, lanes...), a.anyNode()) })
}

// moveLeader asks the cluster to make n the leader of a lane, and does not wait for the transfer.
func (a *app) moveLeader(lane uint64, n *load.Node) {
	// The command is rejected if the broker is restarting or its replica is not in sync.
	path := fmt.Sprintf("/v1/cluster/lanes/%d/move", lane)
	_, err := a.anyNode().REST.Do(a.ctx, http.MethodPost, path, api.LaneMoveRequest{Node: n.Name}, nil)
	if !hasCode(err, api.CodeConflict) {
		a.check(a.ctx, "move a leader", err)
	}
}

// degradeBroker suspends one broker of a cluster for most of the time, so that its peers take over its lanes.
// Such a broker may never catch up under load, so it runs without pauses while it blocks an upgrade.
func degradeBroker(a *app) {
	if !a.has("cluster") {
		return
	}
	n := a.anyNode()
	pause := pick(a.random, 30*time.Millisecond, 200*time.Millisecond, 700*time.Millisecond)
	pace.Sleep(a.activity, a.upTo(a.env.Activity/2))
	a.repeat(pause/2, func() {
		if p := n.Process(); p != nil && !a.isUpgradeBlocked() {
			p.Signal(syscall.SIGSTOP)
			pace.Sleep(a.activity, pause)
			p.Signal(syscall.SIGCONT)
		}
	})
}

// purgeStorage forces purges, one after the other.
func purgeStorage(a *app) {
	a.repeat(time.Second, func() { a.forcePurge() })
}

// forcePurge starts a purge, and waits for its end.
func (a *app) forcePurge() {
	n := a.anyNode()
	_, err := n.REST.Do(a.ctx, http.MethodPost, "/v1/storage/purge", nil, nil)
	ctx, stop := context.WithCancel(a.ctx)
	defer stop()
	go a.watchPasses(ctx)
	for a.check(a.ctx, "purge", err) && pace.Sleep(a.ctx, retryPause) {
		var report api.StorageReport
		_, err = n.REST.Do(a.ctx, http.MethodGet, "/v1/storage", nil, &report)
		if c := report.Purge; err == nil && (c == nil || c.Ended()) {
			if !a.isExpectedEnd(c) {
				a.failf("a purge has ended as %+v", c)
			}
			return
		}
	}
}

// watchPasses counts each completed pass over a compacted shard as progress, until ctx ends. A purge makes
// one pass per shard, which together can outlast -stall on a slow machine. Passes cease once the publishers have
// stopped, so a purge that hangs is still found.
func (a *app) watchPasses(ctx context.Context) {
	previous := int64(-1)
	for pace.Sleep(ctx, a.env.Stall/10) {
		passes, err := a.sumMetric("felix_cleaner_passes_total")
		if err != nil {
			continue // A broker may be restarting.
		}
		if previous >= 0 && passes != previous {
			a.madeProgress()
		}
		previous = passes
	}
}

// sumMetric returns the sum of a metric over the running brokers.
func (a *app) sumMetric(name string) (int64, error) {
	sums, err := a.brokers.SumMetrics(a.ctx)
	if _, exists := sums[name]; err == nil && !exists {
		err = fmt.Errorf("the brokers do not export the metric %s", name)
	}
	return sums[name], err
}

// isExpectedEnd reports whether docs/operations/storage/erase.md allows a purge to end as c, which is nil
// after a restart.
func (t *trial) isExpectedEnd(c *api.Purge) bool {
	switch {
	case t.has("restarts", "cluster"):
		return true
	case c == nil:
		return false
	}
	return c.State == api.PurgeDone || t.has("moves") && strings.Contains(c.Brokers[0].Error, "the shard has moved")
}

// checkScrubbers fails the trial if a scrubber has found corruption, which no feature causes. It returns the status
// of the brokers, all of which must be running.
func (a *app) checkScrubbers() []api.BrokerStorage {
	var report api.StorageReport
	a.mustRequest(http.MethodGet, "/v1/storage", nil, &report)
	for _, broker := range report.Brokers {
		if broker.Scrub.CorruptSegments > 0 || broker.Scrub.UnrepairedRanges > 0 {
			a.failf("the scrubber of broker %s has found corruption: %+v", broker.Name, broker.Scrub)
		}
	}
	return report.Brokers
}

// awaitScrubbers waits until every scrubber has started a pass. A whole pass can take longer than a trial.
func (a *app) awaitScrubbers() {
	a.await(func() error {
		for _, broker := range a.checkScrubbers() {
			if broker.Scrub.Completed.IsZero() && broker.Scrub.RemainingBytes == 0 {
				return fmt.Errorf("the scrubber of broker %s has not started", broker.Name)
			}
		}
		return nil
	})
}

// restartBroker drains or kills one broker at a random time, and starts it again. In a trial with an upgrade, it
// performs the upgrade instead.
func restartBroker(a *app) {
	if a.hasUpgrade() {
		upgradeBrokers(a)
		return
	}
	n := a.anyNode()
	if a.env.long != nil {
		n = pick(a.random, a.brokers.Nodes[1:]...) // The first broker must grow old.
	}
	pace.Sleep(a.activity, a.upTo(a.env.Activity*3/4))
	signal := syscall.SIGTERM
	if a.has("kills") {
		signal = syscall.SIGKILL
	}
	a.restart(n, signal)
}

// restart stops the broker with the signal, starts it again, and waits until the brokers are stable.
func (a *app) restart(n *load.Node, signal syscall.Signal) {
	a.checkScrubbers() // A restart resets the counters.
	stop := func() error { return n.Stop(signal) }
	if a.ctx.Err() == nil && a.must("stop broker "+n.Name, a.withStore(stop)) && a.start(n) {
		a.madeProgress()
		a.awaitStability()
	}
}

// knownRecords describes the records that every later backup must have.
type knownRecords struct {
	at       time.Time
	ends     map[*stream]map[uint32]uint64
	required map[*stream]map[position]bool // only for streams with transactions or compaction
}

func (t *trial) knownRecords() knownRecords {
	known := knownRecords{time.Now(), make(map[*stream]map[uint32]uint64), make(map[*stream]map[position]bool)}
	for _, s := range t.streams {
		if s.isDurable {
			known.ends[s] = s.history.ends()
		}
		if !s.history.isDense() {
			known.required[s] = s.history.positions()
		}
	}
	return known
}

// backUp takes a backup and restores it into a new broker, which must have every record that was known before.
func backUp(a *app) {
	pipeline := a.awaitBackupTime()
	defer pipeline.stop()
	known := a.knownRecords()
	backup := filepath.Join(a.dir, "backup")
	// The certificate of a standalone broker does not cover the host of the restored broker.
	keepsCA := a.has("cluster")
	err := a.withStore(func() error {
		return a.runCLI("backup", backup, fmt.Sprint("--include-ca=", keepsCA), "--token", a.brokers.adminKey)
	})
	mayBeDegraded := a.has("cluster") && a.has("degraded-broker")
	if err != nil && (mayBeDegraded || a.has("moves", "restarts", "leader-changes")) {
		a.logVerbosely("%v", err) // A backup may fail if a shard moves or a broker stops.
		return
	}
	a.madeProgress()
	restored := a.brokers.newRestored("restored")
	if !a.check(a.ctx, "back up", err) {
		return
	}
	err = a.runCLI("restore", backup, restored.Config.DataDir,
		fmt.Sprint("--keep-ca=", keepsCA), "--backup-key-file="+a.adminKeyFile())
	if a.must("restore", err) {
		a.auditRestored(restored, keepsCA, known, pipeline)
	}
}

// auditRestored starts a restored broker, checks its streams and the pipeline, and stops it.
func (a *app) auditRestored(restored *load.Node, keepsCA bool, known knownRecords, pipeline *pipeline) {
	pipeline.stop()
	a.madeProgress()
	if !a.start(restored) {
		return
	}
	defer func() { a.must("stop the restored broker", restored.Stop(syscall.SIGTERM)) }()
	caFile := restored.CAFile
	if keepsCA {
		caFile = a.brokers.caFile
	}
	c := a.dialAddresses([]string{restored.Addr(load.ClientPort)}, caFile, a.credential())
	defer c.Close()
	pipeline.audit(restored, c)
	a.awaitTransactions(restored)
	state := snapshot{name: "broker " + restored.Name, startedAt: known.at, replays: make(map[*stream]replay)}
	a.mu.Lock()
	a.trial.restored = append(a.trial.restored, state) // The audit knows the outcomes of all transactions.
	a.mu.Unlock()
	for s, shards := range known.ends {
		var current api.Stream
		_, err := restored.REST.Do(a.ctx, http.MethodGet, s.path(), nil, &current)
		a.must("describe the restored stream "+s.name, err)
		if s.history.table != nil {
			state.replays[s] = a.replayTable(c, s, int(current.Shards), known.required[s])
		} else {
			state.replays[s] = a.readStream(c, s, int(current.Shards))
			a.must("restored stream "+s.name, state.replays[s].checkContains(known.required[s]))
		}
		for shard := range current.Shards {
			_, err := c.ReadPage(a.ctx, s.name, uint32(shard), minRestoreGap, client.ReadOptions{MaxRecords: 1})
			a.must("resume at a lost offset of the restored stream "+s.name, err)
		}
		extents := maps.Collect(slices.All(state.replays[s].shards))
		for shard, end := range shards {
			stored := extents[int(shard)]
			if stored.end < end || stored.first > 0 && !a.deletesRecords() {
				a.failf("shard %d of %s had %d records before the backup, which has %+v", shard, s.name, end, stored)
			}
		}
	}
	var storage api.StorageReport
	_, err := restored.REST.Do(a.ctx, http.MethodGet, "/v1/storage", nil, &storage)
	if a.must("describe the restored storage", err) && !storage.RetentionPaused {
		a.failf("the restore of broker %s has not paused retention", restored.Name)
	}
}

// deletesRecords reports whether anything deletes records from the durable streams.
func (t *trial) deletesRecords() bool {
	return t.has("retention-by-size", "retention-by-age", "retention-by-group", "trims")
}

// monitor sends the requests of dashboards and of the console, which inspect the state of every core.
func monitor(a *app) {
	a.repeat(200*time.Millisecond, func() {
		stream := a.anyStream().path()
		durable := a.durableStream().path()
		path := pick(a.random, "/metrics", "/v1/status", "/v1/history", "/v1/storage", "/v1/shard-assignments",
			api.TenantPath("default")+"/quota", namespacePath+"/streams", namespacePath+"/caches",
			namespacePath+"/subscriptions", stream, stream+"/subscriptions", durable+"/groups",
			durable+"/named-subscriptions", durable+"/records?limit=20", durable+"/records?key=key-1&find=felix")
		a.check(a.ctx, "GET "+path, a.request(http.MethodGet, path, nil, nil))
	})
}

// churnStreams repeatedly creates a stream, and deletes it while a publisher, a subscriber and a worker pool use
// it. All three must end with an error that says so. With API keys, it also replaces identities.
func churnStreams(a *app) {
	c := a.connect()
	round := 0
	a.repeat(100*time.Millisecond, func() {
		round++
		name := fmt.Sprint("short-lived-", round)
		create := api.StreamRequest{Stream: name, Shards: new(pick[uint32](a.random, 1, 4)), Durable: new(true)}
		a.createResource("streams", name, create)
		var users sync.WaitGroup
		uses := []func(*client.Client, string) error{a.publishUntilError, a.readUntilError, a.workUntilError}
		for _, use := range uses {
			users.Go(func() {
				for isDeleted := false; !isDeleted && a.ctx.Err() == nil; {
					err := use(c, name)
					isDeleted = errors.Is(err, client.ErrNotFound) || errors.Is(err, client.ErrStreamDeleted)
					a.check(a.ctx, "use "+name, err, client.ErrNotFound, client.ErrStreamDeleted)
				}
			})
		}
		pace.Sleep(a.activity, a.upTo(500*time.Millisecond))
		a.deleteResource(namespacePath + "/streams/" + name)
		users.Wait()
		if a.has("api-keys") {
			a.recreateIdentity(name)
		}
	})
}

// recreateIdentity replaces a key or a user that has a role. Its successor must have none. All requests go to one
// broker, because another broker may lag. A temporary error ends the attempt.
func (a *app) recreateIdentity(name string) {
	rest, tenant := a.anyNode().REST, api.TenantPath("default")
	send := func(method, path string, body any) bool {
		_, err := rest.Do(a.ctx, method, tenant+path, body, nil)
		return a.check(a.ctx, method+" "+path, err)
	}
	kind, request := "key", any(api.KeyRequest{Name: name})
	if a.chance(0.5) {
		kind, request = "user", api.UserRequest{Name: name, Password: a.brokers.clientKey}
	}
	create := func() bool { return send(http.MethodPost, "/"+kind+"s", request) }
	remove := func() bool { return send(http.MethodDelete, "/"+kind+"s/"+name, nil) }
	binding := rbac.RoleBinding{User: kind + ":" + name, Role: "role:viewer"}
	if !create() || !send(http.MethodPost, "/rbac/groupings", binding) || !remove() || !create() {
		return
	}
	bindings, err := api.ListAll[rbac.RoleBinding](a.ctx, rest, tenant+"/rbac/groupings", nil)
	if a.check(a.ctx, "list the role bindings", err) && slices.Contains(bindings, binding) {
		a.failf("the recreated %s has the role of its predecessor", binding.User)
	}
	remove()
}

func (a *app) publishUntilError(c *client.Client, stream string) error {
	for pace.Sleep(a.ctx, a.upTo(10*time.Millisecond)) {
		if _, err := c.Publish(a.ctx, stream, newPayload(a.random, pick(a.random, 100, 70_000))); err != nil {
			return err
		}
	}
	return a.ctx.Err()
}

func (a *app) readUntilError(c *client.Client, stream string) error {
	sub, err := c.Subscribe(a.ctx, stream, client.FromEarliest())
	if err != nil {
		return err
	}
	defer sub.Close()
	for err == nil {
		_, err = sub.Next(a.ctx)
	}
	return err
}

func (a *app) workUntilError(c *client.Client, stream string) error {
	g, err := c.Group(stream, "workers")
	if err != nil {
		return err
	}
	succeed := func(context.Context, client.Claim) error { return nil }
	return g.Run(a.ctx, succeed, client.Workers(4), client.OnError(func(error) {}))
}
