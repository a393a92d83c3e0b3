package main

import (
	"context"
	"fmt"
	"math"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"felix/client"
)

// settleTimeout bounds how long a record that was worked on waits to be finished. Then it is handed out again.
const settleTimeout = 30 * time.Second

// consumer is a run of group poll or of consume.
type consumer struct {
	*app
	stream, group string
	command       []string      // works on each record; none: records are printed
	atOnce        int           // records at a time
	count         int           // 0: any number
	wait          time.Duration // for the next record
	keep          bool          // the records are not finished

	*client.Group
	printing sync.Mutex // of standard output and standard error, while commands run
}

func (a *app) groupPollCommand() *cobra.Command {
	o := consumer{app: a}
	cmd := &cobra.Command{
		Use:   "poll STREAM GROUP",
		Short: "Take the next records of a consumer group, print and finish them",
		Long: "Poll takes records that the group has not finished, prints them and finishes them. With --keep they use an attempt and are\n" +
			"redelivered after the group's retry delay. `felix consume` goes on without end.",
		Example:           "  felix group poll orders mail --count 10\n  felix group poll orders mail --keep -o json",
		Args:              withArgs(2, 2, "a stream and a group"),
		Annotations:       map[string]string{outputs: "raw json"},
		ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			o.stream, o.group, o.atOnce = args[0], args[1], o.count
			return o.run(cmd)
		},
	}
	flags := cmd.Flags()
	flags.IntVar(&o.count, "count", 1, "how many records at most, up to 10,000")
	flags.DurationVar(&o.wait, "wait", 2*time.Second, "how long to wait for the next one")
	flags.BoolVar(&o.keep, "keep", false, "do not finish them")
	return cmd
}

func (a *app) consumeCommand() *cobra.Command {
	o := consumer{app: a, wait: math.MaxInt64}
	cmd := &cobra.Command{
		Use:   "consume STREAM --group GROUP [-- COMMAND [ARGUMENT...]]",
		Short: "Work off the records of a stream, together with others",
		Long: "Consume takes records of a consumer group as they come; each goes to one of the group's consumers. Without COMMAND it prints them.\n" +
			"With one it runs COMMAND for each, with the record on its standard input. When that fails the record is handed out again, and after\n" +
			"some attempts it becomes a dead letter. Ctrl-C ends consume once what it works on is done.\n\n" +
			"If the lease on a record is lost, COMMAND and its process group are killed, because another consumer may get the record.\n" +
			"That happens after about 30 s without contact to the broker, after a seek, and when COMMAND has run for an hour.\n\n" +
			"A record is acknowledged only after its output has been written. If that fails, consume stops with exit code 1.\n\n" +
			"COMMAND gets FELIX_STREAM, FELIX_GROUP, FELIX_SHARD, FELIX_OFFSET and FELIX_ATTEMPT in its environment, the key in\n" +
			"FELIX_KEY and FELIX_KEY_BASE64, each header in FELIX_HEADER_<NAME>, and all headers URL-encoded in FELIX_HEADERS.",
		Example:           "  felix consume orders --group mail -- ./send-mail\n  felix consume orders --group audit >> audit.log",
		Args:              withArgs(1, -1, "a stream and a command"),
		Annotations:       map[string]string{outputs: "raw json"},
		ValidArgsFunction: a.completeStream,
		RunE: func(cmd *cobra.Command, args []string) error {
			if o.group == "" {
				return usage(cmd, "--group is missing; consumers that name the same one share the work")
			}
			o.stream, o.command = args[0], args[1:]
			if len(o.command) == 0 {
				o.atOnce = 64
			} else if _, err := exec.LookPath(o.command[0]); err != nil {
				return usage(cmd, fmt.Sprintf("command %q cannot be run: %v", o.command[0], deepest(err)))
			}
			return o.run(cmd)
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&o.group, "group", "", "the group to work in; its first consumer makes it")
	flags.IntVar(&o.atOnce, "concurrency", runtime.NumCPU(), "how many commands run at a time")
	return cmd
}

func (o *consumer) run(cmd *cobra.Command) error {
	c, err := o.dial(cmd.Context())
	if err != nil {
		return err
	}
	defer c.Close()
	used, err := o.firstUse(cmd, "stream", o.stream)
	if err != nil {
		return err
	}
	if o.Group, err = c.Group(o.stream, o.group, client.Prefetch(o.atOnce)); err != nil {
		return err
	}
	defer o.Close() // behind the last settle
	return o.flowing(cmd.Context(), func(ctx context.Context, _ *lateWriter) error { return o.consume(ctx, used) })
}

// consume works on records until the context ends or there is another reason to stop. Records are written at once, since
// they are finished behind that.
func (o *consumer) consume(ctx context.Context, used func()) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	patience := time.AfterFunc(o.wait, stop)
	defer patience.Stop()
	var working sync.WaitGroup
	var failure atomic.Pointer[error] // the first one
	fail := func(err error) {
		failure.CompareAndSwap(nil, &err)
		stop()
	}
	taken := 0
	for m, err := range o.Messages(ctx) {
		if err != nil { // a yielded record has used an attempt, so it is processed even after Ctrl-C
			if ctx.Err() == nil {
				fail(err)
			}
			break
		}
		used()
		if len(o.command) == 0 {
			if err := o.show(&m); err != nil {
				fail(lostOutput(&m, err))
				break
			}
		}
		if !o.keep {
			working.Go(func() {
				if err := o.settle(context.WithoutCancel(ctx), m); err != nil {
					fail(err)
				}
			})
		}
		if taken++; taken == o.count {
			break
		}
		patience.Reset(o.wait)
	}
	working.Wait()
	if err := failure.Load(); err != nil {
		return *err
	}
	return nil
}

