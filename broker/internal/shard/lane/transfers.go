package lane

import (
	"sync"
	"time"

	"felix/core/silence"
	"felix/replicate"
)

// Transfers records when data last moved over the slow links of a cluster. Its results prolong deadlines; see package
// silence. It is safe for concurrent use. A nil *Transfers, as on a standalone broker, reports no progress.
type Transfers struct {
	elapsed func() time.Duration

	mu      sync.Mutex
	movedAt map[transferScope]time.Duration // has at most two elements for each node, and one for the cluster
}

// A transferScope selects the transfers from and to one node, or those of the whole cluster.
type transferScope struct {
	node                    replicate.NodeID
	includesBulk, isCluster bool
}

// NewTransfers returns an empty table. elapsed is a monotonic clock.
func NewTransfers(elapsed func() time.Duration) *Transfers {
	return &Transfers{elapsed: elapsed, movedAt: map[transferScope]time.Duration{}}
}

// Record notes that a slow transfer between two nodes is making progress.
func (t *Transfers) Record(from, to replicate.NodeID, isBulk bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := t.elapsed()
	t.movedAt[transferScope{isCluster: true}] = now
	for _, node := range [...]replicate.NodeID{from, to} {
		t.movedAt[transferScope{node: node, includesBulk: true}] = now
		if !isBulk {
			t.movedAt[transferScope{node: node}] = now
		}
	}
}

// CommitSilence returns the time since Raft messages or forwarded requests last moved slowly from or to a node.
func (t *Transfers) CommitSilence(node replicate.NodeID) time.Duration {
	return t.silenceOf(transferScope{node: node})
}

// CallSilence is like CommitSilence, and also covers the bulk channel.
func (t *Transfers) CallSilence(node replicate.NodeID) time.Duration {
	return t.silenceOf(transferScope{node: node, includesBulk: true})
}

// ClusterSilence is like CallSilence for all nodes. It is for background work that involves several nodes.
func (t *Transfers) ClusterSilence() time.Duration {
	return t.silenceOf(transferScope{isCluster: true})
}

func (t *Transfers) silenceOf(scope transferScope) time.Duration {
	if t == nil {
		return silence.Forever
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if at, ok := t.movedAt[scope]; ok {
		return t.elapsed() - at
	}
	return silence.Forever
}

// SetTransfersOffCore sets the result of TransfersOffCore.
func (c *Core) SetTransfersOffCore(t *Transfers) { c.transfers.Store(t) }

// TransfersOffCore returns the table that all cores of the broker share, or nil on a standalone broker.
func (c *Core) TransfersOffCore() *Transfers { return c.transfers.Load() }
