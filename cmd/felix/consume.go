package main

import (
	"context"
	"fmt"
	"math"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/rbac"
	"felix/client"
)

// settleTimeout limits how long to wait for the ack or nack of a processed record. After a timeout
// the record is redelivered.
const settleTimeout = 30 * time.Second

// A consumer holds the state of `felix consume` or `felix group poll`.
type consumer struct {
	*app
	stream, group  string
	handlerCommand []string      // handler to run for each record; if empty, records are printed
	concurrency    int           // maximum number of records in flight
	maxRecords     int           // 0 means no limit
	idleTimeout    time.Duration // how long to wait for the next record
	skipAck        bool          // leave the records unacknowledged

	*client.Group
	outputMu sync.Mutex // serializes writes to standard output and standard error
}

func (a *app) groupPollCommand() *cobra.Command {
	o := consumer{app: a}
	cmd := &cobra.Command{
		Use:   "poll STREAM GROUP",
		Short: "Print and acknowledge the next records of a consumer group",
		Long: "Receive the group's next records, print them and acknowledge them. With --keep they are not\n" +
			"acknowledged: each uses a delivery attempt and is redelivered after the group's retry delay.\n" +
			"A missing group is created. To consume continuously, use `felix consume`.",
		Example:           "  felix group poll orders mail --count 10\n  felix group poll orders mail --keep -o json",
		Args:              requireArgCount(2, 2, "a stream and a group"),
		Annotations:       map[string]string{outputFormatsAnnotation: "raw json"},
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.stream, o.group, o.concurrency = args[0], args[1], o.maxRecords
			return o.run(cmd)
		},
	}
	flags := cmd.Flags()
	flags.IntVar(&o.maxRecords, "count", 1, "maximum number of records, up to 10,000")
	flags.DurationVar(&o.idleTimeout, "wait", 2*time.Second, "how long to wait for the next record")
	flags.BoolVar(&o.skipAck, "keep", false, "do not acknowledge the records")
	return cmd
}

func (a *app) consumeCommand() *cobra.Command {
	o := consumer{app: a, idleTimeout: math.MaxInt64}
	cmd := &cobra.Command{
		Use:   "consume STREAM --group GROUP [-- COMMAND [ARGUMENT...]]",
		Short: "Process the records of a stream in a consumer group",
		Long: `Consume records as a member of a consumer group. Each record goes to one member of the group.
Without COMMAND, records are printed. Otherwise COMMAND runs for each record, with the record on its
standard input. If COMMAND fails, the record is redelivered, and is dead-lettered after the maximum
number of attempts. Ctrl-C exits after the records in progress are done.

If the lease on a record is lost, COMMAND and its process group are killed, because another consumer
may get the record. That happens after about the group's lease time without contact to the broker,
after a reset, and when COMMAND has run for an hour.

A record is acknowledged only after its output has been written. If that fails, consume exits with 1.

COMMAND gets FELIX_STREAM, FELIX_GROUP, FELIX_SHARD, FELIX_OFFSET and FELIX_ATTEMPT in its
environment, the key in FELIX_KEY and FELIX_KEY_BASE64, each header in FELIX_HEADER_<NAME>, and all
headers URL-encoded in FELIX_HEADERS. If the variables for the key or for the headers would exceed
128 KiB, COMMAND gets FELIX_KEY_OMITTED=1 or FELIX_HEADERS_OMITTED=1 instead.`,
		Example: "  felix consume orders --group mail -- ./send-mail\n" +
			"  felix consume orders --group audit >> audit.log",
		Args:              requireArgCount(1, -1, "a stream and a command"),
		Annotations:       map[string]string{outputFormatsAnnotation: "raw json"},
		ValidArgsFunction: a.completeStreamName,
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.group == "" {
				return usageError(cmd, "--group is required; consumers in the same group share the records")
			}
			o.stream, o.handlerCommand = args[0], args[1:]
			if len(o.handlerCommand) == 0 {
				o.concurrency = 64
			} else if _, err := exec.LookPath(o.handlerCommand[0]); err != nil {
				return usageError(cmd, fmt.Sprintf("command %q cannot be run: %v", o.handlerCommand[0], rootCause(err)))
			}
			return o.run(cmd)
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&o.group, "group", "", "consumer group to join; created on first use")
	flags.IntVar(&o.concurrency, "concurrency", runtime.NumCPU(), "maximum number of commands that run at once")
	return cmd
}

