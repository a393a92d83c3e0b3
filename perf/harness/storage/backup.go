package main

import (
	"fmt"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/client"
)

// backupAndReplica returns a scenario that copies a lane with the given number of shards, first
// into a backup and then to a new replica, and counts the bytes that the source broker reads.
func backupAndReplica(shards int) func(*run) {
	return func(r *run) {
		source := r.startNode(r.memberArgs("a")...)
		s := source.createStream("orders", shards, defaultRecordBytes)
		source.fill(s, scaled(105e6))
		source.measureBackup(s)
		source.measureNewReplica(s)
	}
}

// memberArgs returns the flags of a broker that can become a member of a cluster.
func (r *run) memberArgs(name string) []string {
	return []string{"--node-name", name, "--peer-listen", r.FreeAddr()}
}

func (n *node) reportCopy(kind string, s *stream, used usage) {
	data := payloadBytes(s)
	n.requireCold(used, data)
	n.report(fmt.Sprintf("%s of %s, shard count %d", kind, formatBytes(data), len(s.ends)),
		fmt.Sprintf("%.2f times the data (%s)", ratio(used.readBytes, data), used.formatReads()),
		"at most 1.5 times the data", used.readBytes <= data*3/2)
}

func (n *node) measureBackup(s *stream) {
	n.restartCold()
	dir := n.TempDir()
	backupDir := filepath.Join(dir, "backup")
	before := n.usage()
	n.cli("backup", backupDir)
	used := n.usage().since(before)

	restored := n.newNode(filepath.Join(dir, "restored"), n.segmentBytes)
	n.cli("restore", backupDir, restored.Config.DataDir)
	restored.start()
	restored.verify(s)
	restored.Stop(syscall.SIGKILL)
	n.reportCopy("Backup", s, used)
}

func (n *node) measureNewReplica(s *stream) {
	n.restartCold()
	before := n.usage()
	replica := n.addMember("b")
	used := n.usage().since(before)

	// Only a leader serves reads, and the second broker can lead only after a third has joined.
	n.addMember("c")
	n.awaitCluster("the cluster is stable", func(report *api.ClusterReport) bool { return report.Stable })
	n.cli("cluster", "move", "0", "b")
	n.awaitCluster("broker b leads lane 0", func(report *api.ClusterReport) bool {
		return firstLane(report).Leader == "b"
	})
	replica.client = replica.Dial(client.Tuning{})
	replica.EvictPageCache()
	before = replica.usage()
	replica.verify(s)
	replica.requireCold(replica.usage().since(before), payloadBytes(s))
	n.reportCopy("New replica", s, used)
}

// addMember starts a broker that joins n, and waits until it has all records of lane 0.
func (n *node) addMember(name string) *node {
	token := filepath.Join(n.TempDir(), "felix.join")
	n.cli("cluster", "invite", token, "--auto", "--no-wait")
	member := n.startNodeWith(n.store, append(n.memberArgs(name), "--join", token)...)
	n.awaitCluster("broker "+name+" is in sync", func(report *api.ClusterReport) bool {
		return slices.ContainsFunc(firstLane(report).Replicas, func(r api.ReplicaReport) bool {
			return r.Node == name && r.State == api.ReplicaInSync && r.MissingRecords == 0
		})
	})
	return member
}

func (n *node) awaitCluster(condition string, holds func(*api.ClusterReport) bool) {
	const limit = 5 * time.Minute
	var report *api.ClusterReport
	_, ok := n.Poll(100*time.Millisecond, limit, func() bool {
		var err error
		report, err = n.REST.Cluster(n.Context())
		n.Must(err)
		return holds(report)
	})
	if !ok {
		n.Fatalf("wait until %s: timed out after %v; last status: %+v", condition, limit, report)
	}
}

// firstLane returns the report of lane 0, which holds the data from before the cluster was formed.
func firstLane(report *api.ClusterReport) api.LaneReport {
	for _, lane := range report.Lanes {
		if lane.ID == 0 {
			return lane
		}
	}
	return api.LaneReport{}
}
