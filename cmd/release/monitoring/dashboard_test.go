package monitoring

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/grafana/grafana-foundation-sdk/go/common"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/grafana/grafana-foundation-sdk/go/timeseries"
	"github.com/grafana/grafana-foundation-sdk/go/units"

	"felix/broker/health"
)

// A panel is a graph of one query.
type panel struct{ title, unit, legend, query string }

const (
	brokerLegend = "{{instance}}"
	streamLegend = "{{tenant}}/{{namespace}}/{{stream}}"
	groupLegend  = streamLegend + " {{group}}"
)

// dashboardRows lists the dashboard's rows: problems first, then the symptoms that users notice,
// then their causes.
var dashboardRows = []struct {
	title  string
	panels []panel
}{
	{"Problems: run felix doctor for the remediation", []panel{
		{"Act now", units.Short, "{{code}}", activeProblemsQuery(health.SeverityActNow)},
		{"Soon", units.Short, "{{code}}", activeProblemsQuery(health.SeveritySoon)},
		{"Brokers up", units.Short, "brokers", `sum(up{job="$job"})`},
	}},
	{"Traffic", []panel{
		{"Records published", units.CountsPerSecond, brokerLegend, perBrokerRateQuery("felix_publish_records_total")},
		{"Records to subscriptions", units.CountsPerSecond, brokerLegend, perBrokerRateQuery("felix_event_records_sent_total")},
		{"Records to groups", units.CountsPerSecond, brokerLegend, perBrokerRateQuery("felix_group_records_total")},
		{"Publishes rejected or dropped", units.CountsPerSecond, brokerLegend,
			perBrokerRateQuery("felix_publish_requests_total", `result=~"error|dropped"`)},
		{"Records dropped for slow subscribers", units.CountsPerSecond, brokerLegend,
			perBrokerRateQuery("felix_sub_records_dropped_total")},
		{"New dead letters", units.CountsPerSecond, brokerLegend, perBrokerRateQuery("felix_group_dead_letters_total")},
	}},
	{"Streams: top ten", []panel{
		{"Ack latency, p99", units.Seconds, streamLegend, topStreamsQuery("max", "felix_stream_ack_p99_seconds")},
		{"Maximum lag", units.Seconds, streamLegend, topStreamsQuery("max", "felix_stream_lag_seconds")},
		{"Stored, one replica", units.BytesIEC, streamLegend, topStreamsQuery("sum", "felix_stream_stored_bytes")},
		{"Records in", units.CountsPerSecond, streamLegend, topStreamsQuery("sum", "felix_stream_in_records_per_second")},
		{"Records out", units.CountsPerSecond, streamLegend, topStreamsQuery("sum", "felix_stream_out_records_per_second")},
		{"Bytes in", units.BytesPerSecondIEC, streamLegend, topStreamsQuery("sum", "felix_stream_in_bytes_per_second")},
	}},
	{"Consumer groups: top ten", []panel{
		{"Lag in records", units.Short, groupLegend, topGroupsQuery("felix_group_lag")},
		{"Completions", units.CountsPerSecond, groupLegend, topGroupRatesQuery("felix_group_completed_total")},
		{"Failures", units.CountsPerSecond, groupLegend, topGroupRatesQuery("felix_group_failed_total")},
		{"Delayed records", units.Short, groupLegend, topGroupsQuery("felix_group_delayed")},
		{"Records blocked by key", units.Short, groupLegend, topGroupsQuery("felix_group_key_blocked")},
	}},
	{"Brokers", []panel{
		{"Disk free", units.BytesIEC, brokerLegend, metricSelector("felix_disk_free_bytes")},
		{"Disk full in, up to a week", units.Seconds, brokerLegend,
			"clamp_max(" + metricSelector("felix_disk_full_in_seconds") + ", 7 * 86400)"},
		{"Sync, p99", units.Seconds, brokerLegend,
			"histogram_quantile(0.99, " + perBrokerRateQuery("felix_storage_sync_duration_seconds_bucket") + ")"},
		{"Busiest core", units.PercentUnit, brokerLegend, "max by (instance) (" + metricSelector("felix_core_load_ratio") + ")"},
		{"CPUs in use", units.Short, brokerLegend, perBrokerRateQuery("process_cpu_seconds_total")},
		{"Memory budget used", units.PercentUnit, brokerLegend,
			metricSelector("felix_memory_held_bytes") + " / " + metricSelector("felix_memory_budget_bytes")},
		{"Clients", units.Short, brokerLegend, metricSelector("felix_quic_connections")},
		{"Datagrams dropped", units.CountsPerSecond, brokerLegend, perBrokerRateQuery("felix_udp_kernel_drops_total")},
		{"Certificate expires in", units.Seconds, brokerLegend,
			metricSelector("felix_certificate_expires_timestamp_seconds") + " - time()"},
	}},
	{"Storage", []panel{
		{"Live", units.BytesIEC, brokerLegend, perBrokerSumQuery("felix_storage_live_bytes")},
		{"Reclaimable", units.BytesIEC, brokerLegend, perBrokerSumQuery("felix_storage_reclaimable_bytes")},
		{"Reserved", units.BytesIEC, brokerLegend, perBrokerSumQuery("felix_storage_reserved_bytes")},
		{"Read by defragmentation", units.BytesPerSecondIEC, brokerLegend,
			perBrokerRateQuery("felix_storage_compaction_read_bytes_total")},
		{"Written by defragmentation", units.BytesPerSecondIEC, brokerLegend,
			perBrokerRateQuery("felix_storage_compaction_written_bytes_total")},
		{"Index rebuilds", units.CountsPerSecond, brokerLegend, perBrokerRateQuery("felix_storage_index_rebuilds_total")},
	}},
	{"Object storage: empty without a store", []panel{
		{"Age of the backup, up to a day", units.Seconds, brokerLegend, "clamp_max(" + metricSelector("felix_backup_age_seconds") + ", 86400)"},
		{"Awaiting upload", units.BytesIEC, brokerLegend, metricSelector("felix_tier_pending_bytes")},
		{"Failed requests", units.CountsPerSecond, brokerLegend, perBrokerRateQuery("felix_bucket_request_failures_total")},
	}},
	{"Cluster: empty for a standalone broker", []panel{
		{"Lanes led", units.Short, "{{node}}", "max by (node) (" + metricSelector("felix_cluster_node_led_lanes") + ")"},
		{"Unhealthy lanes", units.Short, "{{health}}",
			"sum by (health) (max by (lane, health) (" + metricSelector("felix_cluster_lane_unhealthy") + "))"},
		{"Fetched for replicas", units.BytesPerSecondIEC, brokerLegend, perBrokerRateQuery("felix_cluster_fetched_bytes_total")},
	}},
}

