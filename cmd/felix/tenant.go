package main

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/cmd/internal/settings"
)

func (a *app) tenantCommand() *cobra.Command {
	quota := simpleCommand("quota [NAME]",
		"Show a tenant's quota, or change it with flags, which take a number, default or unlimited", 0, a.updateAndShowQuota)
	quota.Example = "  felix tenant quota acme --publish-bytes 50MiB --streams 100 --stored-bytes 1TiB\n" +
		"  felix tenant quota acme --keys unlimited --streams default"
	for _, q := range quotaRows(new(api.Quota)) {
		quota.Flags().String(q.flagName, "", "limit on "+q.label)
	}
	return parentCommand("tenant", "Manage tenants and their quotas",
		simpleCommand("create NAME", "Create a tenant", 1, a.createTenant), listCommand("List the tenants", a.listTenants),
		simpleCommand("show [NAME]", "Show a tenant's usage and quota", 0, a.updateAndShowQuota), quota,
		a.tenantRemoveCommand())
}

func (a *app) createTenant(cmd *cobra.Command, args []string) error {
	t, err := a.callAdmin(cmd, rest.CreateTenant.At(), api.Tenant{TenantID: args[0]})
	return a.printUnlessError(err, t, "tenant %s is ready; a cluster administrator can create its first key with %s\n", args[0],
		a.addGlobalFlagsToHint(cmd, "`felix key create admin --role admin --tenant "+args[0]+"`"))
}

func (a *app) listTenants(cmd *cobra.Command, _ []string) error {
	all, err := a.listAdmin(cmd, rest.ListTenants.At())
	if err != nil {
		return err
	}
	return printSanitizedList(a, cmd, all, "No tenants. Create one: `felix tenant create acme`", "TENANT NAME",
		func(t api.Tenant) []string { return []string{t.TenantID, t.DisplayName} })
}

func (a *app) tenantRemoveCommand() *cobra.Command {
	const contents = "namespaces, streams, caches, keys and permissions"
	cmd := simpleCommand("rm NAME", "Remove a tenant and its "+contents, 1,
		func(cmd *cobra.Command, args []string) error {
			c, name := a.newAdminClient(cmd, writeAccess), args[0]
			err := a.sendConfirmed(cmd, c, deletion{
				target: rest.DeleteTenant.At(name).Target, name: name, isRemoval: true,
				subject: fmt.Sprintf("tenant %s with all its %s", name, contents),
			}, nil)
			return a.printUnlessError(err, removalResult{name, c.brokerAddr}, "removed tenant %s at %s\n", name,
				c.brokerAddr)
		})
	return addYesFlag(cmd)
}

// A quotaRow describes one limit of a tenant's quota and its current usage.
type quotaRow struct {
	flagName, label string
	field           string // key in rbac.Quota.Fields
	used            int64
}

func quotaRows(q *api.Quota) []quotaRow {
	return []quotaRow{
		{"publish-bytes", "bytes published per second", "bytes_per_sec", q.Used.PublishBytesPerSec},
		{"publish-records", "records published per second", "msgs_per_sec", q.Used.PublishRecordsPerSec},
		{"deliver-bytes", "bytes delivered per second", "delivered_bytes_per_sec", q.Used.DeliverBytesPerSec},
		{"connections", "connections", "connections", q.Used.Connections},
		{"subscriptions", "subscriptions", "subscriptions", q.Used.Subscriptions},
		{"namespaces", "namespaces", "namespaces", q.Used.Namespaces},
		{"streams", "streams and caches", "streams", q.Used.Streams},
		{"auto-created-streams", "auto-created streams", "auto_created_streams", q.Used.AutoCreatedStreams},
		{"shards", "shards", "shards", q.Used.Shards},
		{"stored-bytes", "bytes stored", "stored_bytes", q.Used.StoredBytes},
		{"groups", "groups per broker", "groups", q.Used.Groups},
		{"keys", "keys per broker", "keys", q.Used.Keys},
		{"records-in-flight", "records in flight per broker", "records_in_flight", q.Used.RecordsInFlight},
		{"transactional-ids", "transactional IDs per broker", "transactional_ids", q.Used.TransactionalIDs},
		{"catalog-changes", "catalog changes per second", "catalog_changes_per_sec", notMeasured},
	}
}

