package main

import (
	"cmp"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
)

// This file contains helpers for commands that send a request to the admin listener and print the
// response.

// simpleCommand returns a command with table, JSON and YAML output. The command accepts at least
// minArgs arguments, and at most as many as its usage line, use, names.
func simpleCommand(use, short string, minArgs int, run func(*cobra.Command, []string) error) *cobra.Command {
	_, names, _ := strings.Cut(use, " ")
	return &cobra.Command{
		Use: use, Short: short, Args: requireArgCount(minArgs, len(strings.Fields(names)), cmp.Or(names, "no arguments")),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"}, RunE: run,
	}
}

// addNoHeadersFlag adds the --no-headers flag, which printList reads.
func addNoHeadersFlag(cmd *cobra.Command) {
	cmd.Flags().Bool("no-headers", false, "omit the header row")
}

// listCommand returns an ls command with the --no-headers flag.
func listCommand(short string, run func(*cobra.Command, []string) error) *cobra.Command {
	cmd := simpleCommand("ls", short, 0, run)
	addNoHeadersFlag(cmd)
	return cmd
}

// printSanitizedList is like printList for cells that may contain untrusted text. It replaces control
// characters, and shows an empty cell as "-". headers holds the space-separated column names.
func printSanitizedList[T any](
	a *app, cmd *cobra.Command, list []T, emptyMessage, headers string, row func(T) []string,
) error {
	return printList(a, cmd, list, emptyMessage, strings.Fields(headers), 0, func(one T) []string {
		cells := row(one)
		for i := range cells {
			cells[i] = cmp.Or(replaceControlChars(cells[i]), "-")
		}
		return cells
	})
}

// printUnlessError returns err if it is not nil. Otherwise it prints the command's result: value as
// JSON or YAML, or else the formatted message.
func (a *app) printUnlessError(err error, value any, format string, args ...any) error {
	if err != nil {
		return err
	}
	return a.printDataOrText(value, format, args...)
}

// explainAdminError converts an *api.Error that the command has not handled to a userError. It
// returns nil for other errors.
func explainAdminError(err error, cmd *cobra.Command) *userError {
	r, ok := errors.AsType[*api.Error](err)
	if !ok {
		return nil
	}
	p := rejectionError(r, strings.TrimPrefix(cmd.CommandPath(), "felix ")+" was rejected")
	if ls, _, _ := cmd.Parent().Find([]string{"ls"}); ls.Name() == "ls" && ls != cmd && p.exitCode != exitUsage {
		p.hint = cmp.Or(p.hint, "`"+ls.CommandPath()+"`")
	}
	p.hint = cmp.Or(p.hint, "`"+cmd.CommandPath()+" --help`")
	return p
}

// formatExpiry formats an expiry time in UTC. The zero time is "never".
func formatExpiry(t time.Time) string {
	if t.IsZero() {
		return "never"
	}
	return t.UTC().Format(time.RFC3339)
}
