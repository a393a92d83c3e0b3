package groupapi

import (
	"context"
	"errors"
	"slices"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/internal/kafka/codes"
	"felix/broker/internal/kafka/groups"
	"felix/broker/internal/kafka/metadata"
	"felix/broker/internal/shard"
	"felix/broker/rbac"
)

// A partitionResolver authorizes and finds the partitions that one request for a group names.
type partitionResolver struct {
	caller            *groupCaller
	hasAwaitedCatalog bool

	topic     string        // the latest topic
	stream    *shard.Stream // of topic, or nil
	isAllowed bool
}

// selectTopic sets the topic to which the following calls of resolve refer.
func (r *partitionResolver) selectTopic(name string) {
	r.topic, r.stream = name, nil
	r.isAllowed = r.caller.MayUse(name)
	if r.isAllowed {
		r.stream, _ = r.caller.client.LookupTopic(&rbac.Requirement{}, name) // any error means that it is unknown
	} else {
		r.caller.audit(name)
	}
}

// resolve returns a partition of the selected topic, or an error code. Before it reports a partition as unknown, it
// waits once for the catalog to catch up.
func (r *partitionResolver) resolve(index int32) (groups.Partition, int16) {
	switch {
	case !r.isAllowed:
		return groups.Partition{}, codes.TopicAuthorizationFailed
	case r.stream != nil && uint32(index) < r.stream.ShardCount():
		return groups.Partition{Stream: r.stream, Index: index}, codes.None
	case r.hasAwaitedCatalog:
		return groups.Partition{}, codes.UnknownTopicOrPartition
	}
	r.awaitCatalog()
	return r.resolve(index)
}

// awaitCatalog blocks until the catalog is current, and looks the selected topic up again.
func (r *partitionResolver) awaitCatalog() {
	r.hasAwaitedCatalog = true
	if r.caller.client.Session.AwaitCatalog() == nil {
		r.selectTopic(r.topic)
	}
}

// resolveCommit is like resolve, but rejects an offset from another history of the topic, with which the group would
// skip records. The code is the same as for a deleted topic. The first offset is valid in every history.
//
// The result has the epoch of the topic's records in place of a leader's epoch. Consumers compare the committed epoch
// with that of their position, and would otherwise take every later position for outdated.
func (r *partitionResolver) resolveCommit(
	t *metadata.Topology, p *kmsg.OffsetCommitRequestTopicPartition,
) (commit groups.Commit, code int16) {
	commit.Position = groups.Position{Offset: p.Offset, LeaderEpoch: p.LeaderEpoch, Metadata: emptyIfNull(p.Metadata)}
	commit.Partition, code = r.resolve(p.Partition)
	if code != codes.None {
		return commit, code
	}
	stream := commit.Stream
	history := groups.HistoryEpoch(stream)
	if !groups.IsOtherHistory(p.LeaderEpoch, history) {
		return commit, codes.None
	}
	shards := stream.Shards()
	if int(p.Partition) >= len(shards) {
		return commit, codes.UnknownTopicOrPartition // The catalog is about to add the shard.
	}
	sh := shards[p.Partition].Current()
	isValid := false
	switch {
	case !t.IsForeignEpoch(sh, p.LeaderEpoch):
		isValid = true
	case p.LeaderEpoch < history:
		isValid = groups.ResolveOffset(stream, p.Offset) == stream.FirstOffset()
	case !r.hasAwaitedCatalog:
		r.awaitCatalog()
		return r.resolveCommit(t, p)
	default:
		isValid = !sh.ServedLocally() // This broker may have missed an election.
	}
	if !isValid {
		return commit, codes.UnknownTopicOrPartition
	}
	commit.LeaderEpoch = history
	return commit, codes.None
}

