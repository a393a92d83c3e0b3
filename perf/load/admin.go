package load

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/broker/api"
)

const createStreamTimeout = 10 * time.Second

var errForbidden = errors.New("permission denied")

// AdminRequest sends a request to the broker's REST API and returns the response body. A non-nil
// body is sent as JSON. The error wraps ErrNoStream if the broker responds with the code not_found.
func (f Felix) AdminRequest(ctx context.Context, method, path string, body any) (response []byte, err error) {
	_, err = f.adminClient().Do(ctx, method, path, body, &response)
	rejection, ok := errors.AsType[*api.Error](err)
	if !ok {
		return response, err
	}
	err = fmt.Errorf("admin listener returned status %d for %s %s: %w", rejection.Status, method, path, err)
	switch rejection.Code {
	case api.CodeForbidden:
		err = fmt.Errorf("%w: %w", errForbidden, err)
	case api.CodeNotFound:
		err = fmt.Errorf("%w: %w", ErrNoStream, err)
	}
	return nil, err
}

// adminClient returns a REST client for f.AdminAddr. The client closes its connection after each
// request.
func (f Felix) adminClient() *api.Client {
	c := &api.Client{BaseURL: f.AdminAddr, Token: f.AdminToken, Transport: f.AdminTransport, DisableKeepAlives: true}
	c.AllowInsecureHTTP = f.AllowInsecureHTTP
	if !strings.Contains(c.BaseURL, "://") {
		c.BaseURL = "http://" + c.BaseURL
	}
	if c.Token == nil {
		c.Token = api.StaticToken(f.Token)
	}
	return c
}

// CreateStream creates the stream or cache that c describes. It also creates the tenant and the
// namespace if they do not exist.
func (f Felix) CreateStream(ctx context.Context, name string, c Config) error {
	f = f.withDefaultNames()
	ctx, cancel := context.WithTimeout(ctx, createStreamTimeout)
	defer cancel()
	kind := c.Scenario.resourceKind()
	stream := map[string]any{kind: name, "shards": c.Shards, "durable": c.Durability != InMemory}
	switch {
	case c.Durability != InMemory:
		stream["fsync_mode"] = string(c.Durability)
	case kind == "cache":
	case c.SlowSubscribers > 0:
		stream["on_slow"] = "drop_new"
	default: // Slow subscribers apply backpressure, so no record is lost.
		stream["on_slow"] = "block"
	}
	if c.MessageIDs {
		stream["dedup_window_seconds"] = 2
	}
	tenant := api.TenantPath(f.Tenant)
	for _, step := range []struct {
		path string
		body any
	}{
		{"/v1/tenants", map[string]string{"tenant_id": f.Tenant}},
		{tenant + "/namespaces", map[string]string{"namespace": f.Namespace}},
		{f.collectionPath(kind), stream},
	} {
		// A caller without permission to create the tenant or namespace may still have access to an
		// existing one, so that error is ignored.
		_, err := f.AdminRequest(ctx, http.MethodPost, step.path, step.body)
		if err != nil && (step.path == f.collectionPath(kind) || !errors.Is(err, errForbidden)) {
			return err
		}
	}
	return nil
}

func (f Felix) deleteResource(ctx context.Context, kind, name string) error {
	var body any
	if kind == "cache" {
		body = api.CacheDeletion{Cache: name}
	}
	_, err := f.AdminRequest(ctx, http.MethodDelete, f.collectionPath(kind)+"/"+url.PathEscape(name), body)
	return err
}

// resourceKind returns the type of resource that a run creates: "stream" or "cache".
func (s Scenario) resourceKind() string {
	if s.UsesCache() {
		return "cache"
	}
	return "stream"
}

// collectionPath returns the REST path of the namespace's streams or caches.
func (f Felix) collectionPath(kind string) string {
	return api.NamespacePath(f.Tenant, f.Namespace) + "/" + kind + "s"
}

// countersByMetricName maps the names of the broker's Prometheus metrics to counter names. Series
// that map to the same counter, such as the series of different cores and lanes, are summed.
var countersByMetricName = map[string]CounterName{
	"process_start_time_seconds":             ProcessStartTime,
	"process_cpu_seconds_total":              CPUSeconds,
	"process_resident_memory_bytes":          RSSBytes,
	"felix_publish_records_total":            AppendedRecords,
	"felix_cache_requests_total":             AppendedRecords,
	"felix_storage_sync_batch_appends_count": DiskSyncs,
	"felix_storage_groups_total":             CommitGroups,
	"felix_storage_groups_zeroed_total":      PrezeroedCommitGroups,
	"felix_udp_packets_received_total":       Packets,
	"felix_udp_packets_sent_total":           Packets,
	"felix_udp_bytes_received_total":         PacketBytes,
	"felix_udp_bytes_sent_total":             PacketBytes,
	"felix_udp_kernel_drops_total":           KernelPacketDrops,
	"felix_udp_read_buffer_bytes":            SocketBufferBytes,
}

// A Sample is one line of the Prometheus text format.
type Sample struct {
	Name, Series string // Series is the name with its labels
	Value        float64
}

// Samples parses the Prometheus text format. It skips comments and malformed lines.
func Samples(text []byte) iter.Seq[Sample] {
	return func(yield func(Sample) bool) {
		for line := range strings.SplitSeq(string(text), "\n") {
			series, number, ok := strings.CutLast(line, " ")
			if !ok || line[0] == '#' {
				continue
			}
			name, _, _ := strings.Cut(series, "{")
			value, err := strconv.ParseFloat(number, 64)
			if err == nil && !yield(Sample{name, series, value}) {
				return
			}
		}
	}
}

// SumMetrics fetches the metrics of the brokers, and sums them by name over all labels and brokers.
func SumMetrics(ctx context.Context, brokers ...*api.Client) (map[string]int64, error) {
	sums := make(map[string]int64)
	for _, b := range brokers {
		var text []byte
		if _, err := b.Do(ctx, http.MethodGet, "/metrics", nil, &text); err != nil {
			return nil, err
		}
		for sample := range Samples(text) {
			sums[sample.Name] += int64(sample.Value)
		}
	}
	return sums, nil
}

// parseMetrics extracts Counters from the Prometheus text format. It skips unknown metrics.
func parseMetrics(text []byte) Counters {
	c := Counters{}
	for sample := range Samples(text) {
		if counter, ok := countersByMetricName[sample.Name]; ok {
			c[counter] += sample.Value
		}
	}
	if bytes.Count(text, []byte("\nfelix_cluster_node_up{")) > 1 {
		delete(c, AppendedRecords) // In a cluster, other nodes append some of the records.
	}
	return c
}

// CollectProfiles collects the broker's CPU, allocation, mutex and block profiles concurrently, and
// blocks for the given duration (at least one second). It writes them to dir as cpu.pprof,
// allocs.pprof, mutex.pprof and block.pprof. The mutex and block profiles are empty unless they
// were enabled when the broker started.
func (f Felix) CollectProfiles(ctx context.Context, dir string, duration time.Duration) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	names := map[string]string{"cpu": "profile", "allocs": "allocs", "mutex": "mutex", "block": "block"}
	var requests errgroup.Group
	for name, path := range names {
		requests.Go(func() error {
			path := fmt.Sprintf("/debug/pprof/%s?seconds=%d", path, max(int(duration.Seconds()), 1))
			profile, err := f.AdminRequest(ctx, http.MethodGet, path, nil)
			if err != nil {
				return err
			}
			return os.WriteFile(filepath.Join(dir, name+".pprof"), profile, 0o644)
		})
	}
	return requests.Wait()
}
