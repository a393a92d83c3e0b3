package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"felix/client"
	"felix/netio/sockets"
)

// A client performs adds, conditional puts and commits while the broker is killed repeatedly. No
// write fails, and each is applied exactly once.
func TestWritesApplyExactlyOnceAcrossKills(t *testing.T) {
	t.Parallel()
	host := sockets.RandomLoopbackHost()
	args := []string{"--core-shards", "1", "--dev-shards", "1", "--listen", host + ":0", "--advertise", host}
	d := startDaemon(t, nil, args...)
	args = append(args, "--data", d.home+"/data", "--listen", d.Listen)
	ctx, cancel := context.WithTimeout(context.Background(), 4*testTimeout)
	defer cancel()
	c := d.dial(ctx)
	defer c.Close()
	const writers, kills = 8, 6
	k := c.Cache("values")
	var stop atomic.Bool
	var done [writers]int
	steps := make(chan struct{})
	var wg sync.WaitGroup
	for n := range writers {
		wg.Go(func() {
			key, version := fmt.Sprint(n), client.Absent
			for i := 1; !stop.Load(); i++ {
				sum, err := k.Add(ctx, key, 1, 0)
				if err != nil || sum != int64(i) {
					t.Errorf("add %d of writer %d: %d, %v", i, n, sum, err)
					return
				}
				now, ok, err := k.PutIf(ctx, key, fmt.Append(nil, i), 0, version)
				if err != nil || !ok {
					t.Errorf("put %d of writer %d: rejected=%v, %v", i, n, !ok, err)
					return
				}
				version = now
				_, err = c.PublishEvent(ctx, "events", client.Event{Entity: key, Data: fmt.Append(nil, i)})
				if err != nil {
					t.Errorf("commit %d of writer %d: %v", i, n, err)
					return
				}
				done[n] = i
				select {
				case steps <- struct{}{}:
				default:
				}
			}
		})
	}
	for i := range kills {
		for range 10 * (i + 1) {
			select {
			case <-steps:
			case <-ctx.Done():
				t.Fatal("the writers made no progress")
			}
		}
		// the other writers are at arbitrary points of their requests
		d.signal(syscall.SIGKILL)
		d.waitExit()
		d = startDaemon(t, nil, args...)
	}
	for range writers {
		<-steps
	}
	stop.Store(true)
	wg.Wait()
	events := 0
	for at := client.Offset(0); ; {
		page, err := c.ReadPage(ctx, "events", 0, at, client.ReadOptions{})
		if err != nil {
			t.Fatal(err)
		}
		if len(page.Records) == 0 {
			break
		}
		events += len(page.Records)
		at = page.Next
	}
	for _, n := range done {
		events -= n
	}
	if events != 0 {
		t.Errorf("%d events more than commits", events)
	}
}
