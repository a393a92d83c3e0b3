package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker"
	"felix/broker/api"
	"felix/cmd/internal/settings"
)

// reloadTimeout bounds the wait for a broker, which only has a few files to read.
const reloadTimeout = 15 * time.Second

// reloadOnHangup reloads for each SIGHUP until ctx ends. Signals that come during a reload make one more.
func reloadOnHangup(ctx context.Context, p process, server *broker.Broker) {
	for {
		select {
		case <-p.hangups:
			_, _ = server.Reload() // it logs the outcome, and a failure becomes a problem
		case <-ctx.Done():
			return
		}
	}
}

// reloadCommand is "felixd reload".
func reloadCommand(p process, load func() (*settings.Result, error)) *cobra.Command {
	return &cobra.Command{
		Use:   "reload",
		Short: "Have the running broker read its configuration file and certificates again",
		Long: "Reload has the broker of this machine read its configuration file and certificates again, as SIGHUP does,\n" +
			"and prints what has changed and what waits for a restart. A broken file changes nothing.\n" +
			"Of several brokers, --config, --data or --admin-socket names one.",
		Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			loaded, loadErr := load()
			for _, v := range loaded.Values {
				if strings.HasPrefix(v.Origin, "flag ") && v.Key != "data" && v.Key != "admin_socket" {
					return fmt.Errorf("reload takes no --%s; write `%s: %s` into the broker's configuration file",
						v.FlagName(), v.Key, v.Text)
				}
			}
			socket, err := findAdminSocket(p, loaded, loadErr)
			if err != nil {
				return err
			}
			done, err := requestReload(p, http.MethodPost, socket)
			if err != nil {
				return err
			}
			if len(done.Changed) == 0 {
				fmt.Fprintln(p.stdout, "Nothing has changed.")
			}
			printReloadResult(p.stdout, "changed", done)
			return nil
		},
	}
}

// checkRunningBrokers has brokers check their own configuration: only they know their flags and what their user can read.
func checkRunningBrokers(p process, brokers []broker.ReadyInfo) error {
	var errs []error
	for _, info := range brokers {
		preview, err := requestReload(p, http.MethodGet, info.AdminSocket)
		if errs = append(errs, err); err == nil {
			fmt.Fprintf(p.stdout, "The configuration of the broker at %s is good.\n", info.Listen)
			printReloadResult(p.stdout, "waits for `felixd reload`", preview)
		}
	}
	return errors.Join(errs...)
}

func printReloadResult(w io.Writer, changedLabel string, r broker.ReloadResult) {
	for _, c := range r.Changed {
		fmt.Fprintf(w, "%s %s: %s -> %s\n", c.Key, changedLabel, c.From, c.To)
	}
	for _, c := range r.PendingRestart {
		fmt.Fprintf(w, "%s waits for a restart: %s -> %s\n", c.Key, c.From, c.To)
	}
	for _, note := range r.Notes {
		fmt.Fprintln(w, "note:", note)
	}
}

// localBrokers returns the brokers that the felix command would find: the one that its environment names, or all.
func localBrokers(p process) []broker.ReadyInfo {
	all, _ := p.findBrokers() // none can be read: none is there
	for _, b := range all {
		if slices.Contains(p.environ, "FELIX_SERVER="+b.Listen) || slices.Contains(p.environ, "FELIX_ADMIN="+b.AdminSocket) {
			return []broker.ReadyInfo{b}
		}
	}
	return all
}

// findAdminSocket returns the admin socket of the broker that is meant. A configuration that is invalid may still name one.
func findAdminSocket(p process, loaded *settings.Result, loadErr error) (string, error) {
	configured := cmp.Or(loaded.Config.AdminSocket, filepath.Join(loaded.Config.DataDir, "admin.sock"))
	var sockets []string
	for _, b := range localBrokers(p) {
		if loaded.File == "" || loaded.File == b.ConfigFile {
			sockets = append(sockets, b.AdminSocket)
		}
	}
	explicit, matchedByFile := false, loaded.File != "" && len(sockets) == 1
	for _, v := range loaded.Explicit() {
		if v.Key == "data" || v.Key == "admin_socket" {
			// A path in the file may be relative to the broker's directory, or be the very change that waits.
			explicit = explicit || !matchedByFile || strings.HasPrefix(v.Origin, "flag ")
		}
	}
	switch {
	case explicit:
		return configured, nil
	case len(sockets) == 0:
		return configured, loadErr
	case len(sockets) > 1:
		return "", fmt.Errorf("%d brokers run here; name one with --admin-socket: %s",
			len(sockets), strings.Join(sockets, ", "))
	}
	return sockets[0], nil
}

// requestReload sends a request for /v1/reload to an admin socket. A signal ends the wait.
func requestReload(p process, method, socket string) (broker.ReloadResult, error) {
	fail := func(format string, args ...any) (broker.ReloadResult, error) {
		return broker.ReloadResult{}, runtimeError{fmt.Errorf(format, args...)}
	}
	if socket == "" {
		return fail("the broker has no admin socket for this user; run this as root, or send it SIGHUP and read its log")
	}
	conn, err := net.DialTimeout("unix", socket, reloadTimeout)
	if err != nil {
		return fail("no broker answers at %s (%w); if one runs, type this as its user or as root, with its "+
			"--config, --data or --admin-socket", socket, errors.Unwrap(err))
	}
	defer conn.Close()
	client := api.Client{BaseURL: "http://localhost", Timeout: reloadTimeout, Transport: &http.Transport{
		DialContext: func(context.Context, string, string) (net.Conn, error) { return conn, nil },
	}}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		select {
		case <-p.stopSignals:
			cancel()
		case <-ctx.Done():
		}
	}()
	var result broker.ReloadResult
	_, err = client.Do(ctx, method, "/v1/reload", nil, &result)
	if rejection, ok := errors.AsType[*api.Error](err); ok {
		return fail("%s\nthe broker runs as before; mend this, then `felixd reload`", rejection.Message)
	}
	if err != nil {
		return fail("the broker at %s has not answered (%w); its log says what it has done", socket, err)
	}
	return result, nil
}
