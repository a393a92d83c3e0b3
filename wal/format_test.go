package wal

import (
	"bytes"
	"os"
	"slices"
	"testing"

	"felix/wal/record"
)

func sampleHeader() *groupHeader {
	return &groupHeader{lane: 1, segmentEpoch: 2, salt: 3, sequence: 4, durableSequence: 3, writtenMicros: 5, bodyLen: 30,
		term: 6, vote: 7, commitIndex: 8, entryIndex: 9, entryTerm: 5, prevEntryChecksum: 10, localOnly: true,
		directory: []dirEntry{
			{1, 10, 0, 2, 20, 7, KindRecords, 0}, {2, 0, 0, 0, 10, 8, KindSnapshotSlot, flagBackfilled},
		},
		prevShardEnds: []shardEnd{{1, 10}}}
}

func FuzzGroupHeader(f *testing.F) {
	f.Add(appendGroupHeader(nil, sampleHeader()))
	f.Add(appendGroupHeader(nil, &groupHeader{}))
	f.Add([]byte("0"))
	f.Add([]byte("0000000000000000000000000000000000000000000000000000000000000000"))
	f.Add([]byte("FXG1000000000000000000000000000000000000000000000000000000000000"))
	f.Add([]byte("FXG10000000000000000000000000000000000000000000000000000000\x00\x00\x00\x02\x0000000000" +
		"000000000000000000000000"))
	f.Add([]byte("FXG10000000000000000000000000000000000000000000000000000000\x00\x01\x00\x00\x0000000000" +
		"000000000000000000000000"))
	f.Add([]byte("FXG10000000000000000000000000000000000000000000000000000000\x00\x02\x00\x00\x0000000000" +
		"0000000000000000000000\x00\x0000000000000000000000000000000000"))
	f.Fuzz(func(t *testing.T, b []byte) {
		// Fix the checksum, so that the fuzzer reaches the remaining fields.
		if n, _, err := peekGroupHeader(b); err == nil && n <= len(b) {
			b = append([]byte(nil), b...)
			_, crc := groupChecksums(b[:n], groupHeaderLen(int(le.Uint16(b[60:])), 0))
			le.PutUint32(b[4:], crc)
		}
		var h groupHeader
		if parseGroupHeader(b, &h) != nil {
			return
		}
		sum := h.entryChecksum
		if got := appendGroupHeader(nil, &h); !bytes.Equal(got, b[:len(got)]) || h.entryChecksum != sum {
			t.Fatalf("%x parses and appends as %x", b, got)
		}
	})
}

func FuzzSegmentHeader(f *testing.F) {
	f.Add(appendSegmentHeader(nil, &segmentHeader{version: formatVersion, lane: 1, epoch: 2, salt: 3, size: 1 << 20,
		recycled: true, createdMicros: 9}))
	f.Add([]byte("0"))
	f.Add([]byte("FXS10000\x01\x00000000000000000000000000000000000000000000000000000000"))
	f.Add([]byte("0000000000000000000000000000000000000000000000000000000000000000"))
	f.Add([]byte("FXS1000000000000000000000000000000000000000000000000000000000000"))
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) >= segmentHeaderSize {
			b = append([]byte(nil), b...)
			le.PutUint32(b[4:], checksum(b[8:segmentHeaderSize]))
		}
		var h segmentHeader
		if parseSegmentHeader(b, &h) != nil || h.checkFormat() != nil {
			return
		}
		if got := appendSegmentHeader(nil, &h); !bytes.Equal(got, b[:segmentHeaderSize]) {
			t.Fatalf("%x parses and appends as %x", b[:segmentHeaderSize], got)
		}
	})
}

func FuzzSeal(f *testing.F) {
	f.Add(appendSeal(nil, &segmentSeal{1, 2, 8192, 4}))
	f.Add([]byte("0"))
	f.Add([]byte("000000000000000000000000000000000000000000000000"))
	f.Fuzz(func(t *testing.T, b []byte) {
		if len(b) >= sealSize {
			b = append([]byte(nil), b...)
			le.PutUint32(b[4:], checksum(b[8:sealSize]))
		}
		var s segmentSeal
		if parseSeal(b, &s) != nil {
			return
		}
		if got := appendSeal(nil, &s); !bytes.Equal(got, b[:sealSize]) {
			t.Fatalf("%x parses and appends as %x", b[:sealSize], got)
		}
	})
}

func sampleBatches() []*Batch {
	ext := AppendExtension(AppendExtension(nil, ExtPublisher, []byte("alice")), ExtExpiry, make([]byte, 8))
	ext = AppendExtension(ext, ExtKey, "")
	return []*Batch{
		testBatch(1, 7, 3, 20),
		{Kind: KindRecords, backfilled: true, Shard: 2, Base: 1, Count: 1, Time: 5, Extensions: ext,
			Records: testRecord(2, 1, 5)},
		{Kind: KindRecords, Shard: 3, Base: 0, Count: 1, Producer: 8, Sequence: 2, Records: testRecord(3, 0, 0)},
		{Kind: KindSnapshotSlot, Slot: 200, Shard: 1, Base: 3, Records: []byte("state")},
		{Kind: kindSetStart, Shard: 1, Base: 12},
	}
}

