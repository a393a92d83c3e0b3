package replicate

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// A testGroup is a Raft group on in-memory disks, with a network that the test controls. Tests tick
// only chosen replicas and start elections explicitly, so Raft's random timeouts have no effect. The
// simulation in broker/internal/cluster covers random faults.
type testGroup struct {
	t     *testing.T
	nodes []*testNode // nodes[i] has replica ID i+1
	queue [][]byte    // encoded messages in flight
}

// A testNode is a Replica with a StateMachine that records its calls.
type testNode struct {
	*Replica
	group        *testGroup
	disk         *faultfs.Disk
	isolated     bool
	paused       bool
	proposedTerm wal.Term
	applied      string // concatenated data of the applied entries
	snapshots    int
}

func (n *testNode) OnEntry(term wal.Term, data []byte) {
	n.applied += string(data)
	if len(data) > 0 && term == n.proposedTerm {
		n.lane.CompleteProposal(n)
	}
}

func (n *testNode) OnSnapshot()                                    { n.snapshots++ }
func (n *testNode) Paused() bool                                   { return n.paused }
func (n *testNode) OnDurable(uint64, record.Offset, uint64, error) {}
func (n *testNode) hasApplied(payload string) bool                 { return strings.Contains(n.applied, payload) }

func (n *testNode) Send(m *Message) bool {
	if n.isolated || n.group.nodes[m.To-1].isolated {
		return false
	}
	n.group.queue = append(n.group.queue, encode(m))
	return true
}

// propose appends one record on a leader and runs the group until it is idle.
func (n *testNode) propose(payload string) {
	n.group.t.Helper()
	shard := n.log.lastIndex() // a new shard each time, so that every record has offset 0
	b := &wal.Batch{Kind: wal.KindRecords, Shard: shard, Count: 1, Records: record.Append(nil, []byte(payload))}
	_, err := n.lane.Append(b, wal.OnCommit, 0)
	n.group.must(err)
	n.proposeAppended()
}

// proposeAppended proposes the batches in a leader's lane and runs the group until it is idle.
func (n *testNode) proposeAppended() {
	n.proposedTerm = n.LeaderTerm()
	n.Propose(n.proposedTerm, false)
	n.group.run()
}

// tick advances only this replica's clock, and runs the group after each tick.
func (n *testNode) tick(ticks int) {
	for range ticks {
		n.Tick()
		n.group.run()
	}
}

// reconcile lets a leader take several steps towards desired.
func (n *testNode) reconcile(desired DesiredState) {
	for range 10 {
		n.Reconcile(desired)
		n.group.run()
		n.tick(1)
	}
}

func (g *testGroup) must(err error) {
	g.t.Helper()
	if err != nil {
		g.t.Fatal(err)
	}
}

// addNode starts a replica. The first is the only voter; later replicas start uninitialized.
func (g *testGroup) addNode() *testNode {
	n := &testNode{group: g, disk: faultfs.New(64 << 20)}
	g.nodes = append(g.nodes, n)
	first := &wal.RaftWrite{ReplicaID: uint64(len(g.nodes))}
	if first.ReplicaID == 1 {
		first.Term = 1
		first.Members = Members{Revision: 1, Voters: []uint64{1}}.Encode()
	}
	g.must(wal.StoreOffline("lane", logOptions(n.disk), first))
	n.start(n.disk)
	return n
}

func logOptions(disk *faultfs.Disk) wal.Options {
	return wal.Options{Now: time.Now, FS: disk, Backend: wal.BackendSync, SegmentBytes: 256 << 10, Notify: func() {}}
}

// start replaces the node's replica with one that is recovered from disk.
func (n *testNode) start(disk *faultfs.Disk) {
	lane, recovered, err := wal.Open("lane", logOptions(disk))
	n.group.must(err)
	n.group.t.Cleanup(func() { lane.Close() })
	n.disk = disk
	n.proposedTerm = 0
	n.Replica, err = New(lane, recovered, n)
	n.group.must(err)
}

// run completes disk writes and delivers messages until the group is idle.
func (g *testGroup) run() {
	for idleRounds := 0; idleRounds < 3; idleRounds++ {
		<-time.After(time.Millisecond) // advances the fake clock of the synctest bubble
		synctest.Wait()
		for _, n := range g.nodes {
			n.lane.Drain(n)
			if n.Work() > 0 {
				idleRounds = 0
			}
		}
		queue := g.queue
		g.queue = nil
		for _, b := range queue {
			var m Message
			g.must(ParseMessage(b, &m))
			g.nodes[m.To-1].Step(&m)
			idleRounds = 0
		}
	}
}

