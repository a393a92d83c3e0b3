package coordinator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"testing"
	"time"

	"felix/broker/internal/base/txn"
	"felix/broker/internal/shard/route/routetest"
	"felix/core/golden"
	"felix/wal/record"
)

var (
	sampleHeader = header{
		state: PrepareAbort, producer: txn.Producer{ID: 1 << 62, Epoch: maxEpoch}, previous: txn.Producer{ID: 2, Epoch: 3},
		id: txn.ID{Producer: txn.Producer{ID: 4, Epoch: 5}, Number: 6}, wasForced: true, principal: "key:app",
		timeout: 7 * time.Second, savedAge: 8 * time.Second, startMillis: 9, savedMillis: 10,
		namespaceRevision: 11, incarnation: 12, sequence: 13,
	}
	sampleChunk = participantSet{
		{Kind: txn.Records, Stream: 1, Shard: 2}: 3, {Kind: txn.Offsets, Group: "g"}: 0, {Kind: txn.Claims, Stream: 4}: 5,
	}
)

func TestStoredFormat(t *testing.T) {
	key := chunkKey(sampleHeader.id, 2)
	golden.Check(t, "testdata/entries.txt", fmt.Sprintf("shard %d\n%x %x\n%x %x\n",
		shardIndex(testKey), headerKey(testKey), sampleHeader.encode(), key, sampleChunk.encode()))
	c := newContents()
	c.add(headerKey(testKey), append(sampleHeader.encode(), "optional"...))
	c.add(key, append(sampleChunk.encode(), "optional"...))
	if c.err != nil || c.headers[testKey] != sampleHeader || !maps.Equal(c.participants[sampleHeader.id], sampleChunk) {
		t.Errorf("decoded %+v", c)
	}
	for name, entry := range map[string][2][]byte{
		"type":  {{2}, nil},
		"state": {headerKey(testKey), (&header{state: CompleteAbort + 1}).encode()},
		"kind":  {key, participantSet{{Kind: txn.Claims + 1}: 0}.encode()},
	} {
		c := newContents()
		c.add(entry[0], entry[1])
		if !errors.Is(c.err, record.ErrUnknownFormat) {
			t.Errorf("an unknown %s gives the error %v", name, c.err)
		}
	}
}

func FuzzStoredEntry(f *testing.F) {
	f.Add(headerKey(testKey), sampleHeader.encode())
	f.Add(chunkKey(sampleHeader.id, 0), sampleChunk.encode())
	f.Fuzz(func(_ *testing.T, key, value []byte) { newContents().add(key, value) })
}

func TestCallFormats(t *testing.T) {
	routetest.CheckCall(t, &enlistMethod.Method)
	routetest.CheckCall(t, &resolveMethod.Method)
	routetest.CheckCall(t, &newKeyMethod.Method)
	routetest.CheckCall(t, &beginMethod.Method)
	routetest.CheckCall(t, &decideMethod.Method)
	routetest.CheckCall(t, &describeMethod.Method)
	routetest.CheckCall(t, &listMethod.Method)
	routetest.CheckCall(t, &abortMethod.Method)
}

func TestRejectionsHaveCodes(t *testing.T) {
	for _, err := range rejections {
		if got := errors.Unwrap(asRejection(err)); got != err {
			t.Errorf("%q arrives as %q", err, got)
		}
	}
	if got := asRejection(context.Canceled); errors.Unwrap(got) != txn.ErrUnavailable {
		t.Errorf("an error without a code arrives as %q", got)
	}
}
