// Transfer moves money between accounts. A worker takes each order from a work queue, and commits the
// debit, the credit and the acknowledgement of the order in one transaction. One attempt fails halfway,
// and the books still balance.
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

const orders, debits, credits = "example-transfers", "example-debits", "example-credits"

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
	for _, stream := range []string{orders, debits, credits} {
		if err := recreateStream(ctx, c, stream, 2); err != nil {
			return err
		}
	}
	batch := [][]byte{[]byte("ann bob 30"), []byte("bob eve 20"), []byte("eve ann 5")}
	if _, err := c.PublishBatch(ctx, orders, client.Records(batch...)); err != nil {
		return err
	}
	g, err := c.Group(orders, "bookkeepers")
	if err != nil {
		return err
	}

	handle := func(ctx context.Context, order client.Claim) error {
		return c.Transact(ctx, func(tx *client.Tx) error { return book(tx, order) })
	}
	accepting, stopAccepting := context.WithCancel(ctx)
	stopped := make(chan error)
	printErrors := client.OnError(func(err error) { fmt.Println(errors.Unwrap(err)) })
	go func() { stopped <- g.Run(accepting, handle, client.Workers(3), printErrors) }()
	err = errors.Join(printEntries(ctx, c, debits, len(batch)), printEntries(ctx, c, credits, len(batch)))
	stopAccepting()
	return errors.Join(err, <-stopped)
}

// book adds both entries of an order to tx. The commit fails if this worker has lost the order to another worker.
func book(tx *client.Tx, order client.Claim) error {
	var from, to, amount string
	if _, err := fmt.Sscan(string(order.Data), &from, &to, &amount); err != nil {
		return client.Permanent(err)
	}
	if err := tx.Publish(debits, []byte(amount), client.Key(from)); err != nil {
		return err
	}
	if from == "bob" && order.Attempts == 1 {
		return client.RedeliverAfter(10*time.Millisecond, errors.New("the worker failed after bob's debit"))
	}
	if err := tx.Publish(credits, []byte(amount), client.Key(to)); err != nil {
		return err
	}
	return tx.Ack(order)
}

// printEntries waits for the first count entries of a stream, and prints them by account.
func printEntries(ctx context.Context, c *client.Client, stream string, count int) error {
	sub, err := c.Subscribe(ctx, stream, client.FromEarliest())
	if err != nil {
		return err
	}
	defer sub.Close()
	amounts := make(map[string][]string)
	for range count {
		m, err := sub.Next(ctx)
		if err != nil {
			return err
		}
		amounts[string(m.Key)] = append(amounts[string(m.Key)], string(m.Data))
	}
	fmt.Printf("%s: %v\n", stream, amounts)
	return nil
}

// recreateStream deletes the records of an earlier run, so that every run prints the same output.
// A real service calls only CreateStream, which succeeds if the stream exists with these options.
func recreateStream(ctx context.Context, c *client.Client, name string, shards uint32) error {
	err := c.DeleteStream(ctx, name)
	if err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	return c.CreateStream(ctx, name, client.StreamOptions{Shards: shards})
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
