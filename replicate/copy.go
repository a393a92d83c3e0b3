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

	keptEntries, keptBytes = 256, 2 << 20
	lateEntries, lateBytes = 16384, 32 << 20
	maxUnappliedBytes      = 128 << 20
)

// ErrLost stops a copy that has lost state it had acknowledged. The copy must never rejoin its raft group.
var ErrLost = errors.New("the copy has lost what it had answered for")

// A Machine is the replicated state machine of a lane, and its transport.
type Machine interface {
	// OnEntry takes a committed entry: its term, and batches as wal.Batches reads them, if it has any.
	OnEntry(term wal.Term, data []byte)
	// OnSnapshot reports that a snapshot replaces the log. All state derived from the log is invalid.
	OnSnapshot()
	// Paused reports whether applying is suspended. Entries are still stored and acknowledged.
	Paused() bool
	// Send sends m without retaining it. It returns false if the peer is unreachable.
	Send(m *Message) bool
}

// A Copy is a replica: one member of a lane's raft group. The lane's loop owns it.
type Copy struct {
	id      uint64
	lane    *wal.Lane
	machine Machine
	raft    *raft.RawNode
	err     error // that has ended it

	log        window
	hard       raftpb.HardState
	soft       raft.SoftState
	campaigned bool // see Status
	members    Members
	changed    uint64 // index of the entry that made them

	uncertain *uncertainty // nil unless the log may lack acknowledged entries

	// Invariant: applied <= stored, applied <= hard.Commit.
	stored, applied uint64
	appliedTerm     uint64

	writes     []write          // not on disk yet, oldest first
	handed     int              // of these, the lane has the first so many
	installing int              // of these, snapshots
	promised   int64            // room for entries that raft has not had stored yet
	applies    []raftpb.Message // committed entries that wait for the machine
	prompted   bool             // a message may need an answer without entries
	out        Message          // scratch

	asked, confirmed uint64 // numbers of Confirm
	lateness         int    // see watchDisk
	rest             int    // ticks until it hands over again: a try that fails holds appends back for a second
	stuck            int    // ticks for which the leader has had entries and committed none
	declined         bool   // a snapshot, in this tick: the next one is not asked for yet
	commitAtTick     uint64
}

// A write is a pending disk write, with the responses to send once it is durable.
type write struct {
	*wal.Write
	then []raftpb.Message
}

// New starts a replica from the recovered state of its lane.
func New(lane *wal.Lane, found *wal.Recovered, machine Machine) (*Copy, error) {
	state := lane.SnapshotOffCore()
	members, err := ParseMembers(state.Members)
	if err != nil {
		return nil, err
	}
	at := state.LastEntry()
	c := &Copy{
		id: found.ReplicaID, lane: lane, machine: machine, log: window{before: at}, members: members, applied: at.Index,
		hard: raftpb.HardState{Term: uint64(found.Term), Vote: found.Vote, Commit: at.Index},
	}
	change := at.Index
	for _, e := range found.Pending {
		c.log.append(toRaft(e))
		if e.IsConfChange { // it was proposed when the one before was committed: nobody may campaign from further back
			c.hard.Commit, change = change, e.Index
		}
	}
	c.stored = c.log.last()
	if u := found.Uncertain; u != nil {
		last, _ := c.log.at(c.stored)
		c.uncertain = &uncertainty{limit: u.Limit, nonce: u.Nonce, synced: last, ends: map[uint64]wal.EntryID{}}
	}
	c.raft, err = raft.NewRawNode(&raft.Config{
		ID: c.id, ElectionTick: electionTicks, HeartbeatTick: 1, Storage: (*storage)(c), Applied: at.Index,
		AsyncStorageWrites: true, PreVote: true, CheckQuorum: true, DisableProposalForwarding: true, StepDownOnRemoval: true,
		MaxSizePerMsg: 1 << 20, MaxInflightMsgs: 32, MaxInflightBytes: 8 << 20, MaxCommittedSizePerReady: 64 << 20,
		Logger: silence,
	})
	if err == nil && members.Alone(c.id) {
		c.Campaign()
	}
	return c, err
}

// silence discards raft's log output. Callers, which know the names of nodes and lanes, log what operators need.
var silence = &raft.DefaultLogger{Logger: log.New(io.Discard, "", 0)}

// Err returns what has ended the copy: ErrLost, ErrDiverged, or the error of its lane. From then on
// its methods do nothing.
func (c *Copy) Err() error {
	if c.err == nil {
		c.err = c.lane.Err()
	}
	return c.err
}

