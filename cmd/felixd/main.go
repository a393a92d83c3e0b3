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
	"runtime/debug"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity"
	"felix/broker"
	"felix/cmd/internal/settings"
)

// Exit codes.
const (
	exitOK      = 0
	exitFailure = 1
	exitUsage   = 2
)

func main() {
	signals := make(chan os.Signal, 2)
	signal.Notify(signals, syscall.SIGTERM, os.Interrupt)
	hangups := make(chan os.Signal, 1) // one that comes during the start waits here
	signal.Notify(hangups, syscall.SIGHUP)
	restart := func(timerSlack time.Duration) error {
		signal.Ignore(syscall.SIGHUP) // exec resets a handler, and keeps this
		defer signal.Notify(hangups, syscall.SIGHUP)
		return affinity.RestartWithTimerSlack(timerSlack)
	}
	os.Exit(run(process{
		args: os.Args[1:], environ: os.Environ(), stdout: os.Stdout, stderr: os.Stderr,
		stderrIsTerminal: isTerminal(os.Stderr), stopSignals: signals, exit: os.Exit, restart: restart,
		hangups: hangups, findBrokers: broker.FindContexts,
	}))
}

// process is what a run of the command has of its surroundings.
type process struct {
	args, environ    []string
	stdout, stderr   io.Writer
	stderrIsTerminal bool // stderr is one
	stopSignals      <-chan os.Signal
	hangups          <-chan os.Signal
	findBrokers      func() ([]broker.ReadyInfo, error)   // is as felix.FindContexts
	exit             func(code int)                       // ends the process at once
	restart          func(timerSlack time.Duration) error // is as affinity.RestartWithTimerSlack
}

// runtimeError is an error that is not about usage: run exits with 1.
type runtimeError struct{ error }

// run executes the command line and returns the exit code.
func run(p process) int {
	root := rootCommand(p)
	root.SetArgs(p.args)
	root.SetOut(p.stdout)
	root.SetErr(p.stderr)
	err := root.Execute()
	if err == nil {
		return exitOK
	}
	// A joined error has one sentence on each line.
	for line := range strings.SplitSeq(err.Error(), "\n") {
		// Which package found it says nothing to a person.
		fmt.Fprintf(p.stderr, "felixd: %s\n", strings.NewReplacer("udp: ", "", "wal: ", "").Replace(line))
	}
	if errors.As(err, new(runtimeError)) {
		return exitFailure
	}
	fmt.Fprintf(p.stderr, "felixd: `felixd --help` lists flags and commands\n")
	return exitUsage
}

// serve starts a broker, says so, and waits for a signal.
func serve(p process, loaded *settings.Result, readyFile string) error {
	var level slog.LevelVar
	level.Set(loaded.Config.LogLevel)
	recorder := newStallRecorder()
	log := newLogger(io.MultiWriter(recorder, p.stderr), p.stderrIsTerminal, &level)
	for _, warning := range loaded.Warnings {
		log.Warn(warning)
	}
	config := loaded.Config
	config.Logger, config.Source = log, loaded.Source()
	config.Source.Applied = func(c broker.Config) { level.Set(c.LogLevel) }
	config.RecentLog, config.OnStall = recorder.recentLog, recorder.onStall
	if err := p.restart(config.TimerSlack); err != nil {
		log.Warn("the broker goes on with the timer slack that it has", "error", err)
	}
	if readyFile != "" {
		// One that is left from an earlier run would tell of a broker that is gone.
		if err := os.Remove(readyFile); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return runtimeError{readyFileError(readyFile, err)}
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
	startCtx := context.Background()
	if config.Cluster.Join != "" || config.Cluster.Peers != "" {
		startCtx = ctx // it may wait for other brokers
	}
	systemd := newSystemdNotifier(p.environ, log)
	defer systemd.close()
	systemd.notifyStarting()
	server, err := broker.Start(startCtx, config)
	if err != nil {
		return runtimeError{err}
	}
	defer recorder.start(filepath.Join(server.DataDir(), broker.StallDir), config.FlightRecorder, log)()
	if !slices.ContainsFunc(p.environ, func(entry string) bool { return strings.HasPrefix(entry, "GOMEMLIMIT=") }) {
		debug.SetMemoryLimit(server.MemoryBudget())
	}

	go reloadOnHangup(ctx, p, server)
	ready := server.ReadyInfo()
	ready.ConfigFile = loaded.File
	if readyFile != "" {
		if err := ready.WriteFile(readyFile); err != nil {
			server.Close()
			return runtimeError{readyFileError(readyFile, err)}
		}
	}
	removeContext, contextErr := broker.WriteContext(ready)
	if contextErr != nil {
		log.Warn("the felix command will not find this broker by itself: its context cannot be kept", "error", contextErr)
		removeContext = func() {}
	}
	defer removeContext()
	printBanner(p.stdout, server, contextErr == nil)
	systemd.notifyReady(ready.Listen, server.Live)

	select {
	case <-ctx.Done():
	case <-server.Removed():
		stop(errors.New("none: it was removed"))
	}
	systemd.notifyStopping()
	log.Info("draining: new streams are refused, what was accepted is finished; a second signal ends at once",
		"signal", context.Cause(ctx).Error())
	finished := make(chan error, 1)
	go func() { finished <- drainAndClose(server) }()
	select {
	case err := <-finished:
		if err != nil {
			return runtimeError{err}
		}
		log.Info("drained")
		return nil
	case second := <-p.stopSignals:
		log.Warn("ended by a second signal; what was still open is lost", "signal", second.String())
		removeContext()
		p.exit(exitFailure)
		return nil
	}
}

func readyFileError(readyFile string, err error) error {
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		err = pathErr.Err
	}
	return fmt.Errorf("the ready file %q cannot be written (%w); give a path in a directory that this user can write", readyFile, err)
}

