package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/impact"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/base/model"
	"felix/broker/internal/base/parallel"
	"felix/broker/internal/catalog"
	"felix/broker/internal/service"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rest"
	"felix/core/pace"
	"felix/fanout"
	"felix/wal"
	"felix/wal/record"
)

func (s *Server) listStreams(r *web.Request, _ rest.None) (api.List[api.Stream], error) {
	return listWithStats(r, s.config.Catalog.Streams.List, func(ctx context.Context, stream *shard.Stream) api.Stream {
		response := s.streamWithStatsJSON(ctx, stream)
		response.ShardContents = nil
		return response
	})
}

// listWithStats is web.ListPage for streams or caches, whose descriptions need requests to their leaders.
func listWithStats[J any](
	r *web.Request,
	list func(tenant, namespace string, p catalog.Page) ([]*shard.Stream, string, error),
	describe func(context.Context, *shard.Stream) J,
) (api.List[J], error) {
	ctx, cancel := context.WithTimeout(r.Context(), storageStatsTimeout)
	defer cancel()
	return web.ListPage(r, func(p catalog.Page) ([]J, string, error) {
		streams, next, err := list(r.PathValue("tenant"), r.PathValue("namespace"), p)
		items := make([]J, len(streams))
		parallel.ForEach(len(streams), maxConcurrentDescriptions, func(i int) { items[i] = describe(ctx, streams[i]) })
		return items, next, err
	}, func(item J) J { return item })
}

func (s *Server) createStream(r *web.Request, body api.StreamRequest) (api.Stream, error) {
	config, err := parseStreamConfig(&body)
	if err != nil {
		return api.Stream{}, web.Invalidf("%v", err)
	}
	if err := s.config.Node.CheckReplicationFactor(body.ReplicationFactor); err != nil {
		return api.Stream{}, err
	}
	config.Tenant, config.Namespace = r.PathValue("tenant"), r.PathValue("namespace")
	stream, created, err := s.config.Catalog.CreateStream(r.Context(), config)
	if err != nil {
		return api.Stream{}, err
	}
	r.SetCreated(created)
	return s.streamJSON(stream), nil
}

func (s *Server) getStream(r *web.Request, _ rest.None) (api.Stream, error) {
	stream, err := r.FindStream()
	if err != nil {
		return api.Stream{}, err
	}
	ctx, cancel := context.WithTimeout(r.Context(), storageStatsTimeout)
	defer cancel()
	r.Writer.Header().Set(incarnationHeader, web.FormatIncarnation(stream))
	return s.streamWithStatsJSON(ctx, stream), nil
}

func (s *Server) patchStream(r *web.Request, body api.StreamRequest) (api.Stream, error) {
	tenant, namespace, name := r.PathValue("tenant"), r.PathValue("namespace"), r.PathValue("stream")
	if err := s.config.Node.CheckReplicationFactor(body.ReplicationFactor); err != nil {
		return api.Stream{}, err
	}
	current, err := r.FindStream()
	if err != nil {
		return api.Stream{}, err
	}
	patch, err := parseStreamPatch(&body, current)
	if err != nil {
		return api.Stream{}, err
	}
	patch.Target = current
	if err := s.reviewPatch(r, patch); err != nil {
		return api.Stream{}, err
	}
	stream, err := s.config.Catalog.Streams.Patch(r.Context(), tenant, namespace, name, patch)
	if err == nil && patch.Shards != nil {
		err = s.config.Service.ExtendGroups(r.Context(), stream, "")
	}
	if err != nil {
		return api.Stream{}, err
	}
	return s.streamJSON(stream), nil
}

func (s *Server) deleteStream(r *web.Request, _ rest.None) (rest.None, error) {
	stream, err := r.FindStream()
	if err == nil {
		err = s.reviewRemoval(r, stream)
	}
	if err != nil {
		return nil, err
	}
	return nil, s.config.Catalog.DeleteTopic(r.Context(), stream)
}

