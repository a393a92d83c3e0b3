package workloads

import (
	"errors"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/classic"
	"felix/broker/internal/tests/sim"
)

// A coordinator without a quorum cannot know whether a member has joined at its successor.
func TestCoordinatorWithoutQuorumRejectsNoMember(t *testing.T) {
	sim.Run(t, *sim.FirstSeed, func(w *sim.World, _ *sim.History) {
		w.Bootstrap(w.Machines[0])
		w.Join(w.NewMachine("b"))
		w.Join(w.NewMachine("c"))
		w.AwaitStable()
		caller := groups.Caller{
			Key:    groups.Key{Tenant: "t", Namespace: "n", Name: "workers"},
			MayUse: func(string) bool { return true }, MayUseAnyTopic: func() bool { return true },
		}
		var p *sim.Process
		commit := func(sender groups.Sender) error {
			commits := make([]groups.Commit, 1)
			commits[0].Stream = p.Stream("short")
			return p.Coordinator.Commit(p.Ctx, caller, sender, commits)
		}
		w.Eventually("the group exists", func() bool {
			p = w.RandomProcess(w.Rand)
			return commit(groups.Sender{Generation: -1}) == nil
		})

		member := classic.Identity{MemberID: "new"}
		join := classic.JoinRequest{
			Identity: member, SessionTimeout: time.Minute, ProtocolType: "consumer",
			Protocols: []classic.Protocol{{Name: "range"}},
		}
		requests := map[string]func() error{
			"heartbeat": func() error { return p.Coordinator.Heartbeat(p.Ctx, caller, member, 1) },
			"commit":    func() error { return commit(groups.Sender{MemberID: member.MemberID, Generation: 1}) },
			"join":      func() error { return p.Coordinator.Join(p.Ctx, caller, &join).Err },
			"sync": func() error {
				return p.Coordinator.Sync(p.Ctx, caller, &classic.SyncRequest{Identity: member}).Err
			},
			"leave": func() error {
				errs, err := p.Coordinator.Leave(p.Ctx, caller, []classic.Identity{member})
				return errors.Join(append(errs, err)...)
			},
		}
		expect := func(want error) {
			var running sync.WaitGroup
			for name, request := range requests {
				running.Go(func() {
					if err := request(); !errors.Is(err, want) {
						w.T.Errorf("%s: got %v, want %v", name, err, want)
					}
				})
			}
			running.Wait()
		}
		expect(classic.ErrUnknownMember)
		w.Partition(func(from, to *sim.Machine) bool { return from == p.Machine || to == p.Machine })
		expect(groups.ErrNotCoordinator)
	}, sim.WithListeners)
}
