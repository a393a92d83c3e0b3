package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity/machine"
	"felix/broker/health"
	"felix/cmd/felix/top"
	"felix/cmd/internal/settings"
)

// describedOfCode is how many problems of one code a terminal is shown in full. A file gets all.
const describedOfCode = 3

// earlierProblems is how many are listed of a broker that does not answer. A bundle has all.
const earlierProblems = 5

// A doctor is one run of felix doctor.
type doctor struct {
	*app
	only         []string
	data, bundle string
	fix          bool

	cmd     *cobra.Command
	broker  *adminClient
	status  *health.Status // empty where failure is set
	failure error          // why the broker has told no status
	diagnosis
}

// A diagnosis is what a doctor has found; the order of the fields is that of --output json.
type diagnosis struct {
	Broker   string           `json:"broker,omitempty"`
	Time     time.Time        `json:"time"`
	Problems []health.Problem `json:"problems"` // null when they are not known
	Network  []machine.Check  `json:"network,omitempty"`
	Machine  *machine.Report  `json:"machine,omitempty"`          // as the broker sees its own
	Local    *machine.Report  `json:"local_machine,omitempty"`    // in its place, where the broker does not answer
	Earlier  []health.Problem `json:"earlier_problems,omitempty"` // likewise, from its data directory
	Unknown  []string         `json:"unknown,omitempty"`          // what could not be looked at, and why
}

