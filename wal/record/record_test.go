package record

import (
	"bytes"
	"errors"
	"slices"
	"testing"
)

func TestRecords(t *testing.T) {
	records := recordsOf("hello", "", "x")
	size, err := Check(append(records, "tail"...), 3)
	if err != nil || size != len(records) {
		t.Fatalf("Check: %d, %v, want %d", size, err, len(records))
	}
	var got []string
	for p := range All(records) {
		if cap(p) != len(p) {
			t.Errorf("payload %q has %d bytes to spare", p, cap(p)-len(p))
		}
		got = append(got, string(p))
	}
	if want := []string{"hello", "", "x"}; !slices.Equal(got, want) {
		t.Errorf("records %q, want %q", got, want)
	}
	for p := range All(records) {
		if string(p) != "hello" {
			t.Errorf("after break the range went on to %q", p)
		}
		break
	}
	if p, rest := Next(nil); p != nil || rest != nil {
		t.Errorf("Next(nil) = %v, %v", p, rest)
	}
	if p, rest := Next(records[:8]); p != nil || rest != nil {
		t.Errorf("Next of a record that is not whole = %v, %v", p, rest)
	}
	if p, rest := Next(recordsOf("")); p == nil || len(rest) != 0 {
		t.Errorf("an empty record reads as the end")
	}
}

func TestCheckErrors(t *testing.T) {
	records := recordsOf("hello", "x")
	tests := []struct {
		name  string
		b     []byte
		count uint32
	}{
		{"one record too many", records, 3},
		{"declared count of 2^32-1", records, 1<<32 - 1},
		{"last payload cut", records[:len(records)-1], 2},
		{"count fits by size, second length cut", records[:9+3], 2},
		{"length of 2^32-1", bytes.Repeat([]byte{0xFF}, 64), 1},
		{"nothing there", nil, 1},
	}
	for _, tt := range tests {
		if n, err := Check(tt.b, tt.count); !errors.Is(err, ErrMalformed) {
			t.Errorf("%s: %d, %v", tt.name, n, err)
		}
	}
	if n, err := Check(nil, 0); n != 0 || err != nil {
		t.Errorf("no records: %d, %v", n, err)
	}
}

// recordsOf encodes payloads as a sequence of records.
func recordsOf(payloads ...string) []byte {
	var records []byte
	for _, p := range payloads {
		records = Append(records, []byte(p))
	}
	return records
}

func FuzzCheck(f *testing.F) {
	f.Add(uint32(1), []byte("\x00\x00\x00\x0500000"))
	f.Add(uint32(4), []byte("\x00\x00\x00\x0500000\x00\x00\x00\x00\x00\x00\x00\x010"))
	f.Add(uint32(12), []byte("0000000000"))
	f.Add(uint32(3), []byte("\x0000000000000"))
	f.Add(uint32(3), []byte("\x00\x00\x00\x0500000000"))
	f.Add(uint32(4), []byte("\x00\x00\x00\x0500000\x00\x00\x00\x00\x00\x00\x00\x0100000"))
	f.Add(uint32(12), []byte("0"))
	f.Add(uint32(1), []byte("0000"))
	f.Add(uint32(4), []byte("\x00\x00\x00\x0500000\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x010"))
	f.Add(uint32(3), recordsOf("hello", "", "x"))
	f.Add(uint32(1<<31), []byte{0, 0, 0, 0})
	f.Fuzz(func(t *testing.T, count uint32, b []byte) {
		size, err := Check(b, count)
		if err != nil {
			return
		}
		var again []byte
		n := uint32(0)
		for p := range All(b[:size]) {
			again = Append(again, p)
			n++
		}
		if n != count || !bytes.Equal(again, b[:size]) {
			t.Fatalf("%d records of %d: %x, want %x", n, count, again, b[:size])
		}
	})
}
