package replicate

import (
	"errors"
	"io"
	"log"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"felix/wal"
)

// TickInterval is how often the owner of a Replica must call Tick. The leader sends a heartbeat on
// every tick, and the election timeout is 5 to 10 ticks. With an interval of 100 ms, an idle node
// with 8 cores used 2 % of a CPU.
const TickInterval = 200 * time.Millisecond

const (
	// electionTicks is the minimum election timeout.
	electionTicks = 5

	// retainedEntries and retainedBytes limit the log that stays in memory after it has been
	// applied and, on a leader, replicated to every follower.
	retainedEntries = 256
	retainedBytes   = 2 << 20

	// maxRetainedEntries and maxRetainedBytes limit the applied log that a leader keeps in memory
	// for a lagging follower. A follower that lags further receives a snapshot.
	maxRetainedEntries = 16384
	maxRetainedBytes   = 32 << 20

	// maxUnappliedBytes limits the in-memory log while the state machine is paused. At the limit
	// the replica drops new entries, and the leader resends them later.
	maxUnappliedBytes = 128 << 20

	// stalledCommitTicks is the number of ticks without a commit after which a leader asks replicas
	// with a full disk to accept entries again. It is high enough that a merely slow disk does not
	// trigger the request.
	stalledCommitTicks = 10

	// A leader stops sending entries to a follower at this many unacknowledged appends or bytes.
	maxInflightMessages = 32
	maxInflightBytes    = 8 << 20
)

// ErrStateLost stops a replica that no longer has log entries or votes which it acknowledged. The
// replica must never rejoin its Raft group.
var ErrStateLost = errors.New("replica lost acknowledged log entries")

// A StateMachine receives the committed entries of a Replica and sends its messages. Its methods
// are called on the lane's event loop and must not block.
type StateMachine interface {
	// OnEntry applies a committed entry of the given term. data holds the batches of a commit
	// group. It is empty for a membership change and for the first entry of a new leader.
	OnEntry(term wal.Term, data []byte)
	// OnSnapshot reports that a snapshot has replaced the log. All state that was derived from the
	// log is invalid.
	OnSnapshot()
	// Paused reports whether applying is suspended. Entries are still stored and acknowledged.
	Paused() bool
	// Send sends m without retaining it. It returns false if the peer is unreachable.
	Send(m *Message) bool
}

// A Replica is one member of a lane's Raft group. All its methods must be called on the event loop
// that owns the lane, and none of them blocks.
type Replica struct {
	id           uint64
	lane         *wal.Lane
	stateMachine StateMachine
	raft         *raft.RawNode
	err          error // the error that stopped the replica; see Err

	log          logWindow
	hardState    raftpb.HardState
	softState    raft.SoftState
	members      Members // the latest applied configuration
	membersIndex uint64  // index of the latest applied membership entry

	tailRecovery *tailRecovery // nil unless the log may lack acknowledged entries
	readReplicas []ReadReplica // see DesiredState

	// Invariant: appliedIndex <= storedIndex and appliedIndex <= hardState.Commit.
	storedIndex  uint64 // last entry that is durable on the local disk
	appliedIndex uint64 // last entry that was passed to the state machine
	appliedTerm  uint64 // term of that entry

	pendingWrites       []pendingWrite   // writes that are not yet durable, oldest first
	submittedWriteCount int              // length of the prefix of writes that the lane has accepted
	syncedWriteCount    uint64           // see DiskProgress
	pendingSnapshots    int              // number of snapshots in writes
	reservedBytes       int64            // disk space reserved for entries that are not yet in writes
	pendingApplies      []raftpb.Message // committed entries that are not yet applied
	waitingAppends      []Message        // see keepAppend
	scratchMessage      Message          // reused by send to avoid an allocation

	// mustSendEmptyAppend is set after a heartbeat response or a rejected append. Raft's next
	// append message must then be sent even if it has no entries. Most other empty appends are
	// dropped; see isRedundantAppend.
	mustSendEmptyAppend bool
	// snapshotDeclined is set if the disk was too full for a snapshot in the current tick. The
	// replica does not ask for another snapshot until the next tick.
	snapshotDeclined bool

	lastReadRequest      uint64 // number of the latest StartReadIndex call
	confirmedReadRequest uint64 // highest such number that a quorum has confirmed

	deposition deposition // see Depose

	electedByFailover     bool   // see Status.ElectedByFailover
	diskLagScore          int    // see updateDiskLag
	transferCooldownTicks int    // ticks until another leadership transfer may start
	ticksWithoutCommit    int    // consecutive ticks in which the leader could commit no entry
	commitAtLastTick      uint64 // commit index at the previous tick
}

