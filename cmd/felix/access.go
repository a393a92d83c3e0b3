package main

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"felix/broker/api"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// standardRoleList lists the built-in roles for help texts and error messages.
const standardRoleList = "admin, developer, publisher, subscriber, viewer, operator"

func (a *app) accessCommand() *cobra.Command {
	cmd := parentCommand("access", "Manage permissions",
		a.grantOrRevokeCommand("grant", "Grant a role or an action to a subject", addGrant, "%s has %s\n"),
		a.grantOrRevokeCommand("revoke", "Revoke a role or an action; takes effect within a second",
			removeGrant, "%s no longer has %s\n"),
		listCommand("List the tenant's permissions", a.listPermissions), a.accessWhyCommand(),
		a.denylistCommand("deny", "Deny a principal or group all access; * instead revokes all tokens that felix issued",
			rest.AddToDenylist),
		a.denylistCommand("undeny", "Remove a principal or group from the denylist", rest.RemoveFromDenylist))
	cmd.Long = "Manage the permissions of a tenant.\n\n" +
		"SUBJECT is the name of an API key or user, a principal as shown by felix whoami, group:ISSUER#NAME,\n" +
		"user:NAME, cert:SAN or role:NAME.\n\n" +
		"PERMISSION is a standard role (" + standardRoleList + "),\n" +
		"a custom role (role:NAME), or an action such as stream.publish, cache.write, group.consume or\n" +
		"cluster.manage."
	return cmd
}

// idpPrincipalPattern matches the principal ID of a user from an identity provider.
var idpPrincipalPattern = regexp.MustCompile(`^[0-9a-f]{64}$`)

// resolveSubject converts a command-line argument to an RBAC subject. A bare name refers to the API key or the user
// that has it, and is an error if both have it. If the caller may not list them, it refers to a key. If there is
// neither, isUnknown is set.
func (a *app) resolveSubject(cmd *cobra.Command, arg string) (subject string, isUnknown bool, err error) {
	if arg == "*" || strings.Contains(arg, ":") || idpPrincipalPattern.MatchString(arg) {
		return arg, false, nil
	}
	key, user := "key:"+arg, rbac.UserSubjectPrefix+arg
	keys, keysErr := a.listAdmin(cmd, rest.ListKeys.At(a.tenant))
	users, usersErr := a.listAdmin(cmd, rest.ListUsers.At(a.tenant))
	for _, err := range []error{keysErr, usersErr} {
		rejection, ok := errors.AsType[*api.Error](err)
		if err != nil && (!ok || rejection.Status != http.StatusForbidden && rejection.Status != http.StatusNotFound) {
			return "", false, err
		}
	}
	isKey := slices.ContainsFunc(keys, func(k api.Key) bool { return k.Principal == key })
	isUser := slices.ContainsFunc(users, func(u api.User) bool { return u.Principal == user })
	switch {
	case isKey && isUser:
		return "", false, usageError(cmd, fmt.Sprintf("%q is both a key and a user; write %s or %s", arg, key, user))
	case isUser:
		return user, false, nil
	}
	return key, !isKey && keysErr == nil, nil
}

// unknownSubjectError returns the error for a bare name that resolveSubject has not found.
func (a *app) unknownSubjectError(summary, name string) error {
	return &userError{
		exitNotFound, summary, fmt.Sprintf("tenant %s has no key:%s and no user:%[2]s", a.tenant, name),
		"`felix key ls` or `felix user ls`",
	}
}

// permissionScopeFlags holds the flags that restrict a permission to a single object.
type permissionScopeFlags struct{ stream, cache, transaction, object string }

func (o *permissionScopeFlags) addFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&o.stream, "stream", "", "restrict the permission to this stream")
	cmd.Flags().StringVar(&o.cache, "cache", "", "restrict the permission to this cache, or to CACHE/KEY or CACHE/PREFIX*")
	cmd.Flags().StringVar(&o.transaction, "transaction", "", "restrict the permission to this transactional ID, or to PREFIX*")
	cmd.Flags().StringVar(&o.object, "object", "", "restrict the permission to this object, such as namespace:TENANT/NAME")
	cmd.MarkFlagsMutuallyExclusive("stream", "cache", "transaction", "object")
}

// rbacObjectName returns the RBAC object name of an object in the current namespace.
func (a *app) rbacObjectName(kind, name string) string {
	return kind + ":" + a.tenant + "/" + a.namespace + "/" + name
}

// A grant is an RBAC rule or role assignment to add or remove.
type grant struct {
	description string // for the user
	requestBody any    // an rbac.Rule or an rbac.RoleBinding
}

