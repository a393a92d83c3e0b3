package rest

import (
	"felix/affinity/machine"
	"felix/broker/api"
	"felix/broker/health"
	"felix/broker/rbac"
)

// The operations of the section "Clients".
var (
	ListAllConnections = clients.add[None, api.ConnectionList](Route{
		Pattern:     "GET /v1/connections",
		Needs:       on("cluster", rbac.NodeView),
		Summary:     "List all connections",
		Description: `Returns the connections of all brokers and protocols.`,
		Query:       connectionParameters,
	})
	CloseAnyConnection = clients.add[None, api.Connection](Route{
		Pattern:     "DELETE /v1/connections/{connection}",
		Needs:       on("cluster", rbac.NodeManage),
		Traits:      NeedsNoQuorum,
		AuditAction: "close_connection",
		Summary:     "Close any connection",
		Description: "Closes a connection on any broker, and returns it. The client may connect again.",
		Idempotence: idempotentDelete,
	})
	ListConnections = clients.add[None, api.ConnectionList](Route{
		Pattern:     "GET " + tenantPath + "/connections",
		Needs:       orOperator(on("tenant", rbac.RBACView)),
		Summary:     "List the connections of a tenant",
		Description: "Returns the connections on all brokers that have authenticated for the tenant.",
		Query:       connectionParameters,
	})
	CloseConnection = clients.add[None, api.Connection](Route{
		Pattern:     "DELETE " + tenantPath + "/connections/{connection}",
		Needs:       orOperator(on("tenant", rbac.TenantManage)),
		Traits:      NeedsNoQuorum,
		AuditAction: "close_connection",
		Summary:     "Close a connection of a tenant",
		Description: "Closes a connection and returns it. It fails with ~conflict~ if other tenants also use it.",
		Idempotence: idempotentDelete,
	})
	ListIdentityQuotas = clients.add[None, api.List[api.IdentityQuota]](Route{
		Pattern:     "GET " + tenantPath + "/identity-quotas",
		Needs:       orOperator(on("tenant", rbac.RBACView)),
		Summary:     "List the quotas of identities",
		Description: "Returns the principals that have a quota.",
		Query:       pageParameters,
	})
	SetIdentityQuota = clients.add[api.IdentityQuota, api.IdentityQuota](Route{
		Pattern:     "POST " + tenantPath + "/identity-quotas",
		Needs:       orOperator(on("tenant", rbac.TenantManage)),
		Summary:     "Set the quota of an identity",
		Description: `Changes the given rates, also for open connections. Setting both to 0 removes the quota.`,
		Idempotence: idempotent,
	})
)

