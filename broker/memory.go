package broker

import (
	"fmt"

	"felix/affinity/machine"
)

// defaultMemoryPercent is the default memory budget, as a percentage of the available memory.
const defaultMemoryPercent = 25

// maxSlabPoolBytes limits the unused slabs that are kept for reuse. They take at most an eighth of
// the budget, and are part of its overhead; see Broker.GoMemoryLimit.
const maxSlabPoolBytes = 32 << 20

// fixedOverheadBytes is the part of Go's memory limit that does not depend on the budget. It covers
// the runtime, the catalog, the admin API and the buffers of the UDP sockets.
const fixedOverheadBytes = 48 << 20

// laneBufferBytes is the size of a lane's buffers for commit groups.
const laneBufferBytes = 4 << 20

// minMemoryBudget is the smallest memory budget, in bytes. flow.MemoryLimit describes how a budget is
// divided.
const minMemoryBudget = 128 << 20

// Fractions of the memory budget, as divisors.
const (
	ringBudgetDivisor    = 2  // replay rings
	ingressBudgetDivisor = 4  // the default of publish_inflight_bytes
	cleanerBudgetDivisor = 8  // the default of cleaner_memory_bytes
	maxCleanerDivisor    = 4  // its largest value
	readBudgetDivisor    = 16 // buffers of large disk reads
)

// defaultIngressBytes returns the default of publish_inflight_bytes. It is a quarter of the memory
// budget, which leaves room for receive windows. It is raised to connectionBytes if necessary, so
// that a single connection can use its full limit, but it never exceeds 64 MiB.
func defaultIngressBytes(budget, connectionBytes int64) int64 {
	return min(defaultConfig.Limits.IngressBytes, max(budget/ingressBudgetDivisor, connectionBytes))
}

// defaultCleanerBytes returns the default of cleaner_memory_bytes.
func defaultCleanerBytes(budget int64) int64 {
	return min(defaultConfig.Log.CleanerMemoryBytes, budget/cleanerBudgetDivisor)
}

// resolveMemoryBudget returns the configured budget, or the default if configured is 0. It returns
// an error if ingressBytes exceeds half of the budget, or cleanerBytes a quarter.
func resolveMemoryBudget(configured, ingressBytes, cleanerBytes int64) (int64, error) {
	budget := configured
	if budget == 0 {
		budget = max(machine.AvailableMemory()/100*defaultMemoryPercent, minMemoryBudget)
	}
	if ingressBytes > budget/2 {
		return 0, fmt.Errorf("publish_inflight_bytes is %s, more than half of the memory budget of %s; "+
			"lower it, or raise memory_budget", formatSize(ingressBytes), formatSize(budget))
	}
	if cleanerBytes > budget/maxCleanerDivisor {
		return 0, fmt.Errorf("cleaner_memory_bytes is %s, more than a quarter of the memory budget of %s; "+
			"lower it, or raise memory_budget", formatSize(cleanerBytes), formatSize(budget))
	}
	return budget, nil
}

// GoMemoryLimit returns a suitable value of GOMEMLIMIT in bytes for a process that runs only this
// broker. It is 1.25 times the budget, which leaves the garbage collector headroom when the budget
// is full, plus the memory that the budget does not count. Lanes that a cluster adds later are not
// included.
func (b *Broker) GoMemoryLimit() int64 {
	lanes := int64(max(b.dir.CountLanes(), 1))
	return b.memoryBudget/4*5 + fixedOverheadBytes + b.objects.tierCacheBytes() +
		lanes*(b.config.Log.IndexCacheBytes+laneBufferBytes)
}
