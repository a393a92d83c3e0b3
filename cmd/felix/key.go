package main

import (
	"errors"
	"fmt"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
)

func (a *app) keyCommand() *cobra.Command {
	return parentCommand("key", "Manage API keys", a.keyCreateCommand(),
		listCommand("List the keys of the tenant", a.listKeys),
		a.keyRotateCommand(),
		simpleCommand("rm NAME", "Remove a key and its permissions; its clients lose access immediately", 1, a.removeKey))
}

// apiKeyOptions holds the flags that `key create` and `key rotate` share.
type apiKeyOptions struct {
	outputFile string
	validDays  uint16
}

func (o *apiKeyOptions) addFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&o.outputFile, "out", "", "write the key to this file, readable only by you (default: standard output)")
	cmd.Flags().Uint16Var(&o.validDays, "days", 90, "days until the key expires; 0 means never")
}

// issueAPIKey requests a new key secret from the broker, and prints it or writes it to a file. The
// secret cannot be retrieved later. afterIssue is called before the secret is output; if it fails,
// the secret is discarded.
func (a *app) issueAPIKey(cmd *cobra.Command, o *apiKeyOptions, body api.KeyRequest, afterIssue func() error) error {
	var key api.Key
	body.ExpiresInSeconds = new(int64(o.validDays) * 24 * 3600)
	issue := func() (secret []byte, err error) {
		key, err = a.callAdmin(cmd, rest.CreateKey.At(a.tenant), body)
		if err != nil {
			return nil, err
		}
		if !key.OldSecretExpiresAt.IsZero() {
			fmt.Fprintf(a.stderr, "felix: the old secret is accepted until %s\n", formatExpiry(key.OldSecretExpiresAt))
		}
		return []byte(key.Key), afterIssue()
	}
	if o.outputFile == "" {
		_, err := issue()
		return a.printUnlessError(err, key, "%s\n", key.Key)
	}
	if info, err := os.Lstat(o.outputFile); err == nil && !info.Mode().IsRegular() {
		return usageError(cmd, fmt.Sprintf("--out %q is not a regular file", o.outputFile))
	}
	if old, _ := os.ReadFile(o.outputFile); len(old) > 0 {
		if tenant, name, _, _ := rbac.ParseKey(strings.TrimSpace(string(old))); tenant != a.tenant || name != body.Name {
			return usageError(cmd,
				fmt.Sprintf("--out %q exists and does not contain this key; choose another file", o.outputFile))
		}
	}
	err := writeSecretFile(o.outputFile, issue)
	key.Key = ""
	return a.printUnlessError(err, key, "%s of tenant %s is in %s; it expires: %s\n",
		key.Principal, a.tenant, o.outputFile, formatExpiry(key.ExpiresAt))
}

func (a *app) keyCreateCommand() *cobra.Command {
	var o apiKeyOptions
	var on permissionScopeFlags
	var roles []string
	cmd := simpleCommand("create NAME", "Create an API key; the first key turns on authentication for all clients", 1,
		func(cmd *cobra.Command, args []string) error {
			var all []grant
			for _, role := range roles {
				more, err := a.resolveGrants(cmd, "key:"+args[0], role, &on)
				if err != nil {
					return err
				}
				all = append(all, more...)
			}
			if len(roles) == 0 && on != (permissionScopeFlags{}) {
				return usageError(cmd, "--stream, --cache, --transaction and --object require --role")
			}
			if err := a.checkCallerNotLockedOut(cmd); err != nil {
				return err
			}
			return a.issueAPIKey(cmd, &o, api.KeyRequest{Name: args[0]}, func() error {
				if err := a.applyGrants(cmd, addGrant, all); err != nil {
					_, removeErr := a.callAdmin(cmd, rest.DeleteKey.At(a.tenant, args[0]), nil)
					return errors.Join(err, removeErr)
				}
				return nil
			})
		})
	cmd.Example = "  felix key create shop --role publisher --stream orders --out shop.key\n" +
		"  felix key create ann --role admin,operator --out ann.key"
	cmd.Flags().StringSliceVar(&roles, "role", nil, "roles or actions to grant, as in felix access grant: "+standardRoleList)
	o.addFlags(cmd)
	on.addFlags(cmd)
	return cmd
}

// checkCallerNotLockedOut returns an error if the caller is anonymous. Creating the first identity
// turns on authentication, which would lock such a caller out of the next request.
func (a *app) checkCallerNotLockedOut(cmd *cobra.Command) error {
	admin := a.newAdminClient(cmd, writeAccess) // The change must go to the same broker.
	who, err := admin.call(cmd.Context(), rest.WhoAmI.At().With(url.Values{"tenant": {a.tenant}}), nil)
	if err != nil || who.Principal != "" {
		return err
	}
	return &userError{
		exitUsage, "nothing was changed",
		"authentication is off, and adding the first identity would turn it on and lock you out",
		"run the command on the broker's machine with `--admin DATA/admin.sock`, where DATA is its data directory",
	}
}

func (a *app) keyRotateCommand() *cobra.Command {
	var o apiKeyOptions
	var overlap time.Duration
	cmd := simpleCommand("rotate NAME", "Replace a key's secret and keep its permissions", 1,
		func(cmd *cobra.Command, args []string) error {
			body := api.KeyRequest{Name: args[0], OldSecretExpiresInSeconds: new(int64(overlap.Seconds()))}
			return a.issueAPIKey(cmd, &o, body, func() error { return nil })
		})
	cmd.Flags().DurationVar(&overlap, "overlap", time.Hour,
		"how long the old secret is still accepted; 0 revokes it immediately")
	o.addFlags(cmd)
	return cmd
}

func (a *app) removeKey(cmd *cobra.Command, args []string) error {
	_, err := a.callAdmin(cmd, rest.DeleteKey.At(a.tenant, args[0]), nil)
	return a.printUnlessError(err, map[string]string{"removed": args[0]}, "removed key %s of tenant %s\n", args[0], a.tenant)
}

func (a *app) listKeys(cmd *cobra.Command, _ []string) error {
	keys, err := a.listAdmin(cmd, rest.ListKeys.At(a.tenant))
	if err != nil {
		return err
	}
	return printSanitizedList(a, cmd, keys,
		"No keys in tenant "+a.tenant+". Create one: `felix key create shop --role publisher`",
		"NAME PRINCIPAL EXPIRES", func(k api.Key) []string { return []string{k.Name, k.Principal, formatExpiry(k.ExpiresAt)} })
}
