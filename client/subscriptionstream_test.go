package client

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"testing"
	"testing/iotest"
	"time"

	"felix/netio/kafkabatch"
	"felix/netio/wire"
	"felix/wal/record"
)

// feedFrom returns a feed that reads its frames from r.
func feedFrom(s *Subscription, r io.Reader) *subscriptionStream {
	io := newFrameStream(eventIO{r}, &s.client.chunkPool)
	return &subscriptionStream{frameStream: io, sub: s, shards: make(map[uint64]*shardSubscription)}
}

// An eventIO is a transport stream that discards writes.
type eventIO struct{ io.Reader }

func (eventIO) Write(b []byte) (int, error)     { return len(b), nil }
func (eventIO) Close() error                    { return nil }
func (eventIO) SetReadDeadline(time.Time) error { return nil }
func (eventIO) abort()                          {}

// readAll reads the event stream of one shard to its end and returns the frames.
func readAll(r io.Reader) ([]eventFrame, error) {
	s := &Subscription{client: new(Client), stream: "orders"}
	f := feedFrom(s, r)
	f.currentShard = &shardSubscription{sub: s}
	var d eventBatch
	for {
		if err := f.parseBuffered(&d); err != nil {
			return d.frames, err
		}
		if f.chunk != nil {
			f.chunk.Retain() // the frames are kept
		}
		if err := f.fillBuffer(); err != nil {
			return d.frames, err
		}
	}
}

// For any sizes of reads and frames, the records arrive intact and are never overwritten.
func TestEventReader(t *testing.T) {
	for seed := range uint64(12) {
		rnd := rand.New(rand.NewPCG(seed, 2))
		var stream []byte
		var sent [][]byte
		offset := Offset(0)
		for range 300 {
			e := wire.Events{Flags: wire.FlagEventBatchShared | wire.FlagEventOffsets, BaseOffset: offset}
			for range rnd.IntN(5) {
				size := rnd.IntN(500)
				if rnd.IntN(40) == 0 {
					size = rnd.IntN(700 << 10)
				}
				payload := bytes.Repeat([]byte{byte(offset)}, size)
				sent = append(sent, payload)
				e.Records = record.Append(e.Records, payload)
				e.Count++
				offset++
			}
			stream = wire.AppendEvents(stream, &e)
		}
		var r io.Reader = bytes.NewReader(stream)
		switch seed % 3 {
		case 1:
			r = iotest.HalfReader(r)
		case 2:
			r = &randomReader{r, rnd}
		}
		frames, err := readAll(r)
		if err != io.EOF {
			t.Fatal(err)
		}
		var got [][]byte
		for _, f := range frames {
			if f.gapTo != 0 || int(f.baseOffset) != len(got) {
				t.Fatalf("frame at %d with gap %d to %d, want %d", f.baseOffset, f.gapFrom, f.gapTo, len(got))
			}
			for record := range record.All(f.records) {
				got = append(got, record)
			}
		}
		if len(got) != len(sent) {
			t.Fatalf("%d of %d records", len(got), len(sent))
		}
		for i := range got {
			if !bytes.Equal(got[i], sent[i]) {
				t.Fatalf("record %d differs", i)
			}
		}
	}
}

type randomReader struct {
	r   io.Reader
	rnd *rand.Rand
}

func (r *randomReader) Read(b []byte) (int, error) {
	return r.r.Read(b[:1+r.rnd.IntN(len(b))])
}

func TestEventStreamCut(t *testing.T) {
	e := wire.Events{Flags: wire.FlagEventBatchShared | wire.FlagEventOffsets, Count: 1, Records: record.Append(nil, []byte("hello"))}
	frame := wire.AppendEvents(nil, &e)
	for n := range len(frame) {
		_, err := readAll(bytes.NewReader(frame[:n]))
		if n == 0 && err != io.EOF || n > 0 && !errors.Is(err, io.ErrUnexpectedEOF) {
			t.Fatalf("cut after %d bytes: %v", n, err)
		}
	}
}

