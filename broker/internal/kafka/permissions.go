package kafka

import "felix/broker/rbac"

// This file has the permissions that several families of APIs check.

// The permissions to learn that a topic exists and to see its partitions, its settings and its producers.
var (
	describeRequirement          = anyActionRequirement(rbac.KafkaTopicDescribe)
	describeConfigsRequirement   = anyActionRequirement(rbac.KafkaTopicDescribeConfigs)
	describeProducersRequirement = anyActionRequirement(rbac.KafkaTopicRead)
)

// The permissions to administer a topic. deleteRequirement also covers trimming.
var (
	createRequirement       = topicRequirement(rbac.StreamManage, rbac.KafkaTopicCreate)
	deleteRequirement       = topicRequirement(rbac.StreamManage, rbac.KafkaTopicDelete)
	growRequirement         = topicRequirement(rbac.StreamManage, rbac.KafkaTopicAlter)
	alterConfigsRequirement = topicRequirement(rbac.StreamManage, rbac.KafkaTopicAlterConfigs)
)

// The permissions for which the ACL APIs are available. Each ACL is then authorized by itself.
var (
	describeACLsRequirement = rbac.Requirement{
		Actions: rbac.RBACView, ObjectKind: "namespace", AnyActionSuffices: true,
		KafkaAction: rbac.KafkaClusterDescribe,
	}
	changeACLsRequirement = rbac.Requirement{
		Actions: rbac.RBACPolicyManage, ObjectKind: "namespace", AnyActionSuffices: true,
	}
)

// topicRequirement returns the requirement of a native action or the action of an ACL on a topic.
func topicRequirement(native, acl rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: native, ObjectKind: "stream", KafkaAction: acl}
}

// anyActionRequirement returns the requirement of any native action on a topic, or the action of an ACL.
func anyActionRequirement(acl rbac.Action) rbac.Requirement {
	required := topicRequirement(rbac.AllStreamActions|rbac.NamespaceView, acl)
	required.AnyActionSuffices = true
	return required
}

// viewRequirement returns the requirement to see the disks, the quorum or the quotas: ns.view or an ACL with an action.
func viewRequirement(acl rbac.Action) rbac.Requirement {
	return rbac.Requirement{Actions: rbac.NamespaceView, KafkaAction: acl, ObjectKind: "namespace"}
}
