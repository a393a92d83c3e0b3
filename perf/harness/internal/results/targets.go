package results

import (
	"fmt"
	"math"
	"strings"
)

// A reading is one value of a result. The value is NaN if it was not measured.
type reading struct {
	value   float64
	problem string
}

func (s Set) reading(row, system string, q Quantity) reading {
	for _, r := range s {
		if r.Row == row && r.System == system {
			return reading{r.value(q), r.Problem}
		}
	}
	return reading{value: math.NaN()}
}

func (f reading) String() string {
	if f.problem != "" {
		return formatValue(f.value) + " (" + Result{Problem: f.problem}.remarks() + ")"
	}
	return formatValue(f.value)
}

// verdict says whether a target is met. A missing reading or a reading with a problem decides nothing.
func verdict(met bool, values ...reading) string {
	for _, f := range values {
		if math.IsNaN(f.value) || f.problem != "" {
			return "**no valid result**"
		}
	}
	if met {
		return "met"
	}
	return "**missed**"
}

// targetTable compares the results with the targets of the data path.
func (s Set) targetTable() string {
	text := formatHeader("Targets", "Case", "felix", "Compared with", "Target", "Result")
	addLimit := func(label, row string, q Quantity, limit float64) {
		var peers []string
		for _, r := range s.group(row) {
			if strings.HasPrefix(r.System, "kafka") {
				peers = append(peers, fmt.Sprintf("%s: %v", systemLabels[r.System], s.reading(row, r.System, q)))
			}
		}
		got := s.reading(row, "felix", q)
		text += formatLine(label, got.String(), strings.Join(peers, "; "), fmt.Sprint("at most ", limit),
			verdict(got.value <= limit, got))
	}
	const atMost, atLeast = "at most", "at least"
	addRatio := func(label string, got reading, peerName string, peer reading, direction string, limit float64) {
		ratio := got.value / peer.value
		met := direction == atMost && ratio <= limit || direction == atLeast && ratio >= limit
		result := verdict(met, got, peer)
		if !math.IsNaN(ratio) {
			result = fmt.Sprintf("%.2f×, %s", ratio, result)
		}
		text += formatLine(label, got.String(), peerName+": "+peer.String(),
			fmt.Sprintf("%s %v×", direction, limit), result)
	}
	addKafkaRatio := func(label, row string, q Quantity, direction string, limit float64) {
		addRatio(label, s.reading(row, "felix", q), "Kafka", s.reading(row, "kafka", q), direction, limit)
	}
	rate := func(row, system string) reading { return s.reading(row, system, RecordsPerSec) }

	addKafkaRatio("JSON logs with zstd: stored bytes", "zstd", StoredPerByte, atMost, 1.15)
	text += formatLine("The same with the log's framing and padding",
		s.reading("zstd", "felix", PaddedPerByte).String(), "", "", "")
	addKafkaRatio("JSON logs with zstd: sent bytes", "zstd", SentPerByte, atMost, 1.15)
	addLimit("Device bytes at 20 MB/s while the log grows", "growing", DevicePerByte, 1.7)
	addLimit("The same once retention is running", "steady/1/random", LateDevicePerByte, 1.3)
	addLimit("The same for each of three replicas, at 10 MB/s", "steady/3/random", LateDevicePerByte, 1.8)
	addLimit("Peak RSS in 20 s of producing with no consumer, MiB", "no-consumer", PeakRSSMiB, 200)
	addLimit("Disk space of an empty broker with 32 cores, MiB", "empty", DiskMiB, 100)
	addLimit("Bytes sent to a consumer of 1,000 partitions", "partitions", SentPerByte, 1.1)
	for _, size := range []struct {
		text  string
		bytes float64
	}{{"256 B", 256}, {"4 KiB", 4096}} {
		row := "Produce without fsync, " + size.text
		addKafkaRatio(row+", records/s", row, RecordsPerSec, atLeast, 1.1)
		row = "Produce with fsync, " + size.text
		addKafkaRatio(row+", records/s", row, RecordsPerSec, atLeast, 2)
		written := rate(row, "felix")
		written.value *= size.bytes / 1e6
		addRatio("Alternatively, the same in MB/s", written, "fio", s.reading("fio", "fio", MBPerSec), atLeast, 0.9)
	}
	addRatio("Native batches of 64 × 4 KiB, synced later, records/s", rate("large-batches", "felix"),
		"NATS", rate("large-batches", "nats"), atLeast, 1.2)
	addRatio("Work queue on three brokers, jobs/s", rate("queue/3", "felix"),
		"one broker", rate("queue/1", "felix"), atLeast, 0.45)
	return text + "\n"
}
