package cluster

import (
	"reflect"
	"testing"
	"time"

	"felix/broker/internal/base/clocks"
	"felix/broker/internal/shard/route/routetest"
	"felix/core/golden"
	"felix/replicate/placement"
	"felix/replicate/probe"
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

func TestCallFormats(t *testing.T) {
	routetest.CheckCall(t, &fetchMethod)
	routetest.CheckCall(t, &snapshotMethod)
	routetest.CheckCall(t, &confirmMethod)
	routetest.CheckCall(t, &listMethod)
	routetest.CheckCall(t, &catalogMethod)
	routetest.CheckCall(t, &recoverMethod)
	routetest.CheckCall(t, &salvageMethod)
}

func TestLaterHeartbeats(t *testing.T) {
	elapsed := func() time.Duration { return 1 }
	n := New(Config{Now: func() time.Time { return time.Unix(1, 0) }, Elapsed: elapsed, Clocks: clocks.NewTable(1, elapsed)})
	f := record.NewDecoder(encodeHeartbeat(clocks.Reading{}, []byte(`{"later":{},"addr":"b:1"}`), nil, nil)[1:])
	if err := n.onHeartbeat(2, &f); err != nil || n.peers[2].status.Addr != "b:1" {
		t.Errorf("an optional key gives %v", err)
	}
}
