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

	"felix/affinity/platform"
	"felix/broker"
	"felix/client"
)

// The demo's work queue. One worker is a process of its own, and is killed while it works on a job; then others go on.
const (
	demoQueue       = "demo-jobs" // the stream, and its group
	demoJobs        = 2000
	demoQueueShards = 4
	demoKillAt      = 500 // jobs that the worker has finished when it is killed
	demoOthers      = 2   // workers that go on
	demoHands       = 8   // jobs that each of them works on at a time
	demoWorkerName  = "demo-worker"
	demoBusy        = "busy" // what the worker says when it is to be killed
)

// queueResult is the outcome of the queue. The order of the fields is that of --output json.
type queueResult struct {
	Jobs      int     `json:"jobs"`
	ByKilled  int     `json:"finished_by_killed"`
	ByOthers  int     `json:"finished_by_others"`
	InHand    int     `json:"in_hand_of_killed"` // jobs that were handed out again, since the killed worker had them
	Seconds   float64 `json:"seconds"`           // from the kill to the end of the last job
	Lost      int     `json:"lost"`              // finished by nobody
	CameAgain int     `json:"finished_and_handed_out_again"`
}

// demoWorkerCommand is the worker that is killed. It says which jobs it has finished.
func (a *app) demoWorkerCommand() *cobra.Command {
	return &cobra.Command{
		Use:    demoWorkerName,
		Hidden: true,
		Args:   withArgs(0, 0, "no arguments"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := cmd.Context()
			c, err := a.dial(ctx)
			if err != nil {
				return err
			}
			defer c.Close()
			g, err := c.Group(demoQueue, demoQueue, client.Visibility(time.Second))
			if err != nil {
				return err
			}
			defer g.Close()
			finished := 0
			for m, err := range g.Messages(ctx) {
				if err != nil {
					return err
				}
				if finished == demoKillAt {
					// The round trip ensures that the broker has counted this attempt before the kill.
					if err := g.Extend(ctx, m, time.Second); err != nil {
						return err
					}
					fmt.Fprintln(a.stdout, demoBusy)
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

// workOff publishes jobs, kills a worker in the middle of them, and has others finish the rest.
func (d *demoRun) workOff(ctx context.Context) (*queueResult, error) {
	if err := d.broker.CreateStream(ctx, broker.StreamConfig{Name: demoQueue, Shards: demoQueueShards, Durable: true, FsyncMode: broker.OnCommit, HasFsyncMode: true}); err != nil {
		return nil, err
	}
	c, err := d.dial(ctx)
	if err != nil {
		return nil, err
	}
	defer c.Close()
	jobs := make([][]byte, demoJobs)
	for i := range jobs {
		jobs[i] = strconv.AppendInt(nil, int64(i), 10)
	}
	for shard := range uint32(demoQueueShards) {
		part := jobs[int(shard)*demoJobs/demoQueueShards : int(shard+1)*demoJobs/demoQueueShards]
		if _, err := c.PublishBatch(ctx, demoQueue, part, client.ToShard(shard)); err != nil {
			return nil, err
		}
	}
	r := &queueResult{Jobs: demoJobs}
	finished := make([]int, demoJobs) // how often
	if err := d.killWorker(ctx, finished); err != nil {
		return nil, err
	}
	for _, n := range finished {
		r.ByKilled += n
	}
	killed := time.Now()
	if err := finishRest(ctx, c, finished, r); err != nil {
		return nil, err
	}
	r.Seconds = time.Since(killed).Seconds()
	for _, n := range finished {
		if n == 0 {
			r.Lost++
		}
	}
	g, err := c.Group(demoQueue, demoQueue)
	if err != nil {
		return nil, err
	}
	shards, err := g.Describe(ctx)
	for _, shard := range shards { // what is not finished for the broker would be handed out again
		r.CameAgain += int(shard.Tail - shard.Committed)
	}
	return r, err
}

// killWorker starts a worker and kills it when it has finished enough and works on the next job.
func (d *demoRun) killWorker(ctx context.Context, finished []int) error {
	program, err := os.Executable()
	if err != nil {
		return err
	}
	worker := exec.CommandContext(ctx, program, demoWorkerName, "--server", d.broker.Addr().String(), "--ca", d.broker.CAFile())
	worker.Env = []string{"HOME=" + os.TempDir()} // nothing of a person's settings
	platform.SetParentDeathSignal(worker, syscall.SIGKILL)
	var said strings.Builder
	worker.Stderr = &said
	out, err := worker.StdoutPipe()
	if err != nil {
		return err
	}
	if err := worker.Start(); err != nil {
		return err
	}
	busy := false
	for lines := bufio.NewScanner(out); !busy && lines.Scan(); {
		if busy = lines.Text() == demoBusy; busy {
			break
		}
		job, err := strconv.Atoi(lines.Text())
		if err != nil || job < 0 || job >= len(finished) {
			return fmt.Errorf("the worker said %q", lines.Text())
		}
		finished[job]++
	}
	_ = worker.Process.Kill()
	if err := worker.Wait(); !busy {
		return fmt.Errorf("the worker ended by itself: %v: %s", err, said.String())
	}
	return nil
}

// finishRest has other workers take what is left, until the group has nothing more to hand out.
func finishRest(ctx context.Context, c *client.Client, finished []int, r *queueResult) error {
	ctx, stop := context.WithTimeout(ctx, demoPatience)
	defer stop()
	var mu sync.Mutex // guards finished and r
	left := demoJobs - r.ByKilled
	work := func(g *client.Group) error {
		for m, err := range g.Messages(ctx) {
			if err != nil {
				return err
			}
			job, err := strconv.Atoi(string(m.Data))
			if err != nil || job < 0 || job >= len(finished) {
				return fmt.Errorf("a job is called %q", m.Data)
			}
			if err := g.Ack(ctx, m); errors.Is(err, client.ErrStaleClaim) {
				continue
			} else if err != nil {
				return err
			}
			mu.Lock()
			if m.Attempts > 1 {
				r.InHand++
			}
			if finished[job]++; finished[job] > 1 {
				r.CameAgain++
			} else if r.ByOthers++; r.ByOthers == left {
				stop()
			}
			mu.Unlock()
		}
		return nil
	}
	var working sync.WaitGroup
	errs := make(chan error, demoOthers*demoHands)
	var groups []*client.Group
	for range demoOthers {
		g, err := c.Group(demoQueue, demoQueue)
		if err != nil {
			return err
		}
		groups = append(groups, g)
		for range demoHands {
			working.Go(func() { errs <- work(g) })
		}
	}
	working.Wait()
	close(errs)
	for _, g := range groups {
		_ = g.Close()
	}
	for err := range errs {
		if err != nil && ctx.Err() == nil {
			return err
		}
	}
	return nil
}

func (r *queueResult) rows() [][]string {
	number := func(n int) string { return humanize.Comma(int64(n)) }
	return [][]string{
		{"  finished by the killed one", number(r.ByKilled)},
		{"  by the others", fmt.Sprintf("%s, in %s", number(r.ByOthers), durationText(time.Duration(r.Seconds*float64(time.Second))))},
		{"  of these it had in hand", number(r.InHand)},
		{"  lost", number(r.Lost)},
		{"  finished and came again", number(r.CameAgain)},
	}
}
