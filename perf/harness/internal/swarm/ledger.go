package swarm

import (
	"bytes"
	"context"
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

// This file has the streams that last for a whole long run. The content of a record follows from its offset, so their
// checks need no history.

const (
	ledgerNamespace = "ledgers"
	// ledgerPause is the longest pause between two publishes to a ledger.
	ledgerPause = 200 * time.Millisecond
	// ledgerKeys makes a record superseded after about five minutes.
	ledgerKeys = 3000
	// Each record is read again between one and two ledgerRereadIntervals after its ack. That is after a tiered record
	// has left the disks, and before retention or compaction may remove it.
	ledgerRereadInterval = 30 * time.Second
)

// ledgers holds what the ledgers share. Its methods are safe for concurrent use.
type ledgers struct {
	mu        sync.Mutex
	latencies []time.Duration // of the publishes since takeLatencies
}

func (all *ledgers) takeLatencies() (latencies []time.Duration) {
	all.mu.Lock()
	defer all.mu.Unlock()
	latencies, all.latencies = all.latencies, nil
	return latencies
}

func (all *ledgers) startBeforeUpgrade(a *app) {
	a.mustRequest(http.MethodPost, api.TenantPath("default")+"/namespaces", api.Namespace{Namespace: ledgerNamespace}, nil)
	all.start(a, "kept", client.TCP, 200, client.StreamOptions{})
	all.start(a, "compacted", client.QUIC, 2000, client.StreamOptions{Compact: true, MaxCompactionLag: time.Minute})
}

func (all *ledgers) startTiered(a *app) {
	options := client.StreamOptions{Tiered: true, LocalMaxAge: 10 * time.Second, MaxAge: 5 * time.Minute}
	all.start(a, "tiered", client.TCP, 8000, options)
}

// start creates a ledger with one shard, and uses it until the activity ends.
func (all *ledgers) start(a *app, name string, transport client.Transport, maxBytes int, options client.StreamOptions) {
	c, err := client.Dial(a.ctx, strings.Join(a.shuffledAddresses(load.ClientPort), ","),
		client.WithCAFile(a.brokers.caFile), client.WithToken(a.brokers.clientKey), client.WithTransport(transport),
		client.WithNamespace(ledgerNamespace), client.WithTuning(client.Tuning{RetryTimeout: a.env.Stall, Attempts: 1000}))
	if !a.must("connect", err) {
		return
	}
	a.retry("create the ledger "+name, func() error { return c.CreateStream(a.ctx, name, options) })
	a.awaitResource(api.NamespacePath("default", ledgerNamespace) + "/streams/" + name)
	a.startWriter("ledger "+name, func(a *app) {
		defer c.Close()
		l := &ledger{app: a, all: all, client: c, stream: name, maxBytes: maxBytes}
		l.run()
		switch end := l.ackedRecords.Load(); {
		case options.Compact:
			l.reread(end-min(end, ledgerKeys), end)
		case options.MaxAge == 0:
			l.reread(0, end)
		}
	})
}

// A ledger has one publisher, one subscriber and one worker pool. None of them may ever fail.
type ledger struct {
	*app
	all      *ledgers
	client   *client.Client
	stream   string
	maxBytes int

	ackedRecords, deliveredRecords, processedRecords atomic.Uint64
}

// record returns the content for an offset.
func (l *ledger) record(offset uint64) (key, payload []byte) {
	r := rand.New(rand.NewPCG(offset, uint64(l.maxBytes)))
	source := payloadSource()
	start := r.IntN(len(source) - l.maxBytes)
	payload = fmt.Appendf(nil, "%d %s", offset, source[start:start+r.IntN(l.maxBytes)])
	return fmt.Append(nil, offset%ledgerKeys), payload
}

// expect fails the run unless a record has the wanted offset and its content.
func (l *ledger) expect(want uint64, offset client.Offset, key, payload []byte) {
	wantKey, wantPayload := l.record(want)
	if uint64(offset) != want || !bytes.Equal(key, wantKey) || !bytes.Equal(payload, wantPayload) {
		l.failf("got %.20q at offset %d, want record %d", payload, offset, want)
	}
}

// run returns after the activity, when each reader has verified every acknowledged record.
func (l *ledger) run() {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	ctx, stopReaders := context.WithCancel(l.ctx)
	defer stopReaders()
	for name, read := range map[string]func(context.Context) error{"subscription": l.subscribe, "worker pool": l.work} {
		tasks.Go(func() {
			if err := read(ctx); ctx.Err() == nil {
				l.failf("the %s has ended: %v", name, err)
			}
		})
	}
	tasks.Go(func() {
		var from, to uint64
		for pace.Sleep(ctx, ledgerRereadInterval) {
			l.reread(from, to)
			from, to = to, l.ackedRecords.Load()
		}
		l.reread(from, l.ackedRecords.Load())
	})
	l.repeat(ledgerPause, l.publishNext)
	l.await(func() error {
		acked, delivered, processed := l.ackedRecords.Load(), l.deliveredRecords.Load(), l.processedRecords.Load()
		if min(delivered, processed) < acked {
			return fmt.Errorf("of %d records, the subscriber has %d and the workers have %d", acked, delivered, processed)
		}
		return nil
	})
}

func (l *ledger) publishNext() {
	offset := l.ackedRecords.Load()
	key, payload := l.record(offset)
	start := time.Now()
	ack, err := l.client.Publish(l.ctx, l.stream, payload, client.Key(key))
	if !l.must("publish", err) {
		return
	}
	l.all.mu.Lock()
	l.all.latencies = append(l.all.latencies, time.Since(start))
	l.all.mu.Unlock()
	l.expect(offset, ack.Offset, key, payload)
	l.ackedRecords.Add(1)
	l.ackedMessages.Add(1)
}

func (l *ledger) subscribe(ctx context.Context) error {
	sub, err := l.client.Subscribe(ctx, l.stream, client.FromEarliest(), client.WithDetails())
	if err != nil {
		return err
	}
	defer sub.Close()
	for {
		m, err := sub.Next(ctx)
		if err != nil {
			return err
		}
		l.expect(l.deliveredRecords.Load(), m.Offset, m.Key, m.Data)
		l.deliveredRecords.Add(1)
	}
}

func (l *ledger) work(ctx context.Context) error {
	g, err := l.client.Group(l.stream, "workers")
	if err != nil {
		return err
	}
	defer g.Close()
	var processed sync.Map
	process := func(_ context.Context, job client.Claim) error {
		l.expect(uint64(job.Offset), job.Offset, job.Key, job.Data)
		if _, isRepeated := processed.LoadOrStore(job.Offset, true); !isRepeated {
			l.processedRecords.Add(1)
		}
		return nil
	}
	return g.Run(ctx, process, client.Workers(2), client.OnError(func(err error) { l.logVerbosely("%s: %v", l.name, err) }))
}

// reread verifies the stored records from one offset up to another, which is excluded.
func (l *ledger) reread(from, to uint64) {
	for from < to && l.ctx.Err() == nil {
		options := client.ReadOptions{MaxRecords: int(min(to-from, 1000))}
		page, err := l.client.ReadPage(l.ctx, l.stream, 0, client.Offset(from), options)
		if !l.check(l.ctx, "read a page", err) || len(page.Records) == 0 {
			l.setState("offset %d cannot be read: %v", from, err)
			pace.Sleep(l.ctx, retryPause)
		}
		for _, r := range page.Records {
			l.expect(from, r.Offset, r.Key, r.Data)
			from++
		}
	}
}
