package main

import (
	"bytes"
	"context"
	le "encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/broker"

	"felix/client"
)

// smallLog holds flags that make a log reach several segments quickly.
var smallLog = []string{"--segment-bytes", "1 MiB", "--core-shards", "1"}

// makeLog makes a data directory with records in several segments.
func makeLog(t *testing.T, records int) (data string) {
	t.Helper()
	data = filepath.Join(t.TempDir(), "data")
	d := startDaemon(t, nil, append(smallLog[:len(smallLog):len(smallLog)], "--data", data)...)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	f := &filler{t: t, ctx: ctx, c: d.dial(ctx), next: map[string]client.Offset{}}
	f.fill("orders", records)
	f.c.Close()
	d.signal(syscall.SIGTERM)
	if code := d.waitExit(); code != exitOK {
		t.Fatalf("exit code %d\n%s", code, d.stderr.String())
	}
	return data
}

// listFiles returns the path, size and checksum of every file below dir. It ignores the content of
// the last segments, because a failing start may write to the tail of a healthy log before it
// detects a fault elsewhere.
func listFiles(t *testing.T, dir string) string {
	t.Helper()
	var list strings.Builder
	err := filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() || e.Name() == "LOCK" || e.Name() == "lock" {
			return err
		}
		content, err := os.ReadFile(path)
		if later := filepath.Base(path) > "0000000000000004"; later && filepath.Ext(path) == ".seg" {
			clear(content)
		}
		fmt.Fprintf(&list, "%s %d %08x\n", path, len(content), crc32.ChecksumIEEE(content))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return list.String()
}

