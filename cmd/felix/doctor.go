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

// maxDescribedPerCode limits how many problems with the same code are described on a terminal.
// Redirected output includes all problems.
const maxDescribedPerCode = 3

// maxEarlierProblems limits how many past problems are listed for a broker that does not respond. A
// support bundle includes all of them.
const maxEarlierProblems = 5

// A doctor holds the state of `felix doctor`.
type doctor struct {
	*app
	onlyCodes           []string
	dataDir, bundlePath string
	fix                 bool

	cmd       *cobra.Command
	broker    *adminClient
	status    *health.Status // empty if statusErr is set
	statusErr error          // error from the status request
	diagnosis
}

// A diagnosis holds the findings of `felix doctor`. The field order defines the JSON output.
type diagnosis struct {
	Broker   string           `json:"broker,omitempty"`
	Time     time.Time        `json:"time"`
	Problems []health.Problem `json:"problems"` // null if unknown
	Network  []machine.Check  `json:"network,omitempty"`
	Machine  *machine.Report  `json:"machine,omitempty"` // host checks run by the broker
	// Local holds the checks of this machine, which are run if the broker does not respond.
	Local *machine.Report `json:"local_machine,omitempty"`
	// Earlier holds past problems from the data directory of a broker that does not respond.
	Earlier []health.Problem `json:"earlier_problems,omitempty"`
	// Skipped lists the checks that could not be run, with the reasons.
	Skipped []string `json:"unknown,omitempty"`
}

