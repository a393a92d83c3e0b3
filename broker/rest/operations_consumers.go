package rest

import (
	"felix/broker/api"
	"felix/broker/rbac"
)

// The operations of the section "Transactions".
var (
	ListTransactions = transactions.add[None, api.List[api.Transaction]](Route{
		Pattern: "GET " + namespacePath + "/transactions",
		Needs:   anyIn("namespace", rbac.ViewTransactionActions),
		Summary: "List transactions",
		Description: `Returns the unfinished transactions that the caller may view. The IDs of Kafka clients
			come first, and each kind is sorted by ID.`,
		Query: []Parameter{
			{"all", "boolean", "Also list the IDs whose last transaction has ended."}, limitParameter, cursorParameter,
		},
	})
	GetTransaction = transactions.add[None, api.Transaction](Route{
		Pattern: "GET " + namespacePath + "/transactions/{transaction}",
		Needs:   anyIn("transaction", rbac.ViewTransactionActions),
		Summary: "Get a transaction",
		Description: `Returns the open or last transaction of the ID. The list of participants omits deleted
			streams, and the streams and groups for which the caller has no permission.`,
		Query: []Parameter{{"native", "boolean", "The ID belongs to the Go client."}},
	})
	AbortTransaction = transactions.add[api.AbortRequest, None](Route{
		Pattern:     "POST " + namespacePath + "/transactions/{transaction}/abort",
		Needs:       on("transaction", rbac.TransactionWrite),
		AuditAction: "abort_transaction",
		Summary:     "Abort a transaction",
		Description: `Aborts the open transaction in all its participants, and fences its producer. It fails
			with ~conflict~ if the transaction has ended or its commit is decided.`,
		Idempotence: "Without ~number~, a repeated request may abort a later transaction.",
	})
)

// The operations of the section "Named subscriptions".
var (
	ListNamedSubscriptions = subscriptions.add[None, api.List[api.NamedSubscription]](Route{
		Pattern: "GET " + streamPath + "/named-subscriptions",
		Needs:   on("stream", rbac.StreamSubscribe),
		Summary: "List named subscriptions",
		Description: `Returns the stream's named subscriptions, sorted by name, with their lag summed
			over all shards. It includes subscriptions that have no subscriber.`,
		Query: pageParameters,
	})
	GetNamedSubscription = subscriptions.add[None, api.NamedSubscription](Route{
		Pattern:     "GET " + streamPath + "/named-subscriptions/{name}",
		Needs:       on("stream", rbac.StreamSubscribe),
		Summary:     "Get a named subscription",
		Description: "Returns the subscription's lag, and its position in each shard.",
	})
	DeleteNamedSubscription = subscriptions.add[None, None](Route{
		Pattern:     "DELETE " + streamPath + "/named-subscriptions/{name}",
		Needs:       on("stream", rbac.GroupManage),
		AuditAction: "delete_subscription",
		Summary:     "Delete a named subscription",
		Description: "Deletes the subscription's positions, and ends its subscriber.",
		Idempotence: idempotentDelete,
		Query:       streamImpactParameters,
	})
	ResetNamedSubscription = subscriptions.add[api.ResetRequest, api.NamedSubscription](Route{
		Pattern:     "POST " + streamPath + "/named-subscriptions/{name}/reset",
		Needs:       on("stream", rbac.GroupManage),
		AuditAction: "reset_subscription",
		Summary:     "Reset a named subscription",
		Description: `Moves the subscription to the position in ~start~, ~offset~ or ~time~, and ends
			its subscriber. It fails with ~not_found~ for a missing subscription, unless ~create~ is true.`,
		Idempotence: `Repeating the request moves the subscription again, which can repeat or skip
			further records.`,
		Query: streamImpactParameters,
	})
)

