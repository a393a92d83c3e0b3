package main

import "fmt"

// A publishMethod is a way of publishing to JetStream with acknowledgements. Its value is the name
// that reports use.
type publishMethod string

const (
	syncPublish  publishMethod = "synchronous publish"
	asyncPublish publishMethod = "async publish"
	fastPublish  publishMethod = "fast batch"
	atomicBatch  publishMethod = "atomic batch"
)

// A natsVariant holds the choices that change the speed of NATS but not its guarantee.
type natsVariant struct {
	method  publishMethod // empty unless the workload publishes to JetStream streams
	streams int           // number of JetStream streams, key-value buckets or core NATS subjects
}

// describe names the variant of a stream for a report.
func (v natsVariant) describe(mode natsMode) string {
	noun := "stream"
	if mode == modeReplicatedStream {
		noun = "R3 stream"
	}
	if v.streams > 1 {
		noun += "s"
	}
	return fmt.Sprintf("%s, %d %s", v.method, v.streams, noun)
}
