package broker

import (
	"fmt"

	"felix/affinity/machine"
)

// defaultMemoryPercent is the part of the available memory that a broker plans with when it is told nothing.
const defaultMemoryPercent = 25 // percent

// minMemoryBudget is the least a broker can work with: half for frames, a quarter for publishes, and an eighth each for receive windows
// and in reserve.
const minMemoryBudget = 128 << 20

// defaultIngressBytes is what publishes may hold where that is not configured: 64 MiB, and of a small budget a quarter, so that receive
// windows have room to grow. One connection must be able to hold what it may.
func defaultIngressBytes(budget, connectionBytes int64) int64 {
	return min(64<<20, max(budget/4, connectionBytes))
}

// resolveMemoryBudget settles the budget, given what was configured and the ingress bytes that must fit.
func resolveMemoryBudget(configured, ingressBytes int64) (int64, error) {
	budget := configured
	if budget == 0 {
		budget = max(machine.AvailableMemory()/100*defaultMemoryPercent, minMemoryBudget)
	}
	if ingressBytes > budget/2 {
		return 0, fmt.Errorf("publish_inflight_bytes is %s, more than half of the memory budget of %s; lower it, or raise memory_budget", formatSize(ingressBytes), formatSize(budget))
	}
	return budget, nil
}
