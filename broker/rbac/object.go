package rbac

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"felix/wal/record"
)

// Errors of this package wrap one of these, name the object and say what to do.
var (
	ErrInvalid   = errors.New("invalid")
	ErrNotFound  = errors.New("not found")
	ErrForbidden = errors.New("forbidden")
	ErrConflict  = errors.New("conflict") // with what is there, such as the last administrator
)

// An Action is something to do with an object. Several are a set.
type Action uint32

// The actions. They have the names of the published API; ns.view and cluster.manage are felix's own.
const (
	StreamPublish Action = 1 << iota
	StreamSubscribe
	StreamManage
	GroupConsume
	GroupManage
	CacheRead
	CacheWrite
	CacheManage
	NamespaceView
	NamespaceManage
	TenantManage
	RBACView
	RBACPolicyManage
	RBACAssignmentManage
	NodeView
	NodeManage
	ClusterManage

	// AllStreamActions and AllCacheActions are what there is to do with one: whoever may do any of it may know that it is there.
	AllStreamActions = StreamPublish | StreamSubscribe | StreamManage | GroupConsume | GroupManage
	AllCacheActions  = CacheRead | CacheWrite | CacheManage

	namespaceContentActions = AllStreamActions | AllCacheActions | NamespaceView
	allActions              = ClusterManage<<1 - 1
)

// actions says what each action includes, itself too, and the kinds of objects on which it can be given.
var actions = map[string]struct {
	action, all Action
	on          string
}{
	"stream.publish":         {StreamPublish, StreamPublish, "stream namespace tenant"},
	"stream.subscribe":       {StreamSubscribe, StreamSubscribe | GroupConsume, "stream namespace tenant"},
	"stream.manage":          {StreamManage, AllStreamActions, "stream namespace tenant"},
	"group.consume":          {GroupConsume, GroupConsume, "group stream namespace tenant"},
	"group.manage":           {GroupManage, GroupManage, "group stream namespace tenant"},
	"cache.read":             {CacheRead, CacheRead, "key cache namespace tenant"},
	"cache.write":            {CacheWrite, CacheWrite, "key cache namespace tenant"},
	"cache.manage":           {CacheManage, AllCacheActions, "cache namespace tenant"},
	"ns.view":                {NamespaceView, NamespaceView, "namespace tenant"},
	"ns.manage":              {NamespaceManage, NamespaceManage | namespaceContentActions, "namespace tenant"},
	"tenant.manage":          {TenantManage, TenantManage | NamespaceManage | namespaceContentActions, "tenant cluster"},
	"rbac.view":              {RBACView, RBACView, "group stream cache namespace tenant"},
	"rbac.policy.manage":     {RBACPolicyManage, RBACPolicyManage, "group stream cache namespace tenant"},
	"rbac.assignment.manage": {RBACAssignmentManage, RBACAssignmentManage, "group stream cache namespace tenant"},
	"node.view":              {NodeView, NodeView, "node cluster"},
	"node.manage":            {NodeManage, NodeManage | NodeView, "node cluster"},
	"cluster.manage":         {ClusterManage, allActions, "cluster"},
}

