package broker

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"

	"felix/broker/health"
	"felix/core/golden"
)

// TestDocuments checks that the generated documents are up to date. -update rewrites them.
func TestDocuments(t *testing.T) {
	t.Parallel()
	for file, want := range map[string]string{
		"../docs/problems.md":   problemsDocument(),
		"../docs/operations.md": operationsDocument(t),
		"../docs/limits.md":     limitsDocument(),
		"../docs/metrics.md":    metricsDocument(t),
	} {
		golden.Check(t, file, want)
	}
}

var problemsPreface = strings.ReplaceAll(`# Problems

A problem is an alert that felix raises itself, without an external monitoring system. This page
describes every problem code: when the problem begins and ends, how severe it is, and what to do. It
assumes the terms in [Concepts](concepts.md). A *core* is one of a broker's event loops, and a *lane*
is a log that many shards share and that a cluster replicates as a unit.

~felix doctor~ lists the open problems with the commands that fix them, and ~felix explain CODE~ prints
one section of this page. Open problems also appear in ~felix top~, in the web console and in the
[metric](metrics.md) ~felix_problem~.

The severity **act now** means that users are already affected. The severity **soon** means that they
will be affected unless you act. One fault can raise several problems, so this page lists causes
before their effects: start with the open problem that comes first.
`, "~", "`")

func problemsDocument() string {
	text := problemsPreface
	for _, k := range health.ProblemKinds {
		text += "\n## " + string(k.Code) + "\n\n" + k.HelpPage()
	}
	return text
}

// operationsDocument returns docs/operations.md, in which only the final table is generated.
func operationsDocument(t *testing.T) string {
	const head = "| code | begins when | remediation |\n|---|---|---|\n"
	page, err := os.ReadFile("../docs/operations.md")
	if err != nil {
		t.Fatal(err)
	}
	text, _, _ := strings.Cut(string(page), head)
	text += head
	for _, k := range health.ProblemKinds {
		text += fmt.Sprintf("| [%s](problems.md#%[1]s) | %s | %s |\n", k.Code, k.RaiseConditionText, k.Remediation)
	}
	return text
}