// resolveGrants returns the RBAC rules or the role assignment that give a permission to subject.
// The permission is the name of a role or of an action. If the flags restrict a standard role to
// one object, the result has a rule for each of the role's actions that applies to that object.
func (a *app) resolveGrants(cmd *cobra.Command, subject, permission string, o *permissionScopeFlags) (list []grant, err error) {
	object := o.object
	switch {
	case o.stream != "":
		object = a.rbacObjectName("stream", o.stream)
	case o.cache != "":
		object = a.rbacObjectName("cache", o.cache)
	case o.transaction != "":
		object = a.rbacObjectName("transaction", o.transaction)
	case object == "" && cmd.Flags().Changed("namespace"):
		object = "namespace:" + a.tenant + "/" + a.namespace
	}
	name, isCustomRole := strings.CutPrefix(permission, "role:")
	permissions := rbac.StandardRole("role:"+name, a.tenant)
	switch {
	case !isCustomRole && strings.Contains(permission, "."):
		if strings.HasPrefix(permission, "node.") || strings.HasPrefix(permission, "cluster.") {
			object = cmp.Or(object, "cluster:*")
		}
		object, permissions = cmp.Or(object, "tenant:"+a.tenant), []rbac.Permission{rbac.Permission(permission)}
	case permissions == nil && (!isCustomRole || object != ""):
		return nil, usageError(cmd, fmt.Sprintf("%q is neither an action nor a standard role (%s); "+
			"a custom role is written role:NAME and cannot be restricted to an object", permission, standardRoleList))
	case object == "":
		return []grant{{"role:" + name, rbac.RoleBinding{User: subject, Role: "role:" + name}}}, nil
	case name == "admin" || name == "operator":
		return nil, usageError(cmd, "role "+name+" cannot be restricted to an object; "+
			"grant actions such as ns.manage or stream.manage instead")
	}
	for _, p := range permissions {
		action, _, _ := strings.Cut(string(p), ":")
		_, _, err = rbac.ParsePermission(rbac.Permission(action + ":" + object))
		if err == nil {
			rule := rbac.Rule{Subject: subject, Object: object, Action: action}
			list = append(list, grant{action + " on " + object, rule})
		}
	}
	if len(list) == 0 {
		return nil, usageError(cmd, err.Error())
	}
	return list, nil
}

// applyGrants adds or removes each grant. It stops at the first error.
func (a *app) applyGrants(cmd *cobra.Command, change grantChange, list []grant) error {
	for _, g := range list {
		target := rest.Target{Route: change.ofBinding, Names: []string{a.tenant}}
		if _, isRule := g.requestBody.(rbac.Rule); isRule {
			target.Route = change.ofRule
		}
		if _, err := a.newAdminClient(cmd, writeAccess).send(cmd.Context(), target, g.requestBody, nil); err != nil {
			return err
		}
	}
	return nil
}

// A grantChange has the routes that add or remove the two kinds of grants.
type grantChange struct{ ofRule, ofBinding *rest.Route }

var (
	addGrant    = grantChange{rest.AddRule.Route, rest.AddRoleBinding.Route}
	removeGrant = grantChange{rest.RemoveRule.Route, rest.RemoveRoleBinding.Route}
)

// grantOrRevokeCommand returns `felix access grant` or `felix access revoke`. successFormat formats
// the success message from the subject and the permissions.
func (a *app) grantOrRevokeCommand(name, short string, change grantChange, successFormat string) *cobra.Command {
	var on permissionScopeFlags
	cmd := simpleCommand(name+" SUBJECT PERMISSION", short, 2, func(cmd *cobra.Command, args []string) error {
		who, isUnknown, err := a.resolveSubject(cmd, args[0])
		if err != nil {
			return err
		}
		list, err := a.resolveGrants(cmd, who, args[1], &on)
		if err == nil {
			err = a.checkCallerNotLockedOut(cmd)
		}
		if err != nil {
			return err
		}
		if isUnknown && change == addGrant {
			return a.unknownSubjectError("nothing was granted", args[0])
		}
		var texts []string
		var bodies []any
		for _, r := range list {
			texts = append(texts, r.description)
			bodies = append(bodies, r.requestBody)
		}
		err = a.applyGrants(cmd, change, list)
		return a.printUnlessError(err, bodies, successFormat, who, strings.Join(texts, " and "))
	})
	cmd.Example = strings.ReplaceAll("  felix access % shop publisher --stream orders\n"+
		"  felix access % 'group:https://id.example.org#payments' developer --namespace payments\n"+
		"  felix access % shop transaction.write --transaction 'shop-*'\n"+
		"  felix access % web cache.write --cache 'sessions/eu-*'", "%", name)
	on.addFlags(cmd)
	return cmd
}

// denylistCommand returns the deny or the undeny command.
func (a *app) denylistCommand[R any](
	name, short string, operation rest.Operation[api.DenylistEntry, R],
) *cobra.Command {
	return simpleCommand(name+" SUBJECT", short, 1, func(cmd *cobra.Command, args []string) error {
		who, _, err := a.resolveSubject(cmd, args[0])
		if err != nil {
			return err
		}
		body := api.DenylistEntry{PrincipalID: who}
		_, err = a.callAdmin(cmd, operation.At(a.tenant), body)
		return a.printUnlessError(err, body,
			"%sied %s in tenant %s\n", strings.TrimSuffix(name, "y"), body.PrincipalID, a.tenant)
	})
}

