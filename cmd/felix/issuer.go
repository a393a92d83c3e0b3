package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rbac"
)

func (a *app) issuerCommand() *cobra.Command {
	return group("issuer", "Trust the tokens of identity providers", a.issuerAddCommand(),
		verb("test URL [TOKEN-FILE]", "Fetch a provider's keys now, and say whom a token of it stands for", 1, a.testIssuer),
		listVerb("List the issuers of the tenant", a.listIssuers),
		verb("rm URL", "Stop trusting a provider; its people are cut off at once", 1, a.removeIssuer))
}

func (a *app) issuerPath(issuer string) string {
	return a.ofTenant("/idp-issuers/" + url.PathEscape(issuer))
}

func (a *app) issuerAddCommand() *cobra.Command {
	var i rbac.Issuer
	var keysFile string
	cmd := verb("add URL", "Trust a provider, or correct how", 1, func(cmd *cobra.Command, args []string) (err error) {
		if i.URL = args[0]; keysFile != "" {
			if i.JWKS, err = os.ReadFile(keysFile); err != nil {
				return err
			}
			if !json.Valid(i.JWKS) {
				return usage(cmd, fmt.Sprintf("jwks-file is %q, which holds no JSON", keysFile))
			}
		}
		if err := a.checkWayBack(cmd); err != nil {
			return err
		}
		return a.report(a.askAdmin(cmd, http.MethodPost, a.ofTenant("/idp-issuers"), i, nil), i, "%s\n",
			a.aimed(cmd, fmt.Sprintf("tenant %s trusts %s; try it: `felix issuer test %s`", a.tenant, i.URL, quoted(i.URL))))
	})
	cmd.Example = "  felix issuer add https://id.example.org/realms/staff --audience felix --groups-claim groups"
	f := cmd.Flags()
	f.StringSliceVar(&i.Audiences, "audience", nil, "what its tokens for felix have as aud")
	f.StringVar(&i.Claims.Subject, "subject-claim", "", "claim that says who somebody is (default \"sub\")")
	f.StringVar(&i.Claims.Groups, "groups-claim", "", "claim with the groups; a path has dots, as realm_access.roles")
	f.StringVar(&i.Console.ClientID, "console-client-id", "", "public client there as which the console signs people in")
	f.StringVar(&i.Console.Scopes, "console-scopes", "", "what the console asks it for (default \"openid\")")
	f.StringVar(&i.DiscoveryURL, "discovery-url", "", "its discovery document, where that is not below URL")
	f.StringVar(&i.JWKSURL, "jwks-url", "", "its keys, where it has no discovery document")
	f.StringVar(&keysFile, "jwks-file", "", "file with its public keys, where the broker cannot ask it")
	return cmd
}

func (a *app) testIssuer(cmd *cobra.Command, args []string) (err error) {
	var token []byte
	if len(args) > 1 {
		if token, err = os.ReadFile(args[1]); err != nil {
			return err
		}
	}
	var trial api.IssuerTestResult
	err = a.askAdmin(cmd, http.MethodPost, a.issuerPath(args[0])+"/test",
		map[string]string{"token": strings.TrimSpace(string(token))}, &trial)
	text := oneLine(fmt.Sprintf("%s publishes %s: %s",
		args[0], count(len(trial.KeyIDs), "key"), strings.Join(trial.KeyIDs, ", "))) + "\n"
	if trial.Caller != nil {
		text += callerText(trial.Caller)
	}
	return a.report(err, trial, "%s", text)
}

func (a *app) listIssuers(cmd *cobra.Command, _ []string) error {
	all, err := askList[rbac.Issuer](a, cmd, "/idp-issuers")
	if err != nil {
		return err
	}
	return printRows(a, cmd, all, "No issuers in tenant "+a.tenant+". Add one: `felix issuer add --help`",
		"ISSUER AUDIENCES SUBJECT GROUPS", func(i rbac.Issuer) []string {
			return []string{i.URL, strings.Join(i.Audiences, ","), cmp.Or(i.Claims.Subject, "sub"), i.Claims.Groups}
		})
}

func (a *app) removeIssuer(cmd *cobra.Command, args []string) error {
	err := a.askAdmin(cmd, http.MethodDelete, a.issuerPath(args[0]), nil, nil)
	return a.report(err, map[string]string{"removed": args[0]}, "tenant %s no longer trusts %s\n", a.tenant, args[0])
}
