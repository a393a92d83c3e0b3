package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	"felix/client"
)

func ExampleEnvelope() {
	ctx, c, stop := connect()
	defer stop()

	go c.Serve(ctx, "prices", func(_ context.Context, request client.Envelope) (client.Envelope, error) {
		reply := client.Envelope{Data: []byte("3.50 " + request.Headers.Get("currency"))}
		err := reply.AddHeader("valid-until", "noon")
		return reply, err
	})

	request := client.Envelope{Data: []byte("coffee")}
	if err := request.AddHeader("currency", "EUR"); err != nil {
		log.Fatal(err)
	}
	reply, err := c.Request(ctx, "prices", request)
	for errors.Is(err, client.ErrNotFound) || errors.Is(err, client.ErrNoServer) { // the server is still starting
		reply, err = c.Request(ctx, "prices", request)
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s until %s\n", reply.Data, reply.Headers.Get("valid-until"))
	// Output: 3.50 EUR until noon
}
