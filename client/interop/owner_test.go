package interop

import (
	"fmt"
	"net"
	"slices"
	"testing"

	"felix/wal/record"
)

// A cluster-aware client treats the broker's cores as cluster nodes: it connects to each core that
// owns a shard in use, and sends a shard's records only to its owner. The broker advertises its
// per-core ports on a second loopback address, where a proxy measures the traffic to each port.
func TestClientDialsTheOwnerCores(t *testing.T) {
	forEachAPI(t, func(t *testing.T, apiStyle string) {
		const stream, shards, host = "owned", 8, "127.0.0.2"
		b := startBroker(t, "--core-shards", "2", "--advertise", host)
		b.createStream(streamConfig{Stream: stream, Shards: shards})
		if len(b.Ports) != 2 {
			t.Fatalf("own ports %v, want two", b.Ports)
		}
		links := map[string]*Proxy{}
		var announced []string
		for _, port := range b.Ports {
			addr := net.JoinHostPort(host, fmt.Sprint(port))
			links[addr] = startProxy(t, addr, net.JoinHostPort("127.0.0.1", fmt.Sprint(port)))
			announced = append(announced, addr)
		}
		info, err := b.dial().StreamInfo(stepContext(t), stream)
		if err != nil || len(info.Owners) != shards {
			t.Fatalf("%+v, want one owner per shard (%v)", info, err)
		}
		accepted := sum(b.metric("felix_quic_connections_accepted_total"))

		d := startDriver(t, apiStyle).connect(b, b.Listen)
		d.do("subscribe_sharded", command{"name": "s", "stream": stream})
		endpoints := d.do("endpoints", nil).Endpoints
		for _, addr := range announced {
			if !slices.Contains(endpoints, addr) {
				t.Errorf("the client knows %q, want %s among them", endpoints, addr)
			}
		}

		// Publish to the shards of one core at a time. Records are 10 KB, so that their traffic is
		// distinguishable from keep-alives.
		const records, size = 100, 10_000
		for _, addr := range announced {
			var payloads, keys [][]byte
			for i := 0; len(keys) < records; i++ {
				key := fmt.Appendf(nil, "key-%d", i)
				if info.Owners[record.ShardOf(record.RoutingModulo, key, true, shards)].Addr == addr {
					keys = append(keys, key)
					payloads = append(payloads, slices.Repeat(key, size/len(key)))
				}
				if i > 100*records {
					t.Fatalf("no shard is owned by %s: %+v", addr, info)
				}
			}
			before := map[string]uint64{}
			for a, link := range links {
				before[a] = link.Stats().Up.Bytes
			}
			d.do("publish", command{"stream": stream, "records": payloads, "keys": keys})
			d.next("s", records)
			for a, link := range links {
				sent := int(link.Stats().Up.Bytes - before[a])
				if least := records * size * 9 / 10; a == addr && sent < least {
					t.Errorf("%d bytes went to %s, which owns the shards; want at least %d", sent, a, least)
				} else if a != addr && sent > records*size/10 {
					t.Errorf("%d bytes went to %s, which owns none of the shards", sent, a)
				}
			}
		}
		for addr, link := range links {
			if n := link.Stats().Clients; n != 1 {
				t.Errorf("%d addresses of clients came to %s, want 1", n, addr)
			}
		}
		// Expect one connection to the bootstrap address and one per owner.
		if n := sum(b.metric("felix_quic_connections_accepted_total")) - accepted; n != 3 {
			t.Errorf("the client made %v connections, want 3", n)
		}
	})
}