// metricSelector returns a selector for a metric of the selected cluster.
func metricSelector(metric string, matchers ...string) string {
	return metric + "{" + strings.Join(append(matchers, `job="$job"`), ", ") + "}"
}

// perBrokerRateQuery returns a query for the per-broker rate of a counter. It preserves the label
// "le", so it also works for histogram buckets.
func perBrokerRateQuery(counter string, matchers ...string) string {
	return "sum by (instance, le) (rate(" + metricSelector(counter, matchers...) + "[$__rate_interval]))"
}

// perBrokerSumQuery returns a query for the sum of a gauge over each broker's lanes.
func perBrokerSumQuery(gauge string) string {
	return "sum by (instance) (" + metricSelector(gauge) + ")"
}

// topStreamsQuery returns a query for the ten streams with the highest value of a metric.
// aggregation is the PromQL operator, such as "sum", that combines the values of the brokers. The
// query restores the label "namespace", which Prometheus renames if the target has a label of the
// same name.
func topStreamsQuery(aggregation, metric string) string {
	return fmt.Sprintf(`topk(10, %s by (tenant, namespace, stream) (`+
		`label_replace(%s, "namespace", "$1", "exported_namespace", "(.+)")))`, aggregation, metricSelector(metric))
}

// topGroupsQuery is like topStreamsQuery for the sum of a metric over the shards of each consumer group.
func topGroupsQuery(metric string) string {
	return strings.Replace(topStreamsQuery("sum", metric), "stream)", "stream, group)", 1)
}

// topGroupRatesQuery is like topGroupsQuery for the rate of a counter.
func topGroupRatesQuery(counter string) string {
	selector := metricSelector(counter)
	return strings.Replace(topGroupsQuery(counter), selector, "rate("+selector+"[$__rate_interval])", 1)
}

// activeProblemsQuery returns a query with one series per active problem code, or a single series
// at 0 if there is no problem. An empty result means that no broker is reachable.
func activeProblemsQuery(severity health.Severity) string {
	return fmt.Sprintf(`max by (code) (%s) > 0 or on () label_replace(max(%[1]s), "code", "none", "", "")`,
		metricSelector("felix_problem", fmt.Sprintf("severity=%q", severity)))
}

// generateDashboard returns the content of dashboard.json.
func generateDashboard() ([]byte, error) {
	source := common.DataSourceRef{Type: new("prometheus"), Uid: new("${datasource}")}
	//lint:ignore SA1019 older Grafana versions read only the classic schema
	board := dashboard.NewDashboardBuilder("felix")
	board.Uid("felix").Time("now-1h", "now").Refresh("30s").Tooltip(dashboard.DashboardCursorSyncCrosshair).
		WithVariable(dashboard.NewDatasourceVariableBuilder("datasource").Type("prometheus")).
		WithVariable(dashboard.NewQueryVariableBuilder("job").Label("cluster").Datasource(source).
			Query(dashboard.StringOrMap{String: new("label_values(felix_ready_state, job)")}).
			Refresh(dashboard.VariableRefreshOnTimeRangeChanged))
	legend := common.NewVizLegendOptionsBuilder().ShowLegend(true).
		DisplayMode(common.LegendDisplayModeList).Placement(common.LegendPlacementBottom)
	tooltip := common.NewVizTooltipOptionsBuilder().Mode(common.TooltipDisplayModeMulti).Sort(common.SortOrderDescending)
	id := uint32(0)
	for _, row := range dashboardRows {
		id++
		board.WithRow(dashboard.NewRowBuilder(row.title).Id(id))
		for _, p := range row.panels {
			id++
			board.WithPanel(timeseries.NewPanelBuilder().Id(id).Title(p.title).Unit(p.unit).Min(0).Span(8).Height(7).
				Legend(legend).Tooltip(tooltip).Datasource(source).
				WithTarget(prometheus.NewDataqueryBuilder().RefId("A").Expr(p.query).LegendFormat(p.legend)))
		}
	}
	built, err := board.Build()
	if err != nil {
		return nil, err
	}
	text, err := json.MarshalIndent(built, "", " ")
	return append(text, '\n'), err
}
