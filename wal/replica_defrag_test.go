package wal_test

import (
	"bytes"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"felix/wal"
	"felix/wal/faultfs"
	"felix/wal/record"
)

// storeRecord stores an entry that appends one record to shard 1.
func (m *replicaModel) storeRecord() {
	m.store(&wal.RaftWrite{Entry: m.addRecord(true)})
}

func (m *replicaModel) addRecord(isStored bool) wal.Entry {
	return m.addEntry(func(shards map[uint64]modelShard) []wal.Batch {
		return []wal.Batch{m.appendRecords(shards, 1, 1, isStored)}
	})
}

// storeUntilRoll stores records until the active segment has been sealed.
func (m *replicaModel) storeUntilRoll() {
	for rolls := m.lane.StatsOffCore().SegmentRolls; m.lane.StatsOffCore().SegmentRolls == rolls; {
		m.storeRecord()
	}
}

// withOptions reopens the lane with changed options.
func (m *replicaModel) withOptions(change func(*wal.Options)) {
	change(&m.opts)
	m.reopen(m.disk)
}

func (m *replicaModel) mustDefragment() {
	m.t.Helper()
	if err := m.lane.DefragmentOffCore(m.t.Context()); err != nil {
		m.t.Fatal(err)
	}
	if len(filesWithSuffix(m.disk, ".compacted")) == 0 {
		m.t.Fatal("nothing was defragmented")
	}
}

// A replica that did not know that the records of a defragmented segment are committed would let a leader
// replace them after a forced recovery, and would bring them back at its next restart.
func TestDefragmentedRecordsAreDurablyCommitted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, 0)
		m.withOptions(func(o *wal.Options) { o.SyncMarkerDelay = time.Hour })
		m.storeUntilRoll()
		disk := m.disk
		var image atomic.Pointer[faultfs.Disk]
		disk.OnOp(func(faultfs.Op) {
			crashed := disk.Crash(faultfs.DropUnsynced, nil)
			if len(filesWithSuffix(crashed, ".compacted")) > 0 {
				image.CompareAndSwap(nil, crashed)
			}
		})
		m.commit(m.last().Index)
		m.mustDefragment()
		m.reopen(image.Load())
		if n := len(m.rec.PendingEntries); n > 0 {
			t.Errorf("%d entries are pending, although their records were defragmented", n)
		}
	})
}

// The footer of a sealed segment still lists the records that were rolled back after the seal. They must
// not reappear if the file with their replacements is lost.
func TestRolledBackRecordsDoNotReplaceLostFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, 0)
		m.withOptions(func(o *wal.Options) { o.DefragDelay, o.PurgeAfter = time.Hour, time.Hour })
		m.storeUntilRoll()
		m.changeLeader(m.last().Index - 3)
		m.storeUntilRoll()
		m.commit(m.last().Index)
		<-time.After(time.Second)
		image := m.disk.CrashProcess()
		if err := image.Remove("lane/0000000000000002.seg"); err != nil {
			t.Fatal(err)
		}
		m.reopen(image)
		for _, v := range m.applied()[1].records {
			v.isStored = false // a record may be missing, but not wrong
		}
		if err := m.verify(); err != nil {
			t.Error(err)
		}
	})
}

// The same holds while the sealed segment has not been defragmented yet, and if its footer is lost too.
func TestRolledBackRecordsAreNotServedBeforeDefrag(t *testing.T) {
	for _, losesFooter := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			m := newReplicaModel(t, 0)
			m.withOptions(func(o *wal.Options) { o.DefragDelay, o.PurgeAfter = time.Hour, time.Hour })
			m.storeUntilRoll()
			m.changeLeader(m.last().Index - 3)
			keptRecords := len(m.last().shards[1].records)
			m.storeUntilRoll() // No segment is defragmented while it has uncommitted entries.
			image := m.disk.CrashProcess()
			if err := image.Remove("lane/0000000000000002.seg"); err != nil {
				t.Fatal(err)
			}
			if losesFooter {
				const sealed = "lane/0000000000000001.seg"
				image.FlipBit(sealed, int64(len(image.ReadFile(sealed))-4096), 0)
			}
			m.mustClose()
			m.open(image)
			m.commit(m.last().Index)
			for _, v := range m.applied()[1].records[keptRecords:] {
				v.isStored = false // a record may be missing, but not wrong
			}
			if err := m.verify(); err != nil {
				t.Error(err)
			}
		})
	}
}

