package broker

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// A lane's reported disk usage equals the size of its files.
func TestDiskBytes(t *testing.T) {
	b := mustStart(t, Config{Cores: 1, Admin: "127.0.0.1:0", Log: LogConfig{SegmentBytes: 1 << 20, Retention: Retention{MaxSizeBytes: 1 << 20}}})
	c := mustDial(t, b)
	ctx := longContext(t)
	for range 60 {
		if _, err := c.Publish(ctx, "orders", make([]byte, 100<<10)); err != nil {
			t.Fatal(err)
		}
	}
	files := func() (n int64) {
		_ = filepath.WalkDir(filepath.Join(b.DataDir(), "lanes"), func(path string, e fs.DirEntry, err error) error {
			if err == nil && e.Name() != "LOCK" && e.Name() != "END" && e.Type().IsRegular() {
				if info, err := e.Info(); err == nil {
					n += info.Size()
				}
			}
			return nil // a file that is renamed meanwhile is counted in the next round
		})
		return n
	}
	// Segments are created, freed and recycled concurrently, so poll until the sizes agree while a
	// spare exists.
	for again := time.NewTicker(20 * time.Millisecond); ; <-again.C {
		s := b.reporter.stats().Lanes[0]
		spares, _ := filepath.Glob(filepath.Join(b.DataDir(), "lanes", "lane-0", "*.spare"))
		if n := files(); s.RecycledSegments+s.ReleasedSegments > 0 && len(spares) > 0 && n == s.DiskBytes &&
			b.reporter.stats().Lanes[0].DiskBytes == n {
			break
		}
		if ctx.Err() != nil {
			t.Fatalf("%d bytes of files, the lane says %d; %+v", files(), s.DiskBytes, s)
		}
	}
	_, text := get(t, b, "/metrics")
	for _, want := range []string{"felix_storage_disk_bytes", "felix_storage_unsynced_bytes", "felix_storage_open_sealed_segments", "felix_storage_recovery_truncated_bytes"} {
		if !strings.Contains(text, fmt.Sprintf("%s{lane=\"0\"} ", want)) {
			t.Errorf("/metrics lacks %s", want)
		}
	}
}
