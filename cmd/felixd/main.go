package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity"
	"felix/broker"
	"felix/broker/health"
	"felix/cmd/internal/contexts"
	"felix/cmd/internal/settings"
	"felix/cmd/internal/version"
	"felix/core/compat"
)

// Exit codes.
const (
	exitOK      = 0
	exitFailure = 1
	exitUsage   = 2
	// exitIncompatible means that this build does not support the cluster version of its data, so a
	// restart cannot help. It is EX_CONFIG of sysexits.h, and the systemd unit repeats the number.
	exitIncompatible = 78
)

func main() {
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, syscall.SIGTERM, os.Interrupt)
	hangups := make(chan os.Signal, 1) // buffers a SIGHUP that arrives during startup
	signal.Notify(hangups, syscall.SIGHUP)
	restart := func(timerSlack time.Duration) error {
		// exec resets signal handlers, but an ignored signal stays ignored
		signal.Ignore(syscall.SIGHUP)
		defer signal.Notify(hangups, syscall.SIGHUP)
		return affinity.RestartWithTimerSlack(timerSlack)
	}
	os.Exit(run(processEnv{
		args:                  os.Args[1:],
		environ:               os.Environ(),
		stdout:                os.Stdout,
		stderr:                os.Stderr,
		stderrIsTerminal:      isTerminal(os.Stderr),
		stopSignals:           signals,
		hangupSignals:         hangups,
		findLocalBrokers:      contexts.Find,
		exit:                  os.Exit,
		restartWithTimerSlack: restart,
	}))
}

// A processEnv holds the command's dependencies on the operating system, so that tests can replace
// them.
type processEnv struct {
	args, environ         []string
	stdout, stderr        io.Writer
	stderrIsTerminal      bool
	stopSignals           <-chan os.Signal                     // SIGTERM and SIGINT
	hangupSignals         <-chan os.Signal                     // SIGHUP
	findLocalBrokers      func() ([]broker.ReadyInfo, error)   // see contexts.Find
	exit                  func(code int)                       // terminates the process immediately
	restartWithTimerSlack func(timerSlack time.Duration) error // see affinity.RestartWithTimerSlack
}

// A nonUsageError wraps a failure that was not caused by an invalid command line. felixd then exits
// with exitFailure instead of exitUsage.
type nonUsageError struct{ error }

// run executes the command line and returns the exit code.
func run(p processEnv) int {
	root := rootCommand(p)
	root.SetArgs(p.args)
	root.SetOut(p.stdout)
	root.SetErr(p.stderr)
	err := root.Execute()
	if err == nil {
		return exitOK
	}
	// A joined error has one message per line.
	for line := range strings.SplitSeq(err.Error(), "\n") {
		// Package prefixes mean nothing to an operator.
		fmt.Fprintf(p.stderr, "felixd: %s\n", strings.NewReplacer("udp: ", "", "wal: ", "").Replace(line))
	}
	if failure, ok := errors.AsType[nonUsageError](err); ok {
		if errors.As(failure.error, new(*compat.IncompatibleError)) {
			return exitIncompatible
		}
		return exitFailure
	}
	fmt.Fprintf(p.stderr, "felixd: run `felixd --help` for usage\n")
	return exitUsage
}

