package kafkabatch

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/snappy"
	"github.com/klauspost/compress/snappy/xerial"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
	"github.com/twmb/franz-go/pkg/kmsg"
	"go.uber.org/goleak"

	"felix/wal/record"
)

const testMillis = 1_800_000_000_000

func TestMain(m *testing.M) { goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("os/signal.loop")) }

// encodeRecords encodes records with kmsg, and sets their lengths and offset deltas.
func encodeRecords(records ...kmsg.Record) (b []byte) {
	for i, r := range records {
		r.OffsetDelta = int32(i)
		r.Length = int32(len(r.AppendTo(nil)) - 1)
		b = r.AppendTo(b)
	}
	return b
}

// buildBatch encodes a batch with kmsg. The changes apply before the length and the checksum are computed.
func buildBatch(codec Codec, count int, records []byte, changes ...func(*kmsg.RecordBatch)) []byte {
	batch := kmsg.RecordBatch{
		PartitionLeaderEpoch: -1, Magic: 2, Attributes: int16(codec), LastOffsetDelta: int32(count - 1),
		FirstTimestamp: testMillis, MaxTimestamp: testMillis, ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1,
		NumRecords: int32(count), Records: records,
	}
	for _, change := range changes {
		change(&batch)
	}
	batch.Length = int32(len(batch.AppendTo(nil)) - 12)
	batch.CRC = int32(crc32.Checksum(batch.AppendTo(nil)[21:], castagnoli))
	return batch.AppendTo(nil)
}

func batchOf(records ...kmsg.Record) []byte {
	return buildBatch(CodecNone, len(records), encodeRecords(records...))
}

func encodeAll(dst, records []byte) []byte {
	var e Encoder
	e.Begin(dst, 0, -1)
	for len(records) > 0 {
		var rec []byte
		rec, records = record.Next(records)
		e.Add(rec, true, 0)
	}
	return e.Finish()
}

// variedRecords returns records with null, empty and wide fields.
func variedRecords() []kmsg.Record {
	return []kmsg.Record{
		{Key: []byte("key"), Value: []byte("value"), Headers: []kmsg.Header{{Key: "a", Value: []byte("1")}}},
		{},
		{Key: []byte{}, Value: []byte{}, TimestampDelta64: -5},
		{TimestampDelta64: -testMillis - 1, Headers: []kmsg.Header{{Key: "null"}, {Value: []byte{}}, {Key: "null"}}},
		{Key: []byte{}, Headers: make([]kmsg.Header, 22_000)},
		{Key: make([]byte, 65_534), Value: make([]byte, 70_000), Headers: []kmsg.Header{
			{Key: strings.Repeat("n", 255), Value: make([]byte, 65_533)},
			{Key: strings.Repeat("n", 256), Value: make([]byte, 65_535)},
		}},
	}
}

type compressor struct {
	name     string
	codec    Codec
	compress func([]byte) []byte
}

func lz4Compressor(options ...lz4.Option) func([]byte) []byte {
	return func(b []byte) []byte {
		var out bytes.Buffer
		w := lz4.NewWriter(&out)
		if err := w.Apply(append(options, lz4.SizeOption(uint64(len(b))))...); err != nil {
			panic(err)
		}
		w.Write(b)
		w.Close()
		return out.Bytes()
	}
}

var compressors = []compressor{
	{"gzip", CodecGzip, func(b []byte) []byte {
		var out bytes.Buffer
		w := gzip.NewWriter(&out)
		w.Write(b)
		w.Close()
		return out.Bytes()
	}},
	{"snappy", CodecSnappy, func(b []byte) []byte { return snappy.Encode(nil, b) }},
	{"xerial", CodecSnappy, func(b []byte) []byte { return xerial.Encode(nil, b) }},
	{"lz4", CodecLZ4, lz4Compressor()},
	{"lz4 small blocks", CodecLZ4, lz4Compressor(
		lz4.BlockSizeOption(lz4.Block64Kb), lz4.BlockChecksumOption(true), lz4.ChecksumOption(false))},
	{"zstd", CodecZstd, func(b []byte) []byte {
		w, _ := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(zstd.SpeedFastest))
		return w.EncodeAll(b, nil)
	}},
	{"zstd stream", CodecZstd, func(b []byte) []byte { // without a content size, as the Java client sends it
		var out bytes.Buffer
		w, _ := zstd.NewWriter(&out, zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(zstd.SpeedFastest))
		w.Write(b[:1])
		w.Flush()
		w.Write(b[1:])
		w.Close()
		return out.Bytes()
	}},
}

