package main

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"

	"felix/client"
)

const keyBytes = 8

// A keyedStream is a stream with one shard whose keys are the numbers below len(latest).
type keyedStream struct {
	*stream
	node   *node
	latest []client.Offset // by key
	random *rand.Rand
}

// createKeyedStream creates a stream that syncs periodically, and publishes each of its keys once.
func (n *node) createKeyedStream(keys int64, valueBytes int, options client.StreamOptions) *keyedStream {
	s := &keyedStream{
		stream: newStream("table", 1, valueBytes), node: n,
		latest: make([]client.Offset, keys), random: rand.New(rand.NewPCG(1, 2)),
	}
	options.Shards = 1
	n.Must(n.client.CreateStream(n.Context(), s.name, options))
	n.cli("stream", "set", s.name, "--fsync", "periodic")
	s.publish(keys)
	return s
}

// publish appends records and waits for them. Once every key exists, it chooses the keys at random.
func (s *keyedStream) publish(records int64) {
	n := s.node
	publisher, err := n.client.Publisher(s.name)
	n.Must(err)
	var key, value []byte
	for range records {
		offset := s.ends[0]
		s.ends[0]++
		index := int(offset)
		if index >= len(s.latest) {
			index = s.random.IntN(len(s.latest))
		}
		s.latest[index] = offset
		key = binary.BigEndian.AppendUint64(key[:0], uint64(index))
		value = s.appendPayload(value[:0], 0, offset)
		publisher.PublishAsync(n.Context(), value, nil, client.Key(key))
	}
	n.Must(publisher.Close(n.Context()))
}

// bytesOf returns the size of the keys and values of the given number of records.
func (s *keyedStream) bytesOf(records int64) int64 { return records * int64(keyBytes+s.recordBytes) }

// verify replays the stream, and checks that it has the latest record of every key at its offset.
func (s *keyedStream) verify() {
	n := s.node
	sub, err := n.client.Subscribe(n.Context(), s.name, client.FromEarliest())
	n.Must(err)
	defer sub.Close()
	var want []byte
	found := 0
	for next := client.Offset(0); next < s.ends[0]; {
		m, err := sub.Next(n.Context())
		n.Must(err)
		want = s.appendPayload(want[:0], 0, m.Offset)
		if m.Offset < next || len(m.Key) != keyBytes || !bytes.Equal(m.Data, want) {
			n.Fatalf("offset %d of %s is out of order or has the wrong contents", m.Offset, s.name)
		}
		if s.latest[binary.BigEndian.Uint64(m.Key)] == m.Offset {
			found++
		}
		next = m.Offset + 1
	}
	if found != len(s.latest) {
		n.Fatalf("stream %s has the latest records of %d keys, want %d", s.name, found, len(s.latest))
	}
}
