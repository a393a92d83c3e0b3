package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"felix/broker"
	"felix/broker/api"
	"felix/client"
)

// newQueueFixture returns a broker whose stream jobs has 100 records of mixed sizes. The group mail and the
// subscription report have read none of them.
func newQueueFixture(t *testing.T) *fixture {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "jobs", "--shards", "2")
	f.mustRun("", "group", "create", "jobs", "mail")
	f.mustRun("", "subscription", "reset", "jobs", "report", "--create", "--to", "earliest")
	f.publishJobs(100)
	return f
}

func (f *fixture) publishJobs(count int) {
	var lines strings.Builder
	for i := range count {
		fmt.Fprintln(&lines, i, strings.Repeat("x", i%3*2000))
	}
	f.mustRun(lines.String(), "pub", "jobs")
}

// deadLetterJobs turns records of the group mail into dead letters.
func (f *fixture) deadLetterJobs(count int) {
	c, err := client.Dial(f.t.Context(), f.broker.Addr().String(), client.WithCAFile(f.broker.CAFile()))
	must(f.t, err)
	defer c.Close()
	g, err := c.Group("jobs", "mail")
	must(f.t, err)
	defer g.Close()
	for m, err := range g.Messages(f.t.Context()) {
		must(f.t, err)
		must(f.t, g.DeadLetter(f.t.Context(), m))
		count--
		if count == 0 {
			return
		}
	}
}

// A typist answers each prompt with its next function, and ends the input after the last.
type typist []func() string

func (answers *typist) Read(p []byte) (int, error) {
	if len(*answers) == 0 {
		return 0, io.EOF
	}
	answer := (*answers)[0]
	*answers = (*answers)[1:]
	return copy(p, answer()+"\n"), nil
}

// answer runs a command on a terminal, checks its exit code, and returns its output.
func (f *fixture) answer(wantCode int, command string, answers ...func() string) string {
	f.t.Helper()
	var out syncBuffer
	code := run(f.t.Context(), processEnv{
		args: strings.Fields(command), environ: f.environ, stdin: new(typist(answers)), stdout: &out, stderr: &out,
		interactive: true,
	})
	if code != wantCode {
		f.t.Errorf("felix %s: exit code %d, want %d\n%s", command, code, wantCode, out.String())
	}
	return out.String()
}

func TestDeletionsStateTheirEffectAndNeedConfirmation(t *testing.T) {
	t.Parallel()
	const lost = "100 records; 100 are unread or unfinished (group mail: 100, subscription report: 100)"
	for command, want := range map[string]string{
		"stream set jobs --retention 1s":                 lost,
		"stream set jobs --retention-bytes 1":            "are unread or unfinished (group mail: ",
		"stream set jobs --compact":                      "up to 100 records",
		"stream trim jobs --before 2999-01-01T00:00:00Z": lost,
		"stream clear jobs":                              lost,
		"stream rm jobs":                                 lost,
		"tenant rm default":                              "100 records; 100 are unread or unfinished",
		"group reset jobs mail --to latest":              "skips 100 unread or unfinished records",
		"group rm jobs mail":                             "100 unread or unfinished records",
		"subscription reset jobs report --to latest":     "skips 100 unread or unfinished records",
		"subscription rm jobs report":                    "100 unread or unfinished records",
	} {
		t.Run(command, func(t *testing.T) {
			f := newQueueFixture(t)
			u := newUser(t, f.environ...)
			wantAll(t, u.run(exitUsage, "%s", command), want, command[:10], "--yes")
			wantAll(t, f.answer(exitFailure, command, func() string { return "no" }), want)
			wantAll(t, u.run(exitOK, "group show jobs mail -o json"), `"lag":100`)
			u.run(exitOK, "%s --yes", command)
		})
	}
}

func TestHarmlessChangesNeedNoConfirmation(t *testing.T) {
	t.Parallel()
	u := newUser(t, newQueueFixture(t).environ...)
	for _, command := range []string{
		"stream set jobs --retention 7d --retention-bytes 1GiB", "stream set jobs --retention 1h",
		"stream set jobs --retention-settled mail", "stream set jobs --retention forever",
		"stream set jobs --fsync none",
		"stream trim jobs --before 1h", "stream trim jobs --before 0", "group reset jobs mail --to earliest",
		"group dead-letters discard jobs mail --all", "subscription reset jobs new --create --to latest",
		"stream create empty", "stream set empty --retention 1s", "stream clear empty",
		"stream set empty --cleanup-policy compact,delete", "storage resume-retention",
	} {
		u.run(exitOK, "%s", command)
	}
}

