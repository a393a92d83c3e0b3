package swarm

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"time"

	"felix/broker/api"
	"felix/client"
	"felix/perf/load"
	"felix/wal/record"
)

// This file configures and audits the streams that are compacted by key. The ordinary applications use them.

const (
	// tableDedupWindow is the shortest window, because a record is not compacted until its message ID has expired.
	tableDedupWindow = time.Second
	// chunkBytes is the size of the chunks in which the broker stores compacted records.
	chunkBytes = 128 << 10
)

// isCompacted reports whether the named stream is compacted by key.
func (t *trial) isCompacted(stream string) bool {
	return t.has("compacted-streams") &&
		(stream == t.unusedName(streamPrefix+"a") || stream == t.unusedName(streamPrefix+"b"))
}

// compactionPolicy returns the policy of the compacted streams.
func (t *trial) compactionPolicy() string {
	if t.has("long-retention", "retention-by-size", "retention-by-age", "retention-by-group") {
		return "compact,delete"
	}
	return "compact"
}

// enableCompaction adds settings that cause a pass about every second to request, and returns the stream's model.
func (t *trial) enableCompaction(request *api.StreamRequest) *table {
	r := t.plan.random("compaction of " + request.Stream)
	routing, _ := record.ParseRouting(*request.Routing) // The broker rejects an unknown name.
	model := newTable(routing)
	model.minLag = pick(r, 0, 0, 300*time.Millisecond)
	model.deleteRetention = pick(r, 0, 500*time.Millisecond, time.Hour)
	minLagMillis := uint64(model.minLag.Milliseconds())
	request.DedupWindowSeconds = new(uint32(tableDedupWindow / time.Second))
	request.Compaction = &api.KeyCompaction{
		Policy: new(t.compactionPolicy()), MinLagMillis: &minLagMillis,
		MaxLagMillis:          new(minLagMillis + pick[uint64](r, 1, 500)),
		DeleteRetentionMillis: new(uint64(model.deleteRetention.Milliseconds())),
	}
	return model
}

// newLongKey returns a key of which a small cleaner can hold about 20.
func (a *app) newLongKey() []byte {
	return fmt.Append(bytes.Repeat([]byte("k"), 12<<10), a.IntN(100))
}

// switchPolicies turns the compaction of a stream off and on, and publishes records without a key, which must either
// be rejected or stay. It leaves the compaction on.
func switchPolicies(a *app) {
	s := a.streams[0]
	if s.history.table == nil {
		return
	}
	c := a.connect()
	setPolicy := func(policy string) {
		a.mustRequest(http.MethodPatch, s.path(),
			api.StreamRequest{Compaction: &api.KeyCompaction{Policy: &policy}}, nil)
	}
	a.repeat(500*time.Millisecond, func() {
		policy := pick(a.random, "delete", a.compactionPolicy(), "compact,delete")
		setPolicy(policy)
		payload := newPayload(a.random, 100)
		m := &message{contents: []content{contentOf(payload, false, nil, noHeaders)}}
		s.history.sending(m.contents, false)
		ack, err := c.Publish(a.ctx, s.name, payload)
		isRejected := errors.Is(err, client.ErrInvalid)
		isContrary := isRejected && policy == "delete" || err == nil && policy != "delete"
		switch {
		case isContrary && !a.has("cluster"): // In a cluster, the shard's leader may learn the policy later.
			a.failf("a publish without a key has returned %v under the policy %s", err, policy)
		case isRejected:
			s.history.rejected(m.contents)
		default:
			a.report(s, m, ack, err)
		}
	})
	setPolicy(a.compactionPolicy())
}

// replayTable reads a compacted stream, and checks that it gives the table of the acknowledged records.
// required is the value for replay.required.
func (a *app) replayTable(c *client.Client, s *stream, shards int, required map[position]bool) replay {
	model := s.history.table
	p := a.readStream(c, s, shards)
	p.required = required
	a.must("stream "+s.name, model.checkLostKeys(p))
	// A replay can read a value and then miss its tombstone, which expires meanwhile. The value is gone by then.
	if model.checkResurrectedKeys(p, p) != nil {
		a.must("stream "+s.name, model.checkResurrectedKeys(p, a.readStream(c, s, shards)))
	}
	return p
}

// auditTable waits until a stream has been compacted, and then replays each of its replicas. It returns the last
// replay.
func (a *app) auditTable(c *client.Client, s *stream) replay {
	model := s.history.table
	p := a.replayTable(c, s, s.shardCount(), nil)
	for left := model.removable(p); len(left) > 0 && a.ctx.Err() == nil; left = model.removable(p) {
		a.awaitRemoval(c, s, left)
		p = a.replayTableAgain(c, s, p)
	}
	if a.has("cluster") {
		for _, n := range a.brokers.Nodes {
			a.transferLeadership(s, n)
			p = a.replayTableAgain(c, s, p)
		}
	}
	for _, stored := range p.shards {
		a.compactedRecords.Add(int64(stored.end - stored.first))
	}
	for at := range p.found {
		if at.offset >= p.shards[at.shard].first { // Retention may have deleted a record after it was read.
			a.compactedRecords.Add(-1)
		}
	}
	return p
}

// replayTableAgain is like replayTable, and checks that no shard has become shorter and no record has returned.
func (a *app) replayTableAgain(c *client.Client, s *stream, previous replay) replay {
	p := a.replayTable(c, s, s.shardCount(), nil)
	for shard, stored := range p.shards {
		if before := previous.shards[shard]; stored.end < before.end {
			a.failf("stream %s: shard %d has changed from %+v to %+v", s.name, shard, before, stored)
		}
	}
	for at := range p.found {
		if previous.lacks(at) {
			a.failf("stream %s: %v has returned after its removal", s.name, at)
		}
	}
	return p
}

// awaitRemoval waits until the last of the given records in each shard is gone.
func (a *app) awaitRemoval(c *client.Client, s *stream, records []position) {
	last := make(map[uint32]client.Offset)
	for _, at := range records {
		last[at.shard] = max(last[at.shard], client.Offset(at.offset))
	}
	for shard, offset := range last {
		a.await(func() error {
			page, err := c.ReadPage(a.ctx, s.name, shard, offset, client.ReadOptions{MaxRecords: 1})
			if _, isDeleted := errors.AsType[*client.CursorError](err); isDeleted {
				return nil
			}
			if a.check(a.ctx, "read a page", err) && len(page.Records) > 0 && page.Records[0].Offset == offset {
				return fmt.Errorf("compaction of %s has not removed %s",
					s.name, s.history.table.explainRemovable(position{shard, uint64(offset)}))
			}
			return err
		})
	}
}

// transferLeadership makes n the leader of all shards of s.
func (a *app) transferLeadership(s *stream, n *load.Node) {
	a.await(func() error {
		var shards api.List[api.Assignment]
		_, err := n.REST.Do(a.ctx, http.MethodGet, "/v1/shard-assignments", nil, &shards)
		isRequested := make(map[uint64]bool)
		for _, shard := range shards.Items {
			if shard.Stream == s.name && shard.Leader != n.Name && !isRequested[*shard.Lane] {
				isRequested[*shard.Lane] = true
				a.moveLeader(*shard.Lane, n)
				err = fmt.Errorf("broker %s does not lead %+v", n.Name, shard)
			}
		}
		return err
	})
}
