package broker

import (
	"errors"
	"fmt"
	"maps"
	"testing"
	"time"

	"felix/client"
	"felix/netio/memnet"
)

// A tableFixture is a cluster with a compacted stream whose tombstones expire after a second.
type tableFixture struct {
	*testCluster
	client *client.Client
	want   map[string]int // the size of each key's value
}

func newTableFixture(t *testing.T) *tableFixture {
	f := &tableFixture{testCluster: newTestCluster(t, "a", "b", "c"), want: map[string]int{}}
	f.ctx = memnet.Context(t)
	f.awaitStable()
	f.moveLeadersTo("a")
	f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{
		Name: "users", Compaction: Compaction{Policy: "compact", MaxLag: time.Second, DeleteRetention: time.Second},
	}))
	f.client = f.dial("a")
	return f
}

func (f *tableFixture) put(key string, size int) {
	f.want[key] = size
	f.must(errorOf(f.client.Publish(f.ctx, "users", make([]byte, size), client.Key(key))))
}

func (f *tableFixture) delete(key string) client.Offset {
	delete(f.want, key)
	ack, err := f.client.Publish(f.ctx, "users", nil, client.Key(key), client.NullValue())
	f.must(err)
	return ack.Offset
}

func (f *tableFixture) awaitRemoval(offset client.Offset) {
	f.await("the record is removed", func() bool {
		memnet.Advance(time.Second)
		page, err := f.client.ReadPage(f.ctx, "users", 0, offset, client.ReadOptions{MaxRecords: 1})
		return err == nil && (len(page.Records) == 0 || page.Records[0].Offset != offset)
	})
}

func (f *tableFixture) subscribe(options ...client.SubscribeOption) *client.Subscription {
	sub, err := f.client.Subscribe(f.ctx, "users", append(options, client.UntilEnd())...)
	f.must(err)
	return sub
}

// readInto applies the rest of sub to table, closes sub, and returns the offsets of its gaps.
func (f *tableFixture) readInto(table map[string]int, sub *client.Subscription) (gaps string) {
	for m, err := range sub.All(f.ctx) {
		if gap, ok := errors.AsType[*client.GapError](err); ok {
			gaps += fmt.Sprintf("[%d, %d)", gap.From, gap.To)
			continue
		}
		f.must(err)
		table[string(m.Key)] = len(m.Data)
		if m.IsNull {
			delete(table, string(m.Key))
		}
	}
	f.must(sub.Close())
	return gaps
}

func TestReaderThatMissesATombstoneGetsAGap(t *testing.T) {
	t.Parallel()
	for name, isLast := range map[string]bool{"at the end": true, "among records": false} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newTableFixture(t)
			for i := range 20 {
				f.put(fmt.Sprint(i), i*i*i)
			}
			table := map[string]int{}
			first := f.subscribe(client.Named("copy"))
			f.readInto(table, first)

			// Superseded records are no loss.
			f.put("1", 5)
			f.put("1", 6)
			f.awaitRemoval(20)
			if gaps := f.readInto(table, f.subscribe(client.Named("copy"))); gaps != "" || !maps.Equal(table, f.want) {
				t.Fatalf("without deletions, the gaps are %s and the table is %v", gaps, table)
			}

			f.delete("2")
			f.put("before", 1)
			tombstone := f.delete("3")
			if !isLast {
				f.put("after", 70_000)
			}
			f.awaitRemoval(tombstone)
			f.moveLeadersTo("b")

			want := fmt.Sprintf("[%d, %d)", tombstone, tombstone+1)
			for name, options := range map[string][]client.SubscribeOption{
				"name":   {client.Named("copy")},
				"cursor": {client.FromCursor(first.Cursor()), client.WithDetails()},
			} {
				rest := map[string]int{}
				gaps := f.readInto(rest, f.subscribe(options...))
				if gaps != want || rest["before"] != 1 || rest["after"] != f.want["after"] {
					t.Errorf("resuming by %s: the gaps are %q instead of %s, and the records are %v", name, gaps, want,
						rest)
				}
			}
			if gaps := f.readInto(table, f.subscribe(client.Named("copy"))); gaps != "" {
				t.Errorf("the gap %s was repeated", gaps)
			}
			for _, option := range []client.SubscribeOption{client.FromEarliest(), client.Named("new")} {
				table := map[string]int{}
				if gaps := f.readInto(table, f.subscribe(option)); gaps != "" || !maps.Equal(table, f.want) {
					t.Errorf("a new reader has the gaps %q and the table %v", gaps, table)
				}
			}
		})
	}
}

// The table exceeds all buffers, so the reader is in its middle during the deletion or the change of the leader.
func TestReaderInTheMiddleOfATable(t *testing.T) {
	t.Parallel()
	for name, missesTombstone := range map[string]bool{"stalls during a deletion": true, "reconnects": false} {
		memnet.Run(t, name, func(t *testing.T) {
			f := newTableFixture(t)
			for i := range 40 {
				f.put(fmt.Sprint(i), 1+i%3*(300<<10))
			}
			f.awaitRemoval(f.delete("39"))
			sub, err := f.client.Subscribe(f.ctx, "users", client.FromEarliest(), client.QueueCapacity(1))
			f.must(err)
			defer sub.Close()
			f.must(errorOf(sub.Next(f.ctx)))
			if missesTombstone {
				f.awaitRemoval(f.delete("0"))
			} else {
				f.moveLeadersTo("b")
			}
			f.put("last", 1)
			hasGap := false
			for m, err := range sub.All(f.ctx) {
				if errors.As(err, new(*client.GapError)) {
					hasGap = true
				} else if f.must(err); string(m.Key) == "last" {
					break
				}
			}
			if hasGap != missesTombstone {
				t.Errorf("the reader has a gap: %t", hasGap)
			}
		})
	}
}
