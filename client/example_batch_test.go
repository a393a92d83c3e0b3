package client_test

import (
	"fmt"
	"log"

	"felix/client"
)

// A relay that repeats a part of its previous batch stores only the new records.
func ExampleBatchRecord() {
	ctx, c, stop := connect()
	defer stop()
	rows := []client.BatchRecord{
		{Data: []byte("tea"), Key: []byte("ann"), ID: "row-1"},
		{Data: []byte("cake"), Key: []byte("bob"), ID: "row-2"},
	}
	if _, err := c.PublishBatch(ctx, "outbox", rows[:1]); err != nil {
		log.Fatal(err)
	}
	ack, err := c.PublishBatch(ctx, "outbox", rows)
	if err != nil {
		log.Fatal(err)
	}
	for i, row := range rows {
		fmt.Println(row.ID, ack.Record(i).Offset, ack.Record(i).Duplicate)
	}
	// Output:
	// row-1 0 true
	// row-2 1 false
}