// notMeasured is the quotaRow.used of a resource whose usage the broker does not report.
const notMeasured = -1

func (r quotaRow) formatAmount(n int64) string {
	if strings.HasSuffix(r.flagName, "-bytes") {
		return formatBytes(n)
	}
	return humanize.Comma(n)
}

// changeQuota sets the limits in changes, which are keyed by their names in JSON, and stores the new quota in result.
// A PUT replaces the whole quota, so the other limits are sent back undecoded: a newer broker may have limits that
// this program does not know.
func (a *app) changeQuota(cmd *cobra.Command, changes map[string]int64, result *api.Quota) error {
	var current struct {
		Set map[string]json.RawMessage `json:"set"`
	}
	c := a.newAdminClient(cmd, writeAccess)
	if _, err := c.send(cmd.Context(), rest.GetQuota.At(a.tenant).Target, nil, &current); err != nil {
		return err
	}
	request := map[string]any{}
	for name, value := range current.Set {
		request[name] = value
	}
	for name, limit := range changes {
		request[name] = limit
	}
	_, err := c.send(cmd.Context(), rest.SetQuota.At(a.tenant).Target, request, result)
	return err
}

func (a *app) updateAndShowQuota(cmd *cobra.Command, args []string) error {
	if len(args) > 0 {
		a.tenant = args[0]
	}
	q, err := a.callAdmin(cmd, rest.GetQuota.At(a.tenant), nil)
	if err != nil {
		return err
	}
	changes := map[string]int64{}
	for _, r := range quotaRows(&q) {
		if f := cmd.Flags().Lookup(r.flagName); f != nil && f.Changed {
			limit, ok := settings.ParseQuotaLimit(f.Value.String())
			if !ok {
				return usageError(cmd, fmt.Sprintf(
					"invalid --%s %q; use a number such as 100, 50k or 10MiB, default or unlimited", r.flagName, f.Value))
			}
			changes[r.field] = limit
		}
	}
	if len(changes) > 0 {
		q = api.Quota{} // the response omits some fields that are zero
		if err := a.changeQuota(cmd, changes, &q); err != nil {
			return err
		}
	}
	if a.isStructuredOutput() {
		return a.printStructured(q)
	}
	var rows [][]string
	for _, r := range quotaRows(&q) {
		used, limitText, source := r.formatAmount(r.used), "none", q.Sources[r.field]
		limit := *rbac.QuotaFields(&q.QuotaLimits)[r.field]
		switch {
		case limit > 0:
			limitText = r.formatAmount(limit)
		case source == "fair_share":
			limitText, source = "free disk space", "default"
		}
		// Rates are measured only if they have a limit.
		if r.used == notMeasured || limit == 0 && strings.HasSuffix(r.label, "per second") {
			used = "-"
		}
		rows = append(rows, []string{r.label, used, limitText, source})
	}
	return printTable(a.stdout, []string{"TENANT " + a.tenant, "USED", "LIMIT", "SOURCE"}, rows)
}

func (a *app) rotateSecretCommand() *cobra.Command {
	var leaked bool
	rotate := simpleCommand("rotate-secret", "Sign tokens with a new secret; API keys are not affected", 0,
		func(cmd *cobra.Command, _ []string) error {
			body, old := api.RotateSecretRequest{Leaked: leaked}, "valid until they expire"
			if leaked {
				old = "revoked"
			}
			_, err := a.callAdmin(cmd, rest.RotateSecret.At(), body)
			return a.printUnlessError(err, body,
				"tokens are now signed with a new secret; existing tokens are %s\n", old)
		})
	rotate.Flags().BoolVar(&leaked, "leaked", false, "revoke all existing tokens immediately and close their client streams")
	return rotate
}