// serve starts a broker, announces that it is ready, and blocks until the broker has shut down
// after a stop signal or after its removal from the cluster.
func serve(p processEnv, loaded *settings.LoadResult, readyFile string) error {
	var level slog.LevelVar
	level.Set(loaded.Config.LogLevel)
	recorder := newStallRecorder()
	log := newLogger(io.MultiWriter(recorder, p.stderr), p.stderrIsTerminal, &level)
	config := loaded.Config
	config.Logger = log
	config.Source = loaded.ConfigSource()
	config.Source.Applied = func(c broker.Config) { level.Set(c.LogLevel) }
	config.RecentLog = recorder.recentLog
	config.OnStall = recorder.onStall
	if err := p.restartWithTimerSlack(config.TimerSlack); err != nil {
		log.Warn("cannot apply timer_slack_us; continuing with the current timer slack", "error", err)
	}
	// The restart would repeat any earlier message.
	for _, warning := range loaded.Warnings {
		log.Warn(warning)
	}
	if err := contexts.CheckDataDir(config.Listen, config.DataDir); err != nil {
		return nonUsageError{err}
	}
	if config.CoreShards > 0 {
		reserveCPUs(config, log)
	}
	if config.ContentionProfiles {
		settings.EnableContentionProfiles()
	}
	if readyFile != "" {
		// A ready file from an earlier run would describe a broker that no longer exists.
		if err := os.Remove(readyFile); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return nonUsageError{readyFileError(readyFile, err)}
		}
	}
	ctx, stop := context.WithCancelCause(context.Background())
	defer stop(nil)
	go func() {
		select {
		case first := <-p.stopSignals:
			stop(errors.New(first.String()))
		case <-ctx.Done():
		}
	}()
	systemd := newSystemdNotifier(p.environ, log)
	defer systemd.close()
	config.OnStartupProgress = systemd.setStartupProgress
	// The context file is written early, so that the CLI can show the progress of a recovery.
	var discovery contextFile
	defer discovery.remove()
	config.OnAdminListening = func(starting broker.ReadyInfo) {
		starting.ConfigFile = loaded.ConfigFile
		_ = discovery.write(starting) // the second write reports a failure
	}
	exitImmediately := func(second os.Signal) {
		log.Warn("exiting on a second signal; requests in flight are abandoned", "signal", second.String())
		discovery.remove()
		p.exit(exitFailure)
	}

	systemd.notifyStarting()
	stopWatching := watchInterruptedStartup(ctx, p.stopSignals, systemd.notifyStopping, exitImmediately)
	server, err := broker.Start(ctx, config)
	stopWatching()
	if ctx.Err() != nil && (errors.Is(err, context.Cause(ctx)) || errors.Is(err, context.Canceled)) {
		log.Info("startup: " + err.Error())
		return nil
	}
	if err != nil {
		systemd.notifyFailed(err)
		return nonUsageError{err}
	}
	if err := contexts.RememberDataDir(config.Listen, config.DataDir); err != nil {
		log.Warn("cannot record the relative data directory, so a start from another directory would create "+
			"a new broker; set data to an absolute path", "error", err)
	}
	stopRecorder := recorder.start(filepath.Join(server.DataDir(), health.StallDumpDir), config.FlightRecorder, log)
	defer stopRecorder()
	setsMemoryLimit := func(entry string) bool { return strings.HasPrefix(entry, "GOMEMLIMIT=") }
	if !slices.ContainsFunc(p.environ, setsMemoryLimit) {
		debug.SetMemoryLimit(server.GoMemoryLimit())
	}

	go reloadOnHangup(ctx, p, server)
	ready := server.ReadyInfo()
	ready.ConfigFile = loaded.ConfigFile
	if readyFile != "" {
		if err := ready.WriteFile(readyFile); err != nil {
			server.Close()
			return nonUsageError{readyFileError(readyFile, err)}
		}
	}
	contextErr := discovery.write(ready)
	if contextErr != nil {
		log.Warn("cannot write the context file; pass --server and --ca to the felix CLI", "error", contextErr)
		discovery.remove() // it would say that the broker is still starting
	}
	printBanner(p.stdout, server, contextErr == nil)
	systemd.notifyReady(ready.Listen, server.Live)

	select {
	case <-ctx.Done():
	case <-server.Removed():
		stop(errors.New("none (the broker was removed from the cluster)"))
	}
	systemd.notifyStopping()
	log.Info("draining: rejecting new client streams and completing accepted requests; a second signal exits immediately",
		"signal", context.Cause(ctx).Error())
	finished := make(chan error, 1)
	go func() { finished <- drainAndClose(server) }()
	select {
	case err := <-finished:
		if err != nil {
			return nonUsageError{err}
		}
		log.Info("drained")
		return nil
	case second := <-p.stopSignals:
		exitImmediately(second)
		return nil
	}
}

// reserveCPUs moves the process's threads off the CPUs of the pinned cores, and logs the layout.
func reserveCPUs(config broker.Config, log *slog.Logger) {
	layout, err := affinity.ReserveCPUs(config.CoreShards, config.CoreCPUs)
	if err != nil {
		log.Warn("cannot reserve CPUs for the pinned cores; other threads may run on them", "error", err)
		return
	}
	message := "CPU layout: all other threads run on the remaining CPUs"
	if len(layout.OtherCPUs) == 0 {
		message = "CPU layout: no CPU remains, so all other threads share the CPUs of the cores"
	}
	log.Info(message, "core_cpus", layout.CoreCPUs, "other_cpus", layout.OtherCPUs, "gomaxprocs", runtime.GOMAXPROCS(0))
}

// watchInterruptedStartup calls onStop when ctx ends, and then onSecondSignal if another signal
// arrives. That signal ends a startup that cannot stop because its disk hangs. Neither function is
// called after stop has returned.
func watchInterruptedStartup(
	ctx context.Context, signals <-chan os.Signal, onStop func(), onSecondSignal func(os.Signal),
) (stop func()) {
	quit := make(chan struct{})
	var watching sync.WaitGroup
	watching.Go(func() {
		select {
		case <-ctx.Done():
			onStop()
		case <-quit:
			return
		}
		select {
		case second := <-signals:
			onSecondSignal(second)
		case <-quit:
		}
	})
	return func() {
		close(quit)
		watching.Wait()
	}
}

// A contextFile is the file through which the CLI finds this broker. It is safe for concurrent use.
type contextFile struct{ removeFile atomic.Pointer[func()] }

// write creates or replaces the file.
func (f *contextFile) write(info broker.ReadyInfo) error {
	remove, err := contexts.Write(info)
	if err == nil {
		f.removeFile.Store(&remove)
	}
	return err
}

