package migrate

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/kafkaacl"
	"felix/broker/rbac"
	"felix/broker/unstable"
	"felix/wal/record"
)

// The results that a Finding can have.
const (
	Unread   = "unread"   // the object could not be checked
	Rejected = "rejected" // felix does not accept the object as it is
	Differs  = "differs"  // the object behaves differently, or needs a manual step
	Ignored  = "ignored"  // felix stores the setting, but it has no effect
)

// resultOrder lists the results, the most serious first.
var resultOrder = []string{Unread, Rejected, Differs, Ignored}

// The kinds of objects.
const (
	KindTopic    = "topic"
	KindSettings = "topic settings" // only for settings that could not be read
	KindACL      = "ACL"
	KindUser     = "user"
	KindGroup    = "group"
	KindQuota    = "quota"
)

// A Finding is one difference of one object. Its texts can contain any characters that the cluster has sent.
type Finding struct {
	Result     string `json:"result"`
	Kind       string `json:"kind"`
	Name       string `json:"name"` // empty if the finding concerns all objects of the kind
	Difference string `json:"difference"`
	Next       string `json:"next"`
}

const (
	// maxBatchBytes is the largest value of the broker setting max_frame_bytes, and its default.
	maxBatchBytes = 16 << 20
	// quorum is the number of replicas that acknowledge a write, out of three.
	quorum = 2
)

type report struct{ findings []Finding }

func (r *report) add(result, kind, name, difference, next string) {
	r.findings = append(r.findings, Finding{result, kind, name, difference, next})
}

// Check returns the findings, the most serious first. Findings that differ only in the name are adjacent.
func Check(s *Snapshot) []Finding {
	r := report{findings: []Finding{}}
	for _, gap := range s.Gaps {
		r.addGap(gap)
	}
	for _, topic := range s.Topics {
		r.checkTopic(topic)
	}
	if s.LacksAuthorizer {
		r.add(Differs, KindACL, "", "The cluster has no authorizer, so every client may do everything. With "+
			"authentication, felix rejects a client that has no permission.", "Give each user ACLs or a role on felix.")
	}
	for _, acl := range s.ACLs {
		r.checkACL(acl)
	}
	for _, user := range s.Users {
		if err := rbac.CheckUserName(user); err != nil {
			r.add(Rejected, KindUser, user, err.Error(), "Give the client another user name.")
			continue
		}
		r.add(Differs, KindUser, user, "Kafka does not reveal SCRAM credentials, so MirrorMaker cannot copy them.",
			"Run `felix user set NAME` with the password, or `felix user import NAME` with Kafka's metadata.")
	}
	for _, group := range s.Groups {
		r.checkGroup(group)
	}
	for _, quota := range s.Quotas {
		r.checkQuota(quota)
	}
	slices.SortFunc(r.findings, func(a, b Finding) int {
		return cmp.Or(slices.Index(resultOrder, a.Result)-slices.Index(resultOrder, b.Result),
			cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Difference, b.Difference), cmp.Compare(a.Next, b.Next),
			cmp.Compare(a.Name, b.Name))
	})
	return r.findings
}

func (r *report) addGap(gap Gap) {
	if !gap.IsDenied() {
		r.add(Unread, gap.Kind, gap.Name, fmt.Sprintf("The request failed: %v", gap.Err),
			"Run the check again, or review these objects with Kafka's tools.")
		return
	}
	permission := "DESCRIBE on the cluster"
	switch gap.Kind {
	case KindTopic:
		permission = "DESCRIBE on the topic *"
	case KindQuota:
		permission = "DESCRIBE_CONFIGS on the cluster"
	case KindSettings:
		permission = "DESCRIBE_CONFIGS on the topic"
	}
	r.add(Unread, gap.Kind, gap.Name, "The client lacks "+permission+", so differences may be missing here.",
		"Grant that permission, and run the check again.")
}

