package rbac

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"felix/wal/record"
)

// Errors returned by this package wrap these sentinel errors, except for *LimitError.
var (
	ErrInvalid   = errors.New("invalid")
	ErrNotFound  = errors.New("not found")
	ErrForbidden = errors.New("forbidden")
	ErrConflict  = errors.New("conflict") // conflicts with existing state
)

// An Action is an operation on an object. Actions are bit flags, so a value can also be a set of
// actions. Only their names are stored or sent, never the bits.
type Action uint64

// The native actions. Their names follow the published API, except for ns.view, transaction.write and
// cluster.manage, which felix adds.
const (
	StreamPublish Action = 1 << iota
	StreamSubscribe
	StreamManage
	GroupConsume
	GroupManage
	CacheRead
	CacheWrite
	CacheManage
	TransactionWrite
	NamespaceView
	NamespaceManage
	TenantManage
	RBACView
	RBACPolicyManage
	RBACAssignmentManage
	NodeView
	NodeManage
	ClusterManage

	// AllStreamActions and AllCacheActions are the actions on a stream and on a cache. A caller
	// that holds any of them may know that the stream or cache exists.
	AllStreamActions = StreamPublish | StreamSubscribe | StreamManage | GroupConsume | GroupManage
	AllCacheActions  = CacheRead | CacheWrite | CacheManage

	// ViewTransactionActions holds the actions that allow a caller to list and describe a transactional
	// ID. Any one of them suffices.
	ViewTransactionActions = TransactionWrite | NamespaceView

	namespaceContentActions = AllStreamActions | AllCacheActions | TransactionWrite | NamespaceView
)

// An actionDefinition holds an action's bit, all actions that it implies (including itself), and the
// space-separated kinds of objects on which it can be granted.
type actionDefinition struct {
	action, all Action
	on          string
}

// actionsByName defines the native actions.
var actionsByName = map[string]actionDefinition{
	"stream.publish":         {StreamPublish, StreamPublish, "stream namespace tenant"},
	"stream.subscribe":       {StreamSubscribe, StreamSubscribe | GroupConsume, "stream namespace tenant"},
	"stream.manage":          {StreamManage, AllStreamActions, "stream namespace tenant"},
	"group.consume":          {GroupConsume, GroupConsume, "group stream namespace tenant"},
	"group.manage":           {GroupManage, GroupManage, "group stream namespace tenant"},
	"cache.read":             {CacheRead, CacheRead, "key cache namespace tenant"},
	"cache.write":            {CacheWrite, CacheWrite, "key cache namespace tenant"},
	"cache.manage":           {CacheManage, AllCacheActions, "cache namespace tenant"},
	"transaction.write":      {TransactionWrite, TransactionWrite, "transaction namespace tenant"},
	"ns.view":                {NamespaceView, NamespaceView, "namespace tenant"},
	"ns.manage":              {NamespaceManage, NamespaceManage | namespaceContentActions, "namespace tenant"},
	"tenant.manage":          {TenantManage, TenantManage | NamespaceManage | namespaceContentActions, "tenant cluster"},
	"rbac.view":              {RBACView, RBACView, "group stream cache namespace tenant"},
	"rbac.policy.manage":     {RBACPolicyManage, RBACPolicyManage, "group stream cache namespace tenant"},
	"rbac.assignment.manage": {RBACAssignmentManage, RBACAssignmentManage, "group stream cache namespace tenant"},
	"node.view":              {NodeView, NodeView, "node cluster"},
	"node.manage":            {NodeManage, NodeManage | NodeView, "node cluster"},
	"cluster.manage":         {ClusterManage, AllActions, "cluster"},
}

