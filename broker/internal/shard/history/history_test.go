package history

import (
	"errors"
	"reflect"
	"testing"

	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

func example() (runs []Run, data []byte, d *Directory) {
	tombstone := record.Meta{IsNull: true, HasTimestamp: true, TimestampMillis: 99}
	runs = []Run{
		{Base: 5, Count: 1, AppendMicros: 1000, Extensions: wal.AppendExtension(nil, wal.ExtPublisher, "ada"),
			Records: record.Append(nil, []byte("no key"))},
		{Base: 1 << 40, Count: 1, AppendMicros: 2000, KeptMicros: 3000,
			Extensions: wal.AppendExtension(nil, wal.ExtAttributes, ""),
			Records:    record.AppendWithMeta(nil, tombstone, "k", true, nil, nil)},
	}
	var b Builder
	for _, r := range runs {
		b.Add(r)
	}
	data, chunk := b.Finish()
	chunk.Position, chunk.StoredBytes = 7, 50
	return runs, data, NewDirectory([]Chunk{chunk}, 1<<41, 4000)
}

func TestFormats(t *testing.T) {
	runs, data, d := example()
	if got, err := ParseChunk(nil, golden.Hex(t, "testdata/chunk.hex", data)); !reflect.DeepEqual(got, runs) {
		t.Errorf("the chunk has %+v: %v", got, err)
	}
	if got, err := ParseDirectory(golden.Hex(t, "testdata/directory.hex", d.Append(nil))); !reflect.DeepEqual(got, d) {
		t.Errorf("the directory is %+v: %v", got, err)
	}
	if d.OldestKeptMicros != 3000 || d.Chunks[0].MaxTimestampMillis != 99 {
		t.Errorf("the times of %+v are wrong", d)
	}
}

func FuzzParse(f *testing.F) {
	_, data, d := example()
	f.Add(data)
	f.Add(d.Append(nil))
	f.Fuzz(func(t *testing.T, data []byte) {
		if runs, err := ParseChunk(nil, data); err == nil && len(runs) == 0 {
			t.Error("a chunk without runs was accepted")
		}
		if d, err := ParseDirectory(data); err == nil && d.Find(d.End) != len(d.Chunks) {
			t.Error("a chunk beyond the directory's end was accepted")
		}
	})
}

func TestLaterVersionIsNotCorruption(t *testing.T) {
	for data, isLater := range map[string]bool{"": false, "\x01": false, "\x03later": true} {
		_, chunkErr := ParseChunk(nil, []byte(data))
		_, directoryErr := ParseDirectory([]byte(data))
		for _, err := range []error{chunkErr, directoryErr} {
			if err == nil || errors.Is(err, record.ErrUnknownFormat) != isLater {
				t.Errorf("%q: got %v", data, err)
			}
		}
	}
}
