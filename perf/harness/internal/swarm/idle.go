package swarm

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"felix/perf/load"
)

// This file checks that the brokers give back what the applications have made them hold.

// resources maps the name of a gauge, a kind of goroutine or a kind of descriptor to its amount.
type resources map[string]float64

func memoryGauge(part string) string { return `felix_memory_bytes{part="` + part + `"}` }

// clientGauges lists the metrics that only connected clients raise. The memory for credentials is not among them,
// because it belongs to a cache.
var clientGauges = []string{
	memoryGauge("connections"), memoryGauge("windows"), memoryGauge("requests"), memoryGauge("responses"),
	memoryGauge("deliveries"),
	"felix_broker_ingress_bytes", "felix_broker_ingress_queue_depth", "felix_inflight_requests",
	"felix_subscriptions", "felix_quic_connections", "felix_quic_streams", "felix_tcp_connections",
	"felix_kafka_connections", "felix_service_requests_in_flight",
}

// stateGauges lists the memory that remains in use until the streams and caches are deleted.
var stateGauges = []string{
	memoryGauge("replay_rings"), memoryGauge("cache_values"), memoryGauge("shards"), memoryGauge("groups"),
	memoryGauge("keys"),
}

const (
	// internalGauge is the memory of the brokers' own streams, such as the audit trail. Users cannot delete them.
	internalGauge = `felix_tenant_memory_bytes{tenant="_felix"}`
	// userState names the sum of stateGauges without internalGauge.
	userState = "the memory of the users' streams and caches"
)

// checkIdle waits until the brokers hold nothing for clients. It then deletes what the applications have created,
// and waits until the brokers hold no more than they did at their start.
func (a *app) checkIdle() {
	a.closeSharedClient()
	a.awaitIdle(func(name string) bool { return name != userState })
	a.deleteData()
	if a.has(transactionFeatures...) {
		a.deleteResource(namespacePath) // Transactional IDs stay until they expire or their namespace is deleted.
	}
	a.awaitIdle(func(string) bool { return true })
}

// deleteData deletes the Kafka groups, streams and caches of the applications.
func (a *app) deleteData() {
	a.deleteKafkaGroups()
	a.deleteAll("streams", "stream")
	a.deleteAll("caches", "cache")
}

// awaitIdle waits until the selected resources of every broker are at their idle values.
func (a *app) awaitIdle(isSelected func(name string) bool) {
	for _, n := range a.brokers.Nodes {
		idle := a.brokers.idle[n]
		a.await(func() error {
			current, err := a.measure(n)
			errs := []error{err}
			for name, amount := range current {
				if isSelected(name) && amount > max(idle[name], 0) {
					errs = append(errs, fmt.Errorf("broker %s: %s is %v instead of %v", n.Name, name, amount, idle[name]))
				}
			}
			return errors.Join(errs...)
		})
	}
}

// deleteAll deletes all items of a collection of the REST API. field is the JSON key of an item's name.
func (a *app) deleteAll(collection, field string) {
	path := namespacePath + "/" + collection
	var list struct{ Items []map[string]any }
	a.mustRequest(http.MethodGet, path, nil, &list)
	for _, item := range list.Items {
		a.deleteResource(fmt.Sprint(path, "/", item[field]))
	}
}

// measure returns the current resources of a running broker.
func (a *app) measure(n *load.Node) (resources, error) {
	r := make(resources)
	var metrics, goroutines []byte
	if _, err := n.REST.Do(a.ctx, http.MethodGet, "/metrics", nil, &metrics); err != nil {
		return nil, err
	}
	if _, err := n.REST.Do(a.ctx, http.MethodGet, "/debug/pprof/goroutine?debug=1", nil, &goroutines); err != nil {
		return nil, err
	}
	r.addGoroutines(string(goroutines))
	return r, errors.Join(r.addGauges(metrics), r.addDescriptors(n.Process().PID))
}

