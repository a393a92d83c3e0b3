// Package docs tests the documentation. It has no code of its own.
//
// A page covers one task in at most 1,500 words, and the README.md of its folder links to it.
//
// TestGuides runs the commands of every page below this directory. A command is a line of a "console"
// code block that starts with "$ ". A trailing backslash continues it on the next line.
//
//   - Each page gets a new development broker and an empty working directory. Its commands run in
//     order in one shell, so variables and files persist.
//   - The lines after a command are its expected output. Each must match a line of standard output
//     or standard error, in order. Runs of blanks are equal, "..." matches any text, and the command
//     may print additional lines.
//   - A command must succeed, unless it ends with a comment that starts with "# fails".
//   - The broker uses random ports, which the page spells as the default ports.
//
// Commands with the prompt of a machine, such as "fx-1$", need several brokers. The program
// perf/harness/faults runs them for the pages that its file guides.go lists. Code blocks of type "sh"
// are not run.
//
// TestGoSnippets type-checks every "go" code block, but does not run it.
//
//   - A block with a package clause is checked by itself, as a complete file.
//   - A block that declares a function is checked at package level.
//   - Any other block is checked as statements of a function that returns an error. It can use the
//     variables of earlier blocks on its page.
//   - The last two kinds need no imports, may leave variables unused, and can use ctx, c (a client),
//     data, err and process. See snippetImports and snippetGlobals.
//
// No test checks the two screenshots. To renew console.png, install Chromium and the fonts Inter and JetBrains Mono,
// run "go test -C broker/e2e ./console -run ShowsIncident -pictures DIR" with an existing absolute directory, and copy
// incident-light.png. Update flamegraph.png together with its explanation in operations/tuning/benchmark.md.
package docs
