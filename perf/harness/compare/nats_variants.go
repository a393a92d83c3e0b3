package main

import (
	"context"
	"fmt"

	"felix/perf/load"
)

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
	// smallWindow reduces the records in flight to a quarter. A fast batch needs few, and a shorter
	// queue in the server means less garbage collection.
	smallWindow bool
}

// A natsTrial is the result of one variant in the warm-up round.
type natsTrial struct {
	variant natsVariant
	rate    float64
	err     error
}

// natsChoices returns the publish methods and stream counts that keep the guarantee of c. The first
// of each is the default.
func (c comparison) natsChoices() (methods []publishMethod, streamCounts []int) {
	switch c.mode {
	case modeCoreNATS, modeRequestReply:
		return []publishMethod{""}, []int{c.config.Shards}
	case modeWorkQueue:
		// Each consumer has its own stream, and an atomic batch cannot span streams.
		return []publishMethod{fastPublish, asyncPublish}, []int{c.config.Shards}
	case modeMemoryKV, modeFileKV:
		methods = []publishMethod{""}
	default:
		methods = []publishMethod{fastPublish, atomicBatch, asyncPublish}
		if c.config.InFlightBatches == 1 {
			methods = []publishMethod{syncPublish}
		}
	}
	switch {
	case c.config.Publishers == 1:
		return methods, []int{1}
	case c.mode == modeReplicatedStream:
		return methods, []int{1, 4}
	case c.config.Durability == load.SyncOnCommit:
		return methods, []int{48, 8, 1} // streams sync in parallel
	}
	return methods, []int{8, 48, 1}
}

// chooseNATSVariant sets r.variant to the fastest variant. It tries each publish method with the
// default number of streams, and then the fastest method with the other numbers of streams and
// with a smaller window.
func (s *benchmarkSession) chooseNATSVariant(r *comparisonResult) {
	methods, streamCounts := r.natsChoices()
	best := natsTrial{variant: natsVariant{method: methods[0], streams: streamCounts[0]}}
	try := func(v natsVariant) {
		r.variant = v
		trial := natsTrial{variant: v}
		metrics, err := s.measure(r, natsBrokerIndex, s.timedConfig(r.comparison))
		s.Must(context.Cause(s.Context()))
		if err == nil {
			trial.rate = *r.metric.extractValue(&metrics)
		}
		trial.err = err
		r.trials = append(r.trials, trial)
		s.Logf("%s: %s: %s", r.name, r.describeNATS(v), trial.formatResult())
		if trial.rate > best.rate {
			best = trial
		}
	}
	// Only workloads that are compared by throughput have more than one variant.
	if len(methods) > 1 || len(streamCounts) > 1 {
		for _, method := range methods {
			try(natsVariant{method: method, streams: streamCounts[0]})
		}
		for _, streams := range streamCounts[1:] {
			try(natsVariant{method: best.variant.method, streams: streams})
		}
		if best.variant.method == fastPublish && r.config.InFlightBatches >= 8 {
			try(natsVariant{method: fastPublish, streams: best.variant.streams, smallWindow: true})
		}
	}
	r.variant = best.variant
}

func (t natsTrial) formatResult() string {
	if t.err != nil {
		return fmt.Sprintf("failed: %q", t.err)
	}
	return ackedRate.format(t.rate)
}

// describeNATS names the NATS feature and variant for a report.
func (c comparison) describeNATS(v natsVariant) string {
	count := func(noun string) string {
		if v.streams == 1 {
			return "1 " + noun
		}
		return fmt.Sprintf("%d %ss", v.streams, noun)
	}
	method := string(v.method)
	if v.smallWindow {
		method += " with fewer records in flight"
	}
	switch c.mode {
	case modeCoreNATS, modeRequestReply:
		return "core NATS"
	case modeMemoryKV, modeFileKV:
		return "key-value store, " + count("bucket")
	case modeReplicatedStream:
		return fmt.Sprintf("%s, %s", method, count("R3 stream"))
	case modeWorkQueue:
		return fmt.Sprintf("%s, %s", method, count("work queue stream"))
	}
	return fmt.Sprintf("%s, %s", method, count("stream"))
}