func TestBatchRoundTrip(t *testing.T) {
	for _, want := range sampleBatches() {
		b := appendBatch(nil, want)
		if len(b) != want.encodedSize() {
			t.Errorf("kind %v: %d bytes, encodedSize says %d", want.Kind, len(b), want.encodedSize())
		}
		var got Batch
		if err := parseBatch(b, &got); err != nil {
			t.Fatalf("kind %v: %v", want.Kind, err)
		}
		if got.Kind != want.Kind || got.Slot != want.Slot || got.Shard != want.Shard || got.Base != want.Base ||
			got.Count != want.Count ||
			got.backfilled != want.backfilled || got.Producer != want.Producer || got.Sequence != want.Sequence ||
			!bytes.Equal(got.Extensions, want.Extensions) || !bytes.Equal(got.Records, want.Records) {
			t.Errorf("%+v came back as %+v", want, got)
		}
	}
	var b Batch
	if err := parseBatch(appendBatch(nil, sampleBatches()[1]), &b); err != nil {
		t.Fatal(err)
	}
	if v, ok := b.Extension(ExtPublisher); !ok || string(v) != "alice" {
		t.Errorf("publisher %q %v", v, ok)
	}
	if v, ok := b.Extension(ExtExpiry); !ok || len(v) != 8 {
		t.Errorf("expiry %x %v", v, ok)
	}
	if v, ok := b.Extension(ExtKey); !ok || len(v) != 0 {
		t.Errorf("empty key %q, %v", v, ok)
	}
	if _, ok := b.Extension(ExtTrace); ok {
		t.Error("a trace appeared")
	}
}

func FuzzBatch(f *testing.F) {
	for _, b := range sampleBatches() {
		f.Add(appendBatch(nil, b), uint64(1), uint64(2))
	}
	f.Add([]byte("00\x13\x0000000000000000000000000000000\x00\x000000000000000000"), uint64(4), uint64(79))
	f.Add([]byte("00\x13\x0000000000000000000000000000000\x00\x000\x00\x000\x05\x000000000000"), uint64(1), uint64(2))
	f.Add([]byte("0"), uint64(1), uint64(2))
	f.Add([]byte("A0000000000000000000000000000000"), uint64(134), uint64(2))
	f.Add([]byte("00\x00\x0000\x00\x0000000000\a\x00\x00\x00\x00\x00\x00\x0000000000\x00\x00\x00\x1400000"+
		"0000000000000000000"),
		uint64(1),
		uint64(9))
	f.Add([]byte("00\x00\x00A0\x00\x00000000000\x00\x00\x00\x00\x00\x00\x0000000000\x00\x00\x00\x03000"),
		uint64(1),
		uint64(63))
	f.Fuzz(func(t *testing.T, p []byte, from, to uint64) {
		var b Batch
		if parseBatch(p, &b) != nil {
			return
		}
		if got := appendBatch(nil, &b); !bytes.Equal(got, p) {
			t.Fatalf("%x parses and appends as %x", p, got)
		}
		lo, hi := max(b.Base, record.Offset(from)), min(b.End(), record.Offset(to))
		if lo < hi && b.Count < 1<<16 {
			if b.clipToOffsets(lo, hi) == nil && (b.Base != lo || b.End() != hi) {
				t.Fatalf("clip to [%d, %d) gave [%d, %d)", lo, hi, b.Base, b.End())
			}
		}
	})
}

func FuzzCheckpoint(f *testing.F) {
	f.Add(appendCheckpoint(nil, &checkpoint{shards: []checkpointShard{{1, 2, 3, 4}}, segmentEpochs: []uint64{1, 2},
		slots: []storedSlot{{1, 2, 3, 4, batchLocation{8192, 6, 7}}}}))
	f.Add([]byte("0"))
	f.Add([]byte("0000000000000000"))
	f.Add([]byte("\x01\x00\x00\x00\x02\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x0000000000\x02\x00\x00\x00" +
		"\x00\x00\x00\x0000000000000000000000000000000000000000000000000000000000000000000000000" +
		"00000000000000000"))
	f.Add([]byte("\x01\x00\x00\x00\x02\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x0000000000000000000000000" +
		" 00000000000000000000000000000000000000000000000000000000000000000000000000000000"))
	f.Fuzz(func(t *testing.T, b []byte) {
		var c checkpoint
		if parseCheckpoint(b, &c) != nil {
			return
		}
		if got := appendCheckpoint(nil, &c); !bytes.Equal(got, b) {
			t.Fatalf("%x parses and appends as %x", b, got)
		}
	})
}

