package rbac

import (
	"fmt"
	"math/bits"
	"strings"
)

// A Requirement describes the permissions that a type of request requires.
type Requirement struct {
	Actions    Action // all are required; 0 requires only authentication
	ObjectKind string // kind of the object that the request names
	// AnyActionSuffices makes any one of Actions sufficient, whether it is allowed on the object
	// itself or on an object inside it. It is set for requests that only reveal which objects
	// exist, and for requests that are later authorized in detail.
	AnyActionSuffices bool
	// KafkaAction, if not 0, also meets the requirement. It is the action of the ACL that Kafka
	// requires for the request, and must be allowed on the whole object.
	KafkaAction Action
	// AllowOperator also admits cluster operators, that is, callers with tenant.manage on
	// cluster:*.
	AllowOperator bool
	// HasCacheKey narrows the object of a route to the key in its path.
	HasCacheKey bool
	// Public requests need no token.
	Public bool
}

const (
	tenantPath     = " /v1/tenants/{tenant}"
	namespacesPath = tenantPath + "/namespaces"
	namespacePath  = namespacesPath + "/{namespace}"
	streamPath     = namespacePath + "/streams/{stream}"
	groupPath      = streamPath + "/groups/{group}"
	cachePath      = namespacePath + "/caches/{cache}"
)