func (r *report) checkTopic(topic Topic) {
	add := func(result, difference, next string) { r.add(result, KindTopic, topic.Name, difference, next) }
	if topic.Partitions > unstable.MaxShards {
		add(Rejected, fmt.Sprintf("The topic has %d partitions, and felix allows %d.", topic.Partitions, unstable.MaxShards),
			"Move its records to a topic with fewer partitions.")
	}
	if strings.HasPrefix(topic.Name, "__") || strings.HasPrefix(topic.Name, ".") {
		add(Differs, "MirrorMaker treats the topic as internal because of its name, and does not copy it.",
			"If an application needs its records, copy them in another way.")
	}
	if strings.HasSuffix(topic.Name, "heartbeats") {
		add(Differs, `MirrorMaker adds the prefix "old." to a topic whose name ends in "heartbeats".`,
			"Use the new name in the topic's clients and ACLs, or copy its records in another way.")
	}
	values := map[string]string{}
	maps.Copy(values, topic.Inherited)
	maps.Copy(values, topic.Own)
	policy := values["cleanup.policy"]
	isCompacted, isTiered := strings.Contains(policy, "compact"), values["remote.storage.enable"] == "true"
	if isCompacted && isTiered {
		add(Rejected, "The topic is both compacted and tiered.", "Turn off compaction or remote storage.")
	}
	reviews, err := unstable.ReviewTopicSettings(values)
	if err != nil {
		add(Rejected, err.Error(), "Change the setting on Kafka, or create the topic on felix without it.")
	}
	for name, value := range values {
		isUnused := strings.HasPrefix(name, "retention.") && !strings.Contains(policy, "delete") ||
			strings.HasPrefix(name, "local.retention.") && !isTiered ||
			slices.Contains(compactionSettings, name) && !isCompacted
		review := reviews[name]
		if strings.HasPrefix(name, "segment.") && !isCompacted {
			review.HasEffect = false // Retention does not wait for the end of a segment.
		}
		if !isUnused {
			_, isOwn := topic.Own[name]
			if result, difference, next := checkSetting(name, value, isOwn, review); result != "" {
				add(result, difference, next)
			}
		}
	}
}

// compactionSettings affect only compacted topics.
var compactionSettings = []string{
	"delete.retention.ms", "max.compaction.lag.ms", "min.cleanable.dirty.ratio", "min.compaction.lag.ms",
}

// checkSetting returns the finding for a setting that applies to its topic. The result is empty if there is none.
func checkSetting(name, value string, isOwn bool, review unstable.SettingReview) (result, difference, next string) {
	setting := name + "=" + value
	setOnTopic := "Set " + setting + " on the topic in Kafka before you copy it"
	number, _ := strconv.ParseInt(value, 10, 64) // 0 for a setting that is not a number
	switch {
	case review.Err != nil && isOwn:
		return Rejected, review.Err.Error(), "Remove the setting on Kafka, or add it to MirrorMaker's " +
			"config.properties.exclude. Otherwise MirrorMaker may create the topic without any of its settings."
	case review.Err != nil && name == "message.timestamp.before.max.ms":
		return Differs, "The cluster's default " + setting + " rejects old timestamps, and felix accepts them.",
			"Validate the timestamps in the application."
	case review.Err != nil, review.IsDefault: // older versions of Kafka have defaults for settings that no longer exist
	case name == "min.insync.replicas":
		if number > quorum {
			return Differs, "The topic has " + setting + ", and felix acknowledges a write that 2 of 3 replicas have.",
				"Do not set it on felix, which rejects a value above its quorum. MirrorMaker does not copy it."
		}
	case name == "max.message.bytes":
		if number > maxBatchBytes {
			return Differs, "The topic has " + setting + ", and felix accepts at most 16 MiB in a request.",
				"Make sure that no batch is larger, because MirrorMaker cannot copy it."
		}
	case name == "message.timestamp.type":
		return Differs, "The topic has " + setting + ", which MirrorMaker does not copy.",
			"Set it on felix when you switch the producers, so that the copied records keep their timestamps."
	case name == "remote.storage.enable":
		return Differs, "The topic is tiered, which needs an object store on felix.",
			"Set object_store on the felix brokers before you copy the topic."
	case !review.HasEffect:
		if isOwn {
			return Ignored, "felix stores " + setting + ", but it has no effect.", "No change is needed for the copy."
		}
	case isOwn:
	case name == "message.timestamp.after.max.ms": // Kafka 4 has a default, which guards a retention by timestamp
	case strings.HasPrefix(name, "retention."):
		if number >= 0 {
			onFelix := fmt.Sprintf("retention_bytes to %d", max(number, 1))
			if name == "retention.ms" {
				onFelix = fmt.Sprintf("retention_seconds to %d", max(number/1000, 1))
			}
			return Differs, "The topic relies on the cluster's default " + setting + ". felix has no such limit by " +
				"default, and would keep the records forever.", setOnTopic + ", or set " + onFelix + " on every felix broker."
		}
	case !strings.HasPrefix(name, "flush."): // felix syncs every write by default
		return Differs, "The topic relies on the cluster's default " + setting + ", which is not felix's default.",
			setOnTopic + "."
	}
	return "", "", ""
}