func TestRoundTripMatchesKmsg(t *testing.T) {
	records := variedRecords()
	batch := batchOf(records...)
	decoded, err := Decode(nil, batch, 1<<20)
	if err != nil {
		t.Fatal(err)
	}
	for i, rec := range slices.Collect(record.All(decoded)) {
		want := records[i]
		key, _, value := record.SplitAttributes(rec)
		meta := record.Meta{
			TimestampMillis: testMillis + want.TimestampDelta64, HasTimestamp: true, IsNull: want.Value == nil,
		}
		if record.MetaOf(rec) != meta || !bytes.Equal(value, want.Value) ||
			!bytes.Equal(key, want.Key) || (key == nil) != (want.Key == nil) {
			t.Errorf("record %d was decoded as %.80q", i, rec)
		}
	}
	if got := encodeAll([]byte("prefix"), decoded); string(got) != "prefix"+string(batch) {
		t.Errorf("encoded as\n%.200x, want\n%.200x", got[len("prefix"):], batch)
	}
	if _, err := Decode([]byte("prefix"), batch, len(decoded)); err != nil {
		t.Errorf("at the limit: %v", err)
	}
	if got, err := Decode([]byte("prefix"), batch, len(decoded)-1); !errors.Is(err, ErrTooLarge) || len(got) != 6 {
		t.Errorf("above the limit: %d bytes, %v", len(got), err)
	}
	out := make([]byte, 0, EncodedBytesBound(len(decoded), len(records)))
	allocations := testing.AllocsPerRun(5, func() {
		ParseHeader(batch)
		Decode(decoded[:0], batch, 1<<20)
		encodeAll(out, decoded)
	})
	if allocations != 0 {
		t.Errorf("the conversions made %v allocations", allocations)
	}
}

func TestNativeRecordsShowTheirAppendTime(t *testing.T) {
	var e Encoder
	e.Begin(nil, 42, -1)
	e.Add(nil, false, testMillis*1000+999)
	e.Add(record.AppendWithAttributes(nil, "k", true, nil, []byte("v"))[4:], true, (testMillis+7)*1000)
	second := kmsg.Record{Key: []byte("k"), Value: []byte("v"), TimestampDelta64: 7}
	want := buildBatch(CodecNone, 2, encodeRecords(kmsg.Record{Value: []byte{}}, second),
		func(b *kmsg.RecordBatch) { b.FirstOffset, b.MaxTimestamp = 42, testMillis+7 })
	if size, got := e.Len(), e.Finish(); !bytes.Equal(got, want) || size != len(want) {
		t.Errorf("Len is %d, and the batch is\n%x, want\n%x", size, got, want)
	}
	if got := encodeAll([]byte("x"), nil); string(got) != "x" {
		t.Errorf("a batch without records is %x", got)
	}
}

func TestParseHeader(t *testing.T) {
	got, err := ParseHeader(buildBatch(CodecLZ4, 3, nil, func(b *kmsg.RecordBatch) {
		b.ProducerID, b.ProducerEpoch, b.FirstSequence = 7, 8, 9
		b.Attributes |= 0x30
	}))
	if want := (Header{7, 8, 9, 3, CodecLZ4, true, true}); got != want || err != nil {
		t.Errorf("got %+v and %v, want %+v", got, err, want)
	}
}

func TestVarintBytes(t *testing.T) {
	for shift := range 64 {
		for _, v := range []int64{1 << shift, 1<<shift - 1, -1 << shift, -1<<shift - 1} {
			b := binary.AppendVarint(nil, v)
			if got, next := readVarint(b, 0); got != v || next != len(b) || varintBytes(v) != len(b) {
				t.Errorf("%d has %d bytes; read %d from %d bytes, computed %d", v, len(b), got, next, varintBytes(v))
			}
		}
	}
}

