package main

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/perf/harness/internal/swarm"
	"felix/perf/load"
)

// mixedFaultTimePerCluster limits how long one cluster runs under mixed faults. Longer runs use
// several clusters in turn, which limits the disk space that the logs take.
const mixedFaultTimePerCluster = 3 * time.Minute

// A fault disturbs a cluster, usually by way of one broker.
type fault struct {
	name   string
	inject func(broker int)
}

// inject applies a fault to a random broker, and then restarts the brokers that are down.
func (k *cluster) inject(f fault) {
	broker := mathrand.N(len(k.Nodes))
	k.Logf("fault: %s, broker %s", f.name, k.Nodes[broker].Name)
	f.inject(broker)
	k.Must(k.Start(k.ctx))
}

// injectMixedFaults injects randomly chosen faults, one at a time, until duration has passed.
func injectMixedFaults(k *cluster, duration time.Duration) {
	k.transactions = k.startTransactions(0)
	faults := []fault{
		{"kill", k.kill},
		{"restart", func(i int) { k.Must(k.Nodes[i].Stop(syscall.SIGTERM)) }},
		{"random kills", func(int) { killRandomBrokers(k) }},
		{"connection resets", func(int) { resetConnections(k) }},
		{"move of a shard of the swarm", func(int) { k.moveShard(sharedStream, mathrand.Uint32N(swarm.DrivenShards)) }},
		{"move of a shard with transactions", func(int) { k.moveTransactionalShard() }},
		{"quorum loss", func(i int) { loseQuorum(k, i) }},
		{"catalog commands in a partition", func(i int) { checkCatalogDuringPartition(k, i) }},
		{"stream recreated during a freeze", func(i int) { recreateStreamWhileBrokerFrozen(k, i) }},
		{"bit flip in the log tail", func(i int) { corruptLogTail(k, i, 0, flipCommitGroupHeaderBits) }},
		{"zeroed log tail", func(i int) { corruptLogTail(k, i, durableEndPersistWait, zeroLastCommitGroups) }},
	}
	end := time.Now().Add(duration)
	for time.Now().Before(end) && !k.Failed() {
		k.inject(faults[mathrand.N(len(faults))])
		k.awaitProgress()
	}
}

// resetConnections repeatedly breaks half of the TCP connections of this process to the brokers. These
// belong to the clients and to the peer proxy.
func resetConnections(k *cluster) {
	isBrokerPort := map[int]bool{load.ClientPort: true, load.KafkaPort: true, load.PeerPort: true}
	broken := 0
	for range 4 * *faultRounds {
		<-time.After(mathrand.N(500 * time.Millisecond))
		files, err := os.ReadDir("/proc/self/fd")
		k.Must(err)
		for _, file := range files {
			fd, _ := strconv.Atoi(file.Name())
			address, _ := syscall.Getpeername(fd)
			peer, ok := address.(*syscall.SockaddrInet4)
			socketType, _ := syscall.GetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_TYPE)
			if !ok || socketType != syscall.SOCK_STREAM || !isBrokerPort[peer.Port] || mathrand.N(2) == 0 {
				continue
			}
			// Without lingering, the owner's Close sends a reset. Both calls fail if it has already closed.
			_ = syscall.SetsockoptLinger(fd, syscall.SOL_SOCKET, syscall.SO_LINGER, &syscall.Linger{Onoff: 1})
			if syscall.Shutdown(fd, syscall.SHUT_RDWR) == nil {
				broken++
			}
		}
		k.publishStalls = append(k.publishStalls, k.awaitProgress())
	}
	k.Logf("%d connections were reset", broken)
	if broken == 0 {
		k.Errorf("no connection to a broker was found")
	}
}

const namespacesPath = "/v1/tenants/default/namespaces"

