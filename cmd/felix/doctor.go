package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rest"
	"felix/broker/unstable"
	"felix/cmd/felix/top"
	"felix/cmd/internal/settings"
)

// maxProblemsShownPerCode limits how many problems with the same code are described on a terminal.
// Redirected output includes all problems.
const maxProblemsShownPerCode = 3

// maxPastProblemsShown limits how many past problems are listed for a broker that does not respond.
// A support bundle includes all of them.
const maxPastProblemsShown = 5

// A doctor holds the state of `felix doctor`.
type doctor struct {
	*app
	problemCodeFilter   []string
	dataDir, bundlePath string
	shouldFixSysctls    bool

	cmd         *cobra.Command
	brokerAdmin *adminClient
	status      *health.Status // empty if statusErr is set
	statusErr   error          // error from the status request
	diagnosis
}

// A diagnosis holds the findings of `felix doctor`. The field order defines the JSON output.
type diagnosis struct {
	BrokerName    string           `json:"broker,omitempty"`
	Time          time.Time        `json:"time"`
	Problems      []health.Problem `json:"problems"` // null if unknown
	Storage       []diskUsage      `json:"storage,omitempty"`
	NetworkChecks []machine.Check  `json:"network,omitempty"`
	BucketChecks  []machine.Check  `json:"bucket,omitempty"`
	BrokerMachine *machine.Report  `json:"machine,omitempty"` // host checks run by the broker
	// LocalMachine holds the checks of this machine, which are run if the broker does not respond.
	LocalMachine *machine.Report `json:"local_machine,omitempty"`
	// PastProblems holds past problems from the data directory of a broker that does not respond.
	PastProblems []health.Problem `json:"earlier_problems,omitempty"`
	// Startup is set if the broker is still starting.
	Startup *api.StartupProgress `json:"startup,omitempty"`
	// SkippedChecks lists the checks that could not be run, with the reasons.
	SkippedChecks []string `json:"unknown,omitempty"`
}

// A diskUsage divides the disk of one broker by use. See health.Disk for the fields.
type diskUsage struct {
	Broker           string `json:"broker"`
	LiveBytes        int64  `json:"live_bytes"`
	ReclaimableBytes int64  `json:"reclaimable_bytes"`
	ReservedBytes    int64  `json:"reserved_bytes"`
	FreeBytes        int64  `json:"free_bytes"`
	description      string
}

// diskUsages returns the disk use of the brokers that have measured their disks.
func diskUsages(status *health.Status) (usages []diskUsage) {
	for _, b := range status.Brokers {
		if disk := &b.Disk; disk.CapacityBytes > 0 {
			usages = append(usages, diskUsage{
				Broker: b.Name, LiveBytes: disk.LiveBytes, ReclaimableBytes: disk.ReclaimableBytes,
				ReservedBytes: disk.ReservedBytes, FreeBytes: disk.FreeBytes, description: disk.DescribeUsage(),
			})
		}
	}
	return usages
}

