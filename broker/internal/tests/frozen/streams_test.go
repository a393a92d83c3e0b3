package frozen

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"felix/client"
)

// text returns n compressible bytes. Their period is a prime, so misplaced blocks change the checksum.
func text(n int) string {
	const letters = "abcdefghijklmnopqrstuvw"
	return strings.Repeat(letters, n/len(letters)+1)[:n]
}

func batchOf(count int) (batch [][]byte) {
	for i := range count {
		batch = append(batch, []byte(text(300+i)))
	}
	return batch
}

// producerTime is a producer's timestamp. It precedes all append times.
var producerTime = time.Date(1999, 1, 2, 3, 4, 5, 0, time.UTC)

func writeRecords(s *tenant) {
	const stream = "records" // created automatically
	for _, size := range []int{0, 1, blockBytes, 70 << 10, 1200 << 10} {
		s.publish(stream, text(size))
	}
	s.publish(stream, "key", client.Key("k\x00\xff"))
	s.publish(stream, "empty key", client.Key(""))
	s.publish(stream, "headers", client.Header("a", "1"), client.Header("b", ""), client.NullHeader("c"))
	s.publish(stream, "long attributes", client.Key(text(70<<10)), client.Header("a", text(70<<10)))
	s.publish(stream, "timestamp", client.Timestamp(producerTime))
	s.publish(stream, "", client.Key("k"), client.NullValue())
	s.publish(stream, "no producer", client.AtLeastOnce())
	s.must(errorOf(s.client.PublishBatch(s.ctx, stream, client.Records(batchOf(3)...), client.Key("shared"))))
	s.request("POST "+s.streams+"/records/records", `{"key": "k", "payload": "over HTTP"}`)
	s.noteRecords(stream, 16)
}

// writeCodecs lets both the producer and the broker compress with each codec. It trims the stream
// in the middle of a compressed batch.
func writeCodecs(s *tenant) {
	s.create("codecs", client.StreamOptions{})
	codecs := []client.Codec{client.Zstd, client.LZ4, client.Snappy, client.Gzip}
	for _, codec := range codecs {
		s.must(errorOf(s.client.PublishBatch(s.ctx, "codecs", client.Records(batchOf(3)...), client.Compression(codec),
			client.Key("k"), client.Header("codec", string(codec)))))
	}
	for _, codec := range codecs {
		s.request("PATCH "+s.streams+"/codecs", `{"compression": %q}`, codec)
		s.must(errorOf(s.client.PublishBatch(s.ctx, "codecs", client.Records(batchOf(3)...))))
	}
	s.request("POST "+s.streams+"/codecs/trim", `{"before_offset": 1}`)
	s.noteRecords("codecs", 23)
}

func writeStreamSettings(s *tenant) {
	s.request("POST "+s.streams, `{"stream": "settings", "kind": "Queue", "durable": true,
		"consistency": "Quorum", "delivery": "AtMostOnce", "region": "north", "routing": "jump_hash",
		"on_slow": "block", "fsync_mode": "periodic", "max_lag_seconds": 77, "log_append_time": true,
		"dedup_window_seconds": 88, "compression": "uncompressed", "replication_factor": 1,
		"retention": {"max_age_seconds": 99999, "max_size_bytes": 99999999, "settled": ["workers"]}}`)
	s.create("patched", client.StreamOptions{})
	s.request("PATCH "+s.streams+"/patched", `{"consistency": "Quorum", "delivery": "AtMostOnce",
		"on_slow": "drop_new", "fsync_mode": "none", "max_lag_seconds": 55, "log_append_time": true,
		"dedup_window_seconds": 66, "retention": {"unlimited_age": true, "unlimited_size": true},
		"compaction": {"policy": "compact,delete", "min_lag_ms": 1000, "max_lag_ms": 9000,
			"delete_retention_ms": 7000, "min_dirty_ratio": 0.25}}`)
	s.request("POST "+s.streams, `{"stream": "memory", "durable": false, "shards": 2, "on_slow": "drop_old"}`)
}

func writeRetention(s *tenant) {
	s.create("expiring", client.StreamOptions{MaxAge: betweenRounds})
	s.publishKeys("expiring", "ab")
}

func checkRetention(s *tenant) {
	eventually(s.t, "retention keeps exactly the young records", func() bool {
		contents, _ := s.request("GET "+s.streams+"/expiring", "")["contents"].(object)
		return contents["records"] == byRound(s, 2.0, 0.0)
	})
}

// writeCompactedStream leaves a history with gaps and a tombstone, followed by uncompacted records.
func writeCompactedStream(s *tenant) {
	s.create("table", client.StreamOptions{Compact: true, MaxCompactionLag: time.Second, Compression: "zstd"})
	s.publishKeys("table", "abcbdc")
	s.publish("table", "", client.Key("d"), client.NullValue())
	s.publish("table", text(5000), client.Key("e"), client.Timestamp(producerTime))
	eventually(s.t, "the stream is compacted", func() bool {
		_, count := s.readStream("table")
		return count == 5
	})
	s.request("PATCH "+s.streams+"/table", `{"compaction": {"max_lag_ms": 0}}`)
	s.request("POST "+s.streams+"/table/trim", `{"before_offset": 1}`)
	s.publishKeys("table", "fg")
	s.noteRecords("table", 6)
}

