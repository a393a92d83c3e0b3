package swarm

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os/exec"

	"felix/broker/api"
)

// This file has the applications that use the REST API and the felix program.

// maxRESTPayloadBytes leaves room for Base64 and the attributes in a request body of 64 KiB.
const maxRESTPayloadBytes = 8 << 10

// publishWithREST publishes single records over HTTP.
func publishWithREST(a *app) {
	s := a.anyStream()
	a.publish(s, abilities{keys: true, headers: true, messageIDs: true, maxBytes: maxRESTPayloadBytes}, func(m *message) {
		request := api.PublishRequest{RecordContent: api.NewRecordContent(m.key, maps.All(m.headers), m.payloads[0])}
		if m.isNull {
			request.Payload = nil
			request.NullPayload = true
		}
		if !m.timestamp.IsZero() {
			request.TimestampMillis = new(m.timestamp.UnixMilli())
		}
		if m.id != "" {
			request.ID = &m.id
		}
		var response api.PublishResponse
		switch err := a.request(http.MethodPost, s.path()+"/records", request, &response); {
		case err == nil:
			a.stored(s, m, position{response.Shard, response.Offset})
		case hasCode(err, api.CodeTooLarge) && m.bytes > 4*maxRESTPayloadBytes:
			s.history.rejected(m.contents)
		default:
			a.failed(s, m, err, hasCode(err, api.CodeQuotaReached), nil)
		}
	})
}

// jsonBytes returns a field that JSON has either as text or in Base64.
func jsonBytes(text *string, binary []byte) []byte {
	if text != nil {
		return []byte(*text)
	}
	return binary
}

// jsonContent returns the content of a record in its JSON form.
func jsonContent(r *api.RecordContent) content {
	headers := make(map[string][]byte)
	maps.Copy(headers, r.HeadersBase64)
	for name, value := range r.Headers {
		headers[name] = []byte(value)
	}
	for _, name := range r.NullHeaders {
		headers[name] = nil
	}
	payload := jsonBytes(r.Payload, r.PayloadBase64)
	return contentOf(payload, r.NullPayload, jsonBytes(r.Key, r.KeyBase64), maps.All(headers))
}

// readWithREST reads the shards of a stream in pages, and downloads the payloads that a page truncates.
func readWithREST(a *app) {
	q := a.newSequence(a.durableStream())
	q.skipsSilently = true
	path := q.stream.path() + "/records"
	a.pollShards(q, func(shard uint32) (found bool) {
		var page api.RecordPage
		query := fmt.Sprintf("?shard=%d&offset=%d&limit=%d", shard, q.next[shard], pick(a.random, 10, 200))
		if !a.check(a.ctx, "read a page", a.request(http.MethodGet, path+query, nil, &page)) {
			return false
		}
		for _, r := range page.Items {
			c := jsonContent(&r.RecordContent)
			if r.Truncated {
				var payload []byte
				err := a.request(http.MethodGet, fmt.Sprintf("%s/%d/%d/payload", path, shard, r.Offset), nil, &payload)
				if hasCode(err, api.CodeNotFound) {
					q.passTo(position{shard, r.Offset + 1})
					continue
				}
				if !a.check(a.ctx, "download a payload", err) {
					return false
				}
				c = content{payload: digestOf(payload)}
			}
			q.receive(position{shard, r.Offset}, c)
		}
		return len(page.Items) > 0
	})
}

// exitUnavailable is the exit code of the felix program for a temporary failure; see docs/reference/cli.md.
const exitUnavailable = 5

// cliError adds the output of the felix program to the error with which it has ended, if any.
func cliError(err error, output []byte) error {
	if err == nil {
		return nil
	}
	failure := &externalError{message: fmt.Sprintf("felix: %v: %s", err, output)}
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && exit.ExitCode() == exitUnavailable {
		failure.temporaryKind = "felix: unavailable"
	}
	return failure
}

// publishWithCLI runs felix pub for each record. The program does not print positions in a stable form.
func publishWithCLI(a *app) {
	s := a.anyStream()
	a.endBacklog() // A process for each record would take too long.
	<-a.started
	a.publish(s, abilities{maxBytes: a.frameBytes / 2}, func(m *message) {
		command := a.cliCommand(a.ctx, "pub", s.name, "--file", "-")
		if m.key != nil {
			command.Args = append(command.Args, "--key", string(m.key))
		}
		command.Stdin = bytes.NewReader(m.payloads[0])
		output, err := command.CombinedOutput()
		if a.check(a.ctx, "felix pub", cliError(err, output)) {
			s.history.acknowledged(m.contents)
		}
	})
}

// subscribeWithCLI reads the output of felix sub.
func subscribeWithCLI(a *app) {
	q := a.newSequence(a.durableStream())
	q.skipsSilently = true // Gaps are reported on standard error.
	for !q.isComplete() {
		ctx, cancel := context.WithCancel(a.ctx)
		command := a.cliCommand(ctx, "sub", q.stream.name, "--from", "earliest", "-o", "json")
		var stderr bytes.Buffer
		command.Stderr = &stderr
		stdout, err := command.StdoutPipe()
		if a.must("create a pipe", err) && a.must("start felix sub", command.Start()) {
			q.allowRepeats()
			a.readJSONRecords(q, json.NewDecoder(bufio.NewReader(stdout)))
			if q.isComplete() {
				cancel()
			}
			if err := command.Wait(); ctx.Err() == nil {
				a.check(ctx, "felix sub", cliError(err, stderr.Bytes()))
			}
		}
		cancel()
	}
}

// readJSONRecords passes records to q until it is complete or the input ends.
func (a *app) readJSONRecords(q *sequence, input *json.Decoder) {
	for !q.isComplete() && input.More() {
		var r api.Record
		if a.must("parse the output of felix sub", input.Decode(&r)) {
			q.receive(position{r.Shard, r.Offset}, jsonContent(&r.RecordContent))
			a.lag()
		}
	}
}
