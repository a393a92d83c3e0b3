package client_test

import (
	"context"
	"fmt"
	"log"

	"felix/client"
)

// A named subscription continues after the last finished record when the program is started again.
func ExampleNamed() {
	ctx := context.Background()
	c, err := client.Dial(ctx, "localhost:5000")
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	sub, err := c.Subscribe(ctx, "orders", client.Named("search-index"))
	if err != nil {
		log.Fatal(err)
	}
	defer sub.Close()
	for m, err := range sub.All(ctx) {
		if err != nil {
			log.Print(err) // client.ErrFenced if a newer subscriber has taken over
			return
		}
		fmt.Printf("index %s\n", m.Data)
	}
}

// A program that buffers its results commits only after it has written them.
func ExampleSubscription_Commit() {
	ctx := context.Background()
	c, err := client.Dial(ctx, "localhost:5000")
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	sub, err := c.Subscribe(ctx, "orders", client.Named("archive", client.ManualCommit()))
	if err != nil {
		log.Fatal(err)
	}
	defer sub.Close()
	var buffered []string
	for m, err := range sub.All(ctx) {
		if err != nil {
			log.Print(err)
			return
		}
		buffered = append(buffered, string(m.Data))
		if len(buffered) < 100 {
			continue
		}
		fmt.Println("archive", buffered)
		buffered = nil
		if err := sub.Commit(ctx); err != nil {
			log.Print(err)
			return
		}
	}
}

// This program lists the named subscriptions of a stream, rewinds one of them, and deletes another.
func ExampleClient_NamedSubscriptions() {
	ctx := context.Background()
	c, err := client.Dial(ctx, "localhost:5000")
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	all, err := c.NamedSubscriptions(ctx, "orders")
	if err != nil {
		log.Fatal(err)
	}
	for _, s := range all {
		fmt.Println(s.Name, "has a lag of", s.Lag)
	}
	if err := c.ResetSubscription(ctx, "orders", "search-index", client.FromEarliest()); err != nil {
		log.Fatal(err)
	}
	if err := c.DeleteSubscription(ctx, "orders", "archive"); err != nil {
		log.Fatal(err)
	}
}

// A program loads the existing records before it starts to serve. Calling All again would follow the changes.
func ExampleUntilEnd() {
	ctx := context.Background()
	c, err := client.Dial(ctx, "localhost:5000")
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	sub, err := c.Subscribe(ctx, "users", client.FromEarliest(), client.UntilEnd())
	if err != nil {
		log.Fatal(err)
	}
	defer sub.Close()
	users := map[string]string{}
	for m, err := range sub.All(ctx) {
		switch {
		case err != nil:
			log.Fatal(err)
		case m.IsNull:
			delete(users, string(m.Key))
		default:
			users[string(m.Key)] = string(m.Data)
		}
	}
	fmt.Println("loaded", len(users), "users")
}
