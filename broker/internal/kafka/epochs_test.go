package kafka_test

import (
	"bytes"
	"errors"
	"math"
	"path/filepath"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	felixbroker "felix/broker"
	"felix/netio/memnet"
)

// The helpers in this file use partition 0 of the topic "orders".

func (c *rawConn) topicIDAndEpoch() ([16]byte, int32) {
	topic := c.metadata(false, "orders").Topics[0]
	return topic.TopicID, topic.Partitions[0].LeaderEpoch
}

func (c *rawConn) fetchByID(id [16]byte, offset int64) *kmsg.FetchResponseTopicPartition {
	request := fetchFrom("", offset)
	request.Version, request.Topics[0].TopicID = 13, id
	return &c.do(request).(*kmsg.FetchResponse).Topics[0].Partitions[0]
}

func (c *rawConn) endOfEpoch(current, epoch int32) kmsg.OffsetForLeaderEpochResponseTopicPartition {
	partitions := []kmsg.OffsetForLeaderEpochRequestTopicPartition{{CurrentLeaderEpoch: current, LeaderEpoch: epoch}}
	return c.do(&kmsg.OffsetForLeaderEpochRequest{
		Version: 4, Topics: []kmsg.OffsetForLeaderEpochRequestTopic{{Topic: "orders", Partitions: partitions}},
	}).(*kmsg.OffsetForLeaderEpochResponse).Topics[0].Partitions[0]
}

func (c *rawConn) commitInEpoch(offset int64, epoch int32) int16 {
	partitions := []kmsg.OffsetCommitRequestTopicPartition{{Offset: offset, LeaderEpoch: epoch}}
	return c.do(&kmsg.OffsetCommitRequest{
		Version: 8, Group: "g", Generation: -1,
		Topics: []kmsg.OffsetCommitRequestTopic{{Topic: "orders", Partitions: partitions}},
	}).(*kmsg.OffsetCommitResponse).Topics[0].Partitions[0].ErrorCode
}

// requestsWithEpoch lists the requests that carry a leader epoch, with their errors for an older and a newer epoch.
var requestsWithEpoch = []struct {
	name         string
	older, newer *kerr.Error
	send         func(c *rawConn, offset int64, epoch int32) int16
}{
	{"Fetch", kerr.FencedLeaderEpoch, kerr.UnknownLeaderEpoch, func(c *rawConn, offset int64, epoch int32) int16 {
		request := fetchFrom("orders", offset)
		request.Topics[0].Partitions[0].CurrentLeaderEpoch = epoch
		return c.do(request).(*kmsg.FetchResponse).Topics[0].Partitions[0].ErrorCode
	}},
	{"ListOffsets", kerr.FencedLeaderEpoch, kerr.UnknownLeaderEpoch, func(c *rawConn, _ int64, epoch int32) int16 {
		request := offsetRequestAt("orders", -1)
		request.Topics[0].Partitions[0].CurrentLeaderEpoch = epoch
		return c.do(request).(*kmsg.ListOffsetsResponse).Topics[0].Partitions[0].ErrorCode
	}},
	{"OffsetForLeaderEpoch", kerr.FencedLeaderEpoch, kerr.UnknownLeaderEpoch,
		func(c *rawConn, _ int64, epoch int32) int16 { return c.endOfEpoch(epoch, epoch).ErrorCode }},
	{"OffsetCommit", kerr.UnknownTopicOrPartition, kerr.UnknownTopicOrPartition, (*rawConn).commitInEpoch},
}

func (b *testBroker) deleteOrders() {
	wantGroupError(b.t, "delete", topicAdmin{rawConn: b.dialRaw()}.delete("orders"), nil)
}

func (b *testBroker) createOrders() {
	wantGroupError(b.t, "create", topicAdmin{rawConn: b.dialRaw()}.create("orders", 1).ErrorCode, nil)
}

