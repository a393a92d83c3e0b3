package broker

import (
	"cmp"
	"errors"
	"fmt"
	"runtime"

	"felix/affinity"
	"felix/affinity/machine"
	"felix/broker/internal/base/model"
	"felix/broker/internal/cache"
	"felix/broker/internal/catalog/datadir"
	"felix/broker/internal/flx"
	"felix/broker/internal/objstore/tiercache"
	"felix/broker/internal/queue"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
	"felix/core"
	"felix/fanout"
)

// A coreSet holds the event loops of a broker, with a shard host and a pacer for each loop.
type coreSet struct {
	*environment

	group     *core.Group // nil before create
	isStarted bool
	slabs     *fanout.SlabPool
	pacers    []*fanout.Pacer
	hosts     []*shard.Host
}

// endLeasesOfRemoved ends the leases of the identities for which hasEnded returns true.
func (s *coreSet) endLeasesOfRemoved(hasEnded func(identity []byte) bool) {
	for _, h := range s.hosts {
		queue.EndLeasesOfRemovedOffCore(h, s.group.NowOffCore(), hasEnded)
	}
}

// create creates the event loops, and a shard host for each loop. It does not start them.
func (s *coreSet) create(tierCache *tiercache.Cache) (err error) {
	c := s.config
	cores, pinned := c.Cores, c.CoreShards > 0
	switch {
	case pinned:
		cores = c.CoreShards
	case cores == 0:
		cores = min(runtime.GOMAXPROCS(0), core.MaxCores)
	}
	s.group, err = core.NewGroup(core.Config{
		Cores:              cores,
		Pinned:             pinned,
		CPUs:               c.CoreCPUs,
		SpinDuration:       c.CoreSpin,
		WatchesDescriptors: !s.network.InMemory(), // epoll would stop the clock of a synctest bubble
		Now:                s.uptime,
		Logger:             c.Logger,
	})
	if err != nil {
		return fmt.Errorf("core_shards is %d, core_cpus is %v: %w", c.CoreShards, c.CoreCPUs, err)
	}
	delivery := c.Delivery.withBudget(s.memoryBudget / ringBudgetDivisor)
	s.slabs = fanout.NewSlabPool(fanout.SlabPoolConfig{
		PoolBytes: min(s.memoryBudget/8, maxSlabPoolBytes), Limit: s.tenants.MemoryLimit,
	})
	reads := logread.NewBudget(s.memoryBudget / readBudgetDivisor)
	for _, loop := range s.group.Loops() {
		pacer, err := fanout.NewPacer(s.group.NowOffCore)
		if err != nil {
			return err
		}
		if s.group.SharesPinnedCPUs() {
			pacer.SetYield(core.YieldCPU)
		}
		s.pacers = append(s.pacers, pacer)
		host := shard.NewHost(loop, shard.HostConfig{
			Slabs:        s.slabs,
			Tenants:      s.tenants,
			Reads:        reads,
			Tier:         tierCache,
			Warn:         func(message string) { s.log.Warn(message) },
			Limits:       delivery,
			Pacer:        pacer,
			NowMicros:    func() int64 { return c.Now().UnixMicro() },
			Clocks:       s.clocks,
			LogRetention: model.Retention(c.Log.Retention),
			PurgeAfter:   c.Log.purgeStage(),
			GrowthWindow: c.Groups.HandoverWindow,
		})
		s.hosts = append(s.hosts, host)
		host.SetCommitDelay(c.Log.CommitDelay)
		cache.Register(host)
		queue.Register(host, queue.Limits(c.Groups))
	}
	return nil
}

// start registers each core's pollers in the order in which they run, and starts the loops. The order ensures that a
// write is acknowledged in the loop iteration in which it becomes durable, and before its records are offered to
// subscribers.
func (s *coreSet) start(requests *service.Service, server *flx.Server) {
	for i, loop := range s.group.Loops() {
		loop.AddPoller(s.hosts[i].LanePoller())
		loop.AddPoller(requests.Dispatcher(loop.ID()))
		loop.AddPoller(server.Poller(loop.ID()))
		loop.AddPoller(s.hosts[i])
	}
	s.group.Start()
	s.isStarted = true
}

// close closes the lanes of store, which may be nil, and then stops the loops.
func (s *coreSet) close(store *datadir.Store) (err error) {
	if s.group == nil {
		return nil
	}
	if !s.isStarted {
		s.group.Start() // closing the lanes needs running event loops
	}
	if store != nil {
		err = store.Close()
	}
	s.group.Close()
	for _, pacer := range s.pacers {
		err = errors.Join(err, pacer.Close())
	}
	return err
}

// cpuLayout describes the broker's use of the CPUs. It is empty on systems without CPU affinity.
func (s *coreSet) cpuLayout() machine.CPULayout {
	allowed, err := affinity.AllowedCPUs()
	if err != nil {
		return machine.CPULayout{}
	}
	c := s.config
	return machine.CPULayout{
		AllowedCPUs: allowed,
		CoreCPUs:    affinity.NewLayout(allowed, c.CoreShards, c.CoreCPUs).CoreCPUs,
		Listeners:   cmp.Or(c.Listeners, c.CoreShards),
	}
}
