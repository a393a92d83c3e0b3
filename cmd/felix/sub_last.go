package main

import (
	"context"
	"errors"

	"felix/client"
)

// findLastRecords returns the offset at which --last starts in each selected shard, or nil without that flag. An offset
// may be below the oldest retained record.
func (o subOptions) findLastRecords(ctx context.Context, c *client.Client) (map[uint32]client.Offset, error) {
	if o.lastRecordsPerShard == 0 {
		return nil, nil
	}
	offsets, err := o.fetchEndOffsets(ctx, c)
	if err != nil {
		return nil, err
	}
	for shard, end := range offsets {
		offsets[shard], err = o.findLastRecordsOfShard(ctx, c, shard, end)
		if err != nil {
			return nil, err
		}
	}
	return offsets, nil
}

// findLastRecordsOfShard counts records backward from end, because compaction and transactions leave gaps.
// The counted range doubles after too few records and halves after too many, so a long gap takes few requests.
func (o subOptions) findLastRecordsOfShard(
	ctx context.Context, c *client.Client, shard uint32, end client.Offset,
) (client.Offset, error) {
	var oldest client.Offset
	missing := o.lastRecordsPerShard
	for width := client.Offset(missing); missing > 0 && end > oldest; {
		from := end - min(width, end-oldest)
		count, err := o.countRecords(ctx, c, shard, from, end, missing)
		cursor, isOutOfRange := errors.AsType[*client.CursorError](err)
		switch {
		case errors.Is(err, client.ErrInvalid): // an in-memory stream has neither pages nor compaction
			return from, nil
		case isOutOfRange && cursor.Available > from:
			oldest = cursor.Available
		case err != nil:
			return 0, err
		case count > missing:
			width = (end - from) / 2
		default:
			missing -= count
			width = 2 * (end - from)
			end = from
		}
	}
	return end, nil
}

// countRecords counts the records of a shard in [from, to). It stops when it has found more than limit.
func (o subOptions) countRecords(
	ctx context.Context, c *client.Client, shard uint32, from, to client.Offset, limit int,
) (count int, err error) {
	for from < to && count <= limit {
		page, err := c.ReadPage(ctx, o.stream, shard, from, client.ReadOptions{To: to, MaxRecords: limit - count + 1})
		if err != nil || page.Next <= from {
			return count, err
		}
		count += len(page.Records)
		from = page.Next
	}
	return count, nil
}
