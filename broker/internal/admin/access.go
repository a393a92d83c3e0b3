package admin

import (
	"net/http"
	"strings"
	"time"

	"felix/broker/api"
	"felix/broker/internal/catalog"
	"felix/broker/rbac"
)

// registerAccessRoutes registers a tenant's routes for rules, keys, tokens and identity providers.
// The argument is the path pattern of a tenant, with a leading space.
func (s *Server) registerAccessRoutes(tenant string) {
	rules, groupings := ruleChangeHandler(s, newRuleChange), ruleChangeHandler(s, newRoleBindingChange)
	s.registerRoute("GET"+tenant+"/rbac/policies", rbacListHandler(s, ruleCursor, visibleRules))
	s.registerRoute("POST"+tenant+"/rbac/policies", rules)
	s.registerRoute("DELETE"+tenant+"/rbac/policies", rules)
	s.registerRoute("GET"+tenant+"/rbac/groupings", rbacListHandler(s, roleBindingCursor, visibleRoleBindings))
	s.registerRoute("POST"+tenant+"/rbac/groupings", groupings)
	s.registerRoute("DELETE"+tenant+"/rbac/groupings", groupings)
	s.registerRoute("GET"+tenant+"/rbac/why", s.explainAccess)
	s.registerRoute("GET"+tenant+"/keys", rbacListHandler(s, func(k api.Key) string { return k.Name }, keysOf))
	s.registerRoute("POST"+tenant+"/keys", s.createKey)
	s.registerRoute("DELETE"+tenant+"/keys/{key}", s.deleteKey)
	s.registerRoute("GET"+tenant+"/users", rbacListHandler(s, func(u api.User) string { return u.Name }, usersOf))
	s.registerRoute("POST"+tenant+"/users", s.setUser)
	s.registerRoute("DELETE"+tenant+"/users/{user}", s.deleteUser)
	s.registerRoute("GET"+tenant+"/identity-quotas",
		rbacListHandler(s, func(q api.IdentityQuota) string { return q.Principal }, identityQuotasOf))
	s.registerRoute("POST"+tenant+"/identity-quotas", s.setIdentityQuota)
	s.registerRoute("GET"+tenant+"/denylist",
		rbacListHandler(s, func(e api.DenylistEntry) string { return e.PrincipalID }, denylistOf))
	s.registerRoute("DELETE"+tenant+"/denylist", s.changeDenylist)
	s.registerRoute("POST"+tenant+"/refresh-tokens/revoke", s.changeDenylist)
	s.registerRoute("GET"+tenant+"/idp-issuers", rbacListHandler(s, func(i rbac.Issuer) string { return i.URL }, issuersOf))
	s.registerRoute("POST"+tenant+"/idp-issuers", s.createIssuer)
	s.registerRoute("DELETE"+tenant+"/idp-issuers/{issuer}", s.deleteIssuer)
	s.registerRoute("POST"+tenant+"/idp-issuers/{issuer}/test", s.testIssuer)
	s.registerRoute("POST"+tenant+"/token/exchange", tokenHandler(s, s.exchangeToken))
	s.registerRoute("POST"+tenant+"/token/refresh", tokenHandler(s, s.refreshToken))
	s.registerRoute("GET"+tenant+"/audit", s.listAudit)
	s.registerRoute("GET"+tenant+"/.well-known/jwks.json", s.getJWKS)
	s.registerRoute("GET"+tenant+"/signing-keys",
		rbacListHandler(s, func(k api.SigningKey) string { return k.KID }, s.signingKeysOf))
	s.registerRoute("POST"+tenant+"/signing-keys", s.createSigningKey)
	s.registerRoute("POST"+tenant+"/signing-keys/{kid}/activate", s.activateOrDeleteSigningKey)
	s.registerRoute("DELETE"+tenant+"/signing-keys/{kid}", s.activateOrDeleteSigningKey)
}

// applyRBACChange applies c to the tenant in the request path, with the caller's permissions. It
// returns the new revision, or 0 if the change had no effect.
func (s *Server) applyRBACChange(r *http.Request, c rbac.Change) (revision uint64, err error) {
	if s.endsAnonymousAccess(r, &c) {
		return s.createFirstIdentity(r, c)
	}
	return s.config.Catalog.Access.Change(r.Context(), callerOf(r).Identity, r.PathValue("tenant"), c)
}

// ruleChangeHandler returns a handler that adds (POST) or removes (DELETE) the rule or role binding
// in the request body.
func ruleChangeHandler[T any](s *Server, change func(*T) rbac.Change) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		body := new(T)
		if !readBody(w, r, body) {
			return
		}
		c := change(body)
		c.Remove = r.Method == http.MethodDelete
		revision, err := s.applyRBACChange(r, c)
		if c.Remove {
			writeNoContent(w, err)
		} else {
			writeCreated(w, revision > 0, body, err)
		}
	}
}

func newRuleChange(r *rbac.Rule) rbac.Change               { return rbac.Change{Rule: r} }
func newRoleBindingChange(g *rbac.RoleBinding) rbac.Change { return rbac.Change{RoleBinding: g} }

// rbacListHandler returns a handler that serves a paginated list from a tenant's access control
// state, such as its rules or API keys. The function read returns all items, which must be sorted
// by the key that the name function returns.
func rbacListHandler[T any](s *Server, name func(T) string, read func(*rbac.Tenant, *rbac.Grants) []T) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		writeList(w, r, func(p catalog.Page) (page []T, next string, err error) {
			if _, err := s.config.Catalog.Tenant(r.PathValue("tenant")); err != nil {
				return nil, "", err
			}
			t := s.config.Catalog.Access.Tenant(r.PathValue("tenant"))
			page, next = catalog.Paginate(read(t, callerOf(r).grants), p, name)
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
func (s *Server) explainAccess(w http.ResponseWriter, r *http.Request) {
	subjects := r.URL.Query()["subject"]
	action, object := r.FormValue("action"), r.FormValue("object")
	parsedAction, parsedObject, err := rbac.ParsePermission(rbac.Permission(action + ":" + object))
	if err != nil || len(subjects) == 0 {
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, "give subject, action and object, as in "+
			"?subject=key:ci&action=stream.publish&object=stream:t1/default/orders"+errorSuffix(err))
		return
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
	writeJSON(w, http.StatusOK, v)
}

// errorSuffix formats err for appending to a message. It returns "" if err is nil.
func errorSuffix(err error) string {
	if err == nil {
		return ""
	}
	return ": " + err.Error()
}

func (s *Server) whoami(w http.ResponseWriter, r *http.Request) {
	caller := callerOf(r)
	writeJSON(w, http.StatusOK, s.callerJSON(caller.Identity, caller.expires))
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
