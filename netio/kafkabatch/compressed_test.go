package kafkabatch

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/snappy"
	"github.com/pierrec/lz4/v4"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/wal/record"
)

var compressibleValue = bytes.Repeat([]byte("compressible "), 100)

func TestExpandReversesCompress(t *testing.T) {
	complete, _ := Decode(nil, batchOf(variedRecords()...), 8<<20)
	for name, test := range map[string]struct {
		records       []byte
		hasAttributes bool
	}{
		"timestamps": {complete, true},
		"no timestamps": {slices.Concat(
			record.AppendWithAttributes(nil, "key", true, record.Headers("\x01h\x00\x01v"), compressibleValue),
			record.AppendWithMeta(nil, record.Meta{IsNull: true}, "", false, nil, nil)), true},
		"no attributes": {record.Append(record.Append(nil, compressibleValue), nil), false},
		"tiny records":  {record.Append(make([]byte, 4*100), compressibleValue), false},
	} {
		for codec := CodecGzip; codec <= CodecZstd; codec++ {
			body, ok := Compress([]byte("x"), codec, test.records, test.hasAttributes)
			body = body[1:]
			if _, err := ParseHeader(body); !ok || err != nil || CodecOf(body) != codec {
				t.Fatalf("%s, %v: compressed: %t, %v", name, codec, ok, err)
			}
			size := len(test.records)
			got, err := Expand(make([]byte, 0, size), body, size)
			if !bytes.Equal(got, test.records) || cap(got) != size || HasAttributes(body) != test.hasAttributes {
				t.Errorf("%s, %v: expanded to %d bytes, want %d: %v", name, codec, len(got), size, err)
			}
			if _, err := Expand(nil, body, size-1); !errors.Is(err, ErrTooLarge) {
				t.Errorf("%s, %v: above the limit: %v", name, codec, err)
			}
			if _, stored, err := Validate(nil, body, size); err != nil || &stored[0] != &body[0] {
				t.Errorf("%s, %v: the body is not stored as it is: %v", name, codec, err)
			}

			// A Kafka consumer sees the same records as without compression.
			var e Encoder
			e.Begin(nil, 0, 7)
			for rec := range record.All(test.records) {
				e.Add(rec, test.hasAttributes, testMillis*1000)
			}
			want, _ := Decode(nil, e.Finish(), 8<<20)
			fetched := AppendForFetch(nil, body, 0, 7, testMillis)
			_, err = ParseHeader(fetched)
			got, _ = Decode(nil, fetched, 8<<20)
			if err != nil || !bytes.Equal(got, want) || fetched[attributesAt] != 0 {
				t.Errorf("%s, %v: the fetched batch differs: %v", name, codec, err)
			}
		}
	}
}

func TestCompressDeclines(t *testing.T) {
	timed := record.AppendWithMeta(nil, record.Meta{HasTimestamp: true}, "", false, nil, compressibleValue)
	for name, records := range map[string][]byte{
		"no records":      nil,
		"no gain":         record.AppendWithAttributes(nil, "", false, nil, compressibleValue[:70]),
		"some timestamps": record.AppendWithAttributes(timed, "", false, nil, nil),
	} {
		if body, ok := Compress(nil, CodecZstd, records, true); ok || body != nil {
			t.Errorf("%s: got a body of %d bytes", name, len(body))
		}
	}
}

func TestValidateCorrectsOnlyTheHeaderOfARegularBatch(t *testing.T) {
	plain := encodeRecords(kmsg.Record{}, kmsg.Record{TimestampDelta64: 9, Value: compressibleValue}, kmsg.Record{})
	for _, c := range compressors {
		want := buildBatch(c.codec, 3, c.compress(plain), func(b *kmsg.RecordBatch) { b.MaxTimestamp += 9 })
		for _, batch := range [][]byte{
			slices.Clone(want),
			buildBatch(c.codec, 3, want[headerBytes:], func(b *kmsg.RecordBatch) { b.MaxTimestamp = -1 }),
			buildBatch(c.codec, 3, want[headerBytes:], func(b *kmsg.RecordBatch) { b.Attributes |= 0x78 }),
		} {
			if _, body, err := Validate(nil, batch, 1<<20); !bytes.Equal(body, want) {
				t.Errorf("%s: got %.61x, want %.61x: %v", c.name, body, want, err)
			}
		}
	}
}