// checkCatalogDuringPartition checks that an isolated broker does not serve requests from its stale
// catalog. It isolates one broker, creates and deletes namespaces through the other two, and
// expects the isolated broker to fail requests for those namespaces.
func checkCatalogDuringPartition(k *cluster, isolated int) {
	connected := (isolated + 1) % 3
	deleted, created := uniqueName("deleted"), uniqueName("created")
	k.retryAdminRequest(isolated, http.MethodPost, namespacesPath, deleted, http.StatusCreated, http.StatusOK)

	defer k.isolate(isolated, true, true)()
	k.awaitProgress()
	k.retryAdminRequest(connected, http.MethodDelete, namespacesPath+"/"+deleted, "", http.StatusNoContent, http.StatusNotFound)
	k.retryAdminRequest(connected, http.MethodPost, namespacesPath, created, http.StatusCreated, http.StatusOK)

	expectNoResult := func(method, path, namespace string) {
		status, err := k.sendAdminRequest(isolated, method, path, namespace)
		if err != nil {
			k.Errorf("%s %s %s: %v", method, path, namespace, err)
		} else if status < http.StatusInternalServerError {
			k.Errorf("%s %s %s: isolated broker %s responded with status %d from its stale catalog",
				method, path, namespace, load.NodeName(isolated), status)
		}
	}
	var requests sync.WaitGroup
	requests.Go(func() { expectNoResult(http.MethodPost, namespacesPath, deleted) })
	requests.Go(func() { expectNoResult(http.MethodDelete, namespacesPath+"/"+created, "") })
	requests.Wait()
}

func uniqueName(prefix string) string { return prefix + "-" + strings.ToLower(rand.Text()) }

// sendAdminRequest sends a REST request to a broker and returns the response's status. If namespace
// is not empty, the body of the request describes that namespace.
func (k *cluster) sendAdminRequest(broker int, method, path, namespace string) (int, error) {
	var body any
	if namespace != "" {
		body = api.Namespace{Namespace: namespace}
	}
	status, err := k.Nodes[broker].REST.Do(k.ctx, method, path, body, nil)
	if rejection, ok := errors.AsType[*api.Error](err); ok {
		return rejection.Status, nil
	}
	return status, err
}

// retryAdminRequest repeats a REST request while the broker responds with a server error. The final
// HTTP status must be successStatus, or repeatStatus if an earlier attempt already took effect.
func (k *cluster) retryAdminRequest(broker int, method, path, namespace string, successStatus, repeatStatus int) {
	for {
		status, err := k.sendAdminRequest(broker, method, path, namespace)
		k.Must(err)
		if status == successStatus || status == repeatStatus {
			return
		}
		if status < http.StatusInternalServerError {
			k.Fatalf("%s %s %s: status %d, want %d", method, path, namespace, status, successStatus)
		}
		<-time.After(pollInterval)
	}
}

// recreateStreamWhileBrokerFrozen deletes, recreates and refills a stream while a broker is frozen.
// The subscribers that this broker serves miss the deletion. When they reconnect, they must get an
// error instead of the new stream's records.
func recreateStreamWhileBrokerFrozen(k *cluster, frozen int) {
	const shards, oldRecords, newRecords = 6, 3, 5
	connected := (frozen + 1) % 3
	stream := uniqueName("recreated")
	path := namespacesPath + "/default/streams/" + stream
	fill := func(payload string, records int) {
		c := k.dial(connected)
		defer c.Close()
		k.createStream(c, stream, shards)
		for i := range shards * records {
			_, err := c.Publish(k.ctx, stream, []byte(payload), client.ToShard(uint32(i%shards)))
			k.Must(err)
		}
	}

	fill("old", oldRecords)
	subscriber := k.dial(connected)
	defer subscriber.Close()
	var subscriptions []*client.Subscription
	for shard := range uint32(shards) {
		sub, err := subscriber.Subscribe(k.ctx, stream, client.Shard(shard), client.FromEarliest())
		k.Must(err)
		for range oldRecords {
			_, err := sub.Next(k.ctx)
			k.Must(err)
		}
		subscriptions = append(subscriptions, sub)
	}

	k.freeze(frozen)
	k.awaitProgress()
	k.retryAdminRequest(connected, http.MethodDelete, path, "", http.StatusNoContent, http.StatusNotFound)
	fill("new", newRecords)
	// The kill discards the notification that the broker would send after SIGCONT.
	k.kill(frozen)

	for shard, sub := range subscriptions {
		m, err := sub.Next(k.ctx)
		k.Must(k.ctx.Err())
		if err == nil {
			k.Errorf("shard %d: a subscriber of the deleted stream received %q at offset %d", shard, m.Data, m.Offset)
		}
	}
	k.retryAdminRequest(connected, http.MethodDelete, path, "", http.StatusNoContent, http.StatusNotFound)
}

// createStream creates a stream and repeats the request if a leader change interrupts it.
func (k *cluster) createStream(c *client.Client, stream string, shards uint32) {
	for {
		err := c.CreateStream(k.ctx, stream, client.StreamOptions{Shards: shards})
		if k.ctx.Err() != nil || !errors.Is(err, client.ErrOutcomeUnknown) {
			k.Must(err)
			return
		}
	}
}

