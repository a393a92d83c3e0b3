package api

import (
	"felix/broker/health"
	"felix/broker/rbac"
)

// The broker's packages rbac and health define the following types. They are stable under these names,
// although the rest of those packages is not.
type (
	// A Permission has the form action:object, such as "stream.publish:stream:acme/default/orders".
	Permission = rbac.Permission
	// A Rule allows its Subject to perform an Action on an Object.
	Rule = rbac.Rule
	// A RoleBinding assigns a Role to a User. The REST API calls it a grouping.
	RoleBinding = rbac.RoleBinding
	// QuotaLimits holds the limits of a tenant; see [Quota].
	QuotaLimits = rbac.Quota

	// A Problem is a current fault of a broker or its cluster.
	Problem = health.Problem
	// A ProblemCode identifies a kind of problem. docs/reference/problems.md lists the codes.
	ProblemCode = health.Code
	// A Severity is the urgency of a Problem.
	Severity = health.Severity
	// A StreamName identifies the stream that a Problem concerns.
	StreamName = health.StreamName
	// A HotKey is a key that accounts for a large fraction of a shard's records.
	HotKey = health.HotKey
	// Seconds is a duration that JSON represents as a number of seconds.
	Seconds = health.Seconds
)

// The values of Severity.
const (
	SeverityActNow = health.SeverityActNow // users are affected now
	SeveritySoon   = health.SeveritySoon   // users will be affected unless the problem is fixed
)
