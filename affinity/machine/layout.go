package machine

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// A CPULayout describes how a broker uses the CPUs. The zero value means that no broker is running.
type CPULayout struct {
	// AllowedCPUs lists the CPUs that the process could use when it started. If it is empty, the
	// current mask of the main thread is used.
	AllowedCPUs []int
	// CoreCPUs holds the CPU of each pinned core. It is empty if the cores are not pinned.
	CoreCPUs []int
	// Listeners is the number of pinned cores that accept connections.
	Listeners int
}

// mainThreadCPUs returns the CPUs on which the main thread may run, or nil if they are unknown.
func (e *Inspector) mainThreadCPUs() []int {
	_, list, _ := strings.Cut(e.readSystemFile("/proc/self/status"), "Cpus_allowed_list:")
	list, _, _ = strings.Cut(list, "\n")
	return parseCPUList(list)
}

// physicalCore identifies the physical core of cpu by its lowest SMT sibling. It returns cpu if the
// host does not expose the topology.
func (e *Inspector) physicalCore(cpu int) int {
	siblings := parseCPUList(e.readSystemFile(fmt.Sprintf("/sys/devices/system/cpu/cpu%d/topology/thread_siblings_list", cpu)))
	return slices.Min(append(siblings, cpu))
}

// groupByNode returns the given CPUs of each NUMA node that has any. It returns a single group if
// the host does not expose its nodes.
func (e *Inspector) groupByNode(cpus []int) (groups [][]int) {
	for _, file := range e.glob("/sys/devices/system/node/node*/cpulist") {
		isOther := func(cpu int) bool { return !slices.Contains(cpus, cpu) }
		if group := slices.DeleteFunc(parseCPUList(e.readSystemFile(file)), isOther); len(group) > 0 {
			groups = append(groups, group)
		}
	}
	if groups == nil {
		return [][]int{cpus}
	}
	return groups
}

// maxRecommendedCores is the largest value of core_shards.
const maxRecommendedCores = 64

// recommendPinning returns the settings for pinned cores: one core per physical core of the largest
// NUMA node, on at most half of the allowed CPUs. The other half remains for QUIC, deliveries and
// the garbage collector.
func (e *Inspector) recommendPinning(allowed []int) string {
	node := slices.MaxFunc(e.groupByNode(allowed), func(a, b []int) int { return cmp.Compare(len(a), len(b)) })
	limit := min(len(allowed)/2, maxRecommendedCores)
	used := map[int]bool{}
	var cpus []string
	for _, cpu := range node {
		if physical := e.physicalCore(cpu); !used[physical] && len(cpus) < limit {
			used[physical] = true
			cpus = append(cpus, strconv.Itoa(cpu))
		}
	}
	if len(cpus) == 0 {
		return "core_shards=0"
	}
	return fmt.Sprintf("core_shards=%d listeners=%[1]d core_cpus=%s", len(cpus), strings.Join(cpus, ","))
}

// checkCPULayout checks the placement of pinned cores. If no core is pinned, it returns a single
// check that recommends the settings for pinning.
func (e *Inspector) checkCPULayout(l CPULayout) []Check {
	if len(l.AllowedCPUs) == 0 {
		return []Check{Check{Name: "pinning"}.Evaluate(false, "")}
	}
	settings := e.recommendPinning(l.AllowedCPUs)
	cores, allowed := len(l.CoreCPUs), len(l.AllowedCPUs)
	if cores == 0 {
		c := Check{Name: "pinning", Observed: fmt.Sprintf("off; CPUs: %d", allowed), Recommended: settings}
		if allowed > 1 {
			c.Recommended = "for TCP on dedicated CPUs: " + settings
		}
		return []Check{c.Evaluate(true, "")}
	}
	physical := map[int]bool{}
	for _, cpu := range l.CoreCPUs {
		physical[e.physicalCore(cpu)] = true
	}
	remaining := 0
	for _, cpu := range l.AllowedCPUs {
		if !slices.Contains(l.CoreCPUs, cpu) {
			remaining++
		}
	}
	nodes := len(e.groupByNode(l.CoreCPUs))
	remedy := " Set " + settings + "."
	return []Check{
		Check{
			Name: "core SMT", Observed: fmt.Sprintf("%d pinned on %d physical", cores, len(physical)),
			Recommended: "a physical core each",
		}.Evaluate(len(physical) == cores, "Cores on the same CPU or on SMT siblings slow each other down."+remedy),
		Check{
			Name: "core NUMA", Observed: fmt.Sprintf("nodes with pinned cores: %d", nodes), Recommended: "one node",
		}.Evaluate(nodes == 1, "Requests that pass between cores cross NUMA nodes."+remedy),
		Check{
			Name: "other CPUs", Observed: fmt.Sprintf("%d of %d without a core", remaining, allowed),
			Recommended: "at least a quarter",
		}.Evaluate(4*remaining >= allowed, "QUIC, deliveries and the garbage collector have too few CPUs."+remedy),
		Check{
			Name: "listeners", Observed: fmt.Sprintf("%d of %d cores", l.Listeners, cores), Recommended: "every core",
		}.Evaluate(l.Listeners >= cores, fmt.Sprintf(
			"Requests for the other cores must pass between cores. If clients can reach more ports, set listeners=%d.", cores)),
	}
}
