package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity"
	"felix/broker"
	"felix/broker/api"
	"felix/client"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal ends the process
	// Catching SIGPIPE turns a closed pipe into a write error. Ignoring it would do the same, but child
	// processes would inherit that.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	os.Exit(run(ctx, surroundings{
		args: os.Args[1:], environ: os.Environ(), stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr,
		terminal: isTerminal(os.Stdin) && isTerminal(os.Stderr),
		restart:  affinity.RestartWithTimerSlack,
	}))
}

// surroundings is what a run of the command has around it.
type surroundings struct {
	args, environ  []string
	stdin          io.Reader
	stdout, stderr io.Writer
	terminal       bool                                 // stdin and stderr are one: a person can be asked
	restart        func(timerSlack time.Duration) error // is as affinity.RestartWithTimerSlack
	systemRoot     string                               // before /proc, /sys and /etc; empty but in tests
}

// app is one run of the command: its surroundings and the global flags.
type app struct {
	surroundings
	context, server, admin, ca, transport, tenant, namespace, token, keyFile, output string

	root  *cobra.Command
	which sync.Once             // says which of several brokers is meant
	login atomic.Pointer[login] // of the context, where that is the credential
	over  client.Transport      // what transport says

	// readerMayLeave is set by commands that print until they are stopped. For them, a reader that
	// closes the pipe is a normal end.
	readerMayLeave bool
}

// run executes the command line and returns the exit code.
func run(ctx context.Context, s surroundings) int {
	stdout := &checkedWriter{w: s.stdout}
	s.stdout = stdout
	a := &app{surroundings: s}
	root := a.rootCommand()
	root.SetArgs(s.args)
	root.SetIn(s.stdin)
	root.SetOut(s.stdout)
	root.SetErr(s.stderr)
	cmd, err := root.ExecuteContextC(ctx)
	if writeErr := stdout.firstError(); writeErr != nil && (err == nil || errors.Is(err, writeErr)) {
		if a.readerMayLeave && isClosedPipe(writeErr) {
			return exitOK
		}
		err = outputProblem(writeErr)
	}
	if err == nil {
		return exitOK
	}
	p := explain(ctx, err, cmd)
	p.next = a.aimed(cmd, p.next)
	p.print(s.stderr)
	return p.code
}

// global is a flag that every command has, with its twins in the environment; the first that is set counts.
type global struct {
	name, short, help string
	env               []string
	field             *string
}

func (a *app) globals() []global {
	return []global{
		{"context", "", "saved broker and credential, instead of the one in use", []string{"FELIX_CLI_CONTEXT"}, &a.context},
		{"server", "", "broker, HOST:PORT, or several of one cluster with commas", []string{"FELIX_SERVER", "FELIX_BROKERS"}, &a.server},
		{"admin", "", "admin listener of the broker: HOST:PORT, a URL, or its socket",
			[]string{"FELIX_ADMIN"}, &a.admin},
		{"ca", "", "PEM file with the certificates to trust", []string{"FELIX_CA_FILE"}, &a.ca},
		{"transport", "", "transport to the broker: auto, tcp or quic", []string{"FELIX_TRANSPORT"}, &a.transport},
		{"tenant", "", "tenant (default \"default\")", []string{"FELIX_AUTH_TENANT"}, &a.tenant},
		{"namespace", "n", "namespace (default \"default\")", []string{"FELIX_NAMESPACE"}, &a.namespace},
		{"token", "", "API key or token; other users see it in the list of processes",
			[]string{"FELIX_AUTH_TOKEN"}, &a.token},
		{"key-file", "", "file with an API key or token", []string{"FELIX_AUTH_TOKEN_FILE"}, &a.keyFile},
		{"output", "o", "output: table, json or yaml; of lists also wide or csv, of sub raw or json", []string{"FELIX_OUTPUT"}, &a.output},
	}
}

