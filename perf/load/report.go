package load

import (
	"fmt"
	"math"
	"reflect"
	"slices"
)

// A Report is the outcome. Its JSON is stable: keys are never left out, and null is what was not measured. Counts are
// sums over the runs that count, everything else medians of them.
type Report struct {
	Broker  string  `json:"broker"`
	Config  Config  `json:"config"`
	Machine Machine `json:"machine"`
	Metrics
	Runs []RunReport `json:"runs"`
}

// A RunReport is one run.
type RunReport struct {
	Discarded   bool     `json:"discarded"`    // the run on a fresh process, which does not count
	Interrupted bool     `json:"interrupted"`  // it was cut short
	Seconds     float64  `json:"seconds"`      // measured time
	CountedAt   string   `json:"counted_at"`   // where acked_per_sec was counted: broker or generator
	VoidReasons []string `json:"void_reasons"` // why the figures mean nothing; empty when they do
	Notes       []string `json:"notes"`        // what a reader should know
	Metrics
}

// Metrics are the numbers of a run or of several.
type Metrics struct {
	Offered    int64 `json:"offered_msgs"`   // handed to Publish
	Acked      int64 `json:"acked_msgs"`     // acknowledged; without acks counted by the broker
	Rejected   int64 `json:"refused_msgs"`   // known not to be taken
	Unknown    int64 `json:"unknown_msgs"`   // may have been taken
	Expected   int64 `json:"expected_msgs"`  // to be received, all reading subscribers together
	Delivered  int64 `json:"delivered_msgs"` // received, each once per subscriber
	Duplicates int64 `json:"duplicate_msgs"` // received again
	Gaps       int64 `json:"gap_msgs"`       // left out, by offset

	DeadLetters int64 `json:"dead_letter_msgs"` // of a queue
	Remaining   int64 `json:"left_msgs"`        // of a queue: not finished in the end

	Void bool `json:"void"`

	AckedPerSec     float64  `json:"acked_per_sec"`
	DeliveredPerSec *float64 `json:"delivered_per_sec"`
	PayloadMBPerSec float64  `json:"payload_mb_per_sec"` // 10^6 bytes, of delivered records where somebody reads

	Ack            *Latency `json:"ack_us"`             // from when a batch was due to its answer
	AckUncorrected *Latency `json:"ack_us_uncorrected"` // from the call of Publish
	E2E            *Latency `json:"e2e_us"`             // from when a record was due to its arrival
	E2EUncorrected *Latency `json:"e2e_us_uncorrected"`
	Finish         *Latency `json:"finish_us"` // of a queue: from when a worker got a job to the answer to its ack

	BrokerCPUCores         *float64 `json:"broker_cpu_cores"`
	ClientCPUCores         *float64 `json:"client_cpu_cores"`
	BrokerCPUSecPerMillion *float64 `json:"broker_cpu_sec_per_million"` // acked records
	ClientCPUSecPerMillion *float64 `json:"client_cpu_sec_per_million"`
	BrokerRSSMB            *float64 `json:"broker_rss_mb"` // 10^6 bytes, the most seen
	SyncsPerSec            *float64 `json:"syncs_per_sec"`
	RecordsPerSync         *float64 `json:"records_per_sync"`
	ZeroedGroupShare       *float64 `json:"zeroed_group_share"`
	PacketBytes            *float64 `json:"packet_bytes"` // mean UDP payload at the broker, both directions
	SocketMB               *float64 `json:"socket_mb"`    // receive buffer of the broker's sockets
	KernelDrops            *float64 `json:"kernel_drops"` // datagrams that the broker's sockets had no room for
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

// Median joins the figures of several runs: counts are sums, everything else is the median of the runs that have it.
// One void run makes all of it void.
func Median(runs []Metrics) (all Metrics) {
	var values []reflect.Value
	for i := range runs {
		values = append(values, reflect.ValueOf(&runs[i]).Elem())
	}
	aggregate(reflect.ValueOf(&all).Elem(), values)
	return all
}

// aggregate sets out, which may be a struct, to what Median says of values.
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

// Benchmark is a line of Go's benchmark format, which benchstat reads, with the rates, medians and costs that are
// known.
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

// BenchmarkUnits tells benchstat which of the units are better when they are higher.
const BenchmarkUnits = "Unit acked/s better=higher\nUnit delivered/s better=higher\nUnit MB/s better=higher\n"
