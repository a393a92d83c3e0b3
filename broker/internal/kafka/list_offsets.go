package kafka

import (
	"context"
	"errors"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/inspect"
	"felix/broker/internal/logread"
	"felix/broker/internal/model"
	"felix/broker/internal/shard"
	"felix/fanout"
	"felix/wal/record"
)

// The special timestamps of a ListOffsets request.
const (
	latestTimestamp        = -1
	earliestTimestamp      = -2
	maxTimestamp           = -3 // the record with the largest timestamp
	earliestLocalTimestamp = -4
	latestTieredTimestamp  = -5
)

// listOffsetsVersionOf holds the version of ListOffsets that introduced each special timestamp.
var listOffsetsVersionOf = map[int64]int16{
	latestTimestamp: 0, earliestTimestamp: 0, maxTimestamp: 7, earliestLocalTimestamp: 8, latestTieredTimestamp: 9,
}

const (
	// The log has an index of append times, but not of the timestamps of producers, so a search by time scans
	// records. It scans up to maxTimeScanBytes of a partition. The searches of a request share
	// maxRequestScanBytes evenly. A scan reads pages of up to scanPageBytes.
	maxTimeScanBytes    = 16 << 20
	maxRequestScanBytes = 256 << 20
	scanPageBytes       = 1 << 20
	// maxScanQuotaWait is how long a request with searches waits for the tenant's delivery quota. The searches
	// then fail with REQUEST_TIMED_OUT.
	maxScanQuotaWait = 5 * time.Second
)

// An offsetQuery is a partition of a ListOffsets request that this broker must look up.
type offsetQuery struct {
	timestamp   int64
	shard       *shard.Shard
	leaderEpoch int32
	result      *kmsg.ListOffsetsResponseTopicPartition
}

func (q *offsetQuery) needsScan() bool { return q.timestamp >= 0 || q.timestamp == maxTimestamp }

// listOffsets responds only for partitions whose leader a quorum has confirmed. A deposed leader could
// otherwise send a consumer back to an old end offset.
func (c *conn) listOffsets(ctx context.Context, req *kmsg.ListOffsetsRequest) (*kmsg.ListOffsetsResponse, error) {
	response := kmsg.NewPtrListOffsetsResponse()
	queries, err := c.resolveOffsetQueries(req, response)
	if err != nil {
		return nil, err
	}
	shards, scans := make([]logread.FetchSource, len(queries)), 0
	for i := range queries {
		shards[i] = queries[i].shard.FetchSource()
		if queries[i].needsScan() {
			scans++
		}
	}
	var delay time.Duration
	if scans > 0 {
		delay, err = c.awaitDeliveryQuota(ctx, maxScanQuotaWait)
		if err != nil {
			return nil, err
		}
	}
	bounds, err := logread.ConfirmedBoundsOffCore(ctx, shards)
	if err != nil {
		return nil, err
	}
	for i, q := range queries {
		switch {
		case bounds[i].Err != nil:
			q.result.ErrorCode = readErrorCode(q.shard, bounds[i].Err)
		case q.timestamp == latestTimestamp:
			q.result.Offset = int64(bounds[i].End)
		case q.timestamp == earliestTimestamp, q.timestamp == earliestLocalTimestamp:
			q.result.Offset = int64(bounds[i].Start)
		case q.timestamp == latestTieredTimestamp: // there is no tiered storage
		case delay > 0:
			q.result.ErrorCode = codeRequestTimedOut
		default:
			search := timeSearch{conn: c, offsetQuery: q, start: bounds[i].Start, end: bounds[i].End}
			search.limitBytes = min(maxTimeScanBytes, maxRequestScanBytes/scans)
			search.run(ctx)
		}
		if q.result.Offset >= 0 {
			q.result.LeaderEpoch = q.leaderEpoch
		}
	}
	if scans > 0 {
		response.ThrottleMillis = deliveryThrottleMillis(c.session.ChargeDelivery(0))
	}
	return response, ctx.Err()
}

// resolveOffsetQueries adds all partitions of req to response, and returns the partitions that have no error yet.
func (c *conn) resolveOffsetQueries(
	req *kmsg.ListOffsetsRequest, response *kmsg.ListOffsetsResponse,
) (queries []offsetQuery, err error) {
	count := len(req.Topics)
	for i := range req.Topics {
		count += len(req.Topics[i].Partitions)
	}
	if err := checkReadPartitions(kmsg.ListOffsets, count); err != nil {
		return nil, err
	}
	occurrences := make(map[topicPartition]int)
	for _, topic := range req.Topics {
		for _, wanted := range topic.Partitions {
			occurrences[topicPartition{topic.Topic, wanted.Partition}]++
		}
	}
	resolver := topicResolver{conn: c}
	for _, topic := range req.Topics {
		stream, topicCode := resolver.streamToRead(topic.Topic)
		results := make([]kmsg.ListOffsetsResponseTopicPartition, len(topic.Partitions))
		response.Topics = append(response.Topics,
			kmsg.ListOffsetsResponseTopic{Topic: topic.Topic, Partitions: results})
		for i, wanted := range topic.Partitions {
			result := &results[i]
			result.Partition, result.Timestamp, result.Offset, result.LeaderEpoch = wanted.Partition, -1, -1, -1
			firstVersion, isSpecial := listOffsetsVersionOf[wanted.Timestamp]
			var found *shard.Shard
			var epoch int32
			switch {
			case topicCode == codeTopicAuthorizationFailed:
				result.ErrorCode = topicCode
			case occurrences[topicPartition{topic.Topic, wanted.Partition}] > 1:
				result.ErrorCode = codeInvalidRequest
			case wanted.Timestamp < 0 && (!isSpecial || req.Version < firstVersion):
				result.ErrorCode = codeUnsupportedVersion
			case stream == nil:
				result.ErrorCode = topicCode
			default:
				found, epoch, result.ErrorCode = resolver.shardToRead(stream, wanted.Partition, wanted.CurrentLeaderEpoch)
			}
			if found != nil {
				queries = append(queries, offsetQuery{wanted.Timestamp, found, epoch, result})
			}
		}
	}
	return queries, nil
}

