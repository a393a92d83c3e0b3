package client_test

import (
	"errors"
	"strings"
	"testing"

	"felix/client"
	"felix/client/clienttest"
)

// Keys travel as JSON strings, where every invalid byte would become U+FFFD and distinct keys
// would collide.
func TestKeysThatAreNotUTF8AreRejected(t *testing.T) {
	b := clienttest.Run(t)
	durable(t, b, "orders", 1)
	ctx := within(t)
	c := b.Client()
	k := c.Cache("users")
	const bad, replaced = "user\x80", "user\ufffd"
	check(t, k.Put(ctx, replaced, []byte("kept"), 0))
	watch := func(o client.WatchOptions) error {
		o.Retained = true
		for _, err := range k.Watch(ctx, o) {
			return err
		}
		return nil
	}
	last := func(results ...any) error {
		err, _ := results[len(results)-1].(error)
		return err
	}
	for name, err := range map[string]error{
		"Put":          k.Put(ctx, bad, []byte("other"), 0),
		"Get":          last(k.Get(ctx, bad)),
		"PutIf":        last(k.PutIf(ctx, bad, nil, 0, client.Absent)),
		"Delete":       last(k.Delete(ctx, bad)),
		"DeleteIf":     last(k.DeleteIf(ctx, bad, 0)),
		"Add":          last(k.Add(ctx, bad, 1, 0)),
		"Counter":      last(k.Counter(ctx, bad)),
		"Watch key":    watch(client.WatchOptions{Key: bad}),
		"Watch prefix": watch(client.WatchOptions{Prefix: bad}),
		"Commit": last(c.PublishEvent(ctx, "orders", client.Event{
			Entity: "e", Changes: []client.StateChange{{Key: bad}},
		})),
		"StateGet": last(c.StateGet(ctx, "orders", "e", bad)),
	} {
		if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), `"user\x80"`) {
			t.Errorf("%s: got %v, want ErrInvalid with the key", name, err)
		}
	}
	value, _, err := k.Get(ctx, replaced)
	if err != nil || string(value) != "kept" {
		t.Errorf("value of the key with U+FFFD: %q, %v", value, err)
	}

	// Entity keys travel as bytes, so they stay distinct.
	_, err = c.PublishEvent(ctx, "orders", client.Event{
		Entity: "e\x80", Changes: []client.StateChange{{Key: "k", Value: []byte("v")}},
	})
	check(t, err)
	state, err := c.StateGet(ctx, "orders", "e\x81", "k")
	if err != nil || state.Value != nil {
		t.Errorf("state of another entity: %q, %v", state.Value, err)
	}
}
