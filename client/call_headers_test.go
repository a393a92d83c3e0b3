package client_test

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"sync"
	"testing"

	"felix/client"
	"felix/client/clienttest"
	"felix/netio/wire"
)

func TestRequestWithHeaders(t *testing.T) {
	t.Parallel()
	b := clienttest.Run(t, cores(2))
	b.Stream("prices", 1)
	c, server := b.Client(), b.Client()
	var serving sync.WaitGroup
	defer serving.Wait()
	ctx, cancel := context.WithCancel(within(t))
	defer cancel()
	truncated := client.Headers("\x05ab")
	echo := func(_ context.Context, e client.Envelope) (client.Envelope, error) {
		if string(e.Data) == "invalid" {
			e.Headers = truncated
		}
		return e, nil
	}
	serving.Go(func() {
		if err := server.Serve(ctx, "prices", echo); err != nil {
			t.Errorf("Serve: %v", err)
		}
	})
	awaitServers(t, c, 1)

	_, err := c.Request(ctx, "prices", client.Envelope{Headers: truncated})
	if !errors.Is(err, client.ErrInvalid) {
		t.Errorf("a request with invalid headers: %v", err)
	}
	var failed *client.HandlerError
	_, err = c.Request(ctx, "prices", client.Envelope{Data: []byte("invalid")})
	if !errors.As(err, &failed) || !strings.Contains(failed.Message, "header 1 is truncated") {
		t.Errorf("a reply with invalid headers: %v", err)
	}

	largest := client.Envelope{Data: make([]byte, wire.MaxCallBytes)}
	check(t, largest.AddHeader("a", strings.Repeat("v", wire.MaxCallHeadersBytes-4)))
	if err := largest.AddHeader("b", ""); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("a header beyond the limit: %v", err)
	}
	reply, err := c.Request(ctx, "prices", largest)
	if err != nil || !bytes.Equal(reply.Headers, largest.Headers) || !bytes.Equal(reply.Data, largest.Data) {
		t.Errorf("the reply has %d bytes of headers and %d of data: %v", len(reply.Headers), len(reply.Data), err)
	}
}
