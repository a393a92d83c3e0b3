package main

import (
	"os"
	"strings"
	"testing"

	"felix/cmd/internal/clidoc"
	"felix/core/golden"
)

// TestCLIDocumentIsCurrent checks the last section of docs/reference/cli.md. The test of the same name in
// cmd/felix maintains the rest.
func TestCLIDocumentIsCurrent(t *testing.T) {
	const file = "../../docs/reference/cli.md"
	have, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	felix, _, _ := strings.Cut(string(have), "\n## felixd\n")
	want := felix + clidoc.Render(rootCommand(processEnv{}))
	golden.Check(t, file, want)
}

func TestPagesUseOnlyExistingCommandsAndFlags(t *testing.T) {
	mistakes, err := clidoc.CheckPages(rootCommand(processEnv{}), "../..")
	if err != nil {
		t.Fatal(err)
	}
	for _, mistake := range mistakes {
		t.Error(mistake)
	}
}
