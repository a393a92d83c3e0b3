package load

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"felix/affinity/platform"
	"felix/broker"
	"felix/client"
)

// A Cluster is a set of broker processes on this machine that form a felix cluster. The nodes are
// named a, b, c and so on. It is not safe for concurrent use.
type Cluster struct {
	NodeConfigs []ProcessConfig // by node; may be modified before the node starts
	PeerAddrs   []string        // by node: the HOST:PORT of its peer listener
	Brokers     []*Process      // by node; nil if the node is not running
	listenAddrs []string
	dir         string
}

// NewCluster configures a cluster of n brokers without starting them. Their data is stored in a new
// directory under c.DataDir, or under the system's temporary directory if c.DataDir is empty.
func NewCluster(c ProcessConfig, n int) (*Cluster, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(c.DataDir, "felix-cluster-")
	if err != nil {
		return nil, err
	}
	k := &Cluster{Brokers: make([]*Process, n), listenAddrs: make([]string, n), dir: dir}
	secret := filepath.Join(dir, "secret")
	for range n {
		l, err := ListenLowPort()
		if err != nil {
			return nil, errors.Join(err, k.Close())
		}
		defer l.Close()
		k.PeerAddrs = append(k.PeerAddrs, l.Addr().String())
	}
	for i, addr := range k.PeerAddrs {
		nodeConfig := c
		nodeConfig.DataDir = filepath.Join(dir, NodeName(i))
		nodeConfig.Env = append(slices.Clip(c.Env),
			"FELIX_NODE_ID="+NodeName(i),
			"FELIX_PEER_LISTEN="+addr,
			"FELIX_CLUSTER_PEERS="+strings.Join(k.PeerAddrs, ","),
			"FELIX_CLUSTER_SECRET_FILE="+secret)
		k.NodeConfigs = append(k.NodeConfigs, nodeConfig)
	}
	return k, os.WriteFile(secret, []byte(rand.Text()+rand.Text()), 0o600)
}

// NodeName returns the name of node i of a Cluster: "a" for 0, "b" for 1, and so on.
func NodeName(i int) string { return string(rune('a' + i)) }

// ListenLowPort listens on a free loopback TCP port between 10000 and 19999. These ports are below
// the kernel's ephemeral range, so the port is likely to be still free when the caller closes the
// listener and binds it again later.
func ListenLowPort() (l net.Listener, err error) {
	for range 100 {
		l, err = net.Listen("tcp", fmt.Sprint("127.0.0.1:", 10000+mathrand.N(10000)))
		if err == nil {
			break
		}
	}
	return l, err
}

// Start starts all nodes that are not running and blocks until the cluster is stable.
func (k *Cluster) Start(ctx context.Context) error {
	errs := make([]error, len(k.Brokers))
	var wait sync.WaitGroup
	for i, p := range k.Brokers {
		if p == nil {
			wait.Go(func() { errs[i] = k.StartNode(ctx, i) })
		}
	}
	wait.Wait()
	if err := errors.Join(errs...); err != nil {
		return err
	}
	return k.AwaitStatus(ctx, func(r *broker.ClusterReport) bool { return r.Stable })
}

// StartNode starts node i and waits until it is ready. A restarted node reuses its previous client
// address, unless that address is now in use.
func (k *Cluster) StartNode(ctx context.Context, i int) (err error) {
	c := k.NodeConfigs[i]
	if previous := k.listenAddrs[i]; previous != "" {
		c.Args = append([]string{"--listen", previous}, c.Args...)
	}
	k.Brokers[i], err = StartProcess(ctx, c)
	if err != nil && strings.Contains(err.Error(), "in use") {
		k.Brokers[i], err = StartProcess(ctx, k.NodeConfigs[i])
	}
	if err == nil {
		k.listenAddrs[i] = k.Brokers[i].Listen
	}
	return err
}

// StopNode stops node i with Process.StopWithSignal. It does nothing if the node is not running.
func (k *Cluster) StopNode(i int, signal syscall.Signal) error {
	p := k.Brokers[i]
	k.Brokers[i] = nil
	if p == nil {
		return nil
	}
	return p.StopWithSignal(signal)
}

// Close kills the brokers and removes their data.
func (k *Cluster) Close() (err error) {
	for i := range k.Brokers {
		err = errors.Join(err, k.StopNode(i, syscall.SIGKILL))
	}
	return errors.Join(err, os.RemoveAll(k.dir))
}

// FetchClusterReport fetches the cluster status from the broker's REST API.
func (p *Process) FetchClusterReport(ctx context.Context) (*broker.ClusterReport, error) {
	return Felix{AdminAddr: p.Admin}.adminClient().Cluster(ctx)
}

// AwaitStatus blocks until condition holds for the cluster status of every running node. It returns
// an error after two minutes, or if a status request fails.
func (k *Cluster) AwaitStatus(ctx context.Context, condition func(*broker.ClusterReport) bool) error {
	end := time.Now().Add(2 * time.Minute)
	for i := 0; i < len(k.Brokers); i++ {
		if k.Brokers[i] == nil {
			continue
		}
		r, err := k.Brokers[i].FetchClusterReport(ctx)
		switch {
		case err != nil:
			return err
		case condition(r):
		case time.Now().After(end):
			return fmt.Errorf("timed out waiting for the cluster to reach the expected state; last status: %+v", r)
		default:
			time.Sleep(20 * time.Millisecond)
			i = -1
		}
	}
	return nil
}

