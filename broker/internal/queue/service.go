package queue

import (
	"sync/atomic"

	"felix/broker/internal/base/quota"
	"felix/broker/internal/queue/queuestate"
	"felix/broker/internal/shard"
	"felix/netio/flow"
)

// A service holds the state that the consumer groups of one core share. That core's loop owns it, except for the
// atomic fields and forwardedPolls.
type service struct {
	limits     atomic.Pointer[Limits]
	counters   Counters
	groupCount atomic.Int64 // consumer groups in all shards; see Limits.MaxPerCore

	forwardedPolls   *flow.SharedBudget                 // enforces maxForwardedPolls
	deadLetterQueues map[*quota.Tenant]*deadLetterQueue // tenants that are dead-lettering records
	handoverRequests int                                // requests in flight; see maxHandoverRequests

	claims      atomic.Pointer[Claims]      // nil until NewClaims is called
	guards      map[*shard.Shard][]*prepare // one for each running call of servePrepare
	pinTrackers map[*pinTracker]struct{}    // of the shards that have transactions with pins

	leaseHolders leaseHolders

	plan      queuestate.Plan // reused by the admissions of all groups
	changeBuf []byte          // reused to encode a change, which is valid until it has been appended
}

// Register gives the shards of h consumer groups. It must be called before shard.Recover and before the loop starts.
func Register(h *shard.Host, limits Limits) {
	budget := flow.SharedBudgetConfig{Limit: maxForwardedPolls, HasTenants: h.Config().Tenants.IsShared}
	sv := &service{
		forwardedPolls:   flow.NewSharedBudget(budget),
		deadLetterQueues: make(map[*quota.Tenant]*deadLetterQueue),
		guards:           make(map[*shard.Shard][]*prepare),
		leaseHolders:     leaseHolders{holdings: make(map[leaseHolder]holding)},
		pinTrackers:      make(map[*pinTracker]struct{}),
	}
	h.RegisterOffCore(shard.GroupService, shard.Service{State: sv, Attach: sv.attach})
	SetLimitsOffCore(h, limits)
}

func serviceOf(h *shard.Host) *service { return h.ServiceState(shard.GroupService).(*service) }

// SetLimitsOffCore replaces the limits of h. MaxAttempts must not change.
func SetLimitsOffCore(h *shard.Host, limits Limits) {
	serviceOf(h).limits.Store(new(limits.WithDefaults()))
}

// LimitsOf returns the current limits for the consumer groups of s. Any goroutine may call it.
func LimitsOf(s *shard.Shard) Limits { return *serviceOf(s.Host()).limits.Load() }

// CountersOf returns the metrics of h. Any goroutine may call it and read the result.
func CountersOf(h *shard.Host) *Counters { return &serviceOf(h).counters }

// Counters holds the consumer group metrics of one core. Any goroutine may read them.
type Counters struct {
	Delivered            atomic.Uint64 // record deliveries, including redeliveries
	Redelivered          atomic.Uint64 // deliveries after the first attempt
	Settled              atomic.Uint64 // records acknowledged by consumers
	DeadLettered         atomic.Uint64 // records that became dead letters
	Lost                 atomic.Uint64 // unsettled records lost to retention or corruption
	PollsAtInFlightLimit atomic.Uint64 // polls that got no records because of the in-flight limit
	ScanRetries          atomic.Uint64 // reads of keys and delivery times that failed and are retried
}

// EmitMetrics calls emit with the metric name and current value of each counter.
func (c *Counters) EmitMetrics(emit func(name string, value float64)) {
	emit("felix_group_records_total", float64(c.Delivered.Load()))
	emit("felix_group_redeliveries_total", float64(c.Redelivered.Load()))
	emit("felix_group_settled_total", float64(c.Settled.Load()))
	emit("felix_group_dead_letters_total", float64(c.DeadLettered.Load()))
	emit("felix_group_lost_total", float64(c.Lost.Load()))
	emit("felix_group_polls_capped_total", float64(c.PollsAtInFlightLimit.Load()))
	emit("felix_group_scan_retries_total", float64(c.ScanRetries.Load()))
}

// countDeliveries adds claims in s to the metrics. Any goroutine may call it.
func (sv *service) countDeliveries(s *shard.Shard, claims []queuestate.RecordRange) {
	for _, run := range claims {
		s.CountDeliveriesOffCore(uint64(run.To - run.From))
		sv.counters.Delivered.Add(uint64(run.To - run.From))
		if run.Attempts > 1 {
			sv.counters.Redelivered.Add(uint64(run.To - run.From))
		}
	}
}
