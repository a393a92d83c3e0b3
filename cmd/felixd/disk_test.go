package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/client"
	"felix/core/await"
)

// expectStartFailure runs felixd, checks that it exits with code 1 and one error message, and
// returns that message. If unprivileged is true and the test runs as root, felixd runs as the user
// nobody.
func expectStartFailure(t *testing.T, unprivileged bool, args ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), testTimeout)
	defer cancel()
	var stderr syncBuffer
	cmd := exec.CommandContext(ctx, binary, append([]string{"--listen", "127.0.0.1:0", "--admin", "off"}, args...)...)
	cmd.Env = testEnviron(t.TempDir())
	cmd.Stderr = &stderr
	if unprivileged && os.Getuid() == 0 {
		if err := os.Chmod(filepath.Dir(binary), 0o755); err != nil {
			t.Fatal(err)
		}
		cmd.SysProcAttr = &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
	}
	cmd.Run()
	var messages []string
	for line := range strings.Lines(stderr.String()) {
		if strings.HasPrefix(line, "felixd: ") {
			messages = append(messages, line)
		}
	}
	if code := cmd.ProcessState.ExitCode(); code != exitFailure || len(messages) != 1 {
		t.Errorf("exit code %d, want %d and one error message:\n%s", code, exitFailure, stderr.String())
	}
	return strings.Join(messages, "")
}

func (d *daemon) adminRequest(method, path, body string) (code int, responseBody string) {
	d.t.Helper()
	request, err := http.NewRequest(method, "http://"+d.Admin+path, strings.NewReader(body))
	if err != nil {
		d.t.Fatal(err)
	}
	request.Header.Set("Content-Type", "application/json")
	defer http.DefaultClient.CloseIdleConnections()
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		d.t.Fatal(err)
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		d.t.Fatal(err)
	}
	return response.StatusCode, string(content)
}

const streamsPath = "/v1/tenants/default/namespaces/default/streams/"

// eventually polls a condition until it holds, and ends the test at the timeout.
var eventually = await.Poller{Interval: 20 * time.Millisecond, Timeout: testTimeout}.Until

// A filler publishes 64 KiB records that contain their offset, and tracks the next offset of each
// stream.
type filler struct {
	t    *testing.T
	ctx  context.Context
	c    *client.Client
	next map[string]client.Offset
}

func record(stream string, offset client.Offset) []byte {
	return bytes.Repeat(fmt.Appendf(nil, "%s %8d;", stream, offset), 64<<10/(len(stream)+10))
}

// publish publishes the next record. It returns an error if the disk is full, and fails the test on
// any other error.
func (f *filler) publish(stream string) error {
	f.t.Helper()
	ack, err := f.c.Publish(f.ctx, stream, record(stream, f.next[stream]))
	if errors.Is(err, client.ErrOverloaded) {
		var rejection *client.Error
		if !errors.As(err, &rejection) || rejection.RetryAfter <= 0 || !strings.Contains(rejection.Message, "disk is full") || !strings.Contains(rejection.Message, "resume automatically") {
			f.t.Fatalf("unexpected error for a full disk: %v", err)
		}
		return err
	}
	if err != nil || ack.Offset != f.next[stream] {
		f.t.Fatalf("%s: %+v, %v, want offset %d", stream, ack, err, f.next[stream])
	}
	f.next[stream]++
	return nil
}

func (f *filler) fill(stream string, limit int) (n int) {
	f.t.Helper()
	for ; n < limit && f.publish(stream) == nil; n++ {
	}
	return n
}

// verify checks the records of a stream from an offset to the end.
func (f *filler) verify(stream string, from client.Offset) {
	f.t.Helper()
	for from < f.next[stream] {
		page, err := f.c.ReadPage(f.ctx, stream, 0, from, client.ReadOptions{})
		if err != nil || len(page.Records) == 0 {
			f.t.Fatalf("%s at %d of %d: %d records, %v", stream, from, f.next[stream], len(page.Records), err)
		}
		for _, r := range page.Records {
			if r.Offset != from || !bytes.Equal(r.Data, record(stream, from)) {
				f.t.Fatalf("%s: %.30q at %d, want record %d", stream, r.Data, r.Offset, from)
			}
			from++
		}
	}
}

// firstOffset returns the oldest retained offset of a stream.
func (f *filler) firstOffset(stream string) client.Offset {
	f.t.Helper()
	_, err := f.c.ReadPage(f.ctx, stream, 0, 0, client.ReadOptions{MaxRecords: 1})
	if gone, ok := errors.AsType[*client.CursorError](err); ok {
		return gone.Available
	}
	if err != nil {
		f.t.Fatal(err)
	}
	return 0
}
