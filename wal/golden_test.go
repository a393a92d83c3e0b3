package wal

import (
	"bytes"
	"os"
	"path/filepath"
	"reflect"
	"testing"

	"felix/core/golden"
	"felix/wal/record"
)

// checkFormat checks that encoded equals testdata/golden/<name>.hex, and returns the file's bytes.
// A difference means that the on-disk format has changed, which requires a new format version.
func checkFormat(t *testing.T, name string, encoded []byte) []byte {
	t.Helper()
	return golden.HexLines(t, "testdata/golden/"+name+".hex", encoded, 16)
}

func checkDecoded(t *testing.T, got, want any, err error) {
	t.Helper()
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("decoded %+v, error %v; want %+v", got, err, want)
	}
}

func TestGoldenSegmentHeader(t *testing.T) {
	for name, want := range map[string]segmentHeader{
		"segment_header":           {version: formatVersion},
		"segment_header_compacted": {version: formatVersion, flags: segmentFlagDefragmented, defragmented: true},
		"segment_header_recycled":  {version: formatVersion, flags: segmentFlagRecycled, recycled: true},
	} {
		want.lane, want.epoch, want.salt, want.logID = 1, 2, 3, 4
		want.size, want.createdMicros = 64<<20, 5
		var got segmentHeader
		err := parseSegmentHeader(checkFormat(t, name, appendSegmentHeader(nil, &want)), &got)
		checkDecoded(t, got, want, err)
	}
}

func TestGoldenSeal(t *testing.T) {
	want := segmentSeal{epoch: 1, salt: 2, footerPos: 3 * blockSize, lastSequence: 4}
	var got segmentSeal
	err := parseSeal(checkFormat(t, "seal", appendSeal(nil, &want)), &got)
	checkDecoded(t, got, want, err)
}

// goldenBatches returns a batch of every kind, and uses the flags and extensions of plain batches.
func goldenBatches() []Batch {
	ext := AppendExtension(nil, ExtPublisher, "alice")
	ext = AppendExtension(ext, ExtTrace, "trace")
	ext = AppendExtension(ext, ExtExpiry, le.AppendUint64(nil, 1000))
	ext = AppendExtension(ext, ExtKey, "key")
	ext = AppendExtension(ext, ExtAttributes, "")
	batches := []Batch{
		{Kind: KindRecords, Shard: 1, Base: 2, Count: 1, Time: 3, Producer: 4, Sequence: 5, Extensions: ext,
			Records: record.AppendWithAttributes(nil, "k", true, record.Headers("\x01h\x00\x01v"), []byte("one"))},
		{Kind: KindRecords, backfilled: true, Shard: 6, Base: 7, Count: 2, Time: 8, Extensions: []byte{},
			Records: record.Append(record.Append(nil, []byte("two")), nil)},
		{Kind: KindSnapshotSlot, Slot: 9, Shard: 10, Base: 11, Extensions: []byte{}, Records: []byte("state")},
	}
	for _, kind := range []Kind{kindSetStart, kindDelete, kindReleaseSegment, kindCheckpoint,
		kindFooter, kindMembers, kindBecomeReplica, kindInstallSnapshot} {
		batches = append(batches, Batch{Kind: kind, Shard: 12, Base: 13, Extensions: []byte{}, Records: []byte{}})
	}
	return batches
}

func TestGoldenOpaqueBatch(t *testing.T) {
	want := Batch{Kind: KindRecords, Shard: 1, Base: 9, Count: 3, Skip: 4,
		Time: 5, Producer: 6, Sequence: 7, Records: make([]byte, 300)}
	want.SetOpaqueBody([]byte("body"), EncodingKafkaBatch, 4)
	want.Extensions = AppendExtension(want.Extensions, ExtOffsetsPresent, "")
	want.Extensions = AppendExtension(want.Extensions, ExtDigest, le.AppendUint64(nil, 8))
	stored := checkFormat(t, "batch_opaque", appendBatch(nil, &want))
	var got Batch
	err := parseBatch(stored, &got)
	checkDecoded(t, got, want, err)
	if got.DecodedBytes() != 300 || got.encodedSize() != len(stored) {
		t.Errorf("%d decoded and %d encoded bytes, want 300 and %d", got.DecodedBytes(), got.encodedSize(), len(stored))
	}
}

