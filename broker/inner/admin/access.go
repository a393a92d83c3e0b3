package admin

import (
	"net/http"
	"time"

	"felix/broker/api"
	"felix/broker/inner/catalog"
	"felix/broker/rbac"
)

// registerAccessRoutes registers a tenant's routes for rules, keys, tokens and identity providers.
// The argument is the path pattern of a tenant, with a leading space.
func (s *Server) registerAccessRoutes(tenant string) {
	rules, groupings := ruleChangeHandler(s, changeRule), ruleChangeHandler(s, changeGrouping)
	s.handle("GET"+tenant+"/rbac/policies", accessListHandler(s, ruleCursor, rulesOf))
	s.handle("POST"+tenant+"/rbac/policies", rules)
	s.handle("DELETE"+tenant+"/rbac/policies", rules)
	s.handle("GET"+tenant+"/rbac/groupings", accessListHandler(s, groupingCursor, groupingsOf))
	s.handle("POST"+tenant+"/rbac/groupings", groupings)
	s.handle("DELETE"+tenant+"/rbac/groupings", groupings)
	s.handle("GET"+tenant+"/rbac/why", s.checkAccess)
	s.handle("GET"+tenant+"/keys", accessListHandler(s, func(k api.Key) string { return k.Name }, keysOf))
	s.handle("POST"+tenant+"/keys", s.createKey)
	s.handle("DELETE"+tenant+"/keys/{key}", s.deleteKey)
	s.handle("GET"+tenant+"/denylist",
		accessListHandler(s, func(e api.DenylistEntry) string { return e.PrincipalID }, denylistOf))
	s.handle("DELETE"+tenant+"/denylist", s.changeDenylist)
	s.handle("POST"+tenant+"/refresh-tokens/revoke", s.changeDenylist)
	s.handle("GET"+tenant+"/idp-issuers", accessListHandler(s, func(i rbac.Issuer) string { return i.URL }, issuersOf))
	s.handle("POST"+tenant+"/idp-issuers", s.createIssuer)
	s.handle("DELETE"+tenant+"/idp-issuers/{issuer}", s.deleteIssuer)
	s.handle("POST"+tenant+"/idp-issuers/{issuer}/test", s.testIssuer)
	s.handle("POST"+tenant+"/token/exchange", tokenHandler(s, s.exchangeToken))
	s.handle("POST"+tenant+"/token/refresh", tokenHandler(s, s.refreshToken))
	s.handle("GET"+tenant+"/audit", s.listAudit)
	s.handle("GET"+tenant+"/.well-known/jwks.json", s.getJWKS)
	s.handle("GET"+tenant+"/signing-keys",
		accessListHandler(s, func(k api.SigningKey) string { return k.KID }, s.signingKeysOf))
	s.handle("POST"+tenant+"/signing-keys", s.createSigningKey)
	s.handle("POST"+tenant+"/signing-keys/{kid}/activate", s.activateOrDeleteSigningKey)
	s.handle("DELETE"+tenant+"/signing-keys/{kid}", s.activateOrDeleteSigningKey)
}

// changeAccess applies c to the tenant in the request path, with the caller's permissions. It
// returns the new revision, or 0 if the change had no effect.
func (s *Server) changeAccess(r *http.Request, c rbac.Change) (revision uint64, err error) {
	return s.config.Catalog.ChangeAccess(r.Context(), callerOf(r).Identity, r.PathValue("tenant"), c)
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
		revision, err := s.changeAccess(r, c)
		if c.Remove {
			writeNoContent(w, err)
		} else {
			writeCreated(w, revision > 0, body, err)
		}
	}
}

func changeRule(r *rbac.Rule) rbac.Change         { return rbac.Change{Rule: r} }
func changeGrouping(g *rbac.Grouping) rbac.Change { return rbac.Change{Grouping: g} }

// accessListHandler returns a handler that lists part of a tenant's access configuration. The
// function read must return the items sorted by name.
func accessListHandler[T any](s *Server, name func(T) string, read func(*rbac.Tenant, *rbac.Grants) []T) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		writeList(w, r, func(p catalog.Page) (page []T, next string, err error) {
			if _, err := s.config.Catalog.Tenant(r.PathValue("tenant")); err != nil {
				return nil, "", err
			}
			s.config.Catalog.ViewAccess(r.PathValue("tenant"), func(t *rbac.Tenant) {
				page, next = catalog.Paginate(read(t, callerOf(r).grants), p, name)
			})
			return page, next, nil
		}, func(item T) T { return item })
	}
}

// ruleCursor and groupingCursor return the sort key of a list item. A newline sorts before every
// character that a subject may contain, so the keys sort by subject first.
func ruleCursor(r rbac.Rule) string         { return r.Subject + "\n" + r.Action + ":" + r.Object }
func groupingCursor(g rbac.Grouping) string { return g.User + "\n" + g.Role }

func rulesOf(t *rbac.Tenant, g *rbac.Grants) []rbac.Rule {
	rules, _ := t.VisibleRules(g)
	return rules
}

func groupingsOf(t *rbac.Tenant, g *rbac.Grants) []rbac.Grouping {
	_, groupings := t.VisibleRules(g)
	return groupings
}

// checkAccess explains whether a principal may perform an action on an object. The first subject
// parameter is the principal, and any further subject parameters are its groups.
func (s *Server) checkAccess(w http.ResponseWriter, r *http.Request) {
	subjects := r.URL.Query()["subject"]
	action, object := r.FormValue("action"), r.FormValue("object")
	parsedAction, parsedObject, err := rbac.Permission(action + ":" + object).Parse()
	if err != nil || len(subjects) == 0 {
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, "give subject, action and object, as in "+
			"?subject=key:ci&action=stream.publish&object=stream:t1/default/orders"+errorSuffix(err))
		return
	}
	var v api.AccessCheck
	tenant := r.PathValue("tenant")
	s.config.Catalog.ViewAccess(tenant, func(t *rbac.Tenant) {
		identity := rbac.Identity{Principal: subjects[0], Groups: subjects[1:]}
		v.Rule, v.Allowed = t.FindAllowingRule(identity, parsedAction, parsedObject)
		for _, subject := range subjects {
			if _, denied := t.Denylist[subject]; denied {
				v.Denied, v.Allowed = subject, false
			}
		}
		v.UnknownKey = t.IsUnknownKey(subjects[0])
		expiry := t.KeyExpiry(subjects[0])
		if expiry != 0 && expiry <= s.config.Now().Unix() {
			v.KeyExpiredAt = unixTimeOrZero(expiry)
		}
	})
	for _, subject := range subjects {
		if s.config.Cluster != nil && s.config.Cluster.IsDenied(tenant, subject) {
			v.DeniedLocally = subject
		}
	}
	if v.UnknownKey || !v.KeyExpiredAt.IsZero() || v.DeniedLocally != "" {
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
		TenantID: caller.Tenant, Principal: caller.Principal, Groups: caller.Groups, Via: caller.Via, ExpiresAt: expires,
		LimitedTo: caller.Scope, Rules: []rbac.Rule{},
	}
	s.config.Catalog.ViewAccess(caller.Tenant, func(t *rbac.Tenant) {
		response.Rules = append(response.Rules, t.EffectiveRules(caller)...)
	})
	return response
}
