package rbac

import (
	"cmp"
	"strings"
)

// This file has the actions and objects that stand for Kafka's ACLs; see "Kafka's ACLs" in the package comment.

// The actions of Kafka's ACLs. Each stands for one operation on one type of resource.
const (
	KafkaTopicRead Action = ClusterManage << (iota + 1)
	KafkaTopicWrite
	KafkaTopicCreate
	KafkaTopicDelete
	KafkaTopicAlter
	KafkaTopicDescribe
	KafkaTopicDescribeConfigs
	KafkaTopicAlterConfigs
	KafkaTopicAll
	KafkaGroupRead
	KafkaGroupDelete
	KafkaGroupDescribe
	KafkaGroupAll
	KafkaTransactionWrite
	KafkaTransactionDescribe
	KafkaTransactionAll
	KafkaClusterCreate
	KafkaClusterDescribe
	KafkaClusterDescribeConfigs
	KafkaClusterIdempotentWrite

	nativeActions = ClusterManage<<1 - 1
	AllActions    = KafkaClusterIdempotentWrite<<1 - 1

	kafkaTopicActions       = KafkaTopicAll<<1 - KafkaTopicRead
	kafkaGroupActions       = KafkaGroupAll<<1 - KafkaGroupRead
	kafkaTransactionActions = KafkaTransactionAll<<1 - KafkaTransactionWrite
)

// KafkaActionPrefix begins the names of the actions of Kafka's ACLs.
const KafkaActionPrefix = "kafka."

// kafkaActionsByName is like actionsByName. The actions imply each other as Kafka's operations do.
var kafkaActionsByName = map[string]actionDefinition{
	"kafka.topic.read":             {KafkaTopicRead, KafkaTopicRead | KafkaTopicDescribe, "topic"},
	"kafka.topic.write":            {KafkaTopicWrite, KafkaTopicWrite | KafkaTopicDescribe, "topic"},
	"kafka.topic.create":           {KafkaTopicCreate, KafkaTopicCreate, "topic"},
	"kafka.topic.delete":           {KafkaTopicDelete, KafkaTopicDelete | KafkaTopicDescribe, "topic"},
	"kafka.topic.alter":            {KafkaTopicAlter, KafkaTopicAlter | KafkaTopicDescribe, "topic"},
	"kafka.topic.describe":         {KafkaTopicDescribe, KafkaTopicDescribe, "topic"},
	"kafka.topic.describe_configs": {KafkaTopicDescribeConfigs, KafkaTopicDescribeConfigs, "topic"},
	"kafka.topic.alter_configs": {
		KafkaTopicAlterConfigs, KafkaTopicAlterConfigs | KafkaTopicDescribeConfigs, "topic",
	},
	"kafka.topic.all": {KafkaTopicAll, kafkaTopicActions, "topic"},

	"kafka.group.read":     {KafkaGroupRead, KafkaGroupRead | KafkaGroupDescribe, "kafka-group"},
	"kafka.group.delete":   {KafkaGroupDelete, KafkaGroupDelete | KafkaGroupDescribe, "kafka-group"},
	"kafka.group.describe": {KafkaGroupDescribe, KafkaGroupDescribe, "kafka-group"},
	"kafka.group.all":      {KafkaGroupAll, kafkaGroupActions, "kafka-group"},

	"kafka.transaction.write": {
		KafkaTransactionWrite, KafkaTransactionWrite | KafkaTransactionDescribe, "transaction",
	},
	"kafka.transaction.describe": {KafkaTransactionDescribe, KafkaTransactionDescribe, "transaction"},
	"kafka.transaction.all":      {KafkaTransactionAll, kafkaTransactionActions, "transaction"},

	"kafka.cluster.create":           {KafkaClusterCreate, KafkaClusterCreate | KafkaTopicCreate, "namespace"},
	"kafka.cluster.describe":         {KafkaClusterDescribe, KafkaClusterDescribe, "namespace"},
	"kafka.cluster.describe_configs": {KafkaClusterDescribeConfigs, KafkaClusterDescribeConfigs, "namespace"},
	"kafka.cluster.idempotent_write": {KafkaClusterIdempotentWrite, KafkaClusterIdempotentWrite, "namespace"},
}

