package scenario

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"go.uber.org/goleak"

	"felix/client"
)

// These are the exit codes of a Program.
const (
	exitOK      = 0
	exitFailure = 1
	exitUsage   = 2
)

// A Scenario is a named workload together with its checks.
type Scenario struct {
	Name    string // "name" or "group/name"
	Summary string // one line for the usage text
	Run     func(*Run)

	// Parallel allows the scenario to run concurrently with other parallel scenarios. They start
	// after all sequential scenarios have finished.
	Parallel bool
	// OnlyIfNamed excludes the scenario unless an argument gives its exact name.
	OnlyIfNamed bool
	// Timeout limits the scenario if -timeout is zero.
	Timeout time.Duration
	// KnownMisses maps the name of each speed target that the scenario is known to miss to the
	// reason. See [Run.MissTarget].
	KnownMisses map[string]string
}

// A Program is a command that runs scenarios.
type Program struct {
	Name        string
	Description string // first paragraph of the usage text
	Scenarios   []Scenario
	DefaultArgs []string // selects the scenarios if the command line names none; optional

	// ScenarioTimeout is the default of the -timeout flag, which limits each scenario. Zero means
	// no limit.
	ScenarioTimeout time.Duration
	// CheckGoroutineLeaks makes the program fail if goroutines are still running after the last
	// scenario.
	CheckGoroutineLeaks bool
	// BuildFlags are passed to "go build" for felixd and felix, unless -programs is set.
	BuildFlags []string
	// TableHeader names the columns of the Markdown table of results. See [Run.AddRow].
	TableHeader []string
}

// Main parses the command line, including the flags that the program has registered on
// flag.CommandLine, runs the selected scenarios and returns the exit code.
func (p Program) Main() int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // let a second signal terminate the process
	code := p.run(ctx, flag.CommandLine, os.Args[1:], os.Stdout)
	stop()
	if code == exitOK && p.CheckGoroutineLeaks {
		if err := goleak.Find(); err != nil {
			fmt.Fprintf(os.Stderr, "%s: %v\n", p.Name, err)
			return exitFailure
		}
	}
	return code
}

func (p Program) run(ctx context.Context, flags *flag.FlagSet, args []string, out io.Writer) int {
	timeout := flags.Duration("timeout", p.ScenarioTimeout, "time limit of each scenario; 0 leaves it to the scenario")
	programsDir := flags.String("programs", "", "`directory` with prebuilt felixd and felix (default: build them)")
	parallel := 1
	if slices.ContainsFunc(p.Scenarios, func(s Scenario) bool { return s.Parallel }) {
		flags.IntVar(&parallel, "parallel", runtime.GOMAXPROCS(0), "maximum number of concurrent scenarios")
	}
	flags.Usage = func() { p.printUsage(flags) }
	if err := flags.Parse(args); errors.Is(err, flag.ErrHelp) {
		return exitOK
	} else if err != nil {
		return exitUsage
	}
	selected, err := p.selectScenarios(flags.Args())
	if err != nil {
		fmt.Fprintf(flags.Output(), "%s: %v\n", p.Name, err)
		return exitUsage
	}

	programs := &executableBuilder{prebuiltDir: *programsDir, buildFlags: p.BuildFlags}
	defer programs.close()
	logger := log.New(out, "", log.Ltime)
	runs := make([]*Run, len(selected))
	for i, s := range selected {
		runs[i] = &Run{scenario: s, logger: logger, executables: programs}
	}
	for _, r := range runs {
		if !r.scenario.Parallel {
			r.execute(ctx, cmp.Or(*timeout, r.scenario.Timeout))
		}
	}
	var running sync.WaitGroup
	slots := make(chan struct{}, max(parallel, 1))
	for _, r := range runs {
		if r.scenario.Parallel {
			slots <- struct{}{}
			running.Go(func() {
				r.execute(ctx, cmp.Or(*timeout, r.scenario.Timeout))
				<-slots
			})
		}
	}
	running.Wait()

	var failed, rows []string
	skipped := 0
	for _, r := range runs {
		rows = append(rows, r.rows...)
		for _, note := range r.notes {
			fmt.Fprintln(out, note)
		}
		if r.Failed() {
			failed = append(failed, r.Name())
		} else if r.skipped {
			skipped++
		}
	}
	if len(rows) > 0 {
		rule := strings.Repeat("|---", len(p.TableHeader)) + "|"
		fmt.Fprintf(out, "\n%s\n%s\n%s\n\n", formatRow(p.TableHeader), rule, strings.Join(rows, "\n"))
	}
	fmt.Fprintf(out, "%s: %d passed, %d skipped, %d failed\n",
		p.Name, len(runs)-skipped-len(failed), skipped, len(failed))
	if len(failed) > 0 {
		fmt.Fprintf(out, "%s: failed: %s\n", p.Name, strings.Join(failed, " "))
		return exitFailure
	}
	if ctx.Err() != nil {
		fmt.Fprintf(out, "%s: interrupted\n", p.Name)
		return exitFailure
	}
	return exitOK
}

// selectScenarios returns the scenarios that the arguments name, in the program's order.
func (p Program) selectScenarios(args []string) ([]Scenario, error) {
	if len(args) == 0 {
		args = p.DefaultArgs
	}
	for _, arg := range args {
		if !slices.ContainsFunc(p.Scenarios, func(s Scenario) bool { return s.matches(arg) }) {
			return nil, fmt.Errorf("unknown scenario %q; -h lists the scenarios, and flags must come first", arg)
		}
	}
	var selected []Scenario
	for _, s := range p.Scenarios {
		if len(args) == 0 && !s.OnlyIfNamed || slices.ContainsFunc(args, s.matches) {
			selected = append(selected, s)
		}
	}
	return selected, nil
}

func (s Scenario) matches(arg string) bool {
	return s.Name == arg || !s.OnlyIfNamed && strings.HasPrefix(s.Name, arg+"/")
}

func (p Program) printUsage(flags *flag.FlagSet) {
	w := flags.Output()
	fmt.Fprintf(w, "Usage: %s [flags] [SCENARIO...]\n\n%s\n\n", p.Name, p.Description)
	fmt.Fprintln(w, "Scenarios (those marked * run only if named; GROUP selects the others in GROUP/):")
	for _, s := range p.Scenarios {
		mark := " "
		if s.OnlyIfNamed {
			mark = "*"
		}
		fmt.Fprintf(w, "%s %-29s %s\n", mark, s.Name, s.Summary)
	}
	fmt.Fprintln(w, "\nFlags:")
	flags.PrintDefaults()
	fmt.Fprintln(w, "\nExit code: 0 on success, 1 if a scenario failed, 2 for a usage error.")
}

// TransportFlag defines the flag -transport, and returns its value.
func TransportFlag(usage string) *client.Transport {
	transport := new(client.Auto)
	flag.Func("transport", usage, func(name string) (err error) {
		*transport, err = client.ParseTransport(name)
		return err
	})
	return transport
}
