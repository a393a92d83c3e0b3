package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"runtime"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity/platform"
	"felix/client"
	"felix/netio/wire"
)

func (a *app) requestCommand() *cobra.Command {
	var timeout time.Duration
	cmd := &cobra.Command{
		Use:   "request STREAM [DATA]",
		Short: "Ask a program that serves the stream, and print its reply",
		Long: "Request sends DATA, or without it all of standard input, to one of the programs that serve the stream, and prints\n" +
			"the reply as it is. Nothing is stored.",
		Example:           "  felix request prices coffee\n  felix request thumbnails < photo.jpg > small.jpg",
		Args:              withArgs(1, 2, "a stream and data"),
		ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			var data []byte
			if len(args) == 2 {
				data = []byte(args[1])
			} else {
				var err error
				if data, err = io.ReadAll(io.LimitReader(a.stdin, wire.MaxCallBytes+1)); err != nil {
					return err
				}
			}
			c, err := a.dial(cmd.Context())
			if err != nil {
				return err
			}
			defer c.Close()
			used, err := a.firstUse(cmd, "stream", args[0])
			if err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
			defer cancel()
			reply, err := c.Request(ctx, args[0], data)
			used()
			if err != nil {
				return err
			}
			return a.printRaw(reply)
		},
	}
	cmd.Flags().DurationVar(&timeout, "timeout", 30*time.Second, "how long to wait for the reply")
	return cmd
}

// printRaw prints data as it is; on a terminal the next prompt gets a line of its own.
func (a *app) printRaw(data []byte) error {
	if isTerminal(a.stdout) && !bytes.HasSuffix(data, []byte("\n")) {
		data = append(data, '\n')
	}
	_, err := a.stdout.Write(data)
	return err
}

func (a *app) serveCommand() *cobra.Command {
	var concurrency int
	cmd := &cobra.Command{
		Use:   "serve STREAM -- COMMAND [ARGUMENT...]",
		Short: "Answer requests to the stream with a command",
		Long: "Serve runs COMMAND for each request: it reads the request from its standard input, and what it prints is the reply.\n" +
			"When it fails, the caller gets what it has said on standard error. Of several that serve a stream each request\n" +
			"goes to one, in turn. Ctrl-C ends serve once everything it has is answered.",
		Example:           "  felix serve lengths -- wc -c",
		Args:              withArgs(2, -1, "a stream and a command"),
		ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			stream, command := args[0], args[1:]
			if _, err := exec.LookPath(command[0]); err != nil {
				return usage(cmd, fmt.Sprintf("command %q cannot be run: %v", command[0], deepest(err)))
			}
			c, err := a.dial(cmd.Context())
			if err != nil {
				return err
			}
			defer c.Close()
			used, err := a.firstUse(cmd, "stream", stream)
			if err != nil {
				return err
			}
			if _, err := c.StreamInfo(cmd.Context(), stream); err != nil { // makes it
				return err
			}
			used()
			fmt.Fprintf(a.stderr, "felix: requests to %s at %s are answered by %s\n", stream, a.server, strings.Join(command, " "))
			return c.Serve(cmd.Context(), stream, func(ctx context.Context, request []byte) ([]byte, error) {
				return answer(ctx, command, nil, request)
			}, client.Concurrency(concurrency))
		},
	}
	cmd.Flags().IntVar(&concurrency, "concurrency", runtime.NumCPU(), "how many commands run at a time")
	return cmd
}

// answer runs a command on a request. A nil environ stands for the environment of this process.
func answer(ctx context.Context, command, environ []string, request []byte) ([]byte, error) {
	run := exec.CommandContext(ctx, command[0], command[1:]...)
	platform.SetProcessGroup(run) // Ctrl-C is for serve alone
	// Cancellation kills the whole process group, because a shell leaves the work to its children.
	run.Cancel = func() error { return platform.KillProcessGroup(run.Process) }
	run.Env = environ
	run.Stdin = bytes.NewReader(request)
	reply, err := run.Output()
	var failed *exec.ExitError
	if errors.As(err, &failed) && len(failed.Stderr) > 0 {
		return nil, errors.New(strings.TrimSpace(string(failed.Stderr)))
	}
	return reply, err
}
