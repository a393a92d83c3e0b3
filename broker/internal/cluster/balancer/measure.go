package balancer

import (
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"time"

	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/internal/shard/route"
	"felix/replicate/balance"
	"felix/wal/record"
)

const (
	// trafficSmoothing is the time constant of the moving average of a shard's traffic.
	trafficSmoothing = 30 * time.Second
	// writeOverheadBytes is added to the size of each write, so that many small records count as traffic.
	writeOverheadBytes = 128
)

// Method requests a Measurement from a broker.
var Method = route.Method[struct{}, Measurement]{Name: "measure_shards"}

// A Measurement describes a broker's disk and the shards that the broker serves.
type Measurement struct {
	FreeBytes  int64          `json:"free_bytes"`
	TotalBytes int64          `json:"total_bytes"`
	Shards     []inspect.Load `json:"shards"`
}

// Handle is the handler of Method, and measures this broker. It waits for the event loops, but reads no records.
func (b *Balancer) Handle(context.Context, struct{}) (m Measurement, err error) {
	m.FreeBytes, m.TotalBytes, err = b.config.Disk()
	if err != nil {
		return m, fmt.Errorf("measure the free disk space: %w", err)
	}
	streams, _ := b.config.Catalog.Lanes.Assignment()
	var shards []*shard.Shard
	for _, s := range streams {
		shards = append(shards, s.Stream.Shards()...)
	}
	m.Shards, err = inspect.MeasureLoads(b.config.Hosts, shards)
	return m, err
}

// A streamHistory holds the observations of one stream.
type streamHistory struct {
	stream    *shard.Stream
	shards    []shardHistory
	heldUntil time.Duration
}

// A shardHistory holds the observations of one shard.
type shardHistory struct {
	load       inspect.Load
	measuredAt time.Duration // 0 before the first measurement
	traffic    float64       // smoothed, in bytes per second
	isIdle     bool          // the two latest measurements show no write between them
	lastMove   uint32        // the generation of the latest move that observeMoves has seen end
	coolUntil  time.Duration
}

// historyOf returns the history of a stream, and creates it on first use.
func (m *memory) historyOf(stream *shard.Stream) *streamHistory {
	if m.streams == nil {
		m.streams = map[uint64]*streamHistory{}
	}
	if m.streams[stream.ID] == nil {
		m.streams[stream.ID] = &streamHistory{stream: stream}
	}
	return m.streams[stream.ID]
}

// shard returns the history of a shard, and creates it on first use. The result is valid until the next call.
func (h *streamHistory) shard(index uint32) *shardHistory {
	for int(index) >= len(h.shards) {
		h.shards = append(h.shards, shardHistory{})
	}
	return &h.shards[index]
}

// update adds a measurement to the history.
func (s *shardHistory) update(load inspect.Load, now time.Duration) {
	writes := load.Writes - s.load.Writes
	s.isIdle = s.measuredAt != 0 && writes == 0
	// A larger difference means that the offsets have jumped, or that a former leader has responded.
	if elapsed := now - s.measuredAt; s.measuredAt != 0 && elapsed > 0 && record.Offset(writes) < record.OffsetsPerGeneration/2 {
		rate := float64(writes) * float64(load.MeanWriteBytes+writeOverheadBytes) / elapsed.Seconds()
		s.traffic += (rate - s.traffic) * (1 - math.Exp(-elapsed.Seconds()/trafficSmoothing.Seconds()))
	}
	s.load = load
	s.measuredAt = now
}

// measureAll fetches the measurements of all brokers and updates the disks and the histories.
func (b *Balancer) measureAll(ctx context.Context) error {
	measurements := make([]Measurement, len(b.topology.Nodes)) // by disk
	for r := range b.config.Node.CallAll(ctx, b.topology.Nodes, Method, struct{}{}) {
		if r.Err != nil {
			return r.Err
		}
		measurements[slices.Index(b.topology.Nodes, r.Node)] = r.Result
	}
	maps.DeleteFunc(b.streams, func(_ uint64, h *streamHistory) bool { return h.stream.Deleted() })
	streams, _ := b.config.Catalog.Lanes.Assignment()
	shardCount := 0
	for _, s := range streams {
		shardCount += len(s.LaneIDs)
		history := b.historyOf(s.Stream)
		for i := range s.LaneIDs {
			history.shard(uint32(i)).isIdle = false // unless a broker reports otherwise
		}
	}
	now := b.config.Elapsed()
	b.disks = nil
	for _, m := range measurements {
		// A file system that reports no size counts as full.
		b.disks = append(b.disks, balance.Disk{FreeBytes: m.FreeBytes, TotalBytes: max(m.TotalBytes, 1)})
		for _, load := range m.Shards {
			if h := b.streams[load.Stream]; h != nil && int(load.Shard) < len(h.shards) {
				h.shards[load.Shard].update(load, now)
			}
		}
	}
	b.nextMeasureAt = now.Truncate(roundInterval) + max(minMeasureInterval, time.Duration(shardCount)*measureIntervalPerShard)
	return nil
}
