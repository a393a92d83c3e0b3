package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"felix/broker"
)

// A readme iterates over the code blocks of README.md and then of the page that continues it.
type readme struct {
	t    *testing.T
	text string
}

// block returns the next code block in the given language and advances past it.
func (r *readme) block(language string) string {
	r.t.Helper()
	_, rest, ok := strings.Cut(r.text, "\n```"+language+"\n")
	block, rest, ok2 := strings.Cut(rest, "\n```\n")
	if !ok || !ok2 {
		r.t.Fatalf("the pages have no further block of %q", language)
	}
	r.text = "\n" + rest
	return block + "\n"
}

// TestReadme runs the examples in README.md in order and compares their output: first pub and sub,
// then the Go program of docs/getting-started/first-go-program.md in a separate module. Only the
// port differs from the pages.
func TestReadme(t *testing.T) {
	if testing.Short() {
		t.Skip("builds a program")
	}
	t.Parallel()
	root, err := filepath.Abs(filepath.Join("..", ".."))
	if err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile(filepath.Join(root, "README.md"))
	if err != nil {
		t.Fatal(err)
	}
	goPage, err := os.ReadFile(filepath.Join(root, "docs/getting-started/first-go-program.md"))
	if err != nil {
		t.Fatal(err)
	}
	r := &readme{t, string(page) + string(goPage)}

	// Emulate a fresh clone with symbolic links, and create the example module next to it.
	work := t.TempDir()
	clone, hello := filepath.Join(work, "felix"), filepath.Join(work, "hello")
	for _, dir := range []string{clone, hello} {
		if err := os.Mkdir(dir, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	entries, err := os.ReadDir(root)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		if name := e.Name(); !strings.HasPrefix(name, ".") && name != "felix-data" {
			if err := os.Symlink(filepath.Join(root, name), filepath.Join(clone, name)); err != nil {
				t.Fatal(err)
			}
		}
	}
	f := newFixture(t, broker.Config{DataDir: filepath.Join(clone, "felix-data")})

	for range 2 {
		command, want, _ := strings.Cut(r.block("console"), "\n")
		args := strings.Fields(strings.TrimPrefix(command, "$ felix "))
		if args[0] == "sub" {
			args = append(args, "--count", "1")
		}
		_, stdout, stderr := runCommand(t.Context(), f.environ, "", args...)
		if got := strings.ReplaceAll(stderr+stdout, f.broker.Addr().String(), "127.0.0.1:5000"); got != want {
			t.Errorf("%s\nprints  %qREADME.md has %q", command, got, want)
		}
	}

	program := strings.Replace(r.block("go"), `"localhost:5000"`, `"`+f.broker.Addr().String()+`"`, 1)
	if err := os.WriteFile(filepath.Join(hello, "main.go"), []byte(program), 0o644); err != nil {
		t.Fatal(err)
	}
	commands, want := r.block("sh"), r.block("")
	if !strings.Contains(string(goPage), "not published yet") {
		// After .ci/rename, the page downloads the module, but the test must use this source tree.
		const useClone = `m=$(go list -C ../felix -m); go mod edit -require "$m@v0.0.0" -replace "$m=../felix"`
		commands = strings.Replace(commands, "go get ", useClone+"\ngo get ", 1)
	}
	sh := exec.CommandContext(t.Context(), "sh", "-ec", commands)
	sh.Dir = hello
	// The modules that built this test are all it needs, so nothing is downloaded.
	sh.Env = append(os.Environ(), "GOPROXY=off", "GOSUMDB=off", "GOWORK=off")
	var stderrText strings.Builder
	sh.Stderr = &stderrText
	got, err := sh.Output()
	if err != nil || string(got) != want {
		t.Errorf("%s%v\n%s\nprints %q, the page has %q", commands, err, stderrText.String(), got, want)
	}
}