func (s *Server) trimStream(r *web.Request, body api.TrimRequest) (api.Stream, error) {
	stream, err := r.FindStream()
	if err != nil {
		return api.Stream{}, err
	}
	below := record.Offset(math.MaxUint64)
	micros := int64(shard.AnyTime)
	shards := stream.Shards()
	switch {
	case body.BeforeOffset != nil && body.BeforeTime == nil && !body.All:
		below = record.Offset(*body.BeforeOffset)
	case body.BeforeTime != nil && body.BeforeOffset == nil && !body.All:
		micros = body.BeforeTime.UnixMicro()
	case !body.All || body.BeforeOffset != nil || body.BeforeTime != nil:
		return api.Stream{}, web.Invalidf("specify exactly one of before_offset, before_time and all")
	}
	if body.Shard != nil {
		if int(*body.Shard) >= len(shards) {
			return api.Stream{}, web.Invalidf("shard is %d; give a number from 0 to %d", *body.Shard, len(shards)-1)
		}
		shards = shards[*body.Shard : *body.Shard+1]
	}
	ctx, cancel := context.WithTimeout(r.Context(), shardRequestTimeout)
	defer cancel()
	if !stream.Config.Durable {
		// An in-memory shard has no quorum of its own, so use the catalog's quorum to check that
		// this broker is not partitioned from the cluster.
		if err := s.config.Catalog.RequireQuorum(ctx); err != nil {
			return api.Stream{}, err
		}
	}
	if stream.Config.Durable && s.hasTransactions() {
		if err := awaitTransactionsBeforeTrim(ctx, shards, below, micros); err != nil {
			return api.Stream{}, err
		}
	}
	if body.BeforeOffset != nil {
		if err := checkTrimOffset(ctx, shards, below); err != nil {
			return api.Stream{}, err
		}
	}
	ends := slices.Repeat([]record.Offset{below}, len(shards))
	count := func(ctx context.Context, t *impact.Tally) (err error) {
		t.Identify(stream.ID, stream.Incarnation())
		ends, err = t.AddTrim(ctx, shards, below, micros)
		return err
	}
	if err := review(r, s.config.Health, count); err != nil {
		return api.Stream{}, err
	}
	for i, shard := range shards {
		if err := trimShard(ctx, shard, ends[i], micros); err != nil {
			// A trim that timed out or lost its leader may still take effect.
			progress := fmt.Sprintf("%d of %d shards were trimmed, and shard %d may have been",
				i, len(shards), shard.Index())
			return api.Stream{}, &service.PartialError{Progress: progress, Cause: err}
		}
	}
	return s.streamWithStatsJSON(ctx, stream), nil
}

// A trim checks for the end of open transactions at trimRetryInterval, at most maxTrimRetries times.
const trimRetryInterval, maxTrimRetries = 50 * time.Millisecond, 40

// awaitTransactionsBeforeTrim waits until no transaction protects records that a trim should delete. A shard keeps those
// records, so the trim would otherwise succeed without deleting them. It does not wait for later transactions.
func awaitTransactionsBeforeTrim(ctx context.Context, shards []*shard.Shard, below record.Offset, micros int64) error {
	ends := make([]record.Offset, len(shards))
	for i, sh := range shards {
		end, err := trimEnd(ctx, sh, below, micros)
		if err != nil {
			return err
		}
		ends[i] = end
	}
	retries := 0
	for i, sh := range shards {
		for {
			stable, err := inspect.End(ctx, sh)
			if err != nil {
				return err
			}
			if stable >= ends[i] {
				break
			}
			retries++
			if retries > maxTrimRetries || !pace.Sleep(ctx, trimRetryInterval) {
				return fmt.Errorf("%w: the oldest open transaction of shard %d protects the records from offset %d on, "+
					"and nothing was deleted; wait for it, or find it with `felix transaction ls` and abort it",
					catalog.ErrInvalid, sh.Index(), stable)
			}
		}
	}
	return nil
}

// trimEnd returns an upper bound of the offsets that a trim should delete, including those of open transactions.
func trimEnd(ctx context.Context, sh *shard.Shard, below record.Offset, micros int64) (record.Offset, error) {
	if micros != shard.AnyTime {
		if first, isFound, err := inspect.OffsetForTime(ctx, sh, micros); err != nil || isFound {
			return first, err
		}
	}
	contents, err := inspect.Contents(ctx, sh)
	return min(below, contents.End), err
}

// checkTrimOffset rejects an offset beyond the end of any of the shards, so that a mistyped offset deletes nothing.
func checkTrimOffset(ctx context.Context, shards []*shard.Shard, offset record.Offset) error {
	for _, sh := range shards {
		end, err := inspect.End(ctx, sh)
		if err != nil {
			return err
		}
		if offset > end {
			return fmt.Errorf("%w: offset %d is beyond the end of shard %d, whose next offset "+
				"or oldest open transaction is at %d; give a lower offset, select another shard, or clear the stream",
				catalog.ErrInvalid, offset, sh.Index(), end)
		}
	}
	return nil
}

