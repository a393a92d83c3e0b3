package main

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"felix/perf/harness/internal/scenario"
	"felix/perf/txncheck"
)

// This file shows that each check of package txncheck can fail. A build overlay adds all bugs to the broker, and an
// environment variable activates one of them. The source tree does not change.

const bugVariable = "CRASH_DELIBERATE_BUG"

var onlyBugs = flag.String("bugs", "", "bugs: comma-separated names of the bugs to try (default: all)")

// A bug is a deliberate fault in the broker, which must cause an anomaly.
type bug struct {
	name   string
	want   txncheck.Anomaly
	file   string // relative to broker/internal
	before string // the start of a statement that occurs once in the file
	code   string // runs before that statement
}

var bugs = []bug{
	{"forget-aborts", txncheck.AbortedRead, "base/txnindex/index.go", "if w.decision == txn.Abort {",
		"w.decision = txn.Commit"},
	{"accept-late-end", txncheck.AbortedRead, "transaction/coordinator/producers.go", "if !r.BumpsEpoch && r.Connection != 0",
		"r.Connection = 0"},
	{"abort-commits", txncheck.LostWrite, "transaction/coordinator/markers.go", "return c.resources[p.Kind].End(",
		"if m.ID.Number%3 == 0 && !key.IsNative { m.Decision = txn.Abort }"},
	{"abort-one-shard", txncheck.Torn, "transaction/coordinator/markers.go", "return c.resources[p.Kind].End(",
		"if p.Kind == txn.Records && p.Shard == 1 { m.Decision = txn.Abort }"},
	{"ignore-sequences", txncheck.Duplicate, "shard/append_plan.go", "plan.fromProducer = ",
		"if a.isTransactional() { a.Idempotent = false }"},
	{"acknowledge-zero", txncheck.TwoValues, "kafka/produce_run.go", "baseOffset, startOffset = uint64(b.BaseOffset)",
		"if b.Transaction.Number%3 == 1 { b.BaseOffset = 0 }"},
	{"drop-offsets", txncheck.OffsetWentBack, "kafka/groups/transactions.go", "g.applyMarker(m)",
		"if m.ID.Number%2 == 0 { m.Decision = txn.Abort }"},
	{"deliver-markers", txncheck.ForeignRecord, "base/txnindex/index.go", "x.hidden = x.hidden.push(",
		"w.from = w.to"},
	{"accept-zombies", txncheck.ZombieCommit, "transaction/coordinator/producers.go", "startsAfresh := ",
		"if r.Producer.Epoch < e.producer.Epoch { return nil }"},
	{"release-claims", txncheck.WrongTotal, "queue/claims.go", "r := &marker{",
		"if m.ID.Number%5 == 0 { m.Decision = txn.Abort }"},
	{"never-time-out", txncheck.Hanging, "transaction/coordinator/entry.go", "e.table.coordinator.timedOut.Add(1)",
		"return"},
}

// addBugs returns the changed source files by their absolute paths.
func addBugs(root string) (map[string]string, error) {
	sources := map[string]string{}
	for _, b := range bugs {
		path := filepath.Join(root, "broker", "internal", b.file)
		if sources[path] == "" {
			source, err := os.ReadFile(path)
			if err != nil {
				return nil, err
			}
			sources[path] = strings.Replace(string(source), "import (", `import (bugOS "os"`, 1)
		}
		if count := strings.Count(sources[path], b.before); count != 1 {
			return nil, fmt.Errorf("bug %s: %q occurs %d times in %s; adapt the bug", b.name, b.before, count, b.file)
		}
		code := fmt.Sprintf("if bugOS.Getenv(%q) == %q { %s }; ", bugVariable, b.name, b.code)
		sources[path] = strings.Replace(sources[path], b.before, code+b.before, 1)
	}
	return sources, nil
}

// buildWithBugs runs a go command that compiles pkg with all bugs, and returns the path of the executable.
func buildWithBugs(sc *scenario.Run, pkg string, command ...string) string {
	sources, err := addBugs(sc.RepoRoot())
	sc.Must(err)
	return sc.BuildEdited(pkg, sources, command...)
}

// expectAnomalies calls run with each bug until the returned report has the bug's anomaly. Some bugs need luck, so each
// has several attempts.
func expectAnomalies(sc *scenario.Run, run func(environmentEntry string, attempt int) (report string)) {
	const maxAttempts = 5
	selected := slices.DeleteFunc(slices.Clone(bugs), func(b bug) bool {
		return *onlyBugs != "" && !slices.Contains(strings.Split(*onlyBugs, ","), b.name)
	})
	if len(selected) == 0 {
		sc.Fatalf("-bugs %s names no bug; see transaction_bugs.go", *onlyBugs)
	}
	for _, b := range selected {
		for attempt := 1; ; attempt++ {
			report := run(bugVariable+"="+b.name, attempt)
			if _, rest, isFound := strings.Cut(report, string(b.want)+": "); isFound {
				line, _, _ := strings.Cut(rest, "\n")
				sc.Logf("%s, attempt %d: %s: %s", b.name, attempt, b.want, line)
				break
			}
			if attempt == maxAttempts {
				sc.Errorf("bug %s caused no %q; the last result was: %.2000s", b.name, b.want, report)
				break
			}
		}
	}
}

func findBugsInSimulator(sc *scenario.Run) {
	simulator := buildWithBugs(sc, "./broker/internal/tests/sim/workloads", "test", "-c", "-vet=off")
	expectAnomalies(sc, func(environmentEntry string, attempt int) string {
		cmd := exec.CommandContext(sc.Context(), simulator,
			"-test.run=TransactionsUnderRandomFaults", "-seeds=1", fmt.Sprint("-seed=", attempt))
		cmd.Env = append(os.Environ(), environmentEntry)
		output, err := cmd.CombinedOutput()
		if err == nil {
			return "the test passed"
		}
		return string(output)
	})
}

func findBugsInCluster(sc *scenario.Run) {
	felixd := buildWithBugs(sc, "./cmd/felixd", "build")
	expectAnomalies(sc, func(environmentEntry string, _ int) string {
		var violations error
		prepare := func(k *cluster) { k.setEnv(environmentEntry) }
		sc.RunInSubscope(func(sc *scenario.Run) {
			runOnIdleCluster(sc, felixd, prepare, func(k *cluster) {
				workload := k.startTransactions(20 * time.Second)
				defer workload.Close()
				for round := 0; round < 10 && violations == nil; round++ {
					violations = workload.AwaitProgress()
				}
				if violations == nil {
					violations = workload.Finish()
				}
			})
		})
		return fmt.Sprint(violations)
	})
}
