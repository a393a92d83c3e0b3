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
	"felix/broker/rbac"
	"felix/client"
	"felix/cmd/internal/version"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal ends the process
	// Catching SIGPIPE turns a closed pipe into a write error. Ignoring it would do the same, but
	// child processes would inherit that.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)
	os.Exit(run(ctx, processEnv{
		args: os.Args[1:], environ: os.Environ(), stdin: os.Stdin, stdout: os.Stdout, stderr: os.Stderr,
		interactive:           isTerminal(os.Stdin) && isTerminal(os.Stderr),
		restartWithTimerSlack: affinity.RestartWithTimerSlack,
	}))
}

// A processEnv holds the arguments, environment and standard streams of the process. Tests
// substitute their own.
type processEnv struct {
	args, environ  []string
	stdin          io.Reader
	stdout, stderr io.Writer
	interactive    bool // stdin and stderr are terminals, so prompts are possible
	// restartWithTimerSlack is affinity.RestartWithTimerSlack, except in tests.
	restartWithTimerSlack func(timerSlack time.Duration) error
	systemPathPrefix      string // prefix for /proc, /sys and /etc; set only in tests
}

// An app holds the state of one invocation: the process environment and the global flags.
type app struct {
	processEnv
	contextName, serverAddrList, adminAddr, caFile, transportName, tenant, namespace, token, keyFile, outputFormat string

	user, passwordFile string

	allowInsecureHTTP bool // --insecure-http

	rootCmd                *cobra.Command
	chosenBrokerNoticeOnce sync.Once                  // reports once which of several local brokers was chosen
	login                  atomic.Pointer[savedLogin] // the context's login, if that is the credential in use
	clientTransport        client.Transport           // parsed value of --transport

	// allowClosedPipe is set by commands that print until they are stopped. They exit normally if
	// the reader closes the pipe.
	allowClosedPipe bool
}

// run executes the command line and returns the exit code.
func run(ctx context.Context, s processEnv) int {
	stdout := &stickyErrorWriter{w: s.stdout}
	s.stdout = stdout
	a := &app{processEnv: s}
	root := a.rootCommand()
	root.SetArgs(s.args)
	root.SetIn(s.stdin)
	root.SetOut(s.stdout)
	root.SetErr(s.stderr)
	cmd, err := root.ExecuteContextC(ctx)
	if writeErr := stdout.firstError(); writeErr != nil && (err == nil || errors.Is(err, writeErr)) {
		if a.allowClosedPipe && isClosedPipe(writeErr) {
			return exitOK
		}
		err = stdoutWriteError(writeErr)
	}
	if err == nil {
		return exitOK
	}
	p := explainError(ctx, err, cmd)
	p.hint = a.addGlobalFlagsToHint(cmd, p.hint)
	p.print(s.stderr)
	return p.exitCode
}

// A globalFlag is a flag that every command accepts. If the flag is absent, its value comes from
// the first environment variable in envVars that is set.
type globalFlag struct {
	name, shorthand, help string
	envVars               []string
	value                 *string
}

func (a *app) globalFlags() []globalFlag {
	return []globalFlag{
		{"context", "", "saved context to use instead of the current context", []string{"FELIX_CLI_CONTEXT"}, &a.contextName},
		{"server", "", "broker address as HOST:PORT, or a comma-separated list for a cluster",
			[]string{"FELIX_SERVER", "FELIX_BROKERS"}, &a.serverAddrList},
		{"admin", "", "broker's admin address: HOST:PORT, a URL or a socket path",
			[]string{"FELIX_ADMIN"}, &a.adminAddr},
		{"ca", "", "PEM file with the CA certificates to trust", []string{"FELIX_CA_FILE"}, &a.caFile},
		{"transport", "", "transport to the broker: auto, tcp or quic", []string{"FELIX_TRANSPORT"}, &a.transportName},
		{"tenant", "", "tenant to use; if unset, the credential's tenant or \"default\"", []string{"FELIX_AUTH_TENANT"}, &a.tenant},
		{"namespace", "n", "namespace to use; \"default\" if unset", []string{"FELIX_NAMESPACE"}, &a.namespace},
		{"token", "", "API key or token; visible to other users in the process list",
			[]string{"FELIX_AUTH_TOKEN"}, &a.token},
		{"key-file", "", "file with an API key or token", []string{"FELIX_AUTH_TOKEN_FILE"}, &a.keyFile},
		{"user", "", "log in as this user, with --password-file or FELIX_PASSWORD", []string{"FELIX_USER"}, &a.user},
		{"password-file", "", "file with the password of --user", []string{"FELIX_PASSWORD_FILE"}, &a.passwordFile},
		{"output", "o", "output format: table, json or yaml; also wide or csv for lists; raw or json for felix sub",
			[]string{"FELIX_OUTPUT"}, &a.outputFormat},
	}
}