// The operations of the section "Consumer groups".
var (
	ListGroups = groups.add[None, api.List[api.Group]](Route{
		Pattern: "GET " + streamPath + "/groups",
		Needs:   on("stream", rbac.GroupConsume),
		Summary: "List consumer groups",
		Description: `Returns the stream's groups, sorted by name, with their lag and dead
			letters summed over all shards.`,
		Query: pageParameters,
	})
	CreateGroup = groups.add[api.GroupRequest, api.Group](Route{
		Pattern:     "POST " + streamPath + "/groups",
		Needs:       on("stream", rbac.GroupManage),
		AuditAction: "create_group",
		Summary:     "Create or configure a consumer group",
		Description: `Creates a group at the given start position. If the group exists, it keeps
			its position, and only the given settings change. All shards are checked before the
			first is changed, and repeating the request completes a partial change.`,
		Idempotence: idempotentCreate,
		Statuses:    []int{201, 200},
	})
	GetGroup = groups.add[None, api.Group](Route{
		Pattern: "GET " + groupPath,
		Needs:   on("group", rbac.GroupConsume),
		Summary: "Get a consumer group",
		Description: `Returns the group's settings, and its position and lag in each shard. These values include
			changes that are not committed yet, so a crash or failover can move the position back.`,
	})
	DeleteGroup = groups.add[None, None](Route{
		Pattern:     "DELETE " + groupPath,
		Needs:       on("group", rbac.GroupManage),
		AuditAction: "delete_group",
		Summary:     "Delete a consumer group",
		Description: `Deletes the group's position and dead letters. The stream's records are
			kept.`,
		Idempotence: idempotentDelete,
		Query:       streamImpactParameters,
	})
	PreviewGroupReset = groups.add[None, api.ResetPreview](Route{
		Pattern: "GET " + groupPath + "/reset",
		Needs:   on("group", rbac.GroupManage),
		Summary: "Preview a reset of a consumer group",
		Description: `Returns the group's current and new position in each shard, and the number of records
			that it would skip or repeat. It changes nothing.`,
		Query: []Parameter{
			{"start", "string", "~earliest~ or ~latest~. Give exactly one of ~start~, ~offset~ and ~time~."},
			{"offset", "integer", "The new position. It requires ~shard~ if the stream has several shards."},
			{"time", "string", "Selects the first record that was appended at or after this time, in RFC 3339 format."},
			{"shard", "integer", "Restricts the reset to one shard."},
		},
	})
	ResetGroup = groups.add[api.GroupResetRequest, api.Group](Route{
		Pattern:     "POST " + groupPath + "/reset",
		Needs:       on("group", rbac.GroupManage),
		AuditAction: "reset_group",
		Summary:     "Reset a consumer group",
		Description: `Moves the group to the position in ~start~, ~offset~ or ~time~, or to the offsets of a
			preview in ~shards~. Its consumers lose their leases, and its dead letters are kept. It fails with
			~not_found~ if the group does not exist. A Kafka group needs a committed offset
			for the stream, and the request fails with ~conflict~ while that group has members. With ~shards~, it
			also fails with ~conflict~, and changes nothing, if the group is no longer at the previewed offsets.
			The offsets of a Kafka group are checked and written in one step. A native group is checked first and
			then moved. Send several requests for more than 400 entries in ~shards~.`,
		Idempotence: `Repeating a request with ~shards~ is safe, unless it has ~ignore_current_offsets~: it fails
			with ~conflict~ once the group has advanced from the new offsets. Repeating any other request moves the
			group again, which can redeliver or skip further records.`,
		Query: streamImpactParameters,
	})
	GetKafkaGroup = groups.add[None, api.KafkaGroup](Route{
		Pattern: "GET " + namespacePath + "/kafka-groups/{group}",
		Needs:   anyIn("namespace", rbac.GroupConsume|rbac.GroupManage),
		Summary: "Get a Kafka consumer group on all its topics",
		Description: `Returns the total lag of the group ~kafka:ID~, and the offset, lag and owner of its
			partitions. It omits the topics on which the caller has neither ~group.consume~ nor ~group.manage~
			for the group, and fails with ~not_found~ if no topic remains.`,
		Query: []Parameter{
			{"sort", "string", `~name~, the default, sorts by topic and partition, and ~lag~ puts the
				largest lag first.`},
			{"offset", "integer", "The number of partitions to skip."},
			{"limit", "integer", "The maximum number of partitions, from 0 to 10,000. The default is 100."},
		},
	})
	ListDeadLetters = groups.add[None, api.List[api.DeadLetter]](Route{
		Pattern: "GET " + groupPath + "/dead-letters",
		Needs:   on("group", rbac.GroupConsume),
		Summary: "List dead letters",
		Description: `Returns the group's dead letters with their payloads, sorted by shard and
			offset. A page ends after 1,000 dead letters or 4 MiB.`,
		Query: []Parameter{cursorParameter},
	})
	RedriveDeadLetters = groups.add[api.DeadLetterRequest, api.DeadLetterResult](Route{
		Pattern:     "POST " + groupPath + "/dead-letters/redrive",
		Needs:       on("group", rbac.GroupManage),
		AuditAction: "redrive",
		Summary:     "Redrive dead letters",
		Description: `Returns one dead letter, or all of them, to the group for another delivery.`,
		Idempotence: `Repeating a request for one offset fails with ~invalid_request~ once that
			dead letter is gone. Repeating ~all~ acts on the dead letters that exist at that
			time.`,
		Query: streamImpactParameters,
	})
	DiscardDeadLetters = groups.add[api.DeadLetterRequest, api.DeadLetterResult](Route{
		Pattern:     "POST " + groupPath + "/dead-letters/discard",
		Needs:       on("group", rbac.GroupManage),
		AuditAction: "discard",
		Summary:     "Discard dead letters",
		Description: "Deletes one dead letter, or all of them, without another delivery.",
		Idempotence: `Repeating a request for one offset fails with ~invalid_request~ once that
			dead letter is gone. Repeating ~all~ acts on the dead letters that exist at that
			time.`,
		Query: streamImpactParameters,
	})
)