// addGauges adds the watched series of a response in the Prometheus text format.
func (r resources) addGauges(metrics []byte) error {
	const allFrames, framesInRings = "felix_event_bytes_held", "felix_replay_ring_bytes"
	required := slices.Concat(clientGauges, stateGauges, []string{allFrames, framesInRings})
	for _, gauge := range required {
		if !bytes.Contains(metrics, []byte("\n"+gauge)) {
			return fmt.Errorf("the broker does not export the metric %s", gauge)
		}
	}
	const queuedFrames = "the memory of frames outside the rings"
	for sample := range load.Samples(metrics) {
		isIn := func(gauges []string) bool {
			return slices.Contains(gauges, sample.Series) || slices.Contains(gauges, sample.Name)
		}
		switch series, amount := sample.Series, sample.Value; {
		case series == allFrames:
			r[queuedFrames] += amount
		case series == framesInRings:
			r[queuedFrames] -= amount
		case series == internalGauge:
			r[userState] -= amount
		case isIn(stateGauges):
			r[userState] += amount
		case isIn(required):
			r[series] = amount
		}
	}
	return nil
}

var (
	stackCountPattern = regexp.MustCompile(`(?m)^(\d+) @`)
	// functionPattern matches the frames of a stack, except for the wrapper that WaitGroup.Go adds.
	functionPattern = regexp.MustCompile(`(?m)^#\t0x\w+\t(\S+)\+0x`)
)

// permanentGoroutines matches the goroutines that start on first use and then stay: the connections between brokers,
// the goroutine for each shard of a coordinator, and the resolvers of transactions.
var permanentGoroutines = regexp.MustCompile(
	`/replicate/peer\.|/tableset\.\(\*Set\[.*\]\)\.Run\.|\.runResolver\.`)

// addGoroutines counts the goroutines of a profile by their outermost function. It omits permanentGoroutines and the
// goroutines that serve the measurement.
func (r resources) addGoroutines(profile string) {
	for stack := range strings.SplitSeq(profile, "\n\n") {
		count := stackCountPattern.FindStringSubmatch(stack)
		frames := functionPattern.FindAllStringSubmatch(stack, -1)
		frames = slices.DeleteFunc(frames, func(f []string) bool { return strings.HasPrefix(f[1], "sync.") })
		isMeasurement := strings.Contains(stack, "runtime/pprof.") || strings.Contains(stack, "backgroundRead")
		if count == nil || len(frames) == 0 || isMeasurement {
			continue
		}
		if outermost := frames[len(frames)-1][1]; !permanentGoroutines.MatchString(outermost) {
			amount, _ := strconv.ParseFloat(count[1], 64) // the pattern admits only digits
			r["the number of goroutines in "+outermost] += amount
		}
	}
}

// addDescriptors counts the open descriptors of a process by kind. It omits the connections between brokers, and
// the files that still exist, because the log keeps some of its segments open.
func (r resources) addDescriptors(pid int) error {
	dir := fmt.Sprint("/proc/", pid)
	entries, err := os.ReadDir(filepath.Join(dir, "fd"))
	if err != nil {
		return err
	}
	sockets, err := os.ReadFile(filepath.Join(dir, "net", "tcp"))
	if err != nil {
		return err
	}
	isPeerSocket := make(map[string]bool)
	for line := range strings.Lines(string(sockets)) {
		const inodeColumn = 9 // see proc_net(5)
		if fields := strings.Fields(line); strings.Contains(line, fmt.Sprintf(":%04X ", load.PeerPort)) {
			isPeerSocket["socket:["+fields[inodeColumn]+"]"] = true
		}
	}
	files := make(map[string]int)
	for _, entry := range entries {
		target, err := os.Readlink(filepath.Join(dir, "fd", entry.Name()))
		kind, _, _ := strings.Cut(target, ":[")
		switch {
		case err != nil, isPeerSocket[target]: // An error means that the descriptor has been closed.
		case filepath.IsAbs(target) && !strings.HasSuffix(target, " (deleted)"):
			files[target]++
		default:
			r["the number of descriptors of "+kind]++
		}
	}
	for _, count := range files {
		const name = "the highest number of descriptors of one file"
		r[name] = max(r[name], float64(count))
	}
	return nil
}
