package broker

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/health"
	"felix/core/await"
	"felix/netio/memnet"
)

func TestScrubberRaisesProblemOnStandaloneBroker(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testScrubberRaisesProblemOnStandaloneBroker)
}

func testScrubberRaisesProblemOnStandaloneBroker(t *testing.T) {
	r := newResizedBroker(t)
	r.next.Admin = "127.0.0.1:0"
	r.next.Log.ScrubInterval = time.Second
	r.restart(1)
	ctx := testContext(t)
	r.must(r.CreateStream(ctx, StreamConfig{Name: "orders", Durable: true}))
	_, err := mustDial(t, r.Broker).Publish(ctx, "orders", []byte("unread record"))
	r.must(err)
	corruptUnreadRecord(r)

	awaitText := func(path, want string) {
		t.Helper()
		for _, body := get(t, r.Broker, path); !strings.Contains(body, want); _, body = get(t, r.Broker, path) {
			if ctx.Err() != nil {
				t.Fatalf("%s does not contain %q:\n%s", path, want, body)
			}
			<-time.After(10 * time.Millisecond)
		}
	}
	awaitText("/ready", "disk-corrupt")
	awaitText("/metrics", `felix_storage_scrub_corrupt_segments_total{lane="0"} 1`)
	texts := r.store.Corruptions()
	if len(texts) != 1 || !strings.Contains(texts[0], "offsets [0, 1)") || !strings.Contains(texts[0], "stream trim orders") {
		t.Errorf("the corruption is described as %q", texts)
	}
	r.restart(1)
	status, body := get(t, r.Broker, "/v1/tenants/default/namespaces/default/streams/orders/records?offset=0")
	if status != http.StatusServiceUnavailable || strings.Contains(body, "took effect") {
		t.Errorf("a read of the record returns %d: %s", status, body)
	}
}

func TestScrubberReportsAFileThatItCannotOpen(t *testing.T) {
	t.Parallel()
	r := newResizedBroker(t)
	r.next.Log.ScrubInterval = time.Second
	r.restart(1)
	segments, _ := filepath.Glob(r.lanePath(0) + "/*.seg")
	// A symbolic link to itself cannot be opened, even by root.
	link := r.lanePath(0) + "/link"
	r.must(os.Symlink(segments[0], link))
	r.must(os.Rename(link, segments[0]))
	isScrubFault := func(f health.Fault) bool { return f.Code == health.ScrubFailing && !f.Critical }
	hasFault := func() bool { return slices.ContainsFunc(r.monitor.Faults(), isScrubFault) }
	poller := await.Poller{Interval: 10 * time.Millisecond, Timeout: testTimeout}
	if !poller.Poll(hasFault) {
		t.Fatalf("the faults are %v", r.monitor.Faults())
	}
}

func TestScrubberRestoresMetaFiles(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]func(path string, content []byte) error{
		"removed":   func(path string, _ []byte) error { return os.Remove(path) },
		"truncated": func(path string, content []byte) error { return os.Truncate(path, int64(len(content)/2)) },
		"flipped": func(path string, content []byte) error {
			content[len(content)/2] ^= 1
			return os.WriteFile(path, content, 0o600)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			r := newResizedBroker(t)
			r.next.Log.ScrubInterval = time.Second
			r.restart(1)
			r.must(r.auth.keyring.EnsureSecret())
			r.create("before", 0)
			identity := r.identity
			originals := map[string]os.FileInfo{}
			for _, file := range []string{"catalog.journal", "catalog.end", "secret", "node-id", "signing"} {
				path := r.dir.MetaPath(file)
				held, err := os.Open(path) // keeps the inode number from being reused
				r.must(err)
				defer held.Close()
				originals[path], err = held.Stat()
				r.must(err)
				content, err := os.ReadFile(path)
				r.must(err)
				r.must(fault(path, content))
			}
			ctx := testContext(t)
			for path, original := range originals {
				for now, err := os.Stat(path); err != nil || os.SameFile(now, original); now, err = os.Stat(path) {
					if ctx.Err() != nil {
						t.Fatalf("%s was not replaced", path)
					}
					<-time.After(10 * time.Millisecond)
				}
			}
			r.create("after", 0)
			r.must(r.Close())
			_, err := r.dir.OpenKeyring(time.Hour, time.Hour)
			r.must(err)
			r.must(os.Remove(r.dir.MetaPath("signing"))) // the catalog has no identity that belongs to it
			r.restart(1)
			if shards := r.catalog.Lanes.ShardCounts()[0]; shards < 8 || r.identity != identity {
				t.Errorf("the broker restarts with %d shards, and same identity: %v", shards, r.identity == identity)
			}
		})
	}
}

// corruptUnreadRecord changes one byte of the text "unread record" in the first segment.
func corruptUnreadRecord(r *resizedBroker) {
	segments, _ := filepath.Glob(r.lanePath(0) + "/*.seg")
	content, err := os.ReadFile(segments[0])
	r.must(err)
	file, err := os.OpenFile(segments[0], os.O_WRONLY, 0)
	r.must(err)
	_, err = file.WriteAt([]byte("U"), int64(bytes.Index(content, []byte("unread record"))))
	r.must(err)
	r.must(file.Close())
}

func TestCorruptCacheIsNamedWithoutAdviceToTrim(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testCorruptCacheIsNamedWithoutAdviceToTrim)
}

func testCorruptCacheIsNamedWithoutAdviceToTrim(t *testing.T) {
	r := newResizedBroker(t)
	r.next.Log.ScrubInterval = time.Second
	r.restart(1)
	ctx := longContext(t)
	r.must(mustDial(t, r.Broker).Cache("c").Put(ctx, "k", []byte("unread record"), 0))
	r.must(mustDial(t, r.Broker).Cache("c").Put(ctx, "later", []byte("v"), 0))
	corruptUnreadRecord(r)
	for len(r.store.Corruptions()) == 0 {
		r.must(ctx.Err())
		<-time.After(10 * time.Millisecond)
	}
	reports := map[string]any{"scrubber": r.store.Corruptions()}
	reports["backup"] = r.Backup(ctx, io.Discard)
	r.restart(1)
	reports["keys"] = nil
	for _, err := range mustDial(t, r.Broker).Cache("c").Keys(ctx, "") {
		reports["keys"] = err
	}
	reports["restart"] = r.store.Corruptions()
	for source, report := range reports {
		text := fmt.Sprint(report)
		if !strings.Contains(text, "cache default/default/c") || strings.Contains(text, "trim") {
			t.Errorf("%s: %s", source, text)
		}
	}
}
