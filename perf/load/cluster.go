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

// A Cluster is brokers on this machine, each a process, named a, b, c and so on. Its methods belong to one goroutine.
type Cluster struct {
	Configs     []ProcessConfig // may be changed before a start
	Peers       []string        // their peer ports
	Brokers     []*Process      // nil where one does not run
	listenAddrs []string
	dir         string
}

// NewCluster prepares n brokers that form a cluster, with their data below c.DataDir or a temporary directory.
func NewCluster(c ProcessConfig, n int) (*Cluster, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(c.DataDir, "felix-cluster-")
	if err != nil {
		return nil, err
	}
	k, secret := &Cluster{Brokers: make([]*Process, n), listenAddrs: make([]string, n), dir: dir}, filepath.Join(dir, "secret")
	for range n {
		l, err := ListenLowPort()
		if err != nil {
			return nil, errors.Join(err, k.Close())
		}
		defer l.Close()
		k.Peers = append(k.Peers, l.Addr().String())
	}
	for i, addr := range k.Peers {
		nodeConfig := c
		nodeConfig.DataDir, nodeConfig.Env = filepath.Join(dir, NodeName(i)), append(slices.Clip(c.Env), "FELIX_NODE_ID="+NodeName(i),
			"FELIX_PEER_LISTEN="+addr, "FELIX_CLUSTER_PEERS="+strings.Join(k.Peers, ","), "FELIX_CLUSTER_SECRET_FILE="+secret)
		k.Configs = append(k.Configs, nodeConfig)
	}
	return k, os.WriteFile(secret, []byte(rand.Text()+rand.Text()), 0o600)
}

// NodeName returns the name of a broker of a Cluster.
func NodeName(i int) string { return string(rune('a' + i)) }

// ListenLowPort takes a free port of loopback below those that connections and brokers get by chance, so that it is still
// free when somebody comes back to it.
func ListenLowPort() (l net.Listener, err error) {
	for range 100 {
		if l, err = net.Listen("tcp", fmt.Sprint("127.0.0.1:", 10000+mathrand.N(10000))); err == nil {
			break
		}
	}
	return l, err
}

// Start starts the brokers that do not run, and returns when the cluster is at rest.
func (k *Cluster) Start(ctx context.Context) error {
	errs := make([]error, len(k.Brokers))
	var wait sync.WaitGroup
	for i, p := range k.Brokers {
		if p == nil {
			wait.Go(func() { errs[i] = k.StartNode(ctx, i) })
		}
	}
	if wait.Wait(); errors.Join(errs...) != nil {
		return errors.Join(errs...)
	}
	return k.Await(ctx, func(r *broker.ClusterReport) bool { return r.Stable })
}

// StartNode starts a broker, on the ports that it had unless somebody has taken them.
func (k *Cluster) StartNode(ctx context.Context, i int) (err error) {
	c := k.Configs[i]
	if previous := k.listenAddrs[i]; previous != "" {
		c.Args = append([]string{"--listen", previous}, c.Args...)
	}
	if k.Brokers[i], err = StartProcess(ctx, c); err != nil && strings.Contains(err.Error(), "in use") {
		k.Brokers[i], err = StartProcess(ctx, k.Configs[i])
	}
	if err == nil {
		k.listenAddrs[i] = k.Brokers[i].Listen
	}
	return err
}