func TestEventGaps(t *testing.T) {
	for name, tt := range map[string]struct {
		next, base     Offset
		skipped        uint64
		gapFrom, gapTo Offset
		flags          wire.Flags
		expected       Offset
	}{
		"contiguous":       {next: 5, base: 5, expected: 6},
		"gap":              {next: 5, base: 9, gapFrom: 5, gapTo: 9, expected: 10},
		"skipped":          {next: 5, base: 9, skipped: 4, flags: wire.FlagEventSkipped, expected: 10},
		"gap and skipped":  {next: 5, base: 9, skipped: 2, flags: wire.FlagEventSkipped, gapFrom: 5, gapTo: 7, expected: 10},
		"more than exists": {next: 0, base: 1, skipped: 50, flags: wire.FlagEventSkipped, expected: 2},
	} {
		e := wire.Events{
			Flags: wire.FlagEventBatchShared | wire.FlagEventOffsets | tt.flags, BaseOffset: tt.base, SkippedOffsets: tt.skipped,
			Count: 1, Records: record.Append(nil, nil),
		}
		h, body, _, _, err := wire.SplitFrame(wire.AppendEvents(nil, &e), wire.MaxFrameBytes)
		check(t, err)
		var d eventBatch
		x := &shardSubscription{nextOffset: tt.next}
		check(t, x.appendEvents(&d, h.Flags, body))
		if f := d.frames[0]; f.gapFrom != tt.gapFrom || f.gapTo != tt.gapTo || x.nextOffset != tt.expected {
			t.Errorf("%s: gap %d to %d, next %d", name, f.gapFrom, f.gapTo, x.nextOffset)
		}
	}
}

// Arbitrary input ends in an error, and memory use is proportional to the bytes received.
func FuzzEventReader(f *testing.F) {
	e := wire.Events{Flags: wire.FlagEventBatchShared | wire.FlagEventOffsets, BaseOffset: 3, Count: 1, Records: record.Append(nil, []byte("hello"))}
	f.Add(wire.AppendEvents(nil, &e))
	records := record.Append(nil, make([]byte, 1000))
	batch, ok := kafkabatch.Compress(nil, kafkabatch.CodecLZ4, records, false)
	if !ok {
		f.Fatal("the seed was not compressed")
	}
	e.Flags |= wire.FlagEventCompressed
	e.Records = wire.AppendCompressed(nil, len(records), batch)
	f.Add(wire.AppendEvents(nil, &e))
	f.Add([]byte("FLX1\x00\x01!$\x00\x00\x00\x1500000000\x00\x00\x0000\x000000000"))
	f.Add(wire.AppendMessage(nil, &wire.SubscriptionLagged{SubscriptionID: 1, ResumeFrom: 9}))
	f.Add(wire.AppendMessage(nil, &wire.Event{Payload: []byte("x"), Offset: 4, HasOffset: true}))
	f.Add(wire.AppendMessage(nil, &wire.EventBatch{Count: 1, Records: record.Append(nil, []byte("x"))}))
	f.Add(wire.AppendHeader(nil, wire.Header{Flags: wire.FlagEventBatchShared, Length: 16 << 20}))
	f.Add(wire.AppendHeader(nil, wire.Header{Flags: 0x8000, Length: 3}))
	f.Add([]byte("FLX1\x00\x01 \"\x00\x00\x00\x15000000000000000000000"))
	f.Add([]byte("FLX1\x00\x01 $\x00\x00\x00\x1500000000\x06\xec\xec\xec\xec\x80\xff000000"))
	f.Add([]byte("FLX1\x00\x01 \x02\x00\x00\x00\x010"))
	f.Add([]byte("FLX1\x00\x01\x00\x00\x00\x00\x00 00\xe10000000000000000000000000000000"))
	f.Add([]byte("\x00\x00\x00\x01"))
	f.Add([]byte("FLX1\x00\x01\x00\x00\x00\x00\x000{\"0000\":\"00000\",\"000000000\":\"\",\"000000000000\"" +
		"00000000000000000000000000000000000000000"))
	f.Add([]byte("FLX1\x00\x01\x00\x00\x00\x00\x0000000000000000000000000000000000000000000000\xf60000000" +
		"000000000000000"))
	f.Add([]byte("FLX1\x00\x01\x00\x00\x00\x00\x0000000000000000000000000000000000000000000000\xd8\x8e000"))
	f.Fuzz(func(t *testing.T, stream []byte) {
		frames, err := readAll(bytes.NewReader(stream))
		if err == nil {
			t.Fatal("no error at the end")
		}
		for _, f := range frames {
			// A subscription ends with an error at a frame that it cannot decompress.
			if f.isCompressed && f.decompress() != nil {
				return
			}
			n := uint32(0)
			for range record.All(f.records) {
				n++
			}
			if !f.hasTimestamps && n != f.recordCount {
				t.Fatalf("%d records in a frame of %d", n, f.recordCount)
			}
		}
	})
}
