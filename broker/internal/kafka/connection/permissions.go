package connection

import "felix/broker/rbac"

// This file has the permissions that several families of APIs check.

// The permissions to learn that a topic exists and to see its partitions, its settings and its producers.
var (
	DescribeRequirement          = anyActionRequirement(rbac.KafkaTopicDescribe)
	DescribeConfigsRequirement   = anyActionRequirement(rbac.KafkaTopicDescribeConfigs)
	DescribeProducersRequirement = anyActionRequirement(rbac.KafkaTopicRead)
)

// The permissions to administer a topic. DeleteRequirement also covers trimming.
var (
	CreateRequirement       = TopicRequirement(rbac.StreamManage, rbac.KafkaTopicCreate)
	DeleteRequirement       = TopicRequirement(rbac.StreamManage, rbac.KafkaTopicDelete)
	GrowRequirement         = TopicRequirement(rbac.StreamManage, rbac.KafkaTopicAlter)
	AlterConfigsRequirement = TopicRequirement(rbac.StreamManage, rbac.KafkaTopicAlterConfigs)
)

// The permissions for which the ACL APIs are available. Each ACL is then authorized by itself.
var (
	DescribeACLsRequirement = rbac.Requirement{
		Actions: rbac.RBACView, ObjectKind: "namespace", AnyActionSuffices: true,
		KafkaAction: rbac.KafkaClusterDescribe,
	}
	ChangeACLsRequirement = rbac.Requirement{
		Actions: rbac.RBACPolicyManage, ObjectKind: "namespace", AnyActionSuffices: true,
	}
)

// TopicRequirement returns the requirement of a native action or the action of an ACL on a topic.
func TopicRequirement(native, acl rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: native, ObjectKind: "stream", KafkaAction: acl}
}

// anyActionRequirement returns the requirement of any native action on a topic, or the action of an ACL.
func anyActionRequirement(acl rbac.Action) rbac.Requirement {
	required := TopicRequirement(rbac.AllStreamActions|rbac.NamespaceView, acl)
	required.AnyActionSuffices = true
	return required
}

// ViewRequirement returns the requirement to see the disks, the quorum or the quotas: ns.view or an ACL with an action.
func ViewRequirement(acl rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: rbac.NamespaceView, KafkaAction: acl, ObjectKind: "namespace"}
}
