package migrate

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"felix/broker/kafkaacl"
)

func TestCheck(t *testing.T) {
	// topic takes space-separated settings. The policy is "delete" unless they name another.
	topic := func(own, inherited string) Snapshot {
		parse := func(text string) map[string]string { return parseProperties(strings.ReplaceAll(text, " ", "\n")) }
		return Snapshot{Topics: []Topic{{"t", 1, parse(own), parse("cleanup.policy=delete " + inherited)}}}
	}
	acl := func(change func(*kafkaacl.ACL)) Snapshot {
		a := kafkaacl.ACL{
			ResourceType: kmsg.ACLResourceTypeTopic, ResourceName: "t", PatternType: kmsg.ACLResourcePatternTypeLiteral,
			Principal: "User:bob", Host: "*", Operation: kmsg.ACLOperationRead, Permission: kmsg.ACLPermissionTypeAllow,
		}
		change(&a)
		return Snapshot{ACLs: []kafkaacl.ACL{a}}
	}
	const week = "retention.ms=604800000"
	tests := []struct {
		name     string
		snapshot Snapshot
		want     string // for each finding, its result and a part of its text, as "result:text|result:text"
	}{
		{"default retention", topic("", week), "differs:retention_seconds to 604800 "},
		{"default size limit", topic("", "retention.bytes=1000"), "differs:retention_bytes to 1000 "},
		{"own retention", topic(week, ""), ""},
		{"unlimited retention", topic("", "retention.ms=-1 retention.bytes=-1"), ""},
		{"compacted", topic("cleanup.policy=compact", week), ""},
		{"compacted with retention", topic("cleanup.policy=compact,delete", week), "differs:forever"},
		{"compacted by default", topic("", "cleanup.policy=compact"), "differs:Set cleanup.policy=compact"},
		{"no compaction lag", topic("cleanup.policy=compact", "min.compaction.lag.ms=0"), ""},
		{"own segment", topic("cleanup.policy=compact segment.ms=5", ""), ""},
		{"default segment", topic("cleanup.policy=compact", "segment.ms=5"), "differs:Set segment.ms=5"},
		{"compaction lag", topic("cleanup.policy=compact min.compaction.lag.ms=5", ""), ""},
		{"unused compaction lag", topic("", "min.compaction.lag.ms=0"), ""},
		{"default deadline", topic("cleanup.policy=compact", "delete.retention.ms=5"), "differs:delete.retention.ms=5"},
		{"unused deadline", topic("", "delete.retention.ms=5"), ""},
		{"harmless defaults", topic("", "segment.ms=5 flush.ms=0 message.format.version=3.0 min.insync.replicas=2"), ""},
		{"unknown setting", topic("message.format.version=3.0", ""), "rejected:Unknown topic config"},
		{"rejected value", topic("message.timestamp.before.max.ms=5", ""), "rejected:timestamps"},
		{"rejected default", topic("", "message.timestamp.before.max.ms=5"), "differs:old timestamps"},
		{"ignored", topic("segment.ms=5 flush.messages=1 preallocate=false", ""), "ignored:segment.ms=5"},
		{"replicas", topic("min.insync.replicas=3", ""), "differs:2 of 3"},
		{"largest batch", topic("max.message.bytes=16777216", ""), ""},
		{"larger batch", topic("", "max.message.bytes=16777217"), "differs:16 MiB"},
		{"append time", topic("message.timestamp.type=LogAppendTime", ""), "differs:does not copy"},
		{"compacted and tiered", topic("cleanup.policy=compact remote.storage.enable=true", ""),
			"rejected:both compacted and tiered|differs:object_store"},
		{"combination", topic("remote.log.copy.disable=true remote.storage.enable=true", ""),
			"rejected:remote.log.copy.disable|differs:object_store|ignored:remote.log.copy.disable"},
		{"partitions", Snapshot{Topics: []Topic{{Name: "a", Partitions: 10_000}, {Name: "b", Partitions: 10_001}}},
			"rejected:10001 partitions"},
		{"internal name", Snapshot{Topics: []Topic{{Name: "__a"}, {Name: "_schemas"}}}, "differs:__a"},
		{"renamed topic", Snapshot{Topics: []Topic{{Name: "a-heartbeats"}, {Name: "heartbeats-a"}}}, "differs:a-heartbeats"},
		{"mirrored ACL", acl(func(*kafkaacl.ACL) {}), ""},
		{"WRITE", acl(func(a *kafkaacl.ACL) { a.Operation = kmsg.ACLOperationWrite }), "differs:User:bob WRITE"},
		{"ALL", acl(func(a *kafkaacl.ACL) { a.Operation = kmsg.ACLOperationAll }), "differs:User:bob ALL"},
		{"group ACL", acl(func(a *kafkaacl.ACL) { a.ResourceType = kmsg.ACLResourceTypeGroup }), "differs:GROUP"},
		{"prefix", acl(func(a *kafkaacl.ACL) { a.PatternType = kmsg.ACLResourcePatternTypePrefixed }), "differs:PREFIXED"},
		{"DENY", acl(func(a *kafkaacl.ACL) { a.Permission = kmsg.ACLPermissionTypeDeny }), "rejected:narrow the ALLOW"},
		{"quotas", Snapshot{Quotas: []Quota{
			{"user=bob", true, "producer_byte_rate", 1e6}, {"client-id=a", false, "consumer_byte_rate", 1},
			{"user=bob", true, "request_percentage", 5},
		}}, "rejected:client IDs|rejected:only the byte rates|differs:user=bob producer_byte_rate=1000000"},
		{"no authorizer", Snapshot{LacksAuthorizer: true}, "differs:no authorizer"},
		{"users", Snapshot{Users: []string{"bob", "a b"}}, "rejected:a b|differs:felix user set"},
		{"consumer groups", Snapshot{Groups: []Group{{"a b", "classic", "consumer"}, {"c", "consumer", "consumer"}}}, ""},
		{"Streams", Snapshot{Groups: []Group{{"g", "Streams", "streams"}}}, "rejected:group.protocol=classic"},
		{"share group", Snapshot{Groups: []Group{{"g", "share", "share"}}}, "differs:work queue"},
		{"share group's name", Snapshot{Groups: []Group{{"a b", "share", "share"}}},
			"rejected:another name|differs:work queue"},
		{"Connect", Snapshot{Groups: []Group{{"g", "", "connect"}}}, "differs:workers"},
		{"denied", Snapshot{Gaps: []Gap{{KindSettings, "t", kerr.TopicAuthorizationFailed}}}, "unread:DESCRIBE_CONFIGS"},
		{"failed", Snapshot{Gaps: []Gap{{KindGroup, "", errors.New("no route")}}}, "unread:no route"},
	}
	for _, test := range tests {
		got, want := Check(&test.snapshot), strings.FieldsFunc(test.want, func(r rune) bool { return r == '|' })
		matches := len(got) == len(want)
		for i := 0; matches && i < len(got); i++ {
			result, text, _ := strings.Cut(want[i], ":")
			matches = got[i].Result == result && strings.Contains(fmt.Sprint(got[i]), text)
		}
		if !matches {
			t.Errorf("%s: got %q, want %q", test.name, got, want)
		}
	}
}

func TestLoginIsReadFromProperties(t *testing.T) {
	properties := parseProperties("# comment \\\r\nsasl.jaas.config : Module required \\\r\n" +
		`   username=bob password="a\\"b; username=c";`)
	if user, password := jaasLogin(properties["sasl.jaas.config"]); user != "bob" || password != `a"b; username=c` {
		t.Errorf("the login is %q, %q", user, password)
	}
}

func TestUnusablePropertiesAreRejected(t *testing.T) {
	for text, want := range map[string]string{
		"security.protocol=TLS":                                        "security.protocol is",
		"security.protocol=SASL_SSL\nsasl.mechanism=GSSAPI":            "sasl.mechanism is",
		"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN":       "has no login",
		"security.protocol=SSL\nssl.truststore.location=check_test.go": "no PEM certificate",
		"security.protocol=SSL\nssl.keystore.location=check_test.go":   "unencrypted key",
	} {
		if _, err := ClientOptions(text, ""); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
}
