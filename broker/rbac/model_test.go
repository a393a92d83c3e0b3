package rbac

import (
	"fmt"
	"slices"
	"strings"
)

// This file is a naive reference model that evaluates the text of a permission for each request.

// includes maps an action to the other actions that it directly implies.
var includes = map[string]string{
	"tenant.manage": "ns.manage", "ns.manage": "ns.view stream.manage cache.manage transaction.write",
	"stream.manage": "stream.publish stream.subscribe group.manage", "stream.subscribe": "group.consume",
	"cache.manage": "cache.read cache.write", "node.manage": "node.view",
}

const rbacObjectKinds = "tenant namespace stream group" // a cache has the same path as a stream

// actionObjectKinds maps each action to the kinds of objects that it is performed on.
var actionObjectKinds = map[string]string{
	"stream.publish": "stream", "stream.subscribe": "stream", "stream.manage": "stream", "group.consume": "group",
	"group.manage": "group", "cache.read": "key", "cache.write": "key", "cache.manage": "cache", "ns.view": "namespace",
	"ns.manage": "namespace", "tenant.manage": "tenant cluster", "node.view": "node cluster", "node.manage": "node cluster",
	"rbac.view": rbacObjectKinds, "rbac.policy.manage": rbacObjectKinds, "rbac.assignment.manage": rbacObjectKinds, "cluster.manage": "cluster",
	"transaction.write": "transaction",
}

// A request is a single action on a single object.
type request struct {
	action, kind string
	names        []string
}

func (r request) object() Object {
	switch r.kind {
	case "cluster":
		return ClusterObject
	case "node":
		return NodeObject(r.names[0])
	case "transaction":
		return TransactionObject(r.names[0], r.names[1], r.names[2])
	case "key":
		return ObjectAt(r.names[:3]...).CacheKey(r.names[3])
	}
	return ObjectAt(r.names...)
}

func includesAction(given, asked string) bool {
	return given == asked || given == "cluster.manage" ||
		slices.ContainsFunc(strings.Fields(includes[given]), func(a string) bool { return includesAction(a, asked) })
}

// allows reports whether the valid permission p allows r.
func allows(p Permission, r request) bool {
	action, object, _ := strings.Cut(string(p), ":")
	if action == "cluster.manage" {
		return true
	}
	kind, path, _ := strings.Cut(object, ":")
	if !includesAction(action, r.action) || (kind == "cluster" || kind == "node") != (r.kind == "cluster" || r.kind == "node") {
		return false
	}
	if kind == "cluster" {
		return true
	}
	for i, name := range splitPath(kind, path) {
		prefix, open := strings.CutSuffix(name, "*")
		switch {
		case i == len(r.names):
			// a wildcard over all groups covers the stream
			return open && prefix == "" && i > 0
		case open:
			return strings.HasPrefix(r.names[i], prefix)
		case name != r.names[i]:
			return false
		}
	}
	return true
}

// splitPath returns the names in the path of an object. The last name may contain slashes.
func splitPath(kind, path string) []string {
	if kind == "transaction" {
		return strings.SplitN(path, "/", 3)
	}
	return strings.SplitN(path, "/", 4)
}

// possibleRequests returns every request on objects whose names occur in texts or are "other".
func possibleRequests(texts ...Permission) (all []request) {
	names, keys := []string{"other"}, []string{"other"}
	for _, text := range texts {
		_, object, _ := strings.Cut(string(text), ":")
		kind, path, _ := strings.Cut(object, ":")
		for i, name := range splitPath(kind, path) {
			name = strings.TrimSuffix(name, "*")
			if i == 3 || i == 2 && kind == "transaction" {
				keys = append(keys, name, name+"x")
			}
			if ObjectAt(name) != rootObject {
				names = append(names, name)
			}
		}
	}
	slices.Sort(names)
	slices.Sort(keys)
	names, keys = slices.Compact(names), slices.Compact(keys)
	for action, kinds := range actionObjectKinds {
		for kind := range strings.FieldsSeq(kinds) {
			depth := map[string]int{"cluster": 0, "node": 1, "tenant": 1, "namespace": 2, "stream": 3, "cache": 3, "group": 4, "key": 3,
				"transaction": 2}
			paths := [][]string{nil}
			for range depth[kind] {
				paths = extendPaths(paths, names)
			}
			if kind == "key" || kind == "transaction" {
				paths = extendPaths(paths, keys)
			}
			for _, path := range paths {
				all = append(all, request{action, kind, path})
			}
		}
	}
	return all
}

func extendPaths(paths [][]string, names []string) (longer [][]string) {
	for _, path := range paths {
		for _, name := range names {
			longer = append(longer, append(slices.Clone(path), name))
		}
	}
	return longer
}

// actionBit returns the Action with the given name.
func actionBit(action string) Action { return actionsByName[action].action }

// samplePermissions returns the valid permissions on a fixed set of objects in tenant t and in the
// cluster.
func samplePermissions() (all []Permission) {
	for action, a := range actionsByName {
		for object := range strings.FieldsSeq("cluster:* node:a tenant:t namespace:t/a namespace:t/* stream:t/a/a stream:t/a/b " +
			"transaction:t/a/a transaction:t/a/a* transaction:t/a/a/b transaction:t/a/* " +
			"stream:t/a/* stream:t/*/* cache:t/a/a cache:t/a/* cache:t/a/a/a cache:t/a/a/a* cache:t/a/a/ab* group:t/a/a/a group:t/a/a/* group:t/*/*/*") {
			p := Permission(fmt.Sprintf("%s:%s", action, object))
			if _, err := p.parse(); err == nil && a.on != "" {
				all = append(all, p)
			}
		}
	}
	slices.Sort(all)
	return all
}
