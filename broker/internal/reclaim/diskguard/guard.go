package diskguard

import (
	"cmp"
	"context"
	"log/slog"
	"math"
	"slices"
	"sync"
	"time"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/core/pace"
)

const (
	// minAbortAge lets a short transaction finish on a disk that is already nearly full.
	minAbortAge = time.Second
	// abortRetryInterval is the pause after a failed abort.
	abortRetryInterval = time.Second
	// maxAborts limits the concurrent aborts of a tenant. Further transactions wait for a later check.
	maxAborts = 16

	// The interval between two checks is the time in which publishers at maxWriteBytesPerSec would reach the lowest
	// limit, within the range from minCheckInterval to maxCheckInterval.
	maxWriteBytesPerSec                = 4 << 30
	minCheckInterval, maxCheckInterval = 50 * time.Millisecond, time.Second
)

// Config configures a Guard. All fields are required, and the functions must be safe for concurrent use.
type Config struct {
	Hosts []*shard.Host
	// Abort asks the coordinator to abort a transaction, and waits briefly for its markers.
	Abort func(context.Context, txn.Key, txn.ID) error
	// PeerLimitBytes returns how much a tenant may hold in view of the other replicas of a lane, or math.MaxInt64.
	PeerLimitBytes func(lane uint64) int64
	// TenantLimitBytes returns how much a tenant may hold in view of its storage quota and of its fair share of the
	// disk. A result is math.MaxInt64 if the tenant has no such limit.
	TenantLimitBytes func(tenant string) (quota, share int64)
	Log              *slog.Logger
}

// A Guard limits the holds of the shards that a broker serves.
type Guard struct {
	config   Config
	wake     chan struct{}                   // signals that a host has holds; capacity 1
	overruns map[*shard.Shard]*shard.Overrun // the result of the last check; belongs to Run
	tasks    sync.WaitGroup

	mu     sync.Mutex
	aborts map[string][]txn.ID // the aborts in progress, by tenant
}

// New returns a Guard and attaches it to the hosts. It has no effect until Run is called.
func New(config Config) *Guard {
	g := &Guard{config: config, wake: make(chan struct{}, 1), aborts: make(map[string][]txn.ID)}
	for _, h := range config.Hosts {
		h.RegisterOffCore(shard.DiskGuardService, shard.Service{Maintain: func(*core.Loop) {
			if !h.MayHaveHolds() {
				return
			}
			pace.Wake(g.wake)
		}})
	}
	return g
}

// Run checks the holds until ctx ends, and then waits for its aborts.
func (g *Guard) Run(ctx context.Context) {
	defer g.tasks.Wait()
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.wake:
		}
		for {
			interval, hasHolds := g.check(ctx)
			if !hasHolds || !pace.Sleep(ctx, interval) {
				break
			}
		}
	}
}

// check applies the limits once, and returns the time until the next check.
func (g *Guard) check(ctx context.Context) (interval time.Duration, hasHolds bool) {
	byTenant := make(map[string][]shard.Hold)
	for _, h := range g.config.Hosts {
		holds, _ := h.HoldsOffCore() // a closed loop serves no shard
		for _, hold := range holds {
			tenant := hold.Shard.Tenant().Name
			byTenant[tenant] = append(byTenant[tenant], hold)
		}
	}
	overruns := make(map[*shard.Shard]*shard.Overrun)
	laneLimits := make(map[uint64]int64)
	lowestLimit := int64(maxWriteBytesPerSec)
	for tenant, holds := range byTenant {
		diskLimit := g.diskLimit(holds, laneLimits)
		quotaLimit, shareLimit := g.config.TenantLimitBytes(tenant)
		lowestLimit = min(lowestLimit, diskLimit, quotaLimit, shareLimit)
		excess := slices.Concat(
			findExcess(holds, diskBytes, min(diskLimit, shareLimit)), findExcess(holds, quotaBytes, quotaLimit))
		for _, hold := range excess {
			if hold.Cause == shard.HeldByTransaction {
				overruns[hold.Shard] = &shard.Overrun{Hold: hold}
				g.startAbort(ctx, tenant, hold)
			}
		}
		if total(holds, diskBytes)/2 >= diskLimit {
			// The other shards must stay far below the limit, or they would use up the rest of the disk one by one.
			for _, hold := range slices.Backward(findExcess(holds, diskBytes, diskLimit/4)) {
				overruns[hold.Shard] = &shard.Overrun{Hold: hold, RejectsAppends: true}
			}
		}
	}
	g.publish(overruns)
	return max(maxCheckInterval*time.Duration(lowestLimit)/maxWriteBytesPerSec, minCheckInterval), len(byTenant) > 0
}

