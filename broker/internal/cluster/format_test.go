package cluster

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/shard/route"
	"felix/core/golden"
	"felix/replicate/placement"
	"felix/replicate/probe"
	"felix/wal"
	"felix/wal/record"
)

func TestHeartbeatFormat(t *testing.T) {
	now := time.UnixMicro(1_700_000_000_000_000)
	status := &placement.NodeStatus{CatalogRevision: 9, MaxVersion: 4, Addr: "b:5100", CannotLeadReason: ReasonStopping}
	reading := clocks.Reading{ProcessID: 7, UptimeMicros: 8, WallMicros: now.UnixMicro()}
	frame := encodeHeartbeat(reading, mustEncodeJSON(status), []byte("gossip"), map[NodeID]string{3: "c:5100"})
	reasons := []string{ReasonStopping, reasonIsolated, reasonSlowDisk}
	golden.Check(t, "testdata/no_lead_reasons.json", mustEncodeJSON(reasons))

	n := New(Config{
		Now:     func() time.Time { return now.Add(-time.Second) },
		Elapsed: func() time.Duration { return 1 },
		Clocks:  clocks.NewTable(1, func() time.Duration { return 1 }),
	})
	f := record.NewDecoder(golden.Check(t, "testdata/heartbeat.bin", frame))
	f.Uvarint() // the frame kind
	if err := n.onHeartbeat(2, &f); err != nil {
		t.Fatal(err)
	}
	p := n.peers[2]
	if !reflect.DeepEqual(p.status, status) || string(p.gossip) != "gossip" || p.clockOffset != time.Second ||
		!p.announcedShutdown || n.peers[3].addr != "c:5100" {
		t.Errorf("the heartbeat decodes to %+v", p)
	}
}

func TestProbeFormat(t *testing.T) {
	golden.Check(t, "testdata/probe.bin", encodeProbe(time.Second, true))
	golden.Check(t, "testdata/probe_response.bin", encodeProbeResponse(uint64(time.Second), probe.Report{}))
	golden.JSON(t, "testdata/suspects.json", placement.NodeStatus{
		AcceptsProbes: true, Suspects: map[NodeID]probe.Suspicion{2: {Cause: probe.Disk, Delay: time.Second}},
	})
}

func TestRPCFormat(t *testing.T) {
	request := rpcRequest{
		FetchRecords:         &fetchRequest{1, []wal.MissingRange{{Shard: 2, From: 3, To: 4, Slot: 5}}},
		SnapshotOfLane:       new(uint64(6)),
		CatalogAfterRevision: new(uint64(7)),
		RecoverLostNodes:     &[]string{"b"},
		SalvageCatalog:       true,
		Query:                json.RawMessage(`"query"`),
	}
	head := record.AppendUvarints(nil, frameRPCRequest, 9)
	stored := golden.Check(t, "testdata/rpc_request.bin", slices.Concat(head, mustEncodeJSON(request)))
	var decoded rpcRequest
	if err := json.Unmarshal(stored[len(head):], &decoded); err != nil || !reflect.DeepEqual(decoded, request) {
		t.Errorf("the request decodes to %+v, %v", decoded, err)
	}

	head = record.AppendUvarints(nil, frameRPCResponse, 9)
	body := slices.Concat(route.EncodeResult([2]uint64{1, 2}, []byte("payload"), nil)...)
	stored = golden.Check(t, "testdata/rpc_response.bin", slices.Concat(head, body))
	var result [2]uint64
	payload, err := route.ParseResult(stored[len(head):], &result)
	if err != nil || result != [2]uint64{1, 2} || !bytes.Equal(payload, []byte("payload")) {
		t.Errorf("the response decodes to %v, %q, %v", result, payload, err)
	}

	body = slices.Concat(route.EncodeResult(nil, nil, errors.New("failure"))...)
	stored = golden.Check(t, "testdata/rpc_error.bin", slices.Concat(head, body))
	if _, err := route.ParseResult(stored[len(head):], nil); err == nil || err.Error() != "failure" {
		t.Errorf("the error decodes to %v", err)
	}
}

func TestFormatOfRPCsAboutCopies(t *testing.T) {
	golden.Check(t, "testdata/rpc_copies.json", mustEncodeJSON([]any{
		rpcRequest{ConfirmCopies: &confirmRequest{1, 2, []uint64{3}}, ListCopies: &listRequest{[]uint64{4}, 5}},
		storedCopy{Lane: 1, ID: 2, Snapshot: []byte{3}, Missing: []wal.MissingRange{{Shard: 2, From: 4, To: 5}}},
	}))
}

func TestLaterHeartbeatsAndRPCs(t *testing.T) {
	elapsed := func() time.Duration { return 1 }
	n := New(Config{Now: func() time.Time { return time.Unix(1, 0) }, Elapsed: elapsed, Clocks: clocks.NewTable(1, elapsed)})
	f := record.NewDecoder(encodeHeartbeat(clocks.Reading{}, []byte(`{"later":{},"addr":"b:1"}`), nil, nil)[1:])
	if err := n.onHeartbeat(2, &f); err != nil || n.peers[2].status.Addr != "b:1" {
		t.Errorf("an optional key gives %v", err)
	}
	var request rpcRequest
	if err := json.Unmarshal([]byte(`{"later":{}}`), &request); err != nil {
		t.Fatal(err)
	}
	if _, _, err := n.handleRPC(t.Context(), &request); err == nil || !strings.Contains(err.Error(), "upgrade") {
		t.Errorf("an unknown method gives %v", err)
	}
}