// A timeSearch finds a record of one partition by its timestamp. The result is exact if the partition has at most
// limitBytes.
type timeSearch struct {
	conn *conn
	offsetQuery
	start, end record.Offset
	limitBytes int
}

// run sets the query's result.
func (s *timeSearch) run(ctx context.Context) {
	if s.start == s.end {
		return
	}
	contents, err := inspect.Contents(ctx, s.shard)
	if err == nil {
		isComplete := contents.Bytes <= int64(s.limitBytes)
		switch {
		case s.timestamp != maxTimestamp:
			err = s.findFirst(ctx, isComplete)
		case isComplete:
			err = s.findLargest(ctx, s.start, true)
		default:
			// Half of the limit leaves a margin for records that are larger than the mean.
			newest := float64(contents.RecordCount) * float64(s.limitBytes/2) / float64(contents.Bytes)
			err = s.findLargest(ctx, s.end-min(record.Offset(newest)+1, s.end-s.start), false)
		}
	}
	if err != nil {
		s.result.Timestamp, s.result.Offset = -1, -1
		s.result.ErrorCode = readErrorCode(s.shard, err)
		if s.result.ErrorCode == codeOffsetOutOfRange {
			s.result.ErrorCode = codeNotLeaderOrFollower // the next leader of an in-memory shard has other offsets
		}
	}
}

// findFirst finds the first record whose timestamp is at least s.timestamp. In a large partition, it starts with
// the first record that was appended at that time, which skips only records whose timestamp is later than their
// append time.
// If it reaches the limit, the result is the last scanned record, so that a consumer misses no later match.
func (s *timeSearch) findFirst(ctx context.Context, isComplete bool) error {
	from := s.start
	if !isComplete {
		appended, ok, err := inspect.OffsetForTime(ctx, s.shard, min(s.timestamp, math.MaxInt64/1000)*1000)
		if err != nil || !ok {
			return err
		}
		from = max(from, appended)
	}
	reachedEnd, err := s.scan(ctx, from, isComplete, func(offset record.Offset, millis int64) bool {
		s.result.Offset, s.result.Timestamp = int64(offset), millis
		return millis < s.timestamp
	})
	if reachedEnd {
		s.result.Offset, s.result.Timestamp = -1, -1
	}
	return err
}

// findLargest finds the first record with the largest timestamp, at or after from.
func (s *timeSearch) findLargest(ctx context.Context, from record.Offset, isComplete bool) error {
	_, err := s.scan(ctx, from, isComplete, func(offset record.Offset, millis int64) bool {
		if millis > s.result.Timestamp {
			s.result.Offset, s.result.Timestamp = int64(offset), millis
		}
		return true
	})
	return err
}

// scan passes the offset and timestamp of each record in [from, s.end) to visit, until visit returns false. Unless
// isComplete is set, it also stops after s.limitBytes. It charges the records to the tenant's delivery quota.
func (s *timeSearch) scan(
	ctx context.Context, from record.Offset, isComplete bool, visit func(offset record.Offset, millis int64) bool,
) (reachedEnd bool, err error) {
	for scannedBytes := 0; from < s.end; {
		if !isComplete && scannedBytes >= s.limitBytes {
			return false, nil
		}
		pageBytes, loadedBytes, wantsMore := 0, 0, true
		err := s.withPage(ctx, from, func(page []model.Record, next record.Offset) {
			from = next
			for i := range page {
				pageBytes += record.LengthPrefixBytes + len(page[i].Payload)
				loadedBytes += page[i].LoadedBytes
				wantsMore = wantsMore && visit(page[i].Offset, recordMillis(&page[i]))
			}
		})
		if cursor, ok := errors.AsType[*fanout.CursorError](err); ok && cursor.Available > from {
			from = cursor.Available // retention has deleted the records during the scan
			continue
		}
		// ChargeRead limits how far a scan can exceed the quota, so that one search cannot stop all of the tenant's
		// consumers for long.
		s.conn.server.service.ChargeRead(s.conn.session.Tenant, max(pageBytes, loadedBytes))
		if err == nil && pageBytes == 0 {
			err = model.ErrNotLeader // this replica has rolled back since the end was confirmed
		}
		if err != nil || !wantsMore {
			return false, err
		}
		scannedBytes += pageBytes
	}
	return true, nil
}

// withPage reads the page of records at from and passes it to use. The budget for disk reads limits the pages in
// memory.
func (s *timeSearch) withPage(
	ctx context.Context, from record.Offset, use func(page []model.Record, next record.Offset),
) error {
	reads := s.conn.shares.PageReads
	if err := reads.Reserve(ctx, 1); err != nil {
		return err
	}
	defer reads.Release(1)
	page, next, err := inspect.Read(ctx, s.shard, from, s.end, logread.MaxPageRecords, min(scanPageBytes, s.limitBytes))
	if err == nil {
		use(page, next)
	}
	return err
}

// recordMillis returns the timestamp that Kafka consumers see for r, in Unix milliseconds.
func recordMillis(r *model.Record) int64 {
	if r.HasAttributes {
		if meta := record.MetaOf(r.Payload); meta.HasTimestamp {
			return meta.TimestampMillis
		}
	}
	return r.AppendMicros / 1000
}