// String names the actions of a set, in alphabetical order.
func (a Action) String() string {
	var names []string
	for name, def := range actions {
		if a&def.action != 0 {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// An Object is what a permission or a request is about. It contains every object that it is a prefix of.
type Object string

const (
	// Cluster is cluster:*, with the nodes. No tenant has such a name.
	Cluster Object = "*/"

	rootObject Object = "" // of cluster.manage

	keyTerminator = "\xff"
)

// String is for messages.
func (o Object) String() string {
	switch o {
	case rootObject:
		return "everything"
	case Cluster:
		return "cluster:*"
	}
	return strings.TrimSuffix(strings.TrimSuffix(string(o), keyTerminator), "/")
}

// ObjectAt names a tenant, a namespace of it, a stream or cache there, a group of the stream. What is no name gives an object
// that only cluster.manage is allowed to touch, and that does not exist.
func ObjectAt[S ~string | ~[]byte](names ...S) Object {
	var b strings.Builder
	for _, name := range names {
		if record.CheckName("", string(name)) != nil {
			return rootObject
		}
		b.WriteString(string(name))
		b.WriteByte('/')
	}
	return Object(b.String())
}

// Node names a broker.
func Node(id string) Object { return Cluster + ObjectAt(id) }

// Key names an entry of a cache. Keys are UTF-8, which has no keyTerminator.
func (o Object) Key(key string) Object { return o + Object(key) + keyTerminator }

// KeyPrefix names the entries of a cache whose keys begin with a prefix.
func (o Object) KeyPrefix(prefix string) Object { return o + Object(prefix) }

// contains reports whether other is o or a part of it.
func (o Object) contains(other Object) bool { return strings.HasPrefix(string(other), string(o)) }

// objectPathParts says which names the objects of a kind have.
var objectPathParts = map[string][]string{
	"tenant": {"tenant"}, "namespace": {"tenant", "namespace"}, "stream": {"tenant", "namespace", "stream"},
	"group": {"tenant", "namespace", "stream", "group"}, "cache": {"tenant", "namespace", "cache", "key"},
	"node": {"node"},
}

// parseObject reads an object as rules write it. The kind of an entry of a cache is key.
func parseObject(text string) (at Object, kind string, err error) {
	bad := func(format string, args ...any) (Object, string, error) {
		return "", "", fmt.Errorf("%w object %q: %s", ErrInvalid, text, fmt.Sprintf(format, args...))
	}
	kind, path, _ := strings.Cut(text, ":")
	if kind == "cluster" && path == "*" {
		return Cluster, kind, nil
	}
	parts, names := objectPathParts[kind], 0
	fixed := len(path) // what stands in front of the first *
	for rest, more := path, true; more; names++ {
		from, name := len(path)-len(rest), rest
		switch {
		case names == len(parts):
			return bad(objectForms)
		case parts[names] == "key":
			kind, more = "key", false
		default:
			name, rest, more = strings.Cut(rest, "/")
		}
		switch {
		case name == "*" && names > 0:
			fixed = min(fixed, from)
		case fixed < len(path):
			return bad("%q follows a *; only another * may", name)
		case kind != "key":
			if err := record.CheckName(parts[names], name); err != nil {
				return bad("%v", err)
			}
		case name == "" || strings.Contains(name[:len(name)-1], "*") || strings.Contains(name, keyTerminator):
			return bad("a key is text without *; one * at its end stands for the rest")
		}
	}
	open, prefix := strings.CutSuffix(path, "*")
	switch {
	case names < len(parts) && !(kind == "cache" && names == 3):
		return bad(objectForms)
	case fixed < len(path):
		at = Object(path[:fixed])
	case kind == "key" && prefix:
		at = Object(open)
	case kind == "key":
		at = Object(path) + keyTerminator
	default:
		at = Object(path) + "/"
	}
	if kind == "node" {
		at = Cluster + at
	}
	return at, kind, nil
}

const objectForms = "use tenant:T, namespace:T/N, stream:T/N/S, group:T/N/S/G, cache:T/N/C, cache:T/N/C/KEY, " +
	"node:ID or cluster:*"

// A Permission is action:object.
type Permission string

// A grant is a permission that was read.
type grant struct {
	action  Action // as it was given
	implied Action // with what it includes
	object  Object
}

// Parse returns what a permission allows, without what that includes, and where.
func (p Permission) Parse() (do Action, on Object, err error) {
	g, err := p.parse()
	return g.action, g.object, err
}

func (p Permission) parse() (g grant, err error) {
	name, object, _ := strings.Cut(string(p), ":")
	a, ok := actions[name]
	if !ok { // published tools look for "invalid action"
		return g, fmt.Errorf("%w action %q: use one of %s", ErrInvalid, name,
			strings.Join(slices.Sorted(maps.Keys(actions)), ", "))
	}
	at, kind, err := parseObject(object)
	if err != nil {
		return g, err
	}
	if !strings.Contains(a.on, kind) {
		return g, fmt.Errorf("%w object %q: %s is given on one of these: %s", ErrInvalid, object, name, a.on)
	}
	if a.action == ClusterManage {
		at = rootObject
	}
	return grant{a.action, a.all, at}, nil
}
