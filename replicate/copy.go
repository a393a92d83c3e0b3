package replicate

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log"
	"slices"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"felix/wal"
)

// TickInterval is how often Tick is called. The leader sends a heartbeat every tick; the election
// timeout is 5 to 10 ticks. With 100 ms an idle node of 8 cores used 2 % of a CPU.
const TickInterval = 200 * time.Millisecond

const (
	electionTicks = 5

	retainedEntries, retainedBytes       = 256, 2 << 20
	maxRetainedEntries, maxRetainedBytes = 16384, 32 << 20
	maxUnappliedBytes                    = 128 << 20
)

// ErrStateLost stops a copy that has lost state it had acknowledged. The copy must never rejoin its raft group.
var ErrStateLost = errors.New("the copy has lost what it had answered for")

// A StateMachine is the replicated state machine of a lane, and its transport.
type StateMachine interface {
	// OnEntry takes a committed entry: its term, and batches as wal.Batches reads them, if it has any.
	OnEntry(term wal.Term, data []byte)
	// OnSnapshot reports that a snapshot replaces the log. All state derived from the log is invalid.
	OnSnapshot()
	// Paused reports whether applying is suspended. Entries are still stored and acknowledged.
	Paused() bool
	// Send sends m without retaining it. It returns false if the peer is unreachable.
	Send(m *Message) bool
}

// A Replica is a replica: one member of a lane's raft group. The lane's loop owns it.
type Replica struct {
	id      uint64
	lane    *wal.Lane
	machine StateMachine
	raft    *raft.RawNode
	err     error // that has ended it

	log          logWindow
	hardState    raftpb.HardState
	softState    raft.SoftState
	campaigned   bool // see Status
	members      Members
	membersIndex uint64 // index of the entry that made them

	uncertain *uncertainty // nil unless the log may lack acknowledged entries

	// Invariant: applied <= stored, applied <= hard.Commit.
	storedIndex, appliedIndex uint64
	appliedTerm               uint64

	writes              []pendingWrite   // not on disk yet, oldest first
	submittedWrites     int              // of these, the lane has the first so many
	pendingSnapshots    int              // of these, snapshots
	reservedBytes       int64            // room for entries that raft has not had stored yet
	pendingApplies      []raftpb.Message // committed entries that wait for the machine
	mustSendEmptyAppend bool             // a message may need an answer without entries
	outgoing            Message          // scratch

	lastReadRequest, confirmedReadRequest uint64 // numbers of Confirm
	diskLagScore                          int    // see updateDiskLag
	transferCooldownTicks                 int    // ticks until it hands over again: a try that fails holds appends back for a second
	ticksWithoutCommit                    int    // ticks for which the leader has had entries and committed none
	snapshotDeclined                      bool   // a snapshot, in this tick: the next one is not asked for yet
	commitAtLastTick                      uint64
}

// A pendingWrite is a pending disk write, with the responses to send once it is durable.
type pendingWrite struct {
	*wal.Write
	responses []raftpb.Message
}

// New starts a replica from the recovered state of its lane.
func New(lane *wal.Lane, recovered *wal.Recovered, machine StateMachine) (*Replica, error) {
	snapshot := lane.SnapshotOffCore()
	members, err := ParseMembers(snapshot.Members)
	if err != nil {
		return nil, err
	}
	snapshotEnd := snapshot.LastEntry()
	c := &Replica{
		id: recovered.ReplicaID, lane: lane, machine: machine, log: logWindow{prev: snapshotEnd}, members: members, appliedIndex: snapshotEnd.Index,
		hardState: raftpb.HardState{Term: uint64(recovered.Term), Vote: recovered.Vote, Commit: snapshotEnd.Index},
	}
	lastConfChange := snapshotEnd.Index
	for _, e := range recovered.Pending {
		c.log.append(toRaftEntry(e))
		if e.IsConfChange { // it was proposed when the one before was committed: nobody may campaign from further back
			c.hardState.Commit, lastConfChange = lastConfChange, e.Index
		}
	}
	c.storedIndex = c.log.lastIndex()
	if u := recovered.Uncertain; u != nil {
		last, _ := c.log.entryID(c.storedIndex)
		c.uncertain = &uncertainty{limit: u.Limit, nonce: u.Nonce, synced: last, peerEnds: map[uint64]wal.EntryID{}}
	}
	c.raft, err = raft.NewRawNode(&raft.Config{
		ID: c.id, ElectionTick: electionTicks, HeartbeatTick: 1, Storage: (*raftStorage)(c), Applied: snapshotEnd.Index,
		AsyncStorageWrites: true, PreVote: true, CheckQuorum: true, DisableProposalForwarding: true, StepDownOnRemoval: true,
		MaxSizePerMsg: 1 << 20, MaxInflightMsgs: 32, MaxInflightBytes: 8 << 20, MaxCommittedSizePerReady: 64 << 20,
		Logger: discardLogger,
	})
	if err == nil && members.IsSoleVoter(c.id) {
		c.Campaign()
	}
	return c, err
}