// Step takes a message of another copy.
func (c *Copy) Step(m *Message) {
	if m.To == c.id && m.Type == raftpb.MsgAppResp && !c.hears(m) && c.members.Alone(c.id) &&
		slices.Contains(c.members.Learners, m.From) { // a learner commits only what the one voter has synced
		c.err = fmt.Errorf("%w: it ends at entry %d, and had entry %d", ErrLost, c.log.last(), m.Index)
	}
	if c.Err() != nil || m.To != c.id || !c.hears(m) {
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
	if m.Term >= c.hard.Term {
		c.err = c.checkDivergence(m)
		if c.err != nil {
			return
		}
		if why := c.contradicts(m); why != "" {
			c.err = fmt.Errorf("%w: %s", ErrLost, why)
			return
		}
	}
	if m.Type == raftpb.MsgHeartbeat {
		if c.lane.SetNeededForQuorum(m.Reject || !slices.Contains(c.members.Voters, c.id)); !m.known {
			m.Commit = 0
		}
	}
	c.prompted = c.prompted || m.Type == raftpb.MsgHeartbeatResp || m.Reject
	if m.Type == raftpb.MsgSnap && !c.lane.AcceptsSnapshot(m.Snapshot.Data) {
		c.declined = true
		return // as if it were lost
	}
	// A full copy rejects what follows a snapshot that it has not taken, so that the leader offers a newer one.
	gap := m.Type == raftpb.MsgApp && m.Index > c.log.last()
	if gap && c.declined {
		return
	}
	if n := c.admit(m.Entries); n > 0 || len(m.Entries) == 0 || gap && c.lane.DiskFullOffCore() {
		m.Entries = m.Entries[:n]
		_ = c.raft.Step(m.Message) // an answer of somebody who is no member
	}
	if !raft.IsResponseMsg(m.Type) {
		c.ready() // the next message is compared with what this one has brought
	}
}

// hears reports whether m should be passed to raft.
func (c *Copy) hears(m *Message) bool {
	if c.abstains(&m.Message) {
		return false
	}
	switch m.Type {
	case raftpb.MsgVote, raftpb.MsgPreVote, raftpb.MsgTimeoutNow:
		return len(c.members.Voters) > 0
	case raftpb.MsgAppResp:
		return m.Reject || m.Index <= c.log.last() // else its sender has committed what never was, and finds that out
	}
	return true
}

// contradicts returns how a leader's message proves that this copy's log has lost entries, or "" if it does not.
// checkDivergence has already compared the committed entries.
func (c *Copy) contradicts(m *Message) string {
	switch m.Type {
	case raftpb.MsgSnap:
		if len(c.members.Voters) == 0 && slices.Contains(m.Snapshot.Metadata.ConfState.Voters, c.id) {
			return "it is empty, and was a voter"
		}
	case raftpb.MsgHeartbeat:
		if m.Commit > c.log.last() {
			return fmt.Sprintf("it ends at entry %d, and had entry %d", c.log.last(), m.Commit)
		}
		if have, ok := c.log.at(m.Commit); ok && m.known && have.Sum != m.sum {
			return fmt.Sprintf("its entry %d is not the leader's", m.Commit)
		}
	case raftpb.MsgApp:
		if have, ok := c.log.at(m.Index); ok && have.Sum != m.sum && uint64(have.Term) == m.LogTerm {
			return fmt.Sprintf("its entry %d is not the leader's", m.Index)
		}
	}
	return ""
}

// admit reserves disk space for a prefix of entries and returns its length. The leader resends the rest.
func (c *Copy) admit(entries []raftpb.Entry) int {
	for i := range entries {
		if e := &entries[i]; hasBatches(e) {
			if c.log.bytes > maxUnappliedBytes && c.machine.Paused() || c.lane.ReserveEntry(e.Data) != nil {
				return i
			}
			c.promised += wal.EntryCost(e.Data)
		}
	}
	return len(entries)
}

func hasBatches(e *raftpb.Entry) bool { return e.Type == raftpb.EntryNormal && len(e.Data) > 0 }

// Work acknowledges the writes that have become durable and applies committed entries. It is called after Lane.Drain.
func (c *Copy) Work() (did int) {
	if c.Err() != nil {
		return 0
	}
	did = c.lane.TakeStoredCount()
	for _, w := range c.writes[:did] {
		if w.Entry.Index != 0 {
			c.stored = w.Entry.Index
		}
		if w.Snapshot != nil {
			c.installing--
		}
		c.onSynced(w.Write)
		c.say(w.then)
	}
	c.writes, c.handed = slices.Delete(c.writes, 0, did), c.handed-did
	if did > 0 {
		c.resolve()
	}
	for c.ready(); len(c.applies) > 0 && !c.machine.Paused(); c.ready() {
		c.apply(&c.applies[0])
		c.applies = slices.Delete(c.applies, 0, 1)
		did++
	}
	if did > 0 {
		c.shrink()
	}
	return did
}

// Propose makes entries of the groups that were appended to the lane while this copy leads in a term.
func (c *Copy) Propose(term wal.Term) {
	for !c.lane.AllCompleted() && c.Leads() == term && c.raft.BasicStatus().LeadTransferee == raft.None {
		data := c.lane.Seal(len(c.writes) == 0)
		if data == nil {
			return
		}
		c.promised += wal.EntryCost(data)
		if err := c.raft.Propose(data); err != nil {
			panic(fmt.Sprintf("BUG: consensus: the leader %x of term %d cannot propose: %v", c.id, term, err))
		}
		c.ready()
	}
}

// Leads returns the current term if this copy is the leader and has applied an entry of that term, else 0.
func (c *Copy) Leads() wal.Term {
	if c.soft.RaftState != raft.StateLeader || c.err != nil {
		return 0
	}
	if now := c.raft.BasicStatus(); now.RaftState == raft.StateLeader && now.Term == c.appliedTerm {
		return wal.Term(now.Term)
	}
	return 0
}

// Placed reports whether the copy is initialized: it knows its voters and is not installing a snapshot.
func (c *Copy) Placed() bool { return c.installing == 0 && len(c.members.Voters) > 0 }

// Settled reports whether all applied entries have taken effect in the lane. If not, the lane calls Notify later.
func (c *Copy) Settled() bool { return c.installing == 0 && c.lane.Settled(c.applied) }

// ready processes raft's Ready batches and hands the queued writes to the lane.
func (c *Copy) ready() {
	for c.raft.HasReady() {
		rd := c.raft.Ready()
		if rd.SoftState != nil {
			c.soft, c.rest = *rd.SoftState, 0
			// A copy that is handed the lane asks for no pre-vote.
			c.campaigned = c.soft.RaftState == raft.StatePreCandidate || c.campaigned && c.soft.RaftState != raft.StateFollower
		}
		for _, read := range rd.ReadStates {
			c.confirmed = max(c.confirmed, binary.LittleEndian.Uint64(read.RequestCtx))
		}
		for i := range rd.Messages {
			if m := &rd.Messages[i]; m.Type == raftpb.MsgStorageAppend { // first: the others name its sums
				c.store(m)
			}
		}
		for i := range rd.Messages {
			if m := &rd.Messages[i]; m.Type == raftpb.MsgStorageApply {
				c.applies = append(c.applies, *m)
			} else if m.Type != raftpb.MsgStorageAppend {
				c.send(m)
			}
		}
		c.prompted = false
	}
	if c.promised != 0 {
		c.lane.Unreserve(c.promised)
		c.promised = 0
	}
	for c.handed < len(c.writes) && c.lane.Store(c.writes[c.handed].Write) == nil {
		c.handed++
	}
}

// store queues what has to be on disk before the responses of m leave.
func (c *Copy) store(m *raftpb.Message) {
	voted := m.Term != 0 && (m.Term != c.hard.Term || m.Vote != c.hard.Vote)
	if m.Term != 0 {
		c.hard = raftpb.HardState{Term: m.Term, Vote: m.Vote, Commit: m.Commit}
	}
	queue := func(w wal.Write) {
		w.Term, w.Vote, voted = wal.Term(c.hard.Term), c.hard.Vote, false
		c.writes = append(c.writes, write{Write: &w})
	}
	if m.Snapshot != nil {
		c.install(m.Snapshot.Data)
		queue(wal.Write{Snapshot: m.Snapshot.Data})
	}
	for i := range m.Entries {
		e := &m.Entries[i]
		if hasBatches(e) {
			c.promised -= wal.EntryCost(e.Data)
		}
		c.log.append(*e)
		queue(wal.Write{Entry: toLog(e)})
	}
	if voted {
		queue(wal.Write{})
	}
	switch n := len(c.writes); {
	case n == 0:
		c.say(m.Responses)
	case c.writes[n-1].then == nil:
		c.writes[n-1].then = m.Responses
	default:
		c.writes[n-1].then = append(c.writes[n-1].then, m.Responses...)
	}
}

// install resets the log and the configuration to a snapshot.
func (c *Copy) install(snapshot []byte) {
	at, members, _ := placeOf(snapshot) // ParseMessage has read it
	for i := range c.applies {
		c.say(c.applies[i].Responses)
	}
	c.log, c.members, c.applies = window{before: at}, members, nil
	c.stored, c.applied = at.Index, at.Index
	c.installing++
	c.machine.OnSnapshot()
}

// say delivers responses: to raft itself, or to other copies.
func (c *Copy) say(responses []raftpb.Message) {
	for i := range responses {
		if m := &responses[i]; m.To != c.id {
			c.send(m)
		} else if !c.abstains(m) {
			_ = c.raft.Step(*m) // refused when this copy is no member any more
		}
	}
}

// send sends m with the sums of the entries that it names.
func (c *Copy) send(m *raftpb.Message) {
	if c.abstains(m) {
		return
	}
	c.out = Message{Message: *m}
	switch m.Type {
	case raftpb.MsgApp:
		// The first commit of a term is sent at once: the old leader holds its requests back until it knows of it.
		earlier, _ := c.log.at(m.Commit - 1)
		if m.Term != c.hard.Term || len(m.Entries) == 0 && !c.prompted && !c.changing() && uint64(earlier.Term) == m.Term &&
			c.progress(m.To).State == tracker.StateReplicate {
			return
		}
		before, _ := c.log.at(m.Index)
		last, _ := c.log.at(m.Index + uint64(len(m.Entries)))
		c.out.sum, c.out.lastSum = before.Sum, last.Sum
	case raftpb.MsgHeartbeat:
		at, ok := c.log.at(m.Commit)
		c.out.sum, c.out.known, c.out.Reject = at.Sum, ok, c.stuck >= stuckAfter
	case raftpb.MsgSnap:
		defer c.raft.ReportSnapshot(m.To, raft.SnapshotFinish) // if it is lost the follower refuses what follows
	}
	if !c.machine.Send(&c.out) {
		c.raft.ReportUnreachable(m.To)
	}
}

// apply gives committed entries to the machine.
func (c *Copy) apply(m *raftpb.Message) {
	for i := range m.Entries {
		e, data := &m.Entries[i], []byte(nil)
		if e.Type == raftpb.EntryNormal {
			data = e.Data
		} else {
			members, change, _ := parseChange(e.Data) // it was checked when it came
			c.members, c.changed = members, e.Index
			c.raft.ApplyConfChange(change)
			// The commit index is persisted: a copy that forgot it would still need a quorum of the old configuration.
			c.writes = append(c.writes, write{Write: &wal.Write{Term: wal.Term(c.hard.Term), Vote: c.hard.Vote}})
		}
		c.applied, c.appliedTerm = e.Index, e.Term
		c.lane.SetCommit(e.Index)
		c.machine.OnEntry(wal.Term(e.Term), data)
	}
	c.say(m.Responses)
}

// shrink compacts the entries that no follower is likely to need. Raft must hold no unsent messages.
func (c *Copy) shrink() {
	all := c.applied
	if c.soft.RaftState == raft.StateLeader {
		c.raft.WithProgress(func(_ uint64, _ raft.ProgressType, p tracker.Progress) { all = min(all, p.Match) })
	}
	c.log.shrink(all, keptEntries, keptBytes)
	c.log.shrink(c.applied, lateEntries, lateBytes)
}

func (c *Copy) progress(of uint64) (found tracker.Progress) {
	c.raft.WithProgress(func(id uint64, _ raft.ProgressType, p tracker.Progress) {
		if id == of {
			found = p
		}
	})
	return found
}

// Confirm starts a ReadIndex request and returns its number. Leadership is confirmed once Confirmed reaches that
// number. A change of leader drops the pending requests.
func (c *Copy) Confirm() uint64 {
	c.asked++
	if c.Leads() != 0 {
		c.raft.ReadIndex(binary.LittleEndian.AppendUint64(nil, c.asked))
		c.ready()
	}
	return c.asked
}

// Confirmed returns the number of the newest Confirm request that a quorum has acknowledged.
func (c *Copy) Confirmed() uint64 { return c.confirmed }