// drainAndClose drains and closes the broker. Both are bounded by the broker's own settings.
func drainAndClose(server *broker.Broker) error {
	err := server.Drain(context.Background())
	return errors.Join(err, server.Close())
}

// rootCommand is felixd with its flags and sub-commands.
func rootCommand(p process) *cobra.Command {
	var readyFile, configFile string
	var helpAll, insecureOpen, rejoin bool
	root := &cobra.Command{
		Use:   "felixd",
		Short: "Run a felix broker",
		Long: "Felixd runs a broker. It needs no configuration: it then listens on loopback with a development\n" +
			"certificate and accepts any token, until somebody is given one. --help-all lists every setting.",
		Args:          cobra.NoArgs,
		SilenceErrors: true,
		SilenceUsage:  true,
		Version:       broker.Version(),
	}
	root.SetVersionTemplate("felixd {{.Version}}\n")
	root.CompletionOptions.HiddenDefaultCmd = true
	root.SetFlagErrorFunc(func(_ *cobra.Command, err error) error {
		if flag, ok := strings.CutPrefix(err.Error(), "unknown flag: --"); ok {
			if near := settings.NearestFlag(flag); near != "" {
				return fmt.Errorf("%w; did you mean --%s?", err, near)
			}
		}
		return err
	})
	explicit := addSettingFlags(root)
	root.PersistentFlags().StringVar(&configFile, "config", "", "configuration file of flat YAML keys ("+settings.FileEnv+")")
	root.Flags().StringVar(&readyFile, "ready-file", "", "file that gets JSON {listen, ports, admin, ca_file, pid} once clients can connect")
	root.Flags().BoolVar(&helpAll, "help-all", false, "help with every setting")

	root.PersistentFlags().BoolVar(&insecureOpen, "insecure-open", false,
		"ask for no token, although other machines can connect; a flag only")
	root.Flags().BoolVar(&rejoin, "rejoin", false,
		"once, after the disk was put back from an image: fetch all copies anew; a flag only")

	load := func() (*settings.Result, error) {
		loaded, err := settings.Load(settings.Input{
			Flags: explicit(), Environ: p.environ, File: configFile, InsecureOpen: insecureOpen, Rejoin: rejoin,
		})
		if err != nil {
			return loaded, runtimeError{err}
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
		Run: func(*cobra.Command, []string) { fmt.Fprintln(p.stdout, "felixd", broker.Version()) },
	})
	return root
}

// commonSettings are the settings that --help shows; --help-all shows the others too.
var commonSettings = []string{
	"listen", "advertise", "admin", "data", "auth", "fsync_mode", "retention_seconds", "retention_bytes", "tls_cert", "tls_key",
	"join", "node_name", "zone",
}

// addSettingFlags gives cmd a flag for each setting and returns a function that collects those that were set.
func addSettingFlags(cmd *cobra.Command) (explicit func() map[string]string) {
	flags := cmd.PersistentFlags()
	flags.SortFlags = false // the order of the table keeps together what belongs together
	cmd.Flags().SortFlags = false
	for _, s := range settings.All() {
		help := fmt.Sprintf("%s (%s; default %s; %s)", s.Help, s.AllowedValues, s.Default, s.Env[0])
		flags.String(s.FlagName(), "", help)
		flags.Lookup(s.FlagName()).Hidden = !slices.Contains(commonSettings, s.Key)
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
