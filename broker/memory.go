package broker

import (
	"fmt"

	"felix/affinity/machine"
)

// defaultMemoryPercent is the default memory budget, as a percentage of the available memory.
const defaultMemoryPercent = 25

// minMemoryBudget is the smallest memory budget, in bytes. Half of it is for event frames, a
// quarter for publishes, an eighth for receive windows, and an eighth is a reserve.
const minMemoryBudget = 128 << 20

// defaultIngressBytes returns the default of publish_inflight_bytes. It is a quarter of the memory
// budget, which leaves room for receive windows. It is raised to connectionBytes if necessary, so
// that a single connection can use its full limit, but it never exceeds 64 MiB.
func defaultIngressBytes(budget, connectionBytes int64) int64 {
	return min(64<<20, max(budget/4, connectionBytes))
}

// resolveMemoryBudget returns the configured budget, or the default if configured is 0. It returns
// an error if ingressBytes exceeds half of the budget.
func resolveMemoryBudget(configured, ingressBytes int64) (int64, error) {
	budget := configured
	if budget == 0 {
		budget = max(machine.AvailableMemory()/100*defaultMemoryPercent, minMemoryBudget)
	}
	if ingressBytes > budget/2 {
		return 0, fmt.Errorf("publish_inflight_bytes is %s, more than half of the memory budget of %s; "+
			"lower it, or raise memory_budget", formatSize(ingressBytes), formatSize(budget))
	}
	return budget, nil
}
