package flx

import (
	"fmt"
	"testing"

	"felix/broker/internal/base/model"
	"felix/broker/internal/catalog"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestStreamCompressesPipelinedRecords(t *testing.T) {
	f := startServer(t, fixtureOptions{log: true})
	stream := f.createDurable("logs", 2)
	k := f.connect().openAuthenticated()
	var next [2]record.Offset
	var savedBytes int64
	// Over TCP, the loop reads the stream while the setting is producer.
	for _, setting := range []model.Compression{"producer", "zstd", "uncompressed", "lz4"} {
		patch := catalog.Patch{Update: func(s *model.Settings) error {
			s.Compression = setting
			return nil
		}}
		_, err := f.catalog.Streams.Patch(t.Context(), "t1", "default", "logs", patch)
		if err != nil {
			t.Fatal(err)
		}
		const count, rejected = 300, 7
		var frames []byte
		for i := range uint64(count) {
			name := "logs"
			if i == rejected {
				name = "missing"
			}
			frames = wire.AppendPublish(frames, batch(i+1, name, fmt.Sprint(i), fmt.Sprintf("%0100d", i)))
		}
		k.writeRaw(frames)
		for i := range uint64(count) {
			a, shard := k.readAck(), stream.ShardFor(fmt.Append(nil, i), true).Index()
			if a.RequestID != i+1 || a.Failed != (i == rejected) || !a.Failed && a.Offset != next[shard] {
				t.Fatalf("%s: ack %+v, want request %d at offset %d", setting, a, i+1, next[shard])
			}
			if !a.Failed {
				next[shard]++
			}
		}
		added := stream.Shards()[0].Log().Contents().SavedBytes - savedBytes
		if isCompressed := added > 1000; isCompressed != setting.IsCodec() {
			t.Errorf("%s saved %d bytes", setting, added)
		}
		savedBytes += added
	}
	waitFor(t, "the release of the requests", func() bool { return f.service.Budgets().Requests.Held() == 0 })
}
