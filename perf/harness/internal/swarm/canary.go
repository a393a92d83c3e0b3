package swarm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/perf/load"
)

// This file has the canaries, which are streams that last for a whole long run. A record follows from its offset, so their
// checks need no history.

const (
	canaryNamespace = "canaries"
	// canaryPause is the longest pause between two publishes to a canary.
	canaryPause = 200 * time.Millisecond
	// canaryKeys makes a record superseded after about five minutes.
	canaryKeys = 3000
	// Each record is read again between one and two canaryRereadIntervals after its ack. That is after a tiered record
	// has left the disks, and before retention or compaction may remove it.
	canaryRereadInterval = 30 * time.Second
	// slowPublishAfter is the wait after which the state of the brokers is saved, so that the wait can be explained.
	slowPublishAfter = 8 * time.Second
)

// canaries holds what the canaries share. Its methods are safe for concurrent use.
type canaries struct {
	mu        sync.Mutex
	latencies []time.Duration // of the publishes since takeLatencies
}

func (all *canaries) takeLatencies() (latencies []time.Duration) {
	all.mu.Lock()
	defer all.mu.Unlock()
	latencies, all.latencies = all.latencies, nil
	return latencies
}

func (all *canaries) startAll(a *app) {
	a.mustRequest(http.MethodPost, api.TenantPath("default")+"/namespaces", api.Namespace{Namespace: canaryNamespace}, nil)
	all.start(a, "kept", client.TCP, 200, client.StreamOptions{})
	all.start(a, "compacted", client.QUIC, 2000, client.StreamOptions{Compact: true, MaxCompactionLag: time.Minute})
	options := client.StreamOptions{Tiered: true, LocalMaxAge: 10 * time.Second, MaxAge: 5 * time.Minute}
	all.start(a, "tiered", client.TCP, 8000, options)
}

// start creates a canary with one shard, and uses it until the activity ends.
func (all *canaries) start(a *app, name string, transport client.Transport, maxBytes int, options client.StreamOptions) {
	c, err := client.Dial(a.ctx, strings.Join(a.shuffledAddresses(load.ClientPort), ","),
		client.WithCAFile(a.brokers.caFile), client.WithToken(a.brokers.clientKey), client.WithTransport(transport),
		client.WithNamespace(canaryNamespace), client.WithTuning(client.Tuning{RetryTimeout: a.env.Stall, Attempts: 1000}))
	if !a.must("connect", err) {
		return
	}
	a.retry("create the canary "+name, func() error { return c.CreateStream(a.ctx, name, options) })
	a.awaitResource(api.NamespacePath("default", canaryNamespace) + "/streams/" + name)
	a.startWriter("canary "+name, func(a *app) {
		defer c.Close()
		k := &canary{app: a, all: all, client: c, stream: name, maxBytes: maxBytes}
		k.run()
		switch end := k.ackedRecords.Load(); {
		case options.Compact:
			k.reread(end-min(end, canaryKeys), end)
			if end >= 2*canaryKeys {
				k.expectCompaction()
			}
		case options.MaxAge == 0:
			k.reread(0, end)
		}
	})
}

// A canary has one publisher, one subscriber and one worker pool. None of them may ever fail.
type canary struct {
	*app
	all      *canaries
	client   *client.Client
	stream   string
	maxBytes int

	ackedRecords, deliveredRecords, processedRecords atomic.Uint64
}

// record returns the content for an offset.
func (k *canary) record(offset uint64) (key, payload []byte) {
	r := rand.New(rand.NewPCG(offset, uint64(k.maxBytes)))
	source := payloadSource()
	start := r.IntN(len(source) - k.maxBytes)
	payload = fmt.Appendf(nil, "%d %s", offset, source[start:start+r.IntN(k.maxBytes)])
	return fmt.Append(nil, offset%canaryKeys), payload
}

// expect fails the run unless a record has the wanted offset and its content.
func (k *canary) expect(want uint64, offset client.Offset, key, payload []byte) {
	wantKey, wantPayload := k.record(want)
	if uint64(offset) != want || !bytes.Equal(key, wantKey) || !bytes.Equal(payload, wantPayload) {
		k.failf("got %.20q at offset %d, want record %d", payload, offset, want)
	}
}

