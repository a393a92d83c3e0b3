package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"felix/affinity"
	"felix/affinity/platform"
	"felix/broker"
	"felix/client"
)

// Parameters of the work queue demo. The first worker runs in a child process and is killed in the
// middle of a job. Other workers then finish the queue.
const (
	demoQueueName          = "demo-jobs" // name of both the stream and the consumer group
	demoJobCount           = 2000
	demoQueueShards        = 4
	demoJobsBeforeKill     = 500 // jobs that the first worker acks before it is killed
	demoSurvivingConsumers = 2   // consumers that finish the queue
	demoWorkersPerConsumer = 8   // concurrent jobs per surviving consumer
	demoWorkerCommandName  = "demo-worker"
	demoReadyForKillMarker = "busy" // printed by the first worker when it is ready to be killed
)

// queueDemoResult is the result of the work queue demo. The field order defines the JSON output.
type queueDemoResult struct {
	JobCount                int     `json:"jobs"`
	AckedByKilledWorker     int     `json:"finished_by_killed"`
	AckedByOtherWorkers     int     `json:"finished_by_others"`
	RedeliveredJobs         int     `json:"redelivered"` // jobs that the killed worker had in flight
	SecondsFromKillToFinish float64 `json:"seconds"`     // from the kill to the end of the last job
	LostJobs                int     `json:"lost"`        // jobs that no worker finished
	RedeliveredAfterAck     int     `json:"redelivered_after_ack"`
}

// demoWorkerCommand returns the hidden command for the worker that gets killed. The worker prints
// each job that it has acknowledged.
func (a *app) demoWorkerCommand() *cobra.Command {
	return &cobra.Command{
		Use:    demoWorkerCommandName,
		Hidden: true,
		Args:   requireArgCount(0, 0, "no arguments"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := cmd.Context()
			c, err := a.dial(ctx)
			if err != nil {
				return err
			}
			defer c.Close()
			g, err := c.Group(demoQueueName, demoQueueName, client.Visibility(time.Second))
			if err != nil {
				return err
			}
			defer g.Close()
			finished := 0
			for m, err := range g.Messages(ctx) {
				if err != nil {
					return err
				}
				if finished == demoJobsBeforeKill {
					// The round trip ensures that the broker has counted this attempt before the
					// kill.
					if err := g.Extend(ctx, m, time.Second); err != nil {
						return err
					}
					fmt.Fprintln(a.stdout, demoReadyForKillMarker)
					<-ctx.Done()
					return ctx.Err()
				}
				if err := g.Ack(ctx, m); err != nil {
					return err
				}
				finished++
				fmt.Fprintf(a.stdout, "%s\n", m.Data)
			}
			return nil
		},
	}
}

// runQueueDemo publishes jobs, kills a worker partway through them, and lets other workers finish
// the rest.
func (d *demoRun) runQueueDemo(ctx context.Context) (*queueDemoResult, error) {
	config := broker.StreamConfig{
		Name: demoQueueName, Shards: demoQueueShards, Durable: true, FsyncMode: broker.OnCommit, HasFsyncMode: true,
	}
	if err := d.broker.CreateStream(ctx, config); err != nil {
		return nil, err
	}
	c, err := d.dial(ctx)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	jobs := make([][]byte, demoJobCount)
	for i := range jobs {
		jobs[i] = strconv.AppendInt(nil, int64(i), 10)
	}
	for shard := range uint32(demoQueueShards) {
		part := jobs[int(shard)*demoJobCount/demoQueueShards : int(shard+1)*demoJobCount/demoQueueShards]
		if _, err := c.PublishBatch(ctx, demoQueueName, client.Records(part...), client.ToShard(shard)); err != nil {
			return nil, err
		}
	}
	r := &queueDemoResult{JobCount: demoJobCount}
	finished := make([]int, demoJobCount) // number of acks per job
	if err := d.startAndKillWorker(ctx, finished); err != nil {
		return nil, err
	}
	for _, n := range finished {
		r.AckedByKilledWorker += n
	}
	killed := time.Now()
	if err := finishRemainingJobs(ctx, c, finished, r); err != nil {
		return nil, err
	}
	r.SecondsFromKillToFinish = time.Since(killed).Seconds()
	for _, n := range finished {
		if n == 0 {
			r.LostJobs++
		}
	}
	g, err := c.Group(demoQueueName, demoQueueName)
	if err != nil {
		return nil, err
	}
	shards, err := g.Describe(ctx)
	// The broker would redeliver every job that it has not committed.
	for _, shard := range shards {
		r.RedeliveredAfterAck += int(shard.Tail - shard.Committed)
	}
	return r, err
}