func TestInvalidBatches(t *testing.T) {
	one := encodeRecords(kmsg.Record{Value: []byte("a value of some length")})
	valid := buildBatch(CodecNone, 1, one)
	changed := func(change func(*kmsg.RecordBatch)) []byte { return buildBatch(CodecNone, 1, one, change) }
	raw := func(body string) []byte {
		return buildBatch(CodecNone, 1, append(binary.AppendVarint(nil, int64(len(body))), body...))
	}
	withHeaders := func(headers ...kmsg.Header) []byte { return batchOf(kmsg.Record{Headers: headers}) }
	tests := []struct {
		batch []byte
		want  error
		text  string
	}{
		{nil, ErrInvalidRecord, "not a complete batch"},
		{valid[:len(valid)-1], ErrInvalidRecord, "exactly one batch"},
		{slices.Concat(valid, valid), ErrInvalidRecord, "exactly one batch"},
		{slices.Concat(valid[:len(valid)-1], []byte{1}), ErrCorrupt, "checksum"},
		{slices.Concat(valid[:8], []byte{0, 0, 0, 8}, valid[12:20]), ErrCorrupt, "declared size"},
		{changed(func(b *kmsg.RecordBatch) { b.Magic = 1 }), ErrOldFormat, "version 1"},
		{changed(func(b *kmsg.RecordBatch) { b.Magic = 3 }), ErrCorrupt, "version 3"},
		{changed(func(b *kmsg.RecordBatch) { b.Attributes = 5 }), ErrUnsupportedCodec, "5"},
		{changed(func(b *kmsg.RecordBatch) { b.FirstOffset = 1 }), ErrInvalidRecord, "base offset"},
		{changed(func(b *kmsg.RecordBatch) { b.LastOffsetDelta = 1 }), ErrInvalidRecord, "last offset delta"},
		{changed(func(b *kmsg.RecordBatch) { b.ProducerID = 1 }), ErrInvalidRecord, "negative sequence"},
		{buildBatch(CodecNone, 0, nil), ErrInvalidRecord, "record count is 0"},
		{buildBatch(CodecNone, math.MaxInt32, one), ErrInvalidRecord, "cannot fit"},
		{buildBatch(CodecNone, 2, one), ErrInvalidRecord, "record 1 of 2 is missing"},
		{buildBatch(CodecNone, 1, slices.Concat(one, one)), ErrInvalidRecord, "follow the last"},
		{raw("\x00\x00\x00\x7e\x01\x00"), ErrInvalidRecord, "lengths"},             // long key
		{raw("\x00\x00\x00\x01\x7e\x00"), ErrInvalidRecord, "lengths"},             // long value
		{raw("\x00\x00\x00\x01\x01\x01"), ErrInvalidRecord, "lengths"},             // negative header count
		{raw("\x00\x00\x00\x01\x01\x00\x00"), ErrInvalidRecord, "lengths"},         // extra byte
		{raw("\x00\x00\x00\x01\x01\x02\x01\x01"), ErrInvalidRecord, "lengths"},     // null header name
		{raw("\x00\x00\x00\x01\x01\x02\x00\x01\x00"), ErrInvalidRecord, "lengths"}, // extra byte after a header
		{withHeaders(kmsg.Header{Key: "\xff"}), ErrInvalidRecord, "UTF-8"},
	}
	for i, test := range tests {
		_, err := ParseHeader(test.batch)
		if err == nil {
			_, err = Decode(nil, test.batch, 1<<20)
		}
		if !errors.Is(err, test.want) || !strings.Contains(err.Error(), test.text) {
			t.Errorf("case %d: got %v, want %v with %q", i, err, test.want, test.text)
		}
	}
}

