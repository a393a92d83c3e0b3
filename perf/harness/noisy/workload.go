package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/perf/harness/internal/scenario"
)

const (
	// These are the pauses between the requests of one kind.
	frequently   = 50 * time.Millisecond
	occasionally = 500 * time.Millisecond

	largeRecordBytes = 2 * miB
	largeValueBytes  = 256 * kiB
	// revokedKeys is the number of the hostile tenant's keys that the operator revokes in a case.
	revokedKeys = 6
)

// A timedRequest is the kind and the latency of a request.
type timedRequest struct {
	kind    string
	latency time.Duration
}

func (t timedRequest) String() string {
	return fmt.Sprintf("%d ms %s", t.latency.Milliseconds(), t.kind)
}

// An activity is a request, or a short sequence of requests, that a well-behaved client repeats.
// The latency limit applies to the whole sequence.
type activity struct {
	kind  string
	pause time.Duration
	run   func(ctx context.Context, iteration int) error
}

// A workload runs the well-behaved tenant and the operator, and records their latencies and errors.
type workload struct {
	broker     *testBroker
	tenant     tenant
	activities []activity
	clients    []*client.Client // long-lived clients, which must never reconnect
	cancel     context.CancelFunc
	running    sync.WaitGroup

	mu          sync.Mutex // guards the remaining fields until stop has returned
	isStopped   bool
	requests    int
	errors      int
	firstErrors map[string]error // by kind of request
	slowest     timedRequest
}

// newWorkload connects the clients and runs each activity once, without measuring it.
func newWorkload(b *testBroker, t tenant, attackers []*attacker) *workload {
	w := &workload{broker: b, tenant: t, firstErrors: map[string]error{}}
	w.createLargeStreams()
	for _, transport := range []client.Transport{client.TCP, client.QUIC} {
		w.addStreamActivities(transport)
		w.addQueueActivities(transport)
		w.addCacheActivities(transport)
		w.addNewClientActivity(transport)
	}
	w.addKafkaActivities()
	w.addRESTActivities()
	w.addOperatorActivities(attackers[0].tenant)
	for _, a := range attackers {
		if probe := a.attack.probe; probe != nil {
			w.add(a.attack.name+" probe", occasionally, func(ctx context.Context, _ int) error { return probe(ctx, b) })
		}
	}
	for _, a := range w.activities {
		ctx, cancel := context.WithTimeout(b.Context(), setupTimeout)
		err := a.run(ctx, 0)
		cancel()
		if err != nil {
			b.Fatalf("%s failed before the attack: %v", a.kind, err)
		}
	}
	return w
}

func (w *workload) add(kind string, pause time.Duration, run func(ctx context.Context, iteration int) error) {
	w.activities = append(w.activities, activity{kind, pause, run})
}

// start repeats each activity on a goroutine of its own until stop is called.
func (w *workload) start() {
	var running context.Context
	running, w.cancel = context.WithCancel(w.broker.Context())
	for i, a := range w.activities {
		w.running.Go(func() {
			// Spread the activities over time.
			pace.Sleep(running, a.pause*time.Duration(i)/time.Duration(len(w.activities)))
			for iteration := 1; running.Err() == nil; iteration++ {
				ctx, cancel := context.WithTimeout(w.broker.Context(), requestTimeout)
				start := time.Now()
				err := a.run(ctx, iteration)
				w.record(timedRequest{a.kind, time.Since(start)}, err)
				cancel()
				pace.Sleep(running, a.pause)
			}
		})
	}
}

