package httpguide

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/broker"
	"felix/broker/api"
	"felix/client/clienttest"
	"felix/core/pace"
)

const namespace = "/v1/tenants/default/namespaces/default"

type fixture struct {
	t      *testing.T
	ctx    context.Context
	broker *clienttest.Broker
}

func newFixture(t *testing.T) fixture {
	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	t.Cleanup(cancel)
	return fixture{t, ctx, clienttest.Run(t, func(c *broker.Config) {
		c.Admin, c.HTTPListen = "127.0.0.1:0", "127.0.0.1:0"
	})}
}

func (f fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f fixture) request(method, path string, body, response any) {
	f.t.Helper()
	c := api.Client{BaseURL: fmt.Sprint("http://", f.broker.AdminAddr())}
	_, err := c.Do(f.ctx, method, namespace+path, body, response)
	f.must(err)
}

// command returns a command line whose last word is a file with the page's first code block in that language.
func (f fixture) command(page, language, line string) *exec.Cmd {
	text, err := os.ReadFile(filepath.Join("../../../docs/guides/http", page))
	f.must(err)
	_, code, _ := strings.Cut(string(text), "```"+language+"\n")
	code, _, _ = strings.Cut(code, "```")
	words := strings.Fields(line)
	cmd := exec.CommandContext(f.ctx, words[0], words[1:]...)
	cmd.Dir = f.t.TempDir()
	f.must(os.WriteFile(filepath.Join(cmd.Dir, words[len(words)-1]), []byte(code), 0o600))
	url := fmt.Sprint("http://", f.broker.HTTPAddr(), namespace)
	cmd.Env = append(os.Environ(), "FELIX_AUTH_TOKEN=any",
		"GROUP_URL="+url+"/streams/orders/groups/billing", "CACHE_URL="+url+"/caches/sessions")
	cmd.Stderr = f.t.Output()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

func TestWorkersFinishTheirJobs(t *testing.T) {
	for language, line := range map[string]string{
		"bash": "bash worker.sh", "python": "python3 worker.py", "typescript": "node worker.mts",
	} {
		t.Run(language, func(t *testing.T) {
			f := newFixture(t)
			f.request("POST", "/streams", map[string]any{"stream": "orders", "shards": 3, "durable": true}, nil)
			worker := f.command("workers.md", language, line)
			stdout, err := worker.StdoutPipe()
			f.must(err)
			f.must(worker.Start())
			defer worker.Wait()
			defer worker.Cancel()
			lines := bufio.NewScanner(stdout)
			for _, payload := range []string{"hello", `{"a": "b\n"}`, "größer"} {
				f.request("POST", "/streams/orders/records", map[string]any{"key": payload, "payload": payload}, nil)
				if !lines.Scan() || lines.Text() != "processed "+payload {
					t.Fatalf("the worker has printed %q for %q", lines.Text(), payload)
				}
			}
			for isFinished := false; !isFinished; pace.Sleep(f.ctx, 10*time.Millisecond) {
				var group map[string]any
				f.request("GET", "/streams/orders/groups/billing", nil, &group)
				isFinished = group["lag"] == 0.0 && group["in_flight"] == 0.0 && group["dead_letters"] == 0.0
			}
		})
	}
}

func TestCacheCommands(t *testing.T) {
	f := newFixture(t)
	f.request("POST", "/caches", map[string]any{"cache": "sessions"}, nil)
	output, err := f.command("README.md", "bash", "bash -e cache.sh").Output()
	if err != nil || string(output) != "second{\"value\":5}\n" {
		t.Errorf("the output is %q, with the error %v", output, err)
	}
}