// discardLogger discards raft's log output. Callers, which know the names of nodes and lanes, log what operators need.
var discardLogger = &raft.DefaultLogger{Logger: log.New(io.Discard, "", 0)}

// Err returns what has ended the copy: ErrStateLost, ErrDiverged, or the error of its lane. From then on
// its methods do nothing.
func (c *Replica) Err() error {
	if c.err == nil {
		c.err = c.lane.Err()
	}
	return c.err
}

// Step takes a message of another copy.
func (c *Replica) Step(m *Message) {
	if m.To == c.id && m.Type == raftpb.MsgAppResp && !c.shouldStep(m) && c.members.IsSoleVoter(c.id) &&
		slices.Contains(c.members.Learners, m.From) { // a learner commits only what the one voter has synced
		c.err = fmt.Errorf("%w: it ends at entry %d, and had entry %d", ErrStateLost, c.log.lastIndex(), m.Index)
	}
	if c.Err() != nil || m.To != c.id || !c.shouldStep(m) {
		return
	}
	switch m.Type {
	case msgTailRequest:
		c.onTailRequest(m)
		return
	case msgTailResponse:
		c.onTailResponse(m)
		return
	}
	if m.Term >= c.hardState.Term {
		c.err = c.checkDivergence(m)
		if c.err != nil {
			return
		}
		if reason := c.detectLostEntries(m); reason != "" {
			c.err = fmt.Errorf("%w: %s", ErrStateLost, reason)
			return
		}
	}
	if m.Type == raftpb.MsgHeartbeat {
		if c.lane.SetNeededForQuorum(m.Reject || !slices.Contains(c.members.Voters, c.id)); !m.hasCommitSum {
			m.Commit = 0
		}
	}
	c.mustSendEmptyAppend = c.mustSendEmptyAppend || m.Type == raftpb.MsgHeartbeatResp || m.Reject
	if m.Type == raftpb.MsgSnap && !c.lane.AcceptsSnapshot(m.Snapshot.Data) {
		c.snapshotDeclined = true
		return // as if it were lost
	}
	// A full copy rejects what follows a snapshot that it has not taken, so that the leader offers a newer one.
	gap := m.Type == raftpb.MsgApp && m.Index > c.log.lastIndex()
	if gap && c.snapshotDeclined {
		return
	}
	if n := c.reserveEntries(m.Entries); n > 0 || len(m.Entries) == 0 || gap && c.lane.DiskFullOffCore() {
		m.Entries = m.Entries[:n]
		_ = c.raft.Step(m.Message) // an answer of somebody who is no member
	}
	if !raft.IsResponseMsg(m.Type) {
		c.processReady() // the next message is compared with what this one has brought
	}
}

// shouldStep reports whether m should be passed to raft.
func (c *Replica) shouldStep(m *Message) bool {
	if c.mustAbstain(&m.Message) {
		return false
	}
	switch m.Type {
	case raftpb.MsgVote, raftpb.MsgPreVote, raftpb.MsgTimeoutNow:
		return len(c.members.Voters) > 0
	case raftpb.MsgAppResp:
		return m.Reject || m.Index <= c.log.lastIndex() // else its sender has committed what never was, and finds that out
	}
	return true
}

