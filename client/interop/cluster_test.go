package interop

import (
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"

	"felix/broker"
)

// startTrio starts three brokers whose own ports clients reach through links.
func startTrio(t *testing.T) (brokers map[string]*brokerProcess, links map[string][]*Proxy) {
	brokers, links = map[string]*brokerProcess{}, map[string][]*Proxy{}
	for _, name := range []string{"a", "b", "c"} {
		args := []string{"--node-name", name, "--segment-bytes", "4 MiB", "--advertise", "127.0.0.2"}
		if a := brokers["a"]; a != nil {
			var invitation struct{ Token string }
			json.Unmarshal(a.rest(http.MethodPost, "/v1/cluster/invitations", command{"auto": true}, http.StatusOK), &invitation)
			file := filepath.Join(t.TempDir(), "token")
			if err := os.WriteFile(file, []byte(invitation.Token), 0o600); err != nil {
				t.Fatal(err)
			}
			args = append(args, "--join", file)
		}
		brokers[name] = startBroker(t, args...)
		for _, port := range brokers[name].Ports {
			at := func(host string) string { return net.JoinHostPort(host, fmt.Sprint(port)) }
			links[name] = append(links[name], startLink(t, at("127.0.0.2"), at("127.0.0.1")))
		}
	}
	brokers["c"].awaitRest()
	return brokers, links
}

func (b *brokerProcess) awaitRest() (r broker.ClusterReport) {
	eventually(b.t, "the cluster to rest", func() bool {
		return json.Unmarshal(b.rest(http.MethodGet, "/v1/cluster", nil, http.StatusOK), &r) == nil && r.Stable
	})
	return r
}

// leadAll has a node lead every lane.
func (b *brokerProcess) leadAll(node string) {
	for lane := range len(b.awaitRest().Lanes) - 1 {
		b.rest(http.MethodPost, "/v1/cluster/commands", command{"verb": "move", "lane": lane, "node": node}, http.StatusOK)
	}
	b.awaitRest()
}

// The published client knows one broker. It is redirected, follows a move, sits out a partition each way, and outlives
// the broker that it knew and that led.
func TestFailover(t *testing.T) {
	needClient(t)
	const stream, count = "orders", 20
	brokers, links := startTrio(t)
	a := brokers["a"]
	a.leadAll("b")
	d := startDriver(t, synchronous).connect(a, a.Listen)
	d.do("subscribe", command{"name": "s", "stream": stream, "start": "earliest"})
	next := uint64(0)
	exchange := func(what string, meanwhile func()) {
		records := numbered(what, count)
		publishing := d.start("publish", command{"stream": stream, "records": records, "at_least_once": true})
		meanwhile()
		answer := d.finish(publishing, what)
		if answer.Error != nil {
			t.Fatalf("%s: %v", what, answer.Error)
		}
		sameOffsets(t, stream, answer.Offsets, next, count)
		sameRecords(t, stream, d.next("s", count), next, records)
		next += count
	}
	exchange("redirected", func() {})
	exchange("moving", func() { a.leadAll("c") })
	exchange("moved", func() {})
	for _, way := range []Direction{Up, Down} {
		each := func(do func(*Proxy, ...Direction)) (lost uint64) {
			for _, link := range links["c"] {
				do(link, way)
				lost += link.Stats().Up.Blocked + link.Stats().Down.Blocked
			}
			return lost
		}
		before := each((*Proxy).Block)
		exchange("cut off", func() {
			eventually(t, "datagrams to be lost", func() bool { return each((*Proxy).Block) > before+3 })
			each((*Proxy).Unblock)
		})
	}
	a.leadAll("a")
	exchange("back", func() {})
	a.kill()
	exchange("killed", func() {})
}