const (
	// durableEndPersistWait is longer than a broker takes to record the durable end of an idle log.
	durableEndPersistWait = 2 * time.Second
	// electionWait is longer than two brokers need to elect a leader.
	electionWait = 4 * time.Second
)

// corruptLogTail checks that a broker with a corrupt log tail cannot help elect a leader that lacks
// acknowledged records.
//
// It stops one broker, so that only the victim and the third broker store new records. It then
// kills the third broker, waits for the given delay, kills the victim and corrupts the end of the
// victim's logs. The victim and the outdated broker restart first. If they elect a leader, the
// delivery verifier sees an offset that is used twice.
func corruptLogTail(k *cluster, victim int, delay time.Duration, corrupt func(segment []byte, groups []int)) {
	intact, outdated := (victim+1)%3, (victim+2)%3
	k.kill(outdated)
	k.awaitProgress()
	k.kill(intact)
	<-time.After(delay)
	k.kill(victim)

	for _, lane := range k.laneDirs(victim) {
		k.Must(corruptNewestSegment(lane, corrupt))
	}

	k.Must(k.ForEach(func(n *load.Node) error {
		if n == k.Nodes[intact] {
			<-time.After(electionWait)
		}
		return n.Start(k.ctx)
	}))
}

// laneDirs returns the directories of a broker's lanes, of which there must be at least one.
func (k *cluster) laneDirs(broker int) []string {
	dataDir := k.Nodes[broker].Config.DataDir
	lanes, err := filepath.Glob(filepath.Join(dataDir, "lanes", "lane-*"))
	k.Must(err)
	if len(lanes) == 0 {
		k.Fatalf("no lanes in %s", dataDir)
	}
	return lanes
}

// These constants describe the log format; see package wal.
const (
	logBlockBytes             = 4096
	commitGroupMagic          = "FXG1"
	commitGroupSequenceOffset = 32
	commitGroupHeaderBytes    = 112
)

// corruptNewestSegment applies corrupt to the segment that holds the lane's newest commit group.
// It passes the positions of the segment's groups in log order.
func corruptNewestSegment(lane string, corrupt func(segment []byte, groups []int)) error {
	paths, err := filepath.Glob(filepath.Join(lane, "*.seg"))
	if err != nil {
		return err
	}
	var (
		newestPath     string
		newestData     []byte
		newestGroups   []int
		newestSequence uint64
	)
	for _, path := range paths {
		data, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		groups, sequence := findCommitGroups(data)
		if sequence > newestSequence {
			newestPath = path
			newestData = data
			newestGroups = groups
			newestSequence = sequence
		}
	}
	if newestPath == "" {
		return fmt.Errorf("no commit group in %s", lane)
	}
	corrupt(newestData, newestGroups)
	return os.WriteFile(newestPath, newestData, 0o600)
}

// findCommitGroups returns the positions of a segment's commit groups and the last sequence number.
// It ignores the older groups that remain at the end of a recycled file.
func findCommitGroups(segment []byte) (positions []int, lastSequence uint64) {
	for at := 0; at+logBlockBytes <= len(segment); at += logBlockBytes {
		if !bytes.HasPrefix(segment[at:], []byte(commitGroupMagic)) {
			continue
		}
		sequence := binary.LittleEndian.Uint64(segment[at+commitGroupSequenceOffset:])
		if sequence > lastSequence {
			positions = append(positions, at)
			lastSequence = sequence
		}
	}
	return positions, lastSequence
}

// flipCommitGroupHeaderBits flips one bit in the header of each of the last commit groups. The very
// last group may not have been acknowledged yet, so corrupting only that group would rarely put a
// record at risk.
func flipCommitGroupHeaderBits(segment []byte, groups []int) {
	const corruptGroups = 3
	for _, at := range groups[max(0, len(groups)-corruptGroups):] {
		segment[at+mathrand.N(commitGroupHeaderBytes)] ^= 1 << mathrand.N(8)
	}
}

// zeroLastCommitGroups overwrites the last commit groups with zeros, as if the disk had lost the
// writes.
func zeroLastCommitGroups(segment []byte, groups []int) {
	const zeroedGroups = 8
	first := groups[max(0, len(groups)-zeroedGroups)]
	clear(segment[first:])
}