func TestGoldenGap(t *testing.T) {
	want := Batch{Kind: KindRecords, IsTransactional: true, Shard: 1, Base: 2, Time: 5, Extensions: []byte{}}
	want.SetGap(3<<40 + 4)
	data := checkFormat(t, "entry_gap", EntryData(want))
	var got []Batch
	for b := range Batches(data) {
		got = append(got, *b)
	}
	checkDecoded(t, got, []Batch{want}, CheckBatches(data))
}

func assembleGroup(batches []Batch) *groupBuffer {
	g := &groupBuffer{}
	for i := range batches {
		g.add(&batches[i], OnCommit, 0)
	}
	setChecksums(g.directory, g.body)
	return g
}

func TestGoldenCommitGroup(t *testing.T) {
	for name, want := range map[string]groupHeader{
		"commit_group_local":      {localOnly: true},
		"commit_group_replicated": {replicated: true},
	} {
		g := assembleGroup(goldenBatches())
		want.lane, want.segmentEpoch, want.salt = 1, 2, 3
		want.sequence, want.durableSequence, want.writtenMicros = 5, 4, 6
		want.term, want.vote, want.commitIndex = 8, 9, 10
		want.entryIndex, want.entryTerm, want.prevEntryChecksum = 11, 7, 12
		want.directory, want.bodyLen = g.directory, uint32(len(g.body))
		want.prevShardEnds = []shardEnd{{shard: 13, end: 14}}
		stored := checkFormat(t, name, append(appendGroupHeader(nil, &want), g.body...))

		var got scannedGroup
		err := parseGroupHeader(stored, &got.groupHeader)
		checkDecoded(t, got.groupHeader, want, err)
		got.body = stored[got.encodedLen():]
		var batches []Batch
		err = got.forEachBatch(func(_ int, b *Batch, _ batchLocation) error {
			batches = append(batches, *b)
			return nil
		}, func(int) error { return errBadBatch })
		checkDecoded(t, batches, goldenBatches(), err)
	}
}

func TestGoldenEntryData(t *testing.T) {
	want := goldenBatches()[:5] // the kinds that an owner can append
	g := assembleGroup(want)
	data := checkFormat(t, "entry_data", packBatches(g.directory, g.body))
	if err := CheckBatches(data); err != nil {
		t.Fatal(err)
	}
	var got []Batch
	for b := range Batches(data) {
		got = append(got, *b)
	}
	checkDecoded(t, got, want, nil)
}

func TestGoldenCheckpoint(t *testing.T) {
	want := checkpoint{
		shards:        []checkpointShard{{id: 1, start: 2, end: 3, lastAppendMicros: 4}},
		segmentEpochs: []uint64{5, 6},
		slots:         []storedSlot{{shard: 1, slot: 7, segmentEpoch: 6, offset: 9, batchLocation: batchLocation{10, 11, 12}}},
		replicaState:  []byte("replica state"),
	}
	var got checkpoint
	err := parseCheckpoint(checkFormat(t, "checkpoint", appendCheckpoint(nil, &want)), &got)
	checkDecoded(t, got, want, err)
}

func TestGoldenReplicaState(t *testing.T) {
	want := newIndex()
	want.replicaID = 1
	want.termEnds = []EntryID{{Index: 3, Term: 2, Checksum: 4}}
	want.members = []byte("members")
	want.rolledBackFrom[segmentShard{epoch: 15, shard: 8}] = 16
	want.pendingEntries = []*pendingEntry{{
		EntryID:       EntryID{Index: 4, Term: 5, Checksum: 6},
		segmentEpoch:  7,
		groupPos:      3 * blockSize,
		prevShardEnds: []shardEnd{{shard: 8, end: 9}},
		deferredBatches: []deferredBatch{{
			Batch:    Batch{Kind: KindSnapshotSlot, Slot: 10, Shard: 8, Base: 11, Records: []byte{}},
			location: batchLocation{12, 13, 14},
		}},
	}}
	seg := &segment{}
	want.shards[8] = &shardIndex{id: 8, start: 2, end: 9, maxPendingIndex: 4}
	want.shards[8].putClippedExtent(ratedExtent{extent: extent{from: 2, count: 7, bytes: 70, seg: seg}}, 5, 9)

	// The decoder must remove the hole [2, 5) from an extent that covers the whole shard.
	r := recovery{idx: newIndex(), checkpoint: &checkpoint{segmentEpochs: []uint64{15}}}
	r.idx.shards[8] = &shardIndex{id: 8, start: 2, end: 9}
	r.idx.shards[8].putExtent(ratedExtent{extent: extent{from: 2, count: 7, bytes: 70, seg: seg}})
	r.restoreReplicaState(checkFormat(t, "replica_state", want.appendReplicaState(nil)))
	checkDecoded(t, r.idx, want, nil)
}