// The requirements of the Kafka requests that correspond to one native action.
var (
	KafkaProduce     = Requirement{Actions: StreamPublish, ObjectKind: "stream", KafkaAction: KafkaTopicWrite}
	KafkaFetch       = Requirement{Actions: StreamSubscribe, ObjectKind: "stream", KafkaAction: KafkaTopicRead}
	KafkaManageTopic = Requirement{Actions: StreamManage, ObjectKind: "stream", KafkaAction: KafkaTopicAll}
	KafkaTransact    = Requirement{
		Actions: TransactionWrite, ObjectKind: "transaction", AnyActionSuffices: true,
		KafkaAction: KafkaTransactionWrite,
	}
)

// Explain reports whether the identity may perform an action on an object, by the same checks as a request, and returns
// a rule that allows it. isKafkaOnly is set if only the Kafka listener allows the action.
func (t *Tenant) Explain(id Identity, action Action, object Object) (rule Rule, isAllowed, isKafkaOnly bool) {
	required := Requirement{Actions: action}
	for _, r := range []Requirement{KafkaProduce, KafkaFetch, KafkaManageTopic, KafkaTransact} {
		if action == r.Actions || action == r.KafkaAction {
			required = r
		}
	}
	required.AnyActionSuffices = false // The question is about the whole object, which may be a namespace.
	if t.Grants(id).Authorize(required, object) != nil {
		return Rule{}, false, false
	}
	if rule, ok := t.FindAllowingRule(id, required.Actions, object); ok {
		return rule, true, false
	}
	// Without a KafkaAction, withGroupConsume has allowed the action.
	rule, _ = t.FindAllowingRule(id, cmp.Or(required.KafkaAction, KafkaTopicRead), object)
	return rule, true, required.KafkaAction != 0
}

// withKafkaActions adds the Kafka actions that allow nothing beyond the given native actions on the same object.
// A holder of the native actions may therefore grant them.
func withKafkaActions(native Action) Action {
	all := native
	add := func(required, included Action) {
		if native&required != 0 {
			all |= included
		}
	}
	add(StreamSubscribe, KafkaTopicRead|KafkaTopicDescribe|KafkaTopicDescribeConfigs)
	add(StreamManage, kafkaTopicActions|kafkaGroupActions|KafkaClusterCreate|KafkaClusterIdempotentWrite)
	add(GroupConsume, KafkaGroupRead|KafkaGroupDescribe)
	add(TransactionWrite, kafkaTransactionActions)
	add(NamespaceView, KafkaClusterDescribeConfigs)
	return all
}

// kafkaGroupPathPrefix precedes the ID of a Kafka group in a path, like transactionPrefix.
const kafkaGroupPathPrefix = "kafka-group:"

// KafkaGroupObject returns the object on which the actions kafka.group.* apply to a group ID, which may be any
// UTF-8 text. If an argument is invalid, it returns an object that only cluster.manage can access.
func KafkaGroupObject(tenant, namespace, id string) Object {
	return textObject(tenant, namespace, kafkaGroupPathPrefix, id)
}

// HasNativeActions reports whether the grants allow any action other than those of Kafka's ACLs.
func (g *Grants) HasNativeActions() bool {
	return g.AllowedActionsWithin(rootObject)&nativeActions != 0
}

// withGroupConsume adds GroupConsume to the actions that the selection allows on a group of a stream, if ACLs allow
// reading both the topic and the group. Kafka requires the same of a member of a share group.
func (s *ruleSelection) withGroupConsume(allowed Action, object Object) Action {
	if allowed&(KafkaTopicRead|GroupConsume) != KafkaTopicRead || strings.Count(string(object), "/") != 4 {
		return allowed
	}
	names := strings.Split(string(object), "/")
	if s.allowedActions(KafkaGroupObject(names[0], names[1], names[3]), false)&KafkaGroupRead != 0 {
		allowed |= GroupConsume
	}
	return allowed
}

// grantableActions returns the actions that the caller holds on an object, and so may pass on. No single native
// action includes KafkaClusterDescribe, which reveals the namespace's ACLs and groups, and the tenant's users.
func (g *Grants) grantableActions(object Object) Action {
	const viewsNamespace = NamespaceView | GroupConsume
	allowed := g.AllowedActions(object)
	if allowed&viewsNamespace == viewsNamespace && g.AllowedActions(ObjectAt(g.Tenant))&RBACView != 0 {
		allowed |= KafkaClusterDescribe
	}
	return allowed
}