// detectLostEntries returns how a leader's message proves that this copy's log has lost entries, or "" if it does not.
// checkDivergence has already compared the committed entries.
func (c *Replica) detectLostEntries(m *Message) string {
	switch m.Type {
	case raftpb.MsgSnap:
		if len(c.members.Voters) == 0 && slices.Contains(m.Snapshot.Metadata.ConfState.Voters, c.id) {
			return "it is empty, and was a voter"
		}
	case raftpb.MsgHeartbeat:
		if m.Commit > c.log.lastIndex() {
			return fmt.Sprintf("it ends at entry %d, and had entry %d", c.log.lastIndex(), m.Commit)
		}
		if have, ok := c.log.entryID(m.Commit); ok && m.hasCommitSum && have.Sum != m.sum {
			return fmt.Sprintf("its entry %d is not the leader's", m.Commit)
		}
	case raftpb.MsgApp:
		if have, ok := c.log.entryID(m.Index); ok && have.Sum != m.sum && uint64(have.Term) == m.LogTerm {
			return fmt.Sprintf("its entry %d is not the leader's", m.Index)
		}
	}
	return ""
}

// reserveEntries reserves disk space for a prefix of entries and returns its length. The leader resends the rest.
func (c *Replica) reserveEntries(entries []raftpb.Entry) int {
	for i := range entries {
		if e := &entries[i]; hasBatches(e) {
			if c.log.bytes > maxUnappliedBytes && c.machine.Paused() || c.lane.ReserveEntry(e.Data) != nil {
				return i
			}
			c.reservedBytes += wal.EntryCost(e.Data)
		}
	}
	return len(entries)
}

func hasBatches(e *raftpb.Entry) bool { return e.Type == raftpb.EntryNormal && len(e.Data) > 0 }

// Work acknowledges the writes that have become durable and applies committed entries. It is called after Lane.Drain.
func (c *Replica) Work() (workDone int) {
	if c.Err() != nil {
		return 0
	}
	workDone = c.lane.TakeStoredCount()
	for _, w := range c.writes[:workDone] {
		if w.Entry.Index != 0 {
			c.storedIndex = w.Entry.Index
		}
		if w.Snapshot != nil {
			c.pendingSnapshots--
		}
		c.onSynced(w.Write)
		c.deliverResponses(w.responses)
	}
	c.writes, c.submittedWrites = slices.Delete(c.writes, 0, workDone), c.submittedWrites-workDone
	if workDone > 0 {
		c.tryResolveUncertainty()
	}
	for c.processReady(); len(c.pendingApplies) > 0 && !c.machine.Paused(); c.processReady() {
		c.applyEntries(&c.pendingApplies[0])
		c.pendingApplies = slices.Delete(c.pendingApplies, 0, 1)
		workDone++
	}
	if workDone > 0 {
		c.compactLog()
	}
	return workDone
}

// Propose makes entries of the groups that were appended to the lane while this copy leads in a term.
func (c *Replica) Propose(term wal.Term) {
	for !c.lane.AllCompleted() && c.LeaderTerm() == term && c.raft.BasicStatus().LeadTransferee == raft.None {
		data := c.lane.Seal(len(c.writes) == 0)
		if data == nil {
			return
		}
		c.reservedBytes += wal.EntryCost(data)
		if err := c.raft.Propose(data); err != nil {
			panic(fmt.Sprintf("BUG: consensus: the leader %x of term %d cannot propose: %v", c.id, term, err))
		}
		c.processReady()
	}
}

// LeaderTerm returns the current term if this copy is the leader and has applied an entry of that term, else 0.
func (c *Replica) LeaderTerm() wal.Term {
	if c.softState.RaftState != raft.StateLeader || c.err != nil {
		return 0
	}
	if now := c.raft.BasicStatus(); now.RaftState == raft.StateLeader && now.Term == c.appliedTerm {
		return wal.Term(now.Term)
	}
	return 0
}

