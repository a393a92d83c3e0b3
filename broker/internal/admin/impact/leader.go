package impact

import (
	"cmp"
	"context"
	"math"
	"sort"
	"strings"
	"time"

	"felix/broker/internal/base/model"
	"felix/broker/internal/queue"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal"
	"felix/wal/record"
)

// horizon is how far ahead the effect of a lower age limit is counted.
const horizon = time.Minute

// maxScannedBytes limits the search for delayed records in one shard. Further records are assumed to be delayed.
const maxScannedBytes = 8 << 20

// everything is an offset beyond the end of every shard.
const everything = record.Offset(math.MaxUint64)

var countCall = route.Method[cut, shardLoss]{Name: "impact"}

func init() { shard.Handle(&countCall, countAtLeader) }

// A cut selects the oldest records of a shard. A record is selected if any field selects it.
type cut struct {
	Below        record.Offset `json:"below,omitzero"`
	BeforeMicros *int64        `json:"before_us,omitzero"` // the records that were appended earlier
	MaxAge       time.Duration `json:"max_age_ns,omitzero"`
	MaxBytes     int64         `json:"max_bytes,omitzero"`
	SettledBy    string        `json:"settled_by,omitzero"` // see model.Retention.SettledGroups
	// DropsGroupState also counts the redriven dead letters, which survive the deletion of their records.
	DropsGroupState bool `json:"drops_group_state,omitzero"`
}

// A shardLoss describes the records that a cut selects, which are those in [Start, End).
type shardLoss struct {
	Start        record.Offset            `json:"start,omitzero"`
	End          record.Offset            `json:"end,omitzero"`
	Records      uint64                   `json:"records,omitzero"`
	Delayed      uint64                   `json:"delayed,omitzero"` // later records that expire before they are due
	IsUpperLimit bool                     `json:"upper_limit,omitzero"`
	Groups       map[string]queue.Backlog `json:"groups,omitzero"` // includes the named subscriptions
}

// unfinishedBy returns the selected records that a native group has not finished. A group without a position in the
// shard starts at its oldest record.
func (loss *shardLoss) unfinishedBy(group string) uint64 {
	if backlog, exists := loss.Groups[group]; exists {
		return backlog.Unfinished
	}
	return loss.Records
}

// onLoop calls read on the loop of s, unless this broker has stopped serving s.
func onLoop(s *shard.Shard, read func(*core.Loop)) error {
	err := model.ErrNotLeader
	failed := s.Host().RunOffCore(func(l *core.Loop) {
		if s.ServedLocally() {
			read(l)
			err = nil
		}
	})
	return cmp.Or(failed, err)
}

func countAtLeader(ctx context.Context, s *shard.Shard, c cut) (loss shardLoss, err error) {
	contents, err := inspect.Contents(ctx, s)
	if err != nil {
		return loss, err
	}
	var now time.Time
	err = onLoop(s, func(l *core.Loop) {
		now = time.UnixMicro(s.Host().AppendMicros(l))
		if c.SettledBy != "" {
			c.Below = max(c.Below, settledOffset(s, c.SettledBy))
		}
	})
	if err != nil {
		return loss, err
	}
	if c.MaxAge > 0 {
		c.BeforeMicros = new(now.Add(horizon - c.MaxAge).UnixMicro())
	}
	if c.BeforeMicros != nil {
		first, isFound, err := s.Log().OffsetForTime(*c.BeforeMicros)
		if err != nil {
			return loss, err
		}
		if !isFound {
			first = everything
		}
		c.Below = max(c.Below, first)
	}
	isDurable := s.Stream().Config.Durable
	switch {
	case c.MaxBytes == 0 || contents.Start == contents.End:
	case isDurable:
		first, err := firstWithinSize(s, c.MaxBytes, contents.End, now)
		if err != nil {
			return loss, err
		}
		c.Below = max(c.Below, first)
	case contents.Bytes > c.MaxBytes && c.Below < contents.End:
		c.Below, loss.IsUpperLimit = everything, true // the ring does not report the sizes of its frames
	}
	loss.Start = contents.Start
	loss.End = max(min(c.Below, contents.End), contents.Start)
	if !isDurable {
		loss.Records = uint64(loss.End - loss.Start)
		return loss, nil
	}
	loss.Records = s.Log().RecordsBetween(loss.Start, loss.End)
	var hasDelays bool
	err = onLoop(s, func(*core.Loop) {
		loss.Groups = queue.Backlogs(s, loss.End, c.DropsGroupState)
		hasDelays = s.HasDelays()
	})
	if err == nil && hasDelays && c.MaxAge > 0 {
		err = loss.countDelayed(ctx, s, contents.End, c.MaxAge, now)
	}
	return loss, err
}

// firstWithinSize returns the offset from which the records of a durable shard that ends at end fit into maxBytes.
// Retention also keeps the batch that crosses the limit, but the next publish can delete it.
func firstWithinSize(s *shard.Shard, maxBytes int64, end record.Offset, now time.Time) (record.Offset, error) {
	log := s.Log()
	start, err := log.RetentionStart(wal.Retention{MaxBytes: maxBytes}, now)
	fits := func(skipped int) bool {
		bytes, failed := log.WAL().MeasureBytesOffCore(log.ID, start+record.Offset(skipped), end)
		err = cmp.Or(err, failed)
		return bytes <= maxBytes || err != nil
	}
	if start >= end || fits(0) {
		return start, err
	}
	skipped := sort.Search(int(end-start), fits)
	return start + record.Offset(skipped), err
}

// settledOffset returns the offset below which all the comma-separated groups have settled the records, or 0 if one
// of them is missing. It runs on the shard's loop.
func settledOffset(s *shard.Shard, groups string) record.Offset {
	backlogs, least := queue.Backlogs(s, 0, false), everything
	for name := range strings.SplitSeq(groups, ",") {
		least = min(least, backlogs[name].Position)
	}
	return least
}

// countDelayed counts the records in [loss.End, end) that are not due yet, and reach maxAge before they are.
func (loss *shardLoss) countDelayed(
	ctx context.Context, s *shard.Shard, end record.Offset, maxAge time.Duration, now time.Time,
) error {
	scannedBytes := 0
	for from := loss.End; from < end; {
		if scannedBytes >= maxScannedBytes {
			loss.Delayed += s.Log().RecordsBetween(from, end)
			loss.IsUpperLimit = true
			return nil
		}
		page, next, err := inspect.Read(ctx, s, from, end, 0, 0)
		if err != nil || next == from {
			return err
		}
		for i := range page {
			scannedBytes += minScannedRecordBytes + len(page[i].Payload)
			if expiresBeforeDue(&page[i], maxAge, now) {
				loss.Delayed++
			}
		}
		from = next
	}
	return nil
}

// minScannedRecordBytes is added to the size of each scanned record, so that tiny records also end the search.
const minScannedRecordBytes = 64

func expiresBeforeDue(r *model.Record, maxAge time.Duration, now time.Time) bool {
	_, headers, _ := r.Split()
	due, _ := record.DeliveryMicros(headers) // a malformed time delays nothing
	return due > now.UnixMicro() && due-r.AppendMicros >= maxAge.Microseconds()
}
