package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"felix/client"
	"felix/perf/load"
)

// The cluster demo uses clusterDemoShards shards. It publishes clusterDemoRecords records to each
// shard before, during and after a broker's outage.
const clusterDemoShards, clusterDemoRecords = 6, 500

// clusterDemoResult is the result of `felix demo cluster`. The field order defines the JSON output.
type clusterDemoResult struct {
	Brokers   int    `json:"brokers"`
	Killed    string `json:"killed"`
	GapMillis int64  `json:"gap_ms"` // longest wait for an ack during the failover
	// CatchUpMillis is the time from the restart until the broker was in sync and a leader again.
	CatchUpMillis int64  `json:"catch_up_ms"`
	Acknowledged  uint64 `json:"acknowledged"`
}

func (a *app) demoClusterCommand() *cobra.Command {
	return simpleCommand("cluster", "Start three brokers on this machine, kill one under load, and check every record", 0,
		func(cmd *cobra.Command, _ []string) error {
			r, err := a.demoCluster(cmd.Context())
			return a.printResult(err, r, "checked     %s: none failed, none lost, none duplicated, all in order\n",
				pluralize(int(r.Acknowledged), "record"))
		})
}

func (a *app) demoCluster(ctx context.Context) (r clusterDemoResult, err error) {
	printStep := func(format string, args ...any) {
		if !a.isStructuredOutput() {
			fmt.Fprintf(a.stdout, format+"\n", args...)
		}
	}
	self, err := os.Executable()
	if err != nil {
		return r, err
	}
	r.Brokers, r.Killed = 3, load.NodeName(0)
	k, err := load.NewCluster(load.ProcessConfig{
		Command: []string{self, benchBrokerName}, Env: []string{"GOMAXPROCS=2", "FELIX_DURABLE_SEGMENT_BYTES=8MiB"},
	}, r.Brokers)
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, k.Close()) }()
	if err := k.Start(ctx); err != nil {
		return r, err
	}
	printStep("cluster     brokers a, b and c in separate processes; a record is acked once it is on two disks")

	c, err := client.Dial(ctx, k.Brokers[0].Listen, client.WithCAFile(k.Brokers[0].CAFile))
	if err != nil {
		return r, err
	}
	defer c.Close()
	w, err := load.StartVerifier(ctx, c, "orders", clusterDemoShards)
	if err != nil {
		return r, err
	}
	printStep("publishing  to %d shards, two led by each broker, and one subscriber; the client knows only a's address",
		clusterDemoShards)
	if _, err := w.MaxAckWait(ctx, clusterDemoRecords); err != nil {
		return r, err
	}

	killed := k.StopNode(0, syscall.SIGKILL)
	gap, err := w.MaxAckWait(ctx, clusterDemoRecords)
	r.GapMillis = gap.Milliseconds()
	if killed != nil || err != nil {
		return r, errors.Join(killed, err)
	}
	printStep("kill -9 a   the longest wait for an ack was %d ms", r.GapMillis)

	began := time.Now()
	if err := k.Start(ctx); err != nil {
		return r, err
	}
	r.CatchUpMillis = time.Since(began).Milliseconds()
	printStep("start a     after %d ms it had caught up and was a leader again", r.CatchUpMillis)
	_, err = w.MaxAckWait(ctx, clusterDemoRecords)
	if err == nil {
		r.Acknowledged, err = w.Finish(ctx)
	}
	return r, err
}