func (a *app) doctorCommand() *cobra.Command {
	d := &doctor{app: a}
	cmd := verb("doctor", "Say what is wrong, what is at stake, and what to type", 0, d.run)
	cmd.SuggestFor = []string{"status", "health"}
	cmd.Long = "Doctor lists the problems of the cluster, tries TCP and UDP from here, and has the broker look at its\n" +
		"machine. It exits with 1 while a problem says \"act now\", and with 5 when the broker does not answer."
	cmd.Example = "  felix doctor\n  felix doctor --only subscriber-lag -o json\n  felix doctor --bundle felix-bundle.tar.gz"
	cmd.Annotations[outputs] = "table wide json yaml"
	flags := cmd.Flags()
	flags.StringSliceVar(&d.only, "only", nil, "only the problems with these `codes`; prints nothing without one")
	flags.BoolVar(&d.fix, "fix", false, "show the recommended sysctls, and write them on this machine")
	flags.StringVar(&d.bundle, "bundle", "", "new tar.gz `file` for history, log, settings, profiles and traces, or -")
	flags.StringVar(&d.data, "data", "", "data `directory` to look at when the broker does not answer")
	cmd.RegisterFlagCompletionFunc("only", cobra.FixedCompletions(problemCodes(), cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

func (d *doctor) run(cmd *cobra.Command, _ []string) error {
	for _, code := range d.only {
		if health.KindOf(health.Code(code)) == nil {
			return unknownCode(code)
		}
	}
	if d.fix && d.bundle != "" || len(d.only) > 0 && (d.fix || d.bundle != "") {
		return usage(cmd, "--only, --fix and --bundle do not go together; give one of them")
	}
	ctx := cmd.Context()
	d.cmd, d.broker = cmd, d.adminClient(cmd, reads)
	if d.data == "" && filepath.Base(d.broker.where) == "admin.sock" {
		d.data = filepath.Dir(d.broker.where)
	}
	if d.fix {
		return d.fixSysctls(ctx)
	}
	if d.examine(ctx); ctx.Err() != nil {
		return ctx.Err()
	}
	switch {
	case d.bundle != "":
		return d.writeBundle(ctx)
	case d.asData():
		return cmp.Or(d.printData(d.diagnosis), d.verdict())
	}
	err := d.screen().Print(d.stdout, d.lines(d.screen())...)
	return cmp.Or(d.verdict(), err) // also for a reader that has left early
}

func (d *doctor) wants(code health.Code) bool {
	return len(d.only) == 0 || slices.Contains(d.only, string(code))
}

// examine fills in the diagnosis. Each step does what it can without those that have failed.
func (d *doctor) examine(ctx context.Context) {
	slow := time.AfterFunc(trialTimeout, func() {
		if d.terminal {
			fmt.Fprintf(d.stderr, "felix: %s has not answered yet; it gets %v\n", d.broker.where, adminTimeout)
		}
	})
	d.status, d.failure = d.broker.status(ctx, top.Request{})
	slow.Stop()
	if d.wants(health.UDPBlocked) {
		d.tryNetwork(ctx)
	}
	d.Broker, d.Time, d.Problems = d.status.Self, cmp.Or(d.status.Time, time.Now()).UTC(), d.status.Problems
	if d.failure != nil {
		if d.Problems = d.publicProblems(ctx); d.Problems == nil {
			d.miss("the problems", d.failure)
		} else {
			d.miss("names and values of problems", d.failure)
		}
	}
	d.Problems = slices.DeleteFunc(d.Problems, func(p health.Problem) bool { return !d.wants(p.Code) })
	switch {
	case len(d.only) > 0:
	case d.failure == nil:
		_, err := d.broker.do(ctx, http.MethodGet, "/v1/machine", nil, &d.Machine)
		d.miss("the broker's machine", err)
	case d.Problems == nil:
		d.Local = d.examineHere(d.data)
		if history, err := readHistory(d.data); err == nil {
			problems := history.Span(d.Time.AddDate(0, 0, -1), d.Time, 1).Problems
			d.Earlier = problems[:min(len(problems), earlierProblems)]
		} else {
			d.miss("its earlier problems", err)
		}
	}
}

// miss notes that something could not be looked at, unless err is nil.
func (d *doctor) miss(what string, err error) {
	if err != nil {
		d.Unknown = append(d.Unknown, what+": "+explain(d.cmd.Context(), err, d.cmd).why)
	}
}

func (d *doctor) examineHere(data string) *machine.Report {
	return machine.NewInspector(d.systemRoot, data, time.Now).Inspect("")
}

// verdict returns the error with which the command ends. It repeats what is most urgent, which may have scrolled away.
func (d *doctor) verdict() error {
	urgent := slices.DeleteFunc(slices.Clone(d.Problems), func(p health.Problem) bool {
		return p.Severity != health.ActNow
	})
	switch {
	case len(urgent) > 0:
		return &problem{
			exitFailure, "act now: " + countOf(len(urgent), "problem hurts", "problems hurt") + " users",
			health.Sanitize(urgent[0].Text), "what the first problem above says; `felix explain " +
				string(d.Problems[0].Code) + "` tells more",
		}
	case d.broker.err != nil && d.admin == "" && d.server == "":
		return &problem{
			exitUnavailable, "there is no broker to ask", "none is named, and none of this user runs on this machine",
			"`felixd` to start one, `journalctl -u felixd` for why it has ended, or the same command with " +
				"`--admin HOST:PORT`; any broker of a cluster answers for all",
		}
	}
	return d.failure
}

// lines returns the diagnosis for people.
func (d *doctor) lines(t top.Terminal) []string {
	lines := d.problemLines(t)
	if len(d.only) > 0 {
		return lines
	}
	summary := count(len(d.Problems), "problem")
	if d.Problems == nil {
		summary = "no answer"
	} else if len(d.Problems) == 0 {
		summary = "no problems"
	}
	name := health.Sanitize(cmp.Or(d.context, d.Broker, d.broker.at, "broker"))
	lines = append([]string{name + ": " + summary + " at " + d.Time.Format("15:04:05 UTC"), ""}, lines...)
	if len(d.Earlier) > 0 {
		lines = append(lines, "The last problems that it has noted in "+d.data)
		for _, p := range d.Earlier {
			lines = append(lines, t.Wrap(2, p.Since.UTC().Format("15:04 UTC  ")+health.Sanitize(p.Text))...)
		}
		lines = append(lines, "")
	}
	lines = append(lines, d.checkLines(t, "From here to the broker", d.Network)...)
	if m := d.Machine; m != nil {
		lines = append(lines, d.checkLines(t, "Machine of broker "+d.Broker+", host "+m.Host, m.Checks)...)
	}
	if m := d.Local; m != nil {
		title := "This machine and shell, host " + m.Host + ", which may NOT be the broker's"
		lines = append(lines, d.checkLines(t, title, m.Checks)...)
	}
	for _, text := range d.Unknown {
		lines = append(append(lines, t.Wrap(0, "Not known: "+health.Sanitize(text))...), "")
	}
	return lines[:len(lines)-1]
}

func (d *doctor) problemLines(t top.Terminal) (lines []string) {
	for _, problems := range top.ByCode(d.Problems) {
		for i, p := range problems {
			if i == describedOfCode && t.Width > 0 && len(d.only) == 0 {
				rest := count(len(problems)-i, "more problem")
				lines = append(lines, health.Sanitize("  "+rest+" like these: felix doctor --only "+string(p.Code)), "")
				break
			}
			lines = append(append(lines, t.Describe(&p, d.Time)...), "")
		}
	}
	// The broker writes the commands, and does not know how it was found.
	if flags := strings.TrimSpace(strings.TrimPrefix(d.aimed(d.cmd, "`felix "), "`felix")); flags != "" && lines != nil {
		lines = append(lines, "Give each felix command above the flags of this one: "+flags, "")
	}
	return lines
}

// checkLines returns a row for each check, and below one that is not met its remedy. Where the rows would push a
// problem off the screen, it sums them up.
func (d *doctor) checkLines(t top.Terminal, title string, checks []machine.Check) []string {
	if len(checks) == 0 {
		return nil
	}
	if t.Width > 0 && len(d.Problems) > 0 && d.failure == nil && d.output != "wide" {
		var unmet []string
		for _, c := range checks {
			if c.Status == machine.Warn {
				unmet = append(unmet, c.Name)
			}
		}
		sum := "no warning"
		if unmet != nil {
			sum = "WARN " + strings.Join(unmet, ", ") + "; -o wide has values and remedies"
		}
		return append(t.Wrap(0, health.Sanitize(title+": "+sum)), "")
	}
	lines := t.Wrap(0, health.Sanitize(title))
	for _, c := range checks {
		lines = append(lines, health.Sanitize(fmt.Sprintf("  %-4s  %-14s %-32s  %s", c.Status, c.Name, c.Value, c.Limit)))
		lines = append(lines, t.Wrap(8, health.Sanitize(c.Remedy))...)
	}
	return append(lines, "")
}

// sysctlFile sorts behind the files of packages, whose values it is to replace.
const sysctlFile = "/etc/sysctl.d/99-felix-doctor.conf"

// fixSysctls takes names and values from its own look at this machine. It runs as root, so no broker may dictate them.
func (d *doctor) fixSysctls(ctx context.Context) error {
	here := d.examineHere("")
	var there machine.Report
	if _, err := d.broker.do(ctx, http.MethodGet, "/v1/machine", nil, &there); err == nil && there.BootID != here.BootID {
		return &problem{
			exitFailure, "nothing was changed", "the broker runs on another machine, " + there.Host,
			"the same command there, as root; with `--context local` it changes this machine",
		}
	}
	var fixes []string
	for _, c := range here.Checks {
		if c.Sysctl != "" {
			fixes = append(fixes, c.Sysctl)
			fmt.Fprintf(d.stdout, "%s   # is %s\n", c.Sysctl, c.Value)
		}
	}
	if fixes == nil {
		_, err := fmt.Fprintf(d.stdout, "no sysctl that can be read on this machine, %s, needs a change\n", here.Host)
		return err
	}
	if d.terminal && !strings.HasPrefix(strings.ToLower(d.ask("Write these on "+here.Host+"? [y/N] ")), "y") {
		return &problem{exitFailure, "nothing was changed", "the answer was not y", "the same command again"}
	}
	for _, fix := range fixes {
		if err := cmp.Or(ctx.Err(), writeSysctl(d.systemRoot, fix)); err != nil {
			return &problem{exitFailure, fix + " was not written", err.Error(), "the same command as root, on the host"}
		}
	}
	_, err := fmt.Fprintf(d.stdout, "set on this machine, %s, and kept in %s\n", here.Host, sysctlFile)
	return err
}

// writeSysctl gives the kernel a setting, name=value, and keeps it for the next boot.
func writeSysctl(root, setting string) error {
	name, value, _ := strings.Cut(setting, "=")
	if err := os.WriteFile(root+"/proc/sys/"+strings.ReplaceAll(name, ".", "/"), []byte(value+"\n"), 0o644); err != nil {
		return err
	}
	kept, err := os.ReadFile(root + sysctlFile)
	if errors.Is(err, os.ErrNotExist) {
		err = os.MkdirAll(filepath.Dir(root+sysctlFile), 0o755)
	}
	if err != nil {
		return err
	}
	lines := slices.DeleteFunc(strings.Split(string(kept), "\n"), func(line string) bool {
		return line == "" || strings.HasPrefix(line, name+"=")
	})
	return os.WriteFile(root+sysctlFile, []byte(strings.Join(append(lines, setting, ""), "\n")), 0o644)
}

func (a *app) explainCommand() *cobra.Command {
	cmd := verb("explain [CODE]", "Explain a kind of problem, or list them all; needs no broker", 0, a.explainCode)
	cmd.Annotations[outputs], cmd.ValidArgs = "table", problemCodes()
	return cmd
}

func (a *app) explainCode(_ *cobra.Command, args []string) error {
	if len(args) == 0 {
		var rows [][]string
		for _, k := range health.Kinds {
			rows = append(rows, []string{string(k.Code), string(k.Severity), k.Title})
		}
		return printTable(a.stdout, []string{"CODE", "SEVERITY", "MEANS"}, rows)
	}
	kind := health.KindOf(health.Code(args[0]))
	if kind == nil {
		return unknownCode(args[0])
	}
	_, err := fmt.Fprintf(a.stdout, "%s: %s", kind.Code, kind.HelpPage())
	return err
}

func problemCodes() (codes []string) {
	for _, k := range health.Kinds {
		codes = append(codes, string(k.Code))
	}
	return codes
}

func unknownCode(code string) error {
	why := fmt.Sprintf("%q is none of the %d codes", code, len(health.Kinds))
	if near := settings.Nearest(code, problemCodes()); near != "" {
		why += "; did you mean " + near + "?"
	}
	return &problem{exitUsage, "there is no such kind of problem", why, "`felix explain`, which lists them"}
}
