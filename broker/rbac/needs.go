package rbac

import (
	"fmt"
	"strings"
)

// A Need is what a request needs of whoever sends it.
type Need struct {
	Do Action // all of these; 0: to be let in
	On string // kind of the object, whose names the request has
	// See: one of Do will do, on the object or a part of it. For requests that only tell what is there.
	See bool
	// Operator: or tenant.manage on cluster:*.
	Operator bool
	// Public requests need no token.
	Public bool
}

const (
	ofTenant     = " /v1/tenants/{tenant}"
	ofNamespaces = ofTenant + "/namespaces"
	ofNamespace  = ofNamespaces + "/{namespace}"
	ofStream     = ofNamespace + "/streams/{stream}"
	ofGroup      = ofStream + "/groups/{group}"
	ofCache      = ofNamespace + "/caches/{cache}"
)

// Routes are the requests of the admin listener, as http.ServeMux writes them. A route without a row cannot be served.
// The names in braces are those of the object.
var Routes = map[string]Need{
	"GET /live":  {Public: true},
	"GET /ready": {Public: true}, // the reasons are for NodeView
	"GET /{$}":   {},

	"GET /v1/openapi.json": {},
	"GET /v1/whoami":       {},
	"GET /metrics":         {Do: NodeView, On: "cluster"},
	"GET /v1/machine":      {Do: NodeView, On: "cluster"},
	"GET /debug/log":       {Do: NodeManage, On: "cluster"},
	"GET /debug/stall":     {Do: NodeManage, On: "cluster"},
	"GET /debug/pprof/":    {Do: NodeManage, On: "cluster"}, // profiles cost CPU and show the command line
	"POST /debug/pprof/":   {Do: NodeManage, On: "cluster"},

	"GET /v1/status":      {}, // has what health.Status.For lets see
	"GET /v1/history":     {},
	"POST /v1/udp-trials": {Do: NodeView, On: "cluster"},

	"GET /v1/problem-kinds":            {},
	"GET /console/":                    {Public: true}, // its files, which hold no data
	"GET /console/session":             {Public: true},
	"POST /console/session":            {},
	"DELETE /console/session":          {Public: true},
	"POST /console/authorize/{tenant}": {Public: true},
	"POST /console/redeem/{tenant}":    {Public: true}, // it has a code of the provider

	"GET" + ofStream + "/records":                          {Do: StreamSubscribe, On: "stream"},
	"GET" + ofStream + "/records/{shard}/{offset}/payload": {Do: StreamSubscribe, On: "stream"},
	"POST" + ofStream + "/records":                         {Do: StreamPublish, On: "stream"},

	"GET /v1/tenants":              {Do: TenantManage, On: "cluster"},
	"POST /v1/tenants":             {Do: TenantManage, On: "cluster"},
	"GET" + ofTenant:               {Do: anything, On: "tenant", See: true, Operator: true},
	"DELETE" + ofTenant:            {Do: TenantManage, On: "cluster"},
	"GET" + ofTenant + "/quota":    {Do: anything, On: "tenant", See: true, Operator: true},
	"PUT" + ofTenant + "/quota":    {Do: TenantManage, On: "cluster"},
	"DELETE" + ofTenant + "/quota": {Do: TenantManage, On: "cluster"},

	"GET" + ofNamespaces:                   {Do: NamespaceView, On: "tenant"},
	"POST" + ofNamespaces:                  {Do: NamespaceManage, On: "tenant"},
	"GET" + ofNamespace:                    {Do: NamespaceView, On: "namespace"},
	"DELETE" + ofNamespace:                 {Do: NamespaceManage, On: "namespace"},
	"GET" + ofNamespace + "/subscriptions": {Do: StreamManage, On: "namespace"},
	"GET" + ofNamespace + "/streams":       {Do: NamespaceView, On: "namespace"},
	"POST" + ofNamespace + "/streams":      {Do: StreamManage, On: "namespace"},
	"GET" + ofStream:                       {Do: OfStream | NamespaceView, On: "stream", See: true},
	"PATCH" + ofStream:                     {Do: StreamManage, On: "stream"},
	"DELETE" + ofStream:                    {Do: StreamManage, On: "stream"},
	"POST" + ofStream + "/trim":            {Do: StreamManage, On: "stream"},
	"GET" + ofStream + "/subscriptions":    {Do: StreamManage, On: "stream"},
	"GET" + ofStream + "/groups":           {Do: GroupConsume, On: "stream"},
	"POST" + ofStream + "/groups":          {Do: GroupManage, On: "stream"},
	"GET" + ofGroup:                        {Do: GroupConsume, On: "group"},
	"DELETE" + ofGroup:                     {Do: GroupManage, On: "group"},
	"POST" + ofGroup + "/seek":             {Do: GroupManage, On: "group"},
	"GET" + ofGroup + "/dead-letters":      {Do: GroupConsume, On: "group"},

	"POST" + ofGroup + "/dead-letters/redrive": {Do: GroupManage, On: "group"},
	"POST" + ofGroup + "/dead-letters/discard": {Do: GroupManage, On: "group"},

	"GET" + ofNamespace + "/caches":  {Do: NamespaceView, On: "namespace"},
	"POST" + ofNamespace + "/caches": {Do: CacheManage, On: "namespace"},
	"GET" + ofCache:                  {Do: OfCache | NamespaceView, On: "cache", See: true},
	"PATCH" + ofCache:                {Do: CacheManage, On: "cache"},
	"DELETE" + ofCache:               {Do: CacheManage, On: "cache"},

	"GET /v1/audit":    {Do: ClusterManage, On: "cluster"},
	"GET /v1/settings": {Do: NodeView, On: "cluster"},
	"GET /v1/reload":   {Do: NodeManage, On: "cluster"},
	"POST /v1/reload":  {Do: NodeManage, On: "cluster"},

	"POST /v1/cluster/rotate-secret": {Do: ClusterManage, On: "cluster"},

	// Who lets a broker in, or takes a backup, gets every record.
	"GET /v1/backup":                             {Do: ClusterManage, On: "cluster"},
	"POST /v1/cluster/invitations":               {Do: ClusterManage, On: "cluster"},
	"GET /v1/cluster/invitations/{invitation}":   {Do: ClusterManage, On: "cluster"},
	"PATCH /v1/cluster/invitations/{invitation}": {Do: ClusterManage, On: "cluster"},
	"POST /v1/cluster/recover":                   {Do: ClusterManage, On: "cluster"},
	"POST /v1/cluster/local-bars":                {Do: ClusterManage, On: "cluster"},

	"GET /v1/cluster":                  {Do: NodeView, On: "cluster"},
	"GET /v1/cluster/lanes/{lane}":     {Do: NodeView, On: "cluster"},
	"POST /v1/cluster/commands":        {Do: NodeManage, On: "cluster"},
	"GET /v1/nodes":                    {Do: NodeView, On: "cluster"},
	"GET /v1/nodes/{node}":             {Do: NodeView, On: "node"},
	"POST /v1/nodes/{node}/drain":      {Do: NodeManage, On: "node"},
	"POST /v1/nodes/{node}/deregister": {Do: NodeManage, On: "node"},
	"GET /v1/shard-assignments":        {Do: NodeView, On: "cluster"},
	"POST /v1/shard-moves":             {Do: NodeManage, On: "cluster"},
	"POST /v1/placement/pause":         {Do: NodeManage, On: "cluster"},
	"POST /v1/placement/resume":        {Do: NodeManage, On: "cluster"},

	"DELETE /v1/shard-moves/{tenant}/{namespace}/{stream}/{shard}":     {Do: NodeManage, On: "cluster"},
	"POST /v1/placement/abandon/{tenant}/{namespace}/{stream}/{shard}": {Do: NodeManage, On: "cluster"},

	// Tenant.Check judges these again, for what they change; lists have what Grants.Rights lets see.
	"GET" + ofTenant + "/rbac/policies":     {Do: RBACView, On: "tenant", See: true},
	"POST" + ofTenant + "/rbac/policies":    {Do: RBACPolicyManage, On: "tenant", See: true},
	"DELETE" + ofTenant + "/rbac/policies":  {Do: RBACPolicyManage, On: "tenant", See: true},
	"GET" + ofTenant + "/rbac/groupings":    {Do: RBACView, On: "tenant", See: true},
	"POST" + ofTenant + "/rbac/groupings":   {Do: RBACAssignmentManage, On: "tenant", See: true},
	"DELETE" + ofTenant + "/rbac/groupings": {Do: RBACAssignmentManage, On: "tenant", See: true},
	"GET" + ofTenant + "/rbac/why":          {Do: RBACView, On: "tenant"},
	"GET" + ofTenant + "/barred":            {Do: RBACView, On: "tenant"},
	"DELETE" + ofTenant + "/barred":         {Do: RBACAssignmentManage, On: "tenant"},
	"GET" + ofTenant + "/keys":              {Do: RBACView, On: "tenant"},
	"POST" + ofTenant + "/keys":             {Do: RBACAssignmentManage, On: "tenant"},
	"DELETE" + ofTenant + "/keys/{key}":     {Do: RBACAssignmentManage, On: "tenant"},
	"GET" + ofTenant + "/audit":             {Do: RBACView, On: "tenant"},

	"POST" + ofTenant + "/refresh-tokens/revoke":       {Do: RBACAssignmentManage, On: "tenant"},
	"POST" + ofTenant + "/token/exchange":              {Public: true}, // it has a token of the provider
	"POST" + ofTenant + "/token/refresh":               {Public: true},
	"GET" + ofTenant + "/.well-known/jwks.json":        {Public: true},
	"GET" + ofTenant + "/idp-issuers":                  {Do: TenantManage, On: "tenant"},
	"POST" + ofTenant + "/idp-issuers":                 {Do: TenantManage, On: "tenant"},
	"DELETE" + ofTenant + "/idp-issuers/{issuer}":      {Do: TenantManage, On: "tenant"},
	"POST" + ofTenant + "/idp-issuers/{issuer}/test":   {Do: TenantManage, On: "tenant"},
	"GET" + ofTenant + "/signing-keys":                 {Do: TenantManage, On: "tenant"},
	"POST" + ofTenant + "/signing-keys":                {Do: TenantManage, On: "tenant"},
	"POST" + ofTenant + "/signing-keys/{kid}/activate": {Do: TenantManage, On: "tenant"},
	"DELETE" + ofTenant + "/signing-keys/{kid}":        {Do: TenantManage, On: "tenant"},
}