// stop waits for the requests in flight.
func (w *workload) stop() {
	w.cancel()
	w.running.Wait()
	for _, c := range w.clients {
		for _, stats := range c.Stats() {
			if stats.Reconnects > 0 {
				err := fmt.Errorf("the client reconnected %d times", stats.Reconnects)
				w.record(timedRequest{kind: stats.Transport.String() + " connection"}, err)
			}
		}
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isStopped = true
}

func (w *workload) record(request timedRequest, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isStopped {
		return
	}
	w.requests++
	if request.latency > w.slowest.latency {
		w.slowest = request
	}
	if err != nil {
		w.errors++
		if w.firstErrors[request.kind] == nil {
			w.firstErrors[request.kind] = err
		}
	}
}

// describeErrors returns the first error of each kind of request, one per line.
func (w *workload) describeErrors() string {
	var lines []string
	for _, kind := range slices.Sorted(maps.Keys(w.firstErrors)) {
		lines = append(lines, fmt.Sprintf("%s: %.300v", kind, w.firstErrors[kind]))
	}
	return strings.Join(lines, "\n")
}

// A clientLog records each line that a client logs as an error. The client hides interruptions from
// its caller, and logs only when it recovers from one.
type clientLog struct {
	workload  *workload
	transport client.Transport
}

func (l clientLog) Write(line []byte) (int, error) {
	l.workload.record(timedRequest{kind: l.transport.String() + " log"}, errors.New(string(bytes.TrimSpace(line))))
	return len(line), nil
}

func (w *workload) dial(ctx context.Context, transport client.Transport, token string) (*client.Client, error) {
	return client.Dial(ctx, w.broker.process.Listen,
		client.WithTransport(transport),
		client.WithCAFile(w.broker.process.CAFile),
		client.WithTenant(w.tenant.name),
		client.WithToken(token),
		client.WithTuning(client.Tuning{Attempts: 1, CloseTimeout: 100 * time.Millisecond}),
		client.WithLogger(slog.New(slog.NewTextHandler(clientLog{w, transport}, nil))))
}

// newClient returns a client that stays connected until the scenario ends.
func (w *workload) newClient(transport client.Transport) *client.Client {
	c, err := w.dial(w.broker.Context(), transport, w.tenant.key)
	w.broker.Must(err)
	w.broker.Cleanup(func() { c.Close() })
	w.clients = append(w.clients, c)
	return c
}

// createLargeStreams creates the two streams for large records in different lanes. In one lane, their own traffic
// would make the balancer move one of them, which interrupts its subscription without any attack. A manual move would
// exempt the stream from the balancer, so the second stream is recreated instead.
func (w *workload) createLargeStreams() {
	const maxAttempts = 20 // a broker with one core has only one lane
	b := w.broker
	b.createStream(w.tenant, "tcp-large", 1, true)
	b.createStream(w.tenant, "quic-large", 1, true)
	for i := 0; i < maxAttempts && w.laneOf("tcp-large") == w.laneOf("quic-large"); i++ {
		_, err := b.root.Do(b.Context(), http.MethodDelete, w.tenant.namespacePath()+"/streams/quic-large", nil, nil)
		b.Must(err)
		b.createStream(w.tenant, "quic-large", 1, true)
	}
}

// laneOf returns the lane of a stream's first shard, from the dry run of a move to lane 0.
func (w *workload) laneOf(stream string) uint64 {
	request := api.MoveRequest{TenantID: w.tenant.name, Namespace: namespace, Stream: stream, Lane: new(uint64), DryRun: true}
	var result api.MoveResult
	w.broker.post("/v1/shard-moves", request, &result)
	if result.Move == nil {
		return 0
	}
	return result.Move.FromLane
}

func (w *workload) addStreamActivities(transport client.Transport) {
	c := w.newClient(transport)
	prefix := transport.String()
	w.broker.createStream(w.tenant, prefix+"-memory", 1, false)
	w.broker.createStream(w.tenant, prefix+"-durable", 1, true)
	w.add(prefix+" in-memory record", frequently, w.newRoundTrip(c, prefix+"-memory", 100))
	w.add(prefix+" durable record", frequently, w.newRoundTrip(c, prefix+"-durable", 100))
	w.add(prefix+" 2 MiB record", occasionally, w.newRoundTrip(c, prefix+"-large", largeRecordBytes))
	w.add(prefix+" read page", 2*frequently, func(ctx context.Context, _ int) error {
		page, err := c.ReadPage(ctx, prefix+"-durable", 0, 0, client.ReadOptions{MaxRecords: 100})
		if err == nil && len(page.Records) == 0 {
			return errors.New("the page is empty")
		}
		return err
	})
}

// newRoundTrip subscribes to a stream. It returns an activity that publishes a record
// and waits until the subscription has delivered it without a gap.
func (w *workload) newRoundTrip(c *client.Client, stream string, size int) func(context.Context, int) error {
	subscription, err := c.Subscribe(w.broker.Context(), stream)
	w.broker.Must(err)
	var next client.Offset
	return func(ctx context.Context, iteration int) error {
		payload := scenario.NumberedRecord(iteration, size)
		ack, err := c.Publish(ctx, stream, payload)
		if err != nil {
			return err
		}
		if iteration == 0 {
			next = ack.Offset
		}
		for { // Records of failed iterations may come first.
			m, err := subscription.Next(ctx)
			if err != nil {
				return fmt.Errorf("receive offset %d: %w", ack.Offset, err)
			}
			expected := next
			next = m.Offset + 1
			switch {
			case m.Offset != expected:
				return fmt.Errorf("received offset %d, want %d", m.Offset, expected)
			case m.Offset == ack.Offset && !bytes.Equal(m.Data, payload):
				return fmt.Errorf("offset %d holds the wrong record", m.Offset)
			case m.Offset >= ack.Offset:
				return nil
			}
		}
	}
}

func (w *workload) addQueueActivities(transport client.Transport) {
	c := w.newClient(transport)
	stream := transport.String() + "-jobs"
	w.broker.createStream(w.tenant, stream, 1, true)
	group, err := c.Group(stream, "workers")
	w.broker.Must(err)
	w.add(transport.String()+" job", frequently, func(ctx context.Context, iteration int) error {
		return processJob(ctx, c, stream, group, iteration)
	})
}

// processJob publishes a job, and then consumes and acknowledges jobs up to that job.
func processJob(ctx context.Context, c *client.Client, stream string, group *client.Group, iteration int) error {
	ack, err := c.Publish(ctx, stream, scenario.NumberedRecord(iteration, 100))
	if err != nil {
		return err
	}
	for claim, err := range group.Messages(ctx) {
		if err != nil {
			return fmt.Errorf("consume offset %d: %w", ack.Offset, err)
		}
		if err := group.Ack(ctx, claim); err != nil {
			return err
		}
		if claim.Offset >= ack.Offset {
			break
		}
	}
	return nil
}

func (w *workload) addCacheActivities(transport client.Transport) {
	prefix := transport.String()
	w.broker.createCache(w.tenant, prefix+"-cache")
	cache := w.newClient(transport).Cache(prefix + "-cache")
	putAndGet := func(ctx context.Context, key string, value []byte) error {
		if err := cache.Put(ctx, key, value, 0); err != nil {
			return err
		}
		stored, _, err := cache.Get(ctx, key)
		if err == nil && !bytes.Equal(stored, value) {
			return fmt.Errorf("key %q has the wrong value", key)
		}
		return err
	}
	w.add(prefix+" new cache key", frequently, func(ctx context.Context, iteration int) error {
		return putAndGet(ctx, fmt.Sprintf("session-%032d", iteration), scenario.NumberedRecord(iteration, 100))
	})
	w.add(prefix+" large cache value", occasionally, func(ctx context.Context, iteration int) error {
		return putAndGet(ctx, "large", scenario.NumberedRecord(iteration, largeValueBytes))
	})
	w.add(prefix+" counter", frequently, func(ctx context.Context, iteration int) error {
		const addsPerCounter = 4
		_, err := cache.Add(ctx, fmt.Sprint("counter-", iteration/addsPerCounter), 1, 0)
		return err
	})
}

// addNewClientActivity adds a short-lived client that auto-creates a stream and a consumer group.
// It uses a new token, which the broker cannot have cached.
func (w *workload) addNewClientActivity(transport client.Transport) {
	rest := w.broker.newRESTClient(w.tenant.key, &http.Transport{})
	w.add(transport.String()+" new client, stream and group", occasionally, func(ctx context.Context, iteration int) error {
		var tokens api.Tokens
		if _, err := rest.Do(ctx, http.MethodPost, w.tenant.path()+"/token/exchange", nil, &tokens); err != nil {
			return err
		}
		c, err := w.dial(ctx, transport, tokens.FelixToken)
		if err != nil {
			return err
		}
		defer c.Close()
		stream := fmt.Sprintf("%s-new-%d", transport, iteration)
		group, err := c.Group(stream, "workers")
		if err != nil {
			return err
		}
		return processJob(ctx, c, stream, group, iteration)
	})
}

func (w *workload) addRESTActivities() {
	rest := w.broker.newRESTClient(w.tenant.key, &http.Transport{MaxIdleConnsPerHost: 4})
	w.broker.createStream(w.tenant, "rest", 1, true)
	streamPath := w.tenant.namespacePath() + "/streams/rest"
	w.broker.post(streamPath+"/groups", api.GroupRequest{Group: "workers"}, nil)
	w.add("REST publish and search", 4*frequently, func(ctx context.Context, iteration int) error {
		text := fmt.Sprint("record-", iteration)
		request := api.PublishRequest{RecordContent: api.RecordContent{Payload: &text}}
		if _, err := rest.Do(ctx, http.MethodPost, streamPath+"/records", request, nil); err != nil {
			return err
		}
		_, err := rest.Do(ctx, http.MethodGet, streamPath+"/records?limit=1&find="+text, nil, nil)
		return err
	})
	w.add("REST lists", 4*frequently, func(ctx context.Context, _ int) error {
		if _, err := rest.Do(ctx, http.MethodGet, w.tenant.namespacePath()+"/streams", nil, nil); err != nil {
			return err
		}
		_, err := rest.Do(ctx, http.MethodGet, streamPath+"/groups/workers/dead-letters", nil, nil)
		return err
	})
	w.add("REST new namespace", 2*occasionally, func(ctx context.Context, iteration int) error {
		request := api.Namespace{Namespace: fmt.Sprint("team-", iteration)}
		if _, err := rest.Do(ctx, http.MethodPost, w.tenant.path()+"/namespaces", request, nil); err != nil {
			return err
		}
		// Delete it again, so that a long run stays within the tenant's quota.
		_, err := rest.Do(ctx, http.MethodDelete, api.NamespacePath(w.tenant.name, request.Namespace), nil, nil)
		return err
	})
}

// addOperatorActivities adds a monitoring system, which opens a connection for each request, and an
// operator who revokes keys of the hostile tenant.
func (w *workload) addOperatorActivities(hostile tenant) {
	b := w.broker
	key := b.createKey(tenant{name: "default"}, "monitoring", "role:operator")
	monitor := b.newRESTClient(key, &http.Transport{DisableKeepAlives: true})
	for _, path := range []string{"/metrics", "/ready"} {
		w.add("operator "+path, occasionally, func(ctx context.Context, _ int) error {
			var body []byte
			_, err := monitor.Do(ctx, http.MethodGet, path, nil, &body)
			return err
		})
	}
	// The keys exist beforehand, because the hostile tenant may use up its quota for new keys.
	for i := range revokedKeys + 1 {
		b.createKey(hostile, fmt.Sprint("leaked-", i), "")
	}
	pause := max(occasionally, *attackDuration/revokedKeys)
	w.add("operator revocation", pause, func(ctx context.Context, iteration int) error {
		path := fmt.Sprintf("%s/keys/leaked-%d", hostile.path(), iteration)
		status, err := b.root.Do(ctx, http.MethodDelete, path, nil, nil)
		if iteration > revokedKeys && status == http.StatusNotFound {
			return nil // All keys are revoked, but the request still needed the catalog.
		}
		return err
	})
}
