package main

import (
	"math/rand/v2"
	"syscall"
	"time"

	"felix/client"
	"felix/perf/load"
	"felix/perf/txncheck"
)

// startTransactions starts the workload of package txncheck. Zero patience selects its default.
func (k *cluster) startTransactions(patience time.Duration) *txncheck.Workload {
	config := txncheck.Config{
		KafkaAddrs: k.Addrs(load.KafkaPort), Clients: []*client.Client{k.dial(0), k.dial(1)}, Seed: rand.Uint64(),
		MaxPause: 200 * time.Millisecond, MaxRecordBytes: 300 << 10, Patience: patience,
	}
	if *logKafkaClients {
		config.Logf = k.Logf
	}
	workload, err := txncheck.Start(k.ctx, config)
	k.Must(err)
	k.Cleanup(workload.Close)
	return workload
}

// finishTransactions stops and checks the transactional workload.
func (k *cluster) finishTransactions() {
	defer k.transactions.Close()
	err := k.transactions.Finish()
	k.Logf("%s", k.transactions.Summary())
	k.Must(err)
}

func (k *cluster) moveTransactionalShard() {
	k.moveShard(txncheck.Streams[rand.N(len(txncheck.Streams))], rand.Uint32N(txncheck.InitialShards))
}

// disturbTransactions injects each of its faults once per round, in random order. Transactions must commit while one
// broker is down, frozen or isolated. The end of a freeze or a partition delivers the delayed requests and markers.
func disturbTransactions(k *cluster) {
	k.transactions = k.startTransactions(0)
	faults := []fault{
		{"kill", func(i int) {
			k.kill(i)
			k.Must(k.transactions.AwaitProgress())
		}},
		{"kill of all brokers", func(int) { k.Must(k.Stop(syscall.SIGKILL)) }},
		{"restart", func(i int) { k.Must(k.Nodes[i].Stop(syscall.SIGTERM)) }},
		{"freeze", func(i int) {
			defer k.freeze(i)()
			k.Must(k.transactions.AwaitProgress())
		}},
		{"partition", func(i int) {
			defer k.isolate(i, true, true)()
			k.Must(k.transactions.AwaitProgress())
		}},
		{"moves", func(int) {
			for range 4 {
				k.moveTransactionalShard()
			}
		}},
		{"growth", func(int) { k.Must(k.transactions.Grow()) }},
	}
	for range *faultRounds {
		for _, i := range rand.Perm(len(faults)) {
			k.Must(k.transactions.AwaitProgress())
			k.inject(faults[i])
		}
	}
	k.finishTransactions()
}