// Initialized reports whether the copy is initialized: it knows its voters and is not installing a snapshot.
func (c *Replica) Initialized() bool { return c.pendingSnapshots == 0 && len(c.members.Voters) > 0 }

// Settled reports whether all applied entries have taken effect in the lane. If not, the lane calls Notify later.
func (c *Replica) Settled() bool { return c.pendingSnapshots == 0 && c.lane.Settled(c.appliedIndex) }

// processReady processes raft's Ready batches and hands the queued writes to the lane.
func (c *Replica) processReady() {
	for c.raft.HasReady() {
		rd := c.raft.Ready()
		if rd.SoftState != nil {
			c.softState, c.transferCooldownTicks = *rd.SoftState, 0
			// A copy that is handed the lane asks for no pre-vote.
			c.campaigned = c.softState.RaftState == raft.StatePreCandidate || c.campaigned && c.softState.RaftState != raft.StateFollower
		}
		for _, read := range rd.ReadStates {
			c.confirmedReadRequest = max(c.confirmedReadRequest, binary.LittleEndian.Uint64(read.RequestCtx))
		}
		for i := range rd.Messages {
			if m := &rd.Messages[i]; m.Type == raftpb.MsgStorageAppend { // first: the others name its sums
				c.queueWrites(m)
			}
		}
		for i := range rd.Messages {
			if m := &rd.Messages[i]; m.Type == raftpb.MsgStorageApply {
				c.pendingApplies = append(c.pendingApplies, *m)
			} else if m.Type != raftpb.MsgStorageAppend {
				c.send(m)
			}
		}
		c.mustSendEmptyAppend = false
	}
	if c.reservedBytes != 0 {
		c.lane.Unreserve(c.reservedBytes)
		c.reservedBytes = 0
	}
	for c.submittedWrites < len(c.writes) && c.lane.Store(c.writes[c.submittedWrites].Write) == nil {
		c.submittedWrites++
	}
}

// queueWrites queues what has to be on disk before the responses of m leave.
func (c *Replica) queueWrites(m *raftpb.Message) {
	voteChanged := m.Term != 0 && (m.Term != c.hardState.Term || m.Vote != c.hardState.Vote)
	if m.Term != 0 {
		c.hardState = raftpb.HardState{Term: m.Term, Vote: m.Vote, Commit: m.Commit}
	}
	queue := func(w wal.Write) {
		w.Term, w.Vote, voteChanged = wal.Term(c.hardState.Term), c.hardState.Vote, false
		c.writes = append(c.writes, pendingWrite{Write: &w})
	}
	if m.Snapshot != nil {
		c.installSnapshot(m.Snapshot.Data)
		queue(wal.Write{Snapshot: m.Snapshot.Data})
	}
	for i := range m.Entries {
		e := &m.Entries[i]
		if hasBatches(e) {
			c.reservedBytes -= wal.EntryCost(e.Data)
		}
		c.log.append(*e)
		queue(wal.Write{Entry: toWALEntry(e)})
	}
	if voteChanged {
		queue(wal.Write{})
	}
	switch n := len(c.writes); {
	case n == 0:
		c.deliverResponses(m.Responses)
	case c.writes[n-1].responses == nil:
		c.writes[n-1].responses = m.Responses
	default:
		c.writes[n-1].responses = append(c.writes[n-1].responses, m.Responses...)
	}
}

// installSnapshot resets the log and the configuration to a snapshot.
func (c *Replica) installSnapshot(snapshot []byte) {
	at, members, _ := parseSnapshotMeta(snapshot) // ParseMessage has read it
	for i := range c.pendingApplies {
		c.deliverResponses(c.pendingApplies[i].Responses)
	}
	c.log, c.members, c.pendingApplies = logWindow{prev: at}, members, nil
	c.storedIndex, c.appliedIndex = at.Index, at.Index
	c.pendingSnapshots++
	c.machine.OnSnapshot()
}

