package main

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rest"
)

func (a *app) connectionCommand() *cobra.Command {
	var allTenants bool
	var identity string
	list := listCommand("List the tenant's connections on all brokers, with the most traffic first",
		func(cmd *cobra.Command, _ []string) error { return a.listConnections(cmd, allTenants, identity) })
	list.Flags().StringVar(&identity, "identity", "", "list only the connections of this user, key or principal")
	closeOne := simpleCommand("close ID", "Close a connection; to keep its client out, use felix access deny", 1,
		func(cmd *cobra.Command, args []string) error {
			call := rest.CloseConnection.At(a.tenant, args[0])
			if allTenants {
				call = rest.CloseAnyConnection.At(args[0])
			}
			c, err := a.callAdmin(cmd, call, nil)
			return a.printUnlessError(err, c, "closed the connection from %s to broker %s\n", c.Address, c.Broker)
		})
	for _, cmd := range []*cobra.Command{list, closeOne} {
		cmd.Flags().BoolVar(&allTenants, "all-tenants", false,
			"include other tenants and unauthenticated connections; needs the role operator")
	}
	return parentCommand("connection", "List and close the connections of clients", list, closeOne)
}

func (a *app) listConnections(cmd *cobra.Command, allTenants bool, identity string) error {
	call := rest.ListConnections.At(a.tenant)
	if allTenants {
		call = rest.ListAllConnections.At()
	}
	query := url.Values{}
	if identity != "" {
		principal, _, err := a.resolveSubject(cmd, identity)
		if err != nil {
			return err
		}
		query.Set("principal", principal)
	}
	all := api.ConnectionList{Items: []api.Connection{}}
	for hasMore := true; hasMore; {
		page, err := a.callAdmin(cmd, call.With(query), nil)
		if err != nil {
			return err
		}
		all.Items = append(all.Items, page.Items...)
		all.Missing = append(all.Missing, page.Missing...)
		query.Set("cursor", page.NextCursor)
		hasMore = page.NextCursor != ""
	}
	slices.Sort(all.Missing)
	for _, broker := range slices.Compact(all.Missing) {
		fmt.Fprintf(a.stderr, "warning: the list lacks broker %s\n", replaceControlChars(broker))
	}
	slices.SortStableFunc(all.Items, func(x, y api.Connection) int {
		return cmp.Compare(y.ReceivedBytes+y.SentBytes, x.ReceivedBytes+x.SentBytes)
	})
	return printSanitizedList(a, cmd, all.Items, "No connections.",
		"ID BROKER PROTOCOL TENANT IDENTITY ADDRESS CLIENT AGE IN OUT", func(c api.Connection) []string {
			age := time.Duration(c.AgeSeconds) * time.Second
			return []string{
				c.ID, c.Broker, c.Protocol, c.TenantID, c.Principal, c.Address, c.ClientName, age.String(),
				formatBytes(int64(c.ReceivedBytes)), formatBytes(int64(c.SentBytes)),
			}
		})
}
