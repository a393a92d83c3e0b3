package health

import "math"

// Metrics maps the names in AllSeries to their values.
type Metrics map[string]float64

// A Series describes a metric that the history records.
type Series struct {
	Name string `json:"name"`
	// Unit is "/s", "bytes/s", "bytes", "seconds" or "share" (a fraction from 0 to 1). It is empty
	// for a count.
	Unit  string `json:"unit"`
	Title string `json:"title"`

	// merge combines the values of two brokers. It is nil if the series is computed by the
	// evaluating broker instead.
	merge func(a, b float64) float64
}

func sum(a, b float64) float64 { return a + b }

// AllSeries lists the main metrics of a cluster. Their order is part of the history file format.
var AllSeries = [30]Series{
	{"in", "/s", "Published", sum},
	{"out", "/s", "Delivered", sum},
	{"ack_p99", "seconds", "Ack latency, p99", math.Max},
	{"lag", "seconds", "Maximum lag", math.Max},
	{"in_bytes", "bytes/s", "Bytes published", sum},
	{"out_bytes", "bytes/s", "Bytes to subscriptions", sum},
	{"ack_p50", "seconds", "Ack latency, median", math.Max},
	{"rejected", "/s", "Publishes rejected or dropped", sum},
	{"dropped", "/s", "Records dropped for slow subscribers", sum},
	{"waiting", "", "Publishes waiting for a slot", sum},
	{"lag_records", "", "Records not yet delivered", sum},
	{"dead_letters", "", "Dead letters", sum},
	{"clients", "", "Clients", sum},
	{"subscribers", "", "Subscribers", sum},
	{"stored", "bytes", "Stored, one replica", sum},
	{"disk_free", "bytes", "Free on the fullest disk", math.Min},
	{"disk_written", "bytes/s", "Written to disks", sum},
	{"syncs", "/s", "Syncs", sum},
	{"sync_p99", "seconds", "Sync, p99", math.Max},
	{"baseline_sync", "seconds", "Baseline sync of this broker, p99", nil},
	{"memory", "bytes", "Memory held for clients", sum},
	{"resident", "bytes", "Resident memory", sum},
	{"cpus", "", "CPUs in use", sum},
	{"busiest_core", "share", "Busiest core", math.Max},
	{"starved", "share", "CPU stolen or throttled", math.Max},
	{"udp_drops", "/s", "Datagrams dropped", sum},
	{"fetched", "/s", "Records fetched for replicas", nil},
	{"brokers", "", "Brokers up", nil},
	{"leaderless", "", "Lanes without a leader", nil},
	{"problems", "", "Problems", nil},
}

// merge combines the metrics of another broker into f.
func (f Metrics) merge(other Metrics) {
	for _, s := range AllSeries {
		value, measured := other[s.Name]
		if !measured || s.merge == nil {
			continue
		}
		if have, ok := f[s.Name]; ok {
			value = s.merge(have, value)
		}
		f[s.Name] = value
	}
}
