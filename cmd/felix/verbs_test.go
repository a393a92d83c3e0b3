package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"felix/broker"
)

// TestVerbsAreUniform derives the name that a command must have from the first word of its summary.
func TestVerbsAreUniform(t *testing.T) {
	namesByAction := map[string][]string{
		"List": {"ls"}, "Show": {"show", "status"}, "Remove": {"rm"}, "Delete": {"rm"},
	}
	exceptions := []string{
		// These commands are named after their only subject, or they also change it.
		"felix audit", "felix top", "felix whoami", "felix cluster ca", "felix cluster upgrade", "felix tenant quota",
		// These commands delete data or undo another command, and keep the object.
		"felix stream trim", "felix stream clear", "felix storage purge", "felix bucket release", "felix access undeny",
	}
	var check func(cmd *cobra.Command)
	check = func(cmd *cobra.Command) {
		path := cmd.CommandPath()
		for _, name := range append([]string{cmd.Name()}, cmd.Aliases...) {
			// Revoke is the opposite of grant.
			if verb := standardVerbs[name]; verb != "" && path != "felix access revoke" {
				t.Errorf("%s uses the verb %s; use %s", path, name, verb)
			}
		}
		if (cmd.Name() == "ls") != (cmd.Name() == "list" || cmd.HasAlias("list")) {
			t.Errorf("%s has the aliases %q; list must be an alias of every ls, and of nothing else", path, cmd.Aliases)
		}
		action, _, _ := strings.Cut(cmd.Short, " ")
		names := namesByAction[action]
		if names != nil && !cmd.HasSubCommands() && !slices.Contains(names, cmd.Name()) &&
			!slices.Contains(exceptions, path) {
			t.Errorf("%s has the summary %q, so its name must be one of %q", path, cmd.Short, names)
		}
		for _, sub := range cmd.Commands() {
			check(sub)
		}
	}
	check(new(app).rootCommand())
}

func TestRemovedAndGuessedCommandsFailWithAHint(t *testing.T) {
	for line, replacement := range map[string]string{
		"stream info orders":                 "stream show",
		"cache info sessions -o json":        "cache show",
		"group describe orders mail":         "group show",
		"subscription describe orders audit": "subscription show",
		"tenant describe":                    "tenant show",
		"transaction describe checkout":      "transaction show",
		"transaction info checkout":          "transaction show",
		"wal inspect data":                   "wal show",
		"group seek orders mail --to latest": "group reset",
		"cache del sessions alice":           "cache keys rm",
		"cache delete sessions alice":        "cache keys rm",
		"cache rm sessions alice --yes":      "cache keys rm",
		"counter del visits --prefix old-":   "counter rm",
		"counter delete visits home":         "counter rm",
		"cluster remove c --dry-run":         "cluster nodes rm",
		"cluster invitations revoke ID":      "cluster invitations",
		"cache keys sessions --prefix a":     "cache keys",
		"stream purge orders --yes":          "stream clear",
		"storage compact":                    "storage purge",
		"cluster nodes":                      "cluster nodes",
		"cluster lanes --no-headers":         "cluster lanes",
		"cluster lanes 0":                    "cluster lanes",
		"cache remove sessions alice":        "cache keys rm",
		"cluster rm c":                       "cluster nodes rm",
		"cluster info":                       "cluster status",
		"storage show":                       "storage status",
		"stream get orders":                  "stream show",
		"topic ls":                           "stream",
		"shard moves":                        "shard moves",
	} {
		code, stdout, stderr := runCommand(t.Context(), nil, "", strings.Fields(line)...)
		if hint := "`felix " + replacement + " --help`"; code != exitUsage || stdout != "" ||
			!strings.Contains(stderr, hint) {
			t.Errorf("felix %s exited with %d and printed %q and %q; want a usage error with the hint %s",
				line, code, stdout, stderr, hint)
		}
	}
}

func TestTenantIsRemovedOnlyAfterConfirmation(t *testing.T) {
	f := newFixture(t, broker.Config{})
	f.mustRun("", "tenant", "create", "acme")
	f.wantResult("tenant rm --yes --tenant acme", exitUsage, "expected NAME")
	f.wantResult("tenant rm acme", exitUsage, "`felix tenant rm acme --yes`")
	f.wantResult("tenant rm typo", exitNotFound, "`felix tenant ls`")
	for _, step := range []struct {
		typed    string
		wantCode int
	}{{"yes", exitFailure}, {"acme", exitOK}} {
		var output syncBuffer
		code := run(t.Context(), processEnv{
			args: []string{"tenant", "rm", "acme"}, environ: f.environ, interactive: true,
			stdin: strings.NewReader(step.typed + "\n"), stdout: &output, stderr: &output,
		})
		tenants := f.mustRun("", "tenant", "ls")
		if code != step.wantCode || strings.Contains(tenants, "acme") == (code == exitOK) {
			t.Errorf("after %q was typed, the command exited with %d and printed %q, and the tenants are\n%s",
				step.typed, code, output.String(), tenants)
		}
	}
	f.mustRun("", "tenant", "create", "acme")
	f.wantResult("tenant rm acme --yes", exitOK, "removed tenant acme")
	f.wantResult("tenant show acme", exitNotFound, "acme")
}