// run returns after the activity, when each reader has verified every acknowledged record.
func (k *canary) run() {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	ctx, stopReaders := context.WithCancel(k.ctx)
	defer stopReaders()
	for name, read := range map[string]func(context.Context) error{"subscription": k.subscribe, "worker pool": k.work} {
		tasks.Go(func() {
			if err := read(ctx); ctx.Err() == nil {
				k.failf("the %s has ended: %v", name, err)
			}
		})
	}
	tasks.Go(func() {
		var from, to uint64
		for pace.Sleep(ctx, canaryRereadInterval) {
			k.reread(from, to)
			k.runPhase("readers of "+k.name, func(a *app) { a.await(func() error { return k.checkReaders(to) }) })
			from, to = to, k.ackedRecords.Load()
		}
		k.reread(from, k.ackedRecords.Load())
	})
	k.repeat(canaryPause, k.publishNext)
	k.await(func() error { return k.checkReaders(k.ackedRecords.Load()) })
}

// checkReaders returns an error unless the subscriber and the workers have received a number of records.
func (k *canary) checkReaders(want uint64) error {
	if delivered, processed := k.deliveredRecords.Load(), k.processedRecords.Load(); min(delivered, processed) < want {
		return fmt.Errorf("of %d records, the subscriber has %d and the workers have %d", want, delivered, processed)
	}
	return nil
}

// expectCompaction fails the run if the first record still exists.
func (k *canary) expectCompaction() {
	k.retry("read the first record", func() error {
		page, err := k.client.ReadPage(k.ctx, k.stream, 0, 0, client.ReadOptions{MaxRecords: 1})
		if len(page.Records) > 0 && page.Records[0].Offset == 0 {
			return errors.New("compaction has not removed it")
		}
		return err
	})
}

func (k *canary) publishNext() {
	offset := k.ackedRecords.Load()
	key, payload := k.record(offset)
	start := time.Now()
	watchdog := time.AfterFunc(slowPublishAfter, func() {
		dir, err := k.brokers.collectEvidence(fmt.Errorf("a publish of %s has waited for %v", k.name, slowPublishAfter))
		k.env.run.Logf("WARNING: %v; evidence: %s", err, dir)
	})
	ack, err := k.client.Publish(k.ctx, k.stream, payload, client.Key(key))
	watchdog.Stop()
	if !k.must("publish", err) {
		return
	}
	k.all.mu.Lock()
	k.all.latencies = append(k.all.latencies, time.Since(start))
	k.all.mu.Unlock()
	k.expect(offset, ack.Offset, key, payload)
	k.ackedRecords.Add(1)
	k.ackedMessages.Add(1)
}

func (k *canary) subscribe(ctx context.Context) error {
	sub, err := k.client.Subscribe(ctx, k.stream, client.FromEarliest(), client.WithDetails())
	if err != nil {
		return err
	}
	defer sub.Close()
	for {
		m, err := sub.Next(ctx)
		if err != nil {
			return err
		}
		k.expect(k.deliveredRecords.Load(), m.Offset, m.Key, m.Data)
		k.deliveredRecords.Add(1)
	}
}

func (k *canary) work(ctx context.Context) error {
	g, err := k.client.Group(k.stream, "workers")
	if err != nil {
		return err
	}
	defer g.Close()
	var processed sync.Map
	process := func(_ context.Context, job client.Claim) error {
		k.expect(uint64(job.Offset), job.Offset, job.Key, job.Data)
		if _, isRepeated := processed.LoadOrStore(job.Offset, true); !isRepeated {
			k.processedRecords.Add(1)
		}
		return nil
	}
	return g.Run(ctx, process, client.Workers(2), client.OnError(func(err error) { k.logVerbosely("%s: %v", k.name, err) }))
}

// reread verifies the stored records from one offset up to another, which is excluded. It is a phase of its own, so
// that the publisher's progress hides no stall.
func (k *canary) reread(from, to uint64) {
	k.runPhase("reread "+k.name, func(a *app) {
		for from < to && a.ctx.Err() == nil {
			options := client.ReadOptions{MaxRecords: int(min(to-from, 1000))}
			page, err := k.client.ReadPage(a.ctx, k.stream, 0, client.Offset(from), options)
			if !a.check(a.ctx, "read a page", err) || len(page.Records) == 0 {
				a.setState("offset %d cannot be read: %v", from, err)
				pace.Sleep(a.ctx, retryPause)
			}
			for _, r := range page.Records {
				k.expect(from, r.Offset, r.Key, r.Data)
				from++
				a.madeProgress()
			}
		}
	})
}