// rootCommand is felix with its global flags and commands.
func (a *app) rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:           "felix",
		Short:         "Publish to, subscribe to and look after a felix broker",
		Long:          "Felix publishes to, subscribes to and looks after a felix broker. Without --server it takes the development\nbroker that runs on this machine; felix demo needs none.",
		Version:       broker.Version(),
		SilenceErrors: true,
		SilenceUsage:  true,
		Args:          unknownCommand,
		RunE:          func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	root.SetVersionTemplate("felix {{.Version}}\n")
	root.SetFlagErrorFunc(flagError)
	root.CompletionOptions.HiddenDefaultCmd = true
	globals := a.globals()
	for _, g := range globals {
		root.PersistentFlags().StringVarP(g.field, g.name, g.short, "", g.help+" ("+g.env[0]+")")
	}
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		for _, g := range globals {
			if !cmd.Flags().Changed(g.name) {
				*g.field = a.lookup(g.env)
			}
		}
		err := a.settleIdentity(cmd)
		if err != nil {
			return err
		}
		if a.over, err = client.ParseTransport(cmp.Or(a.transport, "auto")); err != nil {
			return usage(cmd, err.Error())
		}
		return a.chooseOutput(cmd)
	}
	root.AddCommand(a.pubCommand(), a.subCommand(), a.requestCommand(), a.serveCommand(), a.streamCommand(), a.groupCommand(), a.consumeCommand(), a.cacheCommand(), a.counterCommand(), a.subscriptionCommand(), a.walCommand(), a.demoCommand(), a.demoWorkerCommand(),
		a.benchCommand(), a.benchBrokerCommand(), a.versionCommand(), a.contextCommand(), a.loginCommand(), a.whoamiCommand(),
		a.keyCommand(), a.accessCommand(), a.tenantCommand(), a.issuerCommand(), a.auditCommand(), a.clusterCommand(),
		a.backupCommand(), a.restoreCommand(), a.topCommand(), a.doctorCommand(), a.explainCommand())
	a.root = root
	return root
}

// settleIdentity decides on broker, credential and tenant: by flags, the environment, the key, the context, in that
// order.
func (a *app) settleIdentity(cmd *cobra.Command) error {
	if cmd.Flags().Changed("token") {
		a.keyFile = ""
	}
	token, err := a.tokenFor(cmd.Context(), api.AudienceBroker)
	if err != nil {
		return err
	}
	a.tenant = cmp.Or(a.tenant, api.TenantOf(token))
	// These need no broker, or start their own: a load is not put on the one of the context by accident.
	alone := []string{"context", "wal", "version", "explain", "demo", "bench", demoWorkerName, benchBrokerName}
	path := strings.Fields(cmd.CommandPath())
	if len(path) > 1 && !slices.Contains(alone, path[1]) || cmd.Flags().Changed("context") {
		err = a.applyContext()
	}
	a.tenant, a.namespace = cmp.Or(a.tenant, broker.DefaultName), cmp.Or(a.namespace, broker.DefaultName)
	return err
}

// lookup returns the first of names that is set in the environment. A blank one counts as not set.
func (a *app) lookup(names []string) string {
	for _, name := range names {
		for _, entry := range a.environ {
			if value, ok := strings.CutPrefix(entry, name+"="); ok && strings.TrimSpace(value) != "" {
				return strings.TrimSpace(value)
			}
		}
	}
	return ""
}

// outputs names the annotation that lists the outputs of a command, its default first.
const outputs = "outputs"

// chooseOutput checks --output against what the command can do. An environment name serves many commands, so one that does not
// fit is left aside.
func (a *app) chooseOutput(cmd *cobra.Command) error {
	can := strings.Fields(cmd.Annotations[outputs])
	if len(can) == 0 || slices.Contains(can, a.output) {
		return nil
	}
	if cmd.Flags().Changed("output") {
		return usage(cmd, fmt.Sprintf("output %q is not one of %s", a.output, strings.Join(can, ", ")))
	}
	a.output = can[0]
	return nil
}

// group is a command that only has others below it.
func group(use, short string, below ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{
		Use: use, Short: short, Args: unknownCommand,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	cmd.AddCommand(below...)
	return cmd
}

// unknownCommand refuses arguments of a command that only has others below it, with the nearest name.
func unknownCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	p := usage(cmd, fmt.Sprintf("there is no command %q", args[0]))
	cmd.SuggestionsMinimumDistance = 2
	if near := cmd.SuggestionsFor(args[0]); len(near) > 0 {
		p.next = "`" + cmd.CommandPath() + " " + near[0] + " --help`"
	}
	return p
}

// withArgs bounds the number of arguments; most < 0 means any number.
func withArgs(least, most int, names string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) < least || most >= 0 && len(args) > most {
			return usage(cmd, fmt.Sprintf("it takes %s, and %d arguments were given", names, len(args)))
		}
		return nil
	}
}

func (a *app) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:         "version",
		Short:       "Print the version",
		Args:        withArgs(0, 0, "no arguments"),
		Annotations: map[string]string{outputs: "table json yaml"},
		RunE: func(*cobra.Command, []string) error {
			return a.print(struct {
				Version string `json:"version"`
			}{broker.Version()}, "felix %s\n", broker.Version())
		},
	}
}

// isClosedPipe reports whether err says that the reader of our output has gone.
func isClosedPipe(err error) bool {
	return errors.Is(err, syscall.EPIPE) || errors.Is(err, io.ErrClosedPipe)
}
