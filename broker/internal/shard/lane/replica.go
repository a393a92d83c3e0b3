package lane

import (
	"errors"
	"slices"
	"time"

	"felix/broker/internal/base/model"
	"felix/core"
	"felix/replicate"
	"felix/wal"
)

// Cluster is the interface of a core's lanes to the other nodes. Its methods run on the loop and do not block.
type Cluster interface {
	// Self returns the ID of this node.
	Self() replicate.NodeID
	// SendRaft queues a Raft message of a lane. It returns false if the receiver is unreachable.
	SendRaft(laneID uint64, channel int, message *replicate.Message) bool
	// KeepConnected keeps the connection for Raft messages to a node open for the next few seconds.
	KeepConnected(to replicate.NodeID)
	// NotifyChanged signals that a lane's status has changed or that the catalog lane has a new entry.
	NotifyChanged()
}

// SetCluster connects the core to a cluster. It must be called before any lane gets a replica.
func (c *Core) SetCluster(cluster Cluster) { c.cluster = cluster }

// BootstrapRaftOffCore turns a standalone lane into the first replica of a Raft group, without interrupting
// service. It returns the errors of wal.Lane.Store.
func (ln *Lane) BootstrapRaftOffCore(members replicate.Members) (err error) {
	failed := ln.core.RunOffCore(func(*core.Loop) {
		id := members.Voters[0]
		err = ln.Log().Store(&wal.RaftWrite{Term: ln.term, ReplicaID: id, Members: members.Encode()})
		if err == nil {
			ln.role = Bootstrapping
			ln.bootstrapReplicaID = id
			ln.inSync = true
		}
	})
	return errors.Join(failed, err)
}

// AttachReplicaOffCore makes the given log the local replica of a lane that has no replica yet. The
// arguments are the results of wal.Open.
func (ln *Lane) AttachReplicaOffCore(log *wal.Lane, found *wal.Recovered) (err error) {
	failed := ln.core.RunOffCore(func(*core.Loop) {
		var replica *replicate.Replica
		replica, err = replicate.New(log, found, (*raftStateMachine)(ln))
		if err == nil {
			ln.replica = replica
			ln.currentLog.Store(log)
		}
	})
	return errors.Join(failed, err)
}

// DetachReplicaOffCore removes the local replica from the lane and closes its log. It blocks on the disk.
func (ln *Lane) DetachReplicaOffCore() error {
	log := ln.Log()
	if err := ln.core.RunOffCore(func(l *core.Loop) {
		ln.discardState(l)
		ln.replica = nil
		ln.currentLog.Store(wal.NewPlaceholder())
	}); err != nil {
		return err
	}
	return log.Close()
}

// A Directive carries the cluster node's decisions and observations about a lane's replica.
type Directive struct {
	replicate.DesiredState
	// MustNotServe keeps the lane from starting to serve requests, even if it wins an election.
	MustNotServe bool
	// IsDegraded reports that this node has severe delays that its peers do not have.
	IsDegraded bool
	// Depose is the ID of a degraded leader that the other replicas must replace by an election, or 0.
	Depose uint64
	// LowOnDisk makes the lane reject new records because a quorum of replicas is low on disk space.
	LowOnDisk bool
	// Unrecoverable reports that no other replica has the records that the local replica is
	// missing. It is ignored unless Generation equals the lane's current generation.
	Unrecoverable bool
	Generation    uint64
}

// Reconcile applies a directive and returns the status of the local replica, which is zero if there
// is none.
func (ln *Lane) Reconcile(l *core.Loop, o *Directive) replicate.ReplicaStatus {
	if ln.replica == nil {
		return replicate.ReplicaStatus{}
	}
	// Followers send nothing to each other, but an election must not wait for their handshakes.
	for _, id := range o.Members.Voters {
		if node := replicate.NodeOf(id); node != ln.core.cluster.Self() {
			ln.core.cluster.KeepConnected(node)
		}
	}
	log := ln.Log()
	ln.mustNotServe = o.MustNotServe
	ln.isDegraded = o.IsDegraded
	ln.unrecoverable.Store(o.Unrecoverable && o.Generation == ln.generation)
	if _, isLoading := ln.state.LoadStatus(); (!ln.inSync || log.HasCorruptionOffCore()) && !isLoading {
		ln.inSync = ln.replica.Initialized() && (len(log.MissingRangesOffCore()) == 0 || ln.unrecoverable.Load())
	}
	log.SetQuorumLowOnDisk(o.LowOnDisk)
	ln.replica.Reconcile(o.DesiredState)
	if o.Depose != 0 && o.Depose == ln.replica.Leader() && ln.replica.Depose() {
		ln.OnPeerDied(l, replicate.NodeOf(o.Depose))
	}
	return replicate.ReplicaStatus{
		Status:          ln.replica.Status(),
		Core:            l.ID(),
		ServingAsLeader: ln.role == Leading && ln.replica.LeaderTerm() == ln.term,
		LogGeneration:   ln.generation,
		InSync:          ln.inSync && (ln.isLoaded() || ln.role == Leading),
		IsLogComplete:   ln.inSync,
		Initialized:     ln.replica.Initialized(),
		Err:             ln.replica.Err(),
	}
}

