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

// The cluster demo uses clusterDemoShardCount shards. It publishes clusterDemoRecordsPerPhase
// records to each shard before, during and after a broker's outage.
const clusterDemoShardCount, clusterDemoRecordsPerPhase = 6, 500

// clusterDemoResult is the result of `felix demo cluster`. The field order defines the JSON output.
type clusterDemoResult struct {
	BrokerCount      int    `json:"brokers"`
	KilledBroker     string `json:"killed"`
	MaxAckWaitMillis int64  `json:"gap_ms"` // longest wait for an ack during the failover
	// CatchUpMillis is the time from the restart until the broker was in sync and a leader again.
	CatchUpMillis int64  `json:"catch_up_ms"`
	AckedRecords  uint64 `json:"acknowledged"`
}

func (a *app) demoClusterCommand() *cobra.Command {
	return simpleCommand("cluster", "Start three brokers on this machine, kill one under load, and check every record", 0,
		func(cmd *cobra.Command, _ []string) error {
			r, err := a.runClusterDemo(cmd.Context())
			return a.printUnlessError(err, r, "checked     %s: none failed, none lost, none duplicated, all in order\n",
				pluralize(int(r.AckedRecords), "record"))
		})
}

func (a *app) runClusterDemo(ctx context.Context) (r clusterDemoResult, err error) {
	printStep := func(format string, args ...any) {
		if !a.isStructuredOutput() {
			fmt.Fprintf(a.stdout, format+"\n", args...)
		}
	}
	self, err := os.Executable()
	if err != nil {
		return r, err
	}
	r.BrokerCount, r.KilledBroker = 3, load.NodeName(0)
	k, err := load.NewCluster(load.ClusterConfig{Size: r.BrokerCount, Process: load.ProcessConfig{
		Command: []string{self, benchBrokerCommandName}, Env: []string{"GOMAXPROCS=2", "FELIX_DURABLE_SEGMENT_BYTES=8MiB"},
	}})
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, k.Close()) }()
	if err := k.Start(ctx); err != nil {
		return r, err
	}
	printStep("cluster     brokers a, b and c in separate processes; a record is acked once it is on two disks")

	c, err := client.Dial(ctx, k.Nodes[0].Listen, client.WithCAFile(k.Nodes[0].CAFile))
	if err != nil {
		return r, err
	}
	defer c.Close()
	w, err := load.StartDeliveryVerifier(ctx, c, "orders", clusterDemoShardCount)
	if err != nil {
		return r, err
	}
	printStep("publishing  to %d shards, two led by each broker, and one subscriber; the client knows only a's address",
		clusterDemoShardCount)
	if _, err := w.MeasureMaxAckWait(ctx, clusterDemoRecordsPerPhase); err != nil {
		return r, err
	}

	killed := k.Nodes[0].Stop(syscall.SIGKILL)
	gap, err := w.MeasureMaxAckWait(ctx, clusterDemoRecordsPerPhase)
	r.MaxAckWaitMillis = gap.Milliseconds()
	if killed != nil || err != nil {
		return r, errors.Join(killed, err)
	}
	printStep("kill -9 a   the longest wait for an ack was %d ms", r.MaxAckWaitMillis)

	began := time.Now()
	if err := k.Start(ctx); err != nil {
		return r, err
	}
	r.CatchUpMillis = time.Since(began).Milliseconds()
	printStep("start a     after %d ms it had caught up and was a leader again", r.CatchUpMillis)
	_, err = w.MeasureMaxAckWait(ctx, clusterDemoRecordsPerPhase)
	if err == nil {
		r.AckedRecords, err = w.Finish(ctx)
	}
	return r, err
}