// restartFromBackup replaces the broker's data with a new backup.
func (b *testBroker) restartFromBackup() {
	var backup bytes.Buffer
	must(b.t, b.Backup(testContext(b.t), &backup))
	backupDir := b.t.TempDir()
	_, err := felixbroker.SaveBackup(backupDir, &backup)
	must(b.t, err)
	b.config.DataDir = filepath.Join(b.t.TempDir(), "data")
	_, err = felixbroker.Restore(testContext(b.t), backupDir, b.config.DataDir)
	must(b.t, err)
	b.restart()
}

// The clock stands still in this test, so the order of the epochs cannot depend on it.
func TestPositionsInAnEarlierHistoryAreRejected(t *testing.T) {
	t.Parallel()
	remove, create := (*testBroker).deleteOrders, (*testBroker).createOrders
	for name, steps := range map[string][]func(*testBroker){
		"CreateTopics":          {remove, create},
		"native creation":       {remove, func(b *testBroker) { b.createTopic("orders", 1) }},
		"auto-creation":         {remove, func(b *testBroker) { b.dialRaw().metadata(true, "orders") }},
		"restart while deleted": {remove, (*testBroker).restart, create},
		"restore while deleted": {remove, (*testBroker).restartFromBackup, create},
		"restore":               {(*testBroker).restartFromBackup},
	} {
		memnet.Run(t, name, func(t *testing.T) {
			b := startBroker(t)
			b.createOrders()
			b.storeValues("orders", 0, "a", "b")
			for range 2 {
				c := b.dialRaw()
				oldID, oldEpoch := c.topicIDAndEpoch()
				wantGroupError(t, "commit", c.commitInEpoch(c.offsetAt("orders", -1).Offset, oldEpoch), nil)
				for _, step := range steps {
					step(b)
				}
				b.storeValues("orders", 0, "c", "d", "e")
				checkNewHistory(t, b, oldID, oldEpoch)
			}
		})
	}
}

func checkNewHistory(t *testing.T, b *testBroker, oldID [16]byte, oldEpoch int32) {
	member := newRawMember(b.dialRaw(), "g")
	member.reconnect(b)
	c := member.rawConn
	id, epoch := c.topicIDAndEpoch()
	if epoch <= oldEpoch {
		t.Fatalf("the epoch went from %d to %d", oldEpoch, epoch)
	}
	start, end := c.offsetAt("orders", -2).Offset, c.offsetAt("orders", -1)
	reported := map[string]int32{
		"ListOffsets":          end.LeaderEpoch,
		"Fetch":                fetchedRecords(t, c.fetchByID(id, start))[0].LeaderEpoch,
		"OffsetForLeaderEpoch": c.endOfEpoch(epoch, oldEpoch).LeaderEpoch,
	}
	committed := c.do(&kmsg.OffsetFetchRequest{Version: 7, Group: "g"}).(*kmsg.OffsetFetchResponse)
	wantGroupError(t, "OffsetFetch", committed.ErrorCode, nil)
	for _, topic := range committed.Topics { // only a restore keeps the offset
		reported["OffsetFetch"] = topic.Partitions[0].LeaderEpoch
	}
	for name, got := range reported {
		if got != epoch {
			t.Errorf("%s reports epoch %d, want %d", name, got, epoch)
		}
	}
	wantGroupError(t, "Fetch with the old ID", c.fetchByID(oldID, start+2).ErrorCode, kerr.UnknownTopicID)
	for _, request := range requestsWithEpoch {
		wantGroupError(t, request.name, request.send(c, start+2, oldEpoch), request.older)
		wantGroupError(t, request.name, request.send(c, start+2, epoch+1), request.newer)
		for _, accepted := range []int32{epoch, -1, 0, 7} {
			wantGroupError(t, request.name, request.send(c, start+2, accepted), nil)
		}
	}
	wantGroupError(t, "a commit that skips nothing", c.commitInEpoch(start, oldEpoch), nil)
	// A client goes back only to an offset below its position, and otherwise ends up at its reset policy.
	divergence := c.endOfEpoch(epoch, oldEpoch).EndOffset
	// follows a gap if the topic was created after a restore
	oldest := fetchedRecords(t, c.fetchByID(id, start))[0].Offset
	if first := fetchedRecords(t, c.fetchByID(id, divergence))[0].Offset; divergence != 0 || first != oldest {
		t.Errorf("the old epoch ends at %d, where Fetch returns offset %d; want 0 and %d", divergence, first, oldest)
	}
	wantGroupError(t, "a commit at the end of the old epoch", c.commitInEpoch(divergence, oldEpoch), nil)
	for requested, want := range map[int32]int64{oldEpoch: 0, epoch: end.Offset, 0: end.Offset, -1: -1} {
		if got := c.endOfEpoch(epoch, requested).EndOffset; got != want {
			t.Errorf("epoch %d ends at %d, want %d", requested, got, want)
		}
	}
}

