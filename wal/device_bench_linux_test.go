package wal

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"felix/wal/record"
)

// BenchmarkDeviceBytes reports the bytes that the device writes per payload byte, by source. "other" is
// the file system's journal, the index files and the END file. TMPDIR must be on a device that nothing else
// writes to. One iteration writes 48 MiB, so -benchtime 1x suffices.
//
// The result does not depend on the machine's speed: groups vary by one block around a fixed size, and the
// lane's clock advances with the bytes written.
func BenchmarkDeviceBytes(b *testing.B) {
	for _, log := range []string{"growing", "retention"} {
		for _, kib := range []int{5, 10, 18, 24, 64} {
			b.Run(fmt.Sprintf("%s/%dKiB", log, kib), func(b *testing.B) {
				benchDeviceBytes(b, kib<<10, log == "retention")
			})
		}
	}
}

func benchDeviceBytes(b *testing.B, groupBytes int, hasRetention bool) {
	// This is a lane that receives 1.6 MiB/s and retains 256 MiB, at a scale of 1 to 16.
	const (
		segmentBytes  = DefaultSegmentBytes / 16
		bytesPerSec   = segmentBytes / 40
		retainedBytes = 4 * segmentBytes
	)
	var payloadBytes atomic.Int64
	start := time.Now()
	dir := b.TempDir()
	r := openTestOwner(b, dir, Options{
		SegmentBytes: segmentBytes, ZeroAheadBytes: segmentBytes / 2,
		Now: func() time.Time { return start.Add(time.Duration(payloadBytes.Load()) * (time.Second / bytesPerSec)) },
	})
	defer r.close()
	write := func(bytes int64) {
		for goal := payloadBytes.Load() + bytes; payloadBytes.Load() < goal; {
			end := int(r.lane.firstShardEnd())
			if first := end - retainedBytes/groupBytes; hasRetention && first > 0 && end%16 == 0 {
				_ = r.lane.SetStart(1, record.Offset(first), OnCommit, 0) // the next trim makes up for a failure
			}
			size := groupBytes - blockSize/2 + end*997%blockSize
			r.publish(1, 1, size, OnCommit)
			payloadBytes.Add(int64(size))
		}
	}
	write(2 * retainedBytes)
	deviceBefore := deviceWrittenBytes(b, dir)
	payloadBefore := payloadBytes.Load()
	before := r.lane.StatsOffCore()
	for b.Loop() {
		write(3 * retainedBytes)
	}
	device := deviceWrittenBytes(b, dir) - deviceBefore
	after := r.lane.StatsOffCore()
	report := func(source string, bytes uint64) float64 {
		ratio := float64(bytes) / float64(payloadBytes.Load()-payloadBefore)
		b.ReportMetric(ratio, source)
		return ratio
	}
	other := report("device", device)
	other -= report("log", after.LogBytes-before.LogBytes)
	other -= report("zeros", after.ZeroedBytes-before.ZeroedBytes)
	other -= report("defragmentation", after.DefragWrittenBytes-before.DefragWrittenBytes)
	b.ReportMetric(other, "other")
}

// deviceWrittenBytes flushes the file system of dir, and returns the bytes that its device has written.
func deviceWrittenBytes(b *testing.B, dir string) uint64 {
	must := func(err error) {
		if err != nil {
			b.Fatal(err)
		}
	}
	f, err := os.Open(dir)
	must(err)
	defer f.Close()
	must(unix.Syncfs(int(f.Fd())))
	var stat unix.Stat_t
	must(unix.Stat(dir, &stat))
	text, err := os.ReadFile(fmt.Sprintf("/sys/dev/block/%d:%d/stat", unix.Major(stat.Dev), unix.Minor(stat.Dev)))
	if err != nil {
		b.Skipf("%s is not on a block device: %v", dir, err)
	}
	const writtenSectorsField, sectorBytes = 6, 512 // see Documentation/block/stat.rst in Linux
	sectors, err := strconv.ParseUint(strings.Fields(string(text))[writtenSectorsField], 10, 64)
	must(err)
	return sectors * sectorBytes
}
