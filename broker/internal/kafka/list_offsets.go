package kafka

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/base/model"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/logread"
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
	// maxRequestScanBytes limits the records and index entries that the searches of one request examine. A search
	// normally reads one batch. At the limit, the remaining searches fail with REQUEST_TIMED_OUT, which clients retry.
	maxRequestScanBytes = 256 << 20
	// maxScanQuotaWait is how long a request with searches waits for the tenant's delivery quota. The searches
	// then fail with REQUEST_TIMED_OUT.
	maxScanQuotaWait = 5 * time.Second
)

// An offsetAPI serves ListOffsets and OffsetForLeaderEpoch.
type offsetAPI struct {
	client   *connection.Client
	topology *metadata.Topology
}

// An offsetQuery is a partition of a ListOffsets request that this broker must look up.
type offsetQuery struct {
	timestamp   int64
	shard       *shard.Shard
	leaderEpoch int32
	result      *kmsg.ListOffsetsResponseTopicPartition
	start, end  record.Offset // the range of a search by time
}

func (q *offsetQuery) needsScan() bool { return q.timestamp >= 0 || q.timestamp == maxTimestamp }

// listOffsets responds only for partitions whose leader a quorum has confirmed. A deposed leader could
// otherwise send a consumer back to an old end offset.
func (a *offsetAPI) listOffsets(ctx context.Context, req *kmsg.ListOffsetsRequest) (*kmsg.ListOffsetsResponse, error) {
	response := kmsg.NewPtrListOffsetsResponse()
	queries, err := a.resolveOffsetQueries(req, response)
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
		delay, err = a.client.AwaitDeliveryQuota(ctx, maxScanQuotaWait)
		if err != nil {
			return nil, err
		}
	}
	bounds, err := logread.ConfirmedBoundsOffCore(ctx, shards)
	if err != nil {
		return nil, err
	}
	searcher := timeSearcher{client: a.client}
	for i, q := range queries {
		end := bounds[i].End
		if req.IsolationLevel == readCommitted {
			end = bounds[i].StableEnd
		}
		switch {
		case bounds[i].Err != nil:
			q.result.ErrorCode = readErrorCode(q.shard, bounds[i].Err)
		case q.timestamp == latestTimestamp:
			q.result.Offset = int64(end)
		case q.timestamp == earliestTimestamp:
			q.result.Offset = int64(bounds[i].Start)
		case q.timestamp == earliestLocalTimestamp:
			q.result.Offset = int64(max(bounds[i].Start, q.shard.Log().RemoteEnd()))
		case q.timestamp == latestTieredTimestamp:
			q.result.Offset = lastTieredOffset(q.shard)
		case delay > 0:
			q.result.ErrorCode = codes.RequestTimedOut
		default:
			q.start, q.end = bounds[i].Start, end
			searcher.pending = append(searcher.pending, q)
		}
	}
	_ = logread.AwaitTier(ctx, func() error { return searcher.searchPending(ctx) }) // the results have the errors
	for _, q := range queries {
		if q.result.Offset >= 0 {
			q.result.LeaderEpoch = q.leaderEpoch
		}
	}
	if scans > 0 {
		response.ThrottleMillis = connection.DeliveryThrottleMillis(a.client.Session.ChargeDelivery(0))
	}
	return response, ctx.Err()
}

// lastTieredOffset returns the highest offset that the object store has, or -1.
func lastTieredOffset(s *shard.Shard) int64 {
	if !s.Stream().Config.Durable {
		return -1
	}
	if bounds := s.Log().HistoryBounds(); bounds.IsTiered && bounds.Start < bounds.End {
		return int64(bounds.End) - 1
	}
	return -1
}