func goldenFooter() *footer {
	return &footer{
		dataBytes: 1, dataBatches: 2,
		runs: []offsetRun{
			{shard: 3, from: 4, count: 5, bytes: 6, maxTimestampMillis: 17, saving: 2.5},
			{shard: 7, from: 8, count: 9, bytes: 10, maxTimestampMillis: -1},
		},
		slots: []storedSlot{{shard: 11, slot: 12, offset: 13, batchLocation: batchLocation{14, 15, 16}}},
	}
}

func TestGoldenFooter(t *testing.T) {
	got, err := parseFooter(checkFormat(t, "footer", appendFooter(nil, goldenFooter())))
	checkDecoded(t, got, goldenFooter(), err)
}

func goldenRefs() []batchRef {
	return []batchRef{
		{shard: 1, from: 2, timeMicros: 300, maxTimestampMillis: 20, count: 4,
			batchLocation: batchLocation{9000, 60, 7}},
		{shard: 1, from: 6, timeMicros: 301, count: 1, batchLocation: batchLocation{9100, 50, 8}},
		{shard: 9, from: 1 << 40, timeMicros: 200, count: 2, batchLocation: batchLocation{8400, 70, 9}},
	}
}

// The golden files hold the root and the leaf of an index file, without their trailing zeros.
func TestGoldenIndexFile(t *testing.T) {
	h := &segmentHeader{epoch: 1, salt: 2}
	file := encodeIndexFile(h, goldenRefs())
	want := []*indexPage{
		{level: 1, children: []indexChild{{shard: 1, from: 2, page: 1}}},
		{isLastLeaf: true, refs: goldenRefs()},
	}
	for number, name := range []string{"index_root", "index_leaf"} {
		page := make([]byte, blockSize)
		copy(page, checkFormat(t, name, bytes.TrimRight(file[number*blockSize:][:blockSize], "\x00")))
		got, err := parseIndexPage(h, uint32(number), page)
		checkDecoded(t, got, want[number], err)
	}
}

func TestGoldenSnapshot(t *testing.T) {
	want := &Snapshot{
		TermEnds: []EntryID{{Index: 2, Term: 1, Checksum: 3}, {Index: 5, Term: 4, Checksum: 6}},
		Members:  []byte("members"),
		Shards: []SnapshotShard{
			{ID: 7, Start: 8, End: 300, LastTimeMicros: 9, Slots: []SnapshotSlot{{Slot: 10, Offset: 11}}},
		},
	}
	got, err := ParseSnapshot(checkFormat(t, "snapshot", want.Append(nil)))
	checkDecoded(t, got, want, err)
}

func TestGoldenEndFile(t *testing.T) {
	for name, flags := range map[string]uint32{"end_standalone": endFlagStandalone, "end_replica": endFlagOffsetsSkipped} {
		want := &endFileRecord{logID: 1, syncedSequence: 2, term: 3, vote: 4,
			lostTailLimit: EntryID{Index: 6, Term: 5}, flags: flags}
		var encoded [endFileSize]byte
		want.encode(&encoded)
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, "END"), checkFormat(t, name, encoded[:]), 0o600); err != nil {
			t.Fatal(err)
		}
		got, err := readEndFile(OSFS{}, dir)
		checkDecoded(t, got, want, err)
	}
}

// The golden file holds the SCRUB file without its trailing zeros.
func TestGoldenScrubFile(t *testing.T) {
	want := scrubState{startedMicros: 2, completedMicros: 3, lastEpoch: 4, checkedOrder: 5, suspects: []uint64{6, 7}}
	l := &Lane{fs: OSFS{}, dir: t.TempDir()}
	l.initWorkers()
	l.manager.logID = 1
	content := make([]byte, scrubFileBytes)
	copy(content, checkFormat(t, "scrub", bytes.TrimRight(want.encode(1), "\x00")))
	err := os.WriteFile(filepath.Join(l.dir, "SCRUB"), content, 0o600)
	got, _ := l.scrubber.readState()
	checkDecoded(t, got, want, err)
}