// trimShard deletes the oldest records of a shard. In a cluster, it first confirms the shard's
// leader with a quorum. Otherwise a partitioned leader could find nothing to delete and report
// success while its successor has records.
func trimShard(ctx context.Context, shard *shard.Shard, beforeOffset record.Offset, beforeMicros int64) error {
	if err := inspect.ConfirmLeader(ctx, shard); err != nil {
		return err
	}
	return shard.TrimOffCore(ctx, beforeOffset, beforeMicros)
}

// parseStreamConfig converts a create request to a stream configuration. The error lists every
// invalid field.
func parseStreamConfig(b *api.StreamRequest) (model.StreamConfig, error) {
	c := model.StreamConfig{Name: b.Stream, Shards: 1}
	var problems []string
	reject := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
	if b.Shards != nil {
		c.Shards = *b.Shards
		if c.Shards < 1 || c.Shards > model.MaxShards {
			reject("shards is %d; give a number from 1 to %d", c.Shards, model.MaxShards)
		}
	}
	c.Durable = b.Durable == nil || *b.Durable
	c.HasOnSlow, c.HasFsyncMode = b.OnSlow != nil, b.FsyncMode != nil
	var settings model.Settings
	mergeSettings(&settings, b, c.Durable, reject)
	c.SetSettings(settings)
	if b.Region != nil {
		c.Region = *b.Region
	}
	parseEnum(reject, "kind", b.Kind, model.ParseKind, &c.Kind, "Stream or Queue")
	parseEnum(reject, "routing", b.Routing, record.ParseRouting, &c.Routing, "modulo or jump_hash")
	if len(problems) > 0 {
		return c, errors.New(strings.Join(problems, "; "))
	}
	return c, nil
}

// parseStreamPatch converts a PATCH request to a catalog patch. The request may include an
// immutable field only with its current value.
func parseStreamPatch(b *api.StreamRequest, current *shard.Stream) (catalog.Patch, error) {
	existing := &current.Config
	err := cmp.Or(
		checkUnchanged("stream", optionalStreamName(b), existing.Name),
		checkUnchanged("kind", b.Kind, existing.Kind.String()),
		checkUnchanged("durable", b.Durable, existing.Durable),
		checkUnchanged("region", b.Region, existing.Region),
		checkUnchanged("routing", b.Routing, existing.Routing.String()),
	)
	update := func(settings *model.Settings) error {
		var problems []string
		reject := func(format string, args ...any) { problems = append(problems, fmt.Sprintf(format, args...)) }
		mergeSettings(settings, b, existing.Durable, reject)
		if len(problems) > 0 {
			return fmt.Errorf("%w: %s", catalog.ErrInvalid, strings.Join(problems, "; "))
		}
		return nil
	}
	// The trial run rejects an invalid request before it reaches the catalog.
	return catalog.Patch{Shards: b.Shards, Update: update}, cmp.Or(err, update(new(model.Settings)))
}

// mergeSettings copies the changeable settings that a request includes into s. It calls reject for each invalid value,
// after which s must not be used.
func mergeSettings(s *model.Settings, b *api.StreamRequest, durable bool, reject func(string, ...any)) {
	checkPromises(b, reject, durable)
	parseFsyncMode(b, reject, durable, &s.FsyncMode)
	if b.MaxLagSeconds != nil {
		s.MaxLag = time.Duration(*b.MaxLagSeconds) * time.Second
	}
	if b.DedupWindowSeconds != nil {
		s.DedupWindow = time.Duration(*b.DedupWindowSeconds) * time.Second
	}
	if b.LogAppendTime != nil {
		s.LogAppendTime = *b.LogAppendTime
	}
	if b.Compression != nil {
		s.Compression = model.Compression(*b.Compression)
	}
	if b.Compaction != nil {
		checkCompaction(b.Compaction, reject)
		mergeCompaction(&s.Compaction, b.Compaction)
	}
	if b.Tiering != nil {
		checkTiering(b.Tiering, reject)
		before := s.Tiering
		mergeTiering(&s.Tiering, b.Tiering)
		if s.Tiering != before {
			s.TopicConfig = withoutTieringValues(s.TopicConfig)
		}
	}
	parseEnum(reject, "consistency", b.Consistency, asName(model.ParseConsistency), &s.Consistency, "Leader or Quorum")
	parseEnum(reject, "delivery", b.Delivery, asName(model.ParseDelivery), &s.Delivery, "AtLeastOnce or AtMostOnce")
	parseSlowSubscriberPolicy(b, reject, durable, &s.OnSlow)
	if b.Retention != nil {
		s.Retention = parseRetention(b.Retention, reject)
	}
}

