package client_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"felix/client"
	"felix/client/clienttest"
)

func TestCompressedAndPlainBatchesReachAllReaders(t *testing.T) {
	c, ctx := clienttest.Run(t).Client(), within(t)
	p, err := c.Publisher("orders")
	check(t, err)
	var want []string
	publish := func() {
		for _, codec := range []client.Codec{client.Zstd, client.LZ4, client.NoCompression, client.Snappy,
			client.Gzip} {
			for _, size := range []int{300, 1, 40_000} {
				id := fmt.Sprint(len(want))
				for _, variant := range []struct {
					option client.SendOption
					suffix string
				}{
					{client.Ordered(), ""}, {client.Key("k"), " key=k"}, {client.NoAck(), ""},
					{client.Timestamp(time.Now()), ""}, {client.ID(id), " felix-id=" + id},
				} {
					var batch [][]byte
					for range 3 {
						data := fmt.Sprint(len(want), strings.Repeat("x", size))
						batch = append(batch, []byte(data))
						want = append(want, data+variant.suffix)
					}
					p.PublishBatchAsync(ctx, client.Records(batch...), nil, client.Compression(codec), variant.option)
				}
			}
		}
		check(t, p.Flush(ctx))
	}
	publish()
	plain, err := c.Subscribe(ctx, "orders", client.FromOffset(1))
	check(t, err)
	defer plain.Close()
	detailed, err := c.Subscribe(ctx, "orders", client.FromOffset(1), client.WithDetails())
	check(t, err)
	defer detailed.Close()
	read := func(from int) {
		for i := from; i < len(want); i++ {
			for _, sub := range []*client.Subscription{plain, detailed} {
				m, err := sub.Next(ctx)
				check(t, err)
				got := formatRecord(m.Key, m.Headers, m.Data)
				if got != want[i] || m.Offset != client.Offset(i) || m.Time.IsZero() != (sub == plain) {
					t.Fatalf("got %.40q at offset %d and time %v, want %.40q", got, m.Offset, m.Time, want[i])
				}
			}
		}
	}
	read(1)
	publish()
	read(len(want) / 2)
	testReadAttributes(t, c, want)

	_, err = p.Publish(ctx, nil, client.Compression("zip"))
	if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), `"zip"`) {
		t.Errorf("an unknown codec: %v", err)
	}
}
