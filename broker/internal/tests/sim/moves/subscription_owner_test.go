package moves

import (
	"testing"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/base/quota"
	"felix/broker/internal/queue"
	"felix/broker/internal/queue/queuetest"
	"felix/broker/internal/service"
	"felix/broker/internal/tests/sim"
	"felix/wal/record"
)

const subscriptionOwner, otherReader = 7, 8

var openReport = service.OpenPosition("report", queue.MinSubscriberID, record.Start{Kind: record.StartLatest})

// expectAs sends a request for a named subscription as a principal, and checks whether it is allowed.
func (s growthScenario) expectAs(principal uint64, index int, request queue.Admin, want model.Outcome) {
	s.T.Helper()
	request.PrincipalID = principal
	var r *queue.Admin
	s.Eventually("the subscription responds", func() bool {
		p := s.Running()[0]
		r = new(request)
		err := queuetest.Do(p.Ctx, p.Shard(sim.JobStream, index), r)
		return err == nil && (r.Outcome == model.Succeeded || r.Outcome == model.Forbidden)
	})
	if r.Outcome != want {
		s.T.Errorf("request %d of principal %d in shard %d: got %v, want %v", r.Op, principal, index, r.Outcome, want)
	}
}

func (s growthScenario) expectOwner(index int) {
	s.T.Helper()
	s.expectAs(otherReader, index, openReport, model.Forbidden)
	s.expectAs(subscriptionOwner, index, openReport, model.Succeeded)
}

// newService returns the service layer for a process that has no listeners.
func newService(w *sim.World, p *sim.Process) *service.Service {
	operations, err := service.New(service.Config{
		Catalog: p.Catalog, Cores: p.Group, Tenants: quota.NewTable(0), Now: p.Now,
		Limits: service.Limits{Slots: 8, AckWait: time.Minute},
	})
	w.Must(err)
	return operations
}

func TestSubscriptionOwnerSurvivesGrowthAndFaults(t *testing.T) {
	for name, fault := range growthFaults {
		t.Run(name, func(t *testing.T) {
			runGrowthScenario(t, func(s growthScenario) {
				s.expectAs(subscriptionOwner, 0, openReport, model.Succeeded)
				p := s.Machines[0].Process
				s.grow(p.Machine, 3)
				s.Must(newService(s.World, p).ExtendGroups(p.Ctx, p.Stream(sim.JobStream), ""))
				fault(s)
				s.expectOwner(0)
				s.expectOwner(2)
			})
		})
	}
}

// A request can reach an added shard before Service.ExtendGroups does, or after that call has failed.
func TestFirstRequestToAddedShardKeepsSubscriptionOwner(t *testing.T) {
	runGrowthScenario(t, func(s growthScenario) {
		s.expectAs(subscriptionOwner, 0, openReport, model.Succeeded)
		s.grow(s.Machines[0], 6)
		openAsManager := openReport
		openAsManager.IgnoreOwner = true
		for i, first := range []struct {
			request queue.Admin
			want    model.Outcome
		}{
			{openReport, model.Forbidden},
			{service.CommitPosition("report", queue.MinSubscriberID, 0, true), model.Forbidden},
			{service.ResetPosition("report", openReport.Start), model.Succeeded},
			{openAsManager, model.Succeeded},
		} {
			s.expectAs(otherReader, 2+i, first.request, first.want)
			s.expectOwner(2 + i)
		}
		s.expectAs(otherReader, 2, service.OpenPosition("new", queue.MinSubscriberID, openReport.Start),
			model.Succeeded)
	})
}