func TestCodecs(t *testing.T) {
	noise := make([]byte, 140_000)
	rand.NewChaCha8([32]byte{}).Read(noise)
	text := bytes.Repeat([]byte("compressible text "), 150_000) // the buffer has to grow
	records := append(variedRecords(), kmsg.Record{Value: noise}, kmsg.Record{Value: text})
	plain := encodeRecords(records...)
	want, _ := Decode(nil, batchOf(records...), 4<<20)
	for _, c := range compressors {
		compressed := c.compress(plain)
		batch := buildBatch(c.codec, len(records), compressed)
		if got, err := Decode(nil, batch, len(want)); err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s: decoded %d bytes, want %d: %v", c.name, len(got), len(want), err)
		}
		if _, known := DecodedBytesBound(batch); known {
			t.Errorf("%s: the decoded size is known", c.name)
		}
		if got, err := new(decompressor).decompress(c.codec, compressed, len(plain)); !bytes.Equal(got, plain) {
			t.Errorf("%s: at the limit: %v", c.name, err)
		}
		if _, err := new(decompressor).decompress(c.codec, compressed, len(plain)-1); !errors.Is(err, ErrTooLarge) {
			t.Errorf("%s: above the limit: %v", c.name, err)
		}
		truncated := buildBatch(c.codec, len(records), compressed[:len(compressed)-3])
		if _, err := Decode(nil, truncated, len(want)); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%s: truncated: %v", c.name, err)
		}
	}
}

// A codec must not report a full buffer as corruption, wherever the limit falls.
func TestEveryShortBufferIsTooLarge(t *testing.T) {
	var plain []byte
	random := rand.New(rand.NewPCG(1, 2))
	for len(plain) < 150_000 {
		plain = fmt.Appendf(plain, `{"id":%d,"name":"customer-%d"}`, random.Uint32(), random.IntN(100))
	}
	for _, c := range compressors {
		compressed := c.compress(plain)
		var d decompressor
		for limit := len(plain) - 1; limit > 0; limit -= 1 + (len(plain)-limit)/2 {
			if _, err := d.decompress(c.codec, compressed, limit); !errors.Is(err, ErrTooLarge) {
				t.Fatalf("%s with a limit of %d bytes: %v", c.name, limit, err)
			}
		}
	}
}

func TestLZ4LinkedBlocks(t *testing.T) {
	frame := "\x04\x22\x4d\x18\x40\x40\xc0" + // linked blocks of 64 KiB
		"\x08\x00\x00\x80abcdefgh" + // an uncompressed block
		"\x09\x00\x00\x00\x04\x08\x00\x5012345" + // a match of 8 bytes in the previous block, and 5 literals
		"\x00\x00\x00\x00"
	got, err := decompressLZ4(make([]byte, 0, 100), []byte(frame))
	if string(got) != "abcdefghabcdefgh12345" {
		t.Errorf("got %q and %v", got, err)
	}
}

func TestDecompressionBombs(t *testing.T) {
	const maxBytes = 256 << 10
	// Each of these RLE blocks expands to 128 KiB.
	zstdBlocks := strings.Repeat("\x02\x00\x10\x00", 8192) + "\x01\x00\x00"
	bombs := map[string][]byte{
		"snappy length of 2 GiB": buildBatch(CodecSnappy, 1, binary.AppendUvarint(nil, math.MaxInt32)),
		"zstd window of 512 MiB": buildBatch(CodecZstd, 1, []byte("\x28\xb5\x2f\xfd\x00\x98"+zstdBlocks)),
		"zstd content of 1 GiB":  buildBatch(CodecZstd, 1, []byte("\x28\xb5\x2f\xfd\xa0\x00\x00\x00\x40"+zstdBlocks)),
	}
	zeros := encodeRecords(kmsg.Record{Value: make([]byte, 8<<20)})
	for _, c := range compressors {
		bombs[c.name] = buildBatch(c.codec, 1, c.compress(zeros))
	}
	for name, batch := range bombs {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := new(decompressor).decompress(Codec(batch[attributesAt+1]), batch[headerBytes:], maxBytes)
		runtime.ReadMemStats(&after)
		if allocated := after.TotalAlloc - before.TotalAlloc; allocated > 2*maxBytes+1<<20 {
			t.Errorf("%s: allocated %d bytes: %v", name, allocated, err)
		}
		if _, err := Decode(nil, batch, maxBytes); !errors.Is(err, ErrTooLarge) {
			t.Errorf("%s: got %v, want ErrTooLarge", name, err)
		}
	}
}

