package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
)

func (a *app) issuerCommand() *cobra.Command {
	return parentCommand("issuer", "Manage trusted identity providers", a.issuerAddCommand(),
		simpleCommand("test URL [TOKEN-FILE]", "Fetch a provider's keys, and show the identity in one of its tokens",
			1, a.testIssuer),
		listCommand("List the issuers of the tenant", a.listIssuers),
		simpleCommand("rm URL", "Remove a provider and its permissions; its users lose access immediately", 1,
			a.removeIssuer))
}

func (a *app) issuerAddCommand() *cobra.Command {
	var i rbac.Issuer
	var keysFile string
	const short = "Trust an identity provider, or update its settings"
	cmd := simpleCommand("add URL", short, 1, func(cmd *cobra.Command, args []string) (err error) {
		i.URL = args[0]
		if keysFile != "" {
			i.JWKS, err = os.ReadFile(keysFile)
			if err != nil {
				return err
			}
			if !json.Valid(i.JWKS) {
				return usageError(cmd, fmt.Sprintf("--jwks-file %q does not contain valid JSON", keysFile))
			}
		}
		if err := a.checkCallerNotLockedOut(cmd); err != nil {
			return err
		}
		_, err = a.callAdmin(cmd, rest.AddIssuer.At(a.tenant), i)
		return a.printUnlessError(err, i, "%s\n",
			a.addGlobalFlagsToHint(cmd, fmt.Sprintf("tenant %s trusts %s; try it: `felix issuer test %s`",
				a.tenant, i.URL, shellQuote(i.URL))))
	})
	cmd.Example = "  felix issuer add https://id.example.org/realms/staff --audience felix --groups-claim groups"
	f := cmd.Flags()
	f.StringSliceVar(&i.Audiences, "audience", nil, "accepted values of the aud claim")
	f.StringVar(&i.Claims.Subject, "subject-claim", "", "claim that identifies the user (default \"sub\")")
	f.StringVar(&i.Claims.Groups, "groups-claim", "",
		"claim that lists the user's groups; may be a path such as realm_access.roles")
	f.StringVar(&i.ConsoleOAuthClient.ClientID, "console-client-id", "",
		"ID of the public OAuth client that the console uses for sign-in")
	f.StringVar(&i.ConsoleOAuthClient.Scopes, "console-scopes", "", "OAuth scopes that the console requests (default \"openid\")")
	f.StringVar(&i.DiscoveryURL, "discovery-url", "", "URL of the discovery document, if it is not at the standard location")
	f.StringVar(&i.JWKSURL, "jwks-url", "", "URL of the provider's keys, if it has no discovery document")
	f.StringVar(&keysFile, "jwks-file", "", "file with the provider's public keys, if the broker cannot reach the provider")
	return cmd
}

func (a *app) testIssuer(cmd *cobra.Command, args []string) (err error) {
	var token []byte
	if len(args) > 1 {
		token, err = os.ReadFile(args[1])
		if err != nil {
			return err
		}
	}
	result, err := a.callAdmin(cmd, rest.TestIssuer.At(a.tenant, args[0]),
		api.IssuerTestRequest{Token: strings.TrimSpace(string(token))})
	text := replaceControlChars(fmt.Sprintf("%s publishes %s: %s",
		args[0], pluralize(len(result.KeyIDs), "key"), strings.Join(result.KeyIDs, ", "))) + "\n"
	if result.Caller != nil {
		text += formatCaller(result.Caller)
	}
	return a.printUnlessError(err, result, "%s", text)
}

func (a *app) listIssuers(cmd *cobra.Command, _ []string) error {
	all, err := a.listAdmin(cmd, rest.ListIssuers.At(a.tenant))
	if err != nil {
		return err
	}
	return printSanitizedList(a, cmd, all, "No issuers in tenant "+a.tenant+". Add one: `felix issuer add --help`",
		"ISSUER AUDIENCES SUBJECT GROUPS", func(i rbac.Issuer) []string {
			return []string{i.URL, strings.Join(i.Audiences, ","), cmp.Or(i.Claims.Subject, "sub"), i.Claims.Groups}
		})
}

func (a *app) removeIssuer(cmd *cobra.Command, args []string) error {
	_, err := a.callAdmin(cmd, rest.RemoveIssuer.At(a.tenant, args[0]), nil)
	return a.printUnlessError(err, map[string]string{"removed": args[0]}, "tenant %s no longer trusts %s\n", a.tenant, args[0])
}