// lz4BatchEndingWith returns a batch whose block has a long match and then the given sequences, which must yield
// zeroCount zeros.
func lz4BatchEndingWith(zeroCount int, sequences string) []byte {
	const literalBytes = 14
	plain := encodeRecords(kmsg.Record{Value: make([]byte, 200)})
	matchBytes := len(plain) - literalBytes - zeroCount
	block := slices.Concat([]byte{literalBytes<<4 | 15}, plain[:literalBytes],
		[]byte{1, 0, byte(matchBytes - 15 - lz4MinMatchBytes)}, []byte(sequences))
	header := binary.LittleEndian.AppendUint32([]byte(lz4Magic+"\x60\x40\x82"), uint32(len(block)))
	return buildBatch(CodecLZ4, 1, slices.Concat(header, block, make([]byte, 4)))
}

func TestValidateKeepsTheShortestValidEndOfAnLZ4Block(t *testing.T) {
	batch := lz4BatchEndingWith(12, "\x03\x01\x00\x50\x00\x00\x00\x00\x00")
	if _, body, err := Validate(nil, slices.Clone(batch), 1<<20); !bytes.Equal(body, batch) {
		t.Errorf("got %x, want %x: %v", body, batch, err)
	}
}

func irregularBatches() map[string][]byte {
	gzip := compressors[0].compress
	one := encodeRecords(kmsg.Record{Value: compressibleValue})
	withSecond := func(rec string) []byte {
		return buildBatch(CodecGzip, 2, gzip(slices.Concat(one, []byte{byte(2 * len(rec))}, []byte(rec))))
	}
	blocks := lz4Compressor(lz4.ChecksumOption(false))(one)[lz4MinHeaderBytes+8:]
	flaggedEnd := lz4Compressor(lz4.ChecksumOption(false))(one)
	flaggedEnd[len(flaggedEnd)-1] = 0x80
	return map[string][]byte{
		"empty gzip member": buildBatch(CodecGzip, 1, slices.Concat(gzip(nil), gzip(one))),
		"LZ4 end with flag": buildBatch(CodecLZ4, 1, flaggedEnd),
		"LZ4 final match":   lz4BatchEndingWith(0, ""),
		"LZ4 four literals": lz4BatchEndingWith(4, "\x40\x00\x00\x00\x00"),
		"LZ4 late match":    lz4BatchEndingWith(11, "\x02\x01\x00\x50\x00\x00\x00\x00\x00"),
		"offset delta":      withSecond("\x00\x00\x08\x01\x01\x00"),
		"record attributes": withSecond("\x80\x00\x02\x01\x01\x00"),
		"key length of -2":  withSecond("\x00\x00\x02\x03\x01\x00"),
		"long varint":       withSecond("\x00\x00\x02\x01\x01\x80\x80\x80\x80\x80\x00"),
		"overflow":          withSecond("\x00" + strings.Repeat("\x80", 9) + "\x02\x02\x01\x01\x00"),
		"two gzip members":  buildBatch(CodecGzip, 1, slices.Concat(gzip(one[:9]), gzip(one[9:]))),
		"linked LZ4 blocks": buildBatch(CodecLZ4, 1, append([]byte(lz4Magic+"\x40\x40\xc0"), blocks...)),
	}
}