// RouteRequirements maps each route of the admin listener, as an http.ServeMux pattern, to the
// permissions that it requires. A route without an entry cannot be served. The path parameters name
// the object.
var RouteRequirements = map[string]Requirement{
	"GET /live":  {Public: true},
	"GET /ready": {Public: true}, // details require NodeView
	"GET /{$}":   {},

	"GET /v1/openapi.json": {},
	"GET /v1/whoami":       {},
	"GET /metrics":         {Actions: NodeView, ObjectKind: "cluster"},
	"GET /v1/machine":      {Actions: NodeView, ObjectKind: "cluster"},
	"GET /debug/log":       {Actions: NodeManage, ObjectKind: "cluster"},
	"GET /debug/stall":     {Actions: NodeManage, ObjectKind: "cluster"},
	"GET /debug/pprof/":    {Actions: NodeManage, ObjectKind: "cluster"}, // profiles cost CPU and show the command line
	"POST /debug/pprof/":   {Actions: NodeManage, ObjectKind: "cluster"},

	"GET /v1/status":      {}, // filtered by health.Status.VisibleTo
	"GET /v1/history":     {},
	"POST /v1/udp-probes": {Actions: NodeView, ObjectKind: "cluster"},

	"GET /v1/problem-kinds":            {},
	"GET /console/":                    {Public: true}, // static files without data
	"GET /console/session":             {Public: true},
	"POST /console/session":            {},
	"DELETE /console/session":          {Public: true},
	"POST /console/authorize/{tenant}": {Public: true},
	"POST /console/redeem/{tenant}":    {Public: true}, // carries an authorization code

	"GET /console/trend": {}, // filtered by health.TrendQuery.VisibleTo

	"GET" + streamPath + "/records":                          {Actions: StreamSubscribe, ObjectKind: "stream"},
	"GET" + streamPath + "/records/{shard}/{offset}/payload": {Actions: StreamSubscribe, ObjectKind: "stream"},
	"POST" + streamPath + "/records":                         {Actions: StreamPublish, ObjectKind: "stream"},

	"GET /v1/tenants":                {Actions: TenantManage, ObjectKind: "cluster"},
	"POST /v1/tenants":               {Actions: TenantManage, ObjectKind: "cluster"},
	"GET" + tenantPath:               {Actions: allActions, ObjectKind: "tenant", AnyActionSuffices: true, AllowOperator: true},
	"DELETE" + tenantPath:            {Actions: TenantManage, ObjectKind: "cluster"},
	"GET" + tenantPath + "/quota":    {Actions: allActions, ObjectKind: "tenant", AnyActionSuffices: true, AllowOperator: true},
	"PUT" + tenantPath + "/quota":    {Actions: TenantManage, ObjectKind: "cluster"},
	"DELETE" + tenantPath + "/quota": {Actions: TenantManage, ObjectKind: "cluster"},

	"GET" + tenantPath + "/identity-quotas":  {Actions: RBACView, ObjectKind: "tenant", AllowOperator: true},
	"POST" + tenantPath + "/identity-quotas": {Actions: TenantManage, ObjectKind: "tenant", AllowOperator: true},

	"GET /v1/connections":                 {Actions: NodeView, ObjectKind: "cluster"},
	"DELETE /v1/connections/{connection}": {Actions: NodeManage, ObjectKind: "cluster"},
	"GET" + tenantPath + "/connections":   {Actions: RBACView, ObjectKind: "tenant", AllowOperator: true},
	"DELETE" + tenantPath + "/connections/{connection}": {
		Actions: TenantManage, ObjectKind: "tenant", AllowOperator: true,
	},

	"POST" + groupPath + "/claim":  {Actions: GroupConsume, ObjectKind: "group"},
	"POST" + groupPath + "/ack":    {Actions: GroupConsume, ObjectKind: "group"},
	"POST" + groupPath + "/nack":   {Actions: GroupConsume, ObjectKind: "group"},
	"POST" + groupPath + "/extend": {Actions: GroupConsume, ObjectKind: "group"},

	"GET" + cachePath + "/values/{cache_key}":    {Actions: CacheRead, ObjectKind: "cache", HasCacheKey: true},
	"PUT" + cachePath + "/values/{cache_key}":    {Actions: CacheWrite, ObjectKind: "cache", HasCacheKey: true},
	"DELETE" + cachePath + "/values/{cache_key}": {Actions: CacheWrite, ObjectKind: "cache", HasCacheKey: true},
	"GET" + cachePath + "/counters/{cache_key}":  {Actions: CacheRead, ObjectKind: "cache", HasCacheKey: true},
	"POST" + cachePath + "/counters/{cache_key}": {
		Actions: CacheRead | CacheWrite, ObjectKind: "cache", HasCacheKey: true,
	},
	"DELETE" + cachePath + "/counters/{cache_key}": {
		Actions: CacheRead | CacheWrite, ObjectKind: "cache", HasCacheKey: true,
	},

	"GET" + namespacesPath:                   {Actions: NamespaceView, ObjectKind: "tenant"},
	"POST" + namespacesPath:                  {Actions: NamespaceManage, ObjectKind: "tenant"},
	"GET" + namespacePath:                    {Actions: NamespaceView, ObjectKind: "namespace"},
	"DELETE" + namespacePath:                 {Actions: NamespaceManage, ObjectKind: "namespace"},
	"GET" + namespacePath + "/subscriptions": {Actions: StreamManage, ObjectKind: "namespace"},
	"GET" + namespacePath + "/streams":       {Actions: NamespaceView, ObjectKind: "namespace"},
	"POST" + namespacePath + "/streams":      {Actions: StreamManage, ObjectKind: "namespace"},
	"GET" + streamPath: {Actions: AllStreamActions | NamespaceView,
		ObjectKind: "stream", AnyActionSuffices: true},
	"PATCH" + streamPath:                  {Actions: StreamManage, ObjectKind: "stream"},
	"DELETE" + streamPath:                 {Actions: StreamManage, ObjectKind: "stream"},
	"POST" + streamPath + "/trim":         {Actions: StreamManage, ObjectKind: "stream"},
	"GET" + streamPath + "/subscriptions": {Actions: StreamManage, ObjectKind: "stream"},
	"GET" + streamPath + "/groups":        {Actions: GroupConsume, ObjectKind: "stream"},
	"POST" + streamPath + "/groups":       {Actions: GroupManage, ObjectKind: "stream"},
	"GET" + groupPath:                     {Actions: GroupConsume, ObjectKind: "group"},
	"DELETE" + groupPath:                  {Actions: GroupManage, ObjectKind: "group"},
	"GET" + groupPath + "/dead-letters":   {Actions: GroupConsume, ObjectKind: "group"},

	"GET" + groupPath + "/reset":  {Actions: GroupManage, ObjectKind: "group"},
	"POST" + groupPath + "/reset": {Actions: GroupManage, ObjectKind: "group"},
	// The response has only the topics on which the caller may see the group.
	"GET" + namespacePath + "/kafka-groups/{group}": {
		Actions: GroupConsume | GroupManage, ObjectKind: "namespace", AnyActionSuffices: true,
	},

	"POST" + groupPath + "/dead-letters/redrive": {Actions: GroupManage, ObjectKind: "group"},
	"POST" + groupPath + "/dead-letters/discard": {Actions: GroupManage, ObjectKind: "group"},

	"GET" + streamPath + "/named-subscriptions":               {Actions: StreamSubscribe, ObjectKind: "stream"},
	"GET" + streamPath + "/named-subscriptions/{name}":        {Actions: StreamSubscribe, ObjectKind: "stream"},
	"DELETE" + streamPath + "/named-subscriptions/{name}":     {Actions: GroupManage, ObjectKind: "stream"},
	"POST" + streamPath + "/named-subscriptions/{name}/reset": {Actions: GroupManage, ObjectKind: "stream"},

	"GET" + namespacePath + "/transactions": {
		Actions: ViewTransactionActions, ObjectKind: "namespace", AnyActionSuffices: true,
	},
	"GET" + namespacePath + "/transactions/{transaction}": {
		Actions: ViewTransactionActions, ObjectKind: "transaction", AnyActionSuffices: true,
	},
	"POST" + namespacePath + "/transactions/{transaction}/abort": {Actions: TransactionWrite, ObjectKind: "transaction"},

	"GET" + namespacePath + "/caches":  {Actions: NamespaceView, ObjectKind: "namespace"},
	"POST" + namespacePath + "/caches": {Actions: CacheManage, ObjectKind: "namespace"},
	"GET" + cachePath:                  {Actions: AllCacheActions | NamespaceView, ObjectKind: "cache", AnyActionSuffices: true},
	"PATCH" + cachePath:                {Actions: CacheManage, ObjectKind: "cache"},
	"DELETE" + cachePath:               {Actions: CacheManage, ObjectKind: "cache"},

	"GET /v1/audit":    {Actions: ClusterManage, ObjectKind: "cluster"},
	"GET /v1/settings": {Actions: NodeView, ObjectKind: "cluster"},
	"GET /v1/reload":   {Actions: NodeManage, ObjectKind: "cluster"},
	"POST /v1/reload":  {Actions: NodeManage, ObjectKind: "cluster"},

	"GET /v1/storage":        {Actions: NodeView, ObjectKind: "cluster"},
	"POST /v1/storage/purge": {Actions: NodeManage, ObjectKind: "cluster"},
	// It deletes records of all tenants, which the role operator must not do.
	"POST /v1/storage/resume-retention": {Actions: ClusterManage, ObjectKind: "cluster"},

	"GET /v1/bucket":            {Actions: NodeView, ObjectKind: "cluster"},
	"POST /v1/bucket/check":     {Actions: NodeManage, ObjectKind: "cluster"},
	"POST /v1/bucket/backup":    {Actions: NodeManage, ObjectKind: "cluster"},
	"POST /v1/bucket/take-over": {Actions: ClusterManage, ObjectKind: "cluster"},
	"POST /v1/bucket/release":   {Actions: ClusterManage, ObjectKind: "cluster"},

	"POST /v1/cluster/upgrade":       {Actions: ClusterManage, ObjectKind: "cluster"},
	"POST /v1/cluster/rotate-secret": {Actions: ClusterManage, ObjectKind: "cluster"},

	// A caller that can add a broker or take a backup can read every record.
	"GET /v1/backup":                              {Actions: ClusterManage, ObjectKind: "cluster"},
	"POST /v1/cluster/invitations":                {Actions: ClusterManage, ObjectKind: "cluster"},
	"GET /v1/cluster/invitations/{invitation}":    {Actions: ClusterManage, ObjectKind: "cluster"},
	"PATCH /v1/cluster/invitations/{invitation}":  {Actions: ClusterManage, ObjectKind: "cluster"},
	"GET /v1/cluster/invitations":                 {Actions: ClusterManage, ObjectKind: "cluster"},
	"DELETE /v1/cluster/invitations/{invitation}": {Actions: ClusterManage, ObjectKind: "cluster"},
	"POST /v1/cluster/rotate-ca":                  {Actions: ClusterManage, ObjectKind: "cluster"},
	"POST /v1/cluster/recover":                    {Actions: ClusterManage, ObjectKind: "cluster"},
	"POST /v1/cluster/local-denylist":             {Actions: ClusterManage, ObjectKind: "cluster"},

	"GET /v1/cluster":                  {Actions: NodeView, ObjectKind: "cluster"},
	"GET /v1/cluster/lanes/{lane}":     {Actions: NodeView, ObjectKind: "cluster"},
	"GET /v1/cluster/upgrade":          {Actions: NodeView, ObjectKind: "cluster"},
	"GET /v1/cluster/ca":               {Actions: NodeView, ObjectKind: "cluster"},
	"GET /v1/nodes":                    {Actions: NodeView, ObjectKind: "cluster"},
	"GET /v1/nodes/{node}":             {Actions: NodeView, ObjectKind: "node"},
	"POST /v1/nodes/{node}/drain":      {Actions: NodeManage, ObjectKind: "node"},
	"POST /v1/nodes/{node}/undrain":    {Actions: NodeManage, ObjectKind: "cluster"},
	"POST /v1/nodes/{node}/deregister": {Actions: NodeManage, ObjectKind: "node"},
	"GET /v1/shard-assignments":        {Actions: NodeView, ObjectKind: "cluster"},
	"GET /v1/shard-moves":              {Actions: NodeView, ObjectKind: "cluster"},
	"POST /v1/shard-moves":             {Actions: NodeManage, ObjectKind: "cluster"},
	"POST /v1/placement/pause":         {Actions: NodeManage, ObjectKind: "cluster"},
	"POST /v1/placement/resume":        {Actions: NodeManage, ObjectKind: "cluster"},

	"POST /v1/cluster/lanes/{lane}/move":  {Actions: NodeManage, ObjectKind: "cluster"},
	"POST /v1/cluster/replication-factor": {Actions: NodeManage, ObjectKind: "cluster"},

	"DELETE /v1/shard-moves/{tenant}/{namespace}/{stream}/{shard}":     {Actions: NodeManage, ObjectKind: "cluster"},
	"POST /v1/placement/abandon/{tenant}/{namespace}/{stream}/{shard}": {Actions: NodeManage, ObjectKind: "cluster"},

	// Tenant.CheckChange authorizes the specific change again, and lists are filtered by the caller's
	// permissions.
	"GET" + tenantPath + "/rbac/policies":     {Actions: RBACView, ObjectKind: "tenant", AnyActionSuffices: true},
	"POST" + tenantPath + "/rbac/policies":    {Actions: RBACPolicyManage, ObjectKind: "tenant", AnyActionSuffices: true},
	"DELETE" + tenantPath + "/rbac/policies":  {Actions: RBACPolicyManage, ObjectKind: "tenant", AnyActionSuffices: true},
	"GET" + tenantPath + "/rbac/groupings":    {Actions: RBACView, ObjectKind: "tenant", AnyActionSuffices: true},
	"POST" + tenantPath + "/rbac/groupings":   {Actions: RBACAssignmentManage, ObjectKind: "tenant", AnyActionSuffices: true},
	"DELETE" + tenantPath + "/rbac/groupings": {Actions: RBACAssignmentManage, ObjectKind: "tenant", AnyActionSuffices: true},
	"GET" + tenantPath + "/rbac/why":          {Actions: RBACView, ObjectKind: "tenant"},
	"GET" + tenantPath + "/denylist":          {Actions: RBACView, ObjectKind: "tenant"},
	"DELETE" + tenantPath + "/denylist":       {Actions: RBACAssignmentManage, ObjectKind: "tenant"},
	"GET" + tenantPath + "/keys":              {Actions: RBACView, ObjectKind: "tenant"},
	"POST" + tenantPath + "/keys":             {Actions: RBACAssignmentManage, ObjectKind: "tenant"},
	"DELETE" + tenantPath + "/keys/{key}":     {Actions: RBACAssignmentManage, ObjectKind: "tenant"},
	"GET" + tenantPath + "/users":             {Actions: RBACView, ObjectKind: "tenant"},
	"POST" + tenantPath + "/users":            {Actions: RBACAssignmentManage, ObjectKind: "tenant"},
	"DELETE" + tenantPath + "/users/{user}":   {Actions: RBACAssignmentManage, ObjectKind: "tenant"},
	"GET" + tenantPath + "/audit":             {Actions: RBACView, ObjectKind: "tenant"},

	"POST" + tenantPath + "/refresh-tokens/revoke":       {Actions: RBACAssignmentManage, ObjectKind: "tenant"},
	"POST" + tenantPath + "/token/exchange":              {Public: true}, // carries a provider token
	"POST" + tenantPath + "/token/refresh":               {Public: true},
	"GET" + tenantPath + "/.well-known/jwks.json":        {Actions: allActions, ObjectKind: "tenant", AnyActionSuffices: true},
	"GET" + tenantPath + "/idp-issuers":                  {Actions: TenantManage, ObjectKind: "tenant"},
	"POST" + tenantPath + "/idp-issuers":                 {Actions: TenantManage, ObjectKind: "tenant"},
	"DELETE" + tenantPath + "/idp-issuers/{issuer}":      {Actions: TenantManage, ObjectKind: "tenant"},
	"POST" + tenantPath + "/idp-issuers/{issuer}/test":   {Actions: TenantManage, ObjectKind: "tenant"},
	"GET" + tenantPath + "/signing-keys":                 {Actions: TenantManage, ObjectKind: "tenant"},
	"POST" + tenantPath + "/signing-keys":                {Actions: TenantManage, ObjectKind: "tenant"},
	"POST" + tenantPath + "/signing-keys/{kid}/activate": {Actions: TenantManage, ObjectKind: "tenant"},
	"DELETE" + tenantPath + "/signing-keys/{kid}":        {Actions: TenantManage, ObjectKind: "tenant"},
}

