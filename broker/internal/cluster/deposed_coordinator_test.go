package cluster_test

import (
	"errors"
	"sync"
	"testing"
	"time"

	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/groups/classic"
)

// A coordinator without a quorum cannot know whether a member has joined at its successor.
func TestCoordinatorWithoutQuorumRejectsNoMember(t *testing.T) {
	simulate(t, *firstSeed, func(w *world, _ *history) {
		w.bootstrap(w.machines[0])
		w.join(w.newMachine("b"))
		w.join(w.newMachine("c"))
		w.awaitStable()
		caller := timedClient{object: "workers"}.caller()
		var p *process
		commit := func(sender groups.Sender) error {
			commits := make([]groups.Commit, 1)
			commits[0].Stream = p.stream("short")
			return p.coordinator.Commit(p.ctx, caller, sender, commits)
		}
		w.eventually("the group exists", func() bool {
			p = w.randomProcess(w.rng)
			return commit(groups.Sender{Generation: -1}) == nil
		})

		member := classic.Identity{MemberID: "new"}
		join := classic.JoinRequest{
			Identity: member, SessionTimeout: time.Minute, ProtocolType: "consumer", Protocols: []classic.Protocol{{Name: "range"}},
		}
		requests := map[string]func() error{
			"heartbeat": func() error { return p.coordinator.Heartbeat(p.ctx, caller, member, 1) },
			"commit":    func() error { return commit(groups.Sender{MemberID: member.MemberID, Generation: 1}) },
			"join":      func() error { return p.coordinator.Join(p.ctx, caller, &join).Err },
			"sync":      func() error { return p.coordinator.Sync(p.ctx, caller, &classic.SyncRequest{Identity: member}).Err },
			"leave": func() error {
				errs, err := p.coordinator.Leave(p.ctx, caller, []classic.Identity{member})
				return errors.Join(append(errs, err)...)
			},
		}
		expect := func(want error) {
			var running sync.WaitGroup
			for name, request := range requests {
				running.Go(func() {
					if err := request(); !errors.Is(err, want) {
						w.t.Errorf("%s: got %v, want %v", name, err, want)
					}
				})
			}
			running.Wait()
		}
		expect(classic.ErrUnknownMember)
		w.partition(func(from, to *machine) bool { return from == p.m || to == p.m })
		expect(groups.ErrNotCoordinator)
	}, withListeners)
}
