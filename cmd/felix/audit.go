package main

import (
	"cmp"
	"fmt"
	"net/url"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

func (a *app) auditCommand() *cobra.Command {
	var since time.Duration
	var all bool
	cmd := listCommand("Show the audit log of changes and rejected requests", func(cmd *cobra.Command, _ []string) error {
		call := rest.ListAudit.At(a.tenant)
		if all {
			call = rest.ListAllAudit.At()
		}
		query := url.Values{"since": {time.Now().Add(-since).Format(time.RFC3339)}}
		events, err := a.listAdmin(cmd, call.With(query))
		if err != nil {
			return err
		}
		return printSanitizedList(a, cmd, events,
			fmt.Sprintf("No events in the last %v. To search further back: `felix audit --since 720h`", since),
			"TIME TENANT PRINCIPAL FROM ACTION OBJECT DETAIL", func(v api.AuditEvent) []string {
				detail := cmp.Or(v.Reason, string(v.After), string(v.Before))
				if v.PrincipalTenant != "" && v.PrincipalTenant != v.Tenant {
					v.Principal += " of " + v.PrincipalTenant
				}
				if v.RepeatCount > 0 {
					detail = fmt.Sprintf("%d similar events, most recently: %s", v.RepeatCount, detail)
				}
				return []string{v.Time.Format(time.RFC3339), v.Tenant, v.Principal, v.RemoteAddr, v.Action, v.Object, detail}
			})
	})
	cmd.Use = "audit"
	cmd.Long = "List the tenant's audit events, oldest first.\n" +
		"With -o json, each change includes the state before and after it."
	cmd.Flags().DurationVar(&since, "since", 24*time.Hour, "how far back to search; events are kept for 30 days")
	cmd.Flags().BoolVar(&all, "all", false, "include the events of all tenants and of the cluster")
	return cmd
}