// String returns the names of the actions in the set, in alphabetical order.
func (a Action) String() string {
	var names []string
	for _, table := range []map[string]actionDefinition{actionsByName, kafkaActionsByName} {
		for name, def := range table {
			if a&def.action != 0 {
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// An Object is the resource that a permission or request refers to, encoded as a path such as
// "tenant/namespace/". It contains every object whose path it is a prefix of.
type Object string

const (
	// ClusterObject is the object cluster:*, which contains the nodes. "*" is not a valid tenant name, so
	// it overlaps with no tenant.
	ClusterObject Object = "*/"

	// rootObject contains every object. Only cluster.manage is granted on it.
	rootObject Object = ""

	// keyTerminator ends a complete cache key or transactional ID, so that it does not contain longer ones.
	keyTerminator = "\xff"

	// transactionPrefix precedes a transactional ID in a path. No stream or cache has a colon in its
	// name, so their objects do not contain an ID such as "orders/1".
	transactionPrefix = "transaction:"
)

// String formats the object for error messages.
func (o Object) String() string {
	switch o {
	case rootObject:
		return "everything"
	case ClusterObject:
		return "cluster:*"
	}
	return strings.TrimSuffix(strings.TrimSuffix(string(o), keyTerminator), "/")
}

// ObjectAt returns the object with the given path: a tenant, optionally followed by a namespace, a
// stream or cache, and a consumer group. If a name is invalid, it returns an object that only
// cluster.manage can access.
func ObjectAt[S ~string | ~[]byte](names ...S) Object {
	var b strings.Builder
	for i, name := range names {
		kind := ""
		if i == 2 {
			kind = "stream" // the rule for streams also admits every name of a cache
		}
		if record.CheckName(kind, string(name)) != nil {
			return rootObject
		}
		b.WriteString(string(name))
		b.WriteByte('/')
	}
	return Object(b.String())
}

// NodeObject returns the object for the broker with the given ID.
func NodeObject(id string) Object { return ClusterObject + ObjectAt(id) }

// CacheKey returns the object for an entry of the cache o. Keys are UTF-8, so they cannot contain
// keyTerminator.
func (o Object) CacheKey(key string) Object { return o + Object(key) + keyTerminator }

// CacheKeyPrefix returns the object for all entries of the cache o whose keys begin with prefix.
func (o Object) CacheKeyPrefix(prefix string) Object { return o + Object(prefix) }

// TransactionObject returns the object for a transactional ID, which may be any UTF-8 text. If an
// argument is invalid, it returns an object that only cluster.manage can access.
func TransactionObject(tenant, namespace, id string) Object {
	return textObject(tenant, namespace, transactionPrefix, id)
}

// textObject returns the object for an ID of any text, whose kind is marked by prefix.
func textObject(tenant, namespace, prefix, id string) Object {
	parent := ObjectAt(tenant, namespace)
	if parent == rootObject || strings.Contains(id, keyTerminator) {
		return rootObject
	}
	return parent + Object(prefix+id) + keyTerminator
}

// contains reports whether the given object is equal to o or lies below o in the object hierarchy.
func (o Object) contains(other Object) bool { return strings.HasPrefix(string(other), string(o)) }

// objectPathParts lists the path components of each kind of object.
var objectPathParts = map[string][]string{
	"tenant": {"tenant"}, "namespace": {"tenant", "namespace"}, "stream": {"tenant", "namespace", "stream"},
	"group": {"tenant", "namespace", "stream", "group"}, "cache": {"tenant", "namespace", "cache", "key"},
	"transaction": {"tenant", "namespace", "transaction"}, "node": {"node"},
	"topic": {"tenant", "namespace", "stream"}, "kafka-group": {"tenant", "namespace", "kafka-group"},
}

// parseObject parses an object in rule syntax, such as stream:T/N/*. For a cache entry or key
// prefix, the returned kind is "key".
func parseObject(text string) (at Object, kind string, err error) {
	bad := func(format string, args ...any) (Object, string, error) {
		return "", "", fmt.Errorf("%w object %q: %s", ErrInvalid, text, fmt.Sprintf(format, args...))
	}
	kind, path, _ := strings.Cut(text, ":")
	if kind == "cluster" && path == "*" {
		return ClusterObject, kind, nil
	}
	parts := objectPathParts[kind]
	names := 0
	fixed := len(path) // length of the path before the first wildcard
	isText := false    // the last name is a cache key, a transactional ID or the ID of a Kafka group
	isTopicPrefix := false
	for rest, more := path, true; more; names++ {
		from, name := len(path)-len(rest), rest
		switch {
		case names == len(parts):
			return bad(objectSyntaxHint)
		case parts[names] == "key", parts[names] == "transaction", parts[names] == "kafka-group":
			kind = parts[names]
			isText, more = true, false
		default:
			name, rest, more = strings.Cut(rest, "/")
		}
		switch {
		case name == "*" && names > 0:
			fixed = min(fixed, from)
		case fixed < len(path):
			return bad("%q follows a *; only another * may", name)
		case !isText:
			if kind == "topic" && names == 2 && strings.HasSuffix(name, "*") {
				name = name[:len(name)-1]
				isTopicPrefix = true
			}
			if err := record.CheckName(parts[names], name); err != nil {
				return bad("%v", err)
			}
		case name == "" || strings.Contains(name[:len(name)-1], "*") || strings.Contains(name, keyTerminator):
			return bad("a %s must not be empty and may contain * only as its last character", kind)
		case kind == "transaction", kind == "kafka-group":
			path = path[:from] + kind + ":" + name // transactionPrefix or kafkaGroupPathPrefix
			fixed = len(path)
		}
	}
	open, prefix := strings.CutSuffix(path, "*")
	switch {
	case names < len(parts) && !(kind == "cache" && names == 3):
		return bad(objectSyntaxHint)
	case fixed < len(path):
		at = Object(path[:fixed])
	case isText && prefix, isTopicPrefix:
		at = Object(open)
	case isText:
		at = Object(path) + keyTerminator
	default:
		at = Object(path) + "/"
	}
	if kind == "node" {
		at = ClusterObject + at
	}
	return at, kind, nil
}

const objectSyntaxHint = "use tenant:T, namespace:T/N, stream:T/N/S, group:T/N/S/G, cache:T/N/C, cache:T/N/C/KEY, " +
	"transaction:T/N/ID, topic:T/N/S, kafka-group:T/N/ID, node:ID or cluster:*"

// A Permission is an action on an object, written action:object.
type Permission string

// A grant is a parsed Permission.
type grant struct {
	action         Action // the action that was granted
	impliedActions Action // action and all actions that it implies
	object         Object
}

// ParsePermission returns the permission's action, without the actions that it implies, and its object. The
// error wraps ErrInvalid.
func ParsePermission(p Permission) (do Action, on Object, err error) {
	g, err := p.parse()
	return g.action, g.object, err
}

func (p Permission) parse() (g grant, err error) {
	name, object, _ := strings.Cut(string(p), ":")
	a, ok := actionsByName[name]
	if !ok {
		a, ok = kafkaActionsByName[name]
	}
	if !ok && strings.HasPrefix(name, KafkaActionPrefix) {
		return g, fmt.Errorf("%w action %q: use one of %s", ErrInvalid, name, AllActions&^nativeActions)
	}
	if !ok { // published tools match on "invalid action"
		return g, fmt.Errorf("%w action %q: use one of %s", ErrInvalid, name,
			strings.Join(slices.Sorted(maps.Keys(actionsByName)), ", "))
	}
	at, kind, err := parseObject(object)
	if err != nil {
		return g, err
	}
	if !strings.Contains(" "+a.on+" ", " "+kind+" ") {
		return g, fmt.Errorf("%w object %q: %s can be granted only on: %s", ErrInvalid, object, name, a.on)
	}
	if a.action == ClusterManage {
		at = rootObject
	}
	return grant{a.action, withKafkaActions(a.all), at}, nil
}
