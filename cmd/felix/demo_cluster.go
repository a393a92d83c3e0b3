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

// The shards of the demo, and how many records each takes before, while and after a broker is dead.
const clusterDemoShards, clusterDemoRecords = 6, 500

// clusterDemoResult is the outcome. The order of the fields is that of --output json.
type clusterDemoResult struct {
	Brokers      int    `json:"brokers"`
	Killed       string `json:"killed"`
	GapMillis    int64  `json:"gap_ms"`      // the longest wait for an ack when it died
	BackMillis   int64  `json:"catch_up_ms"` // from its start until it had every record and led again
	Acknowledged uint64 `json:"acknowledged"`
}

func (a *app) demoClusterCommand() *cobra.Command {
	return verb("cluster", "Start three brokers on this machine, kill one under load, and check every record", 0,
		func(cmd *cobra.Command, _ []string) error {
			r, err := a.demoCluster(cmd.Context())
			return a.report(err, r, "checked     %s: none failed, none lost, none twice, all in order\n",
				count(int(r.Acknowledged), "record"))
		})
}

func (a *app) demoCluster(ctx context.Context) (r clusterDemoResult, err error) {
	say := func(format string, args ...any) {
		if !a.asData() {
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
	say("cluster     brokers a, b and c, each a process; an ack means on the disks of two")

	c, err := client.Dial(ctx, k.Brokers[0].Listen, client.WithCAFile(k.Brokers[0].CAFile))
	if err != nil {
		return r, err
	}
	defer c.Close()
	w, err := load.StartVerifier(ctx, c, "orders", clusterDemoShards)
	if err != nil {
		return r, err
	}
	say("publishing  to %d shards, two led by each broker, and one subscriber; the client was given a only",
		clusterDemoShards)
	if _, err = w.MaxAckWait(ctx, clusterDemoRecords); err != nil {
		return r, err
	}

	killed := k.StopNode(0, syscall.SIGKILL)
	gap, err := w.MaxAckWait(ctx, clusterDemoRecords)
	if r.GapMillis = gap.Milliseconds(); killed != nil || err != nil {
		return r, errors.Join(killed, err)
	}
	say("kill -9 a   the longest wait for an ack was %d ms", r.GapMillis)

	began := time.Now()
	if err := k.Start(ctx); err != nil {
		return r, err
	}
	r.BackMillis = time.Since(began).Milliseconds()
	say("start a     after %d ms it had what it missed, and led again", r.BackMillis)
	if _, err = w.MaxAckWait(ctx, clusterDemoRecords); err == nil {
		r.Acknowledged, err = w.Finish(ctx)
	}
	return r, err
}
