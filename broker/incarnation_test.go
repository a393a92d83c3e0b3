package broker

import (
	"errors"
	"testing"

	"felix/client"
)

func TestRecreatedStreamKeepsItsOffsetsAcrossLeaders(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	c := f.dial("a")
	for _, name := range []string{"durable", "memory"} {
		options := client.StreamOptions{InMemory: name == "memory"}
		f.must(c.CreateStream(f.ctx, name, options))
		f.must(c.DeleteStream(f.ctx, name))
		f.must(c.CreateStream(f.ctx, name, options))
	}
	f.moveLeadersTo("b") // The new leader takes over shards that have no records yet.
	durable, err := c.Publish(f.ctx, "durable", []byte("first"))
	f.must(err)
	memory, err := c.Publish(f.ctx, "memory", []byte("lost"))
	f.must(err)
	if durable.Offset == 0 || memory.Offset%(1<<40) == 0 {
		t.Errorf("the recreated streams reuse offsets: %d and %d", durable.Offset, memory.Offset)
	}
	sub, err := c.Subscribe(f.ctx, "memory", client.FromEarliest())
	f.must(err)
	f.must(errorOf(sub.Next(f.ctx)))
	before, err := c.ReadPage(f.ctx, "durable", 0, durable.Offset, client.ReadOptions{})
	f.must(err)

	f.moveLeadersTo("c")
	next, err := c.Publish(f.ctx, "durable", []byte("second"))
	f.must(err)
	page, err := c.ReadPage(f.ctx, "durable", 0, durable.Offset, client.ReadOptions{Incarnation: before.Incarnation})
	if err != nil || len(page.Records) != 2 || next.Offset != durable.Offset+1 {
		t.Errorf("after a leader change: %+v, %v; second record at %d", page, err, next.Offset)
	}
	_, err = sub.Next(f.ctx)
	if !errors.As(err, new(*client.GapError)) {
		t.Errorf("in-memory stream after a leader change: got %v, want a gap", err)
	}
}

// The surviving replica may lack acknowledged entries, whose offsets and versions are then reused.
func TestRecoveryFromOneReplicaChangesIncarnations(t *testing.T) {
	t.Parallel()
	f := newTestCluster(t, "a", "b", "c")
	c := f.dial("a")
	f.publishRange(c, 0, 1)
	f.must(c.Cache("locks").Put(f.ctx, "lock", nil, 0))
	_, version, err := c.Cache("locks").Get(f.ctx, "lock")
	f.must(err)
	page, err := c.ReadPage(f.ctx, "orders", 0, 0, client.ReadOptions{})
	f.must(err)
	f.moveLeadersTo("a")
	f.stop("b", "c")
	f.recover("a", "b", "c")

	c = f.dial("a")
	_, err = c.ReadPage(f.ctx, "orders", 0, 0, client.ReadOptions{Incarnation: page.Incarnation})
	if !errors.Is(err, client.ErrIncarnationChanged) {
		t.Errorf("read with the old incarnation: %v", err)
	}
	now, ok, err := c.Cache("locks").PutIf(f.ctx, "lock", nil, 0, version)
	if ok || err != nil || now <= version || now == client.Absent {
		t.Errorf("PutIf with version %d: applied %v, current version %d, error %v", version, ok, now, err)
	}
}
