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
	BrokerName string  `json:"broker"`
	Config     Config  `json:"config"`
	Machine    Machine `json:"machine"`
	Metrics
	Runs []RunReport `json:"runs"`
}

// A RunReport is the result of a single run.
type RunReport struct {
	Discarded           bool    `json:"discarded"`   // the extra first run, which is excluded from the totals
	Interrupted         bool    `json:"interrupted"` // the context was canceled before the run completed
	MeasuredSeconds     float64 `json:"seconds"`     // length of the measured period
	ThroughputCountedBy string  `json:"counted_at"`  // source of acked_per_sec: "broker" or "generator"
	// InvalidReasons lists the consistency checks that failed. It is empty for a valid run.
	InvalidReasons []string `json:"void_reasons"`
	Warnings       []string `json:"notes"` // warnings that do not invalidate the run
	Metrics
}

// Metrics are the measurements of one run, or the aggregate of several runs. Nil pointers mean not
// measured.
type Metrics struct {
	OfferedRecords        int64 `json:"offered_msgs"`  // records passed to Publish
	AckedRecords          int64 `json:"acked_msgs"`    // acknowledged or, without acks, counted by the broker
	RejectedRecords       int64 `json:"rejected_msgs"` // certainly not stored
	UnknownOutcomeRecords int64 `json:"unknown_msgs"`  // may or may not have been stored
	// ExpectedDeliveries is summed over all subscribers that read.
	ExpectedDeliveries  int64 `json:"expected_msgs"`
	DeliveredRecords    int64 `json:"delivered_msgs"` // deliveries received, excluding duplicates
	DuplicateDeliveries int64 `json:"duplicate_msgs"` // deliveries of an offset that was already passed
	MissedRecords       int64 `json:"gap_msgs"`       // offsets that subscribers missed

	DeadLetters    int64 `json:"dead_letter_msgs"` // ScenarioQueue: dead-lettered jobs
	UnfinishedJobs int64 `json:"left_msgs"`        // ScenarioQueue: jobs unfinished after the run

	// Invalid is true if a consistency check failed, which makes the results invalid.
	Invalid bool `json:"void"`

	AckedPerSec     float64  `json:"acked_per_sec"`
	DeliveredPerSec *float64 `json:"delivered_per_sec"`
	// PayloadMBPerSec is the payload throughput in 10^6 bytes per second. It counts delivered
	// records if the run has subscribers that read, and acknowledged records otherwise.
	PayloadMBPerSec float64 `json:"payload_mb_per_sec"`

	AckLatency                 *Latency `json:"ack_us"`             // from a batch's scheduled time to its ack
	UncorrectedAckLatency      *Latency `json:"ack_us_uncorrected"` // from the call of Publish to the ack
	EndToEndLatency            *Latency `json:"e2e_us"`             // from a record's scheduled time to its delivery
	UncorrectedEndToEndLatency *Latency `json:"e2e_us_uncorrected"`
	// JobAckLatency is the time from receiving a job until the broker confirms its ack. It is
	// measured only in ScenarioQueue.
	JobAckLatency *Latency `json:"finish_us"`

	BrokerCPUCores *float64 `json:"broker_cpu_cores"`
	ClientCPUCores *float64 `json:"client_cpu_cores"`
	// These two fields are the CPU time per acknowledged record.
	BrokerCPUMicrosPerRecord  *float64 `json:"broker_cpu_sec_per_million"`
	ClientCPUMicrosPerRecord  *float64 `json:"client_cpu_sec_per_million"`
	BrokerRSSMB               *float64 `json:"broker_rss_mb"` // peak resident memory, in 10^6 bytes
	SyncsPerSec               *float64 `json:"syncs_per_sec"`
	RecordsPerSync            *float64 `json:"records_per_sync"`
	PrezeroedCommitGroupRatio *float64 `json:"zeroed_group_share"`
	MeanPacketBytes           *float64 `json:"packet_bytes"` // mean UDP payload at the broker, both directions
	SocketBufferMB            *float64 `json:"socket_mb"`    // receive buffer size of the broker's sockets
	// KernelPacketDrops counts the datagrams that were dropped because a receive buffer was full.
	KernelPacketDrops *float64 `json:"kernel_drops"`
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

// AggregateMetrics combines the metrics of several runs. Counts are summed, and every other value
// is the median over the runs that measured it. The result is invalid if any run is invalid.
func AggregateMetrics(runs []Metrics) (all Metrics) {
	var values []reflect.Value
	for i := range runs {
		values = append(values, reflect.ValueOf(&runs[i]).Elem())
	}
	aggregate(reflect.ValueOf(&all).Elem(), values)
	return all
}

// aggregate combines the values by the rules of AggregateMetrics and stores the result in out. It
// recurses into structs and pointers.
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

// FormatBenchmarkLine formats the measured throughput, latency and CPU cost as one line of the Go
// benchmark format, which benchstat reads.
func (f *Metrics) FormatBenchmarkLine(name string) string {
	line := fmt.Sprintf("Benchmark%s 1 %.0f acked/s %.4g MB/s", name, f.AckedPerSec, f.PayloadMBPerSec)
	add := func(value *float64, unit string) {
		if value != nil {
			line += fmt.Sprintf(" %.4g %s", *value, unit)
		}
	}
	add(f.DeliveredPerSec, "delivered/s")
	if f.AckLatency != nil {
		add(&f.AckLatency.P50, "ack-p50-us")
		add(&f.AckLatency.P99, "ack-p99-us")
	}
	if f.EndToEndLatency != nil {
		add(&f.EndToEndLatency.P50, "e2e-p50-us")
		add(&f.EndToEndLatency.P99, "e2e-p99-us")
	}
	add(f.BrokerCPUMicrosPerRecord, "broker-cpu-us/record")
	add(f.ClientCPUMicrosPerRecord, "client-cpu-us/record")
	return line + "\n"
}

// BenchstatUnitsHeader is the header of a benchmark file. It declares to benchstat the units for
// which higher values are better.
const BenchstatUnitsHeader = "Unit acked/s better=higher\nUnit delivered/s better=higher\nUnit MB/s better=higher\n"
