package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"felix/broker"
	"felix/cmd/internal/contexts"
	"felix/core/golden"
)

// mistakes lists commands that must fail, grouped by environment. The test substitutes real values
// for the addresses and paths: brokers at ports 5000 and 6000 with admin listeners at 5080 and
// 6080, a web server at 7000, a closed port 1, and files and directories in /tmp.
var mistakes = []struct {
	where    string
	brokers  int  // number of local brokers that the command can discover
	named    bool // the environment names the broker at 5000
	terminal bool // the command is interactive, and the user types n at every prompt
	commands []string
}{
	{"with a broker named by the environment", 0, true, false, []string{
		// The command line.
		"felix pbu",
		"felix stream lst",
		"felix pub --keys x orders",
		"felix pub orders x --batch many",
		"felix pub orders x --batch 0",
		"felix pub orders x --header trace",
		"felix pub orders x --acks all",
		"felix pub orders x --acks each --batch 2",
		"felix pub orders - -",
		"felix sub",
		"felix sub orders -o table",
		"felix sub orders --count 0",
		"felix sub orders --last 1 --from latest",
		"felix sub orders --from yesterday",
		"felix sub orders --from 10m",
		"felix stream create d --fsync always",
		"felix stream create d --memory --fsync none",
		"felix stream create d --memory --on-slow catch_up",
		"felix stream create d --memory --durable",
		"felix stream create d --retention 7days",
		"felix stream set orders",
		"felix stream set orders --retention-bytes much",
		"felix stream trim orders --before yesterday",
		"felix demo --records 1",
		"felix bench pub --acks all",
		"felix bench queue --durability memory",
		"felix bench queue --workers 1000",
		"felix bench cache --keys 0",
		"felix bench watch --watchers 5000",
		"felix bench counter --clients none",
		"felix bench counter --size 5",
		// Names.
		"felix pub 'a b' x",
		"felix pub nothing x",
		"felix sub nothing",
		"felix sub removed",
		"felix stream create a/b",
		"felix stream show nothing",
		"felix stream show 'a b'",
		"felix stream set nothing --retention 1s",
		"felix stream trim nothing --before 1",
		"felix stream rm nothing --yes",
		"felix stream ls -n none",
		"felix -n none stream show orders",
		// Operations that the stream does not support.
		"felix sub orders --from 1",
		"felix sub orders --shard 7",
		"felix sub single --from 9",
		"felix sub trimmed --from 0",
		"felix stream create orders --shards 3",
		"felix stream create d --shards 50000",
		"felix stream set prices --fsync none",
		"felix stream trim orders --before 1 --shard 7",
		"felix stream clear single",
		"felix stream rm old",
		`felix pub orders "$(head -c 100000 /dev/zero | tr '\0' x)"`,
		// Groups and caches.
		"felix group create orders a/b",
		"felix group create prices mail",
		"felix group create nothing mail",
		"felix group create orders mail --from noon",
		"felix group create orders mail --retry-delays soon",
		"felix group reset orders mail --to 1",
		"felix group reset orders mail --to 9 --shard 0",
		"felix group show orders nobody",
		"felix group dead-letters discard orders mail",
		"felix consume orders",
		"felix consume orders --group mail -- no-such-command",
		"felix consume prices --group mail",
		"felix cache create a/b",
		"felix cache create sessions --fsync always",
		"felix cache show nothing",
		"felix cache put nothing k v",
		"felix cache put sessions k v --ttl 1us",
		"felix cache put sessions k v --if-version 7",
		"felix cache get sessions nobody",
		"felix counter get sessions nothing",
		"felix counter add sessions visits many",
		// Addresses and certificates.
		"felix pub orders x --server 127.0.0.1:1",
		"felix pub orders x --server broker",
		"felix pub orders x --ca /tmp/other.pem",
		"felix pub orders x --ca /tmp/none.pem",
		"felix pub orders x --ca /tmp/text",
		"felix stream ls --admin 127.0.0.1:1",
		"felix stream ls --admin 127.0.0.1:7000",
		"felix stream ls --admin broker",
		// Directories.
		"felix wal verify /tmp/none",
		"felix wal show /tmp/empty",
		"felix wal verify '/tmp/felix data'",
		"felix wal dump '/tmp/felix data' --from 3",
		"felix wal catalog rebuild /tmp/empty",
		"felix wal catalog rebuild '/tmp/felix data'",
		// REST.
		"curl 127.0.0.1:5080/v1/streams",
		"curl 127.0.0.1:5080/v1/tenants/default/namespaces/default/streams/nothing",
		"curl 127.0.0.1:5080/v1/tenants/default/namespaces/default/streams?limit=many",
		`curl 127.0.0.1:5080/v1/tenants/default/namespaces/default/streams -d '{"stream":"a b"}'`,
		`curl 127.0.0.1:5080/v1/tenants/default/namespaces/default/streams -d '{"stream":"d","shards":"many"}'`,
		`curl 127.0.0.1:5080/v1/tenants/default/namespaces/default/streams -d '{"stream":"d","shard":2}'`,
		`curl 127.0.0.1:5080/v1/tenants/default/namespaces/default/streams -d '{"stream":'`,
		`curl 127.0.0.1:5080/v1/tenants/default/namespaces/default/streams -d ''`,
		`curl 127.0.0.1:5080/v1/tenants/default/namespaces/default/streams/orders/trim -d '{}'`,
	}},
	{"on a terminal", 0, true, true, []string{
		"felix pub ordrs x",
		"felix stream rm orders",
	}},
	{"without a broker", 0, false, false, []string{
		"felix pub orders x",
		"felix stream ls",
		"felix pub nobody x --server 127.0.0.1:5000 --ca '/tmp/felix data/tls/cert.pem'",
	}},
	{"beside two brokers", 2, false, false, []string{
		"felix pub orders x",
		"felix stream rm orders --yes",
		"felix stream show missing --server 127.0.0.1:5000",
	}},
}

