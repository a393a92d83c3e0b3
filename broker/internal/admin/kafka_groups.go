package admin

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
	"felix/wal"
	"felix/wal/record"
)

// This file adds Kafka consumer groups to the routes that read a stream's groups. reset.go moves them, and the other
// routes reject them.

// maxKafkaGroupShards limits the groups times shards in one page, as queue.List does for native groups.
const maxKafkaGroupShards = 1 << 15

func isKafkaGroup(name string) bool { return strings.HasPrefix(name, rbac.KafkaGroupPrefix) }

// kafkaGroupError returns an error that says how the request's operation is done for a Kafka group.
func kafkaGroupError(r *web.Request, name string) error {
	var remedy string
	switch {
	case r.Method == http.MethodDelete:
		remedy = "delete it with `" + health.FormatKafkaCommand(name, " --delete") + "`"
	case strings.Contains(r.Pattern, "/dead-letters"):
		remedy = "it has no dead letters; inspect it with `" + health.FormatKafkaCommand(name, " --describe") + "`"
	default:
		remedy = "a Kafka client creates and configures it, for example `kafka-console-consumer.sh --group`"
	}
	return web.Invalidf("%.300q is a Kafka consumer group; %s", name, remedy)
}

// readKafkaPage is like readPage for Kafka groups. It does not set OldestUnprocessedTime.
func (c *groupHandler) readKafkaPage(selection queue.Selection) (items []api.Group, next string, err error) {
	limit := max(min(selection.Limit, maxKafkaGroupShards/int(c.stream.ShardCount())), 1)
	selection.Limit = limit + 1 // An extra group shows whether another page follows.
	found, err := c.health.KafkaGroups(c.r.Context(), c.stream, selection)
	if err != nil {
		return nil, "", fmt.Errorf("list Kafka groups: %v: %w", err, web.ErrBusy)
	}
	if len(found) == 0 {
		return nil, "", nil
	}
	if len(found) > limit {
		found = found[:limit]
		next = found[limit-1].Name
	}
	items, _, err = c.measureKafkaGroups(found)
	return items, next, err
}

// measureKafkaGroups computes the lag and the losses of Kafka groups. It also returns the contents of the shards.
func (c *groupHandler) measureKafkaGroups(found []health.KafkaGroup) (
	items []api.Group, contents []wal.ShardContents, err error,
) {
	contents, err = inspect.StreamContents(c.r.Context(), c.stream)
	if err != nil {
		return nil, nil, err
	}
	for i := range found {
		items = append(items, c.convertKafkaGroup(&found[i], contents))
	}
	if err := c.excludeRemovedOffsets(items, contents); err != nil {
		return nil, nil, err
	}
	if err := c.excludeHiddenLosses(items, contents); err != nil {
		return nil, nil, err
	}
	for i := range items {
		for _, s := range items[i].Shards {
			items[i].Lag += s.Lag
			items[i].LostRecords += s.LostRecords
		}
	}
	return items, contents, nil
}

// excludeRemovedOffsets lowers the lag of Kafka groups by the offsets that have no readable record. It sends at
// most one request for each shard that has such offsets.
func (c *groupHandler) excludeRemovedOffsets(items []api.Group, contents []wal.ShardContents) error {
	lagging := make([][]*api.GroupShard, len(contents))
	positions := make([][]record.Offset, len(contents))
	for _, g := range items {
		for i, s := range g.Shards {
			if stored := &contents[s.Shard]; s.Lag > 0 && stored.RecordCount < uint64(stored.End-stored.Start) {
				lagging[s.Shard] = append(lagging[s.Shard], &g.Shards[i])
				positions[s.Shard] = append(positions[s.Shard], record.Offset(s.Tail-s.Lag))
			}
		}
	}
	for index, entries := range lagging {
		if len(entries) == 0 {
			continue
		}
		counts, err := inspect.CountRecordsFrom(c.r.Context(), c.stream.Shards()[index], positions[index],
			contents[index].End)
		if err != nil {
			return err
		}
		for i, s := range entries {
			s.Lag = counts[i]
		}
	}
	return nil
}

