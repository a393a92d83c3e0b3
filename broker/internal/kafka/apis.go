package kafka

import (
	"cmp"
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/adminapi"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/groupapi"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/kafka/txnapi"
)

// A handler executes a request whose header has been read. It runs on the connection's reader, and may block
// until ctx ends. An error closes the connection, so errors for the client belong in the response.
//
// The function ordinary builds the handlers of most APIs. The function direct builds those that transfer records,
// which must follow these rules:
//
//   - A handler that writes with Socket.WriteResponse or Request.Respond, or that calls Request.Decode, must
//     first call ResponseQueue.AwaitIdle.
//   - A handler that responds after it has returned uses ResponseQueue.Reserve and Complete.
//   - A Produce request can have 100 MiB, so it must be read field by field and batch by batch, with
//     Request.ReadFull and Request.ReadChunk, and never with Request.Decode.
type handler func(c *conn, ctx context.Context, r *connection.Request) error

// apisByKey holds the APIs that ApiVersions offers. All other requests close the connection.
var apisByKey = map[kmsg.Key]*connection.API{}

// handlers holds the handler of each element of apisByKey.
var handlers [kmsg.MaxKey + 1]handler

// The table is filled in at run time, because the handler of ApiVersions refers to it.
func init() {
	// Connections
	offer(kmsg.ApiVersions, 0, 4, ordinary(versionsOf, (*versionAPI).apiVersions)).BeforeAuth = true
	offer(kmsg.SASLHandshake, 0, 1, ordinary(authOf, (*authenticator).saslHandshake)).BeforeAuth = true
	offer(kmsg.SASLAuthenticate, 0, 2, ordinary(authOf, (*authenticator).saslAuthenticate)).BeforeAuth = true
	offer(kmsg.Metadata, 0, 12, ordinary(metadataOf, (*metadata.API).Metadata))
	offer(kmsg.DescribeTopicPartitions, 0, 0, ordinary(metadataOf, (*metadata.API).DescribeTopicPartitions))
	offer(kmsg.DescribeCluster, 0, 2, ordinary(metadataOf, (*metadata.API).DescribeCluster))

	// ACLs and users
	offerExpensive(kmsg.DescribeACLs, 1, 3, ordinary(adminOf, (*adminapi.API).DescribeACLs))
	offer(kmsg.CreateACLs, 1, 3, ordinary(adminOf, (*adminapi.API).CreateACLs))
	offerExpensive(kmsg.DeleteACLs, 1, 3, ordinary(adminOf, (*adminapi.API).DeleteACLs))
	offerExpensive(kmsg.DescribeUserSCRAMCredentials, 0, 0,
		ordinary(adminOf, (*adminapi.API).DescribeUserSCRAMCredentials))
	offer(kmsg.AlterUserSCRAMCredentials, 0, 0, ordinary(adminOf, (*adminapi.API).AlterUserSCRAMCredentials))

	// Producers. librdkafka compresses only if version 0 of Produce is offered.
	offer(kmsg.Produce, 0, 12, direct(produceOf, (*produceAPI).produce))
	offer(kmsg.InitProducerID, 0, 5, ordinary(produceOf, (*produceAPI).initProducerID))

	// Transactions. Only brokers send later versions of AddPartitionsToTxn.
	offer(kmsg.AddPartitionsToTxn, 0, 3, ordinary(transactionsOf, (*txnapi.Transactions).AddPartitionsToTxn))
	offer(kmsg.AddOffsetsToTxn, 0, 4, ordinary(groupsOf, (*groupapi.Groups).AddOffsetsToTxn))
	offer(kmsg.TxnOffsetCommit, 0, 5, ordinary(groupsOf, (*groupapi.Groups).TxnOffsetCommit))
	offer(kmsg.EndTxn, 0, 5, ordinary(transactionsOf, (*txnapi.Transactions).EndTxn))
	offerExpensive(kmsg.ListTransactions, 0, 1, ordinary(transactionsOf, (*txnapi.Transactions).ListTransactions))
	offerExpensive(kmsg.DescribeTransactions, 0, 0,
		ordinary(transactionsOf, (*txnapi.Transactions).DescribeTransactions))
	offerExpensive(kmsg.DescribeProducers, 0, 0, ordinary(transactionsOf, (*txnapi.Transactions).DescribeProducers))
	offerExpensive(kmsg.WriteTxnMarkers, 1, 1, ordinary(transactionsOf, (*txnapi.Transactions).WriteTxnMarkers))

	// Consumers
	offer(kmsg.Fetch, 4, 16, direct(fetchOf, (*fetchAPI).fetch))
	offer(kmsg.ListOffsets, 1, 10, ordinary(offsetsOf, (*offsetAPI).listOffsets))
	offer(kmsg.OffsetForLeaderEpoch, 2, 4, ordinary(offsetsOf, (*offsetAPI).offsetForLeaderEpoch))

	// Topics
	offer(kmsg.CreateTopics, 2, 7, ordinary(adminOf, (*adminapi.API).CreateTopics))
	offer(kmsg.DeleteTopics, 1, 6, ordinary(adminOf, (*adminapi.API).DeleteTopics))
	offer(kmsg.CreatePartitions, 0, 3, ordinary(adminOf, (*adminapi.API).CreatePartitions))
	offer(kmsg.DeleteRecords, 0, 2, ordinary(adminOf, (*adminapi.API).DeleteRecords))
	offer(kmsg.DescribeConfigs, 1, 4, ordinary(adminOf, (*adminapi.API).DescribeConfigs))
	offer(kmsg.AlterConfigs, 0, 2, ordinary(adminOf, (*adminapi.API).AlterConfigs))
	offer(kmsg.IncrementalAlterConfigs, 0, 1, ordinary(adminOf, (*adminapi.API).IncrementalAlterConfigs))

	// Operator tools. With version 5 of DescribeLogDirs, kafka-python would assume all features of Kafka 4.3.
	offerExpensive(kmsg.DescribeLogDirs, 1, 4, ordinary(adminOf, (*adminapi.API).DescribeLogDirs))
	offerExpensive(kmsg.ListPartitionReassignments, 0, 0, ordinary(adminOf, (*adminapi.API).ListReassignments))
	offerExpensive(kmsg.ListConfigResources, 0, 1, ordinary(adminOf, (*adminapi.API).ListConfigResources))
	offer(kmsg.DescribeClientQuotas, 0, 1, ordinary(adminOf, (*adminapi.API).DescribeClientQuotas))
	offer(kmsg.AlterClientQuotas, 0, 1, ordinary(adminOf, (*adminapi.API).AlterClientQuotas))
	offerExpensive(kmsg.DescribeQuorum, 0, 2, ordinary(adminOf, (*adminapi.API).DescribeQuorum))

	// Classic groups and offsets
	offer(kmsg.FindCoordinator, 0, 6, ordinary(groupsOf, (*groupapi.Groups).FindCoordinator))
	offer(kmsg.JoinGroup, 0, 9, ordinary(groupsOf, (*groupapi.Groups).JoinGroup))
	offer(kmsg.SyncGroup, 0, 5, ordinary(groupsOf, (*groupapi.Groups).SyncGroup))
	offer(kmsg.Heartbeat, 0, 4, ordinary(groupsOf, (*groupapi.Groups).Heartbeat))
	offer(kmsg.LeaveGroup, 0, 5, ordinary(groupsOf, (*groupapi.Groups).LeaveGroup))
	offer(kmsg.OffsetCommit, 2, 9, ordinary(groupsOf, (*groupapi.Groups).OffsetCommit))
	offerExpensive(kmsg.OffsetFetch, 1, 9, ordinary(groupsOf, (*groupapi.Groups).OffsetFetch))
	offer(kmsg.OffsetDelete, 0, 0, ordinary(groupsOf, (*groupapi.Groups).OffsetDelete))
	offerExpensive(kmsg.ListGroups, 0, 5, ordinary(groupsOf, (*groupapi.Groups).ListGroups))
	offerExpensive(kmsg.DescribeGroups, 0, 6, ordinary(groupsOf, (*groupapi.Groups).DescribeGroups))
	offer(kmsg.DeleteGroups, 0, 2, ordinary(groupsOf, (*groupapi.Groups).DeleteGroups))

	// Groups of the consumer protocol
	offer(kmsg.ConsumerGroupHeartbeat, 0, 1, ordinary(consumerGroupsOf, (*groupapi.ConsumerGroups).Heartbeat))
	offerExpensive(kmsg.ConsumerGroupDescribe, 0, 1, ordinary(consumerGroupsOf, (*groupapi.ConsumerGroups).Describe))

	// Share groups
	offer(kmsg.ShareGroupHeartbeat, 1, 1, ordinary(shareGroupsOf, (*groupapi.ShareGroups).Heartbeat))
	offerExpensive(kmsg.ShareGroupDescribe, 1, 1, ordinary(shareGroupsOf, (*groupapi.ShareGroups).Describe))
	offer(kmsg.ShareFetch, 1, 2, direct(shareFetchOf, (*groupapi.ShareFetcher).ShareFetch))
	offer(kmsg.ShareAcknowledge, 1, 2, direct(shareFetchOf, (*groupapi.ShareFetcher).ShareAcknowledge))
	offerExpensive(kmsg.DescribeShareGroupOffsets, 0, 1,
		ordinary(shareGroupsOf, (*groupapi.ShareGroups).DescribeOffsets))
	offerExpensive(kmsg.AlterShareGroupOffsets, 0, 0, ordinary(shareGroupsOf, (*groupapi.ShareGroups).AlterOffsets))
	offerExpensive(kmsg.DeleteShareGroupOffsets, 0, 0, ordinary(shareGroupsOf, (*groupapi.ShareGroups).DeleteOffsets))
}

