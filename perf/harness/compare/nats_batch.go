package main

import (
	"encoding/json"
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"felix/perf/load"
)

// This file implements the client side of JetStream's fast batch and atomic batch publishing, with
// the same messages as the official library, github.com/synadia-io/orbit.go/jetstreamext. That
// library has no callback for acknowledgements and blocks in each commit, so it could not keep as
// many records in flight as the felix client does.

// Operations in the reply subject of a fast batch message.
const (
	fastBatchStart  = ".0.$FI"
	fastBatchAppend = ".1.$FI"
	fastBatchEnd    = ".3.$FI" // ends the batch without storing a message
)

const (
	maxFastBatchAckInterval = 500  // records; the server acknowledges at least this often
	maxAtomicBatchRecords   = 1000 // the server's default limit
)

// A batchResponse holds the fields of the server's responses to both kinds of batch.
type batchResponse struct {
	Type     string              `json:"type"`  // "ack", "gap" or "err"; empty in the final response
	Sequence int                 `json:"seq"`   // in an "ack": the number of records stored so far
	Count    int                 `json:"count"` // in the final response: the number of records stored
	Error    *jetstream.APIError `json:"error"`
}

// parseStoredCount returns how many records of a batch the response m confirms as stored.
func parseStoredCount(m *nats.Msg) (int, error) {
	var r batchResponse
	err := json.Unmarshal(m.Data, &r)
	switch {
	case err == nil && r.Type == "ack":
		return r.Sequence, nil
	case err == nil && r.Type == "" && r.Error == nil:
		return r.Count, nil
	}
	return 0, fmt.Errorf("batch publish: unexpected response %q with header %v", m.Data, m.Header)
}

// A fastBatch is a fast batch that stays open on one stream for a whole run. The server stores each
// record as it arrives and acknowledges cumulatively. A gap fails the batch, so an acknowledgement
// covers all earlier records.
type fastBatch struct {
	publisher   *publisher
	subject     string
	replyPrefix string
	sentRecords int // owned by the publishing goroutine

	mu      sync.Mutex
	unacked []unackedBatch // oldest first; guarded by mu
}

// An unackedBatch is a batch of the load generator that is part of a fastBatch.
type unackedBatch struct {
	batchID      int
	lastSequence int
}

// useFastBatches makes p publish through one fast batch per stream.
func (p *publisher) useFastBatches(c load.Config) error {
	batches := map[string]*fastBatch{}
	for _, subject := range p.subjects {
		batches[subject] = &fastBatch{publisher: p, subject: subject}
	}
	// The records after the last acknowledgement must not fill the window, or publishing would stop.
	ackInterval := min(c.InFlightBatches*c.BatchRecords/2/len(batches), maxFastBatchAckInterval)
	for _, b := range batches {
		inbox := "_." + shortID()
		b.replyPrefix = fmt.Sprintf("%s.%d.fail.", inbox, ackInterval)
		if _, err := p.conn.Subscribe(inbox+".>", b.handleResponse); err != nil {
			return err
		}
	}
	p.send = func(batchID int, subject string, records [][]byte) { batches[subject].send(batchID, records) }
	p.stop = func() {
		for _, b := range batches {
			if b.sentRecords > 0 {
				b.publish(fastBatchEnd, nil)
			}
		}
	}
	return nil
}

func (b *fastBatch) send(batchID int, records [][]byte) {
	b.mu.Lock()
	b.unacked = append(b.unacked, unackedBatch{batchID, b.sentRecords + len(records)})
	b.mu.Unlock()
	for _, record := range records {
		if b.sentRecords == 0 {
			b.publish(fastBatchStart, record)
		} else {
			b.publish(fastBatchAppend, record)
		}
	}
}

func (b *fastBatch) publish(operation string, record []byte) {
	b.sentRecords++
	reply := b.replyPrefix + strconv.Itoa(b.sentRecords) + operation
	if err := b.publisher.conn.PublishRequest(b.subject, reply, record); err != nil {
		b.settle(0, err)
	}
}

