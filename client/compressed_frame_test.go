package client

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"felix/netio/kafkabatch"
	"felix/netio/wire"
	"felix/wal/record"
)

func TestFramesAreCompressedOnlyIfUseful(t *testing.T) {
	noise := make([]byte, 2000)
	rand.NewChaCha8([32]byte{}).Read(noise)
	for name, test := range map[string]struct {
		data     []byte
		features wire.Features
		want     bool
	}{
		"at the minimum":    {make([]byte, minCompressedBytes-4), wire.FeatureCompression, true},
		"below the minimum": {make([]byte, minCompressedBytes-5), wire.FeatureCompression, false},
		"random":            {noise, wire.FeatureCompression, false},
		"not negotiated":    {make([]byte, 2000), 0, false},
	} {
		m := &publishInput{records: Records(test.data)}
		check(t, applyPublishOptions(&m.publishOptions, "s", []PublishOption{Compression(LZ4)}))
		f := new(Client).newFrame(&shardQueue{target: new(streamOrCache)}, m, new(route), m.encodedBytes())
		f.addPublish(m, nil, 0)
		s := &publishStream{conn: new(conn)}
		s.conn.features = test.features
		h, body, _, _, err := wire.SplitFrame(s.encodeFrame(f), wire.MaxFrameBytes)
		check(t, err)
		var p wire.Publish
		check(t, p.Parse(h.Flags, body))
		received := eventFrame{records: p.Records, recordCount: 1}
		if p.IsCompressed {
			if _, batch := wire.SplitCompressed(p.Records); kafkabatch.CodecOf(batch) != kafkabatch.CodecLZ4 {
				t.Errorf("%s: the codec is %v", name, kafkabatch.CodecOf(batch))
			}
			if wrongCount := (eventFrame{records: p.Records, recordCount: 2}); wrongCount.decompress() == nil {
				t.Errorf("%s: a wrong count was accepted", name)
			}
			check(t, received.decompress())
		}
		if p.IsCompressed != test.want || !bytes.Equal(received.records, record.Append(nil, test.data)) {
			t.Errorf("%s: got %d bytes, compressed: %v", name, len(received.records), p.IsCompressed)
		}
	}
}
