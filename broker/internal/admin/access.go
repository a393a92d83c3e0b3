package admin

import (
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/admin/web"
	"felix/broker/internal/catalog"
	"felix/broker/rbac"
	"felix/broker/rest"
)

// applyRBACChange applies c to the tenant in the request path, with the caller's permissions. It
// returns the new revision, or 0 if the change had no effect.
func (s *Server) applyRBACChange(r *web.Request, c rbac.Change) (revision uint64, err error) {
	if s.endsAnonymousAccess(r, &c) {
		return s.createFirstIdentity(r, c)
	}
	return s.config.Catalog.Access.Change(r.Context(), r.Caller.Identity, r.PathValue("tenant"), c)
}

// removeAccess applies the removal that c describes.
func (s *Server) removeAccess(r *web.Request, c rbac.Change) error {
	c.Remove = true
	_, err := s.applyRBACChange(r, c)
	return err
}

func (s *Server) addRule(r *web.Request, rule rbac.Rule) (rbac.Rule, error) {
	revision, err := s.applyRBACChange(r, rbac.Change{Rule: &rule})
	r.SetCreated(revision > 0)
	return rule, err
}

func (s *Server) removeRule(r *web.Request, rule rbac.Rule) (rest.None, error) {
	return nil, s.removeAccess(r, rbac.Change{Rule: &rule})
}

func (s *Server) addRoleBinding(r *web.Request, binding rbac.RoleBinding) (rbac.RoleBinding, error) {
	revision, err := s.applyRBACChange(r, rbac.Change{RoleBinding: &binding})
	r.SetCreated(revision > 0)
	return binding, err
}

func (s *Server) removeRoleBinding(r *web.Request, binding rbac.RoleBinding) (rest.None, error) {
	return nil, s.removeAccess(r, rbac.Change{RoleBinding: &binding})
}

// accessListHandler returns a handler that serves a paginated list from a tenant's access control
// state, such as its rules or API keys. The function read returns all items, which must be sorted
// by the key that the name function returns.
func (s *Server) accessListHandler[T any](
	name func(T) string, read func(*rbac.Tenant, *rbac.Grants) []T,
) web.Handler[rest.None, api.List[T]] {
	return func(r *web.Request, _ rest.None) (api.List[T], error) {
		return web.ListPage(r, func(p catalog.Page) (page []T, next string, err error) {
			if _, err := s.config.Catalog.Tenant(r.PathValue("tenant")); err != nil {
				return nil, "", err
			}
			t := s.config.Catalog.Access.Tenant(r.PathValue("tenant"))
			page, next = catalog.Paginate(read(t, r.Caller.Grants), p, name)
			return page, next, nil
		}, func(item T) T { return item })
	}
}

// ruleCursor and roleBindingCursor return the sort key of a list item. A newline sorts before every
// character that a subject may contain, so the keys sort by subject first.
func ruleCursor(r rbac.Rule) string               { return r.Subject + "\n" + r.Action + ":" + r.Object }
func roleBindingCursor(g rbac.RoleBinding) string { return g.User + "\n" + g.Role }

func visibleRules(t *rbac.Tenant, g *rbac.Grants) []rbac.Rule {
	rules, _ := t.VisibleRules(g)
	return rules
}

func visibleRoleBindings(t *rbac.Tenant, g *rbac.Grants) []rbac.RoleBinding {
	_, groupings := t.VisibleRules(g)
	return groupings
}

// explainAccess explains whether a principal may perform an action on an object. The first subject
// parameter is the principal, and any further subject parameters are its groups.
func (s *Server) explainAccess(r *web.Request, _ rest.None) (api.AccessCheck, error) {
	subjects := r.URL.Query()["subject"]
	action, object := r.FormValue("action"), r.FormValue("object")
	parsedAction, parsedObject, err := rbac.ParsePermission(rbac.Permission(action + ":" + object))
	if err != nil || len(subjects) == 0 {
		return api.AccessCheck{}, web.Invalidf("give subject, action and object, as in "+
			"?subject=key:ci&action=stream.publish&object=stream:t1/default/orders%s", errorSuffix(err))
	}
	var v api.AccessCheck
	tenant := r.PathValue("tenant")
	t := s.config.Catalog.Access.Tenant(tenant)
	identity := rbac.Identity{Principal: subjects[0], Groups: subjects[1:]}
	v.Rule, v.Allowed, v.KafkaOnly = t.Explain(identity, parsedAction, parsedObject)
	for _, subject := range subjects {
		if _, denied := t.Denylist[subject]; denied {
			v.DeniedSubject, v.Allowed = subject, false
		}
	}
	v.UnknownKey = t.IsUnknownKey(subjects[0])
	if name, isUser := strings.CutPrefix(subjects[0], rbac.UserSubjectPrefix); isUser {
		v.NoPassword = len(t.Users[name].Mechanisms()) == 0
	}
	expiry := t.KeyExpiry(subjects[0])
	if expiry != 0 && expiry <= s.config.Now().Unix() {
		v.KeyExpiredAt = unixTimeOrZero(expiry)
	}
	for _, subject := range subjects {
		if s.config.Cluster != nil && s.config.Cluster.IsDenied(tenant, subject) {
			v.LocallyDeniedSubject = subject
		}
	}
	if v.UnknownKey || v.NoPassword || !v.KeyExpiredAt.IsZero() || v.LocallyDeniedSubject != "" {
		v.Allowed = false
	}
	if !v.Allowed {
		v.Rule = rbac.Rule{Subject: subjects[0], Object: object, Action: action}
	}
	return v, nil
}

// errorSuffix formats err for appending to a message. It returns "" if err is nil.
func errorSuffix(err error) string {
	if err == nil {
		return ""
	}
	return ": " + err.Error()
}

func (s *Server) whoami(r *web.Request, _ rest.None) (api.Caller, error) {
	caller := r.Caller
	return *s.callerJSON(caller.Identity, caller.Expires), nil
}

func (s *Server) callerJSON(caller rbac.Identity, expires time.Time) *api.Caller {
	response := &api.Caller{
		TenantID: caller.Tenant, Principal: caller.Principal, Groups: caller.Groups,
		AuthenticatedBy: caller.AuthenticatedBy, ExpiresAt: expires,
		LimitedTo: caller.Scope, Rules: []rbac.Rule{},
	}
	response.Rules = append(response.Rules, s.config.Catalog.Access.Tenant(caller.Tenant).EffectiveRules(caller)...)
	return response
}