func (b *fastBatch) handleResponse(m *nats.Msg) { b.settle(parseStoredCount(m)) }

// settle reports the batches that end within the first storedRecords records as acknowledged. If err
// is not nil, it reports all unacknowledged batches as failed instead.
func (b *fastBatch) settle(storedRecords int, err error) {
	now := time.Now()
	b.mu.Lock()
	defer b.mu.Unlock()
	for len(b.unacked) > 0 && (err != nil || b.unacked[0].lastSequence <= storedRecords) {
		b.publisher.reportOutcome(b.unacked[0].batchID, outcomeFromError(err), now)
		b.unacked = b.unacked[1:]
	}
}

// An atomicBatcher publishes atomic batches to one stream. It combines as many of the load
// generator's batches as the window allows, because a server with sync_interval "always" syncs per
// atomic batch instead of per record.
type atomicBatcher struct {
	publisher        *publisher
	inbox            string
	batchesPerCommit int

	// These fields describe the open atomic batch. The publishing goroutine owns them.
	message      nats.Msg
	openBatchIDs []int
	openRecords  int

	committed sync.Map // reply subject of a commit -> []int, the generator's batch IDs
}

// useAtomicBatches makes p publish atomic batches. All of p's keys must map to the same stream.
func (p *publisher) useAtomicBatches(c load.Config) error {
	a := &atomicBatcher{publisher: p, inbox: "_." + shortID(), batchesPerCommit: c.InFlightBatches}
	for a.batchesPerCommit > 1 && a.batchesPerCommit*c.BatchRecords > maxAtomicBatchRecords {
		a.batchesPerCommit /= 2
	}
	p.send = a.send
	p.stop = func() {
		if a.openRecords > 0 {
			a.commit("eob", nil) // "end of batch" commits without storing a message
		}
	}
	_, err := p.conn.Subscribe(a.inbox+".*", func(m *nats.Msg) {
		_, err := parseStoredCount(m)
		a.settle(m.Subject, err)
	})
	return err
}

func (a *atomicBatcher) send(batchID int, subject string, records [][]byte) {
	if a.openRecords == 0 {
		a.message = nats.Msg{Subject: subject, Header: nats.Header{"Nats-Batch-Id": {shortID()}}}
	}
	a.openBatchIDs = append(a.openBatchIDs, batchID)
	for i, record := range records {
		if i == len(records)-1 && len(a.openBatchIDs) == a.batchesPerCommit {
			a.commit("1", record)
		} else {
			_ = a.publish(record) // the server rejects the commit of a batch with a gap
		}
	}
}

func (a *atomicBatcher) publish(record []byte) error {
	a.openRecords++
	a.message.Header.Set("Nats-Batch-Sequence", strconv.Itoa(a.openRecords))
	a.message.Data = record
	return a.publisher.conn.PublishMsg(&a.message)
}

// commit sends the last message of the open atomic batch, without waiting for the response.
func (a *atomicBatcher) commit(kind string, record []byte) {
	a.message.Header.Set("Nats-Batch-Commit", kind)
	a.message.Reply = a.inbox + "." + a.message.Header.Get("Nats-Batch-Id")
	a.committed.Store(a.message.Reply, a.openBatchIDs)
	if err := a.publish(record); err != nil {
		a.settle(a.message.Reply, err)
	}
	a.openBatchIDs = nil
	a.openRecords = 0
}

// settle reports the outcome of the atomic batch whose commit had the given reply subject.
func (a *atomicBatcher) settle(reply string, err error) {
	batchIDs, ok := a.committed.LoadAndDelete(reply)
	if !ok {
		return
	}
	now := time.Now()
	for _, batchID := range batchIDs.([]int) {
		a.publisher.reportOutcome(batchID, outcomeFromError(err), now)
	}
}
