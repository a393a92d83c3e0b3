package frozen

import (
	"errors"
	"fmt"
	"hash/crc32"
	"time"

	"felix/client"
	"felix/core/compat"
)

// notes is the content of notesFile. Its format is frozen with the archives.
type notes struct {
	Version compat.Version          `json:"version"`
	Time    time.Time               `json:"time"` // when the files were copied
	CA      string                  `json:"ca"`   // the certificates that clients trusted, as PEM
	Tenants map[string]*tenantNotes `json:"tenants"`
}

type tenantNotes struct {
	// Secrets and Numbers hold values that a broker has chosen, and that a check needs.
	Secrets   map[string]string       `json:"secrets"`
	Numbers   map[string]int64        `json:"numbers"`
	Responses map[string]object       `json:"responses"` // by REST path
	Streams   map[string][]shardNotes `json:"streams"`
	Audit     []any                   `json:"audit"`
}

type shardNotes struct {
	Start   client.Offset `json:"start"`
	End     client.Offset `json:"end"`
	Records []string      `json:"records"` // see describeRecord
}

// noteResponse notes the response to a GET request, without the keys whose values may change.
func (s *tenant) noteResponse(path string, changingKeys ...string) {
	s.t.Helper()
	s.Responses[path] = s.request("GET "+path, "")
	for _, key := range changingKeys {
		deleteKey(s.Responses[path], key)
	}
}

func deleteKey(value any, key string) {
	switch value := value.(type) {
	case object:
		delete(value, key)
		for _, child := range value {
			deleteKey(child, key)
		}
	case []any:
		for _, child := range value {
			deleteKey(child, key)
		}
	}
}

// compareJSON compares two values, but ignores the keys that a later build has added to got.
func (s *tenant) compareJSON(path string, got, want any) {
	switch want := want.(type) {
	case object:
		got, _ := got.(object)
		for key := range want {
			s.compareJSON(path+"."+key, got[key], want[key])
		}
	case []any:
		got, _ := got.([]any)
		s.equal("length of "+path, len(got), len(want))
		for i := range min(len(got), len(want)) {
			s.compareJSON(fmt.Sprint(path, ".", i), got[i], want[i])
		}
	default:
		s.equal(path, got, want)
	}
}

// describeRecord returns a line that depends on all parts of a record.
func describeRecord(r client.Record) string {
	field := func(b []byte) string {
		if b == nil {
			return "null"
		}
		if len(b) > 16 {
			return fmt.Sprintf("%d bytes with CRC %08x", len(b), crc32.ChecksumIEEE(b))
		}
		return fmt.Sprintf("%q", b)
	}
	line := fmt.Sprintf("%d at %d by %s, timestamp %d, key %s", r.Offset, r.Time.UnixMicro(),
		r.Publisher, r.Timestamp.UnixMilli(), field(r.Key))
	for name, value := range r.Headers.AllBytes() {
		line += fmt.Sprintf(", header %s=%s", name, field(value))
	}
	if r.IsNull {
		return line + ", tombstone"
	}
	return line + ", value " + field(append([]byte{}, r.Data...))
}

// readStream reads all retained records, and also returns their number.
func (s *tenant) readStream(stream string) (shards []shardNotes, count int) {
	s.t.Helper()
	info, err := s.client.StreamInfo(s.ctx, stream)
	s.must(err)
	for index := range uint32(info.Shards) {
		var shard shardNotes
		for {
			page, err := s.client.ReadPage(s.ctx, stream, index, shard.End, client.ReadOptions{})
			if trimmed, ok := errors.AsType[*client.CursorError](err); ok && shard.End == 0 {
				shard.Start, shard.End = trimmed.Available, trimmed.Available
				page, err = s.client.ReadPage(s.ctx, stream, index, shard.End, client.ReadOptions{})
			}
			s.must(err)
			if page.Next == shard.End {
				break
			}
			for _, r := range page.Records {
				shard.Records = append(shard.Records, describeRecord(r))
			}
			shard.End = page.Next
		}
		shards = append(shards, shard)
		count += len(shard.Records)
	}
	return shards, count
}

// noteRecords notes the records of a stream. Each round compares them, and appends to every shard.
func (s *tenant) noteRecords(stream string, wantCount int) {
	s.t.Helper()
	shards, count := s.readStream(stream)
	s.equal("number of records in "+stream, count, wantCount)
	s.Streams[stream] = shards
}

// minRestoreGap is below the number of offsets that a restore skips, and above all offsets of records in a new stream.
const minRestoreGap = 1 << 31

func (s *tenant) checkNotes() {
	for path, want := range s.Responses {
		s.compareJSON(path, s.request("GET "+path, ""), want)
	}
	for stream, want := range s.Streams {
		got, count := s.readStream(stream)
		if s.archive == backup && s.round == 0 {
			for i := range min(len(got), len(want)) {
				eventually(s.t, "the restore has skipped offsets of "+stream, func() bool {
					got, count = s.readStream(stream)
					return got[i].End > want[i].End+minRestoreGap
				})
				want[i].End = got[i].End
			}
		}
		s.equal("records of "+stream, got, want)
		for i, shard := range want {
			ack := s.publish(stream, "more", client.ToShard(uint32(i)), client.Key("more"))
			s.equal("next offset of "+stream, ack.Offset, shard.End)
		}
		s.noteRecords(stream, count+len(want))
	}
}
