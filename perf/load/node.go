package load

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"

	"felix/broker"
	"felix/broker/api"
	"felix/netio/sockets"
)

// These are the ports of a node that has its own host. Its cores use the ports that follow ClientPort.
const (
	ClientPort = 25000
	AdminPort  = 25080
	KafkaPort  = 25092
	PeerPort   = 25100
)

// A Node runs successive broker processes with one configuration. Any goroutine may call Process, Stop and Addr. The
// other methods must not run concurrently with Start.
type Node struct {
	Name     string
	Config   ProcessConfig // may be modified before each start
	PeerAddr string        // HOST:PORT of the peer listener; empty unless the node belongs to a Cluster
	// Host is the node's own loopback address, if it has one; see UseOwnHost.
	Host string
	// REST is a client of the admin listener. Each start replaces it, unless the node has its own host.
	REST *api.Client
	// OnExit, if not nil, is called on a new goroutine when a process exits without a call of Stop.
	OnExit func()

	broker.ReadyInfo // of the latest start
	process          atomic.Pointer[Process]
}

// UseOwnHost makes the node listen on fixed ports of a random loopback address, so that no other program takes its
// ports during a restart. It needs Linux, and must precede the first start.
func (n *Node) UseOwnHost() {
	n.Host = sockets.RandomLoopbackHost()
	n.REST = Felix{AdminAddr: n.Addr(AdminPort)}.adminClient()
	n.Config.Args = append(slices.Clip(n.Config.Args), "--advertise", n.Host,
		"--listen", n.Addr(ClientPort), "--admin", n.Addr(AdminPort), "--kafka-listen", n.Addr(KafkaPort))
}

// Addr returns the HOST:PORT of a port on the node's own host.
func (n *Node) Addr(port int) string { return fmt.Sprint(n.Host, ":", port) }

// Start starts a process and blocks until clients can connect. A restarted node reuses its previous client address,
// unless that address is now in use.
func (n *Node) Start(ctx context.Context) error {
	c := n.Config
	if n.Listen != "" {
		c.Args = append([]string{"--listen", n.Listen}, c.Args...)
	}
	p, err := StartProcess(ctx, c)
	if err != nil && strings.Contains(err.Error(), "in use") {
		p, err = StartProcess(ctx, n.Config)
	}
	if err != nil {
		return err
	}
	n.ReadyInfo = p.ReadyInfo
	if n.Host == "" {
		n.REST = p.FelixTarget().adminClient()
	}
	n.process.Store(p)
	if n.OnExit != nil {
		go func() {
			<-p.Exited()
			if n.Process() == p {
				n.OnExit()
			}
		}()
	}
	return nil
}

// Process returns the current process, or nil while the node is not supposed to run.
func (n *Node) Process() *Process { return n.process.Load() }

// Stop ends the current process, if there is one, with [Process.StopWithSignal].
func (n *Node) Stop(signal syscall.Signal) error {
	if p := n.process.Swap(nil); p != nil {
		return p.StopWithSignal(signal)
	}
	return nil
}