func (o *consumer) run(cmd *cobra.Command) error {
	if strings.HasPrefix(o.group, rbac.KafkaGroupPrefix) {
		return usageError(cmd, fmt.Sprintf("%q is a Kafka consumer group; "+
			"consume in it with a Kafka client, for example `kafka-console-consumer.sh --group`", o.group))
	}
	c, err := o.dial(cmd.Context())
	if err != nil {
		return err
	}
	defer c.Close()
	o.Group, err = c.Group(o.stream, o.group, client.Prefetch(o.concurrency), client.OnLoss(o.printLoss))
	if err != nil {
		return err
	}
	defer o.Close() // runs after the last record is settled
	return o.runWithBufferedOutput(cmd.Context(), func(ctx context.Context, _ *autoFlushWriter) error {
		return o.consume(ctx)
	})
}

// consume processes records until ctx ends, maxRecords or idleTimeout is reached, or an error
// occurs. Output is not buffered, because a record must be written before it is acknowledged.
func (o *consumer) consume(ctx context.Context) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	idleTimer := time.AfterFunc(o.idleTimeout, stop)
	defer idleTimer.Stop()
	var working sync.WaitGroup
	var failure atomic.Pointer[error] // the first error
	fail := func(err error) {
		failure.CompareAndSwap(nil, &err)
		stop()
	}
	received := 0
	for m, err := range o.Messages(ctx) {
		if err != nil { // a yielded record has used an attempt, so it is processed even after Ctrl-C
			if ctx.Err() == nil {
				fail(err)
			}
			break
		}
		if len(o.handlerCommand) == 0 {
			if err := o.printRecord(&m); err != nil {
				fail(recordOutputError(&m, err))
				break
			}
		}
		if !o.skipAck {
			working.Go(func() {
				if err := o.handleAndSettle(context.WithoutCancel(ctx), m); err != nil {
					fail(err)
				}
			})
		}
		received++
		if received == o.maxRecords {
			break
		}
		idleTimer.Reset(o.idleTimeout)
	}
	working.Wait()
	if err := failure.Load(); err != nil {
		return *err
	}
	return nil
}

// printLoss reports lost records on standard error.
func (o *consumer) printLoss(loss *client.LossError) {
	o.outputMu.Lock()
	defer o.outputMu.Unlock()
	fmt.Fprintf(o.stderr, "felix: group %s lost %s of shard %d to retention, a trim or corruption\n",
		loss.Group, pluralize(int(loss.Records), "unfinished record"), loss.Shard)
}

// recordOutputError describes a record whose output could not be written. The record is not
// acknowledged.
func recordOutputError(m *client.Claim, err error) *userError {
	return &userError{
		exitFailure, fmt.Sprintf("record %d of shard %d was not acknowledged", m.Offset, m.Shard),
		"standard output cannot be written: " + rootCause(err).Error(),
		"retry with a writable output; the record will be redelivered",
	}
}

// printRecord writes a record to standard output in the selected format.
func (o *consumer) printRecord(m *client.Claim) error {
	o.outputMu.Lock()
	defer o.outputMu.Unlock()
	if o.outputFormat == "json" {
		return newJSONEncoder(o.stdout).Encode(struct {
			receivedRecord
			Attempts int `json:"attempts"`
		}{newReceivedRecord(&m.Msg), m.Attempts})
	}
	_, err := fmt.Fprintf(o.stdout, "%s\n", m.Data)
	return err
}

// handleAndSettle runs the handler command, if any, on a record and writes the handler's output. It
// then acks the record, or nacks it if the handler failed. It returns an error only if consumption
// must stop, because the output cannot be written or because an ack failed in `felix group poll`.
func (o *consumer) handleAndSettle(ctx context.Context, m client.Claim) error {
	var failed error
	if len(o.handlerCommand) > 0 {
		var output []byte
		output, failed = runHandlerCommand(m.Context(), o.handlerCommand, handlerEnviron(os.Environ(), o.group, &m), m.Data)
		o.outputMu.Lock()
		_, err := o.stdout.Write(output)
		o.outputMu.Unlock()
		if err != nil {
			return recordOutputError(&m, err) // closing the group releases the record
		}
	}
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	switch {
	case failed == nil:
		failed = o.Ack(ctx, m)
	case m.Context().Err() != nil:
		// The command was killed, and there is no lease to release.
		failed = context.Cause(m.Context())
	default:
		// If this fails, the record is redelivered when its lease expires.
		_ = o.Nack(ctx, m, 0)
	}
	if failed == nil || o.maxRecords > 0 {
		return failed
	}
	o.outputMu.Lock()
	defer o.outputMu.Unlock()
	fmt.Fprintf(o.stderr, "felix: record %d of shard %d failed on attempt %d: %s\n",
		m.Offset, m.Shard, m.Attempts, replaceControlChars(rootCause(failed).Error()))
	return nil
}