// asName adapts the parser of an enum to a field that holds the name of the value.
func asName[T fmt.Stringer](parse func(string) (T, bool)) func(string) (string, bool) {
	return func(name string) (string, bool) {
		value, ok := parse(name)
		return value.String(), ok
	}
}

// optionalStreamName returns the stream name in the request, or nil if the request has none.
func optionalStreamName(b *api.StreamRequest) *string {
	if b.Stream == "" {
		return nil
	}
	return &b.Stream
}

// checkUnchanged returns a conflict error if a request sets an immutable field to a different
// value.
func checkUnchanged[T comparable](field string, given *T, current T) error {
	if given == nil || *given == current {
		return nil
	}
	return &catalog.ConflictError{Object: "the stream", Field: field, Existing: fmt.Sprint(current),
		Requested: fmt.Sprint(*given)}
}

// parseEnum parses an optional enum value from a request and stores it in *field. It does nothing
// if the value is absent (nil), and calls reject if the value is invalid.
func parseEnum[T any](
	reject func(string, ...any), name string, given *string,
	parseValue func(string) (T, bool), field *T, validValues string,
) {
	if given == nil {
		return
	}
	value, ok := parseValue(*given)
	if !ok {
		reject("%s is %q; give %s", name, *given, validValues)
		return
	}
	*field = value
}

// parseSlowSubscriberPolicy parses the request's slow-subscriber policy into field.
func parseSlowSubscriberPolicy(b *api.StreamRequest, reject func(string, ...any), durable bool, field *fanout.Policy) {
	if durable {
		parseEnum(reject, "on_slow", b.OnSlow, fanout.ParsePolicy, field, "catch_up, drop_new, drop_old or block")
	} else {
		parseEnum(reject, "on_slow", b.OnSlow, parseInMemorySlowPolicy, field,
			"drop_new, drop_old or block; catch_up requires a durable stream")
	}
}

const inMemoryRemedy = "leave it out, or create a durable stream or cache"

// checkPromises rejects the settings that promise replication for data that is kept in one broker's memory.
func checkPromises(b *api.StreamRequest, reject func(string, ...any), durable bool) {
	if durable {
		return
	}
	if b.Consistency != nil && *b.Consistency == model.ConsistencyQuorum.String() {
		reject("consistency is %q, but the data is in memory and has no replicas; %s", *b.Consistency, inMemoryRemedy)
	}
	if b.ReplicationFactor != nil && *b.ReplicationFactor > 1 {
		reject("replication_factor is %d, but the data is in memory and has no replicas; %s",
			*b.ReplicationFactor, inMemoryRemedy)
	}
}

// parseFsyncMode parses the request's fsync mode into field. Only a durable stream may have an
// fsync mode.
func parseFsyncMode(b *api.StreamRequest, reject func(string, ...any), durable bool, field *wal.Mode) {
	if b.FsyncMode != nil && !durable {
		reject("fsync_mode is %q, but the data is in memory; %s", *b.FsyncMode, inMemoryRemedy)
		return
	}
	parseEnum(reject, "fsync_mode", b.FsyncMode, wal.ParseMode, field, "on_commit, periodic or none")
}

// parseInMemorySlowPolicy parses a slow-subscriber policy that is valid for an in-memory stream.
func parseInMemorySlowPolicy(name string) (fanout.Policy, bool) {
	policy, ok := fanout.ParsePolicy(name)
	return policy, ok && policy != fanout.CatchUp
}

// The largest retention limits. They keep sums and conversions from overflowing.
const (
	maxRetentionSeconds = 100 * 365 * 24 * 3600
	maxRetentionBytes   = 1 << 50
)

