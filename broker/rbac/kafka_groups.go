package rbac

import (
	"strings"

	"felix/wal/record"
)

// KafkaGroupPrefix starts the name under which the REST API and the status list a Kafka consumer group. The
// name of a native group cannot contain a colon.
const KafkaGroupPrefix = "kafka:"

// GroupObject returns the object whose permissions apply to a consumer group of a stream. As in the Kafka
// listener, a rule names a Kafka group by its ID without KafkaGroupPrefix. If that ID is not a valid name, the
// object is the stream.
func GroupObject(tenant, namespace, stream, group string) Object {
	name, isKafka := strings.CutPrefix(group, KafkaGroupPrefix)
	if isKafka && record.CheckName("group", name) != nil {
		return ObjectAt(tenant, namespace, stream)
	}
	return ObjectAt(tenant, namespace, stream, name)
}

// AllowsGroupOnAnyStream reports whether any of the actions is allowed for the named consumer group on at least
// one stream of the namespace, which need not exist. A name that is not valid needs the action on a whole
// stream. It takes time in proportion to the number of the tenant's rules in the namespace.
func (g *Grants) AllowsGroupOnAnyStream(actions Action, namespace Object, group string) bool {
	if g.AllowedActions(namespace)&actions != 0 {
		return true
	}
	groupPart := ObjectAt(group) // empty for a name that is not valid
	// Such a stream is named by a rule or by the token's scope.
	for _, selection := range []*ruleSelection{&g.fromRules, &g.tokenScope} {
		for _, rule := range selection.rules[searchObject(selection.rules, namespace):] {
			if !namespace.contains(rule.object) {
				break
			}
			if rule.impliedActions&actions == 0 || !selection.includes(rule.subject) {
				continue
			}
			stream, ruleGroup, _ := strings.Cut(string(rule.object[len(namespace):]), "/")
			coversGroup := ruleGroup == "" || Object(ruleGroup) == groupPart
			if stream != "" && coversGroup && g.AllowedActions(namespace+Object(stream)+"/"+groupPart)&actions != 0 {
				return true
			}
		}
	}
	return false
}
