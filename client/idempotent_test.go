package client

import (
	"fmt"
	"sync"
	"testing"

	"felix/broker"
	"felix/broker/brokertest"
	"felix/netio/memnet"
)

// A write whose response is lost with the connection or in a broker restart is applied once, and
// returns its original result.
func TestResentWritesApplyOnce(t *testing.T) {
	t.Parallel()
	for _, transport := range []Transport{TCP, QUIC} {
		t.Run(transport.String(), func(t *testing.T) {
			t.Parallel()
			memnet.Test(t, func(t *testing.T) { testResentWritesApplyOnce(t, transport) })
		})
	}
}

func testResentWritesApplyOnce(t *testing.T, transport Transport) {
	ctx := within(t)
	config := broker.Config{DataDir: t.TempDir(), Listen: "127.0.0.1:0", Cores: 1}
	b, err := brokertest.Start(ctx, config)
	check(t, err)
	defer func() { b.Close() }()
	config.Listen = b.Addr().String()
	for _, stream := range []string{"orders", "seats"} {
		check(t, b.CreateStream(ctx, broker.StreamConfig{
			Tenant: broker.DefaultName, Namespace: broker.DefaultName, Name: stream, Shards: 1, Durable: true,
		}))
	}
	var front string
	var mute func(bool)
	var cut func()
	if transport == TCP {
		l := newTCPLink(t, config.Listen, "127.0.0.1:0")
		front, mute, cut = l.addr, l.muted.Store, l.cut
	} else {
		l := newLink(t, config.Listen)
		front, mute, cut = l.addr, l.mute, l.reset
	}
	dial := func(addr string) *Client {
		c, err := Dial(ctx, addr, WithCAFile(b.CAFile()), WithTransport(transport))
		check(t, err)
		t.Cleanup(func() { c.Close() })
		return c
	}
	c, direct := dial(front), dial(config.Listen)
	k, there := c.Cache("values"), direct.Cache("values")
	get := func(key string) (value []byte, version Offset) {
		value, version, err := there.Get(ctx, key)
		check(t, err)
		return value, version
	}
	events := func(stream string) int {
		page, err := direct.ReadPage(ctx, stream, 0, 0, ReadOptions{})
		check(t, err)
		return len(page.Records)
	}
	for i := range 4 { // after the first round, the broker knows the producers
		check(t, there.Put(ctx, "deleted", []byte("x"), 0))
		_, version := get("changed")
		_, last := get("deleted")
		value := []byte{byte(i)}
		writes := []struct {
			do   func() (any, error)
			want any
		}{
			{func() (any, error) { return k.Add(ctx, "sum", 2, 0) }, int64(2*i + 2)},
			{func() (any, error) { return nil, k.Put(ctx, "put", value, 0) }, nil},
			{func() (any, error) { _, ok, err := k.PutIf(ctx, "changed", value, 0, version); return ok, err }, true},
			{func() (any, error) { _, ok, err := k.DeleteIf(ctx, "deleted", last); return ok, err }, true},
			{func() (any, error) {
				return c.PublishEvent(ctx, "orders", Event{
					Entity: "e", Changes: []StateChange{{Key: "k"}},
				})
			}, Ack{Offset: Offset(i), HasOffset: true}},
			{func() (any, error) {
				now, ok, err := c.PublishIf(ctx, "seats", Offset(2*i), Records(nil, nil))
				return fmt.Sprint(now, ok), err
			}, fmt.Sprint(2*i, true)},
		}
		state := func() string {
			sum, _, err := there.Counter(ctx, "sum")
			check(t, err)
			put, _ := get("put")
			changed, _ := get("changed")
			deleted, _ := get("deleted")
			return fmt.Sprint(sum, put, changed, deleted == nil, events("orders"), events("seats"))
		}
		want := fmt.Sprint(2*i+2, value, value, true, i+1, 2*i+2)
		// Cache the routes before the writes.
		for _, stream := range []string{"orders", "seats"} {
			_, err := c.StateGet(ctx, stream, "e", "k")
			check(t, err)
		}
		_, _, err := k.Get(ctx, "put")
		check(t, err)

		mute(true)
		var wg sync.WaitGroup
		for j, write := range writes {
			wg.Go(func() {
				if got, err := write.do(); err != nil || got != write.want {
					t.Errorf("round %d, write %d: %v, %v, want %v", i, j, got, err, write.want)
				}
			})
		}
		eventually(t, "the writes are applied", func() bool { return state() == want })
		if i%2 == 1 {
			check(t, b.Close())
			b, err = brokertest.Start(ctx, config)
			check(t, err)
		}
		cut()
		mute(false)
		wg.Wait()
		if got := state(); got != want {
			t.Errorf("round %d: %s after the writes were sent again, want %s", i, got, want)
		}
	}
}
