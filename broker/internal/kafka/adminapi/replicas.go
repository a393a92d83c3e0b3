package adminapi

import (
	"context"
	"maps"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/catalog"
	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/connection"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/broker/internal/shard/inspect"
	"felix/broker/rbac"
)

// This file reports the sizes and the moves of replicas.

const (
	// logDirName stands for the data directory, whose path is not revealed to tenants.
	logDirName = "/felix"
	// replicaReportBytes is the memory of one topic or partition in a response of this file, with its encoding.
	replicaReportBytes = 256
)

// A partitionSelection holds the partitions that a request names, by topic. nil selects all partitions of all topics.
type partitionSelection map[string][]int32

// newPartitionSelection collects the topics of a request, which may repeat topics and partitions.
func newPartitionSelection[Topic any](topics []Topic, fieldsOf func(Topic) (string, []int32)) partitionSelection {
	if topics == nil {
		return nil
	}
	selection := partitionSelection{}
	for _, topic := range topics {
		name, partitions := fieldsOf(topic)
		selection[name] = append(selection[name], partitions...)
	}
	return selection
}

// selectShards returns the shards of each selected topic, sorted by name and index, and reserves their part of the
// response. As Kafka does, it omits unknown topics and partitions. It also omits the topics that the client may not see.
func (a *API) selectShards(
	ctx context.Context, selection partitionSelection,
) (topics [][]*shard.Shard, err error) {
	if selection == nil {
		streams, err := a.Client.ListTopics()
		if err != nil {
			return nil, err
		}
		for _, stream := range streams {
			topics = append(topics, stream.Shards())
		}
	}
	resolver := metadata.Resolver{Client: a.Client}
	for _, name := range slices.Sorted(maps.Keys(selection)) {
		stream := resolver.ByName(name).Stream
		if stream == nil {
			continue
		}
		all := stream.Shards()
		var shards []*shard.Shard
		slices.Sort(selection[name])
		for _, index := range slices.Compact(selection[name]) {
			if index >= 0 && int(index) < len(all) {
				shards = append(shards, all[index])
			}
		}
		topics = append(topics, shards)
	}
	count := len(topics)
	for _, shards := range topics {
		count += len(shards)
	}
	return topics, a.Resources.ReserveResponse(ctx, int64(count)*replicaReportBytes)
}

// DescribeLogDirs reports the replicas that this broker stores, as a leader or as a follower.
func (a *API) DescribeLogDirs(
	ctx context.Context, req *kmsg.DescribeLogDirsRequest,
) (*kmsg.DescribeLogDirsResponse, error) {
	fieldsOf := func(t kmsg.DescribeLogDirsRequestTopic) (string, []int32) { return t.Topic, t.Partitions }
	topics, err := a.selectShards(ctx, newPartitionSelection(req.Topics, fieldsOf))
	if err != nil {
		return nil, err
	}
	const unknownBytes = -1
	dir := kmsg.DescribeLogDirsResponseDir{Dir: logDirName, TotalBytes: unknownBytes, UsableBytes: unknownBytes}
	if a.Client.Session.Allows(connection.ViewRequirement(rbac.KafkaClusterDescribe), a.Client.NamespaceObject()) {
		if free, total, err := a.Disk(); err != nil {
			dir.ErrorCode = codes.KafkaStorageError
		} else {
			dir.UsableBytes, dir.TotalBytes = free, total
		}
	}
	brokers := a.Topology.Brokers()
	isLocal := make(map[*shard.Lane]bool)
	for _, shards := range topics {
		var topic kmsg.DescribeLogDirsResponseDirTopic
		for _, sh := range shards {
			sh = sh.Current()
			lane := sh.Lane()
			if _, isKnown := isLocal[lane]; !isKnown {
				isLocal[lane] = slices.Contains(brokers.ReplicasOf(sh), brokers.SelfID)
			}
			if isLocal[lane] {
				topic.Topic = sh.Stream().Config.Name
				topic.Partitions = append(topic.Partitions, kmsg.DescribeLogDirsResponseDirTopicPartition{
					Partition: int32(sh.Index()), Size: inspect.ReplicaBytes(sh),
				})
			}
		}
		if len(topic.Partitions) > 0 {
			dir.Topics = append(dir.Topics, topic)
		}
	}
	return &kmsg.DescribeLogDirsResponse{Dirs: []kmsg.DescribeLogDirsResponseDir{dir}}, nil
}