// offer adds an API to apisByKey and returns its entry.
func offer(key kmsg.Key, minVersion, maxVersion int16, handle handler) *connection.API {
	apisByKey[key], handlers[key] = connection.NewAPI(key, minVersion, maxVersion), handle
	return apisByKey[key]
}

// offerExpensive is like offer for an API whose response can be much larger than its request.
func offerExpensive(key kmsg.Key, minVersion, maxVersion int16, handle handler) {
	offer(key, minVersion, maxVersion, handle).IsExpensive = true
}

// ordinary returns a handler that waits for the earlier responses and for the connection's request rate,
// decodes the request, calls execute, and writes its response in the request's version.
func ordinary[Family any, Request kmsg.Request, Response kmsg.Response](
	familyOf func(*conn) *Family, execute func(*Family, context.Context, Request) (Response, error),
) handler {
	return func(c *conn, ctx context.Context, r *connection.Request) error {
		if err := c.Responses.AwaitIdle(ctx); err != nil {
			return err
		}
		if err := c.Socket.AwaitRequestRate(ctx); err != nil {
			return err
		}
		message := r.API.Key.Request().(Request)
		if err := r.Decode(ctx, message); err != nil {
			return err
		}
		response, err := execute(familyOf(c), ctx, message)
		if err != nil {
			return err
		}
		return r.Respond(response)
	}
}