func (a *app) listPermissions(cmd *cobra.Command, _ []string) error {
	rules, err := a.listAdmin(cmd, rest.ListRules.At(a.tenant))
	if err != nil {
		return err
	}
	groupings, err := a.listAdmin(cmd, rest.ListRoleBindings.At(a.tenant))
	if err != nil {
		return err
	}
	denied, err := a.listAdmin(cmd, rest.ListDenylist.At(a.tenant))
	// A caller with restricted permissions may not read the denylist, but still sees the rules.
	if r, ok := err.(*api.Error); err != nil && (!ok || r.Status != http.StatusForbidden) {
		return err
	}
	for _, g := range groupings {
		rules = append(rules, rbac.Rule{Subject: g.User, Action: g.Role})
	}
	for _, b := range denied {
		if b.PrincipalID != "*" {
			rules = append(rules, rbac.Rule{Subject: b.PrincipalID, Action: "denied"})
		}
	}
	slices.SortStableFunc(rules, func(x, y rbac.Rule) int { return cmp.Compare(x.Subject, y.Subject) })
	return printSanitizedList(a, cmd, rules,
		"No rules are visible to you. To add a rule, see `felix access grant --help`",
		"SUBJECT PERMISSION OBJECT",
		func(r rbac.Rule) []string { return []string{r.Subject, r.Action, r.Object} })
}

// actionAliases maps the short action names that `felix access why` accepts to full names.
var actionAliases = map[string]string{
	"publish": "stream.publish", "subscribe": "stream.subscribe", "consume": "group.consume", "manage": "stream.manage",
	"read": "cache.read", "write": "cache.write",
}

// transactionObjectPattern tells an object from a transactional ID, which may also contain a colon.
var transactionObjectPattern = regexp.MustCompile(`^(transaction|namespace|tenant):`)

func (a *app) accessWhyCommand() *cobra.Command {
	var groups []string
	cmd := simpleCommand("why SUBJECT ACTION NAME", "Explain why an action is allowed or denied", 3,
		func(cmd *cobra.Command, args []string) error {
			who, _, err := a.resolveSubject(cmd, args[0])
			if err != nil {
				return err
			}
			action, object := cmp.Or(actionAliases[args[1]], args[1]), args[2]
			switch kind, _, _ := strings.Cut(strings.TrimPrefix(action, rbac.KafkaActionPrefix), "."); {
			case kind == "transaction" && !transactionObjectPattern.MatchString(object):
				object = a.rbacObjectName(kind, object)
			case strings.Contains(strings.Split(object, "/")[0], ":"):
			case strings.HasPrefix(action, "kafka.group."):
				object = a.rbacObjectName("kafka-group", object)
			case kind == "cache" || kind == "topic" || kind == "group" && strings.Contains(object, "/"):
				object = a.rbacObjectName(kind, object)
			default:
				object = a.rbacObjectName("stream", object)
			}
			query := url.Values{"subject": append([]string{who}, groups...), "action": {action}, "object": {object}}
			v, err := a.callAdmin(cmd, rest.ExplainAccess.At(a.tenant).With(query), nil)
			text := fmt.Sprintf("no: no rule grants %s %s on %s\nto grant it: `felix access grant %s %[2]s --object %[5]s`",
				who, action, object, shellQuote(who), shellQuote(object))
			switch {
			case v.Allowed && v.KafkaOnly:
				text = fmt.Sprintf("yes, with Kafka clients only: %s has %s on %s",
					v.Rule.Subject, v.Rule.Action, v.Rule.Object)
			case v.Allowed:
				text = fmt.Sprintf("yes: %s has %s on %s", v.Rule.Subject, v.Rule.Action, v.Rule.Object)
			case v.UnknownKey:
				text = fmt.Sprintf("no: tenant %s has no %s\nto list its keys: `felix key ls`", a.tenant, who)
			case v.NoPassword:
				text = fmt.Sprintf("no: %s has no password in tenant %s\nto set one: `felix user set %s`",
					who, a.tenant, shellQuote(strings.TrimPrefix(who, rbac.UserSubjectPrefix)))
			case v.DeniedSubject != "":
				text = fmt.Sprintf("no: %s is denied\nto undo: `felix access undeny %s`",
					v.DeniedSubject, shellQuote(v.DeniedSubject))
			case v.LocallyDeniedSubject != "":
				text = fmt.Sprintf("no: %s is denied on this broker\nto undo: `felix cluster deny --remove %s`",
					v.LocallyDeniedSubject, shellQuote(v.LocallyDeniedSubject))
			case !v.KeyExpiredAt.IsZero():
				text = fmt.Sprintf("no: %s expired at %s\nto renew it: `felix key rotate %s`",
					who, v.KeyExpiredAt.Format(time.RFC3339), shellQuote(strings.TrimPrefix(who, "key:")))
			}
			return a.printUnlessError(err, v, "%s\n", a.addGlobalFlagsToHint(cmd, text))
		})
	cmd.Example = "  felix access why shop publish orders\n  felix access why web write sessions/eu-7\n" +
		"  felix access why shop consume orders/billing\n  felix access why ann node.view 'cluster:*'"
	cmd.Flags().StringArrayVar(&groups, "group", nil, "identity provider group that SUBJECT belongs to, as group:ISSUER#NAME")
	return cmd
}
