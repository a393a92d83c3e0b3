package load

import (
	"fmt"
	"math"
	"reflect"
	"slices"
)

// A Report is the result of a benchmark. In its embedded Metrics, counts are sums over the runs
// that were not discarded, and all other values are medians. Its JSON form is stable: keys are
// never omitted, and null means not measured.
type Report struct {
	Broker  string  `json:"broker"`
	Config  Config  `json:"config"`
	Machine Machine `json:"machine"`
	Metrics
	Runs []RunReport `json:"runs"`
}

// A RunReport is the result of a single run.
type RunReport struct {
	Discarded   bool    `json:"discarded"`   // the extra first run, which is excluded from the totals
	Interrupted bool    `json:"interrupted"` // the context was canceled before the run completed
	Seconds     float64 `json:"seconds"`     // length of the measured period
	CountedAt   string  `json:"counted_at"`  // source of acked_per_sec: "broker" or "generator"
	// why the results are invalid; empty for a valid run
	VoidReasons []string `json:"void_reasons"`
	Notes       []string `json:"notes"` // warnings that do not invalidate the run
	Metrics
}

// Metrics are the measurements of one run, or the aggregate of several runs. Nil pointers mean not
// measured.
type Metrics struct {
	Offered  int64 `json:"offered_msgs"`  // records passed to Publish
	Acked    int64 `json:"acked_msgs"`    // acknowledged or, without acks, counted by the broker
	Rejected int64 `json:"rejected_msgs"` // certainly not stored
	Unknown  int64 `json:"unknown_msgs"`  // may or may not have been stored
	// deliveries expected, summed over reading subscribers
	Expected   int64 `json:"expected_msgs"`
	Delivered  int64 `json:"delivered_msgs"` // deliveries received, excluding duplicates
	Duplicates int64 `json:"duplicate_msgs"` // deliveries of an offset that was already passed
	Gaps       int64 `json:"gap_msgs"`       // offsets that subscribers missed

	DeadLetters int64 `json:"dead_letter_msgs"` // Queue scenario: dead-lettered jobs
	Remaining   int64 `json:"left_msgs"`        // Queue scenario: jobs unfinished after the run

	// Void is true if a consistency check failed, which makes the results invalid.
	Void bool `json:"void"`

	AckedPerSec     float64  `json:"acked_per_sec"`
	DeliveredPerSec *float64 `json:"delivered_per_sec"`
	// 10^6 bytes/s; delivered if there are readers, else acked
	PayloadMBPerSec float64 `json:"payload_mb_per_sec"`

	Ack            *Latency `json:"ack_us"`             // from a batch's scheduled time to its ack
	AckUncorrected *Latency `json:"ack_us_uncorrected"` // from the call of Publish to the ack
	E2E            *Latency `json:"e2e_us"`             // from a record's scheduled time to its delivery
	E2EUncorrected *Latency `json:"e2e_us_uncorrected"`
	// Queue scenario: from receiving a job to the confirmation of its ack
	Finish *Latency `json:"finish_us"`

	BrokerCPUCores *float64 `json:"broker_cpu_cores"`
	ClientCPUCores *float64 `json:"client_cpu_cores"`
	// per million acked records
	BrokerCPUSecPerMillion *float64 `json:"broker_cpu_sec_per_million"`
	ClientCPUSecPerMillion *float64 `json:"client_cpu_sec_per_million"`
	BrokerRSSMB            *float64 `json:"broker_rss_mb"` // peak resident memory, in 10^6 bytes
	SyncsPerSec            *float64 `json:"syncs_per_sec"`
	RecordsPerSync         *float64 `json:"records_per_sync"`
	ZeroedGroupShare       *float64 `json:"zeroed_group_share"`
	PacketBytes            *float64 `json:"packet_bytes"` // mean UDP payload at the broker, both directions
	SocketMB               *float64 `json:"socket_mb"`    // receive buffer size of the broker's sockets
	// datagrams dropped because a receive buffer was full
	KernelDrops *float64 `json:"kernel_drops"`
}

// A Latency is a distribution in microseconds.
type Latency struct {
	Min   float64 `json:"min"`
	P50   float64 `json:"p50"`
	P90   float64 `json:"p90"`
	P99   float64 `json:"p99"`
	P999  float64 `json:"p999"`
	P9999 float64 `json:"p9999"`
	Max   float64 `json:"max"`
}

// Median aggregates the metrics of several runs. Counts are summed, and every other value is the
// median over the runs that measured it. The result is void if any run is void.
func Median(runs []Metrics) (all Metrics) {
	var values []reflect.Value
	for i := range runs {
		values = append(values, reflect.ValueOf(&runs[i]).Elem())
	}
	aggregate(reflect.ValueOf(&all).Elem(), values)
	return all
}

// aggregate combines values into out by the rules of Median, recursing into structs and pointers.
func aggregate(out reflect.Value, values []reflect.Value) {
	switch out.Kind() {
	case reflect.Struct:
		for i := range out.NumField() {
			var fields []reflect.Value
			for _, v := range values {
				fields = append(fields, v.Field(i))
			}
			aggregate(out.Field(i), fields)
		}
	case reflect.Pointer:
		var known []reflect.Value
		for _, v := range values {
			if !v.IsNil() {
				known = append(known, v.Elem())
			}
		}
		if len(known) > 0 {
			out.Set(reflect.New(out.Type().Elem()))
			aggregate(out.Elem(), known)
		}
	case reflect.Bool:
		for _, v := range values {
			out.SetBool(out.Bool() || v.Bool())
		}
	case reflect.Int64:
		for _, v := range values {
			out.SetInt(out.Int() + v.Int())
		}
	case reflect.Float64:
		var numbers []float64
		for _, v := range values {
			numbers = append(numbers, v.Float())
		}
		out.SetFloat(median(numbers))
	}
}

func median(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	sorted := slices.Sorted(slices.Values(values))
	middle := len(sorted) / 2
	if len(sorted)%2 == 1 {
		return sorted[middle]
	}
	return (sorted[middle-1] + sorted[middle]) / 2
}

// Benchmark formats the measured throughput, latency and CPU cost as one line of the Go benchmark
// format, which benchstat reads.
func (f *Metrics) Benchmark(name string) string {
	line := fmt.Sprintf("Benchmark%s 1 %.0f acked/s %.4g MB/s", name, f.AckedPerSec, f.PayloadMBPerSec)
	add := func(value *float64, unit string) {
		if value != nil {
			line += fmt.Sprintf(" %.4g %s", *value, unit)
		}
	}
	add(f.DeliveredPerSec, "delivered/s")
	if f.Ack != nil {
		add(&f.Ack.P50, "ack-p50-us")
		add(&f.Ack.P99, "ack-p99-us")
	}
	if f.E2E != nil {
		add(&f.E2E.P50, "e2e-p50-us")
		add(&f.E2E.P99, "e2e-p99-us")
	}
	add(f.BrokerCPUSecPerMillion, "broker-cpu-us/record")
	add(f.ClientCPUSecPerMillion, "client-cpu-us/record")
	return line + "\n"
}

// BenchmarkUnits is the header of a benchmark file. It declares to benchstat the units for which
// higher values are better.
const BenchmarkUnits = "Unit acked/s better=higher\nUnit delivered/s better=higher\nUnit MB/s better=higher\n"
