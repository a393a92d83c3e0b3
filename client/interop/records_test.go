package interop

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"testing"
)

// edgeCaseRecords returns payloads that are likely to expose codec bugs: empty, all byte values,
// text that resembles the protocol, larger than a packet, larger than a client stream's initial
// window, and 1 MiB.
func edgeCaseRecords() [][]byte {
	every := make([]byte, 256)
	for i := range every {
		every[i] = byte(i)
	}
	return [][]byte{
		{}, {0}, []byte("hello"), every, []byte("FLX1\x00\x01\x00\x00\x00\x00\x00\x04"), []byte(`{"type":"auth_ok"}`),
		randomRecords("packet", 1)[0], bytes.Repeat([]byte{0xff}, 1452), bytes.Repeat([]byte("window"), 20_000),
		bytes.Repeat(every, 4096), // 1 MiB
		[]byte("last"),
	}
}

// randomRecords returns n pseudo-random records of 0 to 2,000 bytes, seeded by label.
func randomRecords(label string, n int) [][]byte {
	source := rand.NewChaCha8(sha256.Sum256([]byte(label)))
	sizes := rand.New(source)
	records := make([][]byte, n)
	for i := range records {
		records[i] = make([]byte, sizes.IntN(2001))
		_, _ = source.Read(records[i])
	}
	return records
}

// labeledRecords returns n records that contain label and their index.
func labeledRecords(label string, n int) [][]byte {
	records := make([][]byte, n)
	for i := range records {
		records[i] = fmt.Appendf(nil, "%s %d", label, i)
	}
	return records
}

// assertRecords checks that the published client got exactly these records of a stream, at consecutive offsets.
func assertRecords(t *testing.T, stream string, got []event, from uint64, want [][]byte) {
	t.Helper()
	if len(got) != len(want) {
		t.Fatalf("%s: %d events, want %d", stream, len(got), len(want))
	}
	for i, e := range got {
		offset := from + uint64(i)
		if e.Kind != "record" {
			t.Fatalf("%s: event %d is %s (%s), want a record", stream, i, e.Kind, e.Text)
		}
		if e.Offset == nil || *e.Offset != offset || e.Skipped != 0 {
			t.Fatalf("%s: event %d is at offset %s after %d skipped ones, want %d after none", stream, i, formatOptional(e.Offset), e.Skipped, offset)
		}
		if e.Scope != [3]string{tenant, "default", stream} {
			t.Fatalf("%s: event %d has the wrong scope %q", stream, i, e.Scope)
		}
		if !bytes.Equal(e.Payload, want[i]) {
			t.Fatalf("%s: the record at %d is %s, want %s", stream, offset, abbreviate(e.Payload), abbreviate(want[i]))
		}
	}
}

// assertOffsets checks that the published client's n publishes returned consecutive offsets,
// starting at from.
func assertOffsets(t *testing.T, stream string, got []*uint64, from uint64, n int) {
	t.Helper()
	if len(got) != n {
		t.Fatalf("%s: %d publishes were acknowledged, want %d", stream, len(got), n)
	}
	for i, offset := range got {
		if offset == nil || *offset != from+uint64(i) {
			t.Fatalf("%s: publish %d returned offset %s, want %d", stream, i, formatOptional(offset), from+uint64(i))
		}
	}
}

// abbreviate formats a record for a failure message.
func abbreviate(record []byte) string {
	if len(record) > 40 {
		return fmt.Sprintf("%q... (%d bytes)", record[:40], len(record))
	}
	return fmt.Sprintf("%q", record)
}