var allIDs = []uint64{1, 2, 3, 4}

// withThreeVoters runs test on a group that has grown from one voter to three, in which a leads.
func withThreeVoters(t *testing.T, test func(t *testing.T, a, b, c *testNode)) {
	synctest.Test(t, func(t *testing.T) {
		g := &testGroup{t: t}
		a, b, c := g.addNode(), g.addNode(), g.addNode()
		g.run()
		want := Members{Revision: 2, Voters: []uint64{1, 2, 3}}
		a.reconcile(DesiredState{Members: want, InSyncReplicas: allIDs})
		for _, n := range g.nodes {
			if !n.members.Equal(want) || n.Leader() != a.id {
				t.Fatalf("replica %d has members %+v, leader %d and error %v", n.id, n.members, n.Leader(), n.Err())
			}
		}
		test(t, a, b, c)
	})
}

// failOver isolates the leader and lets candidate campaign for the vote of voter.
func failOver(leader, candidate, voter *testNode) {
	leader.isolated = true
	candidate.ForgetLeader()
	voter.ForgetLeader()
	candidate.Campaign()
	candidate.group.run()
}

func TestEntryIsAppliedOnAllReplicas(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, b, c *testNode) {
		c.paused = true
		a.propose("first")
		a.propose("second")
		a.tick(1) // the heartbeat carries the commit index
		if !a.hasApplied("second") || b.applied != a.applied || c.applied != "" {
			t.Fatalf("applied %d, %d and (paused) %d bytes", len(a.applied), len(b.applied), len(c.applied))
		}
		c.paused = false
		a.group.run()
		if c.applied != a.applied {
			t.Error("the resumed replica applied different entries")
		}
	})
}

// Each large entry needs a larger segment. No replica ticks, so the leader would not resend a dropped entry.
func TestFollowerKeepsAppendsUntilItsSegmentIsReady(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, b, c *testNode) {
		for i, size := range []int{300 << 10, 10, 600 << 10} {
			payload := strings.Repeat("xyz"[i:i+1], size)
			batch := &wal.Batch{
				Kind: wal.KindRecords, Shard: uint64(i), Count: 1, Records: record.Append(nil, []byte(payload)),
			}
			_, err := a.lane.Append(batch, wal.OnCommit, 0)
			if errors.Is(err, wal.ErrBusy) {
				synctest.Wait()
				_, err = a.lane.Append(batch, wal.OnCommit, 0)
			}
			a.group.must(err)
			a.proposedTerm = a.LeaderTerm()
			a.Propose(a.proposedTerm, false)
			synctest.Wait()
			a.lane.Drain(a)
			a.Work()
		}
		a.group.run()
		if last := a.log.lastIndex(); !a.hasApplied("zzzzzzzz") || b.storedIndex != last || c.storedIndex != last {
			t.Errorf("of %d entries, the leader applied %d, and the followers stored %d and %d",
				last, a.appliedIndex, b.storedIndex, c.storedIndex)
		}
	})
}

// An empty entry, a change of the members and a snapshot reserve their disk space only when the lane accepts them. The
// entries that follow them here are trims, which would also take the control reserve.
func TestLaterEntriesDoNotTakeTheSpaceOfAnEarlierWrite(t *testing.T) {
	proposeTrims := func(leader *testNode) {
		leader.group.run()
		for start := range record.Offset(100) {
			leader.group.must(leader.lane.SetStart(1, start+1, wal.OnCommit, 0))
			leader.proposeAppended()
		}
	}
	for name, proposeWrites := range map[string]func(a, b, c *testNode) (leader *testNode){
		"empty entry": func(a, b, _ *testNode) *testNode {
			a.Reconcile(DesiredState{Members: a.members, InSyncReplicas: allIDs, Transferees: []uint64{b.id}})
			proposeTrims(b)
			return b
		},
		"members": func(a, _, _ *testNode) *testNode {
			learners := []uint64{a.group.addNode().id}
			a.Reconcile(DesiredState{Members: Members{Revision: 3, Voters: a.members.Voters, Learners: learners}})
			proposeTrims(a)
			return a
		},
		"snapshot": func(a, _, c *testNode) *testNode {
			// The snapshot needs a larger segment, which the follower creates only after the trims have arrived.
			for shard := range uint64(15_000) {
				for errors.Is(a.lane.SetStart(1<<60+shard, 1<<60, wal.OnCommit, 0), wal.ErrBusy) {
					a.proposeAppended()
				}
			}
			a.proposeAppended()
			a.log.truncate(a.appliedIndex, 0, 0)
			release := make(chan struct{})
			defer close(release)
			c.disk.InjectFaults(func(faultfs.Op) error { <-release; return nil })
			c.isolated = false
			a.tick(1)
			proposeTrims(a)
			a.tick(1)
			return a
		},
	} {
		t.Run(name, func(t *testing.T) {
			withThreeVoters(t, func(t *testing.T, a, b, c *testNode) {
				c.isolated = true
				leader := proposeWrites(a, b, c)
				c.isolated = false
				leader.tick(5)
				if last := leader.log.lastIndex(); last < 100 || c.storedIndex != last {
					t.Errorf("the follower has stored %d of %d entries, with error %v", c.storedIndex, last, c.Err())
				}
			})
		})
	}
}