// The operations of the section "Monitoring and settings".
var (
	GetStatus = monitoring.add[None, *health.Status](Route{
		Pattern: "GET /v1/status",
		Needs:   anyCaller, // filtered by health.Status.VisibleTo
		Traits:  ShowsStatus,
		Summary: "Get the current status",
		Description: `Returns the cluster's open problems and the state of its brokers, streams
			and subscribers, limited to the objects that the caller may view. With the header
			~Accept: text/event-stream~, the response is a stream of server-sent events with
			each new status.`,
		Query: []Parameter{
			{"at", "string", "Returns the recorded status at this past time, in RFC 3339 format."},
			{"tenant_id", "string", "Selects the streams of this tenant."},
			{"namespace", "string", "Selects the streams of this namespace."},
			{"stream", "string", "Selects the streams with this name."},
			{"find", "string", `Selects streams and subscribers whose name contains this text,
				ignoring case.`},
			{"groups", "boolean", "If true, omits the subscribers that are not consumer groups."},
			{"sort", "string", `The order of the rows: ~name~, ~in~, ~out~, ~ack~, ~lag~ or
				~stored~.`},
			{"offset", "integer", "The number of rows to skip."},
			{"limit", "integer", `The maximum number of rows, from 0 to 10,000. The default is
				100.`},
		},
	})
	GetHistory = monitoring.add[None, *health.HistoryRange](Route{
		Pattern: "GET /v1/history",
		Needs:   anyCaller,
		Traits:  ShowsStatus,
		Summary: "Get past metrics and problems",
		Description: `Returns time series and past problems. A caller who may not view the
			cluster gets no time series, and only the problems of the objects that it may view.`,
		Query: []Parameter{
			{"from", "string", `The start, in RFC 3339 format. The default is 15 minutes before
				~to~.`},
			{"to", "string", "The end, in RFC 3339 format. The default is now."},
			{"points", "integer", "The maximum number of values in each series."},
			{"series", "string", `The comma-separated names of the series to return. The default
				is all series.`},
		},
	})
	ListProblemKinds = monitoring.add[None, api.List[api.ProblemKind]](Route{
		Pattern:     "GET /v1/problem-kinds",
		Needs:       anyCaller,
		Traits:      ShowsStatus,
		Summary:     "List problem codes",
		Description: "Returns every problem code with the text that ~felix explain~ prints.",
	})
	CheckMachine = monitoring.add[None, *machine.Report](Route{
		Pattern: "GET /v1/machine",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "Check the broker's host",
		Description: `Runs the host checks of ~felix doctor~ on the machine of the broker that
			receives the request.`,
	})
	ReportUDPProbe = monitoring.add[api.UDPProbe, None](Route{
		Pattern: "POST /v1/udp-probes",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  NeedsNoQuorum | ServesRecovery,
		Summary: "Report a UDP connectivity test",
		Description: `Tells the broker whether the caller's machine could reach it over UDP. A
			failure raises the problem ~udp-blocked~, which the broker cannot detect by itself.`,
		Idempotence: idempotent,
	})
	ListSettings = monitoring.add[None, api.List[api.Setting]](Route{
		Pattern: "GET /v1/settings",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "List settings",
		Description: `Returns every setting of the broker that receives the request, with its
			current value.`,
	})
	PreviewReload = monitoring.add[None, api.ReloadResult](Route{
		Pattern: "GET /v1/reload",
		Needs:   on("cluster", rbac.NodeManage),
		Summary: "Preview a reload",
		Description: `Reports the changes that a reload of this broker would make, without
			applying them. It fails with ~config_rejected~ if the configuration is invalid.`,
	})
	Reload = monitoring.add[None, api.ReloadResult](Route{
		Pattern:     "POST /v1/reload",
		Needs:       on("cluster", rbac.NodeManage),
		Traits:      NeedsNoQuorum,
		AuditAction: "reload",
		Summary:     "Reload the configuration",
		Description: `Makes this broker reread its configuration file and certificates. The
			response lists the applied changes and the changes that need a restart. If the
			configuration is invalid, it fails with ~config_rejected~ and changes nothing.`,
		Idempotence: idempotent,
	})
	GetStorage = monitoring.add[None, api.StorageReport](Route{
		Pattern: "GET /v1/storage",
		Needs:   on("cluster", rbac.NodeView),
		Traits:  ShowsStatus,
		Summary: "Get the disk use",
		Description: `Returns the live, reclaimable and reserved bytes of every lane on every broker,
			and the state of the latest purge that this broker has initiated. A
			broker that does not respond within 2 s is listed with an error.`,
	})
	PurgeStorage = monitoring.add[None, api.StorageReport](Route{
		Pattern:     "POST /v1/storage/purge",
		Needs:       on("cluster", rbac.NodeManage),
		AuditAction: "compact_storage",
		Summary:     "Purge deleted data",
		Description: `Starts removing all deleted data from the disks of all brokers, and responds
			without waiting. Poll ~GET /v1/storage~ on the same broker until ~purge.state~ is
			~done~ or ~incomplete~. If ~purge~ is absent, that broker has restarted; repeat
			the request. The purge begins with a compaction pass over the compacted streams.
			While ~retention_paused~ is true, that pass removes only trimmed records, and a request
			with ~stream~ fails with ~conflict~.`,
		Idempotence: "A repeated request replaces a purge that is still running.",
		Query: []Parameter{
			{"stream", "string", "Restricts the pass by key to this stream, which must be a compacted stream."},
			{"tenant_id", "string", "The tenant of that stream. The default is ~default~."},
			{"namespace", "string", "The namespace of that stream. The default is ~default~."},
		},
		Statuses: []int{202},
	})
	ResumeRetention = monitoring.add[None, api.StorageReport](Route{
		Pattern: "POST /v1/storage/resume-retention",
		Needs:   on("cluster", rbac.ClusterManage), // It deletes records of all tenants.
		Summary: "Resume retention after a restore",
		Description: `Ends the pause of retention, of compaction by key and of the expiry of Kafka offsets on
			all brokers, and confirms a lower default retention in this broker's configuration. The records beyond the
			limits of their streams are then deleted. It cannot be undone.`,
		Idempotence: idempotent,
		Query:       impactParameters,
	})
	GetBackup = monitoring.add[None, Binary](Route{
		Pattern:     "GET /v1/backup",
		Needs:       on("cluster", rbac.ClusterManage), // A backup has every record.
		AuditAction: "backup",
		Summary:     "Download a backup",
		Description: `Streams a backup in the format that ~felix backup~ unpacks into a
			directory. A failure is reported inside the stream, after the status 200 has been
			sent, so use that command instead of saving the response.`,
		Query: []Parameter{
			{"include_ca", "boolean", "If true, includes the certificate authority with its private key."},
			{"without_tiered", "boolean", "If true, omits the records that only the object store has."},
			{"without_passwords", "boolean",
				"If true, succeeds although users have passwords and the broker has no backup key."},
		},
	})
	GetOpenAPI = monitoring.add[None, Object](Route{
		Pattern:     "GET /v1/openapi.json",
		Needs:       anyCaller,
		Traits:      ForApplications,
		Summary:     "Get the OpenAPI document",
		Description: "Returns the description of this API in OpenAPI 3.1 format.",
	})
)