func (a *Groups) OffsetCommit(
	ctx context.Context, req *kmsg.OffsetCommitRequest,
) (*kmsg.OffsetCommitResponse, error) {
	caller, err := newGroupCaller(a.Client, req.Group, rbac.GroupConsume)
	sender := groups.Sender{
		MemberID: req.MemberID, InstanceID: emptyIfNull(req.InstanceID), Generation: req.Generation,
		PredatesEpochs: req.Version < 9,
	}
	store := func(commits []groups.Commit) error {
		return a.Coordinator.Commit(ctx, caller.Caller, sender, commits)
	}
	codeOf := func(err error) int16 { return caller.commitCode(err, req.Version) }
	response := kmsg.NewPtrOffsetCommitResponse()
	response.Topics = caller.commitOffsets(a.Topology, req.Topics, caller.code(err), store, codeOf)
	return response, nil
}

// commitOffsets passes the offsets of the valid partitions to store, and returns a result for each partition. codeOf
// converts the errors of store. Unless groupCode is codes.None, it stores nothing and rejects all partitions with that
// code.
func (g *groupCaller) commitOffsets(
	t *metadata.Topology, requested []kmsg.OffsetCommitRequestTopic, groupCode int16,
	store func([]groups.Commit) error, codeOf func(error) int16,
) (topics []kmsg.OffsetCommitResponseTopic) {
	resolver := partitionResolver{caller: g}
	var commits []groups.Commit
	var resultCodes []*int16 // in the response, for each element of commits
	for _, topic := range requested {
		if groupCode == codes.None {
			resolver.selectTopic(topic.Topic)
		}
		results := make([]kmsg.OffsetCommitResponseTopicPartition, len(topic.Partitions))
		for i, p := range topic.Partitions {
			results[i].Partition, results[i].ErrorCode = p.Partition, groupCode
			if groupCode != codes.None {
				continue
			}
			var commit groups.Commit
			commit, results[i].ErrorCode = resolver.resolveCommit(t, &p)
			if results[i].ErrorCode == codes.None {
				commits = append(commits, commit)
				resultCodes = append(resultCodes, &results[i].ErrorCode)
			}
		}
		topics = append(topics, kmsg.OffsetCommitResponseTopic{Topic: topic.Topic, Partitions: results})
	}
	if len(commits) == 0 {
		return topics
	}
	err := store(commits)
	groupCode = codeOf(err)
	for i, code := range resultCodes {
		*code = groupCode
		if err == nil {
			*code = codeOf(commits[i].Err)
		}
	}
	return topics
}

// commitCode is like code for the given version of OffsetCommit.
func (g *groupCaller) commitCode(err error, version int16) int16 {
	switch {
	case errors.Is(err, groups.ErrNotFound) && version < 9:
		return codes.IllegalGeneration
	case errors.Is(err, groups.ErrQuotaReached):
		return codes.InvalidCommitOffsetSize
	}
	return g.code(err)
}

func (a *Groups) OffsetFetch(ctx context.Context, req *kmsg.OffsetFetchRequest) (*kmsg.OffsetFetchResponse, error) {
	if req.Version < 8 {
		req.Groups = []kmsg.OffsetFetchRequestGroup{upgradeOffsetFetch(req)}
	}
	// With an outdated catalog, the response could report a deleted topic's offsets for a new topic of that name.
	isCurrent := a.Client.Session.AwaitCatalog() == nil
	response := kmsg.NewPtrOffsetFetchResponse()
	responseBytes := 0
	seen := make(map[string]bool)
	for i := range req.Groups {
		requested := &req.Groups[i]
		if seen[requested.Group] {
			continue
		}
		seen[requested.Group] = true
		group := kmsg.OffsetFetchResponseGroup{Group: requested.Group}
		var offsets []groups.PartitionOffset
		var unstable []groups.Partition
		caller, err := newGroupCaller(a.Client, requested.Group, observeGroupActions)
		if err == nil && !isCurrent {
			err = groups.ErrLoading
		}
		if err == nil {
			sender := groups.Sender{MemberID: emptyIfNull(requested.MemberID), Generation: requested.MemberEpoch}
			topics := requestedTopics(requested)
			offsets, unstable, err = a.Coordinator.FetchStable(ctx, caller.Caller, sender, topics)
		}
		group.ErrorCode = caller.code(err)
		if err == nil && requested.Topics == nil {
			group.Topics = slices.DeleteFunc(allOffsets(offsets), func(t kmsg.OffsetFetchResponseGroupTopic) bool {
				return !caller.MayUse(t.Topic)
			})
		} else if err == nil {
			group.Topics = selectOffsets(&caller, requested.Topics, offsets)
		}
		if req.RequireStable && len(unstable) > 0 {
			withholdUnstable(group.Topics, unstable)
		}
		for _, o := range offsets {
			responseBytes += fetchedOffsetBytes + len(o.Metadata)
		}
		response.Groups = append(response.Groups, group)
	}
	if req.Version < 8 {
		downgradeOffsetFetch(req, response)
	}
	return response, a.Resources.AwaitResponseBudget(ctx, responseBytes)
}