// New starts a replica from the state that was recovered when lane was opened. A replica that is
// the only voter starts an election at once.
func New(lane *wal.Lane, recovered *wal.Recovered, machine StateMachine) (*Replica, error) {
	snapshot := lane.SnapshotOffCore()
	members, err := ParseMembers(snapshot.Members)
	if err != nil {
		return nil, err
	}
	snapshotEnd := snapshot.LastEntry()
	r := &Replica{
		id:           recovered.ReplicaID,
		lane:         lane,
		stateMachine: machine,
		log:          logWindow{baseEntry: snapshotEnd},
		members:      members,
		appliedIndex: snapshotEnd.Index,
		hardState: raftpb.HardState{
			Term: uint64(recovered.Term), Vote: recovered.Vote, Commit: snapshotEnd.Index,
		},
	}
	lastConfChange := snapshotEnd.Index
	for _, e := range recovered.PendingEntries {
		r.log.append(toRaftEntry(e))
		if e.IsConfChange {
			// A membership change is proposed only after the previous change has committed.
			// Restoring that commit index keeps the replica from campaigning with an older
			// configuration.
			r.hardState.Commit = lastConfChange
			lastConfChange = e.Index
		}
	}
	r.storedIndex = r.log.lastIndex()
	if u := recovered.UncertainTail; u != nil {
		last, _ := r.log.entryID(r.storedIndex)
		r.tailRecovery = &tailRecovery{
			maxLostEntry: u.MaxLastEntry, nonce: u.Nonce, lastSynced: last, peerLogEnds: map[uint64]wal.EntryID{},
		}
	}
	r.raft, err = raft.NewRawNode(&raft.Config{
		ID:                        r.id,
		ElectionTick:              electionTicks,
		HeartbeatTick:             1,
		Storage:                   (*raftStorage)(r),
		Applied:                   snapshotEnd.Index,
		AsyncStorageWrites:        true,
		PreVote:                   true,
		CheckQuorum:               true, // see stepdown.go
		StepDownOnRemoval:         true, // see stepdown.go
		DisableProposalForwarding: true,
		MaxSizePerMsg:             1 << 20,
		MaxInflightMsgs:           maxInflightMessages,
		MaxInflightBytes:          maxInflightBytes,
		MaxCommittedSizePerReady:  64 << 20,
		Logger:                    discardLogger,
	})
	if err == nil && members.IsSoleVoter(r.id) {
		r.Campaign()
	}
	return r, err
}

// discardLogger discards the Raft library's log output. The callers of this package log the events
// that matter to operators, because they know the names of nodes and lanes.
var discardLogger = &raft.DefaultLogger{Logger: log.New(io.Discard, "", 0)}

// Err returns the error that stopped the replica, or nil while it runs. The error wraps
// ErrStateLost or ErrDiverged, or is the error of the lane. A stopped replica ignores messages,
// ticks and proposals.
func (r *Replica) Err() error {
	if r.err == nil {
		r.err = r.lane.Err()
	}
	return r.err
}

// LastIndex returns the last entry of the log, which may be neither stored nor committed.
func (r *Replica) LastIndex() uint64 { return r.log.lastIndex() }

// Tick advances the replica's clock by one TickInterval. Call Work afterwards.
func (r *Replica) Tick() {
	if r.Err() != nil {
		return
	}
	r.raft.Tick()
	r.requestLogEnds()
	r.lane.PollApplied(r.appliedIndex) // prompts an idle lane to give the applied entries full effect
	r.updateDiskLag()

	hasUncommitted := r.log.lastIndex() != r.hardState.Commit
	if r.isLeader() && hasUncommitted && r.hardState.Commit <= r.commitAtLastTick {
		r.ticksWithoutCommit++
	} else {
		r.ticksWithoutCommit = 0
	}
	r.lane.SetCommitStalled(r.ticksWithoutCommit >= 2*stalledCommitTicks) // the full replicas have had time to respond
	r.transferCooldownTicks = max(r.transferCooldownTicks-1, 0)
	r.deposition.cooldownTicks = max(r.deposition.cooldownTicks-1, 0)
	r.snapshotDeclined = false
	r.commitAtLastTick = r.hardState.Commit
}

// progressOf returns the leader's replication progress for a replica, or the zero Progress if the
// replica is not a member.
func (r *Replica) progressOf(replicaID uint64) (found tracker.Progress) {
	r.raft.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		if id == replicaID {
			found = p
		}
	})
	return found
}