func TestValidateEncodesIrregularBatchesAgain(t *testing.T) {
	for name, batch := range irregularBatches() {
		records, body, err := Validate(nil, batch, 1<<20)
		want, ok := Compress(nil, CodecOf(batch), records, true)
		if err != nil || !ok || !bytes.Equal(body, want) {
			t.Errorf("%s: got %x, want %x: %v", name, body, want, err)
		}
	}
}

// Consumers fail on these batches, and could never read past them.
func TestValidateRejectsPoisonBatches(t *testing.T) {
	plain := encodeRecords(kmsg.Record{Value: compressibleValue})
	content := lz4Compressor(lz4.ChecksumOption(true))(plain)
	content[len(content)-1] ^= 1
	block := lz4Compressor(lz4.ChecksumOption(false), lz4.BlockChecksumOption(true))(plain)
	block[len(block)-5] ^= 1
	size := lz4Compressor()(plain)
	binary.LittleEndian.PutUint64(size[6:], 5)
	size[14] = byte(xxh32(size[4:14]) >> 8)
	// The block has a literal, a copy, a copy with the offset 0, which only S2 defines, and another literal.
	short := encodeRecords(kmsg.Record{Value: []byte("aaaaaaaaa")})
	s2Block := slices.Concat([]byte{byte(len(short)), 6 << 2}, short[:7], []byte{1, 1, 1, 0, 0, 0})
	if got, err := snappy.Decode(nil, s2Block); !bytes.Equal(got, short) {
		t.Fatalf("the S2 block decodes to %x, want %x: %v", got, short, err)
	}
	for name, batch := range map[string][]byte{
		"LZ4 content checksum": buildBatch(CodecLZ4, 1, content),
		"LZ4 block checksum":   buildBatch(CodecLZ4, 1, block),
		"LZ4 content size":     buildBatch(CodecLZ4, 1, size),
		"S2 instead of snappy": buildBatch(CodecSnappy, 1, s2Block),
	} {
		if _, _, err := Validate(nil, batch, 1<<20); !errors.Is(err, ErrCorrupt) {
			t.Errorf("%s: got %v, want ErrCorrupt", name, err)
		}
	}
}

func TestLZ4ChecksumsOfAllLengths(t *testing.T) {
	compress := lz4Compressor(lz4.BlockSizeOption(lz4.Block64Kb), lz4.ChecksumOption(true),
		lz4.BlockChecksumOption(true))
	for n := 1; n < 70; n++ {
		if _, err := decompressLZ4(make([]byte, 0, 100), compress(compressibleValue[:n])); err != nil {
			t.Errorf("%d bytes: %v", n, err)
		}
	}
}

// A body that Validate returns must expand to the same valid records, and need no further correction.
func FuzzValidate(f *testing.F) {
	for _, batch := range irregularBatches() {
		plain, _ := new(decompressor).decompress(CodecOf(batch), batch[headerBytes:], 1<<16)
		for _, attributes := range []form{formComplete, formNoTimestamps, formNoAttributes} {
			f.Add(int16(attributes), uint8(RecordCount(batch)), plain)
		}
	}
	f.Fuzz(func(t *testing.T, attributes int16, count uint8, plain []byte) {
		Validate(nil, slices.Clone(plain), 1<<16)
		batch := buildBatch(CodecSnappy, int(count), snappy.Encode(nil, plain),
			func(b *kmsg.RecordBatch) { b.Attributes |= attributes &^ codecMask })
		records, body, _ := Validate(nil, batch, 1<<16)
		if body == nil {
			return
		}
		_, err := record.Check(records, uint32(count))
		if err == nil && HasAttributes(body) {
			err = record.CheckAttributes(records, 0)
		}
		_, headerErr := ParseHeader(body)
		again, same, againErr := Validate(nil, slices.Clone(body), len(records))
		if err := errors.Join(err, headerErr, againErr); err != nil || !bytes.Equal(again, records) ||
			!bytes.Equal(same, body) {
			t.Fatalf("%x became %x: %v", body, same, err)
		}
	})
}