// Batches have their disk space before they are proposed, so a change of the members can precede them in the log.
func TestUnproposedTrimsLeaveSpaceForChangeOfMembers(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, _, _ *testNode) {
		want := Members{Revision: 3, Voters: a.members.Voters, Learners: []uint64{a.group.addNode().id}}
		trims := record.Offset(0)
		for a.lane.SetStart(1, trims+1, wal.OnCommit, 0) == nil {
			trims++
		}
		a.reconcile(DesiredState{Members: want})
		for range 10 {
			a.proposeAppended()
		}
		if trims == 0 || !a.lane.AllCompleted() || !a.members.Equal(want) {
			t.Errorf("after %d trims, the leader has stored %d of %d entries and has members %+v",
				trims, a.storedIndex, a.log.lastIndex(), a.members)
		}
	})
}

func TestCommitNeedsQuorum(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, b, c *testNode) {
		b.isolated, c.isolated = true, true
		a.propose("pending")
		read := a.StartReadIndex()
		a.group.run()
		if a.hasApplied("pending") || a.ConfirmedReadRequest() >= read {
			t.Fatal("an entry or a read was confirmed without a quorum")
		}
		b.isolated = false
		a.tick(2)
		if !a.hasApplied("pending") || a.ConfirmedReadRequest() != read {
			t.Error("the entry or the read was not confirmed by two of three voters")
		}
	})
}

func TestFollowerAcknowledgesOnlyAfterSync(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, b, c *testNode) {
		c.isolated = true
		release := make(chan struct{})
		b.disk.InjectFaults(func(faultfs.Op) error { <-release; return nil })
		a.propose("pending")
		if a.hasApplied("pending") {
			t.Error("the entry committed before the follower synced it")
		}
		close(release)
		a.group.run()
		if !a.hasApplied("pending") {
			t.Error("the entry did not commit after the sync")
		}
	})
}

func TestOnlyUpToDateReplicaWinsElection(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, b, c *testNode) {
		c.isolated = true
		a.propose("committed")
		c.isolated = false
		failOver(a, c, b)
		if c.LeaderTerm() != 0 {
			t.Fatal("a replica without the committed entry was elected")
		}
		failOver(a, b, c)
		b.tick(2)
		if b.LeaderTerm() == 0 || !b.Status().ElectedByFailover || !c.hasApplied("committed") {
			t.Errorf("after the failover: %+v and %+v", b.Status(), c.Status())
		}
	})
}

func TestLeaderStepsDown(t *testing.T) {
	for name, cause := range map[string]func(a, b, c *testNode){
		"without a quorum": func(a, _, _ *testNode) {
			a.isolated = true
			a.tick(2 * electionTicks)
		},
		"on a higher term": func(a, b, c *testNode) {
			failOver(a, b, c)
			a.isolated = false
			b.tick(1)
		},
		"on a transfer": func(a, b, _ *testNode) {
			a.Reconcile(DesiredState{Members: a.members, InSyncReplicas: allIDs, Transferees: []uint64{b.id}})
			a.group.run()
		},
		"on its removal": func(a, _, _ *testNode) {
			a.reconcile(DesiredState{Members: Members{Revision: 3, Voters: []uint64{2, 3}}, InSyncReplicas: allIDs})
		},
	} {
		t.Run(name, func(t *testing.T) {
			withThreeVoters(t, func(t *testing.T, a, b, c *testNode) {
				cause(a, b, c)
				if a.LeaderTerm() != 0 || a.Err() != nil {
					t.Errorf("the replica leads in term %d, with error %v", a.LeaderTerm(), a.Err())
				}
			})
		})
	}
}

