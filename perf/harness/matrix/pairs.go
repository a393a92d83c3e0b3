package main

import (
	"felix/perf/load"
)

// A pair is a workload that felix and NATS both run with the same guarantee.
type pair struct {
	name      string
	guarantee string      // description for the report
	config    load.Config // without durations; the same for both brokers
	mode      mode        // how NATS provides the guarantee
	metric    metric
	handlers  int // concurrent request handlers of felix
}

// A metric is the measurement that a pair or a cell compares.
type metric struct {
	unit          string // appended to the number
	lowerIsBetter bool
	value         func(f *load.Metrics) *float64
}

var (
	acked     = metric{"/s", false, func(f *load.Metrics) *float64 { return &f.AckedPerSec }}
	delivered = metric{"/s", false, func(f *load.Metrics) *float64 { return f.DeliveredPerSec }}
	ackP50    = metric{" us", true, func(f *load.Metrics) *float64 {
		if f.Ack == nil {
			return nil
		}
		return &f.Ack.P50
	}}
	endP50 = metric{" us", true, func(f *load.Metrics) *float64 {
		if f.E2EUncorrected == nil {
			return nil
		}
		return &f.E2EUncorrected.P50
	}}
	finishP50 = metric{" us", true, func(f *load.Metrics) *float64 {
		if f.Finish == nil {
			return nil
		}
		return &f.Finish.P50
	}}
)

// pairs returns all pairs, grouped by guarantee.
func pairs() (all []pair) {
	shapes := []struct {
		name        string
		size, batch int
	}{{"256B-1", 256, 1}, {"256B-64", 256, 64}, {"4KiB-64", 4096, 64}}
	// add adds one pair for each of shapes[first:].
	add := func(first int, name, guarantee string, m mode, f metric, c load.Config) {
		for _, s := range shapes[first:] {
			c := c
			c.Size, c.Batch = s.size, s.batch
			if c.Batch == 1 && c.Scenario == load.Pub {
				c.InFlight = 64
			}
			all = append(all, pair{name + "-" + s.name, guarantee, c, m, f, 0})
		}
	}
	c := load.Defaults(load.Pub)
	c.Unacked = true
	add(0, "core", "fire and forget, in memory", core, acked, c)
	c.Scenario, c.Subscribers = load.E2E, 1
	add(1, "core-read", "fire and forget, one subscriber gets everything", core, delivered, c)

	// With the default window and batches of 64, NATS would have 262,144 records in flight and,
	// with an fsync per record, need 26 s to acknowledge the last. These smaller windows still
	// saturate both brokers.
	c = load.Defaults(load.Pub)
	c.InFlight = 16
	add(0, "jetstream-memory", "acked, in memory", memory, acked, c)
	c.InFlight, c.Durability = 4, load.OnCommit
	add(0, "jetstream-sync", "acked, each on disk", file, acked, c)
	c.InFlight, c.Durability = 16, load.Periodic
	add(0, "jetstream-file", "acked, synced later", file, acked, c)

	c = load.Defaults(load.Pub)
	c.Size, c.InFlight, c.Durability = 1024, 1, load.OnCommit
	all = append(all, pair{"waiting-sync-1KiB", "acked, each on disk, one in flight each", c, file, acked, 0})
	c = load.Defaults(load.Pub)
	c.Publishers, c.InFlight = 1, 1
	all = append(all, pair{"lone-memory", "one at a time, acked, in memory", c, memory, ackP50, 0})
	c.Durability = load.OnCommit
	all = append(all, pair{"lone-sync", "one at a time, acked, on disk", c, file, ackP50, 0})
	c.Durability, c.Keys, c.Shards = load.Memory, 0, 1
	all = append(all,
		pair{"lone-request-1", "request and reply, one handler", c, requests, ackP50, 1},
		pair{"lone-request-64", "request and reply, felix with 64 handlers, as by default", c, requests, ackP50, 64})

	c = load.Defaults(load.FanOut)
	add(1, "fanout10", "in memory, 10 subscribers get everything", core, delivered, c)
	c.Subscribers = 50
	add(1, "fanout50", "in memory, 50 subscribers get everything", core, delivered, c)

	c = load.Defaults(load.Queue)
	all = append(all,
		pair{"queue-acks-answered", "work queue, each ack on disk and confirmed", c, doubleAck, delivered, 0},
		pair{"queue-acks-sent", "work queue, each ack on disk and confirmed; NATS only sends it", c, plainAck, delivered, 0})
	c = load.Defaults(load.Cache)
	c.Get = true
	all = append(all, pair{"get-64", "64 clients get values", c, memoryKeys, acked, 0})
	c.Publishers = 1
	all = append(all, pair{"get-lone", "one client gets values", c, memoryKeys, ackP50, 0})
	c.Get, c.Durability = false, load.OnCommit
	all = append(all, pair{"put-lone-sync", "one client puts values, each on disk", c, fileKeys, ackP50, 0})
	c.Publishers = 64
	all = append(all, pair{"put-64-sync", "64 clients put values, each on disk", c, fileKeys, acked, 0})
	c = load.Defaults(load.Watch)
	c.Rate = 200
	return append(all, pair{"watch-50", "50 watchers get every change", c, memoryKeys, endP50, 0})
}

// readmePairs maps the pairs that README.md shows, one of each kind, to their labels there.
var readmePairs = map[string]string{
	"core-4KiB-64":            "no acks, in memory, batches of 64 x 4 KiB",
	"fanout50-4KiB-64":        "50 subscribers, in memory, batches of 64 x 4 KiB",
	"lone-sync":               "one publish at a time, each on disk",
	"jetstream-memory-256B-1": "64 publishers, acked in memory",
	"jetstream-sync-256B-1":   "64 publishers, acked, each on disk",
}