// excludeHiddenLosses lowers the losses of Kafka groups by the markers, gaps and aborted records among the trimmed
// offsets. It sends at most one request for each shard that has losses.
func (c *groupHandler) excludeHiddenLosses(items []api.Group, contents []wal.ShardContents) error {
	losing := make(map[uint32][]*api.GroupShard)
	positions := make(map[uint32][]record.Offset)
	for _, g := range items {
		for i, s := range g.Shards {
			if s.LostRecords > 0 {
				losing[s.Shard] = append(losing[s.Shard], &g.Shards[i])
				positions[s.Shard] = append(positions[s.Shard], contents[s.Shard].Start-record.Offset(s.LostRecords))
			}
		}
	}
	for index, entries := range losing {
		counts, err := inspect.CountLostFrom(c.r.Context(), c.stream.Shards()[index], positions[index],
			contents[index].Start)
		if err != nil {
			return err
		}
		for i, s := range entries {
			s.LostRecords = counts[i]
		}
	}
	return nil
}

// convertKafkaGroup computes a group's lag in each shard for which the group has committed an offset.
func (c *groupHandler) convertKafkaGroup(group *health.KafkaGroup, contents []wal.ShardContents) api.Group {
	g := api.Group{Group: group.Name, Members: group.Members, KafkaState: group.State}
	for i, stored := range contents {
		committed, ok := group.Offsets[uint32(i)]
		if !ok {
			continue
		}
		start, end := uint64(stored.Start), uint64(stored.End)
		s := api.GroupShard{Shard: uint32(i), Position: committed, Tail: end}
		s.Lag = end - min(max(committed, start), end)
		if c.stream.Config.Durable { // the offsets of an in-memory stream have gaps
			s.LostRecords = start - min(max(committed, uint64(c.stream.FirstOffset())), start)
		}
		g.Shards = append(g.Shards, s)
	}
	return g
}

// addKafkaGroups merges the selected Kafka groups into a page of native groups, whose cursor is next.
func (c *groupHandler) addKafkaGroups(page []api.Group, next string, selection queue.Selection) (
	[]api.Group, string, error,
) {
	kafkaPage, kafkaNext, err := c.readKafkaPage(selection)
	if err != nil || len(kafkaPage) == 0 {
		return page, next, err
	}
	c.estimateOldestTimes(kafkaPage)
	page = append(page, kafkaPage...)
	slices.SortFunc(page, func(a, b api.Group) int { return cmp.Compare(a.Group, b.Group) })
	// The page must end at the earlier cursor, or the next page would skip groups of that kind.
	count := slices.IndexFunc(page, func(g api.Group) bool { return g.Group == next || g.Group == kafkaNext }) + 1
	if count == 0 && len(page) <= selection.Limit {
		return page, "", nil
	}
	count = min(cmp.Or(count, len(page)), selection.Limit)
	return page[:count], page[count-1].Group, nil
}

// estimateOldestTimes takes the OldestUnprocessedTime of Kafka groups from the latest status. Reading the
// records would need a request for each group and shard.
func (c *groupHandler) estimateOldestTimes(items []api.Group) {
	status, stream := c.health.Status(c.r.Context()), c.streamName()
	lags := map[string]time.Duration{}
	for i := range status.Subscribers {
		if s := &status.Subscribers[i]; s.IsKafkaGroup() && s.StreamName == stream {
			lags[s.DisplayName] = s.Lag.Duration()
		}
	}
	for i := range items {
		if g := &items[i]; g.Lag > 0 && lags[g.Group] > 0 {
			g.OldestUnprocessedTime = status.Time.Add(-lags[g.Group])
		}
	}
}

// describeKafkaGroup returns the committed offset and the lag of a Kafka group in each shard.
func (c *groupHandler) describeKafkaGroup() (api.Group, error) {
	items, _, err := c.readKafkaPage(queue.Selection{Name: c.group, Limit: 1})
	if err != nil || len(items) == 0 {
		return api.Group{}, cmp.Or(err, c.newNotFoundError())
	}
	g := &items[0]
	for i := range g.Shards {
		s := &g.Shards[i]
		if s.Lag == 0 || c.r.Context().Err() != nil {
			continue
		}
		from, end := record.Offset(s.Position), record.Offset(s.Tail)
		// The time is zero if the record has just been trimmed, or is corrupt.
		s.OldestUnprocessedTime = inspect.FirstAppendTime(c.r.Context(), c.stream.Shards()[s.Shard], from, end)
		g.OldestUnprocessedTime = earlierTime(g.OldestUnprocessedTime, s.OldestUnprocessedTime)
	}
	return *g, nil
}