func (a *app) doctorCommand() *cobra.Command {
	d := &doctor{app: a}
	cmd := simpleCommand("doctor", "Diagnose problems and suggest how to fix them", 0, d.run)
	cmd.SuggestFor = []string{"status", "health"}
	cmd.Long = "List the cluster's problems, test TCP and UDP connectivity from this machine, and check the\n" +
		"broker's host. Exits with 1 if a problem has severity \"act now\", and with 5 if the broker does\n" +
		"not respond."
	cmd.Example = "  felix doctor\n  felix doctor --only subscriber-lag -o json\n  felix doctor --bundle felix-bundle.tar.gz"
	cmd.Annotations[outputsAnnotation] = "table wide json yaml"
	flags := cmd.Flags()
	flags.StringSliceVar(&d.onlyCodes, "only", nil, "show only problems with these `codes`; prints nothing if there are none")
	flags.BoolVar(&d.fix, "fix", false, "show the recommended sysctls and apply them on this machine")
	flags.StringVar(&d.bundlePath, "bundle", "", "write a support bundle to this new tar.gz `file`, or to standard output for -")
	flags.StringVar(&d.dataDir, "data", "", "data `directory` to inspect if the broker does not respond")
	cmd.RegisterFlagCompletionFunc("only", cobra.FixedCompletions(problemCodes(), cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

func (d *doctor) run(cmd *cobra.Command, _ []string) error {
	for _, code := range d.onlyCodes {
		if health.KindOf(health.Code(code)) == nil {
			return unknownCodeError(code)
		}
	}
	if d.fix && d.bundlePath != "" || len(d.onlyCodes) > 0 && (d.fix || d.bundlePath != "") {
		return usageError(cmd, "--only, --fix and --bundle cannot be combined")
	}
	ctx := cmd.Context()
	d.cmd = cmd
	d.broker = d.adminClient(cmd, readAccess)
	if d.dataDir == "" && filepath.Base(d.broker.endpoint) == "admin.sock" {
		d.dataDir = filepath.Dir(d.broker.endpoint)
	}
	if d.fix {
		return d.fixSysctls(ctx)
	}
	d.examine(ctx)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	switch {
	case d.bundlePath != "":
		return d.writeBundle(ctx)
	case d.isStructuredOutput():
		return cmp.Or(d.printData(d.diagnosis), d.exitError())
	}
	err := d.outputTerminal().Print(d.stdout, d.lines(d.outputTerminal())...)
	return cmp.Or(d.exitError(), err) // the diagnosis takes precedence over a closed pipe
}

// includesCode reports whether problems with code pass the --only filter.
func (d *doctor) includesCode(code health.Code) bool {
	return len(d.onlyCodes) == 0 || slices.Contains(d.onlyCodes, string(code))
}

// examine fills in the diagnosis. A failed step does not prevent the other steps.
func (d *doctor) examine(ctx context.Context) {
	slow := time.AfterFunc(probeTimeout, func() {
		if d.interactive {
			fmt.Fprintf(d.stderr, "felix: %s has not responded yet; waiting up to %v\n", d.broker.endpoint, adminTimeout)
		}
	})
	d.status, d.statusErr = d.broker.status(ctx, top.Request{})
	slow.Stop()
	if d.includesCode(health.UDPBlocked) {
		d.probeNetwork(ctx)
	}
	d.Broker = d.status.ReportingBroker
	d.Time = cmp.Or(d.status.Time, time.Now()).UTC()
	d.Problems = d.status.Problems
	if d.statusErr != nil {
		d.Problems = d.publicProblems(ctx)
		if d.Problems == nil {
			d.recordSkipped("problems", d.statusErr)
		} else {
			d.recordSkipped("problem details", d.statusErr)
		}
	}
	d.Problems = slices.DeleteFunc(d.Problems, func(p health.Problem) bool { return !d.includesCode(p.Code) })
	switch {
	case len(d.onlyCodes) > 0:
	case d.statusErr == nil:
		_, err := d.broker.do(ctx, http.MethodGet, "/v1/machine", nil, &d.Machine)
		d.recordSkipped("the broker's machine", err)
	case d.Problems == nil:
		d.Local = d.inspectLocalMachine(d.dataDir)
		if history, err := readHistory(d.dataDir); err == nil {
			problems := history.QueryRange(d.Time.AddDate(0, 0, -1), d.Time, 1).Problems
			d.Earlier = problems[:min(len(problems), maxEarlierProblems)]
		} else {
			d.recordSkipped("earlier problems", err)
		}
	}
}

// recordSkipped records that the named check could not be run. It does nothing if err is nil.
func (d *doctor) recordSkipped(check string, err error) {
	if err != nil {
		d.Skipped = append(d.Skipped, check+": "+explain(d.cmd.Context(), err, d.cmd).cause)
	}
}

// inspectLocalMachine runs the host checks on this machine. data is the data directory, or "" if
// unknown.
func (d *doctor) inspectLocalMachine(data string) *machine.Report {
	return machine.NewInspector(d.systemRoot, data, time.Now).Inspect("")
}

// exitError returns the error that determines the exit code, or nil. It repeats the most urgent
// problem, which may have scrolled off the screen.
func (d *doctor) exitError() error {
	urgent := slices.DeleteFunc(slices.Clone(d.Problems), func(p health.Problem) bool {
		return p.Severity != health.SeverityActNow
	})
	switch {
	case len(urgent) > 0:
		return &userError{
			exitFailure, "act now: " + pluralizeIrregular(len(urgent), "problem affects", "problems affect") + " users",
			health.Sanitize(urgent[0].Description),
			"follow the advice for the first problem above; for details, run `felix explain " +
				string(d.Problems[0].Code) + "`",
		}
	case d.broker.err != nil && d.admin == "" && d.server == "":
		return &userError{
			exitUnavailable, "no broker was found", "no broker address is set, and no local broker is running",
			"start a broker with `felixd`, check `journalctl -u felixd` for why it stopped, or add " +
				"`--admin HOST:PORT` with the address of any broker in the cluster",
		}
	}
	return d.statusErr
}

// lines formats the diagnosis as text.
func (d *doctor) lines(t top.Terminal) []string {
	lines := d.problemLines(t)
	if len(d.onlyCodes) > 0 {
		return lines
	}
	summary := pluralize(len(d.Problems), "problem")
	if d.Problems == nil {
		summary = "no response"
	} else if len(d.Problems) == 0 {
		summary = "no problems"
	}
	name := health.Sanitize(cmp.Or(d.context, d.Broker, d.broker.brokerAddr, "broker"))
	lines = append([]string{name + ": " + summary + " at " + d.Time.Format("15:04:05 UTC"), ""}, lines...)
	if len(d.Earlier) > 0 {
		lines = append(lines, "Most recent problems recorded in "+d.dataDir)
		for _, p := range d.Earlier {
			lines = append(lines, t.Wrap(2, p.Since.UTC().Format("15:04 UTC  ")+health.Sanitize(p.Description))...)
		}
		lines = append(lines, "")
	}
	lines = append(lines, d.checkLines(t, "Connectivity to the broker", d.Network)...)
	if m := d.Machine; m != nil {
		lines = append(lines, d.checkLines(t, "Machine of broker "+d.Broker+", host "+m.Host, m.Checks)...)
	}
	if m := d.Local; m != nil {
		title := "This machine and shell, host " + m.Host + ", which may NOT be the broker's"
		lines = append(lines, d.checkLines(t, title, m.Checks)...)
	}
	for _, text := range d.Skipped {
		lines = append(append(lines, t.Wrap(0, "Not checked: "+health.Sanitize(text))...), "")
	}
	return lines[:len(lines)-1]
}

func (d *doctor) problemLines(t top.Terminal) (lines []string) {
	for _, problems := range top.ByCode(d.Problems) {
		for i, p := range problems {
			if i == maxDescribedPerCode && t.Width > 0 && len(d.onlyCodes) == 0 {
				rest := pluralize(len(problems)-i, "more problem")
				lines = append(lines, health.Sanitize("  "+rest+" like these: felix doctor --only "+string(p.Code)), "")
				break
			}
			lines = append(append(lines, t.Describe(&p, d.Time)...), "")
		}
	}
	// The broker generates the suggested commands, but does not know which flags select it.
	if flags := strings.TrimSpace(strings.TrimPrefix(d.addGlobalFlags(d.cmd, "`felix "), "`felix")); flags != "" && lines != nil {
		lines = append(lines, "Add these flags to each felix command above: "+flags, "")
	}
	return lines
}

// checkLines returns a row for each check, with the remedy below each failed check. On a terminal
// that also shows problems, it returns only a summary, so that the problems stay visible.
func (d *doctor) checkLines(t top.Terminal, title string, checks []machine.Check) []string {
	if len(checks) == 0 {
		return nil
	}
	if t.Width > 0 && len(d.Problems) > 0 && d.statusErr == nil && d.output != "wide" {
		var unmet []string
		for _, c := range checks {
			if c.Status == machine.Warn {
				unmet = append(unmet, c.Name)
			}
		}
		sum := "no warnings"
		if unmet != nil {
			sum = "WARN " + strings.Join(unmet, ", ") + "; -o wide shows values and remedies"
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

// sysctlFile is where --fix persists its settings. The name sorts after the files that packages
// install, so its values override theirs.
const sysctlFile = "/etc/sysctl.d/99-felix-doctor.conf"

// fixSysctls applies the recommended sysctls to this machine. Because it runs as root, it takes the
// names and values only from the local checks and never from a broker.
func (d *doctor) fixSysctls(ctx context.Context) error {
	local := d.inspectLocalMachine("")
	var remote machine.Report
	if _, err := d.broker.do(ctx, http.MethodGet, "/v1/machine", nil, &remote); err == nil && remote.BootID != local.BootID {
		return &userError{
			exitFailure, "nothing was changed", "the broker runs on another machine, " + remote.Host,
			"run the command as root on that machine, or add `--context local` to change this machine",
		}
	}
	var fixes []string
	for _, c := range local.Checks {
		if c.Sysctl != "" {
			fixes = append(fixes, c.Sysctl)
			fmt.Fprintf(d.stdout, "%s   # currently %s\n", c.Sysctl, c.Value)
		}
	}
	if fixes == nil {
		_, err := fmt.Fprintf(d.stdout, "no sysctl that is readable on this machine (%s) needs to be changed\n", local.Host)
		return err
	}
	if d.interactive && !strings.HasPrefix(strings.ToLower(d.prompt("Write these on "+local.Host+"? [y/N] ")), "y") {
		return &userError{exitFailure, "nothing was changed", "the change was not confirmed", "run the command again and enter y"}
	}
	for _, fix := range fixes {
		if err := cmp.Or(ctx.Err(), writeSysctl(d.systemRoot, fix)); err != nil {
			return &userError{exitFailure, fix + " was not written", err.Error(), "run the command as root on the host"}
		}
	}
	_, err := fmt.Fprintf(d.stdout, "applied on this machine (%s) and saved in %s\n", local.Host, sysctlFile)
	return err
}

// writeSysctl applies a setting of the form name=value and saves it in sysctlFile for the next
// boot.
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
	cmd := simpleCommand("explain [CODE]", "Explain a problem code, or list all codes; needs no broker", 0, a.explainCode)
	cmd.Annotations[outputsAnnotation] = "table"
	cmd.ValidArgs = problemCodes()
	return cmd
}

func (a *app) explainCode(_ *cobra.Command, args []string) error {
	if len(args) == 0 {
		var rows [][]string
		for _, k := range health.ProblemKinds {
			rows = append(rows, []string{string(k.Code), string(k.Severity), k.Title})
		}
		return printTable(a.stdout, []string{"CODE", "SEVERITY", "DESCRIPTION"}, rows)
	}
	kind := health.KindOf(health.Code(args[0]))
	if kind == nil {
		return unknownCodeError(args[0])
	}
	_, err := fmt.Fprintf(a.stdout, "%s: %s", kind.Code, kind.HelpPage())
	return err
}

func problemCodes() (codes []string) {
	for _, k := range health.ProblemKinds {
		codes = append(codes, string(k.Code))
	}
	return codes
}

func unknownCodeError(code string) error {
	why := fmt.Sprintf("%q is not among the %d problem codes", code, len(health.ProblemKinds))
	if near := settings.Nearest(code, problemCodes()); near != "" {
		why += "; did you mean " + near + "?"
	}
	return &userError{exitUsage, "unknown problem code", why, "list the codes with `felix explain`"}
}
