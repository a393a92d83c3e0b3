package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"felix/client"
	"felix/core/compat"
)

// gateStream is the stream of a transactionGate, and the transactional ID of its Kafka producers.
const gateStream = "transactions"

// A transactionGate checks that transactions commit if their cluster version is active, and are rejected otherwise.
type transactionGate struct {
	cluster *cluster
	// early connects before the finalization, and must not have to reconnect after it.
	early     *client.Client
	attempts  int
	committed []string // the values that each shard must have
}

func (k *cluster) newTransactionGate() *transactionGate {
	g := &transactionGate{cluster: k, early: k.dial(0)}
	k.must(g.early.CreateStream(k.ctx, gateStream, client.StreamOptions{Shards: probeShards}))
	return g
}

// isOpen reports whether broker i has the cluster version of transactions.
func (g *transactionGate) isOpen(i int) bool {
	k := g.cluster
	var status struct {
		Active compat.Version `json:"active_version"`
	}
	_, err := k.Nodes[i].REST.Do(k.ctx, http.MethodGet, "/v1/cluster/upgrade", nil, &status)
	k.must(err)
	return status.Active >= 15
}

// check tries transactions through broker i. Each transaction writes one value to all shards.
func (g *transactionGate) check(i int) {
	k := g.cluster
	isOpen := g.isOpen(i)
	try := func(name string, transact func(value []byte) error, rejections ...error) {
		g.attempts++
		value := fmt.Sprint(name, " ", g.attempts)
		err := transact([]byte(value))
		isRejected := slices.ContainsFunc(rejections, func(rejection error) bool { return errors.Is(err, rejection) })
		switch {
		case isOpen && err != nil:
			k.scenarioRun.Fatalf("%s: transaction through broker %d: %v", name, i, err)
		case isOpen:
			g.committed = append(g.committed, value)
		case !isRejected:
			k.scenarioRun.Errorf("%s: an early transaction through broker %d returned %v, want %v", name, i, err, rejections)
		}
	}
	fresh := k.dial(i)
	defer fresh.Close()
	for _, c := range []*client.Client{fresh, g.early} {
		try(nativeProbe, func(value []byte) error { return g.transactNatively(c, value) }, client.ErrUnsupported)
	}
	// The second error comes from a release without transactions.
	try(kafkaProbe, func(value []byte) error { return g.transactWithKafka(k.kafkaAddrs()[i], value) },
		kerr.UnsupportedVersion, kerr.TransactionalIDAuthorizationFailed)
}

func (g *transactionGate) transactNatively(c *client.Client, value []byte) error {
	return c.Transact(g.cluster.ctx, func(tx *client.Tx) error {
		for shard := range uint32(probeShards) {
			if err := tx.Publish(gateStream, value, client.ToShard(shard)); err != nil {
				return err
			}
		}
		return nil
	})
}

func (g *transactionGate) transactWithKafka(addr string, value []byte) error {
	c, err := kgo.NewClient(kgo.SeedBrokers(addr), kgo.TransactionalID(gateStream),
		kgo.RecordPartitioner(kgo.ManualPartitioner()))
	g.cluster.must(err)
	defer c.Close()
	if err := c.BeginTransaction(); err != nil {
		return err
	}
	var records []*kgo.Record
	for partition := range int32(probeShards) {
		records = append(records, &kgo.Record{Topic: gateStream, Partition: partition, Value: value})
	}
	if err := c.ProduceSync(g.cluster.ctx, records...).FirstErr(); err != nil {
		return err
	}
	return c.EndTransaction(g.cluster.ctx, kgo.TryCommit)
}

// finish checks that every broker accepts transactions, and that the stream has only the committed values.
func (g *transactionGate) finish() {
	k := g.cluster
	for i := range k.Nodes {
		if !g.isOpen(i) {
			k.scenarioRun.Fatalf("broker %d does not have the version of transactions after the finalization", i)
		}
		g.check(i)
	}
	ctx, cancel := context.WithTimeout(k.ctx, time.Minute)
	defer cancel()
	sub, err := g.early.Subscribe(ctx, gateStream, client.FromEarliest())
	k.must(err)
	defer sub.Close()
	var counts [probeShards]int
	for range probeShards * len(g.committed) {
		m, err := sub.Next(ctx)
		k.must(err)
		missing := g.committed[counts[m.Shard]:]
		if len(missing) == 0 || string(m.Data) != missing[0] {
			k.scenarioRun.Fatalf("shard %d of %s continues with %q, want %q", m.Shard, gateStream, m.Data, missing)
		}
		counts[m.Shard]++
	}
	k.scenarioRun.Logf("%d transactions rejected, %d committed and read back",
		g.attempts-len(g.committed), len(g.committed))
}
