package swarm

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"sync/atomic"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/core/pace"
	"felix/perf/load"
)

// This file has the applications that use work queues and caches over HTTP.

const (
	// httpPort is the port of the setting http_listen.
	httpPort = load.AdminPort + 1
	// maxDrainedHTTPJobs limits the jobs that HTTP workers process after the activity, because a request for each job
	// is expensive under the race detector. Go consumers process the remaining jobs.
	maxDrainedHTTPJobs = 100
)

// sendHTTP sends a request with the clients' credential to either HTTP listener of a random broker. It returns the
// body and the ETag of the response. A rejection is an *api.Error.
func (a *app) sendHTTP(
	ctx context.Context, method, path string, header http.Header, body []byte,
) (result []byte, tag string, err error) {
	address := a.anyNode().Addr(pick(a.random, load.AdminPort, httpPort))
	request, err := http.NewRequestWithContext(ctx, method, "http://"+address+path, bytes.NewReader(body))
	if err != nil {
		return nil, "", err
	}
	request.Close = true // An idle connection would look like a leak.
	maps.Copy(request.Header, header)
	if key := a.brokers.clientKey; a.usesPassword() {
		request.SetBasicAuth(a.brokers.user, key)
	} else if key != "" {
		request.Header.Set("Authorization", "Bearer "+key)
	}
	response, err := http.DefaultTransport.RoundTrip(request)
	if err != nil {
		return nil, "", err
	}
	defer response.Body.Close()
	result, err = io.ReadAll(response.Body)
	if err != nil || response.StatusCode < http.StatusMultipleChoices {
		return result, response.Header.Get("ETag"), err
	}
	rejection := &api.Error{Status: response.StatusCode}
	if json.Unmarshal(result, rejection) != nil {
		return nil, "", fmt.Errorf("status %s: %.200q", response.Status, result)
	}
	return nil, "", rejection
}

// postJSON is like sendHTTP for a POST with JSON bodies. response may be nil.
func (a *app) postJSON(ctx context.Context, path string, request, response any) error {
	body, err := json.Marshal(request)
	if err == nil {
		body, _, err = a.sendHTTP(ctx, http.MethodPost, path, http.Header{"Content-Type": {"application/json"}}, body)
	}
	if err != nil || response == nil {
		return err
	}
	return json.Unmarshal(body, response)
}

// runHTTPWorkers processes a stream over HTTP. Some sessions of the same group are Go consumers, which keep the queue
// so short that long polls must wait.
func runHTTPWorkers(a *app) {
	q := a.newWorkQueue(a.durableStream())
	var sessions, drained atomic.Int64
	q.run(func(ctx context.Context, c *client.Client, g *client.Group) {
		usesHTTP := sessions.Add(1)%3 != 0
		for usesHTTP && ctx.Err() == nil && drained.Load() < maxDrainedHTTPJobs {
			jobs := q.claimOverHTTP(ctx)
			for _, job := range jobs {
				pace.Sleep(a.activity, a.upTo(20*time.Millisecond))
				q.settleOverHTTP(job)
			}
			if len(jobs) == 0 {
				pace.Sleep(ctx, retryPause)
			} else if a.activity.Err() != nil {
				drained.Add(int64(len(jobs)))
			}
		}
		q.consumeMessages(ctx, c, g)
	})
}

// claimOverHTTP claims jobs, with or without waiting, and checks them.
func (q *workQueue) claimOverHTTP(ctx context.Context) []api.Job {
	request := api.ClaimRequest{
		MaxRecords: pick[uint32](q.random, 0, 4, 16), WaitMillis: pick[uint32](q.random, 0, 20, 1000),
		LeaseMillis: pick(q.random, 0, uint32(q.lease().Milliseconds())),
	}
	leaseCtx, cancel := context.WithTimeout(q.ctx, shortestLease) // ends before the leases of this request
	defer cancel()
	var response api.ClaimResponse
	if !q.check(ctx, "claim jobs", q.postJSON(ctx, q.path()+"/claim", request, &response)) {
		return nil
	}
	for _, job := range response.Jobs {
		at := position{job.Shard, job.Offset}
		q.receive(at, jsonContent(&job.RecordContent))
		q.checkExclusiveDelivery(leaseCtx, at, jsonBytes(job.Key, job.KeyBase64))
		// A failover excuses a repeated delivery, but not a valid lease.
		if !q.has("seeks") && q.isAcknowledged(at) && q.extendOverHTTP(job, shortestLease) {
			q.failf("%v is leased again after its ack had been confirmed", at)
		}
		if due, isDelayed := job.Headers[deliverAtHeader]; isDelayed {
			q.checkDelay(at, due)
		}
		if job.LostBefore > 0 && !q.deletesRecords() {
			q.failf("the group has lost %d records before %v", job.LostBefore, at)
		}
	}
	return response.Jobs
}

