package kafka

import (
	"cmp"
	"context"
	"math"
	"slices"
	"sync"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/core/compat"
	"felix/netio"
)

// A handler executes a request whose header has been read. It runs on the connection's reader, and may block
// until ctx ends. An error closes the connection, so errors for the client belong in the response.
//
// The function ordinary builds the handlers of most APIs. Produce and Fetch implement handler themselves:
//
//   - A handler that writes with conn.writeResponse or conn.respond, or that calls request.decode, must
//     first call conn.responses.awaitIdle.
//   - A handler that responds after it has returned uses conn.responses.reserve and complete.
//   - A Produce request can have 100 MiB, so it must be read field by field and batch by batch, with
//     request.readFull and request.readChunk, and never with request.decode.
type handler func(c *conn, ctx context.Context, r *request) error

// An api is a type of request that the broker offers.
type api struct {
	key                    kmsg.Key
	minVersion, maxVersion int16
	handle                 handler

	beforeAuth           bool            // the request needs no session
	isExpensive          bool            // the response can be much larger than the request; see maxExpensiveRequests
	firstFlexibleVersion int16           // derived from kmsg
	layouts              []func() layout // by version; derived from kmsg on first use
}

// apisByKey holds the APIs that ApiVersions offers. All other requests close the connection.
var apisByKey = map[kmsg.Key]*api{}

