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

// startThreeNodeCluster starts three brokers. Clients reach their per-core ports through proxies.
func startThreeNodeCluster(t *testing.T) (brokers map[string]*brokerProcess, links map[string][]*Proxy) {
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
			links[name] = append(links[name], startProxy(t, at("127.0.0.2"), at("127.0.0.1")))
		}
	}
	brokers["c"].awaitStable()
	return brokers, links
}

func (b *brokerProcess) awaitStable() (r broker.ClusterReport) {
	eventually(b.t, "the cluster to become stable", func() bool {
		return json.Unmarshal(b.rest(http.MethodGet, "/v1/cluster", nil, http.StatusOK), &r) == nil && r.Stable
	})
	return r
}

// transferAllLeaders makes node the leader of every lane.
func (b *brokerProcess) transferAllLeaders(node string) {
	for lane := range len(b.awaitStable().Lanes) - 1 {
		b.rest(http.MethodPost, fmt.Sprintf("/v1/cluster/lanes/%d/move", lane), command{"node": node}, http.StatusOK)
	}
	b.awaitStable()
}

// The published client is given the address of a single broker. It must follow a redirect and a
// leader transfer, survive a partition in each direction, and keep working after that broker fails
// while it is the leader.
func TestFailover(t *testing.T) {
	requirePythonClient(t)
	const stream, count = "orders", 20
	brokers, links := startThreeNodeCluster(t)
	a := brokers["a"]
	a.createStream(streamConfig{Stream: stream, Shards: 1, Durable: true})
	a.transferAllLeaders("b")
	d := startDriver(t, synchronous).connect(a, a.Listen)
	d.do("subscribe", command{"name": "s", "stream": stream, "start": "earliest"})
	next := uint64(0)
	exchange := func(description string, meanwhile func()) {
		records := labeledRecords(description, count)
		publishing := d.start("publish", command{"stream": stream, "records": records, "at_least_once": true})
		meanwhile()
		resp := d.finish(publishing, description)
		if resp.Error != nil {
			t.Fatalf("%s: %v", description, resp.Error)
		}
		assertOffsets(t, stream, resp.Offsets, next, count)
		assertRecords(t, stream, d.next("s", count), next, records)
		next += count
	}
	exchange("redirected", func() {})
	exchange("moving", func() { a.transferAllLeaders("c") })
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
	a.transferAllLeaders("a")
	exchange("back", func() {})
	a.kill()
	exchange("killed", func() {})
}