// rawError matches fragments of raw Go errors, which users should never see.
var rawError = regexp.MustCompile(`\b(dial|read|write|listen) (tcp|udp)|\b(open|stat|mkdir|read|write) /|strconv\.|json: |yaml: |x509: |tls: |` +
	`[Uu]nmarshal|\bEOF\b|context (deadline|canceled)|%!|<nil>|0x[0-9a-f]{4}|\b(client|felix|wal|udp|netio|core|catalog): [a-z]+: |CRYPTO_ERROR|sendmsg`)

var (
	hintPattern = regexp.MustCompile("`([^`]+)`")
	unmarked    = regexp.MustCompile(`\bfelix (pub|sub|stream|wal|bench|demo|version|subscription|group|consume|cache|counter)\b|\bfelixd (-|config)`)
	placeholder = regexp.MustCompile(`\b[A-Z]{4,}(:[A-Z]+)?\b`)
)

// TestErrorMessagesAndHints runs the failing commands and compares their output with
// testdata/mistakes.txt. It then follows every hint in backquotes: a command is run as it is, and
// flags are appended to the failed command.
func TestErrorMessagesAndHints(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	f := newFixture(t, broker.Config{
		AutoCreate: broker.Off, Limits: broker.Limits{FrameBytes: 64 << 10},
		DataDir: filepath.Join(t.TempDir(), "felix data"), Log: broker.LogConfig{SegmentBytes: 1 << 20},
	})
	other := newFixture(t, broker.Config{})
	for _, command := range []string{
		"stream create orders --shards 2", "pub orders a b c", "stream create single", "pub single x", "stream create prices --memory", "stream create old",
		"stream create unused", "stream create removed", "stream rm removed --yes", "stream create trimmed",
		"pub trimmed a b", "stream trim trimmed --before 1 --yes",
		"cache create sessions", "group create orders mail",
	} {
		f.mustRun("", strings.Fields(command)...)
	}
	page := &http.Server{Handler: http.NotFoundHandler()}
	pageListener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go page.Serve(pageListener)
	defer page.Close()
	dir := t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, "empty"), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "text"), []byte("a\nb\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	var here, there []string // replacement pairs, from table values to real values and back
	for _, pair := range [][2]string{
		{"127.0.0.1:5000", f.broker.Addr().String()}, {"127.0.0.1:5080", f.broker.AdminAddr().String()},
		{"127.0.0.1:6000", other.broker.Addr().String()}, {"127.0.0.1:6080", other.broker.AdminAddr().String()},
		{"127.0.0.1:7000", pageListener.Addr().String()}, {"/tmp/other.pem", other.broker.CAFile()}, {"/tmp/felix data", f.broker.DataDir()},
		{"/tmp/none", filepath.Join(dir, "none")}, {"/tmp/empty", filepath.Join(dir, "empty")}, {"/tmp/text", filepath.Join(dir, "text")},
		{"(pid 4242)", fmt.Sprintf("(pid %d)", os.Getpid())},
	} {
		here, there = append(here, pair[0], pair[1]), append(there, pair[1], pair[0])
	}
	toTest, toTable := strings.NewReplacer(here...), strings.NewReplacer(there...)
	filled := strings.NewReplacer("--server HOST:PORT", "--server 127.0.0.1:5000", "--admin HOST:PORT", "--admin 127.0.0.1:5080",
		"--ca FILE", "--ca '/tmp/felix data/tls/cert.pem'", "NAME", "unused", "FILE", "/tmp/text")

	var text strings.Builder
	for _, group := range mistakes {
		fmt.Fprintf(&text, "# %s\n", group.where)
		var environ []string
		if group.named {
			environ = f.environ
		}
		for i, b := range []*broker.Broker{f.broker, other.broker}[:group.brokers] {
			ready := b.ReadyInfo()
			// Discovery files are per running process.
			ready.PID = []int{os.Getpid(), os.Getppid()}[i]
			remove, err := contexts.Write(ready)
			if err != nil {
				t.Fatal(err)
			}
			defer remove()
		}
		// paste runs a command line and returns its output with the table's addresses and paths.
		paste := func(line, typed string, terminal bool) (code int, printed string) {
			words := shellSplit(t, toTest.Replace(line))
			var stdout, stderr syncBuffer
			switch words[0] {
			case "felix":
				ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
				defer cancel()
				code = run(ctx, processEnv{args: words[1:], environ: environ, stdin: strings.NewReader(typed), stdout: &stdout, stderr: &stderr, interactive: terminal})
			case "curl":
				code = curl(t, &stdout, words[1:])
			case "felixd":
				if len(words) > 1 {
					t.Errorf("%s: this test cannot check felixd flags", line)
				}
			default:
				command := exec.CommandContext(t.Context(), words[0], words[1:]...)
				command.Stdout, command.Stderr = &stdout, &stderr
				command.Run()
				code = command.ProcessState.ExitCode()
			}
			return code, toTable.Replace(stdout.String() + stderr.String())
		}
		// follow maps a suggested command to the message that suggested it.
		follow := map[string]string{}
		var order []string
		for _, line := range group.commands {
			code, printed := paste(line, "n\n", group.terminal)
			fmt.Fprintf(&text, "\n$ %s\n%s[%d]\n", line, printed, code)
			if raw := rawError.FindString(printed); raw != "" || code == exitOK {
				t.Errorf("%s: exit code %d, raw Go error %q:\n%s", line, code, raw, printed)
			}
			prose := hintPattern.ReplaceAllString(printed, "")
			if command := unmarked.FindString(prose); command != "" {
				t.Errorf("%s: %q is a command outside of backquotes:\n%s", line, command, printed)
			}
			for _, quoted := range hintPattern.FindAllStringSubmatch(printed, -1) {
				for _, word := range placeholder.FindAllString(quoted[1], -1) {
					if !strings.Contains(prose, word) {
						t.Errorf("%s: placeholder %s is not explained:\n%s", line, word, printed)
					}
				}
				command := filled.Replace(quoted[1])
				if strings.HasPrefix(command, "-") {
					command = line + " " + command
				}
				if strings.Contains(command, "felix sub ") {
					command += " --until-end" // otherwise it would wait for records
				}
				if follow[command] == "" {
					follow[command], order = printed, append(order, command)
				}
			}
		}
		for _, command := range order {
			if code, printed := paste(command, "unused\n", true); code != exitOK {
				t.Errorf("the hint %s exited with %d:\n%sIt was suggested by:\n%s", command, code, printed, follow[command])
			}
		}
		text.WriteString("\n")
	}
	golden.Check(t, "testdata/mistakes.txt", text.String())
}