// Tick advances the clock of the local replica, if there is one, by replicate.TickInterval.
func (ln *Lane) Tick() {
	if ln.replica != nil {
		ln.replica.Tick()
		ln.largeWindow.tick()
	}
}

// After a leader dies, the surviving voters campaign in turn, campaignStagger apart. Each tries at
// most maxCampaignAttempts times and then falls back to the normal election timeout.
const (
	campaignStagger     = 15 * time.Millisecond
	maxCampaignAttempts = 10
)

// OnPeerDied starts an election without waiting for the election timeout, if node has led the lane. The order of
// candidates depends on the lane ID, which spreads the new leaders over the nodes.
func (ln *Lane) OnPeerDied(l *core.Loop, node replicate.NodeID) {
	if ln.replica == nil || replicate.NodeOf(ln.replica.Leader()) != node {
		return
	}
	voters := ln.replica.ForgetLeader()
	index := slices.IndexFunc(voters, func(id uint64) bool { return replicate.NodeOf(id) == ln.core.cluster.Self() })
	if index < 0 {
		return
	}
	tries, lastTerm := 0, ln.replica.Status().Term
	var try func(*core.Loop)
	try = func(l *core.Loop) {
		tries++
		if ln.replica == nil || ln.replica.Leader() != 0 || tries > maxCampaignAttempts {
			return
		}
		// A new term means that an election is running. Another attempt would abort it.
		term := ln.replica.Status().Term
		if term == lastTerm {
			ln.replica.Campaign()
		}
		lastTerm = term
		l.Arm(&ln.electionTimer, time.Duration(len(voters))*campaignStagger, try)
	}
	rank := (ln.id + uint64(index)) % uint64(len(voters))
	l.Arm(&ln.electionTimer, time.Millisecond+time.Duration(rank)*campaignStagger, try)
}

// A MessageTask delivers a received Raft message to the lane's loop.
type MessageTask struct {
	replicate.Message
	Lane *Lane
}

// Run implements core.Task.
func (m *MessageTask) Run(*core.Loop) {
	if m.Lane.replica != nil {
		m.Lane.replica.Step(&m.Message)
	}
}

// raftStateMachine adapts a Lane to the state machine interface of package replicate.
type raftStateMachine Lane

// OnEntry handles a committed Raft entry. On the leader that proposed the entry, it completes the
// appends in the entry. On other replicas, it applies the entry's batches to the state.
func (m *raftStateMachine) OnEntry(term wal.Term, data []byte) {
	ln, l := (*Lane)(m), m.core.loop
	if ln.id == replicate.CatalogLane {
		ln.core.cluster.NotifyChanged()
	}
	if ln.role == Bootstrapping || ln.role != Following && term == ln.term {
		if len(data) > 0 {
			ln.gatherer.onCommitted(l.Now())
			ln.largeWindow.onCommitted(len(data))
			ln.Log().CompleteProposal(ln)
		}
		return
	}
	ln.becomeFollower(l, model.NotLeader) // after this entry, no entry of an older term can commit
	ln.state.Apply(l, data)
}

// OnSnapshot discards the shard state after a Raft snapshot has replaced the log.
func (m *raftStateMachine) OnSnapshot() { (*Lane)(m).discardState(m.core.loop) }

// Paused reports whether Raft must stop applying entries because shard state is being loaded from
// the log. A leader continues, because it writes nothing to a shard that it has not loaded.
func (m *raftStateMachine) Paused() bool {
	return m.inSync && m.role != Leading && !(*Lane)(m).isLoaded()
}

// Send queues a Raft message for another node. It returns false if the node is unreachable.
func (m *raftStateMachine) Send(message *replicate.Message) bool {
	return m.core.cluster.SendRaft(m.id, (*Lane)(m).chooseChannel(message), message)
}