// The table is filled in at run time, because the handler of ApiVersions refers to it.
func init() {
	// Connections
	offer(kmsg.ApiVersions, 0, 4, ordinary((*conn).apiVersions)).beforeAuth = true
	offer(kmsg.SASLHandshake, 0, 1, ordinary((*conn).saslHandshake)).beforeAuth = true
	offer(kmsg.SASLAuthenticate, 0, 2, ordinary((*conn).saslAuthenticate)).beforeAuth = true
	offer(kmsg.Metadata, 0, 12, ordinary((*conn).metadata))
	offer(kmsg.DescribeTopicPartitions, 0, 0, ordinary((*conn).describeTopicPartitions))
	offer(kmsg.DescribeCluster, 0, 2, ordinary((*conn).describeCluster))

	// ACLs and users
	offer(kmsg.DescribeACLs, 1, 3, ordinary((*conn).describeACLs)).isExpensive = true
	offer(kmsg.CreateACLs, 1, 3, ordinary((*conn).createACLs))
	offer(kmsg.DeleteACLs, 1, 3, ordinary((*conn).deleteACLs)).isExpensive = true
	offer(kmsg.DescribeUserSCRAMCredentials, 0, 0, ordinary((*conn).describeUserSCRAMCredentials)).isExpensive = true
	offer(kmsg.AlterUserSCRAMCredentials, 0, 0, ordinary((*conn).alterUserSCRAMCredentials))

	// Producers
	offer(kmsg.Produce, 0, 12, (*conn).produce) // librdkafka compresses only if version 0 is offered
	offer(kmsg.InitProducerID, 0, 5, ordinary((*conn).initProducerID))

	// Transactions. They are also offered before their cluster version, because clients cache this table.
	offer(kmsg.AddPartitionsToTxn, 0, 3, ordinary((*conn).addPartitionsToTxn)) // only brokers send later versions
	offer(kmsg.AddOffsetsToTxn, 0, 4, ordinary((*conn).addOffsetsToTxn))
	offer(kmsg.TxnOffsetCommit, 0, 5, ordinary((*conn).txnOffsetCommit))
	offer(kmsg.EndTxn, 0, 5, ordinary((*conn).endTxn))
	offer(kmsg.ListTransactions, 0, 1, ordinary((*conn).listTransactions)).isExpensive = true
	offer(kmsg.DescribeTransactions, 0, 0, ordinary((*conn).describeTransactions)).isExpensive = true
	offer(kmsg.DescribeProducers, 0, 0, ordinary((*conn).describeProducers)).isExpensive = true
	offer(kmsg.WriteTxnMarkers, 1, 1, ordinary((*conn).writeTxnMarkers)).isExpensive = true

	// Consumers
	offer(kmsg.Fetch, 4, 13, (*conn).fetch)
	offer(kmsg.ListOffsets, 1, 10, ordinary((*conn).listOffsets))
	offer(kmsg.OffsetForLeaderEpoch, 2, 4, ordinary((*conn).offsetForLeaderEpoch))

	// Topics
	offer(kmsg.CreateTopics, 2, 7, ordinary((*conn).createTopics))
	offer(kmsg.DeleteTopics, 1, 6, ordinary((*conn).deleteTopics))
	offer(kmsg.CreatePartitions, 0, 3, ordinary((*conn).createPartitions))
	offer(kmsg.DeleteRecords, 0, 2, ordinary((*conn).deleteRecords))
	offer(kmsg.DescribeConfigs, 1, 4, ordinary((*conn).describeConfigs))
	offer(kmsg.AlterConfigs, 0, 2, ordinary((*conn).alterConfigs))
	offer(kmsg.IncrementalAlterConfigs, 0, 1, ordinary((*conn).incrementalAlterConfigs))

	// Operator tools. With version 5 of DescribeLogDirs, kafka-python would assume all features of Kafka 4.3.
	offer(kmsg.DescribeLogDirs, 1, 4, ordinary((*conn).describeLogDirs)).isExpensive = true
	offer(kmsg.ListPartitionReassignments, 0, 0, ordinary((*conn).listPartitionReassignments)).isExpensive = true
	offer(kmsg.ListConfigResources, 0, 1, ordinary((*conn).listConfigResources)).isExpensive = true
	offer(kmsg.DescribeClientQuotas, 0, 1, ordinary((*conn).describeClientQuotas))
	offer(kmsg.DescribeQuorum, 0, 2, ordinary((*conn).describeQuorum)).isExpensive = true

	// Classic groups and offsets
	offer(kmsg.FindCoordinator, 0, 6, ordinary((*conn).findCoordinator))
	offer(kmsg.JoinGroup, 0, 9, ordinary((*conn).joinGroup))
	offer(kmsg.SyncGroup, 0, 5, ordinary((*conn).syncGroup))
	offer(kmsg.Heartbeat, 0, 4, ordinary((*conn).heartbeat))
	offer(kmsg.LeaveGroup, 0, 5, ordinary((*conn).leaveGroup))
	offer(kmsg.OffsetCommit, 2, 9, ordinary((*conn).offsetCommit))
	offer(kmsg.OffsetFetch, 1, 9, ordinary((*conn).offsetFetch)).isExpensive = true
	offer(kmsg.OffsetDelete, 0, 0, ordinary((*conn).offsetDelete))
	offer(kmsg.ListGroups, 0, 5, ordinary((*conn).listGroups)).isExpensive = true
	offer(kmsg.DescribeGroups, 0, 6, ordinary((*conn).describeGroups)).isExpensive = true
	offer(kmsg.DeleteGroups, 0, 2, ordinary((*conn).deleteGroups))

	// Groups of the consumer protocol
	offer(kmsg.ConsumerGroupHeartbeat, 0, 1, ordinary((*conn).consumerGroupHeartbeat))
	offer(kmsg.ConsumerGroupDescribe, 0, 1, ordinary((*conn).consumerGroupDescribe)).isExpensive = true

	// Share groups. Like transactions, they are also offered before their cluster version.
	offer(kmsg.ShareGroupHeartbeat, 1, 1, ordinary((*conn).shareGroupHeartbeat))
	offer(kmsg.ShareGroupDescribe, 1, 1, ordinary((*conn).shareGroupDescribe)).isExpensive = true
	offer(kmsg.ShareFetch, 1, 2, (*conn).shareFetch)
	offer(kmsg.ShareAcknowledge, 1, 2, (*conn).shareAcknowledge)
	offer(kmsg.DescribeShareGroupOffsets, 0, 1, ordinary((*conn).describeShareGroupOffsets)).isExpensive = true
	offer(kmsg.AlterShareGroupOffsets, 0, 0, ordinary((*conn).alterShareGroupOffsets)).isExpensive = true
	offer(kmsg.DeleteShareGroupOffsets, 0, 0, ordinary((*conn).deleteShareGroupOffsets)).isExpensive = true
}