// String describes the requirement for API documentation.
func (n Requirement) String() string {
	switch {
	case n.Public:
		return "needs no token"
	case n.Actions == 0:
		return "needs a token"
	case n.Actions == allActions:
		return "needs any permission in the " + n.ObjectKind
	case n.AnyActionSuffices:
		return fmt.Sprintf("needs %s in the %s", formatAlternatives(n.Actions), n.ObjectKind)
	}
	return fmt.Sprintf("needs %s on the %s", n.Actions, n.ObjectKind)
}

// formatAlternatives lists actions in the form "a, b or c".
func formatAlternatives(actions Action) string {
	text := actions.String()
	if others, last, ok := strings.CutLast(text, ", "); ok {
		return others + " or " + last
	}
	return text
}

// ResolveObject returns the object that a request acts on. The function pathValue returns the
// request's path parameters by name, like http.Request.PathValue.
func (n Requirement) ResolveObject(pathValue func(string) string) Object {
	if n.ObjectKind == "" || n.ObjectKind == "cluster" {
		return ClusterObject
	}
	var names []string
	for _, part := range objectPathParts[n.ObjectKind] {
		if part != "key" {
			names = append(names, pathValue(part))
		}
	}
	if n.ObjectKind == "node" {
		return NodeObject(names[0])
	}
	if n.ObjectKind == "transaction" {
		return TransactionObject(names[0], names[1], names[2])
	}
	if n.ObjectKind == "group" {
		return GroupObject(names[0], names[1], names[2], names[3])
	}
	object := ObjectAt(names...)
	if n.HasCacheKey && object != rootObject {
		return object.CacheKey(pathValue("cache_key"))
	}
	return object
}