// The test starts felixd on data directories that are corrupt or modified in various ways.
func TestStartOnCorruptDataDirectory(t *testing.T) {
	if testing.Short() {
		t.Skip("starts felixd on many directories")
	}
	t.Parallel()
	const records = 60 // of 64 KiB: about four segments
	good, other := makeLog(t, records), makeLog(t, records)
	lane := func(data string) string { return filepath.Join(data, "lanes", "lane-0") }
	segments, err := filepath.Glob(filepath.Join(lane(good), "*.seg"))
	if err != nil || len(segments) < 4 {
		t.Fatalf("segments %v, %v", segments, err)
	}
	second := filepath.Base(segments[1])
	change := func(path string, fn func(content []byte) []byte) {
		t.Helper()
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, fn(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	copyFile := func(from, to string) {
		t.Helper()
		content, err := os.ReadFile(from)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(to, content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	tests := []struct {
		name string
		do   func(data string)
		file string   // path that the error must name, relative to data
		want []string // reason and remedy
	}{
		{"a newer format of a segment", func(data string) {
			change(filepath.Join(lane(data), second), func(c []byte) []byte {
				for _, at := range []int{0, 4096} {
					le.LittleEndian.PutUint16(c[at+8:], 7)
					le.LittleEndian.PutUint32(c[at+4:], crc32.Checksum(c[at+8:at+64], crc32.MakeTable(crc32.Castagnoli)))
				}
				return c
			})
		}, "lanes/lane-0/" + second, []string{"format version 7", "reads version 6",
			"start the version of felix that wrote it"}},
		{"a newer catalog", func(data string) {
			change(filepath.Join(data, "meta", "catalog.journal"), func(c []byte) []byte {
				line := []byte(`{"revision":99,"op":"future_op"}`)
				return fmt.Appendf(c, "%08x %s\n", crc32.Checksum(line, crc32.MakeTable(crc32.Castagnoli)), line)
			})
		}, "meta/catalog.journal", []string{"future_op", "restore the journal from a backup, or start the version that wrote it"}},
		{"a corrupt catalog", func(data string) {
			change(filepath.Join(data, "meta", "catalog.journal"), func(c []byte) []byte { c[40] ^= 1; return c })
		}, "meta/catalog.journal", []string{"corrupt in line 2", "restore it from a backup"}},
		{"a catalog without a header", func(data string) {
			change(filepath.Join(data, "meta", "catalog.journal"), func(c []byte) []byte { return c[bytes.IndexByte(c, '\n')+1:] })
		}, "meta/catalog.journal", []string{"corrupt or unknown header", "empty data directory"}},
		{"an empty catalog", func(data string) {
			change(filepath.Join(data, "meta", "catalog.journal"), func([]byte) []byte { return nil })
		}, "meta/catalog.journal", []string{"missing or empty", "lane 0 has 1 shards with 60 records", "restore the catalog", filepath.Join("data", "lanes")}},
		{"a missing catalog", func(data string) {
			os.Remove(filepath.Join(data, "meta", "catalog.journal"))
		}, "meta/catalog.journal", []string{"missing or empty", "lane 0 has 1 shards with 60 records"}},
		{"a missing lane", func(data string) { os.RemoveAll(lane(data)) }, "lanes/lane-0", []string{"lane 0 is missing", "move it back"}},
		{"an empty lane", func(data string) {
			for _, segment := range segments {
				os.Remove(filepath.Join(lane(data), filepath.Base(segment)))
			}
		}, "lanes/lane-0", []string{"contains no data of log ", "restore its segment files"}},
		{"the lane of another broker", func(data string) {
			os.RemoveAll(lane(data))
			if err := os.CopyFS(lane(data), os.DirFS(lane(other))); err != nil {
				t.Fatal(err)
			}
		}, "lanes/lane-0", []string{"contains log ", "restore the original directory"}},
		{"a renamed segment", func(data string) {
			os.Rename(filepath.Join(lane(data), second), filepath.Join(lane(data), "00000000000000aa.seg"))
		}, "lanes/lane-0/00000000000000aa.seg", []string{"has the header of segment " + second, "restore its original name"}},
		{"a segment of another log", func(data string) { copyFile(filepath.Join(lane(other), second), filepath.Join(lane(data), second)) },
			"lanes/lane-0/" + second, []string{"different logs", "elsewhere"}},
		{"a lane that is copied to another's place", func(data string) {
			if err := os.CopyFS(filepath.Join(data, "lanes", "lane-1"), os.DirFS(lane(data))); err != nil {
				t.Fatal(err)
			}
		}, "lanes/lane-1", []string{"lane 1 in ", "is not in the catalog", "move it elsewhere"}},
		{"a corrupt identity", func(data string) {
			change(filepath.Join(data, "meta", "node-id"), func([]byte) []byte { return []byte("x\n") })
		}, "meta/node-id", []string{"checksum", "restore it"}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			data := filepath.Join(t.TempDir(), "data")
			if err := os.CopyFS(data, os.DirFS(good)); err != nil {
				t.Fatal(err)
			}
			test.do(data)
			before := listFiles(t, data)
			message := expectStartFailure(t, false, append(smallLog[:len(smallLog):len(smallLog)], "--data", data)...)
			for _, want := range append(test.want, filepath.Join(data, test.file)) {
				if !strings.Contains(message, want) {
					t.Errorf("%q is missing in %s", want, message)
				}
			}
			if after := listFiles(t, data); after != before {
				t.Errorf("files were changed:\n%sthen\n%s", before, after)
			}
		})
	}

	// In the remaining cases, the broker starts and logs its findings.
	t.Run("foreign files", func(t *testing.T) {
		data := filepath.Join(t.TempDir(), "data")
		if err := os.CopyFS(data, os.DirFS(good)); err != nil {
			t.Fatal(err)
		}
		foreign := []string{"notes.txt", "lanes/notes.txt", "lanes/lane-x", "lanes/lane-0/notes.txt", "lanes/lane-0/00000000000000aa.idx", "meta/notes.txt"}
		for _, name := range foreign {
			if err := os.WriteFile(filepath.Join(data, name), []byte("mine"), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		f, log := startFiller(t, data, records)
		f.verify("orders", 0)
		f.publish("orders")
		f.c.Close()
		for _, name := range foreign {
			if content, err := os.ReadFile(filepath.Join(data, name)); string(content) != "mine" {
				t.Errorf("%s: %q, %v", name, content, err)
			}
			if strings.HasPrefix(name, "lanes/lane-0/") {
				eventually(t, "the log to name "+name, func() bool { return strings.Count(log(), filepath.Join(data, name)+" is not a file of this lane") == 1 })
			}
		}
	})
	t.Run("a truncated segment", func(t *testing.T) {
		data := filepath.Join(t.TempDir(), "data")
		if err := os.CopyFS(data, os.DirFS(good)); err != nil {
			t.Fatal(err)
		}
		if err := os.Truncate(filepath.Join(lane(data), second), 300_000); err != nil {
			t.Fatal(err)
		}
		f, log := startFiller(t, data, records)
		for _, want := range []string{second, "truncated to 300000 of 1048576 bytes", "offsets ["} {
			eventually(t, fmt.Sprintf("the log to have %q", want), func() bool { return strings.Contains(log(), want) })
		}
		lost := 0
		for at := range client.Offset(records) {
			page, err := f.c.ReadPage(f.ctx, "orders", 0, at, client.ReadOptions{MaxRecords: 1})
			switch {
			case err != nil:
				lost++
				if !strings.Contains(err.Error(), "are corrupt") {
					t.Errorf("record %d: %v", at, err)
				}
			case !bytes.Equal(page.Records[0].Data, record("orders", at)):
				t.Errorf("record %d has the wrong content", at)
			}
		}
		if lost < 3 || lost > 15 {
			t.Errorf("%d records are lost with 0.7 MiB", lost)
		}
		f.publish("orders")
		f.c.Close()
		if _, err := os.Stat(filepath.Join(lane(data), second)); err != nil {
			t.Error(err)
		}
	})
}

func TestUnsupportedVersionEndsRestarts(t *testing.T) {
	t.Parallel()
	data := makeLog(t, 1)
	marker := []byte(`{"required_version":9999}`)
	line := fmt.Appendf(nil, "%08x %s\n", crc32.Checksum(marker, crc32.MakeTable(crc32.Castagnoli)), marker)
	if err := os.WriteFile(filepath.Join(data, "meta", "version"), line, 0o600); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, binary, "--listen", "127.0.0.1:0", "--admin", "off", "--data", data)
	cmd.Env = testEnviron(t.TempDir())
	out, _ := cmd.CombinedOutput()
	code := cmd.ProcessState.ExitCode()
	if code != exitIncompatible || !bytes.Contains(out, []byte("install a newer release")) {
		t.Errorf("exit code %d, want %d and a remedy:\n%s", code, exitIncompatible, out)
	}
	unit, err := os.ReadFile("../release/linux/felixd.service")
	if want := fmt.Appendf(nil, "\nRestartPreventExitStatus=%d\n", code); !bytes.Contains(unit, want) {
		t.Errorf("the systemd unit lacks %q (%v)", want, err)
	}
}

// startFiller starts felixd on a data directory that has records. It returns a filler, and a
// function that returns the log so far. The most recent lines may appear with a delay.
func startFiller(t *testing.T, data string, records client.Offset) (*filler, func() string) {
	t.Helper()
	d := startDaemon(t, nil, append(smallLog[:len(smallLog):len(smallLog)], "--data", data)...)
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	t.Cleanup(cancel)
	return &filler{t: t, ctx: ctx, c: d.dial(ctx), next: map[string]client.Offset{"orders": records}}, d.stderr.String
}

// A joining broker is killed 50 times, each time a little later. The same command then completes
// the join, and the cluster has exactly one new node.
func TestInterruptedJoinCanBeResumed(t *testing.T) {
	first, dir := startDaemon(t, nil, "--segment-bytes", "1 MiB"), t.TempDir()
	var invitation struct{ Token string }
	_, response := first.adminRequest("POST", "/v1/cluster/invitations", `{"auto":true}`)
	err := json.Unmarshal([]byte(response), &invitation)
	if err = errors.Join(err, os.WriteFile(dir+"/token", []byte(invitation.Token), 0o600)); err != nil {
		t.Fatal(err)
	}
	args := []string{"--data", dir + "/data", "--join", dir + "/token", "--segment-bytes", "1 MiB"}
	for i := range time.Duration(50) {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Millisecond+i*i*50*time.Microsecond)
		cmd := exec.CommandContext(ctx, binary, append(args, "--listen", "127.0.0.1:0", "--admin", "off")...)
		cmd.Env = testEnviron(dir)
		if out, _ := cmd.CombinedOutput(); cmd.ProcessState.ExitCode() >= 0 {
			t.Fatalf("start %d exited before it was killed: %s", i, out)
		}
		cancel()
	}
	joined := startDaemon(t, nil, args...)
	var r broker.ClusterReport
	for end := time.Now().Add(testTimeout); !r.Stable || len(r.Nodes) != 2; <-time.After(10 * time.Millisecond) {
		_, response = joined.adminRequest("GET", "/v1/cluster", "")
		if json.Unmarshal([]byte(response), &r) != nil || time.Now().After(end) {
			t.Fatal(response, joined.stderr.String())
		}
	}
}