// shellSplit uses a shell to split a command line into words.
func shellSplit(t *testing.T, line string) []string {
	t.Helper()
	words, err := exec.CommandContext(t.Context(), "sh", "-c", `printf '%s\0' `+line).Output()
	if err != nil {
		t.Fatalf("%s: %v", line, err)
	}
	return strings.Split(strings.TrimSuffix(string(words), "\x00"), "\x00")
}

// curl emulates the curl command with an address and an optional -d, and returns the HTTP status.
func curl(t *testing.T, out io.Writer, words []string) int {
	t.Helper()
	method, body := http.MethodGet, ""
	if len(words) == 3 {
		method, body = http.MethodPost, words[2]
	}
	request, err := http.NewRequestWithContext(t.Context(), method, "http://"+words[0], strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	defer http.DefaultClient.CloseIdleConnections()
	io.Copy(out, response.Body)
	return response.StatusCode
}

func TestAdminCommandPatternNamesExistingCommands(t *testing.T) {
	for command, needsAdmin := range map[string]bool{
		"stream show": true, "group show": true, "tenant show": true, "whoami": true,
		"cache ls": true, "cache show": true, "cache create": true,
		"cache get": false, "cache keys ls": false, "pub": false,
	} {
		if code, _, stderr := runCommand(t.Context(), nil, "", strings.Fields(command+" --help")...); code != exitOK {
			t.Errorf("felix %s --help exited with %d: %s", command, code, stderr)
		}
		if got := adminCommandPattern.MatchString("`felix " + command + "`"); got != needsAdmin {
			t.Errorf("the pattern matches felix %s: got %v, want %v", command, got, needsAdmin)
		}
	}
}
