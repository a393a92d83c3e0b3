package main

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
)

// This file is what the commands about access share: each asks the admin listener and tells the answer.

// verb returns a command that takes at least args arguments, and at most those that use names.
func verb(use, short string, args int, run func(*cobra.Command, []string) error) *cobra.Command {
	_, names, _ := strings.Cut(use, " ")
	return &cobra.Command{
		Use: use, Short: short, Args: withArgs(args, len(strings.Fields(names)), cmp.Or(names, "no arguments")),
		Annotations: map[string]string{outputs: "table json yaml"}, RunE: run,
	}
}

// listVerb is a command that ends in printRows.
func listVerb(short string, run func(*cobra.Command, []string) error) *cobra.Command {
	cmd := verb("ls", short, 0, run)
	cmd.Aliases = []string{"list"}
	cmd.Flags().Bool("no-headers", false, "leave the heading out")
	return cmd
}

// printRows prints a list, or says how to fill it. Its texts may be a stranger's.
func printRows[T any](a *app, cmd *cobra.Command, list []T, empty, head string, row func(T) []string) error {
	if len(list) == 0 && !a.asData() {
		_, err := fmt.Fprintln(a.stderr, empty)
		return err
	}
	noHeaders, _ := cmd.Flags().GetBool("no-headers")
	return printList(a, list, strings.Fields(head), 0, noHeaders, func(one T) []string {
		cells := row(one)
		for i := range cells {
			cells[i] = cmp.Or(oneLine(cells[i]), "-")
		}
		return cells
	})
}

// report is print for what has not failed.
func (a *app) report(err error, value any, sentence string, args ...any) error {
	if err != nil {
		return err
	}
	return a.print(value, sentence, args...)
}

// ofTenant is a path below the tenant in use.
func (a *app) ofTenant(path string) string { return "/v1/tenants/" + url.PathEscape(a.tenant) + path }

// askAdmin sends one request to the admin listener.
func (a *app) askAdmin(cmd *cobra.Command, method, path string, body, out any) error {
	_, err := a.adminClient(cmd, method != http.MethodGet).do(cmd.Context(), method, path, body, out)
	return err
}

// askList reads a list of the tenant in use.
func askList[T any](a *app, cmd *cobra.Command, path string) ([]T, error) {
	return listAll[T](cmd.Context(), a.adminClient(cmd, reads), a.ofTenant(path), url.Values{})
}

// explainVerb makes three lines of a refusal that no command has explained; nil for other errors.
func explainVerb(err error, cmd *cobra.Command) *problem {
	r, ok := errors.AsType[*api.Error](err)
	if !ok {
		return nil
	}
	p := rejectionProblem(r, strings.TrimPrefix(cmd.CommandPath(), "felix ")+" was refused")
	if ls, _, _ := cmd.Parent().Find([]string{"ls"}); ls.Name() == "ls" && ls != cmd && p.code != exitUsage {
		p.next = cmp.Or(p.next, "`"+ls.CommandPath()+"`")
	}
	p.next = cmp.Or(p.next, "`"+cmd.CommandPath()+" --help`")
	return p
}

// endText formats an expiry for people.
func endText(t time.Time) string {
	if t.IsZero() {
		return "never"
	}
	return t.UTC().Format(time.RFC3339)
}
