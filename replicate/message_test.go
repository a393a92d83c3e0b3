package replicate

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
	"felix/wal/record"
)

// A Copy is tested with all that is around it, by the simulation of broker/internal/cluster.

func encode(m *Message) []byte {
	head, parts := m.Append(nil, nil)
	return append(head, slices.Concat(parts...)...)
}

// appendOf returns a message with one group of a real lane.
func appendOf(t testing.TB) *Message {
	dir, opts := t.TempDir(), wal.Options{Now: time.Now, SegmentBytes: 1 << 20}
	if err := wal.Prepare(dir, opts, &wal.Write{ReplicaID: 1}); err != nil {
		t.Fatal(err)
	}
	lane, _, err := wal.Open(dir, opts)
	if err != nil {
		t.Fatal(err)
	}
	defer lane.Close()
	b := &wal.Batch{Kind: wal.KindRecords, Shard: 1, Count: 1, Records: record.Append(nil, []byte("payload"))}
	if _, err := lane.Append(b, wal.OnCommit, 0); err != nil {
		t.Fatal(err)
	}
	e := wal.Entry{Index: 8, Term: 2, Data: lane.Seal(true)}
	m := &Message{sum: 5, lastSum: e.ID(5).Sum}
	m.Message = raftpb.Message{Type: raftpb.MsgApp, Term: 2, Index: 7, Entries: []raftpb.Entry{toRaftEntry(e)}}
	return m
}

func TestChangedGroupIsRefused(t *testing.T) {
	m := appendOf(t)
	parses := func() bool { return ParseMessage(encode(m), new(Message)) == nil }
	if !parses() {
		t.Fatal("the message is refused as it is")
	}
	e := &m.Entries[0]
	for i := range e.Data {
		if e.Data[i] ^= 1; parses() {
			t.Errorf("byte %d of %d may change", i, len(e.Data))
		}
		e.Data[i] ^= 1
	}
	if e.Data = nil; parses() {
		t.Error("an empty group may stand for it")
	}
}

func FuzzParseMessage(f *testing.F) {
	f.Add(encode(appendOf(f)))
	s := wal.Snapshot{Members: Members{Voters: []uint64{1, 2, 3}}.Encode(), Shards: []wal.SnapshotShard{{ID: 1, End: 9}}}
	f.Add(encode(&Message{Message: raftpb.Message{
		Type: raftpb.MsgSnap, Term: 1, Snapshot: &raftpb.Snapshot{Data: s.Append(nil)},
	}}))
	f.Fuzz(func(t *testing.T, b []byte) {
		var m, again Message
		if ParseMessage(b, &m) != nil {
			return
		}
		if err := ParseMessage(encode(&m), &again); err != nil || !bytes.Equal(encode(&m), encode(&again)) {
			t.Errorf("%+v comes back as %+v, %v", m, again, err)
		}
	})
}
