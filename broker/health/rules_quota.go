package health

import (
	"fmt"
	"slices"
)

// A quotaText describes one quota in a problem.
type quotaText struct {
	limit  string // completes "tenant T has reached its ..."
	remedy string
}

// quotaTexts holds the description of each quota, keyed by ThrottledTenant.Quota.
var quotaTexts = map[string]quotaText{
	"connections": {"quota or fair share of connections",
		"Close its unused clients, or add --connections with a value. For a larger share, raise " +
			"max_client_connections and max_connections_per_ip."},
	"tcp_connections": {"fair share of TCP connections",
		"Close its unused clients, let them use QUIC, or raise " + OpenFilesSetting + " in the broker's systemd unit."},
	"subscriptions": {"quota of subscriptions",
		"Close its unused subscriptions and watches, or add --subscriptions with a value."},
	"groups": {"quota of consumer groups", "Delete its unused groups, or add --groups with a value."},
	"records_in_flight": {"quota of records in flight",
		"Make its consumers settle their records, or add --records-in-flight with a value."},
	"transactional_ids": {"quota of transactional IDs",
		"Make its producers reuse their IDs and clients, or add --transactional-ids with a value."},
	"keys": {"quota of keys", "Delete its unused keys and counters, give them a TTL, or add --keys with a value."},
	"state_memory": {"share of the memory for shards, groups and keys",
		"Delete unused streams, groups and keys of this tenant or of a larger tenant, or raise memory_budget and " +
			"restart the broker."},
	"memory": {"share of the memory for connections",
		"Fix or stop its clients that do not read or that send incomplete requests, or raise memory_budget and " +
			"restart the broker."},
	"http_reads": {"limit of concurrent HTTP reads", "Make it send fewer searches and listings at once, or subscribe instead."},
	"namespaces": {"quota or fair share of namespaces", "Delete its unused namespaces, or add --namespaces with a value."},
	"streams":    {"quota or fair share of streams", "Delete its unused streams and caches, or add --streams with a value."},
	"shards":     {"quota or fair share of shards", "Delete its unused streams and caches, or add --shards with a value."},
	"auto_created_streams": {"quota or fair share of auto-created streams",
		"Create its streams explicitly, delete the unused streams, or add --auto-created-streams with a value."},
	"catalog_changes_per_sec": {"quota of catalog changes per second",
		"Find the client that repeats its changes in the audit log, or add --catalog-changes with a value."},
	"catalog_text":   {"fair share of display names and other text", "Shorten or remove the display names of its objects."},
	"access_control": {"limit on rules, keys, issuers or denylist entries", "Remove the entries that it no longer needs."},
	"publish_rate": {"quota for publishing",
		"Slow down its publishers, or add --publish-records or --publish-bytes with a value."},
	"delivery_rate": {"quota for delivery", "Reduce its subscribers and searches, or add --deliver-bytes with a value."},
	"group_write_rate": {"limit on the disk writes of Kafka groups and transactions",
		"Make its consumers commit and rebalance less often, or raise --publish-bytes and --stored-bytes."},
	"dead_letter_bytes": {"quota or fair share of storage for dead letters",
		"Discard or redrive its dead letters, or add --stored-bytes with a value."},
	"stored_bytes": {"quota or fair share of stored bytes",
		"Delete or trim its streams, shorten their retention, delete its unused keys and Kafka groups, or add " +
			"--stored-bytes with a value. For a compacted stream, run `felix storage purge` instead of a trim."},
}

// effectOnOthers returns a sentence that states whether the limit concerns other tenants.
func (q *ThrottledTenant) effectOnOthers() string {
	switch q.Quota {
	case "connections", "tcp_connections", "state_memory", "memory", "namespaces", "streams", "shards",
		"auto_created_streams", "catalog_text", "access_control", "stored_bytes", "dead_letter_bytes":
		return "All tenants share this resource, so the use of one tenant lowers the shares of the others."
	}
	return "Other tenants are not affected."
}

func checkQuotaExceeded(c *ruleEvaluation, b *Broker) {
	for _, q := range b.ThrottledTenants {
		text, ok := quotaTexts[q.Quota]
		if !ok { // reported by a broker with a newer version
			text = quotaText{limit: "quota", remedy: "Reduce its usage, or raise the quota."}
		}
		p := Problem{
			Subject:     q.Tenant + " " + q.Quota,
			StreamName:  StreamName{Tenant: q.Tenant},
			Description: fmt.Sprintf("tenant %s has reached its %s (%s)", q.Tenant, text.limit, q.Quota),
			Impact: fmt.Sprintf("%s of its requests per second were delayed or rejected. %s",
				formatNumber(q.ThrottledRequestsPerSec), q.effectOnOthers()),
			Advice:           "The command shows its usage and limits. " + text.remedy,
			SuggestedCommand: StreamName{Tenant: "default"}.formatCLICommand("tenant quota", "", q.Tenant),
		}
		isHeld := func(s Stream) bool { return s.Tenant == q.Tenant && s.Overrun.Bytes > 0 }
		if i := slices.IndexFunc(c.Streams, isHeld); i >= 0 && q.Quota == "stored_bytes" {
			p.adviseEndOfHold(&c.Streams[i])
		}
		if q.Quota == "stored_bytes" && b.isRetentionPaused() {
			p.adviseResumingRetention("Raise the quota, trim or delete the tenant's streams")
		}
		if q.Limit > 0 {
			p.Evidence = []string{fmt.Sprintf("the quota %s is %d", q.Quota, q.Limit)}
		}
		c.raise(p)
	}
}