// direct returns a handler for an API that reads its request and writes its response itself.
func direct[Family any](
	familyOf func(*conn) *Family, execute func(*Family, context.Context, *connection.Request) error,
) handler {
	return func(c *conn, ctx context.Context, r *connection.Request) error { return execute(familyOf(c), ctx, r) }
}

// A versionAPI serves ApiVersions.
type versionAPI struct{}

func (*versionAPI) apiVersions(context.Context, *kmsg.ApiVersionsRequest) (*kmsg.ApiVersionsResponse, error) {
	response := kmsg.NewPtrApiVersionsResponse()
	response.ApiKeys = OfferedAPIs()
	announceFeature(response, "group.version", 1)       // enables the consumer protocol
	announceFeature(response, "transaction.version", 2) // enables KIP-890
	announceFeature(response, "share.version", 1)
	return response, nil
}

// OfferedAPIs returns the versions of all APIs, sorted by key.
func OfferedAPIs() (list []kmsg.ApiVersionsResponseApiKey) {
	for _, entry := range apisByKey {
		list = append(list, entry.Versions())
	}
	slices.SortFunc(list, func(a, b kmsg.ApiVersionsResponseApiKey) int { return cmp.Compare(a.ApiKey, b.ApiKey) })
	return list
}

// announceFeature adds a feature to an ApiVersions response. Clients use the features with the highest epoch among
// all brokers. A cluster only gains features, so their number can serve as the epoch.
func announceFeature(response *kmsg.ApiVersionsResponse, name string, level int16) {
	response.FinalizedFeaturesEpoch = int64(len(response.FinalizedFeatures))
	response.SupportedFeatures = append(response.SupportedFeatures,
		kmsg.ApiVersionsResponseSupportedFeature{Name: name, MinVersion: level, MaxVersion: level})
	response.FinalizedFeatures = append(response.FinalizedFeatures,
		kmsg.ApiVersionsResponseFinalizedFeature{Name: name, MinVersionLevel: level, MaxVersionLevel: level})
}
