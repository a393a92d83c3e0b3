package main

import (
	"cmp"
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
)

const standardRoles = "admin, developer, publisher, subscriber, viewer, operator"

func (a *app) accessCommand() *cobra.Command {
	cmd := group("access", "Say who may do what",
		a.rightCommand("grant", "Give somebody a role or an action", http.MethodPost, "%s has %s\n"),
		a.rightCommand("revoke", "Take back what was granted; it is gone within a second",
			http.MethodDelete, "%s no longer has %s\n"),
		listVerb("List who has what in the tenant", a.listAccess), a.whyCommand(),
		a.barCommand("deny", "Add a principal to the denylist; * revokes all felix tokens and logins",
			http.MethodPost, "/refresh-tokens/revoke"),
		a.barCommand("undeny", "Remove a principal from the denylist", http.MethodDelete, "/denylist"))
	cmd.Long = "WHO is the name of an API key, a principal as felix whoami shows it, group:ISSUER#NAME, " +
		"cert:SAN or role:NAME.\n" +
		"WHAT is a role (" + standardRoles + ", or role:NAME of your own)\n" +
		"or an action such as stream.publish, cache.write, group.consume, cluster.manage."
	return cmd
}

var providersPrincipal = regexp.MustCompile(`^[0-9a-f]{64}$`)

// subjectOf takes a bare name for that of a key.
func subjectOf(who string) string {
	if who == "*" || strings.Contains(who, ":") || providersPrincipal.MatchString(who) {
		return who
	}
	return "key:" + who
}

// objectOptions are the flags that say what a right is about.
type objectOptions struct{ stream, cache, object string }

func (o *objectOptions) addFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&o.stream, "stream", "", "for this stream of the namespace alone")
	cmd.Flags().StringVar(&o.cache, "cache", "", "for this cache alone; CACHE/KEY or CACHE/PREFIX* for a part of it")
	cmd.Flags().StringVar(&o.object, "object", "", "for this object alone, such as namespace:TENANT/NAME")
	cmd.MarkFlagsMutuallyExclusive("stream", "cache", "object")
}

func (a *app) inNamespace(kind, name string) string {
	return kind + ":" + a.tenant + "/" + a.namespace + "/" + name
}

// A right is a rule or a grouping, with the path that takes it and its words for people.
type right struct {
	path, text string
	body       any
}

// rightsOf returns what stands for a role or an action. A standard role on one object is those of its rules that fit.
func (a *app) rightsOf(cmd *cobra.Command, subject, what string, o *objectOptions) (list []right, err error) {
	object := o.object
	switch {
	case o.stream != "":
		object = a.inNamespace("stream", o.stream)
	case o.cache != "":
		object = a.inNamespace("cache", o.cache)
	case object == "" && cmd.Flags().Changed("namespace"):
		object = "namespace:" + a.tenant + "/" + a.namespace
	}
	name, own := strings.CutPrefix(what, "role:")
	permissions := rbac.StandardRole("role:"+name, a.tenant)
	switch {
	case !own && strings.Contains(what, "."):
		if strings.HasPrefix(what, "node.") || strings.HasPrefix(what, "cluster.") {
			object = cmp.Or(object, "cluster:*")
		}
		object, permissions = cmp.Or(object, "tenant:"+a.tenant), []rbac.Permission{rbac.Permission(what)}
	case permissions == nil && (!own || object != ""):
		return nil, usage(cmd, fmt.Sprintf("%q is no action and none of the roles %s; a role of your own is role:NAME, "+
			"and is given whole", what, standardRoles))
	case object == "":
		return []right{{"/rbac/groupings", "role:" + name, rbac.Grouping{User: subject, Role: "role:" + name}}}, nil
	case name == "admin" || name == "operator":
		return nil, usage(cmd, "role "+name+" is given whole; for a part give actions, such as ns.manage or stream.manage")
	}
	for _, p := range permissions {
		action, _, _ := strings.Cut(string(p), ":")
		if _, _, err = rbac.Permission(action + ":" + object).Parse(); err == nil {
			rule := rbac.Rule{Subject: subject, Object: object, Action: action}
			list = append(list, right{"/rbac/policies", action + " on " + object, rule})
		}
	}
	if len(list) == 0 {
		return nil, usage(cmd, err.Error())
	}
	return list, nil
}

func (a *app) changeRights(cmd *cobra.Command, method string, list []right) error {
	for _, r := range list {
		if err := a.askAdmin(cmd, method, a.ofTenant(r.path), r.body, nil); err != nil {
			return err
		}
	}
	return nil
}

