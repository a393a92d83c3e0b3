package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"time"

	"felix/affinity/machine"
	"felix/client"
	"felix/perf/harness/internal/links"
)

// mtuRecordBytes fills several packets.
const mtuRecordBytes = 16 << 10

func measureMTUs(r run) {
	r.networkCase("1280", 1, 1, func(t *testbed) {
		t.setDeviceMTU(1280)
		t.deployFelix()
		t.reportUDPCheck(t.timeTransfer(t.caseName, func(ctx context.Context) error {
			c, err := t.dialFrom(t.clients[0], client.WithTransport(client.QUIC))
			if err != nil {
				return err
			}
			h := hugeTransfer{c, t.newStream(c, 1), randomBytes(mtuRecordBytes)}
			if err := h.publish(ctx); err != nil {
				return err
			}
			return h.subscribe(ctx)
		}))
	})
	// QUIC needs 1,228 bytes with the headers of IPv4 and UDP.
	r.networkCase("1200", 1, 1, func(t *testbed) {
		t.setDeviceMTU(1200)
		t.deployFelix()
		t.reportUDPCheck(false)
	})
	for _, role := range []string{"publisher", "subscriber"} {
		r.networkCase("falls/device/"+role, 1, 1, func(t *testbed) {
			t.measureFallingMTU(role == "publisher", func() { t.setDeviceMTU(1400) })
		})
		r.networkCase("falls/black-hole/"+role, 1, 1, func(t *testbed) {
			t.measureFallingMTU(role == "publisher", func() {
				t.changeBothWays(t.clients, t.brokers, func(l *links.Link) { l.MTUBytes = 1400 })
			})
		})
	}
}

func (t *testbed) setDeviceMTU(bytes int) {
	for _, host := range t.network.Hosts {
		t.Must(host.SetMTU(bytes))
	}
}

// reportUDPCheck runs felix doctor on the client's host.
func (t *testbed) reportUDPCheck(quicWorks bool) {
	command := t.clients[0].Command(t.Executable("felix"), "doctor", "--only", "udp-blocked", "-o", "json",
		"--server", t.felix[0].Listen, "--admin", t.felix[0].AdminSocket)
	// The exit code is not 0 if doctor finds a problem.
	output, exitErr := exec.CommandContext(t.Context(), command[0], command[1:]...).Output()
	var diagnosis struct {
		Checks []machine.Check `json:"network"`
	}
	err := json.Unmarshal(output, &diagnosis)
	i := slices.IndexFunc(diagnosis.Checks, func(c machine.Check) bool { return c.Name == "UDP" })
	if err != nil || i < 0 {
		t.Fatalf("felix doctor has not checked UDP: %v, %v\n%s", exitErr, err, output)
	}
	check := diagnosis.Checks[i]
	t.ReportTarget(t.caseName+": doctor", fmt.Sprint(check.Status, " UDP ", check.Observed),
		"ok exactly if QUIC works", (check.Status == machine.OK) == quicWorks)
}

// measureFallingMTU times the first record after a call of lower. Either the publisher or the subscriber uses QUIC
// across the link, and the other client runs on the broker's host.
func (t *testbed) measureFallingMTU(isPublisherRemote bool, lower func()) {
	t.deployFelix()
	publisher := must(t.dialFrom(t.brokers[0]))
	subscriber := t.dial(client.WithTransport(client.QUIC))
	if isPublisherRemote {
		publisher, subscriber = subscriber, publisher
	}
	stream := t.newStream(publisher, 1)
	subscription := must(subscriber.Subscribe(t.Context(), stream, client.FromEarliest()))
	transfer := func(ctx context.Context) error {
		h := hugeTransfer{publisher, stream, randomBytes(mtuRecordBytes)}
		if err := h.publish(ctx); err != nil {
			return err
		}
		m, err := subscription.Next(ctx)
		return h.check(m.Data, err)
	}
	for range 100 { // Path MTU discovery raises the packet size meanwhile.
		t.Must(transfer(t.Context()))
		t.Sleep(10 * time.Millisecond)
	}
	lower()
	t.timeTransfer(t.caseName, transfer)
}
