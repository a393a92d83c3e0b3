package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/cmd/internal/contexts"
	"felix/core/golden"
)

// A user runs commands with a separate configuration directory and environment.
type user struct {
	t       *testing.T
	environ []string
}

func newUser(t *testing.T, environ ...string) user {
	return user{t, append(environ, "XDG_CONFIG_HOME="+t.TempDir())}
}

// run runs a command line, checks its exit code, and returns its standard output and standard
// error.
func (u user) run(want int, format string, args ...any) string {
	u.t.Helper()
	line := fmt.Sprintf(format, args...)
	code, stdout, stderr := runCommand(u.t.Context(), u.environ, "", strings.Fields(line)...)
	if code != want {
		u.t.Errorf("felix %s: exit code %d, want %d\n%s%s", line, code, want, stdout, stderr)
	}
	return stdout + stderr
}

// TestAccessScenario replays the commands in testdata/access.txt, which go from a new broker on a
// public address to tenants, keys and their audit log. The first two commands are all that a
// publisher with its own key needs.
func TestAccessScenario(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("XDG_CONFIG_HOME", dir)
	b, err := brokertest.Start(t.Context(), broker.Config{Listen: "0.0.0.0:0", Admin: "0.0.0.0:0"})
	if err != nil {
		t.Fatal(err)
	}
	defer b.Close()
	if _, err := contexts.Write(b.ReadyInfo()); err != nil {
		t.Fatal(err)
	}
	script, err := os.ReadFile(filepath.Join("testdata", "access.txt"))
	if err != nil {
		t.Fatal(err)
	}
	names := []string{"$ADDR", dialableAddr(b.Addr().String()), "$ADMIN", dialableAddr(b.AdminAddr().String()), "$CA", b.CAFile(), "$DIR", dir}
	fill := strings.NewReplacer(names...)
	slices.Reverse(names)
	users := map[string]user{"host": newUser(t), "shop": newUser(t), "ann": newUser(t)}
	var text strings.Builder
	for _, step := range regexp.MustCompile(`(?m)^(\w+)\$ felix (.*)$`).FindAllStringSubmatch(string(script), -1) {
		code, stdout, stderr := runCommand(t.Context(), users[step[1]].environ, "", strings.Fields(fill.Replace(step[2]))...)
		printed := regexp.MustCompile(`\d{4}-\S+Z|127.0.0.1:\d+ +|\b\d{10}\b`).
			ReplaceAllStringFunc(strings.NewReplacer(names...).Replace(stdout+stderr), func(s string) string {
				return map[bool]string{true: "PEER  ", false: "TIME"}[strings.HasSuffix(s, " ")]
			})
		fmt.Fprintf(&text, "%s\n%s", step[0], printed)
		if code != exitOK {
			fmt.Fprintf(&text, "exit code %d\n", code)
		}
	}
	golden.Check(t, "testdata/access.txt", text.String())
	if info, err := os.Stat(filepath.Join(dir, "shop.key")); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info, err)
	}
}

// An anonymous user who created the first key over the network could not then grant it a role.
func TestFirstKeyRequiresAdminSocket(t *testing.T) {
	f := newFixture(t, broker.Config{})
	u := newUser(t, f.environ...)
	u.run(exitUsage, "key create ann --role admin")
	u.run(exitOK, "pub orders x")
	key := u.run(exitOK, "key create ann --role admin,operator --admin %s", f.broker.ReadyInfo().AdminSocket)
	u.run(exitDenied, "pub orders x")
	u.run(exitOK, "bench pub --publishers 1 --duration 1s --warmup 0 --token %s", key)
}

func TestContextWithoutAdminAddress(t *testing.T) {
	u := newUser(t)
	u.run(exitOK, "context add prod --server fx-1:5000")
	if got := u.run(exitUsage, "stream ls"); !strings.Contains(got, "`--context prod --admin HOST:PORT`") {
		t.Errorf("the error does not suggest keeping the context: %s", got)
	}
}

func TestPlainHTTPToAnotherMachineIsRefused(t *testing.T) {
	environ := []string{"XDG_CONFIG_HOME=" + t.TempDir()}
	for _, tt := range []struct {
		command string
		want    int
	}{
		{"stream ls --token secret --admin http://192.0.2.1:8080", exitUsage},
		{"context add lab --admin http://192.0.2.1:8080", exitUsage},
		{"context add lab --admin http://192.0.2.1:8080 --insecure-http", exitOK},
		{"stream ls --context lab --admin http://192.0.2.2:8080", exitUsage},
	} {
		code, _, stderr := runCommand(t.Context(), environ, "", strings.Fields(tt.command)...)
		if code != tt.want || code != exitOK && !strings.Contains(stderr, "--insecure-http") {
			t.Errorf("felix %s: exit code %d: %s", tt.command, code, stderr)
		}
	}
}

func TestKeyWithoutRolesIsToldSo(t *testing.T) {
	f := newFixture(t, broker.Config{})
	u, socket := newUser(t, f.environ...), f.broker.ReadyInfo().AdminSocket
	file := filepath.Join(t.TempDir(), "shop.key")
	u.run(exitOK, "key create ann --role admin,operator --admin %s", socket)
	u.run(exitOK, "key create shop --out %s --admin %s", file, socket)
	wantAll(t, u.run(exitDenied, "pub orders x --key-file %s", file),
		"felix: the broker denied access\n", "key:shop has no permissions", "felix access grant")
}
