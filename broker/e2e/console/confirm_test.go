package console

import (
	"testing"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/api"
	"felix/client"
)

// addDeadLetters publishes count records to the stream orders, and dead-letters them in the group billing.
func (s *testBroker) addDeadLetters(count int) {
	s.fill("orders", count, "an order")
	g, err := s.Client(client.WithTransport(client.TCP)).Group("orders", "billing")
	check(s.t, err)
	defer g.Close()
	for m, err := range g.Messages(s.t.Context()) {
		check(s.t, err)
		check(s.t, g.DeadLetter(s.t.Context(), m))
		count--
		if count == 0 {
			return
		}
	}
}

func TestConsoleDiscardsOnlyTheDeadLettersThatItHasCounted(t *testing.T) {
	b, s := newBrowser(t), newTestBroker(t)
	b.allowFailedRequests.Store(true) // the first confirmation is rejected
	s.create("orders", 2, true)
	s.addDeadLetters(3)
	b.open(s.url + "/console/#/group?stream=orders&group=billing")
	b.waitUntil("document.querySelectorAll('.inspect').length == 3")
	s.addDeadLetters(60)
	b.click(".discard")
	b.waitForText("dialog", "63 dead letters")
	s.addDeadLetters(2)
	b.press("\t\r")
	b.agree("65 dead letters", "\r") // Cancel has the focus
	if got := decode[api.Group](t, s.want(200, "GET "+streams+"orders/groups/billing", "")).DeadLetters; got != 65 {
		t.Errorf("%d dead letters remain, want 65", got)
	}
	b.click(".discard")
	b.agree("65 dead letters", "\t\r")
	b.waitForText("main", "Discarded 65 dead letters.")
}

func TestConsoleCountsUnfinishedRecordsBeforeItDeletesThem(t *testing.T) {
	b, s := newBrowser(t), newTestBroker(t)
	b.allowFailedRequests.Store(true) // the first confirmation is rejected
	s.create("orders", 1, true)
	s.want(201, "POST "+streams+"orders/groups", `{"group":"mail"}`)
	s.fill("orders", 100, "an order")
	b.open(s.url + "/console/#/edit-stream?stream=orders")
	b.enter("[name=age]", "1 s\r")
	b.agree("100 records; 100 are unread or unfinished", "\r")
	b.visit("stream?stream=orders", "h2", "Shards1")
	b.click("#delete")
	b.waitForText("dialog", "100 records; 100 are unread or unfinished")
	s.fill("orders", 5, "after the preview")
	b.press("orders\r")
	b.agree("105 records", "orders\r")
	b.waitForText("main", "No streams are visible")
}

func TestConsoleCountsPartitionsWithoutCommittedOffset(t *testing.T) {
	s := newTestBroker(t, secured(t), withKafka)
	key := s.key("ann", "admin")
	s.create("refunds", 2, true)
	commit := kmsg.NewPtrOffsetCommitRequest()
	commit.Group = "billing"
	commit.Topics = []kmsg.OffsetCommitRequestTopic{
		{Topic: "refunds", Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Partition: 1, LeaderEpoch: -1}}},
	}
	_, err := commit.RequestWith(t.Context(), s.kafkaClient(key))
	check(t, err)
	s.fill("refunds", 500, "a refund")
	b := s.signedInBrowser(key)
	b.visit("reset?stream=refunds&group=kafka:billing", "h1", "refunds")
	b.choose("target", "the e")
	b.click("#preview")
	b.waitForText("#changes td", "0|–|500|500|")
	b.click("#apply")
	b.agree("skips 500 records", "\r")
}

func TestConsoleSendsNoNameThatChangesThePath(t *testing.T) {
	b, s := newBrowser(t), newTestBroker(t)
	s.create("orders", 1, true)
	b.open(s.url + "/console/#/group?stream=orders&group=..")
	b.waitForText("body", "A name must not be empty")
}
