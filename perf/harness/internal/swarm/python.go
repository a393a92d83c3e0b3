package swarm

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"

	"felix/broker/api"
	"felix/core/pace"
	"felix/perf/load"
)

// This file has the applications that use the published Python client. They reach the requests that the Go client
// never sends, such as single polls of a group.

const pythonPackage = "felix-client==0.6.2"

var pythonFeatures = []string{"python-publish", "python-subscriber", "python-worker"}

//go:embed python_client.py
var pythonScript string

// installPythonClient installs the client in a virtual environment in dir, and returns its interpreter.
func installPythonClient(ctx context.Context, dir string) (string, error) {
	python := filepath.Join(dir, "bin", "python")
	for _, args := range [][]string{{"python3", "-m", "venv", dir}, {python, "-m", "pip", "install", pythonPackage}} {
		if output, err := exec.CommandContext(ctx, args[0], args[1:]...).CombinedOutput(); err != nil {
			return "", fmt.Errorf("%s: %w: %s\nto test without Python, pass -without %s",
				strings.Join(args, " "), err, output, strings.Join(pythonFeatures, ","))
		}
	}
	return python, nil
}

// A pythonClient is a process that runs python_client.py. It is not safe for concurrent use.
type pythonClient struct {
	requests  *json.Encoder
	responses *json.Decoder
	plan      plan
	// close kills the process, and returns its standard error.
	close func() string
}

// pythonRecord is a record as python_client.py describes it.
type pythonRecord struct {
	Offset   uint64
	Payload  digest
	Attempts int
}

type arguments map[string]any

// temporaryPythonErrors lists the classes of the client's errors after which a call may be repeated.
var temporaryPythonErrors = map[string]bool{
	"ConnectionError": true, "ShardUnavailableError": true, "OverloadedError": true, "OutcomeUnknownError": true,
}

// drainedStreamPattern matches the errors for a stream that a draining broker has closed. The client has no class for
// them; see docs/guides/python-rust/pitfalls.md. The texts are those of felix-client 0.6 for the requests
// that the swarm sends.
var drainedStreamPattern = regexp.MustCompile(strings.Join([]string{
	`sending stopped by peer`,
	`the broker closed the group stream`,
	`the width stream closed`,
	`(publish|subscribe) failed: None$`,
	`(auth|topology|shard owners|stream shards) response missing`,
}, "|"))

// startPython starts a connected client for a stream, or returns nil if the trial has failed.
func (a *app) startPython(s *stream) *pythonClient {
	interpreter, _ := a.env.python() // setUp has checked the error
	ctx, cancel := context.WithCancel(a.ctx)
	command := exec.CommandContext(ctx, interpreter, "-c", pythonScript,
		strings.Join(a.shuffledAddresses(load.ClientPort), ","), a.brokers.caFile, a.brokers.clientKey, s.name)
	var stderr bytes.Buffer
	command.Stderr = &stderr
	stdin, stdinErr := command.StdinPipe()
	stdout, stdoutErr := command.StdoutPipe()
	p := &pythonClient{requests: json.NewEncoder(stdin), responses: json.NewDecoder(stdout), plan: a.plan}
	p.close = sync.OnceValue(func() string {
		_ = p.call("disconnect", nil, nil) // Otherwise the broker would wait for the connection's idle timeout.
		cancel()
		_ = command.Wait() // The process was killed.
		return stderr.String()
	})
	isStarted := a.must("create a pipe", stdinErr) && a.must("create a pipe", stdoutErr) &&
		a.must("start Python", command.Start())
	if !isStarted {
		cancel()
		return nil
	}
	if !a.connectPython(p) {
		p.close()
		return nil
	}
	return p
}

// connectPython gives the process a new client. It returns false if the trial has failed.
func (a *app) connectPython(p *pythonClient) bool {
	return a.retry("connect", func() error { return p.call("connect", nil, nil) })
}

// call calls a function of the script, and decodes its result into result unless that is nil.
func (p *pythonClient) call(function string, args arguments, result any) error {
	if args == nil {
		args = arguments{}
	}
	response := struct {
		Result             any
		Class, Code, Error string
	}{Result: result}
	err := p.requests.Encode(map[string]any{"function": function, "arguments": args})
	if err == nil {
		err = p.responses.Decode(&response)
	}
	if err != nil && function != "disconnect" {
		return &externalError{message: fmt.Sprintf("the Python process has ended: %v: %s", err, p.close())}
	}
	if response.Class == "" {
		return err
	}
	failure := &externalError{message: fmt.Sprintf("%s (%s): %s", response.Class, response.Code, response.Error)}
	isDrained := p.plan.has("restarts") && drainedStreamPattern.MatchString(response.Error)
	hasGrown := p.plan.has("growth") && response.Code == "stale_width" // See docs/guides/streams/add-shards.md.
	isUnsettled := p.plan.has("cluster") && strings.Contains(response.Error, "the cluster has not settled on an owner")
	if temporaryPythonErrors[response.Class] || isDrained || hasGrown || isUnsettled {
		failure.temporaryKind = response.Class
	}
	return failure
}