// A reassignment is the change of a partition's brokers. Its Replicas include those that are being added and removed.
type reassignment = kmsg.ListPartitionReassignmentsResponseTopicPartition

// ListReassignments reports the partitions that are moving to another lane, and those whose lane is gaining or
// losing a replica.
func (a *API) ListReassignments(
	ctx context.Context, req *kmsg.ListPartitionReassignmentsRequest,
) (*kmsg.ListPartitionReassignmentsResponse, error) {
	fieldsOf := func(t kmsg.ListPartitionReassignmentsRequestTopic) (string, []int32) { return t.Topic, t.Partitions }
	topics, err := a.selectShards(ctx, newPartitionSelection(req.Topics, fieldsOf))
	if err != nil {
		return nil, err
	}
	running := newReassignments(a.Topology.Brokers(), a.Catalog.Moves.Running())
	response := kmsg.NewPtrListPartitionReassignmentsResponse()
	for _, shards := range topics {
		var topic kmsg.ListPartitionReassignmentsResponseTopic
		for _, sh := range shards {
			if change := running.find(sh); change.Replicas != nil {
				change.Partition = int32(sh.Index())
				topic.Topic = sh.Stream().Config.Name
				topic.Partitions = append(topic.Partitions, change)
			}
		}
		if len(topic.Partitions) > 0 {
			response.Topics = append(response.Topics, topic)
		}
	}
	return response, nil
}

// reassignments finds the running reassignments for one request.
type reassignments struct {
	brokers *metadata.BrokerList
	byShard map[movingShard]reassignment
	byLane  map[uint64]reassignment // filled on demand
}

type movingShard struct {
	stream *shard.Stream
	index  uint32
}

func newReassignments(brokers *metadata.BrokerList, moves []catalog.Move) *reassignments {
	r := &reassignments{brokers: brokers, byShard: map[movingShard]reassignment{}, byLane: map[uint64]reassignment{}}
	node := brokers.Topology.Node
	for _, move := range moves {
		from, to := metadata.BrokerIDs(node.VotersOf(move.FromLane)), metadata.BrokerIDs(node.VotersOf(move.ToLane))
		change := newReassignment(from, withoutBrokers(to, from), withoutBrokers(from, to))
		r.byShard[movingShard{move.Stream, move.Shard}] = change
	}
	return r
}

// find returns the reassignment of a shard, which has no replicas if the shard is staying in place.
func (r *reassignments) find(sh *shard.Shard) reassignment {
	change, isMoving := r.byShard[movingShard{sh.Stream(), sh.Index()}]
	sh = sh.Current()
	if isMoving || sh.Lane() == nil {
		return change
	}
	lane := sh.LaneID()
	change, isKnown := r.byLane[lane]
	if !isKnown {
		if adding, removing := r.brokers.Topology.Node.ReplicaChangesOf(lane); len(adding)+len(removing) > 0 {
			change = newReassignment(r.brokers.ReplicasOf(sh), metadata.BrokerIDs(adding), metadata.BrokerIDs(removing))
		}
		r.byLane[lane] = change
	}
	return change
}

// newReassignment combines the changes of a partition. A broker that replaces its own replica counts only as added.
func newReassignment(current, adding, removing []int32) reassignment {
	return reassignment{
		Replicas:       connection.Distinct(slices.Concat(current, adding, removing)),
		AddingReplicas: adding, RemovingReplicas: withoutBrokers(connection.Distinct(removing), adding),
	}
}

// withoutBrokers returns the IDs that are not excluded, in a new slice.
func withoutBrokers(ids, excluded []int32) []int32 {
	return slices.DeleteFunc(slices.Clone(ids), func(id int32) bool { return slices.Contains(excluded, id) })
}