// remove deletes the file if it was written.
func (f *contextFile) remove() {
	if remove := f.removeFile.Load(); remove != nil {
		(*remove)()
	}
}

// readyFileError returns the error for a ready file that cannot be written, with a remedy.
func readyFileError(readyFile string, err error) error {
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		err = pathErr.Err
	}
	return fmt.Errorf("write ready file %q: %w; give a path in a directory that this user can write",
		readyFile, err)
}

// drainAndClose drains the broker and then closes it. The broker's own settings limit the duration
// of both steps.
func drainAndClose(server *broker.Broker) error {
	err := server.Drain(context.Background())
	return errors.Join(err, server.Close())
}

// rootCommand returns the felixd command with its flags and subcommands.
func rootCommand(p processEnv) *cobra.Command {
	var readyFile, configFile string
	var helpAll, insecureOpen, rejoin bool
	root := &cobra.Command{
		Use:   "felixd",
		Short: "Run a felix broker",
		Long: "Felixd runs a felix broker. Without configuration, it listens on loopback with a development\n" +
			"certificate, and admits only its own user and root until the first identity is created.\n" +
			"--help-all lists every setting.",
		Args:          cobra.NoArgs,
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	root.CompletionOptions.HiddenDefaultCmd = true
	root.SetFlagErrorFunc(func(_ *cobra.Command, err error) error {
		if flag, ok := strings.CutPrefix(err.Error(), "unknown flag: --"); ok {
			if near := settings.MostSimilarFlag(flag); near != "" {
				return fmt.Errorf("%w; did you mean --%s?", err, near)
			}
		}
		return err
	})
	explicit := addSettingFlags(root)
	root.PersistentFlags().StringVar(&configFile, "config", "",
		"YAML configuration file with one key per setting ("+settings.ConfigFileEnvVar+")")
	root.Flags().StringVar(&readyFile, "ready-file", "",
		"write JSON {listen, ports, admin, ca_file, pid} to this file when clients can connect")
	root.Flags().BoolVar(&helpAll, "help-all", false, "show help for every setting")

	root.PersistentFlags().BoolVar(&insecureOpen, "insecure-open", false,
		"disable authentication even if other machines can connect (command line only)")
	root.Flags().BoolVar(&rejoin, "rejoin", false,
		"refetch all replicas from peers; use once after restoring a disk image (command line only)")

	load := func() (*settings.LoadResult, error) {
		loaded, err := settings.Load(settings.Input{
			Flags: explicit(), Environ: p.environ, ConfigFile: configFile, InsecureOpen: insecureOpen, Rejoin: rejoin,
		})
		if err != nil {
			return loaded, nonUsageError{err}
		}
		return loaded, nil
	}
	root.RunE = func(*cobra.Command, []string) error {
		if helpAll {
			for _, s := range settings.All() {
				root.PersistentFlags().Lookup(s.FlagName()).Hidden = false
			}
			return root.Help()
		}
		loaded, err := load()
		if err != nil {
			return err
		}
		return serve(p, loaded, readyFile)
	}
	root.AddCommand(configCommand(p, load), reloadCommand(p, load), &cobra.Command{
		Use: "version", Short: "Print the version", Args: cobra.NoArgs,
		Run: func(*cobra.Command, []string) { fmt.Fprintln(p.stdout, "felixd", version.Text()) },
	})
	version.AddFlag(root)
	return root
}

// settingsShownInHelp lists the keys of the settings that --help shows. --help-all shows all
// settings.
var settingsShownInHelp = []string{
	"listen", "advertise", "admin", "data", "auth", "fsync_mode", "retention_seconds", "retention_bytes", "tls_cert", "tls_key",
	"join", "node_name", "zone", "object_store",
}

// addSettingFlags adds a flag to cmd for each setting. After the flags have been parsed, the
// returned function returns the values of the flags that were set, by setting key.
func addSettingFlags(cmd *cobra.Command) (explicit func() map[string]string) {
	flags := cmd.PersistentFlags()
	flags.SortFlags = false // the table's order groups related settings
	cmd.Flags().SortFlags = false
	for _, s := range settings.All() {
		help := fmt.Sprintf("%s (%s; default %s; %s)", s.Help, s.AllowedValues, s.Default, s.EnvVars[0])
		// pflag would print a backquoted phrase as the name of the flag's value.
		flags.String(s.FlagName(), "", strings.ReplaceAll(help, "`", `"`))
		flags.Lookup(s.FlagName()).Hidden = !slices.Contains(settingsShownInHelp, s.Key)
		if s.IsBool {
			flags.Lookup(s.FlagName()).NoOptDefVal = "true"
		}
	}
	return func() map[string]string {
		values := map[string]string{}
		for _, s := range settings.All() {
			if f := flags.Lookup(s.FlagName()); f.Changed {
				values[s.Key] = f.Value.String()
			}
		}
		return values
	}
}
