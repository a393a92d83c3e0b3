package replicate

import (
	"errors"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
	"felix/wal/record"
)

// A Message goes from one copy of a lane to another. In a heartbeat, where raft has no use for it, Reject says that the
// leader is stuck and needs every copy, also a full one.
type Message struct {
	raftpb.Message
	// sum is the sender's checksum of the entry at Index or, in a heartbeat, at Commit if known. lastSum is the checksum
	// of the last of Entries.
	sum, lastSum uint32
	hasCommitSum bool
}

// Append appends m to head, and to parts what follows it without being copied. ParseMessage reads both back as one.
func (m *Message) Append(head []byte, parts [][]byte) ([]byte, [][]byte) {
	head = record.AppendNumbers(head, uint64(m.Type), m.To, m.From, m.Term, m.LogTerm, m.Index, m.Commit, m.RejectHint,
		record.Flags(m.Reject, m.hasCommitSum), uint64(m.sum), uint64(m.lastSum))
	head = record.AppendNumbers(record.AppendBytes(head, m.Context), uint64(len(m.Entries)))
	for i := range m.Entries {
		e := &m.Entries[i]
		head = record.AppendNumbers(head, e.Term, record.Flags(e.Type != raftpb.EntryNormal), uint64(len(e.Data)))
		parts = append(parts, e.Data)
	}
	if m.Snapshot != nil {
		parts = append(parts, m.Snapshot.Data)
	}
	return head, parts
}

var errMalformedMessage = errors.New("consensus: a message does not parse, or its entries have another sum than it names")

// ParseMessage reads b, which it keeps, into m, and checks every checksum in it.
func ParseMessage(b []byte, m *Message) error {
	f := record.NewFields(b)
	*m = Message{Message: raftpb.Message{
		Type: raftpb.MessageType(f.Number()), To: f.Number(), From: f.Number(), Term: f.Number(), LogTerm: f.Number(),
		Index: f.Number(), Commit: f.Number(), RejectHint: f.Number(),
	}}
	f.Flags(&m.Reject, &m.hasCommitSum)
	m.sum, m.lastSum, m.Context = uint32(f.Number()), uint32(f.Number()), f.Bytes()
	n := f.Count()
	entryHeaders := f
	for range 3 * n {
		f.Number()
	}
	if m.Term == 0 || m.Type < 0 || raft.IsLocalMsg(m.Type) || !f.Done() && len(f.Rest()) == 0 {
		return errMalformedMessage
	}
	rest, sum := f.Rest(), m.sum
	for i := range uint64(n) {
		e := wal.Entry{Index: m.Index + 1 + i, Term: wal.Term(entryHeaders.Number())}
		entryHeaders.Flags(&e.IsConfChange)
		size := entryHeaders.Number()
		if size > uint64(len(rest)) {
			return errMalformedMessage
		}
		e.Data, rest = rest[:size:size], rest[size:]
		if err := validateEntry(&e); err != nil {
			return err
		}
		m.Entries, sum = append(m.Entries, toRaftEntry(e)), e.ID(sum).Sum
	}
	if m.Type == raftpb.MsgSnap {
		return m.parseSnapshot(rest)
	}
	if len(rest) > 0 || n > 0 && sum != m.lastSum {
		return errMalformedMessage
	}
	return nil
}

func validateEntry(e *wal.Entry) error {
	if !e.IsConfChange {
		return wal.CheckBatches(e.Data)
	}
	_, err := ParseMembers(e.Data)
	return err
}

func (m *Message) parseSnapshot(b []byte) error {
	at, members, err := parseSnapshotMeta(b)
	m.Snapshot = &raftpb.Snapshot{
		Data: b, Metadata: raftpb.SnapshotMetadata{Index: at.Index, Term: uint64(at.Term), ConfState: members.confState()},
	}
	return err
}

// parseSnapshotMeta returns the last included entry and the configuration of an encoded snapshot.
func parseSnapshotMeta(snapshot []byte) (wal.EntryID, Members, error) {
	s, err := wal.ParseSnapshot(snapshot)
	if err != nil {
		return wal.EntryID{}, Members{}, err
	}
	members, err := ParseMembers(s.Members)
	return s.LastEntry(), members, err
}