// Decode must respect its limits, and its output must be valid and survive a round trip.
func FuzzDecode(f *testing.F) {
	records := variedRecords()[:5]
	plain := encodeRecords(records...)
	f.Add(uint8(CodecNone), uint8(len(records)), uint16(1000), plain)
	for _, c := range compressors {
		f.Add(uint8(c.codec), uint8(len(records)), uint16(1000), c.compress(plain))
	}
	f.Fuzz(func(t *testing.T, codec, count uint8, maxBytes uint16, data []byte) {
		ParseHeader(data)
		Decode(nil, data, int(maxBytes))
		DecodedBytesBound(data)

		batch := buildBatch(Codec(codec%5), int(count), data)
		decoded, err := Decode(nil, batch, int(maxBytes))
		if err != nil {
			return
		}
		if bound, known := DecodedBytesBound(batch); len(decoded) > int(maxBytes) || known && len(decoded) > bound {
			t.Fatalf("decoded %d bytes; the limit is %d and the bound is %d", len(decoded), maxBytes, bound)
		}
		size, err := record.Check(decoded, uint32(count))
		if err := errors.Join(err, record.CheckAttributes(decoded, 0)); err != nil || size != len(decoded) {
			t.Fatalf("%x: %v", decoded, err)
		}
		encoded := encodeAll(nil, decoded)
		if bound := EncodedBytesBound(len(decoded)-4*int(count), int(count)); len(encoded) > bound {
			t.Fatalf("encoded %d bytes; the bound is %d", len(encoded), bound)
		}
		_, headerErr := ParseHeader(encoded)
		again, err := Decode(nil, encoded, int(maxBytes))
		if err := errors.Join(headerErr, err); err != nil || !bytes.Equal(again, decoded) {
			t.Fatalf("%x became %x: %v", decoded, again, err)
		}
	})
}

// BenchmarkConvert reports the time per record, including the checksum.
func BenchmarkConvert(b *testing.B) {
	for _, shape := range []struct{ valueBytes, headers int }{{100, 0}, {256, 0}, {256, 2}, {4096, 0}} {
		r := kmsg.Record{Key: make([]byte, 16), Value: make([]byte, shape.valueBytes)}
		r.Headers = slices.Repeat([]kmsg.Header{{Key: "trace-id", Value: make([]byte, 16)}}, shape.headers)
		count := 64 << 10 / shape.valueBytes
		batch := batchOf(slices.Repeat([]kmsg.Record{r}, count)...)
		decoded, _ := Decode(nil, batch, 1<<20)
		out := make([]byte, 0, 1<<20)
		run := func(name string, convert func()) {
			b.Run(fmt.Sprintf("%s/%dB/%dheaders", name, shape.valueBytes, shape.headers), func(b *testing.B) {
				for b.Loop() {
					convert()
				}
				b.ReportMetric(float64(b.Elapsed())/float64(b.N*count), "ns/record")
			})
		}
		run("decode", func() {
			ParseHeader(batch)
			Decode(out, batch, cap(out))
		})
		run("encode", func() { encodeAll(out, decoded) })
	}
}

func TestDecodeIgnoresOffsetDeltasAndTheTimestampType(t *testing.T) {
	r := kmsg.Record{Value: []byte("v"), TimestampDelta64: 7}
	want, err := Decode(nil, batchOf(r, r), 1<<10)
	if err != nil {
		t.Fatal(err)
	}
	logAppendTime := func(b *kmsg.RecordBatch) { b.Attributes = 0x08 }
	batch := buildBatch(CodecNone, 2, slices.Concat(encodeRecords(r), encodeRecords(r)), logAppendTime)
	if got, err := Decode(nil, batch, 1<<10); err != nil || !slices.Equal(got, want) {
		t.Fatalf("got %x and the error %v, want %x", got, err, want)
	}
}
