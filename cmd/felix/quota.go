package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
	"felix/cmd/internal/settings"
)

func (a *app) quotaCommand() *cobra.Command {
	set := simpleCommand("set IDENTITY", "Limit a user, key or other principal; * sets the default for each of them", 1,
		a.setIdentityQuota)
	set.Example = "  felix quota set shop --publish-bytes 10MiB --deliver-bytes 50MiB\n" +
		"  felix quota set '*' --publish-bytes 1MiB"
	set.Flags().String("publish-bytes", "", "bytes published per second: a number, default or unlimited")
	set.Flags().String("deliver-bytes", "", "bytes received per second: a number, default or unlimited")
	remove := simpleCommand("rm IDENTITY", "Return an identity to the default quota", 1,
		func(cmd *cobra.Command, args []string) error {
			defaults := api.IdentityQuota{PublishBytesPerSec: new(int64), DeliverBytesPerSec: new(int64)}
			return a.storeIdentityQuota(cmd, args[0], defaults)
		})
	return parentCommand("quota", "Limit the byte rates of single identities, within felix tenant quota",
		set, listCommand("List the quotas of the tenant's identities", a.listIdentityQuotas), remove)
}

func (a *app) setIdentityQuota(cmd *cobra.Command, args []string) error {
	rates := map[string]*int64{}
	for _, name := range []string{"publish-bytes", "deliver-bytes"} {
		if f := cmd.Flags().Lookup(name); f.Changed {
			limit, ok := settings.ParseQuotaLimit(f.Value.String())
			if !ok {
				return usageError(cmd, fmt.Sprintf("invalid --%s %q; use a size, default or unlimited", name, f.Value))
			}
			rates[name] = &limit
		}
	}
	if len(rates) == 0 {
		return usageError(cmd, "give --publish-bytes, --deliver-bytes or both")
	}
	return a.storeIdentityQuota(cmd, args[0],
		api.IdentityQuota{PublishBytesPerSec: rates["publish-bytes"], DeliverBytesPerSec: rates["deliver-bytes"]})
}

func (a *app) storeIdentityQuota(cmd *cobra.Command, name string, q api.IdentityQuota) error {
	principal, isUnknown, err := a.resolveSubject(cmd, name)
	if err != nil {
		return err
	}
	if isUnknown {
		return a.unknownSubjectError("no quota was changed", name)
	}
	q.Principal = principal
	q, err = a.callAdmin(cmd, rest.SetIdentityQuota.At(a.tenant), q)
	return a.printUnlessError(err, q, "the quota of %s is %s for publishes and %s for deliveries\n",
		principal, formatQuotaRate(q.PublishBytesPerSec), formatQuotaRate(q.DeliverBytesPerSec))
}

func (a *app) listIdentityQuotas(cmd *cobra.Command, _ []string) error {
	quotas, err := a.listAdmin(cmd, rest.ListIdentityQuotas.At(a.tenant))
	if err != nil {
		return err
	}
	return printSanitizedList(a, cmd, quotas, "No identity has a quota. To set one, see `felix quota set --help`",
		"IDENTITY PUBLISH DELIVER", func(q api.IdentityQuota) []string {
			return []string{q.Principal, formatQuotaRate(q.PublishBytesPerSec), formatQuotaRate(q.DeliverBytesPerSec)}
		})
}

func formatQuotaRate(bytesPerSec *int64) string {
	switch {
	case bytesPerSec == nil || *bytesPerSec == 0:
		return "default"
	case *bytesPerSec == rbac.Unlimited:
		return "unlimited"
	}
	return formatBytes(*bytesPerSec) + "/s"
}