// Authorize returns nil if the grants satisfy the requirement on the given object. Otherwise it
// returns an error that wraps ErrForbidden and does not reveal whether the object exists.
func (g *Grants) Authorize(requirement Requirement, object Object) error {
	switch {
	case requirement.Actions == 0,
		requirement.AnyActionSuffices && g.AllowedActionsWithin(object)&requirement.Actions != 0,
		!requirement.AnyActionSuffices && g.AllowedActions(object)&requirement.Actions == requirement.Actions,
		requirement.KafkaAction != 0 && g.AllowedActions(object)&requirement.KafkaAction != 0,
		requirement.AllowOperator && g.AllowedActions(ClusterObject)&TenantManage != 0:
		return nil
	}
	missing := g.Unmet(requirement, object).Actions.String()
	if requirement.AnyActionSuffices {
		missing = formatAlternatives(requirement.Actions)
		if bits.OnesCount64(uint64(requirement.Actions)) > 2 { // such sets have all actions of a kind of object
			missing = "any permission"
		}
	}
	grantor := "an administrator"
	if !ObjectAt(g.Tenant).contains(object) {
		grantor = "the cluster's administrator"
	}
	return fmt.Errorf("%w: %s lacks %s on %s; %s can grant it (felix access grant)",
		ErrForbidden, g.Principal, missing, object, grantor)
}

// Unmet returns the requirement without the actions that the grants allow on the object.
func (g *Grants) Unmet(requirement Requirement, object Object) Requirement {
	requirement.Actions &^= g.AllowedActions(object)
	return requirement
}

// FormatActionAndObject formats the requirement as arguments for `felix access why`: its first action,
// and the object without any cache key.
func (n Requirement) FormatActionAndObject(target Object) (action, object string) {
	object = target.String()
	if names := strings.SplitN(object, "/", 4); n.ObjectKind == "cache" && len(names) == 4 {
		object = strings.Join(names[:3], "/")
	}
	if n.ObjectKind == "transaction" {
		object = strings.Replace(object, transactionPrefix, "", 1)
	}
	if n.ObjectKind == "group" && strings.Count(object, "/") == 2 { // a Kafka group; see GroupObject
		object = "stream:" + object
	} else if n.ObjectKind != "cluster" {
		object = n.ObjectKind + ":" + object
	}
	// the client controls the length
	return (n.Actions & -n.Actions).String(), fmt.Sprintf("%.1024s", object)
}
