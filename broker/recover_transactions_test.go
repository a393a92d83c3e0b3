package broker

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/internal/cluster"
	"felix/broker/internal/cluster/mover/movetest"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/shard"
	"felix/broker/internal/transaction/participant"
	"felix/client"
	"felix/netio/memnet"
)

// A tearTest has transactions that write to the streams x and y. Those of Kafka clients also commit offsets, and that
// of the Go client acknowledges a job. Broker a leads all lanes.
type tearTest struct {
	*coordinatorTest
	victimLane uint64
	notice     string // of the latest preview
}

// newTearTest puts the shards with the given role into the victim lane, and all other shards into other lanes.
func newTearTest(t *testing.T, victim string) *tearTest {
	f := &tearTest{coordinatorTest: newCoordinatorTest(t, "a", "b", "c")}
	b := f.brokers["a"]
	f.must(b.CreateStream(f.ctx, StreamConfig{Name: "jobs", Durable: true, Shards: 1}))
	offsets, err := b.kafkaGroups.Locate(f.ctx, f.group())
	f.must(err)
	f.moveLeadersTo("a")
	lanes := b.catalog.Layout().DataLanes()
	f.victimLane = lanes[0].ID
	for role, shards := range map[string][]*shard.Shard{
		"coordinator": f.storeShard().Stream().Shards(), "offsets": {offsets},
		"records": f.findStream(b, "x").Shards(), "claims": f.findStream(b, "jobs").Shards(),
		"other records": f.findStream(b, "y").Shards(),
	} {
		for _, s := range shards {
			if (role == victim) == (s.LaneID() == f.victimLane) {
				continue
			}
			request := catalog.MoveRequest{Stream: s.Stream(), Shard: s.Index(), ToLane: lanes[1].ID}
			if role == victim {
				request.ToLane = f.victimLane
			}
			f.must(movetest.Complete(f.ctx, b.catalog, request))
		}
	}
	memnet.Advance(3 * time.Second)
	return f
}

func (f *tearTest) group() groups.Key {
	return groups.Key{Tenant: DefaultName, Namespace: DefaultName, Name: "readers"}
}

// begin opens a transaction with the given ID in all participants of Kafka clients.
func (f *tearTest) begin(name string) {
	f.key.Name = name
	f.initialize()
	f.write("x", name)
	f.write("y", name)
	b := f.brokers["a"]
	caller := groups.Caller{
		Key: f.group(), MayUse: func(string) bool { return true }, MayUseAnyTopic: func() bool { return true },
	}
	commits := make([]groups.Commit, 1)
	commits[0].Stream = f.findStream(b, "jobs")
	producer := groups.Producer{Key: f.key, Producer: f.producer, MayAdd: true}
	f.await("the offsets are pending", func() bool {
		sender := groups.Sender{Generation: -1}
		return b.kafkaGroups.CommitInTransaction(f.ctx, caller, sender, producer, commits) == nil
	})
	f.must(commits[0].Err)
}

// commitBoth commits a transaction with the given ID, and one of the Go client.
func (f *tearTest) commitBoth(name string) {
	f.begin(name)
	f.must(f.commit())
	c := f.dial("a")
	defer c.Close()
	f.must(errorOf(c.Publish(f.ctx, "jobs", nil)))
	group, err := c.Group("jobs", "workers")
	f.must(err)
	for job, err := range group.Messages(f.ctx) {
		f.must(err)
		f.must(c.Transact(f.ctx, func(tx *client.Tx) error {
			f.must(tx.Publish("x", []byte(name)))
			f.must(tx.Publish("y", []byte(name)))
			return tx.Ack(job)
		}))
		break
	}
	memnet.Advance(3 * time.Second)
}

func (f *tearTest) victimDir(broker string) string {
	return cluster.LaneDir(filepath.Join(f.config(broker).DataDir, "lanes"), f.victimLane)
}

// recover returns the IDs that the preview names, with "native" for each Go client, and then recovers the cluster.
func (f *tearTest) recover(lost ...string) (named []string) {
	memnet.Advance(5 * time.Second)
	var preview api.CommandResult
	command := api.RecoverRequest{LostNodes: lost, DryRun: true}
	f.must(f.call("a", "", http.MethodPost, "/v1/cluster/recover", command, &preview))
	for _, torn := range preview.Transactions {
		if torn.Native {
			torn.ID = "native"
		}
		named = append(named, torn.ID)
	}
	slices.Sort(named)
	f.notice = preview.TransactionsNotice
	command.DryRun = false
	f.must(f.call("a", "", http.MethodPost, "/v1/cluster/recover", command, nil))
	return named
}

