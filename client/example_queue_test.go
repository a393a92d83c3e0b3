package client_test

import (
	"errors"
	"fmt"
	"log"
	"maps"
	"slices"
	"time"

	"felix/client"
)

// The consumers of a group share the records of a stream. A record that is not acknowledged is
// redelivered.
func ExampleClient_Group() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.PublishBatch(ctx, "mails", client.Records([]byte("welcome"), []byte("invoice"))); err != nil {
		log.Fatal(err)
	}

	g, err := c.Group("mails", "senders", client.Prefetch(8), client.PrefetchBytes(1<<20), client.Visibility(10*time.Second),
		client.OnLoss(func(loss *client.LossError) { log.Printf("%d mails were deleted unsent", loss.Records) }))
	if err != nil {
		log.Fatal(err)
	}
	defer g.Close()
	sent := 0
	for m, err := range g.Messages(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		if m.Context().Err() != nil { // pass this context to work that must stop when the lease is lost
			continue
		}
		fmt.Printf("%s, attempt %d\n", m.Data, m.Attempts)
		if err := g.Ack(ctx, m); err != nil {
			log.Fatal(err)
		}
		if sent++; sent == 2 {
			break
		}
	}
	// Output:
	// welcome, attempt 1
	// invoice, attempt 1
}

// Nack retries a record later, and DeadLetter sets aside a record that cannot be processed.
func ExampleGroup_Nack() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.Publish(ctx, "mails", []byte("no recipient")); err != nil {
		log.Fatal(err)
	}
	g, err := c.Group("mails", "senders")
	if err != nil {
		log.Fatal(err)
	}
	defer g.Close()
	for m, err := range g.Messages(ctx) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("attempt", m.Attempts)
		if m.Attempts == 1 {
			err = g.Nack(ctx, m, 10*time.Millisecond)
		} else {
			err = errors.Join(g.Extend(ctx, m, time.Minute), g.DeadLetter(ctx, m))
		}
		if err != nil {
			log.Fatal(err)
		}
		if m.Attempts == 2 {
			break
		}
	}
	letters, err := g.DeadLetters(ctx)
	fmt.Println(len(letters), err)
	fmt.Println(g.Redrive(ctx, letters...))
	for m, err := range g.Messages(ctx) {
		fmt.Println("attempt", m.Attempts, err)
		fmt.Println(g.DeadLetter(ctx, m))
		break
	}
	fmt.Println(g.Discard(ctx, letters...))
	// Output:
	// attempt 1
	// attempt 2
	// 1 <nil>
	// <nil>
	// attempt 1 <nil>
	// <nil>
	// <nil>
}

// A group starts at the oldest record unless Create sets another position. Seek moves it later.
func ExampleGroup_Seek() {
	ctx, c, stop := connect()
	defer stop()
	if _, err := c.PublishBatch(ctx, "mails", client.Records([]byte("welcome"), []byte("invoice"))); err != nil {
		log.Fatal(err)
	}
	g, err := c.Group("mails", "archive")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(g.Create(ctx, client.FromLatest()))
	fmt.Println(g.Seek(ctx, client.FromOffset(1)))
	shards, err := g.Describe(ctx)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("finished below", shards[0].Committed, "of", shards[0].Tail)
	fmt.Println(g.Delete(ctx))
	// Output:
	// <nil>
	// <nil>
	// finished below 1 of 2
	// <nil>
}

func ExampleClient_Cache() {
	ctx, c, stop := connect()
	defer stop()
	sessions := c.Cache("sessions")

	if err := sessions.Put(ctx, "ann", []byte("admin"), time.Hour); err != nil {
		log.Fatal(err)
	}
	value, _, err := sessions.Get(ctx, "ann")
	fmt.Printf("%s %v\n", value, err)
	old, err := sessions.Delete(ctx, "ann")
	fmt.Printf("%s %v\n", old, err)
	value, version, err := sessions.Get(ctx, "ann")
	fmt.Println(value == nil, version == client.Absent, err)
	// Output:
	// admin <nil>
	// admin <nil>
	// true true <nil>
}

// PutIf implements compare-and-swap, so that concurrent writers do not overwrite each other's
// updates.
func ExampleCache_PutIf() {
	ctx, c, stop := connect()
	defer stop()
	stock := c.Cache("stock")

	for change := range 3 {
		value, version, err := stock.Get(ctx, "tea")
		if err != nil {
			log.Fatal(err)
		}
		_, ok, err := stock.PutIf(ctx, "tea", fmt.Appendf(value, "%d", change), 0, version)
		if err != nil || !ok {
			log.Fatal("concurrent update: ", err)
		}
	}
	value, version, err := stock.Get(ctx, "tea")
	fmt.Printf("%s %v\n", value, err)
	_, ok, err := stock.DeleteIf(ctx, "tea", version)
	fmt.Println(ok, err)
	// Output:
	// 012 <nil>
	// true <nil>
}

func ExampleCache_Add() {
	ctx, c, stop := connect()
	defer stop()
	views := c.Cache("views")

	fmt.Println(views.Counter(ctx, "home"))
	fmt.Println(views.Add(ctx, "home", 3, 0))
	fmt.Println(views.Add(ctx, "home", -1, 0))
	fmt.Println(views.Counter(ctx, "home"))
	// Output:
	// 0 false <nil>
	// 3 <nil>
	// 2 <nil>
	// 2 true <nil>
}

