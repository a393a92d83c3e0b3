package load

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	mathrand "math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/affinity/platform"
	"felix/broker"
	"felix/broker/api"
)

// statusTimeout limits the wait for a state of a cluster.
const statusTimeout = 2 * time.Minute

// ClusterConfig describes the brokers of a Cluster.
type ClusterConfig struct {
	// Process applies to all nodes. Their data is stored in a new directory under Process.DataDir, or under the
	// system's temporary directory if that is empty.
	Process  ProcessConfig
	Size     int  // 1 gives a standalone broker
	OwnHosts bool // see Node.UseOwnHost
}

// A Cluster is a standalone broker or a felix cluster on this machine. The nodes are named a, b, c and so on.
type Cluster struct {
	Nodes  []*Node
	Dir    string // contains the data directory of each node
	config ClusterConfig
}

// NewCluster configures the brokers without starting them.
func NewCluster(c ClusterConfig) (*Cluster, error) {
	if err := platform.CheckBrokerSupport(); err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(c.Process.DataDir, "felix-cluster-")
	if err != nil {
		return nil, err
	}
	k := &Cluster{Dir: dir, config: c}
	for i := range c.Size {
		k.Nodes = append(k.Nodes, k.NewStandalone(NodeName(i)))
	}
	if c.Size == 1 {
		return k, nil
	}
	if err := k.configurePeers(); err != nil {
		return nil, errors.Join(err, k.Close())
	}
	return k, nil
}

// NewStandalone configures a further broker with the settings of the nodes, which does not join them. The caller must
// stop it, and Close removes its data.
func (k *Cluster) NewStandalone(name string) *Node {
	n := &Node{Name: name, Config: k.config.Process}
	n.Config.DataDir = filepath.Join(k.Dir, name)
	if k.config.OwnHosts {
		n.UseOwnHost()
	}
	return n
}

// configurePeers gives the nodes peer addresses and a common secret. It uses variables, which flags can override.
func (k *Cluster) configurePeers() error {
	var peers []string
	for _, n := range k.Nodes {
		n.PeerAddr = n.Addr(PeerPort)
		if n.Host == "" {
			l, err := ListenLowPort()
			if err != nil {
				return err
			}
			defer l.Close()
			n.PeerAddr = l.Addr().String()
		}
		peers = append(peers, n.PeerAddr)
	}
	secret := filepath.Join(k.Dir, "secret")
	for _, n := range k.Nodes {
		n.Config.Env = append(slices.Clip(n.Config.Env), "FELIX_NODE_ID="+n.Name, "FELIX_PEER_LISTEN="+n.PeerAddr,
			"FELIX_CLUSTER_PEERS="+strings.Join(peers, ","), "FELIX_CLUSTER_SECRET_FILE="+secret)
	}
	return os.WriteFile(secret, []byte(rand.Text()+rand.Text()), 0o600)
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

// ForEach calls f for all nodes concurrently, and returns the first error after all calls have returned.
func (k *Cluster) ForEach(f func(*Node) error) error {
	var calls errgroup.Group
	for _, n := range k.Nodes {
		calls.Go(func() error { return f(n) })
	}
	return calls.Wait()
}

// Start starts all nodes that are not running and blocks until the cluster is stable.
func (k *Cluster) Start(ctx context.Context) error {
	err := k.ForEach(func(n *Node) error {
		if n.Process() != nil {
			return nil
		}
		return n.Start(ctx)
	})
	if err != nil || len(k.Nodes) == 1 {
		return err
	}
	return k.AwaitStatus(ctx, func(r *broker.ClusterReport) bool { return r.Stable })
}

// Stop sends the signal to all running nodes at once, and waits for their exit.
func (k *Cluster) Stop(signal syscall.Signal) error {
	return k.ForEach(func(n *Node) error { return n.Stop(signal) })
}

// Close kills the brokers and removes their data.
func (k *Cluster) Close() error { return errors.Join(k.Stop(syscall.SIGKILL), os.RemoveAll(k.Dir)) }

// Processes returns the processes of the running nodes.
func (k *Cluster) Processes() (running []*Process) {
	for _, n := range k.Nodes {
		if p := n.Process(); p != nil {
			running = append(running, p)
		}
	}
	return running
}

// Addrs returns the address of a port on each node. The nodes must have their own hosts.
func (k *Cluster) Addrs(port int) (addrs []string) {
	for _, n := range k.Nodes {
		addrs = append(addrs, n.Addr(port))
	}
	return addrs
}

// SumMetrics is like the function SumMetrics for the running nodes.
func (k *Cluster) SumMetrics(ctx context.Context) (map[string]int64, error) {
	var brokers []*api.Client
	for _, n := range k.Nodes {
		if n.Process() != nil {
			brokers = append(brokers, n.REST)
		}
	}
	return SumMetrics(ctx, brokers...)
}

// AwaitStatus blocks until condition holds for the cluster status of every running node. It returns an error after
// two minutes, or if a status request fails.
func (k *Cluster) AwaitStatus(ctx context.Context, condition func(*broker.ClusterReport) bool) error {
	end := time.Now().Add(statusTimeout)
	for i := 0; i < len(k.Nodes); i++ {
		if k.Nodes[i].Process() == nil {
			continue
		}
		r, err := k.Nodes[i].REST.Cluster(ctx)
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
