// Package results saves the measurements of the program compare, and renders them
// as Markdown tables and a chart. A [Timeline] does the same for a long run of the program swarm.
//
// A results file has one JSON object per line. A program appends each [Result] as soon as it is known,
// so an interruption loses only the current row. The last line of a row and system replaces earlier
// lines, so a row can be measured again without its peers.
package results

import (
	"encoding/json"
	"fmt"
	"os"
	"slices"
	"strings"

	"felix/perf/load"
)

// A Quantity names a measured value.
type Quantity string

// A quantity "per byte" is divided by the payload bytes, and one that concerns the disk also by the
// number of replicas. The other quantities are sums over all brokers.
const (
	Seconds           Quantity = "seconds"
	OfferedPerSec     Quantity = "offered_per_sec"
	RecordsPerSec     Quantity = "records_per_sec"
	MBPerSec          Quantity = "mb_per_sec"
	CPUMicros         Quantity = "cpu_us_per_record"
	PeakRSSMiB        Quantity = "peak_rss_mib"
	DiskMiB           Quantity = "disk_mib" // allocated at the end of the run
	DevicePerByte     Quantity = "device_per_byte"
	LateDevicePerByte Quantity = "late_device_per_byte" // in the last third of the run
	StoredPerByte     Quantity = "stored_per_byte"
	PaddedPerByte     Quantity = "padded_per_byte"   // felix's log with its framing and padding
	RecycledSegments  Quantity = "recycled_segments" // felix; 0 if retention has not yet freed a segment for reuse
	SentPerByte       Quantity = "sent_per_byte"
	ColdReadPerByte   Quantity = "cold_read_per_byte" // read from the device, per byte of the backlog
)

// Values holds the quantities that a run has measured.
type Values map[Quantity]float64

// A Result is the outcome of one workload on one system.
type Result struct {
	Row      string        `json:"row"`
	System   string        `json:"system"`
	Label    string        `json:"label,omitempty"` // describes the row
	Note     string        `json:"note,omitempty"`
	Problem  string        `json:"problem,omitempty"` // why the values cannot be taken at face value
	Values   Values        `json:"values"`
	Ack      *load.Latency `json:"ack_us,omitempty"`
	Delivery *load.Latency `json:"delivery_us,omitempty"`
	Commit   string        `json:"commit"`
	Machine  load.Machine  `json:"machine"`
}

// A Set holds the latest result of each row and system.
type Set []Result

// Read reads a results file.
func Read(file string) (Set, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var set Set
	for number, line := range slices.Collect(strings.Lines(string(text))) {
		var r Result
		if err := json.Unmarshal([]byte(line), &r); err != nil {
			return nil, fmt.Errorf("read %s, line %d: %w; remove that line", file, number+1, err)
		}
		set = slices.DeleteFunc(set, func(old Result) bool { return old.Row == r.Row && old.System == r.System })
		set = append(set, r)
	}
	return set, nil
}