// settleOverHTTP reports the result of a job, or abandons the job.
func (q *workQueue) settleOverHTTP(job api.Job) {
	at := position{job.Shard, job.Offset}
	if q.chance(0.05) {
		q.extendOverHTTP(job, q.lease())
	}
	switch {
	case q.activity.Err() == nil && q.chance(0.03):
		q.extendOverHTTP(job, 100*time.Millisecond) // The trial need not wait long for the abandoned lease.
	case q.decide(at, job.Attempts) != succeed:
		q.useReceipt("nack", api.NackRequest{Receipt: job.Receipt, DelayMillis: pick[uint32](q.random, 0, 1)})
	case q.useReceipt("ack", api.AckRequest{Receipt: job.Receipt}):
		q.confirmAck(at)
	}
}

func (q *workQueue) extendOverHTTP(job api.Job, lease time.Duration) bool {
	return q.useReceipt("extend", api.ExtendRequest{Receipt: job.Receipt, LeaseMillis: uint32(lease.Milliseconds())})
}

// useReceipt repeats an operation on a job until a broker decides it, and reports whether the receipt was valid.
func (q *workQueue) useReceipt(operation string, request any) (isValid bool) {
	q.retry(operation+" a job", func() error {
		err := q.postJSON(q.ctx, q.path()+"/"+operation, request, nil)
		isValid = err == nil
		if hasCode(err, api.CodeConflict) {
			return nil
		}
		return err
	})
	return isValid
}

// cacheUsesHTTP reports whether the next operation on a cache uses HTTP.
func (a *app) cacheUsesHTTP() bool { return a.has("http-cache") && a.chance(0.25) }

// entryPath returns the URL of a value or counter, with the key in the path or in the query.
func (a *app) entryPath(cache, collection, key string) string {
	path := namespacePath + "/caches/" + cache + "/" + collection
	if a.chance(0.5) {
		return path + "?key=" + url.QueryEscape(key)
	}
	return path + "/" + url.PathEscape(key)
}

// getOverHTTP returns the value of a key and its ETag. The value is nil if the key is absent.
func (a *app) getOverHTTP(cache, key string) (value []byte, tag string, err error) {
	value, tag, err = a.sendHTTP(a.ctx, http.MethodGet, a.entryPath(cache, "values", key), nil, nil)
	if rejection, ok := err.(*api.Error); ok && rejection.Reason == api.ReasonKeyNotFound {
		return nil, "", nil
	}
	return value, tag, err
}

// swapOverHTTP reads a key, and replaces its value with a conditional put. The same condition must then fail.
func (u *cacheUser) swapOverHTTP(key string, value []byte) error {
	old, tag, err := u.getOverHTTP(cacheName, key)
	u.expectValue(key, old, err)
	if err != nil {
		return err
	}
	condition := http.Header{"If-Match": {tag}}
	if old == nil {
		condition = http.Header{"If-None-Match": {"*"}}
	}
	u.values[key] = value
	u.writtenBytes += len(value)
	path := u.entryPath(cacheName, "values", key)
	if _, _, err := u.sendHTTP(u.ctx, http.MethodPut, path, condition, value); err != nil {
		return err
	}
	_, _, err = u.sendHTTP(u.ctx, http.MethodPut, path, condition, []byte("stale"))
	if err == nil {
		u.failf("two puts of %.20s with the condition %v have succeeded", key, condition)
	} else if hasCode(err, api.CodePreconditionFailed) {
		return nil
	}
	return err
}

// add adds to a counter over either protocol, and returns the sum.
func (u *cacheUser) add(key string, delta int64) (int64, error) {
	if !u.cacheUsesHTTP() {
		return u.cache.Add(u.ctx, key, delta, 0)
	}
	var sum api.Counter
	err := u.postJSON(u.ctx, u.entryPath(cacheName, "counters", key), api.CounterRequest{Delta: delta}, &sum)
	return sum.Value, err
}

// listConnections lists the connections while they come and go. A complete list includes that of its own request.
func listConnections(a *app) {
	a.repeat(500*time.Millisecond, func() {
		var list api.ConnectionList
		if !a.check(a.ctx, "list the connections", a.request(http.MethodGet, "/v1/connections", nil, &list)) {
			return
		}
		hasHTTP := slices.ContainsFunc(list.Items, func(c api.Connection) bool { return c.Protocol == "http" })
		if !hasHTTP && list.NextCursor == "" && len(list.Missing) == 0 {
			a.failf("none of the %d listed connections uses HTTP", len(list.Items))
		}
	})
}