// fetchedOffsetBytes is the size of an offset without its metadata in an OffsetFetch response.
const fetchedOffsetBytes = 20

// requestedTopics returns the names of the requested topics, or nil if the request is for all topics.
func requestedTopics(requested *kmsg.OffsetFetchRequestGroup) map[string]bool {
	if requested.Topics == nil {
		return nil
	}
	names := make(map[string]bool)
	for _, topic := range requested.Topics {
		names[topic.Topic] = true
	}
	return names
}

func fetchedOffset(partition int32, p groups.Position) kmsg.OffsetFetchResponseGroupTopicPartition {
	return kmsg.OffsetFetchResponseGroupTopicPartition{
		Partition: partition, Offset: p.Offset, LeaderEpoch: p.LeaderEpoch, Metadata: &p.Metadata,
	}
}

// noPosition is returned for a partition without a committed offset.
var noPosition = groups.Position{Offset: -1, LeaderEpoch: -1}

// allOffsets converts offsets that are sorted by topic.
func allOffsets(offsets []groups.PartitionOffset) (topics []kmsg.OffsetFetchResponseGroupTopic) {
	for i, o := range offsets {
		if i == 0 || o.Stream != offsets[i-1].Stream {
			topics = append(topics, kmsg.OffsetFetchResponseGroupTopic{Topic: o.Stream.Config.Name})
		}
		last := &topics[len(topics)-1]
		last.Partitions = append(last.Partitions, fetchedOffset(o.Index, o.Position))
	}
	return topics
}

// A partitionName names a partition, which need not exist.
type partitionName struct {
	topic string
	index int32
}

// selectOffsets returns a result for each requested partition, and omits repetitions.
func selectOffsets(
	caller *groupCaller, requested []kmsg.OffsetFetchRequestGroupTopic, offsets []groups.PartitionOffset,
) (topics []kmsg.OffsetFetchResponseGroupTopic) {
	positions := make(map[partitionName]groups.Position, len(offsets))
	for _, o := range offsets {
		positions[partitionName{o.Stream.Config.Name, o.Index}] = o.Position
	}
	seen := make(map[partitionName]bool)
	for _, topic := range requested {
		code := codes.None
		if !caller.MayUse(topic.Topic) {
			caller.audit(topic.Topic)
			code = codes.TopicAuthorizationFailed
		}
		result := kmsg.OffsetFetchResponseGroupTopic{Topic: topic.Topic}
		for _, index := range topic.Partitions {
			key := partitionName{topic.Topic, index}
			if seen[key] {
				continue
			}
			seen[key] = true
			position, isCommitted := positions[key]
			if !isCommitted || code != codes.None {
				position = noPosition
			}
			fetched := fetchedOffset(index, position)
			fetched.ErrorCode = code
			result.Partitions = append(result.Partitions, fetched)
		}
		topics = append(topics, result)
	}
	return topics
}

