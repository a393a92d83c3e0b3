package health

import "math"

// Metrics are values of AllSeries, by name.
type Metrics map[string]float64

// A Series is a figure that the history keeps.
type Series struct {
	Name  string `json:"name"`
	Unit  string `json:"unit"` // "/s", "bytes/s", "bytes", "seconds", "share", or empty for a count
	Title string `json:"title"`

	merge func(a, b float64) float64 // of two brokers; nil for a figure that the judging broker makes
}

func sum(a, b float64) float64 { return a + b }

// AllSeries are the main figures of a cluster. The history file keeps them in this order.
var AllSeries = [30]Series{
	{"in", "/s", "Published", sum},
	{"out", "/s", "Delivered", sum},
	{"ack_p99", "seconds", "Acknowledged within, p99", math.Max},
	{"lag", "seconds", "Furthest behind", math.Max},
	{"in_bytes", "bytes/s", "Bytes published", sum},
	{"out_bytes", "bytes/s", "Bytes to subscriptions", sum},
	{"ack_p50", "seconds", "Acknowledged within, median", math.Max},
	{"rejected", "/s", "Publishes refused or dropped", sum},
	{"dropped", "/s", "Records dropped for slow subscribers", sum},
	{"waiting", "", "Publishes that wait for a slot", sum},
	{"lag_records", "", "Records not yet delivered", sum},
	{"dead_letters", "", "Dead letters", sum},
	{"clients", "", "Clients", sum},
	{"subscribers", "", "Subscribers", sum},
	{"stored", "bytes", "Stored, one copy", sum},
	{"disk_free", "bytes", "Free on the fullest disk", math.Min},
	{"disk_written", "bytes/s", "Written to disks", sum},
	{"syncs", "/s", "Syncs", sum},
	{"sync_p99", "seconds", "Sync, p99", math.Max},
	{"baseline_sync", "seconds", "Usual sync of this broker, p99", nil},
	{"memory", "bytes", "Memory held for clients", sum},
	{"resident", "bytes", "Resident memory", sum},
	{"cpus", "", "CPUs in use", sum},
	{"busiest_core", "share", "Busiest core", math.Max},
	{"starved", "share", "CPU stolen or throttled", math.Max},
	{"udp_drops", "/s", "Datagrams dropped", sum},
	{"fetched", "/s", "Records fetched for copies", nil},
	{"brokers", "", "Brokers up", nil},
	{"leaderless", "", "Lanes without a leader", nil},
	{"problems", "", "Problems", nil},
}

// merge merges the figures of another broker into f.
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
