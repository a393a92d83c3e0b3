package broker

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestScrubberRaisesProblemOnStandaloneBroker(t *testing.T) {
	t.Parallel()
	r := newResizedBroker(t)
	r.next.Log.ScrubInterval = time.Second
	r.restart(1)
	ctx := longContext(t)
	r.must(r.CreateStream(ctx, StreamConfig{Name: "orders", Durable: true}))
	_, err := mustDial(t, r.Broker).Publish(ctx, "orders", []byte("unread record"))
	r.must(err)
	segments, _ := filepath.Glob(r.lanePath(0) + "/*.seg")
	content, err := os.ReadFile(segments[0])
	r.must(err)
	file, err := os.OpenFile(segments[0], os.O_WRONLY, 0)
	r.must(err)
	_, err = file.WriteAt([]byte("U"), int64(bytes.Index(content, []byte("unread record"))))
	r.must(err)
	r.must(file.Close())

	await := func(path, want string) {
		t.Helper()
		for _, body := get(t, r.Broker, path); !strings.Contains(body, want); _, body = get(t, r.Broker, path) {
			if ctx.Err() != nil {
				t.Fatalf("%s does not contain %q:\n%s", path, want, body)
			}
			<-time.After(10 * time.Millisecond)
		}
	}
	await("/ready", "disk-corrupt")
	await("/metrics", `felix_storage_scrub_corrupt_segments_total{lane="0"} 1`)
	texts := r.store.Corruptions()
	if len(texts) != 1 || !strings.Contains(texts[0], "offsets [0, 1)") || !strings.Contains(texts[0], "stream trim orders") {
		t.Errorf("the corruption is described as %q", texts)
	}
}
