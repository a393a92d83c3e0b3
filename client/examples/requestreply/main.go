// Requestreply runs a price service and calls it through the broker. It shows a reply, an error
// from the handler, and a request for which no server is running.
//
// The server and the caller would normally be separate programs. Several servers may serve the
// same stream, and the broker then distributes the requests among them.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"felix/client"
)

const stream = "example-prices"

var prices = map[string]string{"coffee": "3.50", "tea": "2.80"}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := run(ctx); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	c, err := dial(ctx)
	if err != nil {
		return err
	}
	defer c.Close()
	// The stream only names the service. The broker stores neither requests nor replies.
	if err := c.CreateStream(ctx, stream, client.StreamOptions{}); err != nil {
		return err
	}

	// Requests are not queued for a server that starts later.
	_, err = c.Request(ctx, stream, client.Envelope{Data: []byte("coffee")})
	if errors.Is(err, client.ErrNoServer) {
		fmt.Println("no server is running yet")
	} else if err != nil {
		return err
	}

	serving, stopServing := context.WithCancel(ctx)
	defer stopServing()
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := c.Serve(serving, stream, lookUpPrice); err != nil {
			log.Fatal(err)
		}
	}()

	for _, item := range []string{"coffee", "tea", "caviar"} {
		price, err := requestPrice(ctx, c, item)
		var failed *client.HandlerError
		switch {
		case err == nil:
			fmt.Printf("%s costs %s\n", item, price)
		case errors.As(err, &failed):
			fmt.Printf("the server returned an error: %s\n", failed.Message)
		default:
			return err
		}
	}

	// Serve finishes the requests that it has received before it returns.
	stopServing()
	<-stopped
	return nil
}

// lookUpPrice handles one request. Serve calls it concurrently, and its context ends when the
// caller's deadline passes.
func lookUpPrice(_ context.Context, request client.Envelope) (client.Envelope, error) {
	price, ok := prices[string(request.Data)]
	if !ok {
		return client.Envelope{}, fmt.Errorf("%s is not on the menu", request.Data)
	}
	return client.Envelope{Data: []byte(price)}, nil
}

// requestPrice calls the service, and retries while no server is running. That retry is always
// safe, because ErrNoServer means that no handler has received the request.
func requestPrice(ctx context.Context, c *client.Client, item string) ([]byte, error) {
	// Without a deadline, a handler that hangs would block the caller indefinitely.
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	for {
		reply, err := c.Request(ctx, stream, client.Envelope{Data: []byte(item)})
		if !errors.Is(err, client.ErrNoServer) {
			return reply.Data, err
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// dial connects to the broker that the environment names. The default is a felixd that was started
// in the current directory.
func dial(ctx context.Context) (*client.Client, error) {
	addr := cmp.Or(os.Getenv("FELIX_SERVER"), "localhost:5000")
	caFile := cmp.Or(os.Getenv("FELIX_CA_FILE"), "felix-data/tls/cert.pem")
	opts := []client.Option{client.WithCAFile(caFile)}
	if keyFile := os.Getenv("FELIX_AUTH_TOKEN_FILE"); keyFile != "" {
		opts = append(opts, client.WithKeyFile(keyFile))
	}
	return client.Dial(ctx, addr, opts...)
}