func TestConfirmationCountsOnlyWhatIsLost(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	u := newUser(t, f.environ...)
	f.publishJobs(10)
	u.run(exitOK, "group create jobs mail")
	f.deadLetterJobs(4)
	u.run(exitOK, "group create jobs late --from latest")
	wantAll(t, u.run(exitUsage, "stream trim jobs --before 7"), "7 records; 3 are unread or unfinished (group mail: 3)")
	wantAll(t, u.run(exitUsage, "stream set jobs --retention-settled late"), "10 records; 6 are unread or unfinished")
	wantAll(t, u.run(exitUsage, "group rm jobs mail"), "6 unread or unfinished records", "4 dead letters")

	u.run(exitOK, "pub later soon --delay 10m")
	u.run(exitOK, "pub later tomorrow --delay 24h")
	u.run(exitOK, "stream set later --retention 2d")
	wantAll(t, u.run(exitUsage, "stream set later --retention 1h"), "1 delayed record")

	u.run(exitOK, "stream create ticks --memory")
	u.run(exitOK, "pub ticks a b c")
	wantAll(t, u.run(exitUsage, "stream set ticks --retention 1s"), "3 records")
	u.run(exitOK, "cache put sessions ann 1")
	wantAll(t, u.run(exitUsage, "cache rm sessions"), "1 key")
}

func TestConfirmationAppliesOnlyToWhatItHasShown(t *testing.T) {
	t.Parallel()
	for command, name := range map[string]string{
		"stream clear jobs": "jobs", "stream rm jobs": "jobs", "stream set jobs --retention 1s": "jobs",
		"tenant rm default": "default", "group reset jobs mail --to latest": "mail", "group rm jobs mail": "mail",
		"subscription rm jobs report": "report",
	} {
		t.Run(command, func(t *testing.T) {
			f := newQueueFixture(t)
			confirmLate := func() string {
				f.publishJobs(5)
				return name
			}
			wantAll(t, f.answer(exitFailure, command, confirmLate), "100 ", "105 ", "until you confirm")
			wantAll(t, f.mustRun("", "group", "show", "jobs", "mail", "-o", "json"), `"lag":105`)
			f.answer(exitOK, command, confirmLate, confirmLate)
		})
	}
	t.Run("recreated stream", func(t *testing.T) {
		f := newQueueFixture(t)
		f.answer(exitConflict, "stream rm jobs", func() string {
			f.mustRun("", "stream", "rm", "jobs", "--yes")
			f.mustRun("", "stream", "create", "jobs")
			return "jobs"
		})
	})
	t.Run("dead letters", func(t *testing.T) {
		f := newQueueFixture(t)
		f.deadLetterJobs(3)
		const command = "group dead-letters discard jobs mail --all"
		out := f.answer(exitFailure, command, func() string {
			f.deadLetterJobs(60)
			return "mail"
		})
		wantAll(t, out, " 3 dead letters", " 63 dead letters")
		wantAll(t, f.answer(exitOK, command, func() string { return "mail" }), "discarded 63 dead letters")
	})
	t.Run("counters", func(t *testing.T) {
		f := newFixture(t, broker.Config{})
		f.mustRun("", "cache", "create", "visits")
		f.mustRun("", "counter", "add", "visits", "old-1", "1")
		out := f.answer(exitOK, "counter rm visits --prefix old-", func() string {
			f.mustRun("", "counter", "add", "visits", "old-2", "1")
			return "visits"
		})
		wantAll(t, out, "deletes 1 counter", "deleted 1 counter")
	})
}

func TestMoveOfInMemoryShardNeedsConfirmation(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	f.mustRun("", "stream", "create", "ticks", "--memory")
	f.interceptAdmin(func(w http.ResponseWriter, r *http.Request, next http.Handler) {
		if r.URL.Path != "/v1/shard-moves" {
			next.ServeHTTP(w, r)
			return
		}
		json.NewEncoder(w).Encode(api.MoveResult{Move: &api.ShardMove{Stream: "ticks", LosesRecords: true}})
	})
	u := newUser(t, f.environ...)
	const command = "shard move ticks 0 --lane 1 --no-wait"
	u.run(exitOK, command)
	u.run(exitOK, "pub ticks a b c")
	wantAll(t, u.run(exitUsage, command), "deletes its 3 records")
	u.run(exitOK, command+" --yes")
}

func TestDefaultRetentionUndoesForever(t *testing.T) {
	t.Parallel()
	u := newUser(t, newFixture(t, broker.Config{}).environ...)
	want := u.run(exitOK, "stream create audit -o json")
	u.run(exitOK, "stream set audit --retention forever")
	if got := u.run(exitOK, "stream set audit --retention 0 -o json"); got != want {
		t.Errorf("the stream is %s, want %s", got, want)
	}
	u.run(exitOK, "stream set audit --retention 1h --retention-bytes unlimited")
	if got := u.run(exitOK, "stream set audit --retention 0 -o json"); got == want {
		t.Errorf("the stream has lost the exemption of --retention-bytes unlimited: %s", got)
	}
}

func TestNamesThatChangeAPathAreNotSent(t *testing.T) {
	t.Parallel()
	f := newFixture(t, broker.Config{})
	for _, command := range []string{
		"group rm jobs --yes", "subscription rm jobs --yes", "stream rm --yes", "tenant rm --yes", "key rm", "user rm",
	} {
		for _, name := range []string{"", ".", ".."} {
			code, _, stderr := runCommand(t.Context(), f.environ, "", append(strings.Fields(command), name)...)
			if code != exitUsage || !strings.Contains(stderr, "felix: invalid name\n") {
				t.Errorf("felix %s %q: exit code %d: %s", command, name, code, stderr)
			}
		}
	}
}
