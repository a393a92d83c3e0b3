package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"felix/affinity/platform"
	"felix/client"
	"felix/core/pace"
	"felix/netio/wire"
	"felix/wal/record"
)

func (a *app) requestCommand() *cobra.Command {
	var timeout time.Duration
	var headerFlags []string
	var showHeaders bool
	cmd := &cobra.Command{
		Use:   "request STREAM [DATA]",
		Short: "Send a request to a service and print its reply",
		Long: "Send DATA, or all of standard input if DATA is omitted, to one of the programs that serve the\n" +
			"stream, and print the reply unchanged. Requests and replies are not stored.",
		Example:           "  felix request prices coffee\n  felix request thumbnails < photo.jpg > small.jpg",
		Args:              requireArgCount(1, 2, "a stream and data"),
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			request, err := envelopeWithHeaders(cmd, headerFlags)
			if err != nil {
				return err
			}
			if len(args) == 2 {
				request.Data = []byte(args[1])
			} else {
				request.Data, err = io.ReadAll(io.LimitReader(a.stdin, wire.MaxCallBytes+1))
				if err != nil {
					return err
				}
			}
			c, err := a.dial(cmd.Context())
			if err != nil {
				return err
			}
			defer c.Close()
			ctx, cancel := context.WithTimeout(cmd.Context(), timeout)
			defer cancel()
			reply, err := c.Request(ctx, args[0], request)
			if err != nil {
				return err
			}
			if showHeaders {
				for name, value := range reply.Headers.All() {
					fmt.Fprintf(a.stderr, "%q=%q\n", name, value)
				}
			}
			return a.printRaw(reply.Data)
		},
	}
	cmd.Flags().DurationVar(&timeout, "timeout", 30*time.Second, "how long to wait for the reply")
	cmd.Flags().StringArrayVar(&headerFlags, "header", nil, "request header as name=value; may be repeated")
	cmd.Flags().BoolVar(&showHeaders, "show-headers", false, "print the headers of the reply to standard error")
	return cmd
}

// envelopeWithHeaders returns an envelope with the headers that the --header flags of cmd specify.
func envelopeWithHeaders(cmd *cobra.Command, headerFlags []string) (client.Envelope, error) {
	var envelope client.Envelope
	for _, header := range headerFlags {
		name, value, ok := strings.Cut(header, "=")
		if !ok {
			return envelope, usageError(cmd, fmt.Sprintf("header %q has no value; use name=value", header))
		}
		headers, err := record.AddHeader(envelope.Headers, name, value)
		if err != nil {
			return envelope, usageError(cmd, fmt.Sprintf("invalid --header: %v", err))
		}
		envelope.Headers = headers
	}
	return envelope, nil
}

// printRaw writes data unchanged. On a terminal it adds a missing final newline, so that the shell
// prompt starts on a new line.
func (a *app) printRaw(data []byte) error {
	if isTerminal(a.stdout) && !bytes.HasSuffix(data, []byte("\n")) {
		data = append(data, '\n')
	}
	_, err := a.stdout.Write(data)
	return err
}

func (a *app) serveCommand() *cobra.Command {
	var concurrency int
	var headerFlags []string
	cmd := &cobra.Command{
		Use:   "serve STREAM -- COMMAND [ARGUMENT...]",
		Short: "Handle requests to a stream with a command",
		Long: "Run COMMAND for each request, with the request on its standard input. Its standard output is the\n" +
			"reply. If it fails, the caller receives its standard error. When several programs serve a stream,\n" +
			"requests are distributed round-robin. Ctrl-C exits after the requests in progress are done.\n" +
			"A missing stream is created, unless the broker's auto_create setting is off.\n\n" +
			"COMMAND finds each header of the request in the variable FELIX_HEADER_<NAME>, and all headers,\n" +
			"URL-encoded, in FELIX_HEADERS.",
		Example:           "  felix serve lengths -- wc -c",
		Args:              requireArgCount(2, -1, "a stream and a command"),
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			stream, command := args[0], args[1:]
			if _, err := exec.LookPath(command[0]); err != nil {
				return usageError(cmd, fmt.Sprintf("command %q cannot be run: %v", command[0], rootCause(err)))
			}
			emptyReply, err := envelopeWithHeaders(cmd, headerFlags)
			if err != nil {
				return err
			}
			c, err := a.dial(cmd.Context())
			if err != nil {
				return err
			}
			defer c.Close()
			reportCreated, err := a.checkAutoCreate(cmd, "stream", stream)
			if err != nil {
				return err
			}
			ctx, cancel := context.WithCancel(cmd.Context())
			var announcing sync.WaitGroup
			defer announcing.Wait()
			defer cancel()
			// Serve creates a missing stream, so the announcement has to wait for it.
			announcing.Go(func() {
				if !waitForStream(ctx, c, stream) {
					return
				}
				reportCreated()
				fmt.Fprintf(a.stderr, "felix: serving requests to %s at %s with %s\n",
					stream, a.serverAddrList, strings.Join(command, " "))
			})
			handler := func(ctx context.Context, request client.Envelope) (client.Envelope, error) {
				environ := appendHeaderVars(withoutAttributeVars(os.Environ()), request.Headers)
				output, err := runHandlerCommand(ctx, command, environ, request.Data)
				return client.Envelope{Headers: emptyReply.Headers, Data: output}, err
			}
			return c.Serve(ctx, stream, handler, client.Concurrency(concurrency))
		},
	}
	cmd.Flags().IntVar(&concurrency, "concurrency", runtime.NumCPU(), "maximum number of commands that run at once")
	cmd.Flags().StringArrayVar(&headerFlags, "header", nil, "header of every reply as name=value; may be repeated")
	return cmd
}

// waitForStream polls until the stream exists. It returns false if ctx ends or the broker returns
// another error first.
func waitForStream(ctx context.Context, c *client.Client, stream string) bool {
	for {
		_, err := c.StreamInfo(ctx, stream)
		if !errors.Is(err, client.ErrNotFound) {
			return err == nil
		}
		if !pace.Sleep(ctx, 20*time.Millisecond) {
			return false
		}
	}
}

// runHandlerCommand runs command with request on its standard input and returns its standard
// output. If the command fails, the error contains its standard error.
func runHandlerCommand(ctx context.Context, command, environ []string, request []byte) ([]byte, error) {
	run := exec.CommandContext(ctx, command[0], command[1:]...)
	platform.SetProcessGroup(run) // keeps Ctrl-C from reaching the handler
	// Cancellation kills the whole process group, because a shell leaves the work to its children.
	run.Cancel = func() error { return platform.KillProcessGroup(run.Process) }
	run.Env = environ
	run.Stdin = bytes.NewReader(request)
	reply, err := run.Output()
	if failed, ok := errors.AsType[*exec.ExitError](err); ok && len(failed.Stderr) > 0 {
		return nil, errors.New(strings.TrimSpace(string(failed.Stderr)))
	}
	return reply, err
}
