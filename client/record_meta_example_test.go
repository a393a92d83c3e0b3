package client_test

import (
	"fmt"
	"log"
	"time"

	"felix/client"
)

// A tombstone tells Kafka applications that its key was deleted.
func ExampleNullValue() {
	ctx, c, stop := connect()
	defer stop()
	deletedAt := time.Date(2030, time.March, 1, 12, 0, 0, 0, time.UTC)
	_, err := c.Publish(ctx, "customers", nil,
		client.Key("customer-1"), client.NullValue(), client.Timestamp(deletedAt), client.NullHeader("reason"))
	if err != nil {
		log.Fatal(err)
	}

	sub, err := c.Subscribe(ctx, "customers", client.FromEarliest())
	if err != nil {
		log.Fatal(err)
	}
	defer sub.Close()
	m, err := sub.Next(ctx)
	if err != nil {
		log.Fatal(err)
	}
	if m.IsNull {
		fmt.Printf("%s was deleted at %v\n", m.Key, m.Timestamp.UTC())
	}
	for name, value := range m.Headers.AllBytes() {
		fmt.Println(name, "is null:", value == nil)
	}
	// Output:
	// customer-1 was deleted at 2030-03-01 12:00:00 +0000 UTC
	// reason is null: true
}