// The same holds if the segment cannot be defragmented for a long time, or is corrupt itself.
func TestRolledBackRecordsAreNeverServed(t *testing.T) {
	const sealed = "lane/0000000000000001.seg"
	for name, disturb := range map[string]func(m *replicaModel, rolledBack []byte){
		"many terms": func(m *replicaModel, _ []byte) {
			for range 70 {
				m.changeLeader(m.last().Index)
				m.storeRecord()
				m.commit(m.last().Index)
			}
		},
		"corrupt group header": func(m *replicaModel, rolledBack []byte) {
			at := bytes.Index(m.disk.ReadFile(sealed), rolledBack)
			m.disk.FlipBit(sealed, int64(at/4096*4096), 0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				m := newReplicaModel(t, 0)
				m.withOptions(func(o *wal.Options) { o.DisableDefrag = true })
				m.storeUntilRoll()
				oldRecords := m.last().shards[1].records
				m.changeLeader(m.last().Index - 3)
				first := m.last().shards[1].end()
				m.storeUntilRoll()
				m.commit(m.last().Index)
				disturb(m, oldRecords[first].payload)
				m.reopen(m.disk)
				m.storeUntilRoll()
				image := m.disk.CrashProcess()
				if err := image.Remove("lane/0000000000000002.seg"); err != nil {
					t.Fatal(err)
				}
				m.reopen(image)
				if payload, err := m.lane.ReadRecordOffCore(1, first, nil); err == nil {
					t.Errorf("the lost offset %d holds %.12q", first, payload)
				}
				if _, err := m.lane.ReadRecordOffCore(1, first-1, nil); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

// A shard that only an uncommitted entry has written is in no snapshot, and disappears with that entry.
func TestRollbackRemovesCreatedShard(t *testing.T) {
	const id = 2
	records := wal.Batch{Kind: wal.KindRecords, Shard: id, Count: 1, Records: record.Append(nil, []byte("x"))}
	laterRecords := records
	laterRecords.Base = 5
	for name, batches := range map[string][]wal.Batch{
		"records":           {records},
		"start at 0":        {{Kind: wal.KindSetStart, Shard: id}},
		"start":             {{Kind: wal.KindSetStart, Shard: id, Base: 5}},
		"start and records": {{Kind: wal.KindSetStart, Shard: id, Base: 5}, laterRecords},
	} {
		for _, rolls := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", roll ", rolls), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					m := newReplicaModel(t, 0)
					entry := m.addEntry(func(map[uint64]modelShard) []wal.Batch { return batches })
					m.store(&wal.RaftWrite{Entry: entry})
					if rolls {
						m.storeUntilRoll()
						m.reopen(m.disk)
					}
					if err := m.verify(); err != nil {
						t.Errorf("before the rollback: %v", err)
					}
					m.changeLeader(0)
					m.storeRecord()
					for _, when := range []string{"before", "after"} {
						if start, end, ok := m.lane.RangeOffCore(id); ok {
							t.Errorf("%s a restart, the shard has [%d, %d)", when, start, end)
						}
						m.reopen(m.disk)
					}
				})
			})
		}
	}
}

// An interrupted removal of a replica can leave only its defragmented segments. Their records must not
// become part of the next replica in that directory.
func TestOpenRejectsDefragmentedSegmentsWithoutLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, 0)
		m.storeUntilRoll()
		m.commit(m.last().Index)
		m.mustDefragment()
		image := m.disk.CrashProcess()
		for _, name := range filesWithSuffix(image, ".seg") {
			if err := image.Remove(name); err != nil {
				t.Fatal(err)
			}
		}
		m.opts.FS = image
		o, err := tryOpen(t, "lane", m.opts)
		if err == nil {
			o.mustClose()
		}
		if !errors.Is(err, wal.ErrLostLog) {
			t.Errorf("got %v and %+v, want ErrLostLog", err, o.rec)
		}
	})
}

// The lane has no space to write its commit index again, but the log already holds that index.
func TestFullReplicaFreesSpaceAfterRestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, 0)
		m.withOptions(func(o *wal.Options) { o.DefragDelay = time.Hour })
		m.storeUntilRoll()
		m.disk.ConsumeSpace(64 << 20)
		m.storeUntilRoll()
		m.commit(m.last().Index)
		for m.lane.Store(&wal.RaftWrite{Term: m.term}) == nil {
			synctest.Wait()
		}
		m.withOptions(func(o *wal.Options) { o.DefragDelay = time.Second })
		<-time.After(time.Minute)
		if stats := m.lane.StatsOffCore(); stats.ReleasedSegments == 0 {
			t.Errorf("no segment was freed: %+v", stats)
		}
	})
}