// wantOpenTransactionAborted checks the end of the transaction that begin has opened last.
func (f *tearTest) wantOpenTransactionAborted() {
	f.awaitStable()
	if f.commit() == nil {
		f.t.Error("the open transaction has committed, although a part of it may be lost")
	}
	f.await("no participant has an open transaction", func() bool {
		for _, b := range f.brokers {
			offsets, _ := b.kafkaGroups.ListOpen(f.ctx)
			records, _ := participant.New(b.catalog, b.cores.hosts).ListOpen(f.ctx)
			if len(offsets)+len(records) > 0 {
				return false
			}
		}
		return true
	})
}

func TestRecoveryAbortsOrNamesEachTransaction(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		victim          string
		outdated, empty string // the IDs that the preview must name
	}{
		{"coordinator", "[late native open]", "[early late native native open]"},
		{"records", "[late native open]", "[early late native native open]"},
		{"offsets", "[late open]", "[early late open]"},
		{"claims", "[native]", "[native native]"},
	} {
		for state, want := range map[string]string{"outdated": test.outdated, "empty": test.empty} {
			memnet.Run(t, test.victim+" "+state, func(t *testing.T) {
				f := newTearTest(t, test.victim)
				f.commitBoth("early")
				image := filepath.Join(t.TempDir(), "image")
				f.stop("c")
				f.must(os.CopyFS(image, os.DirFS(f.victimDir("c"))))
				f.restart("c")
				f.commitBoth("late")
				f.begin("open")
				f.stop("a", "b", "c")
				for _, name := range []string{"a", "b", "c"} {
					f.must(os.RemoveAll(f.victimDir(name)))
				}
				if state == "outdated" {
					f.must(os.Rename(image, f.victimDir("c")))
				}
				f.restart("a", "b", "c")

				if got := fmt.Sprint(f.recover()); got != want {
					t.Errorf("the preview names %s, want %s", got, want)
				}
				if test.victim != "claims" {
					f.wantOpenTransactionAborted()
					return
				}
				f.awaitStable()
				f.must(f.commit()) // It has no participant in the recovered lane.
			})
		}
	}
}

func TestRecoveryPreviewOmitsWholeTransactions(t *testing.T) {
	memnet.Test(t, func(t *testing.T) {
		f := newTearTest(t, "records")
		f.commitBoth("whole")
		f.begin("open")
		f.stop("b", "c")
		if got := fmt.Sprint(f.recover("b", "c")); got != "[open]" {
			t.Errorf("the preview names %s, want only the open transaction", got)
		}
		for _, p := range f.brokers["a"].monitor.LatestStatus().Problems {
			if strings.Contains(p.Advice, "--lost") || strings.Contains(p.Advice, "Start felixd") {
				t.Errorf("wrong advice after the recovery: %s", p.Advice)
			}
		}
		f.wantOpenTransactionAborted()
	})
}

func TestRecoveryPreviewReportsMissingEvidence(t *testing.T) {
	t.Parallel()
	for want, hideEvidence := range map[string]func(*tearTest){
		"": func(*tearTest) {},
		"the log of their coordinator": func(f *tearTest) {
			f.stop("a", "b", "c")
			for _, name := range []string{"a", "b", "c"} {
				f.config(name).Log.PurgeAfter = 5 * time.Second
			}
			f.restart("a", "b", "c")
			memnet.Advance(15 * time.Second)
		},
		"stream default/default/plain": func(f *tearTest) {
			f.must(f.brokers["a"].CreateStream(f.ctx, StreamConfig{Name: "plain", Durable: true, Shards: 1}))
			c := f.dial("a")
			defer c.Close()
			for range 20 {
				f.must(errorOf(c.Publish(f.ctx, "plain", make([]byte, 20<<10))))
			}
		},
	} {
		memnet.Run(t, want, func(t *testing.T) {
			f := newTearTest(t, "records")
			f.begin("early")
			f.must(f.commit())
			memnet.Advance(3 * time.Second)
			hideEvidence(f)
			f.stop("b", "c")
			f.recover("b", "c")
			if !strings.Contains(f.notice, want) || want == "" && f.notice != "" {
				t.Errorf("the notice is %q", f.notice)
			}
		})
	}
}