// startAndKillWorker starts a worker process, lets it ack demoJobsBeforeKill jobs, and kills it
// while it holds the next job. It counts the worker's acks in acksPerJob.
func (d *demoRun) startAndKillWorker(ctx context.Context, acksPerJob []int) error {
	program, err := os.Executable()
	if err != nil {
		return err
	}
	worker := exec.CommandContext(ctx, program, demoWorkerCommandName,
		"--server", d.broker.Addr().String(), "--ca", d.broker.CAFile())
	worker.Env = []string{"HOME=" + os.TempDir()} // ignore the user's settings
	platform.SetParentDeathSignal(worker, syscall.SIGKILL)
	var stderr strings.Builder
	worker.Stderr = &stderr
	out, err := worker.StdoutPipe()
	if err != nil {
		return err
	}
	if err := affinity.StartCommand(worker, nil); err != nil {
		return err
	}
	busy := false
	for lines := bufio.NewScanner(out); !busy && lines.Scan(); {
		busy = lines.Text() == demoReadyForKillMarker
		if busy {
			break
		}
		job, err := strconv.Atoi(lines.Text())
		if err != nil || job < 0 || job >= len(acksPerJob) {
			return fmt.Errorf("demo worker printed unexpected line %q", lines.Text())
		}
		acksPerJob[job]++
	}
	_ = worker.Process.Kill()
	if err := worker.Wait(); !busy {
		return fmt.Errorf("demo worker exited before it was killed: %v: %s", err, stderr.String())
	}
	return nil
}

// finishRemainingJobs runs the surviving workers until every job is acknowledged or demoIdleTimeout
// has passed.
func finishRemainingJobs(ctx context.Context, c *client.Client, acksPerJob []int, r *queueDemoResult) error {
	ctx, stop := context.WithTimeout(ctx, demoIdleTimeout)
	defer stop()
	var mu sync.Mutex // guards acksPerJob and r
	left := demoJobCount - r.AckedByKilledWorker
	work := func(g *client.Group) error {
		for m, err := range g.Messages(ctx) {
			if err != nil {
				return err
			}
			job, err := strconv.Atoi(string(m.Data))
			if err != nil || job < 0 || job >= len(acksPerJob) {
				return fmt.Errorf("invalid demo job %q", m.Data)
			}
			if err := g.Ack(ctx, m); errors.Is(err, client.ErrStaleClaim) {
				continue
			} else if err != nil {
				return err
			}
			mu.Lock()
			if m.Attempts > 1 {
				r.RedeliveredJobs++
			}
			acksPerJob[job]++
			if acksPerJob[job] > 1 {
				r.RedeliveredAfterAck++
			} else {
				r.AckedByOtherWorkers++
				if r.AckedByOtherWorkers == left {
					stop()
				}
			}
			mu.Unlock()
		}
		return nil
	}
	var workers errgroup.Group
	for range demoSurvivingConsumers {
		g, err := c.Group(demoQueueName, demoQueueName)
		if err != nil {
			return err
		}
		defer g.Close()
		for range demoWorkersPerConsumer {
			workers.Go(func() error { return work(g) })
		}
	}
	if err := workers.Wait(); ctx.Err() == nil {
		return err
	}
	return nil
}

func (r *queueDemoResult) tableRows() [][]string {
	number := func(n int) string { return humanize.Comma(int64(n)) }
	return [][]string{
		{"  acked by the killed worker", number(r.AckedByKilledWorker)},
		{"  acked by other workers", fmt.Sprintf("%s, in %s",
			number(r.AckedByOtherWorkers), formatDuration(time.Duration(r.SecondsFromKillToFinish*float64(time.Second))))},
		{"  redelivered after the kill", number(r.RedeliveredJobs)},
		{"  lost", number(r.LostJobs)},
		{"  redelivered after an ack", number(r.RedeliveredAfterAck)},
	}
}
