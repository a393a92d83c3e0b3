package queuestate

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"felix/wal/record"
)

// Partitions is the number of partitions into which a checkpoint divides the groups. It is part of
// the on-disk format.
const Partitions = 120

// PartitionOf returns the checkpoint partition of the named group.
func PartitionOf(name string) int { return int(record.KeyHash([]byte(name)) % Partitions) }

// The kinds of sections in a checkpoint partition, other than a group without options. A section starts with a
// zero, which cannot be the length of a name.
const (
	sectionOptions      = 1
	sectionBlock        = 2
	sectionReportedLoss = 3
	sectionPin          = 4
)

// The flags of an entry in a checkpoint. The bits 1 to 8 hold the LeaseMode of a leased entry.
const (
	flagLeased         = 1 << 0
	flagHasKey         = 1 << 9
	flagHasLeaseMillis = 1 << 10
	flagAdmitted       = 1 << 11
	flagRedriveWaiting = 1 << 12

	allFlags = flagLeased | flagHasKey | flagHasLeaseMillis | flagAdmitted | flagRedriveWaiting
)

// AppendPartition appends the committed state of a partition's groups and deferred records to dst. It
// appends nothing for an empty partition. All numbers are unsigned varints.
//
//	partition  (group | 0, sectionOptions, options, group | 0, sectionBlock, block)*
//	group      name length, name, next, lost, skipped, max in flight, delay count, delays,
//	           in-flight entries, dead-letter entries, [0, sectionReportedLoss, reported lost records],
//	           (0, sectionPin, length, pin)*
//	entries    count, then for each entry: offset delta, due, copy offset, member, attempts, delivery,
//	           flags, [key hash (8 bytes)], [lease duration in milliseconds]
//	block      name length, name, record list
func (s *State) AppendPartition(dst []byte, partition int) []byte {
	add := func(g *Group) {
		if g.Partition != partition {
			return
		}
		g = s.committedView(g)
		if g == nil {
			return
		}
		if g.Config.hasOptions() {
			dst = appendOptions(record.AppendUvarints(dst, 0, sectionOptions), g.Config)
		}
		dst = append(record.AppendUvarints(dst, uint64(len(g.Name))), g.Name...)
		dst = record.AppendUvarints(dst, uint64(g.NextOffset), g.LostRecords, g.LostBeforeNext)
		dst = record.AppendUvarints(dst, uint64(g.Config.MaxInFlight), uint64(len(g.Config.RetryDelays)))
		for _, d := range g.Config.RetryDelays {
			dst = record.AppendUvarints(dst, uint64(d.Microseconds()))
		}
		dst = g.inFlight.appendEncoded(dst)
		dst = g.deadLetters.appendEncoded(dst)
		if g.ReportedLostRecords != 0 {
			dst = record.AppendUvarints(dst, 0, sectionReportedLoss, g.ReportedLostRecords)
		}
		for _, p := range g.Pins() {
			dst = record.AppendBytes(record.AppendUvarints(dst, 0, sectionPin), p.appendTo(nil))
		}
	}
	for _, g := range s.groups {
		add(g)
	}
	for _, u := range s.uncommittedUndos() {
		if u.kind == undoDelete {
			add(u.group)
		}
	}
	var records []deferredRecord
	for name, d := range s.deferredSets {
		for _, b := range s.committedBlocks(d, partition) {
			records = slices.AppendSeq(records[:0], b.all())
			dst = append(record.AppendUvarints(dst, 0, sectionBlock, uint64(len(name))), name...)
			dst = appendRecordList(dst, records)
		}
	}
	return dst
}

func (l *entryList) appendEncoded(dst []byte) []byte {
	dst = record.AppendUvarints(dst, uint64(l.len()))
	previous := record.Offset(0)
	for _, e := range l.entries {
		if e.state == stateRemoved {
			continue
		}
		dst = record.AppendUvarints(dst, uint64(e.offset-previous), uint64(e.deadlineMicros),
			uint64(e.changelogCopyOffset), uint64(e.member), uint64(e.attempts), e.deliveryID, e.checkpointFlags())
		if e.keyHash != 0 {
			dst = binary.BigEndian.AppendUint64(dst, e.keyHash)
		}
		if e.leaseMillis != 0 {
			dst = record.AppendUvarints(dst, uint64(e.leaseMillis))
		}
		previous = e.offset
	}
	return dst
}

func (e *entry) checkpointFlags() (flags uint64) {
	switch {
	case e.state == stateLeased:
		flags = flagLeased | uint64(e.mode)<<1
	case e.state == stateRedriveWaiting:
		flags = flagRedriveWaiting
	case e.isAdmitted:
		flags = flagAdmitted
	}
	if e.keyHash != 0 {
		flags |= flagHasKey
	}
	if e.leaseMillis != 0 {
		flags |= flagHasLeaseMillis
	}
	return flags
}