// lostOutput describes a record whose output could not be written. The record is not acknowledged.
func lostOutput(m *client.Claim, err error) *problem {
	return &problem{
		exitFailure, fmt.Sprintf("record %d of shard %d was not acknowledged", m.Offset, m.Shard),
		"standard output cannot be written: " + deepest(err).Error(),
		"the same command with an output that can be written; the record is delivered again",
	}
}

// show prints a record.
func (o *consumer) show(m *client.Claim) error {
	o.printing.Lock()
	defer o.printing.Unlock()
	if o.output == "json" {
		return newJSONEncoder(o.stdout).Encode(struct {
			receivedRecord
			Attempts int `json:"attempts"`
		}{newRecord(&m.Msg), m.Attempts})
	}
	_, err := fmt.Fprintf(o.stdout, "%s\n", m.Data)
	return err
}

// settle runs the command on a record, writes its output, and then acknowledges the record. It
// returns an error if the run must stop: the output is lost, or an ack of group poll has failed.
func (o *consumer) settle(ctx context.Context, m client.Claim) error {
	var failed error
	if len(o.command) > 0 {
		var output []byte
		output, failed = answer(m.Context(), o.command, handlerEnviron(os.Environ(), o.group, &m), m.Data)
		o.printing.Lock()
		_, err := o.stdout.Write(output)
		o.printing.Unlock()
		if err != nil {
			return lostOutput(&m, err) // closing the group releases the record
		}
	}
	ctx, cancel := context.WithTimeout(ctx, settleTimeout)
	defer cancel()
	switch {
	case failed == nil:
		failed = o.Ack(ctx, m)
	case m.Context().Err() != nil:
		failed = context.Cause(m.Context()) // the command was killed, and there is no lease to give back
	default:
		_ = o.Nack(ctx, m, 0) // otherwise it is handed out later
	}
	if failed == nil || o.count > 0 {
		return failed
	}
	o.printing.Lock()
	defer o.printing.Unlock()
	fmt.Fprintf(o.stderr, "felix: record %d of shard %d was not finished in attempt %d: %s\n", m.Offset, m.Shard, m.Attempts, oneLine(deepest(failed).Error()))
	return nil
}
