package replicate

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"felix/core/golden"
	"felix/wal"
	"felix/wal/record"
)

func encode(m *Message) []byte {
	head, parts := m.Append(nil, nil)
	return append(head, slices.Concat(parts...)...)
}

// newAppendMessage returns an append that holds one commit group from a real lane.
func newAppendMessage(t testing.TB) *Message {
	dir, opts := t.TempDir(), wal.Options{Now: time.Now, SegmentBytes: 1 << 20}
	if err := wal.StoreOffline(dir, opts, &wal.RaftWrite{ReplicaID: 1}); err != nil {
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
	e := wal.Entry{Index: 8, Term: 2, Data: lane.TakeProposal(true)}
	m := &Message{baseChecksum: 5, lastEntryChecksum: e.ID(5).Checksum}
	m.Message = raftpb.Message{Type: raftpb.MsgApp, Term: 2, Index: 7, Entries: []raftpb.Entry{toRaftEntry(e)}}
	return m
}

func TestParseMessageRejectsCorruptEntry(t *testing.T) {
	m := newAppendMessage(t)
	parses := func() bool { return ParseMessage(encode(m), new(Message)) == nil }
	if !parses() {
		t.Fatal("the intact message is rejected")
	}
	e := &m.Entries[0]
	for i := range e.Data {
		if e.Data[i] ^= 1; parses() {
			t.Errorf("corruption of byte %d of %d is not detected", i, len(e.Data))
		}
		e.Data[i] ^= 1
	}
	if e.Data = nil; parses() {
		t.Error("an entry without its data is accepted")
	}
}

func FuzzParseMessage(f *testing.F) {
	f.Add(encode(newAppendMessage(f)))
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
			t.Errorf("%+v decodes as %+v, %v", m, again, err)
		}
	})
}

func TestMessageFormat(t *testing.T) {
	members := Members{Revision: 7, Voters: []uint64{1, 2, 4}, OutgoingVoters: []uint64{1, 2, 3}, Learners: []uint64{5}}
	decoded, err := ParseMembers(golden.Check(t, "testdata/members.bin", members.Encode()))
	if err != nil || !decoded.Equal(members) {
		t.Errorf("members.bin decodes to %+v, %v", decoded, err)
	}

	entry := wal.Entry{Index: 8, Term: 3, IsConfChange: true, Data: members.Encode()}
	for name, m := range map[string]*Message{
		"append.bin": {baseChecksum: 5, lastEntryChecksum: entry.ID(5).Checksum, Message: raftpb.Message{
			Type: raftpb.MsgApp, To: 2, From: 1, Term: 3, LogTerm: 2, Index: 7, Commit: 6,
			Entries: []raftpb.Entry{toRaftEntry(entry)},
		}},
		"heartbeat.bin": {baseChecksum: 5, hasCommitChecksum: true, Message: raftpb.Message{
			Type: raftpb.MsgHeartbeat, To: 2, From: 1, Term: 3, Commit: 6, Reject: true,
		}},
		"append_rejected.bin": {Message: raftpb.Message{
			Type: raftpb.MsgAppResp, To: 1, From: 2, Term: 3, Index: 7, Reject: true, RejectHint: 4,
		}},
		"tail_request.bin":  {Message: raftpb.Message{Type: msgLogEndRequest, Term: 1, Context: []byte("12345678")}},
		"tail_response.bin": {Message: raftpb.Message{Type: msgLogEndResponse, Term: 1, LogTerm: 1, Index: 9}},
	} {
		stored := golden.Check(t, "testdata/"+name, encode(m))
		var parsed Message
		if err := ParseMessage(stored, &parsed); err != nil || !bytes.Equal(encode(&parsed), stored) {
			t.Errorf("%s decodes to %+v, %v", name, parsed, err)
		}
	}
}

func TestParseMessageRejectsMalformedInput(t *testing.T) {
	valid := encode(newAppendMessage(t))
	inputs := map[string][]byte{
		"trailing byte": append(slices.Clone(valid), 0),
		"term 0":        encode(&Message{Message: raftpb.Message{Type: raftpb.MsgHeartbeat}}),
		"local type":    encode(&Message{Message: raftpb.Message{Type: raftpb.MsgHup, Term: 1}}),
		"no snapshot":   encode(&Message{Message: raftpb.Message{Type: raftpb.MsgSnap, Term: 1}}),
	}
	for name, b := range inputs {
		if ParseMessage(b, new(Message)) == nil {
			t.Errorf("%s: accepted", name)
		}
	}
	for n := range valid {
		if ParseMessage(valid[:n], new(Message)) == nil {
			t.Errorf("the first %d of %d bytes are accepted", n, len(valid))
		}
	}
}

func TestLaterMessageFormats(t *testing.T) {
	m := newAppendMessage(t)
	head, _ := m.Append(nil, nil)
	optional := record.AppendBytes(record.AppendUvarints(nil, record.FlagOptionalFields), "later")
	for name, at := range map[string]int{"message": 8, "entry": len(head) - 2} { // the positions of the flags
		var got Message
		err := ParseMessage(slices.Replace(encode(m), at, at+1, optional...), &got)
		if err != nil || !slices.Equal(encode(&got), encode(m)) {
			t.Errorf("an optional field of the %s gives %+v, %v", name, got, err)
		}
		if ParseMessage(slices.Replace(encode(m), at, at+1, 64), &got) == nil {
			t.Errorf("an unknown flag of the %s is accepted", name)
		}
	}
	m.Entries[0].Data = wal.EntryData(wal.Batch{Kind: 2})
	if err := ParseMessage(encode(m), new(Message)); !errors.Is(err, record.ErrUnknownFormat) {
		t.Errorf("an unknown kind of batch gives %v", err)
	}
}