// offer adds an API to apisByKey and returns its entry.
func offer(key kmsg.Key, minVersion, maxVersion int16, handle handler) *api {
	entry := &api{key: key, minVersion: minVersion, maxVersion: maxVersion, handle: handle}
	entry.firstFlexibleVersion = math.MaxInt16
	entry.layouts = make([]func() layout, maxVersion+1)
	message := key.Request()
	for version := maxVersion; version >= minVersion; version-- {
		entry.layouts[version] = sync.OnceValue(func() layout { return layoutOf(key, version) })
		message.SetVersion(version)
		if message.IsFlexible() {
			entry.firstFlexibleVersion = version
		}
	}
	apisByKey[key] = entry
	return entry
}

// ordinary returns a handler that waits for the earlier responses and for the connection's request rate,
// decodes the request, calls execute, and writes its response in the request's version.
func ordinary[Request kmsg.Request, Response kmsg.Response](
	execute func(*conn, context.Context, Request) (Response, error),
) handler {
	return func(c *conn, ctx context.Context, r *request) error {
		if err := c.responses.awaitIdle(ctx); err != nil {
			return err
		}
		if err := c.awaitRequestRate(ctx); err != nil {
			return err
		}
		message := r.api.key.Request().(Request)
		if err := r.decode(ctx, message); err != nil {
			return err
		}
		response, err := execute(c, ctx, message)
		if err != nil {
			return err
		}
		return c.respond(r, response)
	}
}

func (c *conn) apiVersions(context.Context, *kmsg.ApiVersionsRequest) (*kmsg.ApiVersionsResponse, error) {
	response := kmsg.NewPtrApiVersionsResponse()
	response.ApiKeys = offeredAPIs()
	announceFeature(response, "group.version", 1) // enables the consumer protocol
	c.server.announceTransactionVersion(response)
	if c.server.config.Version().Allow(compat.ShareGroups) == nil {
		announceFeature(response, "share.version", 1)
	}
	return response, nil
}

// offeredAPIs returns the versions of all APIs, sorted by key.
func offeredAPIs() (list []kmsg.ApiVersionsResponseApiKey) {
	for _, entry := range apisByKey {
		list = append(list, entry.versions())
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

// checkFeatureActive returns a *compat.FeatureError until the cluster version allows a feature. Clients do not retry
// that error, so it first waits for the catalog. If that fails, it returns errUnavailable.
func (c *conn) checkFeatureActive(feature compat.Feature, errUnavailable error) error {
	version := c.server.config.Version
	if version().Allow(feature) == nil {
		return nil
	}
	if !c.resources.hasAwaitedVersion {
		c.resources.hasAwaitedVersion = true
		c.resources.versionErr = c.session.AwaitCatalog()
	}
	if c.resources.versionErr != nil {
		return errUnavailable
	}
	err := version().Allow(feature)
	if err != nil {
		c.warn(netio.LogUpgradeRequired, "%v", err) // most responses have no field for the text
	}
	return err
}

func (a *api) versions() kmsg.ApiVersionsResponseApiKey {
	return kmsg.ApiVersionsResponseApiKey{ApiKey: int16(a.key), MinVersion: a.minVersion, MaxVersion: a.maxVersion}
}

// rejectAPIVersionsRequest responds to an ApiVersions request of an unknown version. The response has the
// layout of version 0 and names the versions that the client can try instead (KIP-511).
func (c *conn) rejectAPIVersionsRequest(r *request) error {
	if err := r.discard(r.remaining); err != nil {
		return err
	}
	if err := c.responses.awaitIdle(c.ctx); err != nil {
		return err
	}
	if err := c.awaitRequestRate(c.ctx); err != nil {
		return err
	}
	response := kmsg.NewPtrApiVersionsResponse()
	response.ErrorCode = codeUnsupportedVersion
	response.ApiKeys = append(response.ApiKeys, apisByKey[kmsg.ApiVersions].versions())
	r.version = 0
	return c.respond(r, response)
}