// StopNode is Process.StopWithSignal for a broker.
func (k *Cluster) StopNode(i int, signal syscall.Signal) error {
	p := k.Brokers[i]
	if k.Brokers[i] = nil; p == nil {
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

// Report asks a broker about its cluster.
func (p *Process) Report(ctx context.Context) (*broker.ClusterReport, error) {
	return Felix{Admin: p.Admin}.adminClient().Cluster(ctx)
}

// Await returns when every broker that runs says that something is so. It waits for two minutes at most.
func (k *Cluster) Await(ctx context.Context, condition func(*broker.ClusterReport) bool) error {
	end := time.Now().Add(2 * time.Minute)
	for i := 0; i < len(k.Brokers); i++ {
		if k.Brokers[i] == nil {
			continue
		}
		r, err := k.Brokers[i].Report(ctx)
		switch {
		case err != nil:
			return err
		case condition(r):
		case time.Now().After(end):
			return fmt.Errorf("the cluster does not get there: %+v", r)
		default:
			time.Sleep(20 * time.Millisecond)
			i = -1
		}
	}
	return nil
}

// A Verifier publishes numbered records to each shard of a new stream, one after the other, and follows it with a
// subscription. So it knows what must be where, and how long a shard has kept it waiting.
type Verifier struct {
	client  *client.Client
	stream  string
	shards  []shardProgress
	stop    atomic.Bool
	tasks   sync.WaitGroup
	sub     *client.Subscription
	failure atomic.Pointer[error]
}

type shardProgress struct {
	acked, received atomic.Uint64
	maxAckWaitNanos atomic.Int64 // wait for an ack, since Gap
}

// StartVerifier creates the stream and begins.
func StartVerifier(ctx context.Context, c *client.Client, stream string, shards int) (w *Verifier, err error) {
	w = &Verifier{client: c, stream: stream, shards: make([]shardProgress, shards)}
	if err := c.CreateStream(ctx, stream, client.StreamOptions{Shards: uint32(shards)}); err != nil {
		return nil, err
	}
	if w.sub, err = c.Subscribe(ctx, stream, client.FromEarliest()); err != nil {
		return nil, err
	}
	go func() { w.fail(w.follow(ctx)) }() // ends with the subscription
	for i := range w.shards {
		w.tasks.Go(func() { w.fail(w.publish(ctx, i)) })
	}
	return w, nil
}

func (w *Verifier) fail(err error) {
	if err != nil {
		w.failure.CompareAndSwap(nil, &err)
	}
}

func verifierRecord(shard uint32, number uint64) []byte {
	return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint32(make([]byte, 244, 256), shard), number)
}

func (w *Verifier) publish(ctx context.Context, shard int) error {
	for s := &w.shards[shard]; !w.stop.Load(); s.acked.Add(1) {
		began, number := time.Now(), s.acked.Load()
		ack, err := w.client.Publish(ctx, w.stream, verifierRecord(uint32(shard), number), client.ToShard(uint32(shard)))
		if err == nil && uint64(ack.Offset) != number {
			err = fmt.Errorf("record %d of shard %d is acknowledged at offset %d", number, shard, ack.Offset)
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

func (w *Verifier) follow(ctx context.Context) error {
	for m, err := range w.sub.All(ctx) {
		if errors.Is(err, client.ErrClosed) {
			break
		} else if err = cmp.Or(err, checkRecord(&m, w.shards[m.Shard].received.Load())); err != nil {
			return err
		}
		w.shards[m.Shard].received.Add(1)
	}
	return nil
}

func checkRecord(m *client.Msg, number uint64) error {
	if uint64(m.Offset) != number || !slices.Equal(m.Data, verifierRecord(m.Shard, number)) {
		return fmt.Errorf("record %d of shard %d was due, and another one has come, at offset %d", number, m.Shard, m.Offset)
	}
	return nil
}

// await returns when something is so for every shard, or something has gone wrong.
func (w *Verifier) await(ctx context.Context, condition func(i int) bool) error {
	for i := 0; w.failure.Load() == nil; {
		if i == len(w.shards) || ctx.Err() != nil {
			return ctx.Err()
		} else if condition(i) {
			i++
		} else {
			time.Sleep(5 * time.Millisecond)
		}
	}
	return *w.failure.Load()
}

// MaxAckWait waits until every shard has acknowledged so many more records, and returns the longest that one was waited for
// since the last call.
func (w *Verifier) MaxAckWait(ctx context.Context, records uint64) (longest time.Duration, err error) {
	var targets []uint64
	for i := range w.shards {
		targets = append(targets, w.shards[i].acked.Load()+records)
	}
	err = w.await(ctx, func(i int) bool { return w.shards[i].acked.Load() >= targets[i] })
	for i := range w.shards {
		longest = max(longest, time.Duration(w.shards[i].maxAckWaitNanos.Swap(0)))
	}
	return longest, err
}

// Finish ends the publishing and returns how many records were acknowledged. The error says that a publish has failed,
// or that the subscriber, or a new one after it, has not got each of them once and in order.
func (w *Verifier) Finish(ctx context.Context) (acked uint64, err error) {
	w.stop.Store(true)
	w.tasks.Wait()
	defer w.sub.Close()
	for i := range w.shards {
		acked += w.shards[i].acked.Load()
	}
	if err := w.await(ctx, func(i int) bool { return w.shards[i].received.Load() == w.shards[i].acked.Load() }); err != nil {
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
		if err = cmp.Or(err, checkRecord(&m, next[m.Shard])); err != nil {
			return acked, err
		}
		next[m.Shard]++
	}
	return acked, nil
}
