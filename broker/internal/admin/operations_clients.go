package admin

import "felix/broker/api"

var clientOperations = operationGroup{
	title:        "Clients",
	introduction: "These operations show and limit single clients.",
	operations: []operation{{
		route:       "GET " + tenantPath + "/identity-quotas",
		summary:     "List the quotas of identities",
		description: "Returns the principals that have a quota.",
		query:       pageParameters,
		response:    api.List[api.IdentityQuota]{},
	}, {
		route:   "POST " + tenantPath + "/identity-quotas",
		summary: "Set the quota of an identity",
		description: `Changes the given rates, also for open connections. Setting both to 0 removes the quota. It
			needs cluster version 20.`,
		idempotence: idempotent,
		request:     api.IdentityQuota{},
		response:    api.IdentityQuota{},
	}},
}