// withholdUnstable replaces the results for partitions with pending offsets by an error, after which clients retry.
func withholdUnstable(topics []kmsg.OffsetFetchResponseGroupTopic, unstable []groups.Partition) {
	isUnstable := make(map[partitionName]bool, len(unstable))
	for _, p := range unstable {
		isUnstable[partitionName{p.Stream.Config.Name, p.Index}] = true
	}
	for _, topic := range topics {
		for i, p := range topic.Partitions {
			if p.ErrorCode == codes.None && isUnstable[partitionName{topic.Topic, p.Partition}] {
				topic.Partitions[i] = fetchedOffset(p.Partition, noPosition)
				topic.Partitions[i].ErrorCode = codes.UnstableOffsetCommit
			}
		}
	}
}

// upgradeOffsetFetch converts a request below version 8, which names one group.
func upgradeOffsetFetch(req *kmsg.OffsetFetchRequest) kmsg.OffsetFetchRequestGroup {
	group := kmsg.NewOffsetFetchRequestGroup()
	group.Group = req.Group
	if req.Topics != nil || req.Version < 2 {
		group.Topics = make([]kmsg.OffsetFetchRequestGroupTopic, len(req.Topics))
	}
	for i, topic := range req.Topics {
		group.Topics[i].Topic, group.Topics[i].Partitions = topic.Topic, topic.Partitions
	}
	return group
}

// downgradeOffsetFetch copies the only group of a response to the fields of the versions below 8.
func downgradeOffsetFetch(req *kmsg.OffsetFetchRequest, response *kmsg.OffsetFetchResponse) {
	group := &response.Groups[0]
	response.ErrorCode = group.ErrorCode
	if group.ErrorCode != codes.None && req.Version < 2 { // version 1 has codes only for partitions
		for _, topic := range req.Topics {
			failed := kmsg.OffsetFetchResponseGroupTopic{Topic: topic.Topic}
			for _, index := range topic.Partitions {
				fetched := fetchedOffset(index, noPosition)
				fetched.ErrorCode = group.ErrorCode
				failed.Partitions = append(failed.Partitions, fetched)
			}
			group.Topics = append(group.Topics, failed)
		}
	}
	for _, topic := range group.Topics {
		converted := kmsg.OffsetFetchResponseTopic{Topic: topic.Topic}
		for _, p := range topic.Partitions {
			converted.Partitions = append(converted.Partitions, kmsg.OffsetFetchResponseTopicPartition(p))
		}
		response.Topics = append(response.Topics, converted)
	}
}

func (a *Groups) OffsetDelete(
	ctx context.Context, req *kmsg.OffsetDeleteRequest,
) (*kmsg.OffsetDeleteResponse, error) {
	caller, err := newGroupCaller(a.Client, req.Group, rbac.GroupManage)
	if err == nil && req.Group == "" {
		err = groups.ErrInvalidName
	}
	if err != nil {
		return &kmsg.OffsetDeleteResponse{ErrorCode: caller.code(err)}, nil
	}
	resolver := partitionResolver{caller: &caller}
	response := kmsg.NewPtrOffsetDeleteResponse()
	var partitions []groups.Partition
	var resultCodes []*int16 // in the response, for each element of partitions
	for _, topic := range req.Topics {
		resolver.selectTopic(topic.Topic)
		results := make([]kmsg.OffsetDeleteResponseTopicPartition, len(topic.Partitions))
		for i, p := range topic.Partitions {
			partition, code := resolver.resolve(p.Partition)
			results[i].Partition, results[i].ErrorCode = p.Partition, code
			if code == codes.None {
				partitions = append(partitions, partition)
				resultCodes = append(resultCodes, &results[i].ErrorCode)
			}
		}
		response.Topics = append(response.Topics,
			kmsg.OffsetDeleteResponseTopic{Topic: topic.Topic, Partitions: results})
	}
	errs, err := a.Coordinator.DeleteOffsets(ctx, caller.Caller, partitions)
	if err != nil || slices.Contains(errs, nil) {
		caller.auditDeletion("delete_group_offsets", err)
	}
	if err != nil {
		return &kmsg.OffsetDeleteResponse{ErrorCode: caller.code(err)}, nil
	}
	for i, code := range resultCodes {
		*code = groupErrorCode(errs[i])
	}
	return response, nil
}