// A crash must not leave the output of a defragmentation in the RESERVE file, which is never purged.
func TestReserveFileHoldsNoRecordsAfterCrash(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, 0)
		m.storeUntilRoll()
		disk := m.disk
		disk.ConsumeSpace(64 << 20)
		disk.OnOp(func(op faultfs.Op) {
			crashed := disk.Crash(faultfs.DropUnsynced, nil)
			for _, name := range filesWithSuffix(crashed, "RESERVE") {
				if bytes.Contains(crashed.ReadFile(name), []byte("<value")) {
					t.Errorf("%s holds records after %+v", name, op)
				}
			}
		})
		m.commit(m.last().Index)
		m.mustDefragment()
	})
}

// A leader whose catalog lags may write to a shard that its predecessor has deleted. The shard then
// starts again at offset 0, and the defragmented records from before the deletion must stay dead.
func TestDefragmentedRecordsDoNotExtendRecreatedShard(t *testing.T) {
	for _, bySnapshot := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			m := newReplicaModel(t, 0)
			m.storeUntilRoll()
			m.commit(m.last().Index)
			m.mustDefragment()
			name := filesWithSuffix(m.disk, ".compacted")[0]
			content := m.disk.ReadFile(name)

			deletion := m.addEntry(func(shards map[uint64]modelShard) []wal.Batch {
				delete(shards, 1)
				return []wal.Batch{{Kind: wal.KindDelete, Shard: 1}}
			})
			if bySnapshot {
				m.addRecord(false)
				m.installSnapshot()
				m.backfill(wal.MissingRange{Shard: 1, From: 0, To: 1})
			} else {
				m.store(&wal.RaftWrite{Entry: deletion})
				m.commit(m.last().Index)
				m.storeRecord()
				m.commit(m.last().Index)
			}
			m.reopen(m.disk)
			image := m.disk.CrashProcess()
			image.WriteFile(name, content) // as if other shards had kept the file alive
			m.reopen(image)
			if err := m.verify(); err != nil {
				t.Error(err)
			}
		})
	}
}

// withClockYearAhead reopens the lane with a clock that is a year ahead while the result is true.
func (m *replicaModel) withClockYearAhead() *atomic.Bool {
	isAhead := new(atomic.Bool)
	m.withOptions(func(o *wal.Options) {
		o.DefragDelay, o.PurgeAfter = time.Hour, time.Hour
		o.Now = func() time.Time {
			if isAhead.Load() {
				return time.Now().AddDate(1, 0, 0)
			}
			return time.Now()
		}
	})
	return isAhead
}

func TestRecycledSegmentIsPurgedAfterClockIsSetBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, 0)
		isAhead := m.withClockYearAhead()
		isAhead.Store(true)
		for m.lane.StatsOffCore().RecycledSegments == 0 {
			m.storeUntilRoll()
			m.store(&wal.RaftWrite{Entry: m.addEntry(func(shards map[uint64]modelShard) []wal.Batch {
				return []wal.Batch{{Kind: wal.KindSetStart, Shard: 1, Base: shards[1].end()}}
			})})
			m.commit(m.last().Index)
		}
		isAhead.Store(false)
		<-time.After(2 * m.opts.PurgeAfter)
		for _, name := range m.disk.FileNames() {
			if bytes.Contains(m.disk.ReadFile(name), []byte("<value")) {
				t.Errorf("%s still holds trimmed records", name)
			}
		}
	})
}

// Recovery takes the next segment for a replacement of a lost segment if it was created after the seal.
// A clock that is set back must not have that effect.
func TestRollSurvivesCrashAfterClockIsSetBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newReplicaModel(t, 0)
		isAhead := m.withClockYearAhead()
		m.storeUntilRoll()
		image := m.disk.CrashProcess()
		if err := image.Remove("lane/0000000000000003.seg"); err != nil {
			t.Fatal(err)
		}
		// The clock is ahead only while the segment manager creates the next segment again.
		m.opts.Rand = func() uint64 {
			isAhead.Store(true)
			return 1
		}
		m.reopen(image)
		isAhead.Store(false)

		var images []*faultfs.Disk
		image.OnOp(func(op faultfs.Op) {
			if op.Kind == faultfs.OpSync && op.Path == "lane/0000000000000002.seg" {
				images = append(images, image.Crash(faultfs.KeepUnsynced, nil))
			}
		})
		m.storeUntilRoll()
		m.opts.FS = images[len(images)-1]
		o := openOwner(t, "lane", m.opts)
		defer o.mustClose()
		if o.rec.RaftStateLost {
			t.Errorf("the end of the log is reported as lost: %+v", o.rec.Corruption)
		}
	})
}