// A DeliveryVerifier checks that a stream loses, duplicates and reorders no records, for example
// during a failover. It publishes sequence-numbered records to each shard of a new stream, one at a
// time, and reads them back with a subscription. It also measures the longest wait for an ack.
type DeliveryVerifier struct {
	client        *client.Client
	stream        string
	shards        []shardProgress
	stopRequested atomic.Bool
	publishers    sync.WaitGroup
	sub           *client.Subscription
	firstErr      atomic.Pointer[error]
}

// shardProgress counts the acknowledged and received records of one shard.
type shardProgress struct {
	ackedRecords, receivedRecords atomic.Uint64
	maxAckWaitNanos               atomic.Int64 // longest wait for an ack since the last call of MeasureMaxAckWait
}

// StartDeliveryVerifier creates the stream and starts publishing and reading in the background.
// Call Finish to stop it.
func StartDeliveryVerifier(ctx context.Context, c *client.Client, stream string, shards int) (w *DeliveryVerifier, err error) {
	w = &DeliveryVerifier{client: c, stream: stream, shards: make([]shardProgress, shards)}
	if err := c.CreateStream(ctx, stream, client.StreamOptions{Shards: uint32(shards)}); err != nil {
		return nil, err
	}
	w.sub, err = c.Subscribe(ctx, stream, client.FromEarliest())
	if err != nil {
		return nil, err
	}
	go func() { w.recordError(w.receiveLoop(ctx)) }() // exits when the subscription is closed
	for i := range w.shards {
		w.publishers.Go(func() { w.recordError(w.publishLoop(ctx, i)) })
	}
	return w, nil
}

func (w *DeliveryVerifier) recordError(err error) {
	if err != nil {
		w.firstErr.CompareAndSwap(nil, &err)
	}
}

func verifierRecord(shard uint32, number uint64) []byte {
	return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint32(make([]byte, 244, 256), shard), number)
}

func (w *DeliveryVerifier) publishLoop(ctx context.Context, shard int) error {
	for s := &w.shards[shard]; !w.stopRequested.Load(); s.ackedRecords.Add(1) {
		began, number := time.Now(), s.ackedRecords.Load()
		ack, err := w.client.Publish(ctx, w.stream, verifierRecord(uint32(shard), number), client.ToShard(uint32(shard)))
		if err == nil && uint64(ack.Offset) != number {
			err = fmt.Errorf("record %d of shard %d was acknowledged at the wrong offset %d", number, shard, ack.Offset)
		}
		if err != nil {
			return err
		}
		if took := int64(time.Since(began)); took > s.maxAckWaitNanos.Load() {
			s.maxAckWaitNanos.Store(took)
		}
	}
	return nil
}

func (w *DeliveryVerifier) receiveLoop(ctx context.Context) error {
	for m, err := range w.sub.All(ctx) {
		if errors.Is(err, client.ErrClosed) {
			break
		}
		err = cmp.Or(err, checkRecord(&m, w.shards[m.Shard].receivedRecords.Load()))
		if err != nil {
			return err
		}
		w.shards[m.Shard].receivedRecords.Add(1)
	}
	return nil
}

// checkRecord returns an error unless m is the record with the given sequence number.
func checkRecord(m *client.Msg, number uint64) error {
	if uint64(m.Offset) != number || !slices.Equal(m.Data, verifierRecord(m.Shard, number)) {
		return fmt.Errorf("expected record %d of shard %d, got a different record at offset %d", number, m.Shard, m.Offset)
	}
	return nil
}

// awaitAllShards blocks until condition holds for every shard. It returns an error if ctx is done
// or a background goroutine has failed.
func (w *DeliveryVerifier) awaitAllShards(ctx context.Context, condition func(i int) bool) error {
	for i := 0; w.firstErr.Load() == nil; {
		if i == len(w.shards) || ctx.Err() != nil {
			return ctx.Err()
		} else if condition(i) {
			i++
		} else {
			time.Sleep(5 * time.Millisecond)
		}
	}
	return *w.firstErr.Load()
}

// MeasureMaxAckWait blocks until every shard has acknowledged the given number of additional
// records. It returns the longest wait for a single ack since the previous call.
func (w *DeliveryVerifier) MeasureMaxAckWait(ctx context.Context, records uint64) (longest time.Duration, err error) {
	var targets []uint64
	for i := range w.shards {
		targets = append(targets, w.shards[i].ackedRecords.Load()+records)
	}
	err = w.awaitAllShards(ctx, func(i int) bool { return w.shards[i].ackedRecords.Load() >= targets[i] })
	for i := range w.shards {
		longest = max(longest, time.Duration(w.shards[i].maxAckWaitNanos.Swap(0)))
	}
	return longest, err
}

// Finish stops publishing and returns the number of acknowledged records. It returns an error if a
// publish failed, or if the live subscription or a new subscription from the earliest offset did
// not receive every record exactly once and in order.
func (w *DeliveryVerifier) Finish(ctx context.Context) (acked uint64, err error) {
	w.stopRequested.Store(true)
	w.publishers.Wait()
	defer w.sub.Close()
	for i := range w.shards {
		acked += w.shards[i].ackedRecords.Load()
	}
	caughtUp := func(i int) bool { return w.shards[i].receivedRecords.Load() == w.shards[i].ackedRecords.Load() }
	if err := w.awaitAllShards(ctx, caughtUp); err != nil {
		return acked, err
	}
	again, err := w.client.Subscribe(ctx, w.stream, client.FromEarliest())
	if err != nil {
		return acked, err
	}
	defer again.Close()
	next := make([]uint64, len(w.shards))
	for range acked {
		m, err := again.Next(ctx)
		err = cmp.Or(err, checkRecord(&m, next[m.Shard]))
		if err != nil {
			return acked, err
		}
		next[m.Shard]++
	}
	return acked, nil
}