// RestorePartition loads the data that AppendPartition encoded. The state must not contain data of that
// partition yet. If the data is malformed, it returns an error and adds nothing.
func (s *State) RestorePartition(partition int, snapshot []byte) error {
	r := reader{rest: snapshot}
	var groups []*Group
	sets := make(map[string]*deferredSet)
	for len(r.rest) > 0 {
		config, section := new(Config), uint64(0)
		if r.rest[0] == 0 {
			r.byte()
			section = r.uvarint()
		}
		switch section {
		case sectionBlock:
			if !r.readBlock(sets, partition) {
				return errMalformed
			}
			continue
		case sectionReportedLoss:
			reported := r.uvarint()
			if len(groups) == 0 || r.truncated {
				return errMalformed
			}
			groups[len(groups)-1].ReportedLostRecords = reported
			continue
		case sectionPin:
			stored := r.bytes(r.uvarint())
			if len(groups) == 0 || r.truncated {
				return errMalformed
			}
			if err := groups[len(groups)-1].restorePin(stored); err != nil {
				return err
			}
			continue
		case sectionOptions:
			config = r.options()
		case 0:
		default:
			return fmt.Errorf("%w: checkpoint section %d", ErrUnknownFormat, section)
		}
		g := s.readGroup(&r, config)
		// An unknown flag may announce a field, which makes the rest look malformed.
		if err := cmp.Or(r.optionsErr, checkLeaseMode(r.seenLeaseModes)); err != nil {
			return err
		}
		if r.truncated || g.Name == "" || g.Partition != partition {
			return errMalformed
		}
		groups = append(groups, g)
	}
	for _, g := range groups {
		s.add(g)
	}
	for name, restored := range sets {
		d := s.ensureDeferredSet([]byte(name))
		d.merge(restored)
		s.updateDeferredBytes(d)
	}
	s.oldestNeededOffset = 0
	return nil
}

// readGroup decodes a group, whose options are already in config.
func (s *State) readGroup(r *reader, config *Config) *Group {
	g := s.NewGroup(string(r.bytes(r.uvarint())), r.offset())
	g.LostRecords, g.LostBeforeNext = r.uvarint(), r.uvarint()
	g.Config = config
	config.MaxInFlight = uint32(r.uvarint())
	for n := r.uvarint(); n > 0 && !r.truncated; n-- {
		config.RetryDelays = append(config.RetryDelays, time.Duration(r.uvarint())*time.Microsecond)
	}
	g.readEntries(r, &g.inFlight)
	g.readEntries(r, &g.deadLetters)
	return g
}

// readBlock decodes a block of deferred records into the set of its group, and reports whether it is valid.
func (r *reader) readBlock(sets map[string]*deferredSet, partition int) (isValid bool) {
	name := string(r.bytes(r.uvarint()))
	if sets[name] == nil {
		sets[name] = new(deferredSet)
	}
	d, groupPartition := sets[name], PartitionOf(name)
	isValid = true
	r.recordList(func(deferred deferredRecord) {
		_, isRepeated := d.get(deferred.offset)
		isValid = isValid && !isRepeated && blockPartition(groupPartition, deferred.offset) == partition
		if isValid {
			d.add(deferred)
		}
	})
	return isValid && !r.truncated
}

// readEntries decodes the output of entryList.appendEncoded into l, which is one of the group's lists.
func (g *Group) readEntries(r *reader, l *entryList) {
	offset := record.Offset(0)
	for n := r.uvarint(); n > 0 && !r.truncated; n-- {
		offset += r.offset()
		e := entry{
			offset:              offset,
			deadlineMicros:      int64(r.uvarint()),
			changelogCopyOffset: r.offset(),
			member:              uint32(r.uvarint()),
			attempts:            uint16(r.uvarint()),
			deliveryID:          r.uvarint(),
		}
		flags := r.uvarint()
		mode := flags &^ allFlags >> 1
		r.seenLeaseModes |= mode
		if flags&flagHasKey != 0 {
			e.keyHash = r.uint64()
		}
		if flags&flagHasLeaseMillis != 0 {
			e.leaseMillis = uint32(r.uvarint())
		}
		switch isDeadLetter := l == &g.deadLetters; {
		case isDeadLetter && flags&flagRedriveWaiting != 0:
			e.state = stateRedriveWaiting
		case isDeadLetter:
			e.state = stateDeadLetter
		case flags&flagLeased != 0:
			e.state = stateLeased
			e.mode = LeaseMode(mode)
		case e.deadlineMicros != 0:
			e.state = stateRetryDelay
		default:
			e.state = g.stateAfterLease(e.attempts)
			e.isAdmitted = flags&flagAdmitted != 0
		}
		l.put(e)
	}
}
