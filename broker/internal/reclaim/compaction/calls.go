package compaction

import (
	"context"
	"errors"
	"math"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/route"
	"felix/core"
	"felix/wal/record"
)

// listKeysCall returns the keys of one page of a shard's records, as unsigned varints:
//
//	page    next offset, end of the shard, bytes read, record*
//	record  flags(is a tombstone, is in the history), append time in us, epoch + 1, length and bytes of the key
var listKeysCall = route.Method[listKeysRequest, []byte]{Name: "list_keys"}

type listKeysRequest struct {
	From record.Offset `json:"from"`
	// ShardCount ensures that both brokers number the epochs in the same way.
	ShardCount uint32 `json:"shard_count"`
}

var (
	versionCall     = route.Method[struct{}, shardVersion]{Name: "history_version"}
	requestPassCall = route.Method[struct{}, struct{}]{Name: "request_pass"}
)

var errNotCompactable = errors.New("the shard cannot be compacted")

// errUnstableKeys keeps the tombstones of other shards while an older value may still become visible.
var errUnstableKeys = errors.New("a transaction from before the stream's last growth is still open; wait for its end")

func init() {
	shard.Handle(&listKeysCall, serveListKeys)
	shard.Handle(&versionCall, serveVersion)
	shard.Handle(&requestPassCall, serveRequestPass)
}

func serveVersion(_ context.Context, s *shard.Shard, _ struct{}) (shardVersion, error) {
	if s.Log().History == nil {
		return shardVersion{}, errNotCompactable
	}
	return versionOf(s, s.Log().HistoryBounds()), nil
}

func serveRequestPass(_ context.Context, s *shard.Shard, _ struct{}) (struct{}, error) {
	cleaner, _ := s.Host().ServiceState(shard.CompactionService).(*Cleaner)
	if cleaner == nil || s.Log().History == nil {
		return struct{}{}, errNotCompactable
	}
	var w shard.HistoryWriter
	err := s.Host().RunOffCore(func(l *core.Loop) { w = s.Durable().HistoryWriter(l) })
	if err == nil {
		cleaner.RequestPass(w)
	}
	return struct{}{}, err
}

// A listedKey describes a record of another shard.
type listedKey struct {
	keyVersion
	key         []byte
	isTombstone bool
	isInHistory bool // such a record is synced, and older than the minimum lag
}

func serveListKeys(ctx context.Context, s *shard.Shard, q listKeysRequest) ([]byte, error) {
	log := s.Log()
	if log.History == nil {
		return nil, errNotCompactable
	}
	var w shard.HistoryWriter
	if err := s.Host().RunOffCore(func(l *core.Loop) { w = s.Durable().HistoryWriter(l) }); err != nil {
		return nil, err
	}
	firstOpen := s.Transactions().StableEnd(math.MaxUint64) // read first, because the transaction may end meanwhile
	end, err := s.LinearizableEndOffCore(ctx)
	if err != nil {
		return nil, err
	}
	historyEnd := log.HistoryBounds().End
	page, next, err := log.Read(max(q.From, w.Start), 0, 0, readBytes)
	if err != nil {
		return nil, err
	}
	var routes routing // read after the page, so that it has the marks of all the page's records
	if err := s.Host().RunOffCore(func(*core.Loop) { routes = routingOf(s) }); err != nil {
		return nil, err
	}
	if len(routes.Growths) == 0 || routes.ShardCount() != q.ShardCount {
		return nil, errOutdated
	}
	if firstOpen < routes.starts[len(routes.starts)-1] {
		return nil, errUnstableKeys
	}
	var keys []byte
	bytes := 0
	for _, r := range page {
		bytes += len(r.Payload)
		if key, _, _ := r.Split(); key != nil {
			flags := record.PackFlags(r.Meta().IsNull, r.Offset < historyEnd)
			v := routes.versionOf(record.KeyHash(key), r.Offset, r.Meta(), r.AppendMicros)
			keys = record.AppendUvarints(keys, flags, uint64(v.appendMicros), uint64(v.epoch+1))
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
func (c *Cleaner) listKeys(ctx context.Context, s *shard.Shard, shardCount uint32, visit func(listedKey)) error {
	for from, end := record.Offset(0), ^record.Offset(0); from < end; {
		began := c.config.Elapsed()
		page, err := listKeysCall.Call(ctx, s.Target(), listKeysRequest{From: from, ShardCount: shardCount})
		if err != nil {
			return err
		}
		f := record.NewDecoder(page)
		next, shardEnd, bytes := f.Offset(), f.Offset(), f.Uvarint()
		for len(f.Rest()) > 0 && !f.Failed() {
			var k listedKey
			f.UnpackFlags(&k.isTombstone, &k.isInHistory)
			k.appendMicros = int64(f.Uvarint())
			k.epoch = int(f.Uvarint()) - 1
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