func (r *report) checkACL(acl kafkaacl.ACL) {
	name := fmt.Sprintf("%v %s %v on %v %v %s from %s",
		acl.Permission, acl.Principal, acl.Operation, acl.PatternType, acl.ResourceType, acl.ResourceName, acl.Host)
	if err := kafkaacl.Check(acl); err != nil {
		reason, next, _ := strings.Cut(err.Error(), "; ")
		r.add(Rejected, KindACL, name, reason, cmp.Or(next, "omit this ACL"))
	} else if !isMirrored(acl) {
		r.add(Differs, KindACL, name, "felix accepts the ACL, but MirrorMaker does not copy it, or reduces it to READ.",
			"Add it to felix with kafka-acls.sh. Add WRITE or ALL on a topic only when you switch its producers.")
	}
}

// isMirrored reports whether MirrorMaker copies an ALLOW rule unchanged.
func isMirrored(acl kafkaacl.ACL) bool {
	return acl.ResourceType == kmsg.ACLResourceTypeTopic && acl.PatternType == kmsg.ACLResourcePatternTypeLiteral &&
		acl.Operation != kmsg.ACLOperationWrite && acl.Operation != kmsg.ACLOperationAll
}

func (r *report) checkGroup(group Group) {
	add := func(result, difference, next string) { r.add(result, KindGroup, group.Name, difference, next) }
	switch {
	case strings.EqualFold(group.Type, "streams"):
		add(Rejected, "felix does not support the Streams group protocol.",
			"Run the application with group.protocol=classic before you move it.")
	case strings.EqualFold(group.Type, "share"):
		if err := record.CheckName("group", group.Name); err != nil {
			add(Rejected, err.Error(), "Give the share group another name.")
		}
		add(Differs, "A share group becomes a work queue on felix, and MirrorMaker does not copy its offsets.",
			"Stop the producers, and let the group finish its records on Kafka before you move it.")
	case group.ProtocolType == "connect":
		add(Differs, "A Connect cluster keeps its connectors and source offsets in its own topics.",
			"Stop all its workers, wait until MirrorMaker has copied those topics, and start the workers on felix.")
	}
}

func (r *report) checkQuota(quota Quota) {
	name := fmt.Sprintf("%s %s=%s", quota.Entity, quota.Key, strconv.FormatFloat(quota.Value, 'f', -1, 64))
	switch {
	case quota.Key != "producer_byte_rate" && quota.Key != "consumer_byte_rate":
		r.add(Rejected, KindQuota, name, "felix limits only the byte rates of a single client.",
			"Omit the quota, or limit the whole tenant with `felix tenant quota`.")
	case !quota.IsUserOnly:
		r.add(Rejected, KindQuota, name, "felix has no quotas for client IDs.",
			"Give the client a user of its own, and set the quota on that user.")
	default:
		r.add(Differs, KindQuota, name, "MirrorMaker does not copy quotas. Kafka applies a quota to each broker, "+
			"and felix applies it to all brokers together.",
			"Multiply it by the number of Kafka brokers, and set it with kafka-configs.sh or `felix quota set`.")
	}
}
