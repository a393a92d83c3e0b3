package main

import (
	"os"
	"strings"
	"testing"

	"felix/cmd/internal/clidoc"
	"felix/core/golden"
)

var cliIntroduction = strings.ReplaceAll(`# Command-line reference

felix consists of two programs: [~felix~](#felix) is the client and administration tool, and
[~felixd~](#felixd) is the broker. This page is generated from their commands and has the same text as
~--help~. It assumes the terms in [Concepts](../getting-started/concepts.md).

**Verbs.** ~ls~ lists objects, ~show~ prints one object, and ~rm~ removes one. The parts of an object have
a noun of their own: ~felix cache keys rm~ removes a key, and ~felix cache rm~ removes the whole cache.

**Choosing a broker.** Without ~--server~ or a saved context, ~felix~ uses the broker that you run on
this machine. For a remote broker, ~--server~ is the address for publishing and consuming, and
~--admin~ is the address of its [HTTP API](http-api.md). ~felix context add~ saves both under a name.
A flag overrides its environment variable, which overrides the saved context. With ~--server~ or
~--admin~, however, ~felix~ ignores the whole context unless you also pass ~--context~, so that it
does not send the saved key to a different broker. The flags that are listed under
[~felix~](#felix) apply to all its commands.

**Output.** Results go to standard output, and all other messages go to standard error. Tables round
their numbers, so use ~-o json~ in scripts.

**Exit codes.** ~felix~ uses the following codes. ~felixd~ uses 0, 1 and 2, and 78 if it does not
support the cluster version of its data directory.

| Code | Meaning |
|---|---|
| 0 | The command succeeded. |
| 1 | The command failed for a reason that has no code of its own. |
| 2 | The command line or a value in it is invalid. |
| 3 | The stream, key or other object does not exist. |
| 4 | Authentication failed, or a permission is missing. |
| 5 | The broker is unavailable, or the request timed out. |
| 6 | The request conflicts with the current state. |

~felixd~ also accepts every [setting](settings.md) as a flag. Only the most common are listed here.
`, "~", "`")

// TestCLIDocumentIsCurrent checks docs/reference/cli.md up to the section on felixd, which the test of the
// same name in cmd/felixd maintains.
func TestCLIDocumentIsCurrent(t *testing.T) {
	const file, felixdHeading = "../../docs/reference/cli.md", "\n## felixd\n"
	have, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	_, felixd, _ := strings.Cut(string(have), felixdHeading)
	want := cliIntroduction + clidoc.Render(new(app).rootCommand()) + felixdHeading + felixd
	golden.Check(t, file, want)
}

func TestPagesUseOnlyExistingCommandsAndFlags(t *testing.T) {
	mistakes, err := clidoc.CheckPages(new(app).rootCommand(), "../..")
	if err != nil {
		t.Fatal(err)
	}
	for _, mistake := range mistakes {
		t.Error(mistake)
	}
}