// parseRetention validates and converts retention limits. Zero is rejected because it could mean
// either "keep nothing" or "keep everything".
func parseRetention(r *api.RetentionRequest, reject func(string, ...any)) (retention model.Retention) {
	if r.MaxAgeSeconds != nil {
		const limit = maxRetentionSeconds
		if n := *r.MaxAgeSeconds; n == 0 || n > limit {
			reject("retention.max_age_seconds is %d; give a number from 1 to %d, "+
				"or leave it out for the broker's setting", n, limit)
		} else {
			retention.MaxAge = time.Duration(n) * time.Second
		}
	}
	if r.MaxSizeBytes != nil {
		const limit = maxRetentionBytes
		if n := *r.MaxSizeBytes; n == 0 || n > limit {
			reject("retention.max_size_bytes is %d; give a number from 1 to %d, "+
				"or leave it out for the broker's setting", n, limit)
		} else {
			retention.MaxSizeBytes = int64(n)
		}
	}
	if r.UnlimitedAge && r.MaxAgeSeconds != nil || r.UnlimitedSize && r.MaxSizeBytes != nil {
		reject("retention sets a limit and also declares it unlimited; give only one of the two")
	}
	if r.UnlimitedAge {
		retention.MaxAge = model.UnlimitedAge
	}
	if r.UnlimitedSize {
		retention.MaxSizeBytes = model.UnlimitedSize
	}
	retention.SettledGroups = strings.Join(r.SettledByGroups, ",")
	return retention
}

func (s *Server) streamJSON(stream *shard.Stream) api.Stream {
	c, settings := stream.Config, stream.Settings()
	response := api.Stream{
		Stream:            c.Name,
		Kind:              c.Kind.String(),
		Shards:            stream.ShardCount(),
		ReplicationFactor: s.config.Node.ReplicationFactorOf(stream),
		Consistency:       cmp.Or(settings.Consistency, c.Consistency.String()),
		Delivery:          cmp.Or(settings.Delivery, c.Delivery.String()),
		Durable:           c.Durable,
		Region:            c.Region,
		OnSlow:            settings.OnSlow.String(),
		MaxLagSeconds:     uint32(settings.MaxLag / time.Second),
	}
	if c.Routing != record.RoutingModulo {
		response.Routing = c.Routing.String()
	}
	response.DedupWindowSeconds = uint32(settings.DedupWindow / time.Second)
	response.Compression = string(settings.Compression)
	response.Compaction = compactionJSON(settings.Compaction)
	response.Tiering = tieringJSON(settings.Tiering)
	response.MaxMessageBytes = settings.MaxMessageBytes
	response.LogAppendTime = settings.LogAppendTime
	response.TopicConfig = settings.TopicConfig.Lines()
	response.ShedFrames, response.ShedRecords = stream.ShedTotals()
	if c.Durable {
		response.FsyncMode = settings.FsyncMode.String()
	}
	if r := settings.Retention; r != (model.Retention{}) {
		limits := r.Effective(model.Retention{})
		response.Retention = &api.Retention{
			MaxAgeSeconds: uint64(limits.MaxAge / time.Second),
			MaxSizeBytes:  uint64(limits.MaxBytes),
			UnlimitedAge:  r.MaxAge == model.UnlimitedAge,
			UnlimitedSize: r.MaxSizeBytes == model.UnlimitedSize,
		}
		if r.SettledGroups != "" {
			response.Retention.SettledByGroups = strings.Split(r.SettledGroups, ",")
		}
	}
	return response
}

// maxConcurrentDescriptions limits the streams of a list whose leaders are queried at a time.
const maxConcurrentDescriptions = 16

// storageStatsTimeout limits how long a request waits for the event loops to report the contents of
// streams and caches.
const storageStatsTimeout = 2 * time.Second

// shardRequestTimeout limits a trim or a consumer group request. Shards that were changed before the
// timeout stay changed.
const shardRequestTimeout = 8 * time.Second

// streamWithStatsJSON describes a stream, including its contents if they can be collected before
// ctx ends.
func (s *Server) streamWithStatsJSON(ctx context.Context, stream *shard.Stream) api.Stream {
	response := s.streamJSON(stream)
	contents, err := inspect.StreamContents(ctx, stream)
	if err != nil {
		return response
	}
	for i, c := range contents {
		h := api.StreamContents{Records: c.RecordCount, Bytes: c.Bytes, FirstOffset: uint64(c.Start), NextOffset: uint64(c.End)}
		h.SavedBytes = c.SavedBytes
		if c.FirstTimeMicros != 0 {
			h.FirstTime = time.UnixMicro(c.FirstTimeMicros).UTC()
		}
		if c.LastTimeMicros != 0 {
			h.LastTime = time.UnixMicro(c.LastTimeMicros).UTC()
		}
		if err := excludeFinalGap(ctx, stream.Shards()[i], &h); err != nil {
			return s.streamJSON(stream)
		}
		response.ShardContents = append(response.ShardContents, h)
	}
	response.Contents = sumContents(response.ShardContents)
	if err := s.addLastStableOffsets(ctx, stream, response.ShardContents); err != nil {
		return s.streamJSON(stream)
	}
	if stream.Compaction().IsEnabled() {
		if err := addCompactionProgress(ctx, stream, &response); err != nil {
			return s.streamJSON(stream)
		}
	}
	if stream.Tiering().IsUsed() {
		if err := addTieredBytes(ctx, stream, &response); err != nil {
			return s.streamJSON(stream)
		}
	}
	return response
}