var limitsPreface = strings.ReplaceAll(`# Limits

This page lists the limits that a user or an operator can reach, and what the broker does at each.
felix limits every queue, buffer and count, so that an overload causes backpressure or an error
instead of exhausting memory. The page assumes the terms in [Concepts](concepts.md), and these:

- A *client stream* is one channel of a client's connection, such as a QUIC stream. It is unrelated to
  a stream of records. A *frame* is one message on a client stream, such as a batch of records.
- A *core* is one of the broker's event loops. A *slot* is a core's permit for one publish in flight.
- A publish *with an ack* asks the broker to acknowledge it. A publish without an ack gets no response.
- A *replay ring* holds a shard's most recent records in memory.
- The *catalog* is the metadata: tenants, namespaces, streams, caches and permissions. Every broker
  holds all of it in memory, so its limits apply to a whole cluster. Limits on connections, memory and
  work in flight apply to each broker.

In the column "At the limit", a word such as ~limit_exceeded~, ~invalid_request~ or ~overloaded~ is the
error code that the client receives. The column "Set by" names a [setting](settings.md) of ~felixd~. A
name that begins with ~Config.~ is a field of ~broker.Config~, which only a program that embeds the
broker can change. A fixed limit cannot be changed.

## Tenant quotas

A broker with one tenant has no quotas unless an operator sets them. Once it has more than one
tenant, the [default quotas](#default-quotas-with-more-than-one-tenant) and fair shares apply to every
tenant. The tenant ~default~ counts only while it has a stream, a cache, a key, a rule or a quota.

~felix tenant quota TENANT~ shows a tenant's usage, its limits and the source of each limit. An operator
changes a limit with one of these flags, which take a number, ~default~ or ~unlimited~. A tenant's own
administrator cannot change its quota. Lowering a limit takes nothing away.

| Quota | Counted | At the limit |
|---|---|---|
| ~--publish-bytes~ and ~--publish-records~, per second | on all brokers | the same as for ~tenant_publish_bytes_per_sec~ under [Publishing](#publishing); cache writes count too |
| ~--deliver-bytes~, per second | on all brokers | delivery to subscribers slows down; reads of records and dead letters over HTTP end their page early and then fail with quota_reached; a search counts every byte that it scans |
| ~--stored-bytes~ | on all brokers | writes fail with overloaded (reason tenant_quota), and nothing is stored |
| ~--connections~ | on all brokers | further clients of the tenant are rejected; a QUIC connection counts for every tenant that authenticates on it |
| ~--subscriptions~, including cache watches | on all brokers | limit_exceeded |
| ~--namespaces~, ~--streams~, ~--auto-created-streams~ and ~--shards~, including caches | in the catalog | limit_exceeded |
| ~--groups~ | per broker | no further consumer group is created |
| ~--keys~ of caches, counters and keyed state | per broker | writes of new keys are rejected |
| ~--records-in-flight~ | per broker | consumers get no new records until some are settled |
| ~--catalog-changes~, per second | per broker | after a burst of 30 s, a request waits for up to 1 s, and then fails with quota_reached; a request counts once more per KiB, and a new stream once more per 8 shards |

These operations write to the disk. Consumers have separate allowances, so that they keep working while
publishers exhaust a quota. An allowance of space is at least 512 KiB.

| Operation | Limit on space | Limit on the rate |
|---|---|---|
| Publish, Kafka Produce, put of a value, change of a counter | ~--stored-bytes~ | ~--publish-bytes~ and ~--publish-records~ |
| Commit with keyed state | The event and the live state count towards ~--stored-bytes~. At the quota, a commit that only deletes keys is accepted while the shard's records are smaller than its state. | ~--publish-bytes~ and ~--publish-records~ |
| Join, assignment and offset commit of a Kafka group | The groups count as stored bytes. They stop growing when they alone reach ~--stored-bytes~ on a broker. | Per broker and second, the lower of ~--publish-bytes~ and ~--stored-bytes~, but at least 64 KiB. After a burst of 10 s, joins and commits wait for up to 2 s and then get a retriable error. |
| Dead letter | The dead letters on a broker, including those of replicas, may use ~--stored-bytes~ in addition to the records, or else a fair share of the disk. Each counts as at least 4 KiB. | A record must be delivered first. |
| Poll, settlement, seek and settings of a native group; commit of a named subscription | ~--groups~, ~--records-in-flight~ and the memory for state. Compaction removes the history. | No quota applies. These changes contain no payloads. |
| Deletion of a key, group or offset; trim | These operations free space. | No quota applies. |
| Change of the catalog, with its audit event | The quotas on objects | ~--catalog-changes~ |

Every request of a tenant that creates or changes a namespace, stream, cache, key, rule or issuer counts as
a catalog change, even if it changes nothing. A script that sends one request after another is slowed down
but not rejected. Deletions of objects and an operator's requests are free. Revocations have a separate
burst and are never rejected.

A tenant may also take more of a broker-wide limit only while it holds less than the amount that is still
free. This is its *fair share*: one greedy tenant gets at most half, and further greedy tenants at most half
of the rest. Fair shares apply to these limits:

- clients, clients per address, and TCP connections;
- namespaces, streams, auto-created streams, shards, remembered names of deleted objects, and the bytes of
  text and of access control in the catalog;
- audit events that wait to be written;
- the memory for shards, groups and keys, which is three eighths of ~memory_budget~. If it is full, small
  tenants share a reserve of one sixteenth of its size, so that a new tenant can start;
- disk space, unless the tenant has a quota of stored bytes. In a cluster, the free space is divided by the
  number of replicas.

~unlimited~ also lifts the fair share of connections, of a count of objects, or of the disk. The publish and
delivery rates have no default limit. A request that reaches a quota or a fair share raises the problem
[quota-exceeded](problems.md#quota-exceeded), which names the tenant and the quota, and is counted in
~felix_tenant_quota_hits_total~.
`, "~", "`")

// limitsDocument returns docs/limits.md, which lists the limits that users can reach.
func limitsDocument() string {
	var b strings.Builder
	b.WriteString(limitsPreface)
	for _, l := range allLimits {
		if l.section != "" {
			fmt.Fprintf(&b, "\n## %s\n\n", l.section)
			b.WriteString("| Limit | Default | Range | At the limit | Set by |\n|---|---|---|---|---|\n")
		}
		if l.AtLimit == "" {
			continue
		}
		by := "fixed"
		if l.Key != "" {
			by = "`" + l.Key + "`"
		} else if l.Field != "" {
			by = "`Config." + l.Field + "`"
		}
		standard := l.DefaultText()
		if _, err := strconv.Atoi(standard); err == nil {
			standard += " " + l.Unit
		}
		fmt.Fprintf(&b, "| %s | %s | %s | %s | %s |\n", l.Description, standard, l.RangeText(), l.AtLimit, by)
	}
	return b.String()
}
