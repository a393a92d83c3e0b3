package cluster

import (
	"context"
	"crypto/rand"
	"iter"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/internal/catalog"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/replicate/placement"
)

// LocalConfig configures a LocalNode.
type LocalConfig struct {
	Name    string
	Catalog *catalog.Catalog
	Hosts   []*shard.Host // one per core
	// Describe returns the state and the client address of a standalone broker for Report.
	Describe func() (state, clientAddr string)
}

// A LocalNode is this broker as its features see it: who it is, which nodes and lanes exist, who leads them, and
// through RPC how to reach a node. Every broker has one for its whole life. It is safe for concurrent use.
//
// A standalone broker is the node shard.FirstNode, has no peers, and leads the catalog and all lanes. It keeps that ID
// when it bootstraps a cluster, so results that a caller has obtained before remain valid.
type LocalNode struct {
	config     LocalConfig
	standalone *route.Endpoint // see SetHandlers
	attached   atomic.Pointer[Node]
	kafkaAddr  atomic.Pointer[string] // see SetKafkaAddr

	instanceID    string     // see InstanceID
	coreEndpoints []Endpoint // see SetCoreEndpoints
}

// NewLocalNode returns a LocalNode, which needs no goroutine. If the catalog has a layout, Attach must be called before
// any feature starts.
func NewLocalNode(config LocalConfig) *LocalNode {
	return &LocalNode{config: config, instanceID: rand.Text()}
}

// SetHandlers sets the handlers for the calls of a standalone broker to itself. It must precede the first call.
func (l *LocalNode) SetHandlers(handlers ...route.Handler) {
	l.standalone = route.NewEndpoint(context.Background(), route.EndpointConfig{
		Self: shard.FirstNode, Handlers: handlers, NodeName: func(id NodeID) string { return l.Layout().NodeName(id) },
		Send: func(NodeID, int, []byte, ...[]byte) bool { return false },
	})
}

// RPC returns the argument for route.Method.CallNode. It does not block.
func (l *LocalNode) RPC() *route.Endpoint {
	if n := l.member(); n != nil {
		return n.RPC
	}
	return l.standalone
}

// Attach makes l answer for the cluster of n, from the moment at which the catalog has a layout. A broker that
// bootstraps a cluster calls it before it changes the catalog, so that l never contradicts the catalog.
func (l *LocalNode) Attach(n *Node) {
	n.kafkaAddr.Store(l.kafkaAddr.Load())
	l.attached.Store(n)
}

// member returns the broker's membership in a cluster, or nil if the broker is standalone.
func (l *LocalNode) member() *Node {
	if l.config.Catalog.Layout() == nil {
		return nil
	}
	return l.attached.Load()
}

// ID returns the ID of this node. It does not block.
func (l *LocalNode) ID() NodeID {
	if n := l.member(); n != nil {
		return n.Self
	}
	return shard.FirstNode
}

// Layout returns the nodes and the replicated lanes, of which a standalone broker has none. It does not block. The
// caller must not modify the result.
func (l *LocalNode) Layout() *placement.Layout {
	if layout := l.config.Catalog.Layout(); layout != nil {
		return layout
	}
	return &placement.Layout{
		ActiveVersion: l.config.Catalog.Version().Active,
		Nodes:         []placement.Node{{ID: shard.FirstNode, Name: l.config.Name, State: placement.Active}},
	}
}

// View returns the Layout with the latest status of each reachable node.
func (l *LocalNode) View() *placement.View {
	layout := l.Layout()
	if n := l.member(); n != nil {
		return n.View()
	}
	versions := l.config.Catalog.SupportedVersions()
	status := &placement.NodeStatus{
		MinVersion: versions.Min, MaxVersion: versions.Max, ActiveVersion: layout.ActiveVersion,
	}
	return &placement.View{Layout: layout, NodeStatuses: map[NodeID]*placement.NodeStatus{shard.FirstNode: status}}
}

// Peers returns the other nodes that are reachable, in ascending order.
func (l *LocalNode) Peers() []NodeID {
	nodes := slices.Sorted(maps.Keys(l.View().NodeStatuses))
	return slices.DeleteFunc(nodes, func(id NodeID) bool { return id == l.ID() })
}

// Others returns the other nodes, including those that are unreachable, in ascending order.
func (l *LocalNode) Others() (nodes []NodeID) {
	for _, node := range l.Layout().CurrentNodes() {
		if node.ID != l.ID() {
			nodes = append(nodes, node.ID)
		}
	}
	return nodes
}

// A Response is the outcome of a call to one node.
type Response[R any] struct {
	Node     NodeID
	NodeName string
	Result   R
	Err      error
}

// CallAll calls a method on several nodes in parallel, and yields each response as soon as it arrives. The iteration
// ends only after all calls have ended.
func (l *LocalNode) CallAll[Q, R any](
	ctx context.Context, nodes []NodeID, method route.Method[Q, R], q Q,
) iter.Seq[Response[R]] {
	return func(yield func(Response[R]) bool) {
		responses := make(chan Response[R])
		for _, id := range nodes {
			go func() {
				result, err := method.CallNode(ctx, l.RPC(), id, q)
				responses <- Response[R]{id, l.Layout().NodeName(id), result, err}
			}()
		}
		wantsMore := true
		for range nodes {
			r := <-responses
			wantsMore = wantsMore && yield(r)
		}
	}
}

// ReachesQuorum reports whether enough nodes are reachable for the catalog to have a leader.
func (l *LocalNode) ReachesQuorum() bool {
	reachable, voters := append(l.Peers(), l.ID()), l.VotersOf(CatalogLane)
	count := 0
	for _, id := range voters {
		if slices.Contains(reachable, id) {
			count++
		}
	}
	return 2*count > len(voters)
}

// LinkSilence is the silence.Source for waits that a slow link between any two nodes can delay.
func (l *LocalNode) LinkSilence() time.Duration { return l.member().Transfers().ClusterSilence() }

// IsDegraded is Node.IsDegraded for this node.
func (l *LocalNode) IsDegraded() bool {
	n := l.member()
	return n != nil && n.IsDegraded(n.Self)
}