func TestEpochStaysWhileNoOffsetIsReused(t *testing.T) {
	t.Parallel()
	trim := func(b *testBroker) { topicAdmin{rawConn: b.dialRaw()}.trim("orders", 0, -1) }
	grow := func(b *testBroker) { topicAdmin{rawConn: b.dialRaw()}.grow("orders", 2) }
	for _, test := range []struct {
		name      string
		isDurable bool
		event     func(*testBroker)
		end       int64
		fetched   string
	}{
		{"restart", true, (*testBroker).restart, 2, "[1=b]"},
		{"growth", true, grow, 2, "[1=b]"},
		{"trim", true, trim, 2, "OFFSET_OUT_OF_RANGE"},
		{"loss of records in memory", false, (*testBroker).restart, math.MaxInt64, "OFFSET_OUT_OF_RANGE"},
	} {
		memnet.Run(t, test.name, func(t *testing.T) {
			b := startBroker(t)
			must(t, b.CreateStream(testContext(t), felixbroker.StreamConfig{Name: "orders", InMemory: !test.isDurable}))
			b.storeValues("orders", 0, "a", "b")
			_, epoch := b.dialRaw().topicIDAndEpoch()
			test.event(b)
			c := b.dialRaw()
			if got := c.endOfEpoch(epoch, epoch); got.LeaderEpoch != epoch || got.EndOffset != test.end {
				t.Errorf("got %+v, want epoch %d and end %d", got, epoch, test.end)
			}
			wantFetched(t, c.do(fetchFrom("orders", 1)), test.fetched)
		})
	}
}

func TestConsumerOfARecreatedTopicGetsAnError(t *testing.T) {
	t.Parallel()
	memnet.Test(t, testConsumerOfARecreatedTopicGetsAnError)
}

func testConsumerOfARecreatedTopicGetsAnError(t *testing.T) {
	b, ctx := startBroker(t), testContext(t)
	b.createOrders()
	b.storeValues("orders", 0, "a", "b")
	consumer := b.newClient(kgo.ConsumeTopics("orders"))
	must(t, consumer.PollRecords(ctx, 1).Err()) // the buffered record delays the next fetch
	b.deleteOrders()
	b.createOrders()
	b.storeValues("orders", 0, "c", "d", "e")
	must(t, consumer.PollRecords(ctx, 1).Err())
	if fetches := consumer.PollFetches(ctx); !errors.Is(fetches.Err(), kerr.UnknownTopicID) {
		t.Errorf("the consumer got %d of 3 records and the error %v", fetches.NumRecords(), fetches.Err())
	}
}

func TestTopicIDsAndEpochsRequirePermission(t *testing.T) {
	t.Parallel()
	b := startBroker(t)
	b.createOrders()
	id, epoch := b.dialRaw().topicIDAndEpoch()
	writer := b.dialRawWithKey(b.createKey("writer", "stream.publish stream:default/default/orders"))
	other := b.dialRawWithKey(b.createKey("other", "stream.subscribe stream:default/default/other"))
	wantGroupError(t, "Fetch of a writer", writer.fetchByID(id, 0).ErrorCode, kerr.TopicAuthorizationFailed)
	wantGroupError(t, "Fetch of a hidden topic", other.fetchByID(id, 0).ErrorCode, kerr.UnknownTopicID)
	wantGroupError(t, "OffsetForLeaderEpoch", other.endOfEpoch(epoch, epoch).ErrorCode, kerr.TopicAuthorizationFailed)
}
