package cleaner

import (
	"context"
	"errors"

	"felix/broker/internal/route"
	"felix/broker/internal/shard"
	"felix/core"
	"felix/wal/record"
)

// listKeysCall returns the keys of one page of a shard's records, as unsigned varints:
//
//	page    next offset, end of the shard, bytes read, record*
//	record  flags(is a tombstone, may supersede), append time in us, length and bytes of the key
var listKeysCall = route.Method[listKeysRequest, []byte]{Name: "list_keys"}

type listKeysRequest struct {
	From record.Offset `json:"from"`
}

func init() { shard.Handle(&listKeysCall, serveListKeys) }

// A listedKey describes a record of another shard.
type listedKey struct {
	key          []byte
	appendMicros int64
	isTombstone  bool
	// maySupersede is set for a native record in the history, which is synced and older than the minimum lag.
	maySupersede bool
}

func serveListKeys(ctx context.Context, s *shard.Shard, q listKeysRequest) ([]byte, error) {
	log := s.Log()
	if log.History == nil {
		return nil, errors.New("the shard cannot be compacted")
	}
	var w shard.HistoryWriter
	if err := s.Host().RunOffCore(func(l *core.Loop) { w = s.HistoryWriter(l) }); err != nil {
		return nil, err
	}
	end, err := s.LinearizableEndOffCore(ctx)
	if err != nil {
		return nil, err
	}
	historyEnd := log.HistoryBounds().End
	page, next, err := log.Read(max(q.From, w.Start), 0, 0, readBytes)
	if err != nil {
		return nil, err
	}
	var keys []byte
	bytes := 0
	for _, r := range page {
		bytes += len(r.Payload)
		if key, _, _ := r.Split(); key != nil {
			flags := record.PackFlags(r.Meta().IsNull, isNative(r.Meta()) && r.Offset < historyEnd)
			keys = record.AppendUvarints(keys, flags, uint64(r.AppendMicros))
			keys = record.AppendBytes(keys, key)
		}
	}
	// The page may show the effect of a commit that is not durable yet.
	if err := w.RefreshOffCore(ctx); err != nil {
		return nil, err
	}
	return append(record.AppendUvarints(nil, uint64(next), uint64(end), uint64(bytes)), keys...), nil
}

// listKeys passes the keyed records that s has now to visit, at the cleaner's pace. Any broker may serve s.
func (c *Cleaner) listKeys(ctx context.Context, s *shard.Shard, visit func(listedKey)) error {
	for from, end := record.Offset(0), ^record.Offset(0); from < end; {
		began := c.config.Elapsed()
		page, err := listKeysCall.Call(ctx, s.Target(), listKeysRequest{From: from})
		if err != nil {
			return err
		}
		f := record.NewDecoder(page)
		next, shardEnd, bytes := f.Offset(), f.Offset(), f.Uvarint()
		for len(f.Rest()) > 0 && !f.Failed() {
			var k listedKey
			f.UnpackFlags(&k.isTombstone, &k.maySupersede)
			k.appendMicros = int64(f.Uvarint())
			k.key = f.Bytes()
			visit(k)
		}
		end = min(end, shardEnd)
		if f.Failed() || next <= from && from < end {
			return errors.New("its leader has returned an incomplete list of keys")
		}
		from = next
		c.Counters.ReadBytes.Add(bytes)
		if err := c.pace(ctx, began, int(bytes)); err != nil {
			return err
		}
	}
	return nil
}
