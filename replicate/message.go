package replicate

import (
	"errors"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"felix/wal"
	"felix/wal/record"
)

// A Message is a Raft message between two replicas of a lane, extended with checksums that let the
// receiver detect a lost or diverged log.
//
// Raft does not use Reject in a heartbeat. Here it means that the leader cannot commit and needs
// every replica to accept entries, even a replica whose disk is full.
type Message struct {
	raftpb.Message
	// baseChecksum is the checksum of the sender's entry at Index. In a heartbeat it is the
	// checksum of the entry at Commit, and is valid only if hasCommitChecksum is set.
	baseChecksum uint32
	// lastEntryChecksum is the checksum of the last element of Entries.
	lastEntryChecksum uint32
	hasCommitChecksum bool
}

// Append encodes m without copying its payloads. It appends the header to head, and the data of the
// entries or the snapshot to parts. ParseMessage decodes the concatenation of head and parts. The
// package documentation describes the format.
func (m *Message) Append(head []byte, parts [][]byte) ([]byte, [][]byte) {
	head = record.AppendUvarints(head,
		uint64(m.Type), m.To, m.From, m.Term, m.LogTerm, m.Index, m.Commit, m.RejectHint,
		record.PackFlags(m.Reject, m.hasCommitChecksum), uint64(m.baseChecksum), uint64(m.lastEntryChecksum))
	head = record.AppendUvarints(record.AppendBytes(head, m.Context), uint64(len(m.Entries)))
	for i := range m.Entries {
		e := &m.Entries[i]
		head = record.AppendUvarints(head, e.Term, record.PackFlags(e.Type != raftpb.EntryNormal), uint64(len(e.Data)))
		parts = append(parts, e.Data)
	}
	if m.Snapshot != nil {
		parts = append(parts, m.Snapshot.Data)
	}
	return head, parts
}

var errMalformedMessage = errors.New("replicate: Raft message is malformed, has unknown flags or fails its checksum")

// ParseMessage decodes b into m and verifies the checksums of all entries. m refers to b
// afterwards, so the caller must not reuse b. It may be called from any goroutine.
func ParseMessage(b []byte, m *Message) error {
	f := record.NewDecoder(b)
	*m = Message{Message: raftpb.Message{
		Type: raftpb.MessageType(f.Uvarint()), To: f.Uvarint(), From: f.Uvarint(), Term: f.Uvarint(),
		LogTerm: f.Uvarint(),
		Index:   f.Uvarint(), Commit: f.Uvarint(), RejectHint: f.Uvarint(),
	}}
	f.UnpackFlags(&m.Reject, &m.hasCommitChecksum)
	m.baseChecksum = uint32(f.Uvarint())
	m.lastEntryChecksum = uint32(f.Uvarint())
	m.Context = f.Bytes()
	n := f.ListLen()
	// The payloads follow the entry headers, so skip the headers now and read them again below.
	entryHeaders := f
	for range n {
		f.Uvarint()
		f.UnpackFlags(new(bool))
		f.Uvarint()
	}
	if m.Term == 0 || m.Type < 0 || raft.IsLocalMsg(m.Type) || !f.Done() && len(f.Rest()) == 0 {
		return errMalformedMessage
	}
	rest, sum := f.Rest(), m.baseChecksum
	for i := range uint64(n) {
		e := wal.Entry{Index: m.Index + 1 + i, Term: wal.Term(entryHeaders.Uvarint())}
		entryHeaders.UnpackFlags(&e.IsConfChange)
		size := entryHeaders.Uvarint()
		if size > uint64(len(rest)) {
			return errMalformedMessage
		}
		e.Data, rest = rest[:size:size], rest[size:]
		if err := validateEntry(&e); err != nil {
			return err
		}
		m.Entries = append(m.Entries, toRaftEntry(e))
		sum = e.ID(sum).Checksum
	}
	if m.Type == raftpb.MsgSnap {
		return m.parseSnapshot(rest)
	}
	if len(rest) > 0 || n > 0 && sum != m.lastEntryChecksum {
		return errMalformedMessage
	}
	return nil
}

// validateEntry returns an error unless e holds intact batches or a well-formed membership change.
func validateEntry(e *wal.Entry) error {
	if !e.IsConfChange {
		return wal.CheckBatches(e.Data)
	}
	_, err := ParseMembers(e.Data)
	return err
}

// parseSnapshot sets m.Snapshot from the encoded wal.Snapshot b.
func (m *Message) parseSnapshot(b []byte) error {
	last, members, err := parseSnapshotMeta(b)
	m.Snapshot = &raftpb.Snapshot{
		Data: b,
		Metadata: raftpb.SnapshotMetadata{
			Index: last.Index, Term: uint64(last.Term), ConfState: members.confState(),
		},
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