// A watch keeps a local map in sync with a cache.
func ExampleCache_Watch() {
	ctx, c, stop := connect()
	defer stop()
	config := c.Cache("config")
	if err := config.Put(ctx, "colour", []byte("red"), 0); err != nil {
		log.Fatal(err)
	}

	mirror := make(map[string]string)
	for change, err := range config.Watch(ctx, client.WatchOptions{Retained: true}) {
		switch {
		case errors.As(err, new(*client.GapError)):
			// All values follow; with several shards, clear only the shard in the error.
			clear(mirror)
		case err != nil:
			log.Fatal(err)
		case change.Synced:
			fmt.Println(mirror)
			if err := config.Put(ctx, "size", []byte("small"), 0); err != nil {
				log.Fatal(err)
			}
		case change.Value == nil:
			delete(mirror, change.Key)
		default:
			mirror[change.Key] = string(change.Value)
		}
		if len(mirror) == 2 {
			break
		}
	}
	fmt.Println(mirror)
	// Output:
	// map[colour:red]
	// map[colour:red size:small]
}

func ExampleCache_Keys() {
	ctx, c, stop := connect()
	defer stop()
	users := c.Cache("users")
	for _, key := range []string{"team-a/ann", "team-a/bob", "team-b/eve"} {
		if err := users.Put(ctx, key, nil, 0); err != nil {
			log.Fatal(err)
		}
	}

	found := make(map[string]bool)
	for key, err := range users.Keys(ctx, "team-a/") {
		if err != nil {
			log.Fatal(err)
		}
		found[key] = true
	}
	fmt.Println(slices.Sorted(maps.Keys(found)))
	// Output: [team-a/ann team-a/bob]
}

// A missing cache reads as empty, so only Exists reveals a mistyped name.
func ExampleCache_Exists() {
	ctx, c, stop := connect()
	defer stop()
	if err := c.Cache("users").Put(ctx, "ann", nil, 0); err != nil {
		log.Fatal(err)
	}
	fmt.Println(c.Cache("users").Exists(ctx))
	fmt.Println(c.Cache("usres").Exists(ctx))
	// Output:
	// true <nil>
	// false <nil>
}

// Commit writes an event and the resulting state changes atomically.
func ExampleClient_PublishEvent() {
	ctx, c, stop := connect()
	defer stop()

	ack, err := c.PublishEvent(ctx, "orders", client.Event{
		Entity: "order-42", Data: []byte("paid"),
		Changes: []client.StateChange{{Key: "status", Value: []byte("paid")}, {Key: "draft", Delete: true}},
	})
	if err != nil {
		log.Fatal(err)
	}
	state, err := c.StateGet(ctx, "orders", "order-42", "status")
	fmt.Printf("%s by event %d %v\n", state.Value, state.Version, err)

	// This commit is not applied, because the offset is already taken.
	next, ok, err := c.PublishEventIf(ctx, "orders", ack.Offset, client.Event{Entity: "order-42", Data: []byte("sent")})
	fmt.Println(next, ok, err)
	// Output:
	// paid by event 0 <nil>
	// 1 false <nil>
}

// If several writers expect the same offset, only one succeeds.
func ExampleClient_PublishIf() {
	ctx, c, stop := connect()
	defer stop()
	for _, who := range []string{"ann", "bob"} {
		now, ok, err := c.PublishIf(ctx, "seats", 0, client.Records([]byte(who)))
		fmt.Println(who, now, ok, err)
	}
	// Output:
	// ann 0 true <nil>
	// bob 1 false <nil>
}

// A cursor is never mistaken for a position in a later stream of the same name.
func ExampleFromCursor() {
	ctx, c, stop := connect()
	defer stop()
	if err := c.CreateStream(ctx, "seats", client.StreamOptions{}); err != nil {
		log.Fatal(err)
	}
	sub, err := c.Subscribe(ctx, "seats")
	if err != nil {
		log.Fatal(err)
	}
	cursor := sub.Cursor()
	sub.Close()
	if err := c.DeleteStream(ctx, "seats"); err != nil {
		log.Fatal(err)
	}
	if err := c.CreateStream(ctx, "seats", client.StreamOptions{}); err != nil {
		log.Fatal(err)
	}

	_, err = c.Subscribe(ctx, "seats", client.FromCursor(cursor))
	fmt.Println(errors.Is(err, client.ErrIncarnationChanged))
	next := cursor.Offsets[0]
	_, _, err = c.PublishIf(ctx, "seats", next, client.Records([]byte("ann")), client.IfIncarnation(cursor.Incarnation))
	fmt.Println(errors.Is(err, client.ErrIncarnationChanged))
	_, _, err = c.PublishEventIf(ctx, "seats", next, client.Event{Entity: "row-1", Data: []byte("ann")},
		client.IfIncarnation(cursor.Incarnation))
	fmt.Println(errors.Is(err, client.ErrIncarnationChanged))
	// Output:
	// true
	// true
	// true
}

// A counter with a time to live counts the requests of one window. Counters can also be listed and
// deleted.
func ExampleCache_Add_expiry() {
	ctx, c, stop := connect()
	defer stop()
	requests := c.Cache("requests")
	for range 3 {
		n, err := requests.Add(ctx, "ann", 1, time.Minute)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("allowed:", n <= 2)
	}
	for counter, err := range requests.Counters(ctx, "") {
		if err == nil {
			_, _, err = requests.DeleteCounter(ctx, counter.Key)
		}
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("deleted", counter.Key, "at", counter.Value)
	}
	// Output:
	// allowed: true
	// allowed: true
	// allowed: false
	// deleted ann at 3
}
