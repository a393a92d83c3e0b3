package sim

import (
	"slices"
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/shard"
	"felix/replicate/placement"
)

// RunOnCluster runs a scenario on a stable cluster with the given number of nodes.
func RunOnCluster(t *testing.T, nodes int, scenario func(*World, *History), options ...func(*World)) {
	Run(t, *FirstSeed, func(w *World, b *History) {
		w.Bootstrap(w.Machines[0])
		for i := 1; i < nodes; i++ {
			w.Join(w.NewMachine(string(rune('a' + i))))
		}
		w.AwaitStable()
		scenario(w, b)
	}, options...)
}

// Roles divides the running machines into the leader of a stream's first shard, its followers, and
// the machines without a replica.
func (w *World) Roles(stream string) (leader *Machine, followers, others []*Machine) {
	for _, p := range w.Running() {
		switch s := p.Shard(stream, 0); {
		case s.ServedLocally():
			leader = p.Machine
		case p.Catalog.Layout().Lane(s.LaneID()).ReplicaOn(p.Machine.ID) != nil:
			followers = append(followers, p.Machine)
		default:
			others = append(others, p.Machine)
		}
	}
	return leader, followers, others
}

// ExpectPublish publishes through a machine, checks the outcome, and returns the latency.
func (w *World) ExpectPublish(m *Machine, stream string, a *shard.Append, want model.Outcome) time.Duration {
	w.T.Helper()
	start := time.Now()
	if got := m.Process.Publish(m.Process.Shard(stream, 0), a)[0]; got != want {
		w.T.Fatalf("a publish to %s through %s ends with %v, want %v", stream, m.Name, got, want)
	}
	return time.Since(start)
}

func (w *World) Create(name string, shards uint32) {
	p := w.Running()[0]
	c := model.StreamConfig{Tenant: "t", Namespace: "n", Name: name, Shards: shards, Durable: true}
	w.Must(p.Catalog.CreateStreamWithParents(p.Ctx, c))
	Sleep(time.Second)
}

func Recreate(w *World, name string) {
	p := w.Running()[0]
	w.Must(p.Catalog.Streams.Delete(p.Ctx, "t", "n", name))
	w.Create(name, 1)
}

func (w *World) MoveTo(stream string, m *Machine) {
	lane := m.Process.Shard(stream, 0).LaneID()
	w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, m.Name) })
}

func (w *World) Layout() *placement.Layout { return w.Running()[0].Catalog.Layout() }

func HasReplicas(w *World, m *Machine) bool {
	return slices.ContainsFunc(w.Layout().Lanes, func(l placement.Lane) bool { return l.ReplicaOn(m.ID) != nil })
}

// TTLResolution is the unit to which the start of a TTL is rounded down.
const TTLResolution = time.Millisecond

// PinLane makes a machine the leader of a lane, and waits until it leads.
func (w *World) PinLane(lane uint64, m *Machine) {
	w.Command(func(v *placement.View) (*placement.Step, error) { return v.PinLeader(lane, m.Name) })
	w.Eventually(m.Name+" leads", m.Process.Catalog.Lane(w.Layout().Lane(lane)).Link().LeadsOffCore)
}

// MoveAll moves the shards to a lane, unless they are already in it. The first machine starts the moves.
func MoveAll(w *World, shards []*shard.Shard, lane uint64) {
	p := w.Machines[0].Process
	for _, s := range shards {
		if s.Current().LaneID() != lane {
			_, err := p.Catalog.Moves.Start(p.Ctx,
				catalog.MoveRequest{Stream: s.Stream(), Shard: s.Index(), ToLane: lane})
			w.Must(err)
			w.ExpectMoveEnd(p.Machine, "")
		}
	}
}

// randomSkew returns an offset for the wall clock of a machine, in nanoseconds. Brokers can observe only the
// differences between their clocks. No offset is positive, so that a delivery time is never reached early.
func (w *World) randomSkew(m *Machine) int64 {
	return -int64(w.Jitter("clock of "+m.Name, 4*time.Second))
}

func SetFactor(w *World, factor int) {
	w.Logf("the replication factor becomes %d", factor)
	w.Command(func(v *placement.View) (*placement.Step, error) { return v.SetReplicationFactor(factor) })
}

// AwaitVoters waits until the Raft group of every lane has the given number of voters and no learner.
func AwaitVoters(w *World, voters int) {
	w.Eventually("every lane has its voters", func() bool {
		v := w.Running()[0].Node.View()
		return !slices.ContainsFunc(v.Lanes, func(lane placement.Lane) bool {
			return lane.IsMoving() || len(lane.Replicas) != voters || len(v.Leader(&lane).Members.Voters) != voters
		})
	})
}

// WithCommitDelayBySeed gives the machines of every third seed a commit delay.
func WithCommitDelayBySeed(w *World) {
	if w.Seed%3 == 0 {
		w.CommitDelay = 3 * time.Millisecond
	}
}

// JobStream is the stream of the key-ordered group.
const JobStream = "jobs"

// SeparateFromCatalog returns the leader and a follower of a stream, without which the catalog's lane has a quorum. The
// machine other is one of that quorum.
func SeparateFromCatalog(w *World, stream string) (pair []*Machine, other *Machine) {
	hasCatalog := func(m *Machine) bool { return w.Layout().Lane(cluster.CatalogLane).ReplicaOn(m.ID) != nil }
	leader := w.Machines[slices.IndexFunc(w.Machines, func(m *Machine) bool { return !hasCatalog(m) })]
	w.PinLane(leader.Process.Shard(stream, 0).LaneID(), leader)
	w.AwaitStable()
	_, followers, _ := w.Roles(stream)
	pair = []*Machine{leader, followers[0]}
	i := slices.IndexFunc(w.Machines, func(m *Machine) bool { return hasCatalog(m) && !slices.Contains(pair, m) })
	return pair, w.Machines[i]
}

func (w *World) AwaitLeader(stream string) (leader *Machine, followers []*Machine) {
	w.Eventually(stream+" has a leader", func() bool {
		leader, followers, _ = w.Roles(stream)
		return leader != nil
	})
	return leader, followers
}

var ThisVersion, NextVersion = catalog.ThisBuild().Versions.Max, catalog.NextBuild().Versions.Max

// PinnedRoles creates the stream "zoned" and keeps its leader in place.
func PinnedRoles(w *World) (leader, follower *Machine, lane uint64) {
	w.Create("zoned", 1)
	leader, followers, _ := w.Roles("zoned")
	lane = leader.Process.Shard("zoned", 0).LaneID()
	w.PinLane(lane, leader)
	return leader, followers[0], lane
}
