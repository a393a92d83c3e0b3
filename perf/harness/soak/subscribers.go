package main

import (
	"context"
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"felix/client"
	"felix/perf/load"
)

// The subscribers of size/cluster run in a child process, so that their handshakes do not share a run queue with the
// publisher whose latency is measured.

const (
	// subscribersCommand is the argument that starts the child process.
	subscribersCommand = "-run-subscribers"
	// Each subscription has a connection, and a client opens about five more for its requests.
	subscriptionsPerClient, connectionsPerClient = 20, 25
)

// A subscriberPlan is the standard input of the child process, which runs until that input ends.
type subscriberPlan struct {
	Addrs            []string
	CAFile           string
	Clients, Streams int
}

// patientOptions let a client outlast the failover of a large cluster.
var patientOptions = []client.Option{
	client.WithTransport(client.TCP), client.WithTuning(client.Tuning{RetryTimeout: 5 * time.Minute, Attempts: 1000}),
}

// connectSubscribers returns once the brokers have about that many further TCP connections.
func (k *largeCluster) connectSubscribers(connections int) {
	plan := subscriberPlan{
		Addrs: k.brokers.Addrs(load.ClientPort), CAFile: k.brokers.Nodes[0].CAFile,
		Clients: connections / connectionsPerClient, Streams: k.streams,
	}
	program, err := os.Executable()
	k.Must(err)
	child := exec.Command(program, subscribersCommand)
	child.Stderr = os.Stderr
	input, err := child.StdinPipe()
	k.Must(err)
	k.Must(child.Start())
	k.stopSubscribers = sync.OnceValue(func() error {
		input.Close()
		return child.Wait()
	})
	k.Cleanup(func() { k.Must(k.stopSubscribers()) })
	k.Must(json.NewEncoder(input).Encode(plan))
	k.subscriptions = plan.Clients * subscriptionsPerClient
	k.awaitSubscriptions()
	metrics, err := k.brokers.SumMetrics(k.Context())
	k.Must(err)
	k.Report("Subscribers", "%d clients with %d connections", plan.Clients, metrics["felix_tcp_connections"])
}

// runSubscribers is the child process. Its exit closes the clients.
func runSubscribers() error {
	var plan subscriberPlan
	if err := json.NewDecoder(os.Stdin).Decode(&plan); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		defer cancel()
		_, _ = io.Copy(io.Discard, os.Stdin) // An error also means that the parent has ended.
	}()
	options := append(patientOptions, client.WithCAFile(plan.CAFile))
	var calls errgroup.Group
	calls.SetLimit(16)
	for i := range plan.Clients {
		calls.Go(func() error {
			c, err := client.Dial(ctx, plan.Addrs[i%len(plan.Addrs)], options...)
			for shard := uint32(0); shard < subscriptionsPerClient && err == nil; shard++ {
				_, err = c.Subscribe(ctx, streamName(i%plan.Streams), client.Shard(shard))
			}
			return err
		})
	}
	if err := calls.Wait(); err != nil {
		return err
	}
	<-ctx.Done()
	return nil
}