// rootCommand returns the felix command with its global flags and subcommands.
func (a *app) rootCommand() *cobra.Command {
	root := &cobra.Command{
		Use:   "felix",
		Short: "Command-line client for the felix message broker",
		Long: "Publish, subscribe, and manage felix brokers. Without --server or a saved context, commands use\n" +
			"the broker that runs on this machine. To try felix without a broker, run felix demo.",
		SilenceErrors: true,
		SilenceUsage:  true,
		Args:          rejectUnknownSubcommand,
		RunE:          func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	root.SetFlagErrorFunc(flagError)
	root.CompletionOptions.HiddenDefaultCmd = true
	globals := a.globalFlags()
	for _, g := range globals {
		root.PersistentFlags().StringVarP(g.value, g.name, g.shorthand, "", g.help+" ("+g.envVars[0]+")")
	}
	root.PersistentFlags().BoolVar(&a.allowInsecureHTTP, "insecure-http", false,
		"allow an --admin URL that sends the key unencrypted (FELIX_INSECURE_HTTP)")
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		if text := a.lookupEnv([]string{"FELIX_INSECURE_HTTP"}); text != "" && !cmd.Flags().Changed("insecure-http") {
			if err := cmd.Flags().Set("insecure-http", text); err != nil {
				return usageError(cmd, fmt.Sprintf("FELIX_INSECURE_HTTP is %q; use true or false", text))
			}
		}
		for _, g := range globals {
			if !cmd.Flags().Changed(g.name) {
				*g.value = a.lookupEnv(g.envVars)
			}
		}
		err := a.resolveConnectionSettings(cmd)
		if err != nil {
			return err
		}
		a.clientTransport, err = client.ParseTransport(cmp.Or(a.transportName, "auto"))
		if err != nil {
			return usageError(cmd, err.Error())
		}
		return a.chooseOutputFormat(cmd)
	}
	root.AddCommand(
		a.pubCommand(), a.subCommand(), a.requestCommand(), a.serveCommand(), a.streamCommand(),
		a.groupCommand(), a.consumeCommand(), a.cacheCommand(), a.counterCommand(),
		a.subscriptionCommand(), a.walCommand(), a.demoCommand(), a.demoWorkerCommand(),
		a.benchCommand(), a.benchBrokerCommand(), a.benchSubscribersCommand(), a.versionCommand(), a.contextCommand(),
		a.loginCommand(), a.whoamiCommand(), a.keyCommand(), a.userCommand(), a.accessCommand(), a.tenantCommand(),
		a.issuerCommand(), a.auditCommand(), a.clusterCommand(), a.backupCommand(), a.restoreCommand(),
		a.shardCommand(), a.storageCommand(), a.bucketCommand(), a.topCommand(), a.doctorCommand(), a.explainCommand(),
		a.transactionCommand(), a.migrateCommand(), a.quotaCommand(), a.connectionCommand(),
	)
	version.AddFlag(root)
	a.rootCmd = root
	return root
}