func writeGrowth(s *tenant) {
	s.create("grown", client.StreamOptions{Shards: 2})
	s.publishKeys("grown", "abcd")
	s.must(s.client.GrowStream(s.ctx, "grown", 3))
	s.publishKeys("grown", "abcd")
	s.publish("grown", "in the new shard", client.ToShard(2))
	s.noteRecords("grown", 9)
}

// firstWideShard is the first shard whose storage ID has the wide layout.
const firstWideShard = 1024

func writeWideStream(s *tenant) {
	s.create("wide", client.StreamOptions{Shards: firstWideShard + 1})
	s.publish("wide", "narrow", client.ToShard(firstWideShard-1))
	s.publish("wide", "wide", client.ToShard(firstWideShard))
}

func checkWideStream(s *tenant) {
	for index, want := range map[uint32]string{firstWideShard - 1: "narrow", firstWideShard: "wide"} {
		page, err := s.client.ReadPage(s.ctx, "wide", index, 0, client.ReadOptions{})
		s.must(err)
		s.equal("records in a shard of wide", len(page.Records), byRound(s, 1, 2))
		s.equal("first record in a shard of wide", string(page.Records[0].Data), want)
		s.publish("wide", "more", client.ToShard(index))
	}
}

func writeMove(s *tenant) {
	s.create("moved", client.StreamOptions{})
	s.publishKeys("moved", "ab")
	s.startMove("moved")
	s.awaitMoves()
	s.publishKeys("moved", "c")
	s.noteRecords("moved", 3)
}

// startMove starts to move the first shard of a stream to another lane.
func (s *tenant) startMove(stream string) {
	for lane := range 2 {
		result := s.request("POST /v1/shard-moves",
			`{"tenant_id": %q, "namespace": "default", "stream": %q, "lane": %d}`, s.name, stream, lane)
		if result["move"] != nil {
			return
		}
	}
	s.t.Fatalf("stream %s does not move", stream)
}

func (f *fixture) isMoving() bool {
	return slices.ContainsFunc(f.list("/v1/shard-moves"), func(move object) bool {
		return move["state"] != "done" && move["state"] != "rolled_back"
	})
}

func (f *fixture) awaitMoves() {
	f.t.Helper()
	eventually(f.t, "all moves have ended", func() bool { return !f.isMoving() })
}

func writeDeletions(s *tenant) {
	for _, stream := range []string{"deleted", "recreated"} {
		s.publishKeys(stream, "ab")
		s.must(s.client.DeleteStream(s.ctx, stream))
	}
	s.create("recreated", client.StreamOptions{})
	s.publishKeys("recreated", "c")
	s.noteRecords("recreated", 1)
	s.request("POST "+s.path+"/namespaces", `{"namespace": "deleted"}`)
	s.request("DELETE "+s.path+"/namespaces/deleted", "")
	s.request("POST /v1/tenants", `{"tenant_id": "%s-deleted"}`, s.name)
	s.request("DELETE "+s.path+"-deleted", "")
}

func checkDeletions(s *tenant) {
	_, err := s.client.Publish(s.ctx, "deleted", nil)
	s.equal(fmt.Sprintf("a deleted stream stays deleted (%v)", err), errors.Is(err, client.ErrNotFound), true)
	s.equal("status of a deleted tenant", s.statusOf(adminKey, s.path+"-deleted"), 404)
}

func writeMessageIDs(s *tenant) {
	s.create("ids", client.StreamOptions{DedupWindow: afterRounds})
	for _, id := range []string{"first", "first", "second"} {
		s.publish("ids", id, client.ID(id))
	}
	s.noteRecords("ids", 2)
}

func checkMessageIDs(s *tenant) {
	ack := s.publish("ids", "again", client.ID("second"))
	s.equal("a repeated ID is a duplicate", ack.Duplicate, true)
	s.equal("offset of a repeated ID", ack.Offset, client.Offset(1))
}

// writeListings notes the settings of the objects that the other features have created.
func writeListings(s *tenant) {
	s.noteResponse(s.path)
	s.noteResponse(s.path + "/namespaces")
	s.noteResponse(s.streams, "contents", "shard_contents", "replication_factor")
	s.noteResponse(s.path+"/namespaces/default/caches", "contents", "replication_factor")
}

// writeExpiredTombstone leaves a history whose directory records the expiry of a tombstone.
func writeExpiredTombstone(s *tenant) {
	const stream = "expired"
	s.create(stream, client.StreamOptions{Compact: true, MaxCompactionLag: time.Second, DeleteRetention: time.Second})
	s.publishKeys(stream, "ab")
	s.publish(stream, "", client.Key("a"), client.NullValue())
	s.publishKeys(stream, "c")
	eventually(s.t, "the tombstone has expired", func() bool {
		_, count := s.readStream(stream)
		return count == 2
	})
	s.request("PATCH "+s.streams+"/"+stream, `{"compaction": {"max_lag_ms": 0}}`)
	s.noteRecords(stream, 2)
}