// pythonInFlightBytes is the limit of felix-client 0.6.2 on its publishes in flight. That client never releases
// the bytes of a publish whose write has failed. No broker can prevent that, because a crash also makes writes fail.
const pythonInFlightBytes = 4 << 20

// failedWritePattern matches the errors for a publish whose write has failed.
var failedWritePattern = regexp.MustCompile(`write (binary batch frame|publish width)`)

// publishWithPython publishes single records. The client returns an offset, but not the shard of a key.
// It replaces the client as docs/guides/python-rust/pitfalls.md advises, but only if the next publish could
// block, so that the client's own recovery is tested otherwise.
func publishWithPython(a *app) {
	s := a.anyStream()
	p := a.startPython(s)
	if p == nil {
		return
	}
	defer p.close()
	unreleasedBytes := 0
	a.publish(s, abilities{keys: true, maxBytes: a.frameBytes / 2}, func(m *message) {
		frameBytes := len(m.payloads[0]) + len(m.key) + maxFramingBytes
		if unreleasedBytes > 0 && unreleasedBytes+frameBytes > pythonInFlightBytes {
			a.connectPython(p)
			unreleasedBytes = 0
		}
		var offset uint64
		err := p.call("publish", arguments{"payload": m.payloads[0], "key": m.key}, &offset)
		if err != nil && failedWritePattern.MatchString(err.Error()) {
			unreleasedBytes += frameBytes
		}
		switch {
		case !a.check(a.ctx, "publish", err):
		case m.key == nil:
			a.stored(s, m, position{0, offset})
		default:
			s.history.acknowledged(m.contents)
		}
	})
}

// subscribeWithPython reads the first shard of a stream.
func subscribeWithPython(a *app) {
	q := a.newSequence(a.durableStream())
	q.skipsSilently = true
	q.onlyFirstShard = true
	p := a.startPython(q.stream)
	if p == nil {
		return
	}
	defer p.close()
	a.runSessions(a.ctx, q.isComplete, func(ctx context.Context) {
		var start any = "earliest"
		if next, ok := q.next[0]; ok {
			start = next
		}
		err := p.call("subscribe", arguments{"start": start}, nil)
		for isClosed := false; err == nil && !isClosed && ctx.Err() == nil && !q.isComplete(); {
			var page struct {
				Records []pythonRecord
				Closed  bool
			}
			err = p.call("receive", nil, &page)
			isClosed = page.Closed
			for _, r := range page.Records {
				q.receive(position{0, r.Offset}, content{payload: r.Payload})
				a.lag()
			}
		}
		if err != nil && strings.HasPrefix(err.Error(), "CursorError") {
			clear(q.next) // The audit checks that the records that the reader skips were deleted.
			return
		}
		a.check(ctx, "subscribe", err)
	})
}

// workWithPython polls the shards of a stream in turn, and settles each job with a request of its own.
func workWithPython(a *app) {
	q := a.newWorkQueue(a.durableStream())
	request := api.GroupRequest{Group: q.group, Start: "earliest", Lease: q.lease().String(), MaxAttempts: new(uint16(3))}
	a.mustRequest(http.MethodPost, q.stream.path()+"/groups", request, nil)
	c, p := a.connect(), a.startPython(q.stream)
	if p == nil {
		return
	}
	ctx, stop := context.WithCancel(a.ctx)
	var worker sync.WaitGroup
	defer worker.Wait()
	defer stop()
	worker.Go(func() {
		defer p.close()
		for shard := 0; ctx.Err() == nil; shard = (shard + 1) % q.stream.shardCount() {
			q.pollWithPython(p, uint32(shard))
		}
	})
	if g, err := c.Group(q.stream.name, q.group); a.must("create a consumer", err) {
		q.awaitSettled(g)
		q.handleDeadLetters(g)
	}
}

// pollWithPython processes the jobs of one poll.
func (q *workQueue) pollWithPython(p *pythonClient, shard uint32) {
	maxRecords := pick(q.random, 1, 32, 200)
	if q.isRedriving.Load() {
		maxRecords = 1 // End markers can arrive faster than the worker settles them, and would delay the other shards.
	}
	var jobs []pythonRecord
	err := p.call("poll", arguments{
		"shard": shard, "max_records": maxRecords, "wait": pick(q.random, 0, 0.01, 0.05),
		"consumer": pick[any](q.random, nil, "worker"),
	}, &jobs)
	if !q.check(q.ctx, "poll", err) {
		pace.Sleep(q.ctx, retryPause)
	}
	for _, job := range jobs {
		at := position{shard, job.Offset}
		q.receive(at, content{payload: job.Payload})
		q.lag()
		succeeded := q.decide(at, job.Attempts) == succeed
		err := p.call("settle", arguments{"shard": shard, "offset": job.Offset, "succeeded": succeeded}, nil)
		if err != nil && !strings.Contains(err.Error(), "(stale_claim)") {
			q.check(q.ctx, "settle a job", err)
		}
	}
}