// resolveConnectionSettings determines the broker, credential and tenant. The order of precedence
// is flags, environment variables, the tenant named in the token, and the saved context.
func (a *app) resolveConnectionSettings(cmd *cobra.Command) error {
	if cmd.Flags().Changed("token") {
		a.keyFile = ""
	}
	switch hasKeyFlag := cmd.Flags().Changed("token") || cmd.Flags().Changed("key-file"); {
	case hasKeyFlag && cmd.Flags().Changed("user"):
		return usageError(cmd, "--user cannot be combined with --token or --key-file")
	case hasKeyFlag:
		a.user = ""
	}
	token, err := a.tokenFor(cmd.Context(), api.AudienceBroker)
	if err != nil {
		return err
	}
	a.tenant = cmp.Or(a.tenant, rbac.TenantOf(token))
	// These commands need no broker or start their own. They ignore the current context, so that a
	// benchmark never loads a production broker by accident.
	contextFree := []string{
		"context", "wal", "version", "explain", "demo", "bench", demoWorkerCommandName, benchBrokerCommandName,
		benchSubscribersCommandName, "migrate",
	}
	path := strings.Fields(cmd.CommandPath())
	if len(path) > 1 && !slices.Contains(contextFree, path[1]) || cmd.Flags().Changed("context") {
		err = a.applySavedContext()
	}
	a.tenant, a.namespace = cmp.Or(a.tenant, broker.DefaultName), cmp.Or(a.namespace, broker.DefaultName)
	if a.user != "" {
		a.user = a.qualifiedUser() // Some commands take another tenant as their argument.
	}
	if err == nil && a.user == "" && cmd.Flags().Changed("password-file") {
		return usageError(cmd, "--password-file needs --user")
	}
	return err
}

// lookupEnv returns the value of the first of the named environment variables that is set and not
// blank.
func (a *app) lookupEnv(names []string) string {
	for _, name := range names {
		for _, entry := range a.environ {
			if value, ok := strings.CutPrefix(entry, name+"="); ok && strings.TrimSpace(value) != "" {
				return strings.TrimSpace(value)
			}
		}
	}
	return ""
}

// outputFormatsAnnotation is the key of the command annotation that lists the supported output
// formats, the default first.
const outputFormatsAnnotation = "outputs"

// chooseOutputFormat validates --output against the formats that cmd supports. An unsupported
// format in FELIX_OUTPUT falls back to the command's default, because the variable applies to all
// commands.
func (a *app) chooseOutputFormat(cmd *cobra.Command) error {
	supported := strings.Fields(cmd.Annotations[outputFormatsAnnotation])
	if len(supported) == 0 || slices.Contains(supported, a.outputFormat) {
		return nil
	}
	if cmd.Flags().Changed("output") {
		return usageError(cmd, fmt.Sprintf("invalid --output %q; use one of %s", a.outputFormat, strings.Join(supported, ", ")))
	}
	a.outputFormat = supported[0]
	return nil
}

// requireArgCount returns a validator for the number of arguments. A negative maxArgs means no
// limit. description names the expected arguments in the error message.
func requireArgCount(minArgs, maxArgs int, description string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) < minArgs || maxArgs >= 0 && len(args) > maxArgs {
			return usageError(cmd, fmt.Sprintf("expected %s, but got %s", description, pluralize(len(args), "argument")))
		}
		return nil
	}
}

func (a *app) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:         "version",
		Short:       "Print the version",
		Args:        requireArgCount(0, 0, "no arguments"),
		Annotations: map[string]string{outputFormatsAnnotation: "table json yaml"},
		RunE: func(*cobra.Command, []string) error {
			oldest, newest := broker.ClusterVersions()
			return a.printDataOrText(struct {
				Version string `json:"version"`
				Oldest  int    `json:"min_cluster_version"`
				Newest  int    `json:"max_cluster_version"`
			}{broker.Version(), oldest, newest}, "felix %s\n", version.Text())
		},
	}
}

// isClosedPipe reports whether err means that the reader of a pipe has closed it.
func isClosedPipe(err error) bool {
	return errors.Is(err, syscall.EPIPE) || errors.Is(err, io.ErrClosedPipe)
}
