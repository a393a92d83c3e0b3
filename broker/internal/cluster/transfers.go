package cluster

import (
	"slices"
	"sync"
	"time"

	"felix/broker/internal/shard/lane"
	"felix/replicate"
	"felix/replicate/placement"
)

// slowSenderPeriod is how long a node lists a slow sender in its status after the latest data. Data arrives in TLS
// records of 16 KiB, so a connection stays listed from 8 KiB/s.
const slowSenderPeriod = 2 * time.Second

// A transferTracker fills a lane.Transfers. Only the receiver of a frame sees its progress, but the sender and the
// nodes that forward requests wait for it too. Each node therefore lists its slow senders in its status.
type transferTracker struct {
	*lane.Transfers

	mu         sync.Mutex
	receivedAt map[slowSender]time.Duration
}

func newTransferTracker(elapsed func() time.Duration) *transferTracker {
	return &transferTracker{Transfers: lane.NewTransfers(elapsed), receivedAt: map[slowSender]time.Duration{}}
}

type slowSender struct {
	node   NodeID
	isBulk bool
}

// Transfers returns the progress of the cluster's slow links. It returns nil if n is nil.
func (n *Node) Transfers() *lane.Transfers {
	if n == nil {
		return nil
	}
	return n.transfers.Transfers
}

// OnSlowTransfer implements peer.Host.
func (n *Node) OnSlowTransfer(from NodeID, channel int) {
	t, sender := n.transfers, slowSender{from, channel == replicate.ChannelBulk}
	t.Record(from, n.Self, sender.isBulk)
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, isListed := t.receivedAt[sender]; !isListed {
		n.wakeReconcile.notify()
	}
	t.receivedAt[sender] = n.Elapsed()
}

// listSenders adds the current slow senders to the local node's status.
func (t *transferTracker) listSenders(s *placement.NodeStatus, now time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for sender, at := range t.receivedAt {
		switch {
		case now-at > slowSenderPeriod:
			delete(t.receivedAt, sender)
		case sender.isBulk:
			s.SlowBulkSenders = append(s.SlowBulkSenders, sender.node)
		default:
			s.SlowSenders = append(s.SlowSenders, sender.node)
		}
	}
	slices.Sort(s.SlowSenders)
	slices.Sort(s.SlowBulkSenders)
}

// onHeartbeat records the transfers that the current status of a peer lists.
func (t *transferTracker) onHeartbeat(receiver NodeID, s *placement.NodeStatus) {
	for _, sender := range s.SlowSenders {
		t.Record(sender, receiver, false)
	}
	for _, sender := range s.SlowBulkSenders {
		t.Record(sender, receiver, true)
	}
}