// deliverResponses delivers responses: to raft itself, or to other copies.
func (c *Replica) deliverResponses(responses []raftpb.Message) {
	for i := range responses {
		if m := &responses[i]; m.To != c.id {
			c.send(m)
		} else if !c.mustAbstain(m) {
			_ = c.raft.Step(*m) // refused when this copy is no member any more
		}
	}
}

// send sends m with the sums of the entries that it names.
func (c *Replica) send(m *raftpb.Message) {
	if c.mustAbstain(m) {
		return
	}
	c.outgoing = Message{Message: *m}
	switch m.Type {
	case raftpb.MsgApp:
		// The first commit of a term is sent at once: the old leader holds its requests back until it knows of it.
		earlier, _ := c.log.entryID(m.Commit - 1)
		if m.Term != c.hardState.Term || len(m.Entries) == 0 && !c.mustSendEmptyAppend && !c.hasPendingConfChange() && uint64(earlier.Term) == m.Term &&
			c.progressOf(m.To).State == tracker.StateReplicate {
			return
		}
		before, _ := c.log.entryID(m.Index)
		last, _ := c.log.entryID(m.Index + uint64(len(m.Entries)))
		c.outgoing.sum, c.outgoing.lastSum = before.Sum, last.Sum
	case raftpb.MsgHeartbeat:
		at, ok := c.log.entryID(m.Commit)
		c.outgoing.sum, c.outgoing.hasCommitSum, c.outgoing.Reject = at.Sum, ok, c.ticksWithoutCommit >= stalledCommitTicks
	case raftpb.MsgSnap:
		defer c.raft.ReportSnapshot(m.To, raft.SnapshotFinish) // if it is lost the follower refuses what follows
	}
	if !c.machine.Send(&c.outgoing) {
		c.raft.ReportUnreachable(m.To)
	}
}

// applyEntries gives committed entries to the machine.
func (c *Replica) applyEntries(m *raftpb.Message) {
	for i := range m.Entries {
		e, data := &m.Entries[i], []byte(nil)
		if e.Type == raftpb.EntryNormal {
			data = e.Data
		} else {
			members, change, _ := parseConfChange(e.Data) // it was checked when it came
			c.members, c.membersIndex = members, e.Index
			c.raft.ApplyConfChange(change)
			// The commit index is persisted: a copy that forgot it would still need a quorum of the old configuration.
			c.writes = append(c.writes, pendingWrite{Write: &wal.Write{Term: wal.Term(c.hardState.Term), Vote: c.hardState.Vote}})
		}
		c.appliedIndex, c.appliedTerm = e.Index, e.Term
		c.lane.SetCommit(e.Index)
		c.machine.OnEntry(wal.Term(e.Term), data)
	}
	c.deliverResponses(m.Responses)
}

// compactLog compacts the entries that no follower is likely to need. Raft must hold no unsent messages.
func (c *Replica) compactLog() {
	replicated := c.appliedIndex
	if c.softState.RaftState == raft.StateLeader {
		c.raft.WithProgress(func(_ uint64, _ raft.ProgressType, p tracker.Progress) { replicated = min(replicated, p.Match) })
	}
	c.log.compact(replicated, retainedEntries, retainedBytes)
	c.log.compact(c.appliedIndex, maxRetainedEntries, maxRetainedBytes)
}

func (c *Replica) progressOf(replicaID uint64) (found tracker.Progress) {
	c.raft.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		if id == replicaID {
			found = p
		}
	})
	return found
}

// StartReadIndex starts a ReadIndex request and returns its number. Leadership is confirmed once Confirmed reaches that
// number. A change of leader drops the pending requests.
func (c *Replica) StartReadIndex() uint64 {
	c.lastReadRequest++
	if c.LeaderTerm() != 0 {
		c.raft.ReadIndex(binary.LittleEndian.AppendUint64(nil, c.lastReadRequest))
		c.processReady()
	}
	return c.lastReadRequest
}

// ConfirmedReadIndex returns the number of the newest Confirm request that a quorum has acknowledged.
func (c *Replica) ConfirmedReadIndex() uint64 { return c.confirmedReadRequest }
