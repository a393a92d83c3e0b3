package admin

import (
	"net/http"
	"time"

	"felix/broker/api"
	"felix/broker/inner/catalog"
	"felix/broker/rbac"
)

// routeAccess names what is served about who may do what in a tenant.
func (s *Server) routeAccess(tenant string) {
	rules, groupings := onRight(s, changeRule), onRight(s, changeGrouping)
	s.serve("GET"+tenant+"/rbac/policies", listOf(s, ruleName, rulesOf))
	s.serve("POST"+tenant+"/rbac/policies", rules)
	s.serve("DELETE"+tenant+"/rbac/policies", rules)
	s.serve("GET"+tenant+"/rbac/groupings", listOf(s, groupingName, groupingsOf))
	s.serve("POST"+tenant+"/rbac/groupings", groupings)
	s.serve("DELETE"+tenant+"/rbac/groupings", groupings)
	s.serve("GET"+tenant+"/rbac/why", s.why)
	s.serve("GET"+tenant+"/keys", listOf(s, func(k api.Key) string { return k.Name }, keysOf))
	s.serve("POST"+tenant+"/keys", s.createKey)
	s.serve("DELETE"+tenant+"/keys/{key}", s.deleteKey)
	s.serve("GET"+tenant+"/denylist", listOf(s, func(b api.DenylistEntry) string { return b.PrincipalID }, barredOf))
	s.serve("DELETE"+tenant+"/denylist", s.bar)
	s.serve("POST"+tenant+"/refresh-tokens/revoke", s.bar)
	s.serve("GET"+tenant+"/idp-issuers", listOf(s, func(i rbac.Issuer) string { return i.URL }, issuersOf))
	s.serve("POST"+tenant+"/idp-issuers", s.createIssuer)
	s.serve("DELETE"+tenant+"/idp-issuers/{issuer}", s.deleteIssuer)
	s.serve("POST"+tenant+"/idp-issuers/{issuer}/test", s.tryIssuer)
	s.serve("POST"+tenant+"/token/exchange", onTokens(s, s.exchange))
	s.serve("POST"+tenant+"/token/refresh", onTokens(s, s.refresh))
	s.serve("GET"+tenant+"/audit", s.listAudit)
	s.serve("GET"+tenant+"/.well-known/jwks.json", s.jwks)
	s.serve("GET"+tenant+"/signing-keys", listOf(s, func(k api.SigningKey) string { return k.KID }, s.signingKeysOf))
	s.serve("POST"+tenant+"/signing-keys", s.stageKey)
	s.serve("POST"+tenant+"/signing-keys/{kid}/activate", s.changeKey)
	s.serve("DELETE"+tenant+"/signing-keys/{kid}", s.changeKey)
}

// change has the catalog change who may do what in the tenant of the path, for whoever asks. The revision is 0 when all
// was so already.
func (s *Server) change(r *http.Request, c rbac.Change) (revision uint64, err error) {
	return s.config.Catalog.ChangeAccess(r.Context(), callerOf(r).Identity, r.PathValue("tenant"), c)
}

// onRight serves the POST and the DELETE of a rule or a grouping. Both name it in their body.
func onRight[T any](s *Server, change func(*T) rbac.Change) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		body := new(T)
		if !readBody(w, r, body) {
			return
		}
		c := change(body)
		c.Remove = r.Method == http.MethodDelete
		revision, err := s.change(r, c)
		if c.Remove {
			answerDeleted(w, err)
		} else {
			answerCreated(w, revision > 0, body, err)
		}
	}
}

func changeRule(r *rbac.Rule) rbac.Change         { return rbac.Change{Rule: r} }
func changeGrouping(g *rbac.Grouping) rbac.Change { return rbac.Change{Grouping: g} }

// listOf serves a list of something that a tenant has, which read returns sorted by name.
func listOf[T any](s *Server, name func(T) string, read func(*rbac.Tenant, *rbac.Grants) []T) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		answerList(w, r, func(p catalog.Page) (page []T, next string, err error) {
			if _, err := s.config.Catalog.Tenant(r.PathValue("tenant")); err != nil {
				return nil, "", err
			}
			s.config.Catalog.ViewAccess(r.PathValue("tenant"), func(t *rbac.Tenant) {
				page, next = catalog.Cut(read(t, callerOf(r).grants), p, name)
			})
			return page, next, nil
		}, func(one T) T { return one })
	}
}

// No subject has a newline, which is below all that they have: so names are in the order of their parts.
func ruleName(r rbac.Rule) string         { return r.Subject + "\n" + r.Action + ":" + r.Object }
func groupingName(g rbac.Grouping) string { return g.User + "\n" + g.Role }

func rulesOf(t *rbac.Tenant, g *rbac.Grants) []rbac.Rule {
	rules, _ := t.VisibleRules(g)
	return rules
}

func groupingsOf(t *rbac.Tenant, g *rbac.Grants) []rbac.Grouping {
	_, groupings := t.VisibleRules(g)
	return groupings
}

// why tells why a subject may do something, or why not. Further subjects are its groups.
func (s *Server) why(w http.ResponseWriter, r *http.Request) {
	subjects := r.URL.Query()["subject"]
	action, object := r.FormValue("action"), r.FormValue("object")
	do, on, err := rbac.Permission(action + ":" + object).Parse()
	if err != nil || len(subjects) == 0 {
		writeError(w, http.StatusBadRequest, api.CodeInvalidRequest, "give subject, action and object, as in "+
			"?subject=key:ci&action=stream.publish&object=stream:t1/default/orders"+because(err))
		return
	}
	var v api.AccessCheck
	tenant := r.PathValue("tenant")
	s.config.Catalog.ViewAccess(tenant, func(t *rbac.Tenant) {
		v.Rule, v.Allowed = t.FindAllowingRule(rbac.Identity{Principal: subjects[0], Groups: subjects[1:]}, do, on)
		for _, subject := range subjects {
			if _, barred := t.Denylist[subject]; barred {
				v.Denied, v.Allowed = subject, false
			}
		}
		v.UnknownKey = t.IsUnknownKey(subjects[0])
		expiry := t.KeyExpiry(subjects[0])
		if expiry != 0 && expiry <= s.config.Now().Unix() {
			v.KeyExpiredAt = timeOf(expiry)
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

func because(err error) string {
	if err == nil {
		return ""
	}
	return ": " + err.Error()
}

func (s *Server) whoami(w http.ResponseWriter, r *http.Request) {
	who := callerOf(r)
	writeJSON(w, http.StatusOK, s.callerJSON(who.Identity, who.expires))
}

func (s *Server) callerJSON(who rbac.Identity, expires time.Time) *api.Caller {
	answer := &api.Caller{
		TenantID: who.Tenant, Principal: who.Principal, Groups: who.Groups, Via: who.Via, ExpiresAt: expires,
		LimitedTo: who.Scope, Rules: []rbac.Rule{},
	}
	s.config.Catalog.ViewAccess(who.Tenant, func(t *rbac.Tenant) {
		answer.Rules = append(answer.Rules, t.EffectiveRules(who)...)
	})
	return answer
}
