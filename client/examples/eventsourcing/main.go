// Eventsourcing keeps a bank account as a stream of events, with the current balance beside it.
//
// PublishEvent appends an event and updates the balance atomically, so the two always agree and reading
// the balance needs no replay. PublishEventIf adds optimistic concurrency control, which keeps concurrent
// withdrawals from overdrawing the account.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"felix/client"
)

const (
	stream     = "example-accounts"
	balanceKey = "balance"
)

var errInsufficientFunds = errors.New("insufficient funds")

type event struct {
	Type   string `json:"type"`
	Amount int    `json:"amount"` // change of the balance
}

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
	if err := recreateStream(ctx, c, stream, 1); err != nil {
		return err
	}

	// The account is the entity: it is the key of its events, and it has its own state keys.
	// PublishEvent is unconditional, so it suits an event that does not depend on the current state.
	const account = "ann"
	opened, err := json.Marshal(event{"opened", 100})
	if err != nil {
		return err
	}
	opening := client.Event{Entity: account, Data: opened, Changes: []client.StateChange{setBalance(100)}}
	if _, err := c.PublishEvent(ctx, stream, opening); err != nil {
		return err
	}

	// Five withdrawals race, and the balance covers only three of them.
	results := make(chan error, 5)
	for range cap(results) {
		go func() { results <- withdraw(ctx, c, account, 30) }()
	}
	rejected := 0
	for range cap(results) {
		err := <-results
		if errors.Is(err, errInsufficientFunds) {
			rejected++
		} else if err != nil {
			return err
		}
	}
	fmt.Printf("%d of %d withdrawals were rejected\n", rejected, cap(results))

	state, err := c.StateGet(ctx, stream, account, balanceKey)
	if err != nil {
		return err
	}
	fmt.Printf("stored balance: %s\n", state.Value)
	// Version is the offset of the event that wrote the balance.
	return replay(ctx, c, account, state.Version)
}

// withdraw reads the balance, checks it, and commits only if the shard has not changed since the
// read. After a conflict it starts again.
//
// The condition covers the whole shard, so a commit for another account in the same shard is also
// a conflict. More shards make conflicts rarer.
func withdraw(ctx context.Context, c *client.Client, account string, amount int) error {
	withdrawn, err := json.Marshal(event{"withdrawn", -amount})
	if err != nil {
		return err
	}
	for {
		state, err := c.StateGet(ctx, stream, account, balanceKey)
		if err != nil {
			return err
		}
		if state.Value == nil {
			return fmt.Errorf("withdraw: account %q does not exist", account)
		}
		balance, err := strconv.Atoi(string(state.Value))
		if err != nil {
			return err
		}
		if balance < amount {
			return errInsufficientFunds
		}
		// The balance reflects every record up to AsOf, so it is still current if AsOf+1 is free.
		next := state.AsOf + 1
		_, ok, err := c.PublishEventIf(ctx, stream, next, client.Event{
			Entity: account, Data: withdrawn, Changes: []client.StateChange{setBalance(balance - amount)},
		})
		if err != nil || ok {
			return err // do not retry ErrOutcomeUnknown, because that could withdraw twice
		}
	}
}

func setBalance(balance int) client.StateChange {
	return client.StateChange{Key: balanceKey, Value: []byte(strconv.Itoa(balance))}
}

// replay recomputes the balance from the account's events, up to the event at offset last. The
// events are ordinary records, so a subscription or a consumer group can read them.
func replay(ctx context.Context, c *client.Client, account string, last client.Offset) error {
	sub, err := c.Subscribe(ctx, stream, client.FromEarliest())
	if err != nil {
		return err
	}
	defer sub.Close()

	balance := 0
	for m, err := range sub.All(ctx) {
		if err != nil {
			return err
		}
		if string(m.Key) != account {
			continue
		}
		var e event
		if err := json.Unmarshal(m.Data, &e); err != nil {
			return err
		}
		balance += e.Amount
		fmt.Printf("replay: %s %+d, balance %d\n", e.Type, e.Amount, balance)
		if m.Offset == last {
			break
		}
	}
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