// diskLimit returns the lowest limit among the lanes of holds. laneLimits keeps the limits during a check.
func (g *Guard) diskLimit(holds []shard.Hold, laneLimits map[uint64]int64) int64 {
	limit := int64(math.MaxInt64)
	for _, hold := range holds {
		lane := hold.Shard.LaneID()
		if _, isKnown := laneLimits[lane]; !isKnown {
			laneLimits[lane] = g.config.PeerLimitBytes(lane)
			// After an error, the lane stops by itself or has lost its leadership.
			if free, reserve, err := hold.Shard.Log().WAL().DiskSpaceOffCore(); err == nil {
				laneLimits[lane] = min(laneLimits[lane], max(free, reserve))
			}
		}
		limit = min(limit, laneLimits[lane])
	}
	return limit
}

// A measure selects one of the sizes of a hold.
type measure func(*shard.Hold) int64

func diskBytes(h *shard.Hold) int64  { return h.Bytes }
func quotaBytes(h *shard.Hold) int64 { return h.QuotaBytes }

func total(holds []shard.Hold, size measure) (bytes int64) {
	for i := range holds {
		bytes += size(&holds[i])
	}
	return bytes
}

// findExcess returns the largest holds, in descending order, without which the others have less than limitBytes. The
// holds of one transaction count as one, because they end together.
func findExcess(holds []shard.Hold, size measure, limitBytes int64) (excess []shard.Hold) {
	remaining := total(holds, size)
	if remaining < limitBytes {
		return nil
	}
	var units [][]shard.Hold
	unitOf := make(map[txn.ID]int)
	for _, hold := range holds {
		i, isKnown := unitOf[hold.Transaction.ID]
		if !isKnown || hold.Cause != shard.HeldByTransaction {
			i = len(units)
			unitOf[hold.Transaction.ID] = i
			units = append(units, nil)
		}
		units[i] = append(units[i], hold)
	}
	slices.SortFunc(units, func(a, b []shard.Hold) int { return cmp.Compare(total(b, size), total(a, size)) })
	for _, unit := range units {
		if remaining < limitBytes {
			break
		}
		remaining -= total(unit, size)
		excess = append(excess, slices.DeleteFunc(unit, func(h shard.Hold) bool { return size(&h) == 0 })...)
	}
	return excess
}

// publish passes the overruns to their shards, and ends all others.
func (g *Guard) publish(overruns map[*shard.Shard]*shard.Overrun) {
	for s := range g.overruns {
		if overruns[s] == nil {
			s.Durable().SetOverrun(nil)
		}
	}
	for s, overrun := range overruns {
		s.Durable().SetOverrun(overrun)
	}
	g.overruns = overruns
}

// startAbort aborts the transaction of hold in the background, unless it is young or is already being aborted.
func (g *Guard) startAbort(ctx context.Context, tenant string, hold shard.Hold) {
	open := hold.Transaction
	g.mu.Lock()
	defer g.mu.Unlock()
	running := g.aborts[tenant]
	if open.Age < minAbortAge || len(running) >= maxAborts || slices.Contains(running, open.ID) {
		return
	}
	g.aborts[tenant] = append(g.aborts[tenant], open.ID)
	g.tasks.Go(func() {
		g.abort(ctx, hold)
		g.mu.Lock()
		defer g.mu.Unlock()
		g.aborts[tenant] = slices.DeleteFunc(g.aborts[tenant], func(id txn.ID) bool { return id == open.ID })
		if len(g.aborts[tenant]) == 0 {
			delete(g.aborts, tenant)
		}
	})
}

// abort makes one attempt, and then waits until it may be repeated. A later check decides whether it is still needed.
func (g *Guard) abort(ctx context.Context, hold shard.Hold) {
	open := hold.Transaction
	log := g.config.Log.With("transactional_id", open.Key.String(), "shard", hold.Shard.Target().Name())
	if err := g.config.Abort(ctx, open.Key, open.ID); err != nil {
		log.Debug("cannot abort a transaction that holds too much disk space", "error", err) // the monitor reports it
		pace.Sleep(ctx, abortRetryInterval)
		return
	}
	for _, h := range g.config.Hosts {
		h.CheckRetentionOffCore()
	}
	log.Warn("aborted an open transaction and fenced its producer, because it kept the stream's limits from freeing "+
		"space that the disk or the tenant's quota needs", "held_bytes", hold.Bytes,
		"age", open.Age.Round(time.Millisecond).String())
}
