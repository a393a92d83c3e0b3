package main

import (
	"context"
	"fmt"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"felix/affinity"
	"felix/broker"
	"felix/cmd/internal/settings"
)

// benchBrokerCommandName is the name of the hidden command that runs the temporary broker of `felix
// bench`.
const benchBrokerCommandName = "bench-broker"

// benchBrokerCommand returns a hidden command that runs a broker like felixd does, but without the
// banner, the log output and the discovery file for local tools.
func (a *app) benchBrokerCommand() *cobra.Command {
	var listen, admin, data, readyFile string
	var rates bool
	cmd := &cobra.Command{
		Use:    benchBrokerCommandName,
		Hidden: true,
		Args:   requireArgCount(0, 0, "no arguments"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			loaded, err := settings.Load(settings.Input{
				Flags: map[string]string{"listen": listen, "admin": admin, "data": data}, Environ: a.environ,
			})
			if err != nil {
				return err
			}
			if err := a.restartWithTimerSlack(loaded.Config.TimerSlack); err != nil {
				fmt.Fprintf(a.stderr, "felix: cannot set the broker's timer slack, continuing with the current value: %v\n", err)
			}
			if loaded.Config.CoreShards > 0 {
				if _, err := affinity.ReserveCPUs(loaded.Config.CoreShards, loaded.Config.CoreCPUs); err != nil {
					fmt.Fprintf(a.stderr, "felix: cannot reserve CPUs for the pinned cores; other threads may run on them: %v\n", err)
				}
			}
			if rates || loaded.Config.ContentionProfiles {
				settings.EnableContentionProfiles()
			}
			return a.runBenchBroker(cmd.Context(), loaded.Config, readyFile)
		},
	}
	f := cmd.Flags()
	f.StringVar(&listen, "listen", "127.0.0.1:0", "")
	// This flag is the address to listen on. It shadows the global --admin flag.
	f.StringVar(&admin, "admin", "127.0.0.1:0", "")
	f.StringVar(&data, "data", "", "")
	f.StringVar(&readyFile, "ready-file", "", "")
	f.BoolVar(&rates, "profile-rates", false, "")
	return cmd
}

// runBenchBroker runs a broker until ctx ends.
func (a *app) runBenchBroker(ctx context.Context, config broker.Config, readyFile string) error {
	broker, err := broker.Start(ctx, config)
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(a.environ, func(entry string) bool { return strings.HasPrefix(entry, "GOMEMLIMIT=") }) {
		debug.SetMemoryLimit(broker.GoMemoryLimit())
	}
	if err := broker.ReadyInfo().WriteFile(readyFile); err != nil {
		_ = broker.Close()
		return fmt.Errorf("write ready file %q: %w", readyFile, err)
	}
	<-ctx.Done()
	ctx = context.WithoutCancel(ctx)
	_ = broker.Drain(ctx) // The run is over, so unfinished requests do not matter.
	return broker.Close()
}
