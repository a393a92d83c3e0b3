package main

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	kafkaTopic      = "payments"
	kafkaPartitions = shardsPerStream
	// noOffset is the result of OffsetFetch for a partition without a commit.
	noOffset = -1
)

// A kafkaRecordID identifies a record. A producer numbers its records for each partition from 0.
type kafkaRecordID struct{ producer, partition, number int32 }

// record returns the record with this ID. Its key is the ID, and all its other parts follow from the ID.
func (id kafkaRecordID) record() *kgo.Record {
	key := fmt.Appendf(nil, "%d %d %d", id.producer, id.partition, id.number)
	r := &kgo.Record{
		Topic: kafkaTopic, Partition: id.partition, Key: key,
		Timestamp: time.UnixMilli(1e12 + int64(id.number)),
	}
	if repeats := int(id.number % 32); repeats > 0 { // otherwise the value is null
		r.Value = bytes.Repeat(key, repeats)
	}
	if id.number%3 == 0 {
		r.Headers = []kgo.RecordHeader{{Key: "id", Value: key}}
	}
	return r
}

// contentOf returns the parts of a record that must reach consumers unchanged.
func contentOf(r *kgo.Record) string {
	return fmt.Sprintf("partition %d, key %q, value %q, null %t, headers %q, time %d",
		r.Partition, r.Key, r.Value, r.Value == nil, r.Headers, r.Timestamp.UnixMilli())
}

// kafkaOffsets holds one offset for each partition.
type kafkaOffsets [kafkaPartitions]int64

// A kafkaGroupState holds the progress of one consumer group.
type kafkaGroupState struct {
	consumedEnd kafkaOffsets // the members have received every record below these offsets
	committed   kafkaOffsets // the highest offsets that a commit or an OffsetFetch has confirmed, or noOffset
}

// A kafkaOracle checks the results that Kafka clients get, and keeps the first violation. doc.go lists the
// checks. It is safe for concurrent use.
type kafkaOracle struct {
	mu        sync.Mutex
	violation error
	idAt      [kafkaPartitions]map[int64]kafkaRecordID
	offsetOf  map[kafkaRecordID]int64
	ackedEnd  kafkaOffsets // the offsets after the last acknowledged records
	groups    map[string]*kafkaGroupState

	acks, deliveries, commits, offsetFetches int
	toleratedErrors                          map[string]int // by name
}

func newKafkaOracle(groups ...string) *kafkaOracle {
	o := &kafkaOracle{
		offsetOf:        make(map[kafkaRecordID]int64),
		groups:          make(map[string]*kafkaGroupState),
		toleratedErrors: make(map[string]int),
	}
	for _, name := range groups {
		o.groups[name] = new(kafkaGroupState)
	}
	for partition := range kafkaPartitions {
		o.idAt[partition] = make(map[int64]kafkaRecordID)
		for _, g := range o.groups {
			g.committed[partition] = noOffset
		}
	}
	return o
}

// failf records a violation. The caller holds o.mu.
func (o *kafkaOracle) failf(format string, args ...any) {
	o.violation = cmp.Or(o.violation, fmt.Errorf(format, args...))
}

// err returns the first violation, or nil.
func (o *kafkaOracle) err() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.violation
}

// observe checks a record's content, and that the record and its offset belong only to each other. The caller
// holds o.mu.
func (o *kafkaOracle) observe(r *kgo.Record) (id kafkaRecordID) {
	_, err := fmt.Sscan(string(r.Key), &id.producer, &id.partition, &id.number)
	if err != nil || contentOf(r) != contentOf(id.record()) {
		o.failf("offset %d has a record that was never sent: %s", r.Offset, contentOf(r))
	}
	if other, ok := o.idAt[r.Partition][r.Offset]; ok && other != id {
		o.failf("offset %d is used twice, for %+v and for %+v", r.Offset, other, id)
	}
	if other, ok := o.offsetOf[id]; ok && other != r.Offset {
		o.failf("record %+v is stored twice, at the offsets %d and %d", id, other, r.Offset)
	}
	o.idAt[r.Partition][r.Offset] = id
	o.offsetOf[id] = r.Offset
	return id
}

// onProduced takes the result of a record. Producers retry without a limit, so every error is a violation.
func (o *kafkaOracle) onProduced(r *kgo.Record, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if err != nil {
		o.failf("produce the record %q: %w", r.Key, err)
		return
	}
	o.observe(r)
	o.ackedEnd[r.Partition] = max(o.ackedEnd[r.Partition], r.Offset+1)
	o.acks++
}