func TestTransferSkipsReplicaThatIsNotInSync(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, b, c *testNode) {
		a.Reconcile(DesiredState{Members: a.members, InSyncReplicas: []uint64{1, 3}, Transferees: []uint64{2, 3}})
		a.group.run()
		if c.LeaderTerm() == 0 || c.Status().ElectedByFailover {
			t.Errorf("the leader is %d, want 3 by transfer: %+v", b.Leader(), c.Status())
		}
	})
}

func TestLaggingFollowerResumesFromSnapshot(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, _, c *testNode) {
		c.isolated = true
		a.propose("truncated")
		a.log.truncate(a.appliedIndex, 0, 0)
		before := c.snapshots
		c.isolated = false
		a.tick(3)
		a.propose("later")
		a.tick(1)
		if c.snapshots != before+1 || c.hasApplied("truncated") || !c.hasApplied("later") {
			t.Errorf("%d snapshots, status %+v, error %v", c.snapshots-before, c.Status(), c.Err())
		}
	})
}

func TestNewReplicaVotesOnlyOnceInSync(t *testing.T) {
	withThreeVoters(t, func(t *testing.T, a, _, _ *testNode) {
		d := a.group.addNode()
		old, want := a.members, Members{Revision: 3, Voters: []uint64{1, 2, 4}}
		a.reconcile(DesiredState{Members: want, InSyncReplicas: old.Voters})
		if !slices.Equal(a.members.Voters, old.Voters) || !slices.Equal(a.members.Learners, []uint64{4}) {
			t.Fatalf("before it is in sync, the members are %+v", a.members)
		}
		a.reconcile(DesiredState{Members: want, InSyncReplicas: allIDs})
		a.reconcile(DesiredState{Members: old, InSyncReplicas: allIDs}) // an outdated revision is ignored
		if !a.members.Equal(want) || !d.members.Equal(want) {
			t.Errorf("the members are %+v and %+v, want %+v", a.members, d.members, want)
		}
	})
}

// All replicas crash while the only voter promotes two learners. The voter has applied the promotion and needs their
// votes. The learners have not applied it, and have an entry that the voter has not stored.
func TestCrashDuringPromotionEndsWithALeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := &testGroup{t: t}
		a, b, c := g.addNode(), g.addNode(), g.addNode()
		g.run()
		a.reconcile(DesiredState{Members: Members{Revision: 2, Voters: []uint64{1}, Learners: []uint64{2, 3}}})
		b.paused, c.paused = true, true
		a.Reconcile(DesiredState{Members: Members{Revision: 3, Voters: []uint64{1, 2, 3}}, InSyncReplicas: allIDs})
		g.run()
		withoutEntry := a.disk.CrashProcess()
		a.propose("in flight")

		a.start(withoutEntry)
		for _, learner := range []*testNode{b, c} {
			learner.start(learner.disk.CrashProcess())
			learner.paused = false
		}
		if len(a.members.Voters) != 3 || len(b.members.Voters) != 1 || b.LastIndex() <= a.LastIndex() {
			t.Fatalf("a has %+v and %d entries, b has %+v and %d", a.members, a.LastIndex(), b.members, b.LastIndex())
		}
		a.tick(2 * electionTicks)
		b.tick(2 * electionTicks)
		if b.LeaderTerm() == 0 || !a.hasApplied("in flight") {
			t.Errorf("the leader is %d, and b has the members %+v", b.Leader(), b.members)
		}
	})
}

func TestReplicaStopsOnInconsistentHeartbeat(t *testing.T) {
	for _, test := range []struct {
		name         string
		beyondCommit uint64
		want         error
	}{
		{"commit index beyond the log", 1, ErrStateLost},
		{"different checksum of a committed entry", 0, ErrDiverged},
	} {
		t.Run(test.name, func(t *testing.T) {
			withThreeVoters(t, func(t *testing.T, a, b, _ *testNode) {
				last := b.Status().LastEntry
				b.Step(&Message{baseChecksum: last.Checksum + 1, hasCommitChecksum: true, Message: raftpb.Message{
					Type: raftpb.MsgHeartbeat, From: a.id, To: b.id, Term: uint64(a.LeaderTerm()),
					Commit: last.Index + test.beyondCommit,
				}})
				if !errors.Is(b.Err(), test.want) {
					t.Errorf("the error is %v, want %v", b.Err(), test.want)
				}
			})
		})
	}
}
