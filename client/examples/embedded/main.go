// Embedded runs a broker inside the program, so it needs no felixd. It starts the broker twice on
// the same data directory to show that the records survive a restart.
//
// The broker runs on Linux and macOS. In tests, package clienttest starts and stops it for you.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"felix/broker"
	"felix/client"
)

const stream = "starts"

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := run(ctx); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context) error {
	// A real program would use a permanent directory.
	dataDir, err := os.MkdirTemp("", "felix-embedded-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dataDir)

	for _, name := range []string{"first start", "second start"} {
		if err := runBroker(ctx, dataDir, name); err != nil {
			return err
		}
	}
	return nil
}

// runBroker starts a broker, uses it, and shuts it down.
func runBroker(ctx context.Context, dataDir, name string) error {
	// By default the broker listens on a free loopback port with a self-signed certificate, has no
	// HTTP listener, and logs nothing. Only this user and root can connect without credentials.
	b, err := broker.Start(ctx, broker.Config{
		DataDir:      dataDir,
		Cores:        1,         // event loops; the default is one per CPU, at most 64
		MemoryBudget: 128 << 20, // the default is a quarter of the machine's memory
	})
	if err != nil {
		return err
	}
	err = publishAndList(ctx, b, name)

	// Drain completes the requests that the broker has accepted, and Close stops the broker.
	return errors.Join(err, b.Drain(ctx), b.Close())
}

// publishAndList publishes one record and prints all records of the stream.
func publishAndList(ctx context.Context, b *broker.Broker, name string) error {
	// The program talks to its own broker through the ordinary client.
	c, err := client.Dial(ctx, b.Addr().String(), client.WithCAFile(b.CAFile()))
	if err != nil {
		return err
	}
	defer c.Close()

	if err := c.CreateStream(ctx, stream, client.StreamOptions{}); err != nil {
		return err
	}
	if _, err := c.Publish(ctx, stream, []byte(name)); err != nil {
		return err
	}
	const shard, firstOffset = 0, 0
	page, err := c.ReadPage(ctx, stream, shard, firstOffset, client.ReadOptions{})
	if err != nil {
		return err
	}
	fmt.Printf("records after the %s:\n", name)
	for _, record := range page.Records {
		fmt.Printf("  %d: %s\n", record.Offset, record.Data)
	}
	return nil
}