// onConsumed takes a record that a member has received. floor is the group's committed offset at the time when
// the member was assigned the partition.
func (o *kafkaOracle) onConsumed(group string, r *kgo.Record, floor int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.observe(r)
	end := &o.groups[group].consumedEnd[r.Partition]
	if r.Offset > *end {
		o.failf("group %s has skipped from offset %d to %d in partition %d", group, *end, r.Offset, r.Partition)
	}
	if r.Offset < floor {
		o.failf("group %s has returned to offset %d of partition %d after a commit of %d",
			group, r.Offset, r.Partition, floor)
	}
	*end = max(*end, r.Offset+1)
	o.deliveries++
}

// onCommitted takes the records of an acknowledged commit.
func (o *kafkaOracle) onCommitted(group string, records []*kgo.Record) {
	o.mu.Lock()
	defer o.mu.Unlock()
	committed := &o.groups[group].committed
	for _, r := range records {
		committed[r.Partition] = max(committed[r.Partition], r.Offset+1)
	}
	o.commits++
}

// committedOffsets returns the lowest offsets that any later OffsetFetch may return.
func (o *kafkaOracle) committedOffsets(group string) kafkaOffsets {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.groups[group].committed
}

// onOffsetsFetched takes the result of an OffsetFetch. floors is the result of committedOffsets from before the
// request.
func (o *kafkaOracle) onOffsetsFetched(group string, floors, fetched kafkaOffsets) {
	o.mu.Lock()
	defer o.mu.Unlock()
	g := o.groups[group]
	for partition, offset := range fetched {
		if offset < floors[partition] {
			o.failf("the committed offset of group %s in partition %d went back from %d to %d",
				group, partition, floors[partition], offset)
		}
		if offset > g.consumedEnd[partition] {
			o.failf("group %s has the offset %d in partition %d, which no member has reached", group, offset, partition)
		}
		g.committed[partition] = max(g.committed[partition], offset)
	}
	o.offsetFetches++
}

// onError takes an error of a consumer's request. It tolerates the errors that an outage or a rebalance explains.
func (o *kafkaOracle) onError(operation string, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if _, isDataLoss := errors.AsType[*kgo.ErrDataLoss](err); isDataLoss {
		o.failf("%s: %w", operation, err)
		return
	}
	code, hasCode := errors.AsType[*kerr.Error](err)
	if !hasCode {
		o.toleratedErrors["network"]++
		return
	}
	switch code {
	case kerr.NotLeaderForPartition, kerr.LeaderNotAvailable, kerr.RequestTimedOut,
		kerr.NotCoordinator, kerr.CoordinatorNotAvailable, kerr.CoordinatorLoadInProgress,
		kerr.RebalanceInProgress, kerr.IllegalGeneration, kerr.UnknownMemberID,
		kerr.StaleMemberEpoch, kerr.FencedMemberEpoch:
		o.toleratedErrors[code.Message]++
	default:
		o.failf("%s: %w", operation, err)
	}
}

// ackedOffsets returns the offsets after the last acknowledged records.
func (o *kafkaOracle) ackedOffsets() kafkaOffsets {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.ackedEnd
}

// describeLag names the partitions in which a group has not committed the target offset. It returns "" if there
// are none.
func (o *kafkaOracle) describeLag(targets kafkaOffsets) string {
	o.mu.Lock()
	defer o.mu.Unlock()
	var lags []string
	for name, g := range o.groups {
		for partition, target := range targets {
			if g.committed[partition] < target {
				lags = append(lags, fmt.Sprintf("group %s has committed %d of %d in partition %d (consumed %d, produced %d)",
					name, g.committed[partition], target, partition, g.consumedEnd[partition], o.ackedEnd[partition]))
			}
		}
	}
	return strings.Join(lags, "\n")
}

// checkLog takes all records of a partition, which were read after the producers had finished.
func (o *kafkaOracle) checkLog(partition int32, records []*kgo.Record) {
	o.mu.Lock()
	defer o.mu.Unlock()
	nextNumbers := make(map[int32]int32) // by producer
	for i, r := range records {
		if r.Offset != int64(i) {
			o.failf("partition %d has a gap from offset %d to %d", partition, i, r.Offset)
		}
		id := o.observe(r)
		if want := nextNumbers[id.producer]; id.number != want {
			o.failf("record %+v at offset %d is out of order; want the number %d", id, r.Offset, want)
		}
		nextNumbers[id.producer] = id.number + 1
	}
	for offset, id := range o.idAt[partition] {
		if offset < 0 || offset >= int64(len(records)) {
			o.failf("record %+v at offset %d is lost; the partition ends at %d", id, offset, len(records))
		}
	}
}

// summary describes the amount of work that was checked.
func (o *kafkaOracle) summary() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return fmt.Sprintf("%d records acknowledged and read back, %d deliveries, %d commits, %d offset fetches, "+
		"tolerated errors %v", o.acks, o.deliveries, o.commits, o.offsetFetches, o.toleratedErrors)
}
