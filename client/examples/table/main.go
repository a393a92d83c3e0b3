// Table keeps the cities of users in a compacted stream. It loads the table into a map, and then
// follows the changes.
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

const stream = "example-users"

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
	if err := c.DeleteStream(ctx, stream); err != nil && !errors.Is(err, client.ErrNotFound) {
		return err
	}
	options := client.StreamOptions{Compact: true, MaxCompactionLag: time.Minute}
	if err := c.CreateStream(ctx, stream, options); err != nil {
		return err
	}
	for _, user := range []struct{ name, city string }{{"ann", "Oslo"}, {"bob", "Rome"}, {"ann", "Lima"}} {
		if _, err := c.Publish(ctx, stream, []byte(user.city), client.Key(user.name)); err != nil {
			return err
		}
	}

	// The result is the same whether or not the broker has already removed ann's first record.
	sub, err := c.Subscribe(ctx, stream, client.FromEarliest(), client.UntilEnd())
	if err != nil {
		return err
	}
	defer sub.Close()
	cities := map[string]string{}
	for m, err := range sub.All(ctx) {
		if err != nil {
			return err
		}
		apply(cities, m)
	}
	fmt.Println("loaded:", cities)

	// A tombstone deletes a key.
	if _, err := c.Publish(ctx, stream, nil, client.Key("bob"), client.NullValue()); err != nil {
		return err
	}
	m, err := sub.Next(ctx)
	if err != nil {
		return err
	}
	apply(cities, m)
	fmt.Println("after a tombstone:", cities)
	return nil
}

// apply updates the table with one record.
func apply(table map[string]string, m client.Msg) {
	if m.IsNull {
		delete(table, string(m.Key))
	} else {
		table[string(m.Key)] = string(m.Data)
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
