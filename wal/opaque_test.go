package wal_test

import (
	"bytes"
	"strings"
	"testing"

	"felix/wal"
	"felix/wal/record"
)

// opaquePrefix precedes the records in the opaque bodies of tests. It is no valid record length, so the lane fails if
// it examines a body.
const opaquePrefix = "\xff\xff\xff\xff"

func makeOpaque(b *wal.Batch) { b.SetOpaqueBody(append([]byte(opaquePrefix), b.Records...), 255, 0) }

// recordsOf returns the records of a plain batch, or of a batch from makeOpaque.
func recordsOf(b *wal.Batch) []byte {
	if !b.IsOpaque {
		return b.Records
	}
	all := b.Records[len(opaquePrefix):]
	from, _ := record.Check(all, b.Skip)
	to, err := record.Check(all, b.Skip+b.Count)
	if err != nil || len(all) != b.DecodedBytes() {
		panic("an opaque body was cut")
	}
	return all[from:to]
}

func TestTrimInsideOpaqueBatch(t *testing.T) {
	runScenario(t, 1<<30, wal.Options{}, func(t *testing.T, s *scenario) {
		s.opaqueEvery = 1
		for range 4 {
			s.add(1, 10, 100)
		}
		s.trim(1, 13)
		for _, step := range []func(){s.flush, s.restart, s.defragment, s.restart} {
			step()
			for _, limits := range []wal.ReadLimits{{}, {Records: 3}, {Bytes: 1}, {Bytes: 1500, WholeBatches: true}} {
				if got, corrupt := s.replay(1, limits); got != 27*100 || corrupt > 0 {
					t.Fatalf("%+v: read %d bytes and %d corrupt records", limits, got, corrupt)
				}
			}
		}

		// A repair of a few records carries their whole body, and replaces only these records.
		data, err := s.lane.FetchOffCore([]wal.MissingRange{{Shard: 1, From: 15, To: 17}})
		s.must(err)
		for b := range wal.Batches(data) {
			if b.Base != 15 || b.Count != 2 || b.Skip != 5 {
				t.Errorf("fetched [%d, %d) after %d skipped records", b.Base, b.End(), b.Skip)
			}
		}
		s.must(s.lane.BackfillOffCore(data))
		s.check()
		s.restart()
		s.check()

		var dump bytes.Buffer
		decode := func(b *wal.Batch) ([]byte, error) { return b.Records[len(opaquePrefix):], nil }
		s.must(wal.Dump(copyDisk(s.disk), "l", &dump, wal.DumpOptions{Shard: 1, IncludePayloads: true, Decode: decode}))
		if text := dump.String(); !strings.Contains(text, marker(1, 13)) || strings.Contains(text, marker(1, 12)) {
			t.Errorf("the dump does not start at the first retained record:\n%.500s", text)
		}

		s.trim(1, 20)
		s.defragment()
		if files := s.filesWith(marker(1, 12), ""); len(files) > 0 {
			t.Errorf("a body without live records remains in %v", files)
		}
	})
}