// resolveOffsetQueries adds all partitions of req to response, and returns the partitions that have no error yet.
func (a *offsetAPI) resolveOffsetQueries(
	req *kmsg.ListOffsetsRequest, response *kmsg.ListOffsetsResponse,
) (queries []offsetQuery, err error) {
	count := len(req.Topics)
	for i := range req.Topics {
		count += len(req.Topics[i].Partitions)
	}
	if err := connection.CheckReadPartitions(kmsg.ListOffsets, count); err != nil {
		return nil, err
	}
	occurrences := make(map[topicPartition]int)
	for _, topic := range req.Topics {
		for _, wanted := range topic.Partitions {
			occurrences[topicPartition{topic.Topic, wanted.Partition}]++
		}
	}
	resolver := metadata.Resolver{Client: a.client}
	for _, topic := range req.Topics {
		stream, topicCode := resolver.StreamToRead(&offsetsRequirement, topic.Topic)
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
			case topicCode == codes.TopicAuthorizationFailed:
				result.ErrorCode = topicCode
			case occurrences[topicPartition{topic.Topic, wanted.Partition}] > 1:
				result.ErrorCode = codes.InvalidRequest
			case wanted.Timestamp < 0 && (!isSpecial || req.Version < firstVersion):
				result.ErrorCode = codes.UnsupportedVersion
			case stream == nil:
				result.ErrorCode = topicCode
			default:
				found, epoch, result.ErrorCode = resolver.ShardToRead(a.topology, stream,
					wanted.Partition, wanted.CurrentLeaderEpoch)
			}
			if found != nil {
				queries = append(queries, offsetQuery{timestamp: wanted.Timestamp, shard: found, leaderEpoch: epoch, result: result})
			}
		}
	}
	return queries, nil
}

var errScanLimit = errors.New("the request has reached the limit for searches by time")

// A timeSearcher runs the searches by timestamp of one request.
type timeSearcher struct {
	client       *connection.Client
	pending      []offsetQuery
	scannedBytes int
}

func (s *timeSearcher) isExhausted() bool { return s.scannedBytes >= maxRequestScanBytes }

// searchPending sets the results of the pending queries. Those that need the object store stay pending, so their requests
// run in parallel. The error is that of the first such query. It blocks on the disk.
func (s *timeSearcher) searchPending(ctx context.Context) (firstMiss error) {
	queries := s.pending
	s.pending = nil
	for _, q := range queries {
		match, err := s.find(ctx, q)
		q.setMatch(match, err)
		if errors.Is(err, model.ErrTierUnavailable) {
			s.pending = append(s.pending, q)
			firstMiss = cmp.Or(firstMiss, err)
		}
	}
	return firstMiss
}

// setMatch stores the result of a search.
func (q *offsetQuery) setMatch(match *logread.TimestampMatch, err error) {
	q.result.ErrorCode = codes.None
	switch {
	case errors.Is(err, errScanLimit), errors.Is(err, model.ErrTierUnavailable):
		q.result.ErrorCode = codes.RequestTimedOut
	case err != nil:
		q.result.ErrorCode = readErrorCode(q.shard, err)
	case match != nil:
		q.result.Offset, q.result.Timestamp = int64(match.Offset), match.Millis
	}
}

func (s *timeSearcher) find(ctx context.Context, q offsetQuery) (*logread.TimestampMatch, error) {
	if s.isExhausted() {
		return nil, errScanLimit
	}
	reads := s.client.Shares.PageReads
	if err := reads.Reserve(ctx, 1); err != nil {
		return nil, err
	}
	defer reads.Release(1)
	search := logread.TimestampSearch{Log: q.shard.Log(), Start: q.start, End: q.end}
	search.Charge = func(bytes int) error { return cmp.Or(s.charge(bytes), ctx.Err()) }
	if q.timestamp == maxTimestamp {
		return search.Largest()
	}
	return search.First(q.timestamp)
}

// charge counts bytes against the request's limit and the tenant's delivery quota. ChargeRead limits the debt, so
// that one request cannot stop all of the tenant's consumers for long.
func (s *timeSearcher) charge(bytes int) error {
	s.client.Service.ChargeRead(s.client.Session.Tenant, s.client.Session.Principal, bytes)
	s.scannedBytes += bytes
	if s.isExhausted() {
		return errScanLimit
	}
	return nil
}
