package wire

import (
	"bytes"
	"fmt"
	"testing"
)

// For any payload sizes, the written chunks add up to the frame that AppendMessage produces.
func TestWriteGroupRecords(t *testing.T) {
	for _, sizes := range [][]int{nil, {0}, {1, 0, 2}, {groupRecordsChunkBytes},
		{3 * groupRecordsChunkBytes, 1, 2*groupRecordsChunkBytes + 1}, {10, 20_000, 20_000, 20_000, 20_000}} {
		m := &GroupRecords{RequestID: 7}
		for i, size := range sizes {
			payload := make([]byte, size)
			for j := range payload {
				payload[j] = byte(i + j*j)
			}
			m.Records = append(m.Records, GroupRecord{Offset: 9, Payload: payload, Attempts: 1,
				SkippedBefore: uint64(i), Publisher: `"payload":"`})
		}
		var got bytes.Buffer
		if err := WriteGroupRecords(&got, m); err != nil {
			t.Fatal(err)
		}
		if want := AppendMessage(nil, m); !bytes.Equal(got.Bytes(), want) {
			t.Errorf("payloads of %v bytes: %d bytes were written, want %d: %.200s", sizes, got.Len(), len(want), got.Bytes())
		}
	}
}

func BenchmarkWriteGroupRecords(b *testing.B) {
	for _, size := range []int{0, 256, 4096} {
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			m := &GroupRecords{Records: make([]GroupRecord, 512)}
			for i := range m.Records {
				m.Records[i] = GroupRecord{Offset: 1 << 20, Payload: make([]byte, size), Attempts: 1}
			}
			b.SetBytes(int64(512 * size))
			b.ReportAllocs()
			for b.Loop() {
				if err := WriteGroupRecords(discardWriter{}, m); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

type discardWriter struct{}

func (discardWriter) Write(b []byte) (int, error) { return len(b), nil }
