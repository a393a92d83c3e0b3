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

	"golang.org/x/sys/unix"

	"felix/client"
)

// mountTmpfs mounts a tmpfs of the given size for the length of the test.
func mountTmpfs(t *testing.T, size string) string {
	t.Helper()
	root := t.TempDir()
	if err := unix.Mount("tmpfs", root, "tmpfs", 0, "size="+size); err != nil {
		t.Skipf("no tmpfs can be mounted here: %v", err)
	}
	t.Cleanup(func() { unix.Unmount(root, unix.MNT_DETACH) })
	return root
}

// mountExt4 mounts an ext4 of the given size in a file for the length of the test, and returns that file.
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

// takeAll fills a file system to the last byte.
func takeAll(t *testing.T, name string) {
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

// TestFullDisk fills a disk of 64 MiB with records and then to the last byte with a foreign file.
func TestFullDisk(t *testing.T) {
	if testing.Short() {
		t.Skip("fills a disk")
	}
	t.Parallel()
	root := mountTmpfs(t, "32m")
	data := filepath.Join(root, "data")
	ctx, cancel := context.WithTimeout(context.Background(), 4*testTimeout)
	defer cancel()
	once := client.WithTuning(client.Tuning{Attempts: 1}) // a refusal is what the test waits for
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
	if code, answer := d.adminRequest("GET", "/ready", ""); code != http.StatusOK {
		t.Errorf("/ready on a full disk, which still serves reads: %d %s", code, answer)
	}
	eventually(t, "/ready tells of the full disk", func() bool {
		_, answer := d.adminRequest("GET", "/ready", "")
		return strings.Contains(answer, `"code":"disk-full"`)
	})
	if _, text := d.adminRequest("GET", "/metrics", ""); !strings.Contains(text, "felix_storage_full_total{") {
		t.Error("the metrics do not tell")
	}
	eventually(t, "the log to tell", func() bool { return strings.Contains(d.stderr.String(), "disk is full") })

	// Retention goes on and makes room, by itself.
	if code, answer := d.adminRequest("PATCH", streamsPath+"orders", `{"retention":{"max_size_bytes":2000000}}`); code != http.StatusOK {
		t.Fatalf("%d %s", code, answer)
	}
	eventually(t, "retention on a full disk", func() bool { return f.firstOffset("orders") > 0 })
	eventually(t, "publishing again", func() bool { return f.publish("orders") == nil })
	if code, answer := d.adminRequest("PATCH", streamsPath+"orders", `{"retention":{}}`); code != http.StatusOK {
		t.Fatalf("%d %s", code, answer)
	}
	f.verify("orders", f.firstOffset("orders")) // which stays where it is now
	f.fill("orders", 10000)
	kept := f.firstOffset("orders")

	// Somebody else takes what is left, to the last byte; the broker is killed and started with nothing free.
	foreign := filepath.Join(root, "foreign")
	takeAll(t, foreign)
	f.fill("orders", 10000) // what room the segment had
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
			t.Error("there is room on a disk with 0 bytes free")
		}
		if round == 0 {
			f.c.Close()
		}
	}

	// A stream can be deleted, and its room is had, with the foreign file still there.
	if code, answer := d.adminRequest("DELETE", streamsPath+"deleted", ""); code != http.StatusNoContent {
		t.Errorf("a stream cannot be deleted from a full disk: %d %s\n%s", code, answer, d.stderr.String())
	}
	eventually(t, "publishing into the room of a deleted stream", func() bool { return f.publish("orders") == nil })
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

// TestDirectoryWithoutRights starts felixd where it may not write: on a read-only file system, in a directory of somebody else, and
// on a data directory in which one thing is somebody else's.
func TestDirectoryWithoutRights(t *testing.T) {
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

	check("of somebody else", expectStartFailure(t, true, "--data", filepath.Join(root, "data", "x")), filepath.Join(root, "data", "x"), "permission denied", "use a different directory")
	// From here on everything is nobody's but one thing.
	if err := os.Chmod(filepath.Dir(root), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := filepath.Walk(root, func(path string, _ os.FileInfo, err error) error {
		if err != nil {
			return err
		}
		return os.Chown(path, 65534, 65534)
	}); err != nil {
		t.Skipf("no file can be given away: %v", err)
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

// TestDiskTurnsReadOnly has one of two lanes on a disk of its own, which turns read-only under the broker: that lane stops and
// says so, everything else goes on, and a start after the disk is well again has what was acknowledged.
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
		t.Errorf("the refusal reads %v", rejection)
	}
	code, answer := d.adminRequest("GET", "/ready", "")
	var ready struct{ Reasons []string }
	if err := json.Unmarshal([]byte(answer), &ready); err != nil || code != http.StatusServiceUnavailable || len(ready.Reasons) != 1 || !strings.HasPrefix(ready.Reasons[0], "lane 1: ") {
		t.Errorf("/ready: %d %s", code, answer)
	}
	if _, text := d.adminRequest("GET", "/metrics", ""); !strings.Contains(text, `felix_storage_sync_failures_total{lane="1"} 1`) || !strings.Contains(text, `felix_storage_sync_failures_total{lane="0"} 0`) {
		t.Error("the metrics do not tell which lane failed")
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
	// Everything else goes on: reads of both, writes of the other lane, the catalog, streams in memory.
	read(0)
	read(1)
	for range 20 {
		if err := publish(healthy); err != nil {
			t.Fatalf("the other lane: %v", err)
		}
	}
	if code, answer := d.adminRequest("POST", "/v1/tenants/default/namespaces/default/streams", `{"stream":"memory","durable":false}`); code/100 != 2 {
		t.Errorf("a new stream: %d %s", code, answer)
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
		// What had no answer may be there; an offset that was acknowledged is not given again.
		if ack, err := c.Publish(ctx, "orders", []byte("x"), client.ToShard(shard)); err != nil || ack.Offset < acked[shard] {
			t.Errorf("shard %d goes on with %+v, %v, acknowledged were %d", shard, ack, err, acked[shard])
		}
	}
}

func TestEveryRouteRejectsOnFullDisk(t *testing.T) {
	t.Parallel()
	disk := mountTmpfs(t, "96m")
	s, unprivilegedKey, foreign := startWithUnauthorizedKeys(t, disk+"/data", "--core-shards", "1")
	s.audit()
	takeAll(t, disk+"/foreign")
	c := s.dial(t.Context(), client.WithToken(s.rootKey), client.WithTuning(client.Tuning{Attempts: 1}))
	defer c.Close()
	eventually(t, "the log is full", func() bool {
		_, err := c.Publish(t.Context(), "default", make([]byte, 256<<10))
		return errors.Is(err, client.ErrOverloaded)
	})
	s.expectAllRoutesReject(unprivilegedKey, foreign)
	s.publish(unprivilegedKey, "default", client.ErrForbidden)
	s.expectStatus(204, s.rootKey, "DELETE", defaultTenantPath+"/keys/nobody", nil) // no repair waits for the audit trail
	os.Remove(disk + "/foreign")
	eventually(t, "the change is audited", func() bool { return strings.Count(s.audit(), "remove_key") == 1 })
}
