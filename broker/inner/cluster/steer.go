package cluster

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/health"
	"felix/broker/inner/shard"
	"felix/replicate"
	"felix/replicate/placement"
	"felix/wal/record"
)

const (
	// A node sends a heartbeat every beatInterval. After silentAfter without one, others stop waiting for it where another
	// node can serve. After awayAfter it counts as down (away).
	beatInterval = 400 * time.Millisecond
	silentAfter  = 900 * time.Millisecond
	awayAfter    = 2 * time.Second
	// figuresInterval is how often a status is sent when only its counters have changed.
	figuresInterval = 800 * time.Millisecond
	// repeatInterval is how often an unchanged status is resent, since a full connection may have dropped it.
	repeatInterval = 5 * time.Second

	maxClockOffset = 10 * time.Second
	// slowFor is how long a node gets no lane back after its disk was too slow to lead.
	slowFor = 10 * time.Minute
)

// told is what the other nodes were told last.
type told struct {
	status              *placement.Status
	text                []byte
	beat, figure, whole time.Duration // when
	again               atomic.Bool   // somebody has missed it
}

// View returns the layout with what is known of its nodes now.
func (n *Node) View() *placement.View { return n.viewOf(n.Catalog.Layout(), n.Catalog.Revision()+1) }

func (n *Node) viewOf(layout *placement.Layout, revision uint64) *placement.View {
	v := &placement.View{
		Layout: layout, Revision: revision, Load: n.Catalog.Load(),
		Said: map[NodeID]*placement.Status{}, Away: map[NodeID]time.Duration{},
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for id, p := range n.peers {
		if (n.hears(p) || id == n.Self && p.status != nil) && !barred(layout.Node(id)) {
			v.Said[id] = p.status
		}
	}
	for _, node := range layout.Present() {
		if v.Said[node.ID] == nil {
			v.Away[node.ID] = max(n.Elapsed()-n.peerLocked(node.ID).heard, 1)
		}
	}
	return v
}

// steer gives each lane its order, and tells the other nodes where they stand.
func (n *Node) steer() {
	v := n.View()
	clock := n.judgeClock(v)
	mine := n.ownStatus(v, clock)
	n.mu.Lock()
	n.noteFailovers(v)
	copies := maps.Clone(n.copies)
	var silent []NodeID
	for id, p := range n.peers {
		if p.status == nil || p.status.Shy == shyDeaf && id != n.Self || n.Elapsed()-p.heard > silentAfter {
			silent = append(silent, id)
		}
	}
	if v.Leader(v.Lane(replicate.CatalogLane)).ID != 0 && n.newest(v) == n.Self {
		n.current = n.Elapsed()
	}
	n.mu.Unlock()
	for id := range v.Away {
		n.calls.fail(id)
	}

	for _, h := range n.Hosts {
		var of []*placement.Lane
		var lanes []*shard.Lane
		var orders []shard.Order
		for i := range v.Lanes {
			if lane := n.Catalog.Lane(&v.Lanes[i]); lane.Host() == h {
				o := n.order(v, &v.Lanes[i], copies[v.Lanes[i].ID], mine.Shy != "", silent)
				o.Unfit = clock.off
				of, lanes, orders = append(of, &v.Lanes[i]), append(lanes, lane), append(orders, o)
			}
		}
		all, _ := h.SteerOffCore(lanes, orders, clock.doubted) // the loops outlive the node
		for i, status := range all {
			if c := copies[of[i].ID]; c.id != 0 {
				mine.Copies[of[i].ID] = n.copyStatus(of[i], c, status)
			}
		}
	}
	n.tell(v, mine)
}

// A clockVerdict is what a node makes of its clock.
type clockVerdict struct {
	trusted bool // a majority agrees
	doubted bool // none does, and somebody disagrees
	off     bool // somebody disagrees who is trusted
}

func (n *Node) judgeClock(v *placement.View) (verdict clockVerdict) {
	nodes, agree, disagree := v.In(placement.Active, placement.Draining, placement.Leaving), 0, 0
	var trouble error
	n.mu.Lock()
	for _, node := range nodes {
		switch p := n.peerLocked(node.ID); {
		case node.ID == n.Self || p.timed && p.offset.Abs() <= maxClockOffset:
			agree++
		case n.hears(p):
			disagree++
			verdict.off = verdict.off || p.status.Trusted
			trouble = fmt.Errorf("it is %v from that of %s, so nothing expires here, and other nodes lead where they can; set "+
				"the wrong one (`chronyc makestep`) and restart its broker", (-p.offset).Round(time.Second), node.Name)
		}
	}
	unheard := n.Elapsed()-n.began < awayAfter
	n.mu.Unlock()
	if verdict.trusted = 2*agree > len(nodes); verdict.trusted {
		verdict.off, trouble = false, nil
	}
	verdict.doubted = !verdict.trusted && (disagree > 0 || unheard)
	n.Trouble(health.ClockOff, "the clock", trouble)
	return verdict
}

// ownStatus returns what this node says about itself, without its copies.
func (n *Node) ownStatus(v *placement.View, clock clockVerdict) *placement.Status {
	s := &placement.Status{
		Revision: v.Revision - 1, Version: n.Version, Addr: n.Addr, Zone: n.Zone, Trusted: clock.trusted,
		Clients: *cmp.Or(n.clients.Load(), new([]string)), Copies: map[uint64]placement.CopyStatus{},
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	switch state := v.Node(n.Self).State; {
	case n.stopping.Load():
		s.Shy = ShyStopping
	case s.Clients == nil:
		s.Shy = "it starts"
	case len(v.Present()) >= placement.Copies && n.deaf():
		s.Shy = shyDeaf
	case clock.off:
		s.Shy = "its clock is wrong"
	case state != placement.Active:
		s.Shy = "it is " + string(state)
	case n.Elapsed() < n.slow:
		s.Shy = shySlow
	}
	switch {
	case n.Elapsed() < n.sick:
		s.Closed = "its disk has failed"
	case n.holdsDiverged():
		s.Closed = "it holds a replica that conflicts with its leader"
	case n.crowded.Load():
		s.Closed = "its disk is more than 80 % full"
	}
	return s
}

// deaf says that no other node is heard. The mutex is held.
func (n *Node) deaf() bool {
	for id, p := range n.peers {
		if id != n.Self && n.Elapsed()-p.heard <= clientsSilentAfter {
			return false
		}
	}
	return true
}

// Reasons of placement.Status.Shy that others act on.
const (
	ShyStopping = "it stops"
	shyDeaf     = "it hears no other node"
	shySlow     = "its disk was slower than the majority's"
)

// order returns what a lane's host has to know.
func (n *Node) order(v *placement.View, lane *placement.Lane, c held, shy bool, silent []NodeID) (o shard.Order) {
	if leader := v.Leader(lane); replicate.NodeOf(leader.ID) != n.Self {
		o.Route = shard.Route{Node: replicate.NodeOf(leader.ID), Core: leader.Core, Term: leader.Term}
	}
	o.Silent = slices.DeleteFunc(slices.Clone(silent), func(id NodeID) bool { return id == o.Route.Node })
	if c.id == 0 {
		return o
	}
	o.Members, o.Hopeless, o.Life = lane.Members(), c.hopeless, c.life
	mine, room := v.Copy(lane, c.id), 0
	for _, id := range mine.Members.All() {
		other := v.Copy(lane, id)
		if other.Whole && !slices.Contains(silent, replicate.NodeOf(id)) {
			o.Whole = append(o.Whole, id)
		}
		if other.Full {
			o.Full = append(o.Full, id)
		} else if other.ID != 0 && other.Failed == "" && other.Err == nil && slices.Contains(mine.Members.Voters, id) {
			room++
		}
	}
	if mine.Uncertain {
		o.Retired = retired(v, lane, slices.Concat(mine.Members.All(), o.Members.Voters))
	}
	o.Crowded = len(o.Full) > 0 && 2*room <= len(mine.Members.Voters)
	o.Heirs = n.heirs(v, lane, shy || mine.Full || !mine.Whole && !mine.Serving)
	return o
}

// heirs returns the targets of a leadership transfer: the copy that placement prefers, and the others too if
// this node must step down.
func (n *Node) heirs(v *placement.View, lane *placement.Lane, must bool) (heirs []uint64) {
	mine := cmp.Or(v.Said[n.Self], new(placement.Status))
	own := mine.Copies[lane.ID]
	voters := own.Members.Voters
	var last []uint64 // better than none
	for i := range voters {
		id := voters[(lane.ID+uint64(i))%uint64(len(voters))]
		node, c := replicate.NodeOf(id), v.Copy(lane, id)
		switch said := v.Said[node]; {
		case node == n.Self || !c.Whole || said.Shy == ShyStopping || mine.Trusted && !said.Trusted:
		case said.Shy != "" || c.Full:
			if must && (n.stopping.Load() || !own.Serving && (!own.Whole || !mine.Trusted && said.Trusted)) {
				last = append(last, id)
			}
		case node == lane.Leader && lane.ID != replicate.CatalogLane:
			heirs = slices.Insert(heirs, 0, id)
		case must:
			heirs = append(heirs, id)
		}
	}
	return append(heirs, last...)
}

// copyStatus returns what the other nodes are told of a copy.
func (n *Node) copyStatus(lane *placement.Lane, c held, status replicate.CopyStatus) placement.CopyStatus {
	s := placement.CopyStatus{CopyStatus: status, Failed: c.failed}
	if status.ID != c.id || c.failed != "" {
		s.CopyStatus = replicate.CopyStatus{}
		s.ID, s.Last, s.Opening = c.id, c.last, c.failed == "" && c.retry == 0
		return s
	}
	if s.Full = n.Catalog.Lane(lane).Log().DiskFullOffCore(); !s.Whole {
		s.Lacks, s.Stalled = c.lacks, c.lacks > 0 && n.Elapsed()-c.progress > stalledAfter
	}
	if s.Members.Alone(s.ID) && s.Applied == s.Last.Index && s.Members.Revision < lane.Settled {
		s.Err = errOutdated
	}
	if s.Err != nil {
		s.Whole, s.Serving = false, false
	}
	if s.Slow {
		n.mu.Lock()
		n.slow = n.Elapsed() + slowFor
		n.mu.Unlock()
	}
	return s
}

// tell sends a beat when one is due, or the status has news.
func (n *Node) tell(v *placement.View, mine *placement.Status) {
	t, now := &n.told, n.Elapsed()
	addrs := map[NodeID]string{}
	n.mu.Lock()
	self := n.peerLocked(n.Self)
	self.status, self.heard = mine, now
	to := slices.Sorted(maps.Keys(n.peers))
	for id, p := range n.peers {
		if known := v.Node(id); n.hears(p) && known != nil && known.Addr != p.status.Addr {
			addrs[id] = p.status.Addr
		}
	}
	n.mu.Unlock()

	news := differ(t.status, mine)
	if news {
		n.logNews(v, t.status, mine)
		n.wakeAll()
	}
	t.status = mine
	urgent := t.again.Swap(false) || news
	if !urgent && now-t.beat < beatInterval/2 {
		return
	}
	var text []byte
	if t.beat = now; urgent || now-t.figure >= figuresInterval {
		if text, t.figure = encode(mine), now; !urgent && bytes.Equal(text, t.text) && now-t.whole < repeatInterval {
			text = nil
		} else {
			t.text, t.whole = text, now
		}
	}
	frame := record.AppendBytes(record.AppendNumbers(nil, frameBeat, uint64(n.Now().UnixMicro())), text)
	frame = record.AppendBytes(frame, *cmp.Or(n.note.Load(), new([]byte)))
	if len(addrs) > 0 {
		frame = append(frame, encode(addrs)...)
	}
	for _, id := range to {
		if id != n.Self && !barred(v.Node(id)) {
			n.Network.Send(id, replicate.ChannelConsensus, frame)
		}
	}
	n.Network.Flush()
}

// differ says whether anybody has to act on the difference between two statuses.
func differ(a, b *placement.Status) bool {
	return a == nil || a.Revision != b.Revision || a.Shy != b.Shy || a.Closed != b.Closed || a.Trusted != b.Trusted ||
		!maps.EqualFunc(a.Copies, b.Copies, func(a, b placement.CopyStatus) bool {
			return a.ID == b.ID && a.Term == b.Term && a.Serving == b.Serving && a.Whole == b.Whole && a.Full == b.Full &&
				a.Failed == b.Failed && a.Stalled == b.Stalled && a.Life == b.Life && a.Err == b.Err && a.Placed == b.Placed &&
				a.Opening == b.Opening && a.Uncertain == b.Uncertain && a.Members.Equal(b.Members)
		})
}

// logNews says which lanes this node has begun to lead, and why it should not.
func (n *Node) logNews(v *placement.View, before, now *placement.Status) {
	before = cmp.Or(before, new(placement.Status))
	for _, lane := range v.Lanes {
		if was, c := before.Copies[lane.ID], now.Copies[lane.ID]; c.Serving && (!was.Serving || was.Term != c.Term) {
			n.elected.Add(1)
			n.Log.Info("cluster: this node leads "+lane.Name(), "term", c.Term)
		}
		if c := now.Copies[lane.ID]; before.Copies[lane.ID].Uncertain && !c.Uncertain && c.Placed {
			n.Log.Info("cluster: this replica is no longer uncertain and takes part in elections again",
				"lane", lane.ID)
		}
	}
	if now.Shy == shySlow && before.Shy != shySlow {
		n.Log.Warn("cluster: this node hands its lanes over, since "+shySlow, "for", slowFor)
	}
}

func (n *Node) wakeAll() {
	for _, a := range []alarm{n.steering, n.keeping, n.healing, n.following, n.placing} {
		a.ring()
	}
}

func (n *Node) onBeat(from NodeID, f *record.Fields) error {
	sent, text, note := time.UnixMicro(int64(f.Number())), f.Bytes(), f.Bytes()
	var status *placement.Status
	var addrs map[NodeID]string
	if err := cmp.Or(decode(text, &status), decode(f.Rest(), &addrs)); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	p := n.peerLocked(from)
	if !n.hears(p) || status != nil && differ(p.status, status) {
		n.wakeAll()
	}
	if status == nil && p.status == nil {
		return errNoStatus
	}
	p.status, p.note, p.heard = cmp.Or(status, p.status), note, n.Elapsed()
	if p.stopped = p.status.Shy == ShyStopping; len(p.status.Clients) > 0 {
		p.clientAddr = p.status.Clients[0]
	}
	p.offset, p.timed = sent.Sub(n.Now()), true
	for id, addr := range addrs {
		if other := n.peerLocked(id); !n.hears(other) {
			other.addr = addr
		}
	}
	return nil
}

var errNoStatus = errors.New("its status was missed, and comes with the next connection")

func decode(text []byte, v any) error {
	if len(text) == 0 {
		return nil
	}
	return json.Unmarshal(text, v)
}

// Exchange attaches the caller's note to this node's heartbeats and returns the notes of the other nodes.
func (n *Node) Exchange(note []byte) (others [][]byte) {
	n.note.Store(&note)
	n.mu.Lock()
	defer n.mu.Unlock()
	for id, p := range n.peers {
		if id != n.Self && n.hears(p) {
			others = append(others, p.note)
		}
	}
	return others
}

// Stale returns how long this node may have been missing catalog changes, and whether it has been up to date at any
// time since it started.
func (n *Node) Stale() (d time.Duration, ever bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.Elapsed() - max(n.current, n.began), n.current > 0
}
