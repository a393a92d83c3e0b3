package main

import (
	"context"
	"math"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"felix/perf/load"
)

// natsPullRecords is the number of records that a consumer requests ahead from each stream.
const natsPullRecords = 4096

// sustainNATS measures the selected rows on NATS.
func sustainNATS(r run, brokers int) {
	for _, system := range []string{"nats", "nats-fsync"} {
		fsync := system == "nats-fsync"
		variantsByRate := map[float64]natsVariant{}
		for _, row := range r.selectRows(system, brokers) {
			recordRow(r, row, system, func(r run) sustainedSystem {
				if _, ok := variantsByRate[row.recordsPerSec]; !ok {
					r.inSubscope(func(r run) {
						variantsByRate[row.recordsPerSec] = chooseSustainedVariant(r, row, fsync)
					})
				}
				variant, ok := variantsByRate[row.recordsPerSec]
				if !ok {
					r.Fatalf("%s: the trials of NATS failed", row.name)
				}
				return r.startNATS(brokers, fsync).overNATS(variant)
			})
		}
	}
}

// overNATS returns the system that uses a variant of JetStream.
func (d deployment) overNATS(variant natsVariant) sustainedSystem {
	mode := modeFileStream
	if len(d.pids) > 1 {
		mode = modeReplicatedStream
	}
	target := natsTarget{d.cluster.Nodes[0].Process(), mode, variant}
	return sustainedSystem{d, variant.describe(mode), target.createTopic}
}

// chooseSustainedVariant tries each publish method with one stream, and the best method with four
// streams, for one second each. It returns the variant with the lowest sum of the 90th percentiles of
// ack and delivery latency. Higher percentiles of so short a trial would be noise.
func chooseSustainedVariant(r run, row sustainedRow, fsync bool) (best natsVariant) {
	d := r.startNATS(row.brokers, fsync)
	trial := sustainedRow{brokers: row.brokers, recordsPerSec: row.recordsPerSec,
		warmup: 200 * time.Millisecond, duration: 800 * time.Millisecond}
	bestMicros := math.Inf(1)
	try := func(variant natsVariant) {
		r.inSubscope(func(r run) {
			result, valid := d.overNATS(variant).measure(r, trial, "")
			micros := math.MaxFloat64
			if valid && result.Ack != nil {
				micros = result.Ack.P90
				if result.Delivery != nil {
					micros += result.Delivery.P90
				}
			}
			r.Logf("%s: trial of %s: %.4g ms %s", row.name, result.Note, micros/1e3, result.Problem)
			if micros < bestMicros {
				best, bestMicros = variant, micros
			}
		})
	}
	try(natsVariant{method: asyncPublish, streams: 1})
	try(natsVariant{method: fastPublish, streams: 1})
	if fsync {
		try(natsVariant{method: atomicBatch, streams: 1})
	}
	try(natsVariant{method: best.method, streams: 4})
	return best
}

func (t natsTarget) createTopic(r run, row sustainedRow) *benchTopic {
	s := &natsStream{natsTarget: t, config: row.config(t.variant.streams), name: shortID(), maxAge: row.retention}
	if row.compressible {
		s.compression = jetstream.S2Compression
	}
	// The batch methods derive the distance between acks from the window. These values request an ack
	// for each batch of the generator, and do not limit the records in flight.
	switch t.variant.method {
	case fastPublish:
		s.config.InFlightBatches = 2
	case atomicBatch:
		s.config.InFlightBatches = 1
	}
	r.Cleanup(func() { r.Must(s.Close(context.Background())) })
	r.Must(s.open(r.Context()))
	topic := &benchTopic{publishers: t.variant.streams,
		logFilePattern: "*/*/store/jetstream/*/streams/" + s.name + "-*/msgs/*.blk"}
	topic.Stream = storedNATSStream{s, r, &topic.consumerDialer}
	return topic
}

// A storedNATSStream is a natsStream whose subscriber reads stored records from the start. It uses
// ordered consumers, which are the cheapest kind because they need neither acks nor replicas.
type storedNATSStream struct {
	*natsStream
	run    run
	dialer *countingDialer
}

func (s storedNATSStream) Subscribe(ctx context.Context, _ int, _ bool) (load.ReceiveFunc, error) {
	nc, err := s.connect(nats.SetCustomDialer(s.dialer))
	if err != nil {
		return nil, err
	}
	payloads := make(chan []byte, natsPullRecords)
	for i := range s.variant.streams {
		consumer, err := nc.js.OrderedConsumer(ctx, s.streamName(i), jetstream.OrderedConsumerConfig{})
		if err != nil {
			return nil, err
		}
		consuming, err := consumer.Consume(func(m jetstream.Msg) {
			select {
			case payloads <- m.Data():
			case <-s.run.Context().Done():
			}
		}, jetstream.PullMaxMessages(natsPullRecords))
		if err != nil {
			return nil, err
		}
		s.run.Cleanup(consuming.Stop)
	}
	return func(ctx context.Context, handle func(load.Record)) error {
		select {
		case first := <-payloads:
			waiting := len(payloads) // counted first, because all records of a call share an arrival time
			handle(load.Record{Payload: first})
			for range waiting {
				handle(load.Record{Payload: <-payloads})
			}
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}, nil
}
