//go:build system

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"felix/client"
)

// mountTmpfs mounts a tmpfs of the given size for the duration of the test.
func mountTmpfs(t *testing.T, size string) string {
	t.Helper()
	root := t.TempDir()
	if err := unix.Mount("tmpfs", root, "tmpfs", 0, "size="+size); err != nil {
		t.Skipf("no tmpfs can be mounted here: %v", err)
	}
	t.Cleanup(func() { unix.Unmount(root, unix.MNT_DETACH) })
	return root
}

// mountExt4 mounts an ext4 image of the given size for the duration of the test, and returns the
// path of the image.
func mountExt4(t *testing.T, at string, bytes int64) (image string) {
	t.Helper()
	image = filepath.Join(t.TempDir(), "image")
	if err := os.WriteFile(image, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(image, bytes); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.Command("mkfs.ext4", "-q", image).CombinedOutput(); err != nil {
		t.Skipf("no ext4 can be made here: %v %s", err, out)
	}
	if out, err := exec.Command("mount", "-o", "loop", image, at).CombinedOutput(); err != nil {
		t.Skipf("no file can be mounted here: %v %s", err, out)
	}
	t.Cleanup(func() { unix.Unmount(at, unix.MNT_DETACH) })
	return image
}

// fillFileSystem writes to the named file until its file system has no space left.
func fillFileSystem(t *testing.T, name string) {
	t.Helper()
	file, err := os.Create(name)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	for _, size := range []int{64 << 10, 1} {
		block := make([]byte, size)
		for err = nil; err == nil; {
			_, err = file.Write(block)
		}
		if !errors.Is(err, unix.ENOSPC) {
			t.Fatal(err)
		}
	}
}

// TestFullDisk fills a small disk with records, and then fills the remaining space with an
// unrelated file.
func TestFullDisk(t *testing.T) {
	if testing.Short() {
		t.Skip("fills a disk")
	}
	t.Parallel()
	root := mountTmpfs(t, "32m")
	data := filepath.Join(root, "data")
	ctx, cancel := context.WithTimeout(context.Background(), 4*testTimeout)
	defer cancel()
	// do not retry, because the test expects rejections
	once := client.WithTuning(client.Tuning{Attempts: 1})
	d := startDaemon(t, nil, "--data", data)
	f := &filler{t: t, ctx: ctx, c: d.dial(ctx, once), next: map[string]client.Offset{}}
	if n := f.fill("deleted", 75); n != 75 {
		t.Fatalf("the disk is full after %d records", n)
	}
	if n := f.fill("orders", 10000); n < 100 || n == 10000 {
		t.Fatalf("the disk is full after %d more records of 64 KiB", n)
	}
	f.verify("deleted", 0)
	f.verify("orders", 0)
	if code, response := d.adminRequest("GET", "/ready", ""); code != http.StatusOK {
		t.Errorf("/ready on a full disk, which still serves reads: %d %s", code, response)
	}
	eventually(t, "/ready reports the full disk", func() bool {
		_, response := d.adminRequest("GET", "/ready", "")
		return strings.Contains(response, `"code":"disk-full"`)
	})
	if _, text := d.adminRequest("GET", "/metrics", ""); !strings.Contains(text, "felix_storage_full_total{") {
		t.Error("the metrics do not report the full disk")
	}
	eventually(t, "the log reports the full disk", func() bool { return strings.Contains(d.stderr.String(), "disk is full") })

	// Retention still runs and frees space.
	if code, response := d.adminRequest("PATCH", streamsPath+"orders", `{"retention":{"max_size_bytes":2000000}}`); code != http.StatusOK {
		t.Fatalf("%d %s", code, response)
	}
	eventually(t, "retention on a full disk", func() bool { return f.firstOffset("orders") > 0 })
	eventually(t, "publishing again", func() bool { return f.publish("orders") == nil })
	if code, response := d.adminRequest("PATCH", streamsPath+"orders", `{"retention":{}}`); code != http.StatusOK {
		t.Fatalf("%d %s", code, response)
	}
	f.verify("orders", f.firstOffset("orders")) // the first offset no longer advances
	f.fill("orders", 10000)
	kept := f.firstOffset("orders")

	// Another file takes all remaining space. The broker is then killed and restarted on the full
	// disk.
	foreign := filepath.Join(root, "foreign")
	fillFileSystem(t, foreign)
	f.fill("orders", 10000) // uses up the current segment
	f.verify("orders", kept)
	f.c.Close()
	for round := range 2 {
		d.signal([]os.Signal{syscall.SIGKILL, syscall.SIGTERM}[round])
		d.waitExit()
		d = startDaemon(t, nil, "--data", data)
		f.c = d.dial(ctx, once)
		f.verify("deleted", 0)
		f.verify("orders", kept)
		if f.publish("orders") == nil {
			t.Error("a publish succeeded on a disk with 0 bytes free")
		}
		if round == 0 {
			f.c.Close()
		}
	}

	// Deleting a stream works and frees its space while the other file still exists.
	if code, response := d.adminRequest("DELETE", streamsPath+"deleted", ""); code != http.StatusNoContent {
		t.Errorf("a stream cannot be deleted from a full disk: %d %s\n%s", code, response, d.stderr.String())
	}
	eventually(t, "publishing into the space of a deleted stream", func() bool { return f.publish("orders") == nil })
	f.fill("orders", 10000)
	if err := os.Remove(foreign); err != nil {
		t.Fatal(err)
	}
	eventually(t, "publishing once the foreign file is gone", func() bool { return f.publish("orders") == nil })
	f.verify("orders", kept)
	f.c.Close()
	d.signal(syscall.SIGTERM)
	if code := d.waitExit(); code != exitOK {
		t.Errorf("exit code %d\n%s", code, d.stderr.String())
	}
}

// Jobs of mixed sizes fill the disk while their workers are down. The workers must be able to finish them, because that
// is the only way to free the disk without losing jobs.
func TestWorkersDrainAFullDisk(t *testing.T) {
	if testing.Short() {
		t.Skip("fills a disk")
	}
	t.Parallel()
	data := filepath.Join(mountTmpfs(t, "64m"), "data")
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	once := client.WithTuning(client.Tuning{Attempts: 1})
	args := []string{"--data", data, "--core-shards", "2"}
	d := startDaemon(t, nil, args...)
	c := d.dial(ctx, once)
	// Batches leave little padding, which defragmentation could free.
	batch := [][]byte{make([]byte, 70_000), make([]byte, 3000), make([]byte, 100)}
	// The publisher keeps retrying, and so takes all the space that defragmentation frees.
	const fullAfter = 3 * time.Second
	fill := func(stream string) (jobs int) {
		acceptedAt := time.Now()
		eventually(t, "the disk stays full", func() bool {
			for {
				_, err := c.PublishBatch(ctx, stream, client.Records(batch...))
				if errors.Is(err, client.ErrOverloaded) {
					return time.Since(acceptedAt) >= fullAfter
				}
				if err != nil {
					t.Fatal(err)
				}
				jobs += len(batch)
				acceptedAt = time.Now()
			}
		})
		return jobs
	}
	jobs := fill("jobs")
	c.Close()
	if code, response := d.adminRequest("PATCH", streamsPath+"jobs", `{"retention":{"settled":["workers"]}}`); code != http.StatusOK {
		t.Fatalf("%d %s", code, response)
	}
	d.signal(syscall.SIGKILL)
	d.waitExit()
	d = startDaemon(t, nil, args...)
	c = d.dial(ctx, once)
	jobs += fill("jobs")
	fill("others") // is in the other lane, which must leave the same headroom
	c.Close()

	c = d.dial(ctx)
	defer c.Close()
	group, err := c.Group("jobs", "workers")
	if err != nil {
		t.Fatal(err)
	}
	defer group.Close()
	// The oldest job is finished last, so retention frees nothing until then.
	var oldest client.Claim
	received := make(map[client.Offset]bool)
	for job, err := range group.Messages(ctx) {
		if err == nil && job.Offset == 0 {
			oldest = job
		} else if err == nil {
			err = group.Ack(ctx, job)
		}
		if err != nil {
			t.Fatalf("after %d of %d jobs: %v", len(received), jobs, err)
		}
		received[job.Offset] = true
		if len(received) == jobs {
			break
		}
	}
	if len(received) != jobs {
		t.Fatalf("the workers have received %d of %d jobs", len(received), jobs)
	}
	if err := group.Ack(ctx, oldest); err != nil {
		t.Fatal(err)
	}
	eventually(t, "publishing into the space of the finished jobs", func() bool {
		_, err := c.Publish(ctx, "jobs", make([]byte, 70_000))
		return err == nil
	})
}

// The test starts felixd on a read-only file system, in another user's directory, and on a data
// directory in which a single entry belongs to another user.
func TestDirectoryWithoutPermission(t *testing.T) {
	root := mountTmpfs(t, "32m")
	data := filepath.Join(root, "data")
	d := startDaemon(t, nil, "--data", data)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	f := &filler{t: t, ctx: ctx, c: d.dial(ctx), next: map[string]client.Offset{}}
	f.fill("orders", 3)
	f.c.Close()
	d.signal(syscall.SIGTERM)
	d.waitExit()

	check := func(what, message string, wants ...string) {
		t.Helper()
		t.Logf("%s: %s", what, message)
		for _, want := range wants {
			if strings.Count(message, want) != 1 {
				t.Errorf("%s: %q is not once in %s", what, want, message)
			}
		}
	}
	remount := func(flags uintptr) {
		t.Helper()
		if err := unix.Mount("", root, "", unix.MS_REMOUNT|flags, ""); err != nil {
			t.Fatal(err)
		}
	}
	remount(unix.MS_RDONLY)
	for _, dir := range []string{data, filepath.Join(root, "new")} {
		check("read-only", expectStartFailure(t, false, "--data", dir), fmt.Sprintf("%q", dir), "read-only file system", "make it readable and writable for this user, or use a different directory")
	}
	remount(0)

	check("owned by another user", expectStartFailure(t, true, "--data", filepath.Join(root, "data", "x")), filepath.Join(root, "data", "x"), "permission denied", "use a different directory")
	// From here on, the user nobody owns all entries but one.
	if err := os.Chmod(filepath.Dir(root), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := filepath.Walk(root, func(path string, _ os.FileInfo, err error) error {
		if err != nil {
			return err
		}
		return os.Chown(path, 65534, 65534)
	}); err != nil {
		t.Skipf("cannot change file ownership: %v", err)
	}
	segments, _ := filepath.Glob(filepath.Join(data, "lanes", "lane-0", "*.seg"))
	for _, path := range []string{filepath.Join(data, "lanes"), filepath.Join(data, "lanes", "lane-0"), segments[0], filepath.Join(data, "meta"), filepath.Join(data, "meta", "catalog.journal")} {
		if err := os.Chown(path, 0, 0); err != nil {
			t.Fatal(err)
		}
		info, err := os.Stat(path)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.Chmod(path, 0); err != nil {
			t.Fatal(err)
		}
		named := path
		switch filepath.Base(path) {
		case "lane-0":
			named = filepath.Join(path, "LOCK")
		case "meta":
			named = data
		}
		check(path, expectStartFailure(t, true, "--data", data), "permission denied", named, "for this user")
		if err := errors.Join(os.Chmod(path, info.Mode()), os.Chown(path, 65534, 65534)); err != nil {
			t.Fatal(err)
		}
	}
}

// One of two lanes is on a separate disk, which becomes read-only. That lane stops and reports the
// fault while the rest of the broker keeps working. After a remount and a restart, all acknowledged
// records are present.
func TestDiskTurnsReadOnly(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	data := filepath.Join(home, "data")
	lane := filepath.Join(data, "lanes", "lane-1")
	if err := os.MkdirAll(lane, 0o700); err != nil {
		t.Fatal(err)
	}
	image := mountExt4(t, lane, 256<<20)
	args := []string{"--data", data, "--core-shards", "2", "--dev-shards", "2", "--segment-bytes", "4 MiB"}
	d := startDaemon(t, nil, args...)
	ctx, cancel := context.WithTimeout(context.Background(), 4*testTimeout)
	defer cancel()
	c := d.dial(ctx)
	acked := [2]client.Offset{}
	publish := func(shard uint32) error {
		ack, err := c.Publish(ctx, "orders", fmt.Appendf(nil, "record %d of shard %d", acked[shard], shard), client.ToShard(shard))
		if err == nil {
			if ack.Offset != acked[shard] {
				t.Fatalf("offset %d of shard %d, want %d", ack.Offset, shard, acked[shard])
			}
			acked[shard]++
		}
		return err
	}
	for i := range 40 {
		if err := publish(uint32(i % 2)); err != nil {
			t.Fatal(err)
		}
	}
	if err := unix.Mount("", lane, "", unix.MS_REMOUNT, "abort"); err != nil {
		t.Skipf("the file system cannot be made to stop: %v", err)
	}
	stopped := uint32(0)
	if err := publish(0); err == nil {
		stopped = 1
	}
	healthy := 1 - stopped
	var rejection *client.Error
	eventually(t, "the lane stops", func() bool {
		err := publish(stopped)
		return errors.As(err, &rejection) && errors.Is(err, client.ErrStorage) && rejection.Retry == client.RetryRetry
	})
	if !strings.Contains(rejection.Message, "stopped after a disk error") || !strings.Contains(rejection.Message, "restart") {
		t.Errorf("unexpected error: %v", rejection)
	}
	code, response := d.adminRequest("GET", "/ready", "")
	var ready struct{ Reasons []string }
	if err := json.Unmarshal([]byte(response), &ready); err != nil || code != http.StatusServiceUnavailable || len(ready.Reasons) != 1 || !strings.HasPrefix(ready.Reasons[0], "lane 1: ") {
		t.Errorf("/ready: %d %s", code, response)
	}
	if _, text := d.adminRequest("GET", "/metrics", ""); !strings.Contains(text, `felix_storage_sync_failures_total{lane="1"} 1`) || !strings.Contains(text, `felix_storage_sync_failures_total{lane="0"} 0`) {
		t.Error("the metrics do not report which lane failed")
	}
	read := func(shard uint32) {
		t.Helper()
		for at := client.Offset(0); at < acked[shard]; {
			page, err := c.ReadPage(ctx, "orders", shard, at, client.ReadOptions{})
			if err != nil || len(page.Records) == 0 {
				t.Fatalf("shard %d at %d of %d: %+v, %v", shard, at, acked[shard], page, err)
			}
			for _, r := range page.Records {
				if want := fmt.Sprintf("record %d of shard %d", at, shard); at < acked[shard] && (string(r.Data) != want || r.Offset != at) {
					t.Fatalf("%q at %d, want %q", r.Data, r.Offset, want)
				}
				at++
			}
		}
	}
	// Reads of both lanes, writes to the healthy lane, the catalog and in-memory streams keep
	// working.
	read(0)
	read(1)
	for range 20 {
		if err := publish(healthy); err != nil {
			t.Fatalf("the other lane: %v", err)
		}
	}
	if code, response := d.adminRequest("POST", "/v1/tenants/default/namespaces/default/streams", `{"stream":"memory","durable":false}`); code/100 != 2 {
		t.Errorf("a new stream: %d %s", code, response)
	}
	if _, err := c.Publish(ctx, "memory", []byte("x")); err != nil {
		t.Errorf("a stream in memory: %v", err)
	}
	c.Close()
	d.signal(syscall.SIGTERM)
	d.waitExit()
	for _, command := range [][]string{{"umount", lane}, {"mount", "-o", "loop", image, lane}} {
		if out, err := exec.Command(command[0], command[1:]...).CombinedOutput(); err != nil {
			t.Fatalf("%v: %v %s", command, err, out)
		}
	}
	d = startDaemon(t, nil, args...)
	c = d.dial(ctx)
	defer c.Close()
	read(0)
	read(1)
	for shard := range uint32(2) {
		// Unacknowledged records may have been stored, but an acknowledged offset is never reused.
		if ack, err := c.Publish(ctx, "orders", []byte("x"), client.ToShard(shard)); err != nil || ack.Offset < acked[shard] {
			t.Errorf("shard %d continues with %+v, %v, acknowledged were %d", shard, ack, err, acked[shard])
		}
	}
}

func TestEveryRouteRejectsOnFullDisk(t *testing.T) {
	t.Parallel()
	disk := mountTmpfs(t, "96m")
	s, unprivilegedKey, foreign := startWithUnauthorizedKeys(t, disk+"/data", "--core-shards", "1")
	s.audit()
	fillFileSystem(t, disk+"/foreign")
	c := s.dial(t.Context(), client.WithToken(s.rootKey), client.WithTuning(client.Tuning{Attempts: 1}))
	defer c.Close()
	eventually(t, "the log is full", func() bool {
		_, err := c.Publish(t.Context(), "default", make([]byte, 256<<10))
		return errors.Is(err, client.ErrOverloaded)
	})
	s.expectAllRoutesReject(unprivilegedKey, foreign)
	s.publish(unprivilegedKey, "default", client.ErrForbidden)
	// revoking a key must not wait for the audit log
	s.expectStatus(204, s.rootKey, "DELETE", defaultTenantPath+"/keys/unprivileged", nil)
	os.Remove(disk + "/foreign")
	eventually(t, "the change is audited", func() bool { return strings.Count(s.audit(), "remove_key") == 1 })
}