func (a *app) rightCommand(name, short, method, done string) *cobra.Command {
	var on objectOptions
	cmd := verb(name+" WHO WHAT", short, 2, func(cmd *cobra.Command, args []string) error {
		list, err := a.rightsOf(cmd, subjectOf(args[0]), args[1], &on)
		if err == nil {
			err = a.checkWayBack(cmd)
		}
		if err != nil {
			return err
		}
		if who := subjectOf(args[0]); who != args[0] && method == http.MethodPost {
			keys, err := askList[api.Key](a, cmd, "/keys") // who may not see them is not told
			if err == nil && !slices.ContainsFunc(keys, func(k api.Key) bool { return k.Principal == who }) {
				return &problem{exitNotFound, "nothing was granted", "tenant " + a.tenant + " has no " + who, "`felix key ls`"}
			}
		}
		var texts []string
		var bodies []any
		for _, r := range list {
			texts, bodies = append(texts, r.text), append(bodies, r.body)
		}
		return a.report(a.changeRights(cmd, method, list), bodies, done, subjectOf(args[0]), strings.Join(texts, " and "))
	})
	cmd.Example = strings.ReplaceAll("  felix access % shop publisher --stream orders\n"+
		"  felix access % 'group:https://id.example.org#payments' developer --namespace payments\n"+
		"  felix access % web cache.write --cache 'sessions/eu-*'", "%", name)
	on.addFlags(cmd)
	return cmd
}

func (a *app) barCommand(name, short, method, path string) *cobra.Command {
	return verb(name+" WHO", short, 1, func(cmd *cobra.Command, args []string) error {
		body := api.DenylistEntry{PrincipalID: subjectOf(args[0])}
		return a.report(a.askAdmin(cmd, method, a.ofTenant(path), body, nil), body,
			"%sied %s in tenant %s\n", strings.TrimSuffix(name, "y"), body.PrincipalID, a.tenant)
	})
}

func (a *app) listAccess(cmd *cobra.Command, _ []string) error {
	rules, err := askList[rbac.Rule](a, cmd, "/rbac/policies")
	if err != nil {
		return err
	}
	groupings, err := askList[rbac.Grouping](a, cmd, "/rbac/groupings")
	if err != nil {
		return err
	}
	barred, err := askList[api.DenylistEntry](a, cmd, "/denylist")
	if r, ok := err.(*api.Error); err != nil && (!ok || r.Status != http.StatusForbidden) { // who sees a part sees no bars
		return err
	}
	for _, g := range groupings {
		rules = append(rules, rbac.Rule{Subject: g.User, Action: g.Role})
	}
	for _, b := range barred {
		if b.PrincipalID != "*" {
			rules = append(rules, rbac.Rule{Subject: b.PrincipalID, Action: "denied"})
		}
	}
	slices.SortStableFunc(rules, func(x, y rbac.Rule) int { return cmp.Compare(x.Subject, y.Subject) })
	return printRows(a, cmd, rules, "No rules that you may see. Add one: `felix access grant --help`", "WHO HAS ON",
		func(r rbac.Rule) []string { return []string{r.Subject, r.Action, r.Object} })
}

// shortActions are the words that why takes for actions.
var shortActions = map[string]string{
	"publish": "stream.publish", "subscribe": "stream.subscribe", "consume": "group.consume", "manage": "stream.manage",
	"read": "cache.read", "write": "cache.write",
}

func (a *app) whyCommand() *cobra.Command {
	var groups []string
	cmd := verb("why WHO ACTION NAME", "Name the rule that allows something, or the command that would", 3,
		func(cmd *cobra.Command, args []string) error {
			who, action, object := subjectOf(args[0]), cmp.Or(shortActions[args[1]], args[1]), args[2]
			switch kind, _, _ := strings.Cut(action, "."); {
			case strings.Contains(strings.Split(object, "/")[0], ":"):
			case kind == "cache" || kind == "group" && strings.Contains(object, "/"):
				object = a.inNamespace(kind, object)
			default:
				object = a.inNamespace("stream", object)
			}
			var v api.AccessCheck
			query := url.Values{"subject": append([]string{who}, groups...), "action": {action}, "object": {object}}
			err := a.askAdmin(cmd, http.MethodGet, a.ofTenant("/rbac/why?"+query.Encode()), nil, &v)
			text := fmt.Sprintf("no: no rule gives %s %s on %s\nthis would: `felix access grant %s %[2]s --object %[5]s`",
				who, action, object, quoted(who), quoted(object))
			switch {
			case v.Allowed:
				text = fmt.Sprintf("yes: %s has %s on %s", v.Rule.Subject, v.Rule.Action, v.Rule.Object)
			case v.UnknownKey:
				text = fmt.Sprintf("no: tenant %s has no %s\nthis lists its keys: `felix key ls`", a.tenant, who)
			case v.Denied != "":
				text = fmt.Sprintf("no: %s is denied\nto undo: `felix access undeny %s`", v.Denied, quoted(v.Denied))
			case v.DeniedLocally != "":
				text = fmt.Sprintf("no: %s is denied on this broker\nto undo: `felix cluster deny --remove %s`",
					v.DeniedLocally, quoted(v.DeniedLocally))
			case !v.KeyExpiredAt.IsZero():
				text = fmt.Sprintf("no: %s expired at %s\nthis renews it: `felix key rotate %s`",
					who, v.KeyExpiredAt.Format(time.RFC3339), quoted(strings.TrimPrefix(who, "key:")))
			}
			return a.report(err, v, "%s\n", a.aimed(cmd, text))
		})
	cmd.Example = "  felix access why shop publish orders\n  felix access why web write sessions/eu-7\n" +
		"  felix access why ann node.view 'cluster:*'"
	cmd.Flags().StringArrayVar(&groups, "group", nil, "a group that WHO is in, as group:ISSUER#NAME")
	return cmd
}
