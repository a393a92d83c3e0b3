package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"felix/client"
)

// Configure creates a group with settings, or changes the settings of an existing group.
func ExampleGroup_Configure() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.Publish(ctx, "mails", []byte("old")); err != nil {
		log.Fatal(err)
	}
	g, err := c.Group("mails", "senders")
	if err != nil {
		log.Fatal(err)
	}
	err = g.Configure(ctx, client.GroupSettings{
		Ordering:    client.OrderByKey,
		MaxAttempts: 10,
		RetryDelays: []time.Duration{time.Second, time.Minute},
	}, client.FromLatest())
	if err != nil {
		log.Fatal(err)
	}
	settings, err := g.Settings(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(settings.MaxAttempts, settings.RetryDelays)
	// Output: 10 [1s 1m0s]
}

// Run settles each record by the result of a handler. ReadDeadLetters returns the records that failed.
func ExampleGroup_Run() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.Publish(ctx, "mails", []byte("welcome")); err != nil {
		log.Fatal(err)
	}
	g, err := c.Group("mails", "senders")
	if err != nil {
		log.Fatal(err)
	}
	running, shutDown := context.WithCancel(ctx) // A service would use signal.NotifyContext.
	defer shutDown()
	send := func(ctx context.Context, m client.Claim) error {
		if m.Attempts == 1 {
			return client.RedeliverAfter(10*time.Millisecond, errors.New("server is busy"))
		}
		shutDown()
		return client.Permanent(errors.New("unknown recipient"))
	}
	err = g.Run(running, send, client.Workers(8), client.GracePeriod(10*time.Second),
		client.OnError(func(err error) { fmt.Println(errors.Unwrap(err)) }))
	if err != nil {
		log.Fatal(err)
	}
	for dead, err := range g.ReadDeadLetters(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("dead letter %s after %d attempts\n", dead.Data, dead.Attempts)
	}
	// Output:
	// server is busy
	// unknown recipient
	// dead letter welcome after 2 attempts
}

// Transact publishes the result of a job and acknowledges the job, all or nothing.
func ExampleClient_Transact() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.Publish(ctx, "mails", []byte("welcome")); err != nil {
		log.Fatal(err)
	}
	g, err := c.Group("mails", "senders")
	if err != nil {
		log.Fatal(err)
	}
	running, shutDown := context.WithCancel(ctx)
	defer shutDown()
	err = g.Run(running, func(ctx context.Context, m client.Claim) error {
		defer shutDown()
		return c.Transact(ctx, func(tx *client.Tx) error {
			if err := tx.Publish("archive", m.Data, client.Ordered()); err != nil {
				return err
			}
			return tx.Ack(m)
		})
	})
	if err != nil {
		log.Fatal(err)
	}
	page, err := c.ReadPage(ctx, "archive", 0, 0, client.ReadOptions{})
	if err != nil {
		log.Fatal(err)
	}
	for _, r := range page.Records {
		fmt.Printf("archived %s\n", r.Data)
	}
	// Output: archived welcome
}