func (a *app) doctorCommand() *cobra.Command {
	d := &doctor{app: a}
	cmd := simpleCommand("doctor", "Diagnose problems and suggest how to fix them", 0, d.run)
	cmd.SuggestFor = []string{"status", "health"}
	cmd.Long = "List the cluster's problems, test TCP and UDP connectivity from this machine, and check the\n" +
		"broker's host and its access to the object store. Exits with 1 if there is a problem of any severity,\n" +
		"if a connection or that access fails, or if something could not be checked, and with 5 if the broker\n" +
		"does not respond or is still starting. Warnings about the host do not affect the exit code."
	cmd.Example = "  felix doctor\n  felix doctor --only subscriber-lag -o json\n  felix doctor --bundle felix-bundle.tar.gz"
	cmd.Annotations[outputFormatsAnnotation] = "table wide json yaml"
	flags := cmd.Flags()
	flags.StringSliceVar(&d.problemCodeFilter, "only", nil,
		"show only problems with these `codes`; prints nothing if there are none")
	flags.BoolVar(&d.shouldFixSysctls, "fix", false, "show the recommended sysctls and apply them on this machine")
	flags.StringVar(&d.bundlePath, "bundle", "", "write a support bundle to this new tar.gz `file`, or to standard output for -")
	flags.StringVar(&d.dataDir, "data", "", "data `directory` to inspect if the broker does not respond")
	cmd.RegisterFlagCompletionFunc("only", cobra.FixedCompletions(problemCodes(), cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

func (d *doctor) run(cmd *cobra.Command, _ []string) error {
	for _, code := range d.problemCodeFilter {
		if health.KindOf(health.Code(code)) == nil {
			return unknownProblemCodeError(code)
		}
	}
	if d.shouldFixSysctls && d.bundlePath != "" || len(d.problemCodeFilter) > 0 && (d.shouldFixSysctls || d.bundlePath != "") {
		return usageError(cmd, "--only, --fix and --bundle cannot be combined")
	}
	ctx := cmd.Context()
	d.cmd = cmd
	d.brokerAdmin = d.newAdminClient(cmd, readAccess)
	if d.dataDir == "" && filepath.Base(d.brokerAdmin.endpoint) == "admin.sock" {
		d.dataDir = filepath.Dir(d.brokerAdmin.endpoint)
	}
	if d.shouldFixSysctls {
		return d.fixSysctls(ctx)
	}
	d.runChecks(ctx)
	if ctx.Err() != nil {
		return ctx.Err()
	}
	switch {
	case d.bundlePath != "":
		return d.writeBundle(ctx)
	case d.isStructuredOutput():
		return cmp.Or(d.printStructured(d.diagnosis), d.exitError())
	}
	err := d.outputTerminal().Print(d.stdout, d.formatDiagnosis(d.outputTerminal())...)
	return cmp.Or(d.exitError(), err) // the diagnosis takes precedence over a closed pipe
}

// includesProblemCode reports whether problems with code pass the --only filter.
func (d *doctor) includesProblemCode(code health.Code) bool {
	return len(d.problemCodeFilter) == 0 || slices.Contains(d.problemCodeFilter, string(code))
}

// runChecks fills in the diagnosis. A failed step does not prevent the other steps.
func (d *doctor) runChecks(ctx context.Context) {
	slow := time.AfterFunc(portProbeTimeout, func() {
		if d.interactive {
			fmt.Fprintf(d.stderr, "felix: %s has not responded yet; waiting up to %v\n",
				d.brokerAdmin.endpoint, adminRequestTimeout)
		}
	})
	d.status, d.statusErr = d.brokerAdmin.fetchStatus(ctx, top.StatusRequest{})
	slow.Stop()
	if r, ok := errors.AsType[*api.Error](d.statusErr); ok && r.Code == api.CodeStarting {
		d.Time = time.Now().UTC()
		d.Startup = d.brokerAdmin.fetchStartupProgress(ctx)
		d.statusErr = &userError{
			exitUnavailable, "the broker is not ready yet", r.Message,
			"wait, and run `felix doctor` again; a restart would repeat the work",
		}
		return
	}
	if d.includesProblemCode(health.UDPBlocked) {
		d.probeNetwork(ctx)
	}
	d.BrokerName = d.status.ReportingBroker
	d.Time = cmp.Or(d.status.Time, time.Now()).UTC()
	d.Problems = d.status.Problems
	if d.statusErr != nil {
		d.Problems = d.fetchProblemsAnonymously(ctx)
		if d.Problems == nil {
			d.recordSkippedCheck("problems", d.statusErr)
		} else {
			d.recordSkippedCheck("problem details", d.statusErr)
		}
	}
	d.Problems = slices.DeleteFunc(d.Problems, func(p health.Problem) bool { return !d.includesProblemCode(p.Code) })
	switch {
	case len(d.problemCodeFilter) > 0:
	case d.statusErr == nil:
		d.Storage = diskUsages(d.status)
		d.recordUnreachableBrokers()
		report, err := d.brokerAdmin.call(ctx, rest.CheckMachine.At(), nil)
		d.BrokerMachine = report
		d.recordSkippedCheck("the broker's machine", err)
		d.checkBucket(ctx)
	case d.Problems == nil:
		d.LocalMachine = d.inspectLocalMachine(d.dataDir)
		if history, err := readHealthHistory(d.dataDir); err == nil {
			problems := history.QueryRange(d.Time.AddDate(0, 0, -1), d.Time, 1).Problems
			d.PastProblems = problems[:min(len(problems), maxPastProblemsShown)]
		} else {
			d.recordSkippedCheck("earlier problems", err)
		}
	}
}

// recordUnreachableBrokers records the brokers that do not respond, unless a problem names them. The problem
// node-down begins only after a delay.
func (d *doctor) recordUnreachableBrokers() {
	for _, b := range d.status.Brokers {
		isReported := func(p health.Problem) bool { return p.Code == health.NodeDown && p.Broker == b.Name }
		if b.UnreachableFor > 0 && !slices.ContainsFunc(d.Problems, isReported) {
			d.SkippedChecks = append(d.SkippedChecks,
				fmt.Sprintf("broker %s: unreachable for %v", b.Name, b.UnreachableFor))
		}
	}
}

// checkBucket makes the broker test its access to the object store, if it has one.
func (d *doctor) checkBucket(ctx context.Context) {
	i := slices.IndexFunc(d.status.Brokers, func(b health.Broker) bool { return b.Name == d.BrokerName })
	if i < 0 || d.status.Brokers[i].Bucket.Location == "" {
		return
	}
	bucket := &d.status.Brokers[i].Bucket
	check := machine.Check{Name: "access", Observed: bucket.Location, Recommended: "write, read, list, delete"}
	_, err := d.brokerAdmin.call(ctx, rest.CheckBucket.At(), nil)
	switch r, isRejection := errors.AsType[*api.Error](err); {
	case err == nil:
		d.BucketChecks = []machine.Check{check.Evaluate(true, "")}
	case isRejection && (r.Code == api.CodeUnavailable || r.Code == api.CodeConflict && !bucket.IsPlanned):
		d.BucketChecks = []machine.Check{check.Evaluate(false, r.Message)}
	default:
		d.recordSkippedCheck("the object store", err)
	}
}

// recordSkippedCheck records that the named check could not be run. It does nothing if err is nil.
func (d *doctor) recordSkippedCheck(check string, err error) {
	if err != nil {
		d.SkippedChecks = append(d.SkippedChecks, check+": "+explainError(d.cmd.Context(), err, d.cmd).cause)
	}
}

// inspectLocalMachine runs the host checks on this machine. dataDir is the broker's data directory,
// or "" if it is unknown.
func (d *doctor) inspectLocalMachine(dataDir string) *machine.Report {
	if dataDir != "" {
		// The disk checks write a temporary file.
		if err := unstable.CheckDataVersion(dataDir); err != nil {
			d.recordSkippedCheck("the disk", err)
			dataDir = ""
		}
	}
	return machine.NewInspector(d.systemPathPrefix, dataDir, time.Now).Inspect("", machine.CPULayout{})
}

// exitError returns the error that determines the exit code, or nil. It repeats the most urgent
// problem, which may have scrolled off the screen.
func (d *doctor) exitError() error {
	urgent := slices.DeleteFunc(slices.Clone(d.Problems), func(p health.Problem) bool {
		return p.Severity != health.SeverityActNow
	})
	failed := slices.IndexFunc(d.NetworkChecks, func(c machine.Check) bool { return c.Status == machine.Warn })
	switch {
	case len(urgent) > 0:
		count := pluralizeIrregular(len(urgent), "problem affects", "problems affect")
		return d.problemError("act now: "+count+" users", &urgent[0])
	case len(d.BucketChecks) > 0 && d.BucketChecks[0].Status == machine.Warn:
		return &userError{
			exitFailure, "the broker cannot use the object store", health.Sanitize(d.BucketChecks[0].Remedy),
			"fix the cause, then run `felix bucket check`",
		}
	case d.brokerAdmin.resolveErr != nil && d.adminAddr == "" && d.serverAddrList == "":
		return &userError{
			exitUnavailable, "no broker was found", "no broker address is set, and no local broker is running",
			"start a broker with `felixd`, check `journalctl -u felixd` for why it stopped, or add " +
				"`--admin HOST:PORT` with the address of any broker in the cluster",
		}
	case d.statusErr != nil:
		return d.statusErr
	case len(d.Problems) > 0:
		count := pluralizeIrregular(len(d.Problems), "problem needs", "problems need")
		return d.problemError(count+" attention soon", &d.Problems[0])
	case failed >= 0:
		check := &d.NetworkChecks[failed]
		return &userError{
			exitFailure, "clients on this machine cannot connect properly",
			health.Sanitize(check.Name + ": " + check.Observed),
			"follow the remedy above, then run `felix doctor` again",
		}
	case len(d.SkippedChecks) > 0:
		return &userError{
			exitFailure, "the diagnosis is incomplete", health.Sanitize("not checked: " + d.SkippedChecks[0]),
			"fix the cause, then run `felix doctor` again",
		}
	}
	return nil
}

// problemError returns the error for a diagnosis whose most urgent problem is p.
func (d *doctor) problemError(summary string, p *health.Problem) error {
	return &userError{
		exitFailure, summary, health.Sanitize(p.Description),
		"follow the advice for the first problem above; for details, run `felix explain " +
			health.Sanitize(string(d.Problems[0].Code)) + "`",
	}
}

// formatDiagnosis formats the diagnosis as text.
func (d *doctor) formatDiagnosis(t top.Terminal) []string {
	lines := d.formatProblems(t)
	if len(d.problemCodeFilter) > 0 {
		return lines
	}
	summary := pluralize(len(d.Problems), "problem")
	if d.Startup != nil {
		summary = health.Sanitize(d.Startup.String())
	} else if d.Problems == nil {
		summary = "no response"
	} else if len(d.Problems) == 0 {
		summary = "no problems"
	}
	name := health.Sanitize(cmp.Or(d.contextName, d.BrokerName, d.brokerAdmin.brokerAddr, "broker"))
	lines = append([]string{name + ": " + summary + " at " + d.Time.Format("15:04:05 UTC"), ""}, lines...)
	if len(d.PastProblems) > 0 {
		lines = append(lines, "Most recent problems recorded in "+d.dataDir)
		for _, p := range d.PastProblems {
			lines = append(lines, t.Wrap(2, p.Since.UTC().Format("15:04 UTC  ")+health.Sanitize(p.Description))...)
		}
		lines = append(lines, "")
	}
	if len(d.Storage) > 0 && !d.showsOnlySummaries(t) {
		lines = append(lines, "Storage")
		for _, usage := range d.Storage {
			lines = append(lines, t.Wrap(2, health.Sanitize(usage.Broker+": "+usage.description))...)
		}
		lines = append(lines, "")
	}
	lines = append(lines, d.formatChecks(t, "Connectivity to the broker", d.NetworkChecks)...)
	lines = append(lines, d.formatChecks(t, "Object store of broker "+d.BrokerName, d.BucketChecks)...)
	if m := d.BrokerMachine; m != nil {
		lines = append(lines, d.formatChecks(t, "Machine of broker "+d.BrokerName+", host "+m.Host, m.Checks)...)
	}
	if m := d.LocalMachine; m != nil {
		title := "This machine and shell, host " + m.Host + ", which may NOT be the broker's"
		lines = append(lines, d.formatChecks(t, title, m.Checks)...)
	}
	for _, text := range d.SkippedChecks {
		lines = append(append(lines, t.Wrap(0, "Not checked: "+health.Sanitize(text))...), "")
	}
	return lines[:len(lines)-1]
}

func (d *doctor) formatProblems(t top.Terminal) (lines []string) {
	for _, problems := range top.GroupProblemsByCode(d.Problems) {
		for i, p := range problems {
			if i == maxProblemsShownPerCode && t.Width > 0 && len(d.problemCodeFilter) == 0 {
				rest := pluralize(len(problems)-i, "more problem")
				lines = append(lines, health.Sanitize("  "+rest+" like these: felix doctor --only "+string(p.Code)), "")
				break
			}
			lines = append(append(lines, t.DescribeProblem(&p, d.Time)...), "")
		}
	}
	// The broker generates the suggested commands, but does not know which flags select it.
	flags := strings.TrimSpace(strings.TrimPrefix(d.addGlobalFlagsToHint(d.cmd, "`felix "), "`felix"))
	if flags != "" && lines != nil {
		lines = append(lines, "Add these flags to each felix command above: "+flags, "")
	}
	return lines
}

// showsOnlySummaries reports whether details are left out so that the problems stay visible on a
// terminal.
func (d *doctor) showsOnlySummaries(t top.Terminal) bool {
	return t.Width > 0 && len(d.Problems) > 0 && d.statusErr == nil && d.outputFormat != "wide"
}

// formatChecks returns a row for each check, with the remedy below each failed check, or only a
// summary; see showsOnlySummaries.
func (d *doctor) formatChecks(t top.Terminal, title string, checks []machine.Check) []string {
	if len(checks) == 0 {
		return nil
	}
	if d.showsOnlySummaries(t) {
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
		row := fmt.Sprintf("  %-4s  %-14s %-32s  %s", c.Status, c.Name, c.Observed, c.Recommended)
		lines = append(lines, health.Sanitize(row))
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
	remote, err := d.brokerAdmin.call(ctx, rest.CheckMachine.At(), nil)
	if err == nil && remote != nil && remote.BootID != local.BootID {
		return &userError{
			exitFailure, "nothing was changed", "the broker runs on another machine, " + remote.Host,
			"run the command as root on that machine, or add `--context local` to change this machine",
		}
	}
	var fixes []string
	for _, c := range local.Checks {
		if c.SysctlFix != "" {
			fixes = append(fixes, c.SysctlFix)
			fmt.Fprintf(d.stdout, "%s   # currently %s\n", c.SysctlFix, c.Observed)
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
		if err := cmp.Or(ctx.Err(), writeSysctl(d.systemPathPrefix, fix)); err != nil {
			return &userError{exitFailure, fix + " was not written", err.Error(), "run the command as root on the host"}
		}
	}
	_, err = fmt.Fprintf(d.stdout, "applied on this machine (%s) and saved in %s\n", local.Host, sysctlFile)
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
	cmd := simpleCommand("explain [CODE]", "Explain a problem code, or list all codes; needs no broker", 0, a.explainProblemCode)
	cmd.Annotations[outputFormatsAnnotation] = "table"
	cmd.ValidArgs = problemCodes()
	return cmd
}

func (a *app) explainProblemCode(_ *cobra.Command, args []string) error {
	if len(args) == 0 {
		var rows [][]string
		for _, k := range health.ProblemKinds {
			rows = append(rows, []string{string(k.Code), string(k.Severity), k.Title})
		}
		return printTable(a.stdout, []string{"CODE", "SEVERITY", "DESCRIPTION"}, rows)
	}
	kind := health.KindOf(health.Code(args[0]))
	if kind == nil {
		return unknownProblemCodeError(args[0])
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

func unknownProblemCodeError(code string) error {
	why := fmt.Sprintf("%q is not among the %d problem codes", code, len(health.ProblemKinds))
	if near := settings.MostSimilar(code, problemCodes()); near != "" {
		why += "; did you mean " + near + "?"
	} else {
		why += "; if a newer broker reported it, upgrade this program"
	}
	return &userError{exitUsage, "unknown problem code", why, "list the codes with `felix explain`"}
}