// String says what is needed.
func (n Need) String() string {
	switch {
	case n.Public:
		return "needs no token"
	case n.Do == 0:
		return "needs a token"
	case n.Do == anything:
		return "needs any right in the " + n.On
	case n.See:
		return fmt.Sprintf("needs one of %s in the %s", n.Do, n.On)
	}
	return fmt.Sprintf("needs %s on the %s", n.Do, n.On)
}

// Object returns what a request is about, whose names name returns, as http.Request.PathValue does.
func (n Need) Object(name func(string) string) Object {
	if n.On == "" || n.On == "cluster" {
		return Cluster
	}
	var names []string
	for _, what := range kinds[n.On] {
		if what != "key" {
			names = append(names, name(what))
		}
	}
	if n.On == "node" {
		return Node(names[0])
	}
	return At(names...)
}

// May returns nil when a need is met on an object, else an error that wraps ErrForbidden and does not tell whether the
// object exists.
func (g *Grants) May(n Need, on Object) error {
	switch {
	case n.Do == 0, n.See && g.Touches(on)&n.Do != 0, !n.See && g.Rights(on)&n.Do == n.Do,
		n.Operator && g.Rights(Cluster)&TenantManage != 0:
		return nil
	}
	what := n.Do.String()
	if n.See {
		what = "any right"
	}
	giver := "an administrator"
	if !At(g.Tenant).contains(on) {
		giver = "the cluster's administrator"
	}
	return fmt.Errorf("%w: %s lacks %s on %s; %s can give it (felix access grant)",
		ErrForbidden, g.Principal, what, on, giver)
}

// Words names a need as `felix access why` takes it: its first action, and the object without the key of a cache.
func (n Need) Words(on Object) (action, object string) {
	object = on.String()
	if names := strings.SplitN(object, "/", 4); n.On == "cache" && len(names) == 4 {
		object = strings.Join(names[:3], "/")
	}
	if n.On != "cluster" {
		object = n.On + ":" + object
	}
	return (n.Do & -n.Do).String(), fmt.Sprintf("%.1024s", object) // a request may name anything
}
