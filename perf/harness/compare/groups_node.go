package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"felix/client"
	"felix/perf/harness/internal/scenario"
	"felix/perf/load"
)

const (
	groupName = "workers"
	// numberBytes is the size of the number with which each payload starts.
	numberBytes = 8
)

// A node is a broker process and a client that is connected to it.
type node struct {
	run
	*scenario.Node
	client      *client.Client
	streamCount int
}

// startNode starts a broker with an empty data directory. It is killed when the scenario ends.
func (r run) startNode(felixd string) *node {
	n := r.StartNode(load.ProcessConfig{
		Command: []string{felixd}, Args: []string{"--max-requests-per-conn-per-sec", "0"},
	})
	return &node{run: r, Node: n, client: n.Dial(client.Tuning{})}
}

// restartCold restarts the broker and removes its files from the page cache.
func (n *node) restartCold() {
	n.Stop(syscall.SIGTERM)
	n.Start()
	n.client = n.Dial(client.Tuning{})
	n.EvictPageCache()
}

// heapBytes returns the size of the broker's live heap.
func (n *node) heapBytes() float64 {
	// The second collection frees the contents of each sync.Pool.
	n.Get("/debug/pprof/heap?gc=1")
	_, rest, _ := strings.Cut(n.Get("/debug/pprof/heap?gc=1&debug=1"), "# HeapAlloc = ")
	number, _, _ := strings.Cut(rest, "\n")
	bytes, err := strconv.ParseFloat(number, 64)
	n.Must(err)
	return bytes
}

// newStream creates a stream with one shard and returns its name.
func (n *node) newStream() string {
	n.streamCount++
	name := fmt.Sprint("stream-", n.streamCount)
	n.Must(n.client.CreateStream(n.Context(), name, client.StreamOptions{}))
	return name
}

// setNumber stores a number at the start of a payload.
func setNumber(payload []byte, number int64) { binary.BigEndian.PutUint64(payload, uint64(number)) }

func numberOf(m client.Claim) int64 { return int64(binary.BigEndian.Uint64(m.Data)) }

// publish publishes records with the numbers 0 to count-1, and returns the records per second. Unless
// option is nil, it returns the option of each record.
func (n *node) publish(stream string, count int, option func(i int) client.SendOption) float64 {
	p, err := n.client.Publisher(stream)
	n.Must(err)
	payload := make([]byte, *payloadBytes)
	start := time.Now()
	for i := range count {
		setNumber(payload, int64(i))
		if option == nil {
			p.PublishAsync(n.Context(), payload, nil)
		} else {
			p.PublishAsync(n.Context(), payload, nil, option(i))
		}
	}
	n.Must(p.Flush(n.Context()))
	rate := float64(count) / time.Since(start).Seconds()
	n.Must(p.Close(n.Context()))
	return rate
}

func (n *node) group(stream string) *client.Group {
	g, err := n.client.Group(stream, groupName)
	n.Must(err)
	return g
}

// startWorkers runs handle on -workers goroutines until stop is called. stop waits for the acks.
func (n *node) startWorkers(stream string, handle func(client.Claim) error) (stop func()) {
	g := n.group(stream)
	ctx, cancel := context.WithCancel(n.Context())
	var running sync.WaitGroup
	running.Go(func() {
		err := g.Run(ctx, func(_ context.Context, m client.Claim) error { return handle(m) },
			client.Workers(*workerCount), client.OnError(func(err error) { n.Logf("worker: %v", err) }))
		if err != nil {
			n.Errorf("consume %s: %v", stream, err)
		}
	})
	stop = func() {
		cancel()
		running.Wait()
	}
	n.Cleanup(stop)
	return stop
}

// awaitGroup waits until the state of the stream's group satisfies condition.
func (n *node) awaitGroup(stream string, condition func(client.GroupInfo) bool) {
	g := n.group(stream)
	for {
		shards, err := g.Describe(n.Context())
		if err != nil && !errors.Is(err, client.ErrNotFound) {
			n.Fatalf("wait for the group of %s: %v", stream, err)
		}
		if err == nil && condition(shards[0]) {
			return
		}
		<-time.After(20 * time.Millisecond)
	}
}

// receive returns the next value of c, and ends the scenario if it is cancelled first.
func receive[T any](r run, c <-chan T) (value T) {
	select {
	case value = <-c:
	case <-r.Context().Done():
		r.Fatalf("wait for deliveries: %v", context.Cause(r.Context()))
	}
	return value
}