func FuzzFooter(f *testing.F) {
	f.Add(appendFooter(nil, goldenFooter()))
	f.Add(appendFooter(nil, &footer{}))
	f.Fuzz(func(t *testing.T, b []byte) {
		if content, err := parseFooter(b); err == nil {
			if got := appendFooter(nil, content); !bytes.Equal(got, b) {
				t.Fatalf("%x parses and appends as %x", b, got)
			}
		}
	})
}

// FuzzIndexPage gives each page a valid checksum, so that the decoder sees arbitrary content.
func FuzzIndexPage(f *testing.F) {
	h := &segmentHeader{epoch: 1, salt: 2}
	for page := range slices.Chunk(encodeIndexFile(h, goldenRefs()), blockSize) {
		f.Add(bytes.TrimRight(page, "\x00"))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		raw := make([]byte, blockSize)
		copy(raw, b)
		le.PutUint32(raw, indexPageChecksum(h, 1, raw))
		page, err := parseIndexPage(h, 1, raw)
		if err != nil {
			return
		}
		for _, ref := range page.refs {
			if ref.count == 0 || ref.size > maxGroupBodyBytes {
				t.Fatalf("accepted %+v", ref)
			}
		}
	})
}

func FuzzSegmentName(f *testing.F) {
	f.Add("0000000000000001.seg")
	f.Add(string("0001000000000000.seg"))
	f.Add(string("0"))
	f.Add(string("0000000000A00000.seg"))
	f.Add(string("0000000000100000.seg"))
	f.Fuzz(func(t *testing.T, name string) {
		if e, ok := parseSegmentName(name, segmentSuffix); ok && segmentName(e) != name {
			t.Fatalf("%q parses as %d", name, e)
		}
	})
}

// FuzzScan scans arbitrary bytes as a segment. Any group that the scan returns must match the bytes
// that were written.
func FuzzScan(f *testing.F) {
	h := segmentHeader{version: formatVersion, lane: 1, epoch: 2, salt: 3, size: 16 * blockSize}
	body := appendBatch(nil, testBatch(5, 0, 2, 30))
	g := groupHeader{lane: 1, segmentEpoch: 2, salt: 3, sequence: 1, bodyLen: uint32(len(body)),
		directory: []dirEntry{{5, 0, 0, 2, uint32(len(body)), checksum(body), KindRecords, 0}}}
	f.Add(append(appendGroupHeader(nil, &g), body...), uint16(0), byte(0))
	f.Add([]byte("FXG100000000000000000000000000000000000000000000000000000000"), uint16(129), byte('\x00'))
	f.Add([]byte("FXG10000000000000000000000000000000000000000000000000000000"), uint16(125), byte('\x00'))
	f.Add([]byte("FXG1000000000000000000000000000000000000000000000000000000\x00\x00A"), uint16(60), byte('Z'))
	f.Add([]byte("0"), uint16(12), byte('\x0e'))
	f.Add([]byte("FXG1000000000000000000000000000000000000000000000000000000\x00\x007"), uint16(60), byte('('))
	f.Add([]byte("0"), uint16(0), byte('-'))
	f.Fuzz(func(t *testing.T, b []byte, at uint16, x byte) {
		file := make([]byte, h.size)
		copy(file[segmentDataStart:len(file)-blockSize], b)
		if int(at) < len(b) {
			file[segmentDataStart+int(at)%(int(h.size)-segmentDataStart)] ^= x
		}
		s := newScanner(bytes.NewReader(file), &h, h.size)
		for pos := int64(segmentDataStart); ; {
			g, err := s.next(pos)
			if err != nil {
				t.Fatal(err)
			}
			if g == nil {
				break
			}
			_ = g.forEachBatch(func(i int, b *Batch, at batchLocation) error {
				if b.Shard != g.directory[i].shard || int(at.size) > len(file) {
					t.Fatalf("entry %d of shard %d holds %+v", i, g.directory[i].shard, b)
				}
				return nil
			}, func(int) error { return nil })
			pos = g.pos + g.diskLen()
		}
	})
}

func TestLaterIndexPage(t *testing.T) {
	for position, want := range map[int]error{blockSize - 1: nil, 5: errBadIndexPage} {
		h := new(segmentHeader)
		page := encodeIndexFile(h, nil)
		page[position] |= 2
		le.PutUint32(page, indexPageChecksum(h, 0, page))
		if _, err := parseIndexPage(h, 0, page); err != want {
			t.Errorf("an addition at byte %d gives %v, want %v", position, err, want)
		}
	}
}

func TestLaterFieldsOfEndFileAreSkipped(t *testing.T) {
	dir, want := t.TempDir(), endFileRecord{logID: 1, term: 2}
	var b [endFileSize]byte
	want.encode(&b)
	if err := os.WriteFile(dir+"/"+endFileName, append(b[:], "later"...), 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := readEndFile(OSFS{}, dir); got == nil || *got != want {
		t.Errorf("got %+v, %v", got, err)
	}
}