// excludeFinalGap makes the contents of a shard that ends with skipped offsets describe the records before them.
func excludeFinalGap(ctx context.Context, s *shard.Shard, c *api.StreamContents) error {
	start, end := record.Offset(c.FirstOffset), record.Offset(c.NextOffset)
	if start == end || !s.Stream().MayEndWithGap(end) {
		return nil
	}
	last, stop, err := inspect.NewestRange(ctx, s, start, end, 1)
	if err != nil {
		return err
	}
	if last == stop {
		c.FirstOffset, c.FirstTime, c.LastTime = c.NextOffset, time.Time{}, time.Time{}
		return nil
	}
	if last != end-1 {
		c.LastOffset, c.LastTime = new(uint64(last)), inspect.FirstAppendTime(ctx, s, last, stop)
	}
	return nil
}

// sumContents returns the contents of a stream with the given shards.
func sumContents(shards []api.StreamContents) *api.StreamContents {
	var all api.StreamContents
	var records, lastOffset uint64
	var bytes, savedBytes int64
	isEmpty := true
	for _, c := range shards {
		records, bytes, savedBytes = records+c.Records, bytes+c.Bytes, savedBytes+c.SavedBytes
		if isEmpty {
			all = c
		}
		// Open and aborted transactions have only bytes.
		if c.Records == 0 && (c.Bytes == 0 || c.FirstOffset == c.NextOffset) {
			continue
		}
		isEmpty = false
		all.FirstOffset = min(all.FirstOffset, c.FirstOffset)
		all.NextOffset = max(all.NextOffset, c.NextOffset)
		lastOffset = max(lastOffset, *cmp.Or(c.LastOffset, new(c.NextOffset-1)))
		if c.FirstTime.Before(all.FirstTime) {
			all.FirstTime = c.FirstTime
		}
		if c.LastTime.After(all.LastTime) {
			all.LastTime = c.LastTime
		}
	}
	all.Records, all.Bytes, all.SavedBytes, all.LastOffset = records, bytes, savedBytes, nil
	if !isEmpty && lastOffset != all.NextOffset-1 {
		all.LastOffset = &lastOffset
	}
	return &all
}

// hasTransactions reports whether the cluster has ever used transactions.
func (s *Server) hasTransactions() bool {
	c := s.config.Service.Transactions
	return c != nil && c.IsInUse()
}

// addLastStableOffsets completes the contents of the shards that have an open transaction.
func (s *Server) addLastStableOffsets(ctx context.Context, stream *shard.Stream, contents []api.StreamContents) error {
	if !s.hasTransactions() {
		return nil
	}
	for i := range contents {
		c := &contents[i]
		if c.Records == c.NextOffset-c.FirstOffset { // the count omits the offsets that readers have to wait for
			continue
		}
		end, err := inspect.StableEnd(ctx, stream.Shards()[i], record.Offset(c.NextOffset))
		if err != nil {
			return err
		}
		if uint64(end) < c.NextOffset {
			c.LastStableOffset = new(uint64(end))
		}
	}
	return nil
}

// addCompactionProgress completes the contents of a compacted stream.
func addCompactionProgress(ctx context.Context, stream *shard.Stream, response *api.Stream) error {
	for i := range response.ShardContents {
		progress, err := inspect.Compaction(ctx, stream.Shards()[i])
		if err != nil {
			return err
		}
		for _, c := range []*api.StreamContents{&response.ShardContents[i], response.Contents} {
			c.UncompactedBytes += progress.UncompactedBytes
			if progress.LastPass().After(c.LastCompaction) {
				c.LastCompaction = progress.LastPass()
			}
		}
	}
	return nil
}

// incarnationHeader is the response header that has the value for the query parameter "incarnation".
const incarnationHeader = "Felix-Incarnation"
