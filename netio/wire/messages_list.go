package wire

import (
	"encoding/binary"
	"hash/fnv"
	"time"

	"felix/wal/record"
)

const (
	// MaxStreamPageEntries limits a StreamPage, which then has at most 56 KiB.
	MaxStreamPageEntries = 256
	// MaxStreamListWait is the longest time for which the broker delays the response to StreamListWait.
	MaxStreamListWait = 20 * time.Second
)

// A StreamPattern selects the streams of a namespace that match a pattern and to which the client may
// subscribe. See record.CheckPattern for the syntax.
type StreamPattern struct {
	TenantID, Namespace, Pattern string
}

func (p *StreamPattern) encodeOrDecode(f *fieldCodec) {
	f.stringField("tenant_id", &p.TenantID)
	f.stringField("namespace", &p.Namespace)
	f.stringField("pattern", &p.Pattern)
}

// StreamList requests a StreamPage. It requires FeaturePatterns.
type StreamList struct {
	StreamPattern
	After     string // last name of the previous page; empty for the first page
	RequestID uint64
}

func (m *StreamList) MessageType() string { return TypeStreamList }

func (m *StreamList) encodeOrDecode(f *fieldCodec) {
	m.StreamPattern.encodeOrDecode(f)
	f.optionalStringField("after", &m.After)
	f.uintField("request_id", &m.RequestID)
}

// StreamPage is the response to StreamList.
type StreamPage struct {
	Streams   []ListedStream // sorted by name
	More      bool           // further streams follow
	RequestID uint64
}

func (m *StreamPage) MessageType() string { return TypeStreamPage }

func (m *StreamPage) encodeOrDecode(f *fieldCodec) {
	f.objectArrayField("streams", &m.Streams,
		len(`{"name":"","shards":0,"incarnation":0}`), (*ListedStream).encodeOrDecode)
	f.optionalBoolField("more", &m.More)
	f.uintField("request_id", &m.RequestID)
}

// A ListedStream describes a stream in a StreamPage.
type ListedStream struct {
	Name        string
	Shards      uint32
	Incarnation record.Incarnation
	InMemory    bool
}

func (s *ListedStream) encodeOrDecode(f *fieldCodec) {
	f.stringField("name", &s.Name)
	f.uintField("shards", &s.Shards)
	f.uintField("incarnation", &s.Incarnation)
	f.optionalBoolField("in_memory", &s.InMemory)
}

// Digest returns the 64-bit FNV-1a hash of the name, the shard count and the incarnation, with the
// numbers in big-endian order. The digest of a list is the sum of its entries' digests, modulo 2^64.
func (s *ListedStream) Digest() uint64 {
	var buffer [MaxStreamNameBytes + 12]byte
	b := append(buffer[:0], s.Name...)
	b = binary.BigEndian.AppendUint32(b, s.Shards)
	b = binary.BigEndian.AppendUint64(b, uint64(s.Incarnation))
	h := fnv.New64a()
	h.Write(b)
	return h.Sum64()
}

// StreamListWait is a long poll for a change of the selected streams. The broker responds with OK as soon
// as their digest differs from Digest, and after MaxStreamListWait at the latest. Unlike a revision of the
// catalog, a digest reveals nothing about other streams, and also covers changes of permissions. The
// request requires FeaturePatterns.
type StreamListWait struct {
	StreamPattern
	Digest uint64 // see ListedStream.Digest
}

func (m *StreamListWait) MessageType() string { return TypeStreamListWait }

func (m *StreamListWait) encodeOrDecode(f *fieldCodec) {
	m.StreamPattern.encodeOrDecode(f)
	f.uintField("digest", &m.Digest)
}
