package swarm

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/api"
)

// The special timestamps of ListOffsets.
const (
	earliestTimestamp = -2
	largestTimestamp  = -3
)

// A timedRecord is the offset of a record and its timestamp in Unix milliseconds.
type timedRecord struct{ offset, millis int64 }

// A timeSearch is a ListOffsets request for one partition, with its result.
type timeSearch struct {
	partition int32
	millis    int64       // may be largestTimestamp
	result    timedRecord // the offset is -1 if no record matches
	// startBefore and startAfter are the partition's first offset before and after the search.
	startBefore, startAfter int64
	knownEnd                int64 // the records below this offset were committed before the search
}

// check returns an error if the result contradicts the records that a consumer has received from the partition.
func (s timeSearch) check(records []timedRecord) error {
	if s.result.offset >= 0 && (s.result.offset < s.startBefore || s.result.millis < s.millis) {
		return fmt.Errorf("the search %+v has found a record that is deleted or too old", s)
	}
	for _, r := range records {
		isEarlier, isKnown := r.offset < s.result.offset, r.offset < s.knownEnd
		isBetter := r.millis >= s.millis && (isEarlier || isKnown && s.result.offset < 0)
		if s.millis == largestTimestamp {
			isBetter = isEarlier && r.millis >= s.result.millis || isKnown && r.millis > s.result.millis
		}
		if isBetter && r.offset >= s.startAfter || r.offset == s.result.offset && r != s.result {
			return fmt.Errorf("the search %+v contradicts the record %+v", s, r)
		}
	}
	return nil
}

// searchByTime consumes a topic, and searches for the timestamps that it has seen. It checks the results at the end,
// because a search can find a record that has not been consumed yet.
func searchByTime(a *app) {
	s := a.anyStream()
	if a.has("cluster", "restarts", "moves") { // franz-go stops if an in-memory stream gets a new topic ID
		s = a.durableStream()
	}
	q := a.newSequence(s)
	q.skipsSilently = true
	c := a.newKafkaClient(a.fetchOptions(s)...)
	defer c.Close()
	received := make(map[int32][]timedRecord)
	var searches []timeSearch
	for !q.isComplete() {
		fetches := a.poll(a.ctx, c, q.receive)
		for r := range fetches.RecordsAll() {
			a.checkTimestamp(s, r)
			received[r.Partition] = append(received[r.Partition], timedRecord{r.Offset, r.Timestamp.UnixMilli()})
		}
		partition := a.Int32N(int32(s.shardCount()))
		if records := received[partition]; len(records) > 0 {
			search, err := a.searchAmong(c, s, partition, records)
			if a.check(a.ctx, "search by time", err) {
				searches = append(searches, search)
			}
		}
	}
	for _, search := range searches {
		records := received[search.partition]
		if s.history.table != nil {
			records = a.withoutMissedRecords(s, search, records)
		}
		a.must("stream "+s.name, search.check(records))
	}
	a.logVerbosely("%s has checked %d searches in %s", a.name, len(searches), s.name)
}

// withoutMissedRecords omits the records that a search in a compacted stream would have found if they had still
// existed. The audit checks that they were removable.
func (a *app) withoutMissedRecords(s *stream, search timeSearch, records []timedRecord) (others []timedRecord) {
	for _, r := range records {
		if r.offset == search.result.offset || search.check([]timedRecord{r}) == nil {
			others = append(others, r)
			continue
		}
		by := fmt.Sprintf("the search %+v", search)
		s.history.passed(by, uint64(r.offset), position{uint32(search.partition), uint64(r.offset) + 1})
	}
	return others
}

// checkTimestamp compares the timestamp of a record with the timestamp that its publisher has sent, if that is known.
func (a *app) checkTimestamp(s *stream, r *kgo.Record) {
	at := position{uint32(r.Partition), uint64(r.Offset)}
	sent, isKnown := s.producerMillis.Load(at)
	isReplaced := r.Attrs.TimestampType() == 1 && a.has("log-append-time")
	if isKnown && !isReplaced && sent != r.Timestamp.UnixMilli() {
		a.failf("stream %s: %v has the timestamp %d, but was sent with %d", s.name, at, r.Timestamp.UnixMilli(), sent)
	}
}

// searchAmong searches for the largest timestamp, or for a time close to that of one of the records.
func (a *app) searchAmong(c *kgo.Client, s *stream, partition int32, records []timedRecord) (timeSearch, error) {
	newest := records[len(records)-1]
	near := pick(a.random, records...).millis
	millis := pick(a.random, largestTimestamp, near, near+1, newest.millis)
	before, beforeErr := listOffset(a.ctx, c, s.name, partition, earliestTimestamp)
	result, err := listOffset(a.ctx, c, s.name, partition, millis)
	after, afterErr := listOffset(a.ctx, c, s.name, partition, earliestTimestamp)
	search := timeSearch{partition, millis, result, before.offset, after.offset, newest.offset + 1}
	return search, errors.Join(err, beforeErr, afterErr)
}

func listOffset(ctx context.Context, c *kgo.Client, topic string, partition int32, millis int64) (timedRecord, error) {
	request := kmsg.NewPtrListOffsetsRequest()
	request.Topics = []kmsg.ListOffsetsRequestTopic{{Topic: topic, Partitions: []kmsg.ListOffsetsRequestTopicPartition{
		{Partition: partition, CurrentLeaderEpoch: -1, Timestamp: millis},
	}}}
	response, err := request.RequestWith(ctx, c)
	if err != nil {
		return timedRecord{}, err
	}
	p := response.Topics[0].Partitions[0]
	return timedRecord{p.Offset, p.Timestamp}, kerr.ErrorForCode(p.ErrorCode)
}

// switchTimestampTypes switches streams between CreateTime and LogAppendTime.
func switchTimestampTypes(a *app) {
	a.repeat(500*time.Millisecond, func() {
		change := api.StreamRequest{LogAppendTime: new(a.chance(0.6))}
		a.check(a.ctx, "set the timestamp type", a.request(http.MethodPatch, a.anyStream().path(), change, nil))
	})
}
