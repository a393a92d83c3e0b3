package main

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

// This file upgrades from a build that cannot share a cluster with the working tree.

// Each shard of oldStreams gets oldRecords records, of which a transaction writes the last.
const oldRecords = 200

var oldStreams = map[string]client.StreamOptions{
	"local":  {Shards: probeShards},
	"tiered": {Shards: probeShards, Tiered: true, LocalMaxAge: time.Second},
}

func openOldData(sc *scenario.Run) {
	oldFelixd, oldFelix := releases.Old(sc, "cmd/felixd"), releases.Old(sc, "cmd/felix")
	for _, size := range []int{1, 3} {
		sc.RunInSubscope(func(sc *scenario.Run) { upgradeStopped(newCluster(sc, oldFelixd, size), oldFelix) })
	}
}

// upgradeStopped fills the old brokers, stops them all, and opens their data with the working tree.
func upgradeStopped(k *cluster, oldFelix string) {
	sc := k.Run
	oldCommand, newCommand := k.Nodes[0].Config.Command, []string{sc.Executable("felixd")}
	bucket, backup := "file://"+sc.TempDir(), filepath.Join(sc.TempDir(), "backup")
	storeEnv := "FELIX_OBJECT_STORE=" + bucket
	k.setEnv(storeEnv, "FELIX_TIER_UPLOAD_AFTER=1") // Only the old builds know the second variable.
	k.Must(k.Start(k.ctx))
	k.writeOldData()
	k.runCLI(oldFelix, "backup", backup)
	k.runCLI(oldFelix, "bucket", "backup")
	if len(k.Nodes) > 1 {
		k.checkMixedBuildsAreRejected(newCommand)
	}
	k.Must(k.Stop(syscall.SIGTERM))

	for i, source := range []string{backup, bucket} {
		n := k.NewStandalone(fmt.Sprint("restored", i))
		n.Config.Command = newCommand
		n.Config.Env = append(slices.Clip(n.Config.Env), storeEnv)
		// An old full backup only refers to the tiered records. The restore therefore exits with 1, although a broker
		// with the object store can read them.
		output, err := k.tryCLI(sc.Executable("felix"), "restore", source, n.Config.DataDir)
		if source != backup || !strings.Contains(output, "needs the object store for those") {
			k.Must(err)
		}
		k.Must(n.Start(k.ctx))
		sc.Cleanup(func() { sc.Must(n.Stop(syscall.SIGKILL)) })
		k.checkOldData(n)
	}

	for _, n := range k.Nodes {
		n.Config.Command = newCommand
	}
	k.Must(k.Start(k.ctx))
	for _, n := range k.Nodes {
		k.checkOldData(n)
	}
	k.runCLI(sc.Executable("felix"), "bucket", "backup") // The cluster still owns its prefix.
	k.Must(k.Stop(syscall.SIGTERM))
	for _, n := range k.Nodes {
		n.Config.Command = oldCommand
		if err := n.Start(k.ctx); err == nil || !strings.Contains(err.Error(), "install a newer release") {
			sc.Errorf("the start of the old build on the directory of broker %s returned %v", n.Name, err)
		}
	}
}

// writeOldData returns when some records of the tiered stream are only in the object store.
func (k *cluster) writeOldData() {
	c := k.dial(0)
	defer c.Close()
	for stream, options := range oldStreams {
		k.Must(c.CreateStream(k.ctx, stream, options))
		for shard := range probeShards {
			toShard := client.ToShard(uint32(shard))
			for number := range uint64(oldRecords - 1) {
				_, err := c.Publish(k.ctx, stream, probeValue(shard, number), toShard)
				k.Must(err)
			}
			k.Must(c.Transact(k.ctx, func(tx *client.Tx) error {
				return tx.Publish(stream, probeValue(shard, oldRecords-1), toShard)
			}))
		}
	}
	k.Must(c.Cache("values").Put(k.ctx, "key", []byte("value"), 0))
	k.Await("tiered records are uploaded", time.Minute, func() bool {
		var stream api.Stream
		path := api.NamespacePath("default", "default") + "/streams/tiered"
		_, err := k.Nodes[0].REST.Do(k.ctx, http.MethodGet, path, nil, &stream)
		k.Must(err)
		return stream.Contents != nil && stream.Contents.TieredBytes > 0
	})
}

// checkOldData reads everything that writeOldData has written through a broker, which must have the newest version.
func (k *cluster) checkOldData(n *load.Node) {
	sc := k.Run
	var status api.UpgradeStatus
	_, err := n.REST.Do(k.ctx, http.MethodGet, "/v1/cluster/upgrade", nil, &status)
	k.Must(err)
	if _, newest := broker.ClusterVersions(); status.ActiveVersion != newest || status.Phase != api.UpgradeFinalized {
		sc.Errorf("broker %s has the status %+v, want version %d", n.Name, status, newest)
	}
	c := k.Dial(k.ctx, n.Listen, n.CAFile)
	defer c.Close()
	for stream := range oldStreams {
		sub, err := c.Subscribe(k.ctx, stream, client.FromEarliest())
		k.Must(err)
		var next [probeShards]uint64
		for range probeShards * oldRecords {
			m, err := sub.Next(k.ctx)
			k.Must(err)
			if !bytes.Equal(m.Data, probeValue(int(m.Shard), next[m.Shard])) {
				sc.Fatalf("broker %s: record %d of %s/%d is %.20q", n.Name, next[m.Shard], stream, m.Shard, m.Data)
			}
			next[m.Shard]++
		}
		sub.Close()
	}
	if value, _, err := c.Cache("values").Get(k.ctx, "key"); string(value) != "value" {
		sc.Errorf("broker %s: the cache has %q (%v)", n.Name, value, err)
	}
	sc.Logf("broker %s serves all data at version %d", n.Name, status.ActiveVersion)
}

// checkMixedBuildsAreRejected starts the new build beside the old brokers, as a new broker and as the last member.
func (k *cluster) checkMixedBuildsAreRejected(newCommand []string) {
	const step = "stop all brokers"
	var invitation api.Invitation
	request := map[string]bool{"auto": true}
	_, err := k.Nodes[0].REST.Do(k.ctx, http.MethodPost, "/v1/cluster/invitations", request, &invitation)
	k.Must(err)
	token := filepath.Join(k.TempDir(), "token")
	k.Must(os.WriteFile(token, []byte(invitation.Token), 0o600))
	joiner := k.NewStandalone("joiner")
	joiner.Config.Command = newCommand
	joiner.Config.Args = append(slices.Clip(joiner.Config.Args), "--join", token)
	if err := joiner.Start(k.ctx); err == nil || !strings.Contains(err.Error(), step) {
		k.Must(joiner.Stop(syscall.SIGKILL))
		k.Fatalf("the join of the new build returned %v", err)
	}

	old, last := k.Nodes[0], k.Nodes[len(k.Nodes)-1]
	k.Must(last.Stop(syscall.SIGTERM))
	last.Config.Command = newCommand
	k.Must(last.Start(k.ctx))
	k.Await("both builds reject each other", time.Minute, func() bool {
		return strings.Contains(last.Process().LogTail(), step) &&
			strings.Contains(old.Process().LogTail(), "install a newer release")
	})
	k.Must(last.Stop(syscall.SIGKILL)) // Without a quorum, its final backup would fail.
}
