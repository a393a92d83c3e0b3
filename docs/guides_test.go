//go:build linux

package docs

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"felix/broker"
)

// These addresses stand for the test broker's addresses in a page.
const (
	defaultListen = "127.0.0.1:5000"
	defaultAdmin  = "127.0.0.1:8080"
)

// pageTimeout ends a page whose command hangs.
const pageTimeout = 2 * time.Minute

// A command is a shell command of a page with its expected output.
type command struct {
	line   int // line number in the page
	text   string
	output []string
}

// parseCommands returns the commands with the prompt "$" in the console blocks of a page.
func parseCommands(page string) []*command {
	var commands []*command
	var current *command
	inBlock := false
	continued := false
	for i, line := range strings.Split(page, "\n") {
		line = strings.TrimSpace(line)
		switch {
		case strings.HasPrefix(line, "```"):
			inBlock = line == "```console"
			current = nil
			continued = false
		case !inBlock || line == "":
		case continued:
			current.text += "\n" + line
			continued = strings.HasSuffix(line, `\`)
		case strings.HasPrefix(line, "$ "):
			current = &command{line: i + 1, text: line[2:]}
			commands = append(commands, current)
			continued = strings.HasSuffix(line, `\`)
		case machinePrompt.MatchString(line):
			current = nil
		case current != nil:
			current.output = append(current.output, line)
		}
	}
	return commands
}

var machinePrompt = regexp.MustCompile(`^[\w-]+\$ `)

// firstMissingLine returns the first expected line that the output lacks, or "" if it has them all.
func firstMissingLine(expected []string, output string) string {
	collapse := func(line string) string { return strings.Join(strings.Fields(line), " ") }
	lines := strings.Split(output, "\n")
	for _, want := range expected {
		if want == "..." {
			continue
		}
		quoted := regexp.QuoteMeta(collapse(want))
		pattern := regexp.MustCompile("^" + strings.ReplaceAll(quoted, `\.\.\.`, ".*") + "$")
		i := slices.IndexFunc(lines, func(line string) bool { return pattern.MatchString(collapse(line)) })
		if i < 0 {
			return want
		}
		lines = lines[i+1:]
	}
	return ""
}

func TestFirstMissingLine(t *testing.T) {
	const output = "NAME   LAG\norders 12\ndone in 3 ms\n"
	tests := []struct {
		expected []string
		missing  string
	}{
		{[]string{"NAME LAG", "...", "done in ... ms"}, ""},
		{[]string{"orders 1"}, "orders 1"},
		{[]string{"orders 12", "NAME LAG"}, "NAME LAG"},
		{[]string{"orders 12", "orders 12"}, "orders 12"},
	}
	for _, test := range tests {
		if got := firstMissingLine(test.expected, output); got != test.missing {
			t.Errorf("firstMissingLine(%q) = %q, want %q", test.expected, got, test.missing)
		}
	}
}

// TestGuides runs the commands of each page against a broker process. See the package comment.
func TestGuides(t *testing.T) {
	if testing.Short() {
		t.Skip("builds programs")
	}
	bin := t.TempDir()
	build := exec.Command("go", "build", "-ldflags=-s -w", "-o", bin+"/", "../cmd/felix", "../cmd/felixd")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("go build: %v\n%s", err, out)
	}
	for _, file := range pages(t) {
		commands := parseCommands(readFile(t, file))
		if len(commands) == 0 {
			continue
		}
		t.Run(strings.TrimSuffix(file, ".md"), func(t *testing.T) {
			t.Parallel()
			runPage(t, bin, file, commands)
		})
	}
}

func runPage(t *testing.T, bin, file string, commands []*command) {
	// t.TempDir would make the path of the admin socket too long.
	home, err := os.MkdirTemp("", "felix-docs")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(home) })
	workDir := filepath.Join(home, "work")
	if err := os.Mkdir(workDir, 0o755); err != nil {
		t.Fatal(err)
	}
	environ := []string{
		"PATH=" + bin + ":" + os.Getenv("PATH"),
		"HOME=" + home,
		"XDG_CONFIG_HOME=" + filepath.Join(home, ".config"),
	}
	ready := startBroker(t, bin, workDir, environ)
	toActual := strings.NewReplacer(defaultListen, ready.Listen, defaultAdmin, ready.Admin)
	toDefault := strings.NewReplacer(ready.Listen, defaultListen, ready.Admin, defaultAdmin)

	var script strings.Builder
	for i, c := range commands {
		fmt.Fprintf(&script, "{ %s\n} >\"$HOME/%d.out\" 2>&1\n", toActual.Replace(c.text), i)
		fmt.Fprintf(&script, "echo $? >\"$HOME/%d.status\"\n", i)
	}
	ctx, cancel := context.WithTimeout(t.Context(), pageTimeout)
	defer cancel()
	shell := exec.CommandContext(ctx, "bash", "-o", "pipefail", "-c", script.String())
	shell.Dir = workDir
	shell.Env = environ
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	if err := shell.Start(); err != nil {
		t.Fatal(err)
	}
	shellErr := shell.Wait()
	syscall.Kill(-shell.Process.Pid, syscall.SIGKILL) // end the commands that run in the background

	for i, c := range commands {
		prefix := filepath.Join(home, fmt.Sprint(i))
		rawOutput, _ := os.ReadFile(prefix + ".out") // a missing file is reported with the status
		output := toDefault.Replace(string(rawOutput))
		rawStatus, err := os.ReadFile(prefix + ".status")
		if err != nil {
			t.Fatalf("%s:%d: %s\ndid not finish (%v), and printed:\n%s", file, c.line, c.text, shellErr, output)
		}
		status := strings.TrimSpace(string(rawStatus))
		if (status != "0") != strings.Contains(c.text, "# fails") {
			t.Errorf("%s:%d: %s\nexited with code %s and printed:\n%s", file, c.line, c.text, status, output)
		} else if missing := firstMissingLine(c.output, output); missing != "" {
			t.Errorf("%s:%d: %s\ndid not print %q, but:\n%s", file, c.line, c.text, missing, output)
		}
	}
}

// startBroker starts felixd on random ports in workDir and stops it when the test ends.
func startBroker(t *testing.T, bin, workDir string, environ []string) broker.ReadyInfo {
	readyFile := filepath.Join(t.TempDir(), "ready.json")
	felixd := exec.Command(filepath.Join(bin, "felixd"),
		"--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0", "--ready-file", readyFile)
	felixd.Dir = workDir
	felixd.Env = environ
	var log strings.Builder
	felixd.Stderr = &log
	banner, err := felixd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := felixd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		felixd.Process.Kill()
		felixd.Wait()
		if t.Failed() {
			t.Logf("log of felixd:\n%s", log.String())
		}
	})
	// The banner is printed after the ready file and the context file have been written.
	if _, err := bufio.NewReader(banner).ReadString('\n'); err != nil {
		t.Fatalf("felixd did not start: %v", err)
	}
	var ready broker.ReadyInfo
	if err := json.Unmarshal([]byte(readFile(t, readyFile)), &ready); err != nil {
		t.Fatal(err)
	}
	return ready
}
